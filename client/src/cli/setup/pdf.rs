//! Renders the recovery sheet or the cluster key as a one-page PDF, which the web UI offers for download.
//!
//! It uses only the standard fonts, so the file is a few kilobytes long.

use encoding_rs::WINDOWS_1252;
use pdf_writer::{Content, Finish, Name, Pdf, Rect, Ref, Str, TextStr};
use zeroize::Zeroizing;

use crate::operations::setup::{PaperBlock, PrintedPaper};

/// A4, in points. The longest sheet also fits on US Letter.
const WIDTH: f32 = 595.0;
const HEIGHT: f32 = 842.0;
const MARGIN: f32 = 60.0;

/// The words are numbered down these columns, as on the screen.
const WORD_COLUMNS: usize = 4;

/// Lines on which the owner can add addresses by hand.
const BLANK_LINES: usize = 2;

struct TextStyle {
    font: Name<'static>,
    /// The font's size and the distance between lines, in points.
    size: f32,
    line_height: f32,
    /// How many characters fit between the margins.
    line_length: usize,
}

const HEADING: TextStyle = TextStyle { font: Name(b"Helvetica-Bold"), size: 15.0, line_height: 30.0, line_length: 55 };
const PROSE: TextStyle = TextStyle { font: Name(b"Helvetica"), size: 11.0, line_height: 15.0, line_length: 88 };
const MONOSPACE: TextStyle = TextStyle { font: Name(b"Courier"), size: 12.0, line_height: 19.0, line_length: 66 };

/// The space below each block, in points.
const BLOCK_GAP: f32 = 6.0;

/// A page that is filled from the top.
struct PageLayout {
    content: Content,
    baseline: f32,
}

impl PageLayout {
    fn next_line(&mut self, style: &TextStyle) {
        self.baseline -= style.line_height;
    }

    fn show(&mut self, style: &TextStyle, left: f32, text: &str) {
        let (encoded, _, _) = WINDOWS_1252.encode(text);
        self.content.begin_text().set_font(style.font, style.size).next_line(left, self.baseline);
        self.content.show(Str(&encoded)).end_text();
    }

    fn paragraph(&mut self, style: &TextStyle, text: &str) {
        for line in wrapped(text, style.line_length) {
            self.next_line(style);
            self.show(style, MARGIN, line);
        }
    }

    fn words(&mut self, words: &[&str]) {
        let rows = words.len().div_ceil(WORD_COLUMNS);
        let column_width = (WIDTH - 2.0 * MARGIN) / WORD_COLUMNS as f32;
        for row in 0..rows {
            self.next_line(&MONOSPACE);
            for (column, index) in (row..words.len()).step_by(rows).enumerate() {
                let numbered = Zeroizing::new(format!("{:>2}. {}", index + 1, words[index]));
                self.show(&MONOSPACE, MARGIN + column as f32 * column_width, &numbered);
            }
        }
    }

    fn addresses(&mut self, addresses: &[String]) {
        for address in addresses {
            self.paragraph(&MONOSPACE, address);
        }
        for _ in 0..BLANK_LINES {
            self.next_line(&HEADING);
            self.content.set_line_width(0.5).move_to(MARGIN, self.baseline);
            self.content.line_to(WIDTH - MARGIN, self.baseline).stroke();
        }
    }
}

/// Wraps `text` into lines of at most `length` characters. Lines end at spaces, unless a word is longer than a line.
fn wrapped(text: &str, length: usize) -> Vec<&str> {
    let mut lines = Vec::new();
    let mut rest = text;
    while let Some((limit, _)) = rest.char_indices().nth(length) {
        let (line, after) = rest.split_at(rest[..limit].rfind(' ').unwrap_or(limit));
        lines.push(line);
        rest = after.trim_start();
    }
    lines.push(rest);
    lines
}

