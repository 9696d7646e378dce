//! Prints tables with aligned columns, and shortens selected cells to fit the terminal's width.

use std::fmt::Write;

use owo_colors::Style;
use potluck_engine::human;
use unicode_width::UnicodeWidthStr;

use super::screen::Screen;

/// Spaces between two columns.
const GAP: usize = 2;

/// No cell is shortened to fewer columns.
const MIN_SHRUNK_WIDTH: usize = 12;

/// A piece of text in a row, with its style.
#[derive(Debug, Clone)]
pub(crate) struct Cell {
    text: String,
    style: Style,
    /// The cell is shortened in the middle if the terminal is too narrow.
    can_shrink: bool,
}

/// Rows of cells; columns are as wide as their widest cell.
#[derive(Debug, Clone, Default)]
pub(crate) struct Table {
    /// The indices of right-aligned columns.
    right_aligned: Vec<usize>,
    rows: Vec<Vec<Cell>>,
    indent: usize,
}

impl<T: Into<String>> From<T> for Cell {
    fn from(text: T) -> Self {
        Self::styled(text, Style::new())
    }
}

impl Cell {
    pub(crate) fn styled(text: impl Into<String>, style: Style) -> Self {
        Self { text: text.into(), style, can_shrink: false }
    }

    /// Creates a cell for a path or a name, which is shortened in the middle if the terminal is too narrow.
    pub(crate) fn shrinkable(text: impl Into<String>) -> Self {
        Self { can_shrink: true, ..Self::from(text) }
    }
}

impl Table {
    /// Creates an empty table that is indented by `indent` spaces. The columns with the given indices are
    /// right-aligned.
    pub(crate) fn new(indent: usize, right_aligned: &[usize]) -> Self {
        Self { right_aligned: right_aligned.to_vec(), rows: Vec::new(), indent }
    }

    /// Adds the names of the columns.
    pub(crate) fn header(&mut self, names: &[&str]) {
        self.rows.push(names.iter().map(|name| Cell::styled(*name, Style::new().dimmed())).collect());
    }

    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = Cell>) {
        self.rows.push(cells.into_iter().collect());
    }

    /// Adds a row with a label and a value.
    pub(crate) fn labelled_row(&mut self, name: &str, value: impl Into<Cell>) {
        self.row([Cell::styled(name, Style::new().dimmed()), value.into()]);
    }

    /// Returns the column widths. The widest column that can shrink does so first, until all fit into `max_width`.
    fn widths(&self, max_width: Option<usize>) -> Vec<usize> {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        let mut widths = vec![0; columns];
        let mut min_widths = vec![MIN_SHRUNK_WIDTH; columns];
        for (column, cell) in self.rows.iter().flat_map(|row| row.iter().enumerate()) {
            widths[column] = widths[column].max(cell.text.width());
            if !cell.can_shrink {
                min_widths[column] = min_widths[column].max(cell.text.width());
            }
        }
        let total = self.indent + widths.iter().sum::<usize>() + GAP * columns.saturating_sub(1);
        let excess = total.saturating_sub(max_width.unwrap_or(total));
        for _ in 0..excess {
            let shrinkable = (0..columns).filter(|column| widths[*column] > min_widths[*column]);
            let Some(widest) = shrinkable.max_by_key(|column| widths[*column]) else { break };
            widths[widest] -= 1;
        }
        widths
    }

    /// Renders the table, without a final newline.
    pub(crate) fn render(&self, screen: &Screen) -> String {
        let widths = self.widths(screen.columns);
        let mut lines = Vec::new();
        for row in &self.rows {
            let mut line = " ".repeat(self.indent);
            for (column, cell) in row.iter().enumerate() {
                let text = human::truncate_middle(&cell.text, widths[column]);
                let space = " ".repeat(widths[column].saturating_sub(text.width()));
                let gap = if column == 0 { 0 } else { GAP };
                let painted = screen.paint(&text, cell.style);
                let (before, after) =
                    if self.right_aligned.contains(&column) { (space, String::new()) } else { (String::new(), space) };
                // Writing to a string cannot fail.
                let _ = write!(line, "{:gap$}{before}{painted}{after}", "");
            }
            lines.push(line.trim_end().to_string());
        }
        lines.join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::options::CommonOptions;

    #[test]
    fn columns_are_aligned_without_trailing_spaces() {
        let mut table = Table::new(2, &[1]);
        table.header(&["node", "bytes", ""]);
        table.row(["aé".into(), "5".into(), "x".into()]);
        table.row(["bcdef".into(), "1000".into(), "".into()]);
        // Tests have no terminal: no colour.
        let text = table.render(&Screen::real(CommonOptions::default()));
        assert_eq!(text, "  node   bytes\n  aé         5  x\n  bcdef   1000");
    }

    #[test]
    fn paths_are_shortened_only_on_a_narrow_terminal() {
        let mut table = Table::new(0, &[]);
        table.row([Cell::shrinkable("/srv/photos/2026/summer/cat.jpg"), "forgotten".into()]);
        table.row([Cell::shrinkable("/写真/写真/写真/写真/猫.jpg"), "daily".into()]);
        let mut screen = Screen::real(CommonOptions::default());
        screen.columns = Some(26);
        assert_eq!(table.render(&screen), "/srv/ph…cat.jpg  forgotten\n/写真/…/猫.jpg   daily");
        screen.columns = None;
        assert!(!table.render(&screen).contains('…'));
    }
}