fn lay_out(paper: &PrintedPaper) -> PageLayout {
    let mut layout = PageLayout { content: Content::new(), baseline: HEIGHT - MARGIN };
    for block in &paper.blocks {
        match block {
            PaperBlock::Heading(text) => layout.paragraph(&HEADING, text),
            PaperBlock::Paragraph(text) => layout.paragraph(&PROSE, text),
            PaperBlock::Words => layout.words(&paper.words),
            PaperBlock::Addresses => layout.addresses(&paper.addresses),
        }
        layout.baseline -= BLOCK_GAP;
    }
    layout
}

/// Returns the bytes of the PDF.
pub(super) fn render(paper: &PrintedPaper) -> Zeroizing<Vec<u8>> {
    let [info, catalog, pages, page_id, content] = [1, 2, 3, 4, 5].map(Ref::new);
    let mut pdf = Pdf::new();
    pdf.document_info(info).title(TextStr(&paper.title));
    pdf.catalog(catalog).pages(pages);
    pdf.pages(pages).kids([page_id]).count(1);

    let fonts = [(HEADING.font, Ref::new(6)), (PROSE.font, Ref::new(7)), (MONOSPACE.font, Ref::new(8))];
    for (name, id) in fonts {
        pdf.type1_font(id).base_font(name).encoding_predefined(Name(b"WinAnsiEncoding"));
    }
    let mut page = pdf.page(page_id);
    page.parent(pages).media_box(Rect::new(0.0, 0.0, WIDTH, HEIGHT)).contents(content);
    page.resources().fonts().pairs(fonts);
    page.finish();

    pdf.stream(content, &Zeroizing::new(lay_out(paper).content.finish().into_vec()));
    Zeroizing::new(pdf.finish())
}

#[cfg(test)]
mod tests {
    use potluck_engine::archive::{SecretFinder, SecretKind};
    use potluck_engine::vault::keys::VaultSecret;
    use potluck_engine::vault::sheet::{NODES_LIMIT, RecoverySheet, SheetNode};
    use potluck_proto::human::{Address, NODE_PORT};
    use potluck_proto::id::NodeId;
    use potluck_proto::key::SecretKey;

    use super::*;

    const CLUSTER_SEED: [u8; 32] = [9; 32];

    /// A sheet with as many addresses as there can be.
    fn full_sheet(seed: u8) -> RecoverySheet {
        let addresses = ["192.168.100.100:4701", "[2a01:1111:2222:3333:4444:5555:6666:7777]:4701"];
        let mut node = SheetNode::at(NodeId([1; 32]), addresses.map(|address| address.parse().unwrap()).into());
        node.name = Some(Address::parse("nas.example.org", NODE_PORT).unwrap());
        let cluster = SecretKey::from_seed(&CLUSTER_SEED).public().into();
        RecoverySheet { secret: VaultSecret::from_bytes([seed; 32]), cluster, nodes: vec![node; NODES_LIMIT] }
    }

    #[test]
    fn backups_recognise_both_papers_but_not_the_sheet_of_another_vault() {
        let sheet = full_sheet(1);
        let secrets = SecretFinder { vault: sheet.secret.keys().vault(), cluster: sheet.cluster };
        let find = |paper: PrintedPaper| secrets.find(&render(&paper));
        assert_eq!(find(PrintedPaper::of_sheet(&sheet)), Some(SecretKind::RecoveryPhrase));
        assert_eq!(find(PrintedPaper::of_cluster_key(&CLUSTER_SEED.into())), Some(SecretKind::ClusterKey));
        assert_eq!(find(PrintedPaper::of_sheet(&full_sheet(2))), None);
        let note = format!("To do: print '{}'", SecretFinder::sheet_title(secrets.vault));
        assert_eq!(secrets.find(note.as_bytes()), None);
    }

    #[test]
    fn the_fullest_sheet_fits_on_the_page() {
        assert!(lay_out(&PrintedPaper::of_sheet(&full_sheet(1))).baseline > MARGIN);
    }

    #[test]
    fn lines_end_at_spaces_and_lose_no_letter() {
        assert_eq!(wrapped("one “two” abcdefghijk", 8), ["one", "“two”", "abcdefgh", "ijk"]);
    }
}
