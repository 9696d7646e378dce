//! Text that people write: decoding their files, comparing names, finding pasted tokens, and quoting input in messages.
//!
//! Editors, spreadsheets and mail programs add invisible differences: byte order marks, line ends, surrounding blanks
//! and Unicode forms. This module removes them. It opens no file and does not interpret lines.

pub mod gauges;
pub mod node_name;
pub mod phrase;
pub mod toml;

use std::borrow::Cow;
use std::fmt;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use encoding_rs::UTF_8;
use unicode_normalization::UnicodeNormalization;
use zeroize::{Zeroize, Zeroizing};

/// The byte order mark in UTF-8.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Old Windows programs end a file with this byte.
const CONTROL_Z: u8 = 0x1a;

/// Initial buffer size in bytes. Every secret is shorter, so no reallocation leaves a copy behind.
const INITIAL_CAPACITY: usize = 16 << 10;

/// Most characters of an input that a message quotes.
const EXCERPT_LIMIT: usize = 80;

/// Characters kept at the start and the end of a long message. The start names the problem, and the end the remedy.
const MESSAGE_ENDS: (usize, usize) = (160, 320);

/// Longest token, in characters, and most token prefixes examined in one text.
const MAX_TOKEN_LEN: usize = 4096;
const MAX_TOKEN_PREFIXES: usize = 16;

/// Quotation marks of keyboards and word processors. Languages differ in which of a kind opens and which closes.
const QUOTES: [&[char]; 3] = [&['"', '“', '”', '„'], &['\'', '‘', '’', '‚'], &['«', '»']];

/// Bytes that were decoded as text, with U+FFFD for each invalid sequence. A copy is wiped when it is dropped.
///
/// This is the only place where Potluck decodes the contents of a file.
pub struct Decoded<'a> {
    text: Cow<'a, str>,
    is_utf8: bool,
    has_errors: bool,
}

impl<'a> Decoded<'a> {
    /// Decodes UTF-8, or UTF-16 with a byte order mark. The mark is removed.
    #[must_use]
    pub fn new(bytes: &'a [u8]) -> Self {
        let (text, encoding, has_errors) = UTF_8.decode(bytes);
        Self { text, is_utf8: encoding == UTF_8, has_errors }
    }

    /// The whole text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// The number of the first line with an invalid sequence, counted from 1.
    #[must_use]
    pub fn first_invalid_line(&self) -> Option<usize> {
        if !self.has_errors {
            return None;
        }
        let offset = self.text.find(char::REPLACEMENT_CHARACTER)?;
        Some(line_after(&self.text.as_bytes()[..offset]))
    }
}

impl Drop for Decoded<'_> {
    fn drop(&mut self) {
        if let Cow::Owned(text) = &mut self.text {
            text.zeroize();
        }
    }
}

/// A file's text, without byte order marks and with `\n` as its only line end. It is wiped when it is dropped.
pub struct Text(Zeroizing<Vec<u8>>);

/// A line that is not blank.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Line<'a> {
    /// Counted from 1, as editors do.
    pub number: usize,
    /// The whole line without its line end.
    pub raw: &'a [u8],
    /// The trimmed line.
    pub bytes: &'a [u8],
}

/// Why a file cannot be read as text. The caller names the file.
#[derive(Debug, thiserror::Error)]
pub enum TextError {
    /// The source failed.
    #[error(transparent)]
    Read(#[from] io::Error),
    /// It has more bytes than this limit.
    #[error("it is longer than {}: is it the right file?", format_size(*.0))]
    TooLong(u64),
    /// This line has a NUL.
    #[error("line {0} has a NUL byte, so this is not plain text: save it as text in UTF-8")]
    Nul(usize),
    /// This line is neither valid UTF-8 nor valid UTF-16.
    #[error("line {0} is not UTF-8: save the file as UTF-8")]
    Encoding(usize),
}

impl Text {
    /// Reads at most `limit` bytes. A byte order mark selects UTF-16. Invalid UTF-8 is kept, as paths may contain it.
    pub fn read(source: impl Read, limit: u64) -> Result<Self, TextError> {
        let mut bytes = Zeroizing::new(Vec::with_capacity(INITIAL_CAPACITY));
        if source.take(limit.saturating_add(1)).read_to_end(&mut bytes)? as u64 > limit {
            return Err(TextError::TooLong(limit));
        }
        let mut bytes = transcoded(&bytes)?.unwrap_or(bytes);
        normalize_line_ends(&mut bytes);
        match bytes.iter().position(|byte| *byte == 0) {
            Some(offset) => Err(TextError::Nul(line_after(&bytes[..offset]))),
            None => Ok(Self(bytes)),
        }
    }

    /// The whole text, if it is UTF-8.
    pub fn as_str(&self) -> Result<&str, TextError> {
        str::from_utf8(&self.0).map_err(|error| TextError::Encoding(line_after(&self.0[..error.valid_up_to()])))
    }

    /// The whole text, with U+FFFD for invalid UTF-8. Use it where a checksum protects the part that matters.
    #[must_use]
    pub fn lossy(&self) -> Zeroizing<String> {
        Zeroizing::new(String::from_utf8_lossy(&self.0).into_owned())
    }

    /// The lines that are neither blank nor comments. A comment begins with `#`.
    pub fn lines(&self) -> impl Iterator<Item = Line<'_>> {
        self.all_lines().filter(|line| !line.bytes.starts_with(b"#"))
    }

    /// The lines that are not blank, comments too.
    pub fn all_lines(&self) -> impl Iterator<Item = Line<'_>> {
        let lines = (1..).zip(self.0.split(|byte| *byte == b'\n'));
        lines.map(|(number, raw)| Line { number, raw, bytes: trimmed_bytes(raw) }).filter(|line| !line.bytes.is_empty())
    }
}

impl fmt::Debug for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Text({} bytes)", self.0.len())
    }
}

impl<'a> Line<'a> {
    /// The trimmed line, if it is UTF-8.
    pub fn as_str(&self) -> Result<&'a str, TextError> {
        str::from_utf8(self.bytes).map_err(|_| TextError::Encoding(self.number))
    }
}

/// The bytes in UTF-8; `None` if they need no conversion.
fn transcoded(bytes: &[u8]) -> Result<Option<Zeroizing<Vec<u8>>>, TextError> {
    let decoded = Decoded::new(bytes);
    if decoded.is_utf8 {
        return Ok(None);
    }
    match decoded.first_invalid_line() {
        Some(line) => Err(TextError::Encoding(line)),
        None => Ok(Some(Zeroizing::new(decoded.as_str().into()))),
    }
}

/// Converts line ends to `\n`. Drops byte order marks at the start of any line, as concatenated files have them.
fn normalize_line_ends(bytes: &mut Vec<u8>) {
    bytes.pop_if(|last| *last == CONTROL_Z);
    let mut from = 0;
    let mut to = 0;
    while let Some(&byte) = bytes.get(from) {
        if (to == 0 || bytes[to - 1] == b'\n') && bytes[from..].starts_with(BYTE_ORDER_MARK) {
            from += BYTE_ORDER_MARK.len();
            continue;
        }
        from += if byte == b'\r' && bytes.get(from + 1) == Some(&b'\n') { 2 } else { 1 };
        bytes[to] = if byte == b'\r' { b'\n' } else { byte };
        to += 1;
    }
    bytes.truncate(to);
}

/// The line number at the end of these bytes.
fn line_after(bytes: &[u8]) -> usize {
    1 + bytes.iter().filter(|byte| **byte == b'\n').count()
}

/// Soft hyphens, zero-width spaces, direction marks and byte order marks.
fn is_invisible(letter: char) -> bool {
    matches!(letter, '\u{ad}' | '\u{feff}')
        || matches!(letter, '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2069}')
}

/// Whether a character is white space or has zero width.
#[must_use]
pub fn is_blank(letter: char) -> bool {
    letter.is_whitespace() || is_invisible(letter)
}

/// Strips leading and trailing blanks.
#[must_use]
pub fn trimmed(text: &str) -> &str {
    text.trim_matches(is_blank)
}

fn trimmed_bytes(bytes: &[u8]) -> &[u8] {
    let head = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let bytes = &bytes[head.len() - head.trim_start_matches(is_blank).len()..];
    let tail = bytes.utf8_chunks().last().filter(|chunk| chunk.invalid().is_empty()).map_or("", |chunk| chunk.valid());
    &bytes[..bytes.len() - tail.len() + tail.trim_end_matches(is_blank).len()]
}

/// A text without one pair of straight or curly quotes around it.
#[must_use]
pub fn unquoted(text: &str) -> &str {
    QUOTES.iter().find_map(|kind| text.strip_prefix(*kind)?.strip_suffix(*kind)).unwrap_or(text)
}

/// Strips the blanks and quotes around a value. Environment files pass both through.
#[must_use]
pub fn bare(text: &str) -> &str {
    trimmed(unquoted(trimmed(text)))
}

/// A text in the normal form C, as keyboards make it: `ü` is one character.
#[must_use]
pub fn composed(text: &str) -> Cow<'_, str> {
    if unicode_normalization::is_nfc(text) { text.into() } else { text.nfc().collect() }
}

/// A text in the normal form D, as in macOS file names: `ü` is `u` and two dots.
#[must_use]
pub fn decomposed(text: &str) -> String {
    text.nfd().collect()
}

/// The canonical form of a name: see [`same_name`].
#[must_use]
pub fn folded(name: &str) -> String {
    // Going through upper case unifies `ß` with `ss`, and the two lower-case sigmas.
    let small = trimmed(name).nfd().flat_map(char::to_lowercase);
    small.flat_map(char::to_uppercase).flat_map(char::to_lowercase).nfc().collect()
}

/// Whether two names differ only in surrounding blanks, case and Unicode normal form.
#[must_use]
pub fn same_name(one: &str, other: &str) -> bool {
    one == other || folded(one) == folded(other)
}

/// A secret in lower case, without ligatures, wide letters and invisible characters.
#[must_use]
pub fn plain(text: &str) -> Zeroizing<String> {
    let mut plain = Zeroizing::new(String::with_capacity(text.len()));
    plain.extend(text.nfkc().filter(|letter| !is_invisible(*letter)).flat_map(char::to_lowercase));
    plain
}

/// Expands a leading `~`, `$HOME` or `${HOME}` to `home`. No shell does that for paths inside a file.
#[must_use]
pub fn expand_home(path: &Path, home: Option<&Path>) -> PathBuf {
    let below = ["~", "$HOME", "${HOME}"].iter().find_map(|word| path.strip_prefix(word).ok());
    match home.zip(below) {
        Some((home, below)) => home.components().chain(below.components()).collect(),
        None => path.into(),
    }
}

/// Finds the distinct tokens (such as invites) in a pasted text that begin with `prefix` and that `is_valid` accepts.
/// Returns them in lower case.
///
/// A token may be broken up anywhere, even in its prefix: mail programs wrap and quote it, and people write it in
/// groups. So fragments are appended one by one until `is_valid` accepts the checksum.
pub fn tokens(text: &str, prefix: &str, is_valid: impl Fn(&str) -> bool) -> Vec<Zeroizing<String>> {
    let text = plain(text);
    let mut found = Vec::new();
    for begin in token_starts(&text, prefix).take(MAX_TOKEN_PREFIXES) {
        let mut token = Zeroizing::new(String::with_capacity(MAX_TOKEN_LEN));
        for fragment in
            text[begin..].split(|letter: char| !letter.is_alphanumeric()).filter(|fragment| !fragment.is_empty())
        {
            if token.len() + fragment.len() > MAX_TOKEN_LEN {
                break;
            }
            token.push_str(fragment);
            if is_valid(&token) {
                if !found.contains(&token) {
                    found.push(token);
                }
                break;
            }
        }
    }
    found
}

/// Whether a pasted text has the `prefix` of a token, which may be damaged.
#[must_use]
pub fn has_token_prefix(text: &str, prefix: &str) -> bool {
    token_starts(&plain(text), prefix).next().is_some()
}

/// Where `prefix` begins in a plain text, with or without separators between its letters.
fn token_starts<'a>(text: &'a str, prefix: &'a str) -> impl Iterator<Item = usize> + 'a {
    let letters = |at: usize| text[at..].chars().filter(|letter| letter.is_alphanumeric());
    let firsts = text.match_indices(|letter| prefix.starts_with(letter)).map(|(at, _)| at);
    firsts.filter(move |at| letters(*at).take(prefix.len()).eq(prefix.chars()))
}

/// Rounds a size for messages, in powers of 1000 as disks are sold: `17 B`, `1.5 kB`, `256 MB`.
#[must_use]
pub fn format_size(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 1000 {
        return format!("{bytes} B");
    }
    let mut value = bytes as f64 / 1000.0;
    let mut unit = 0;
    // 999.5 would be printed with four digits.
    while value >= 999.5 && unit + 1 < UNITS.len() {
        value /= 1000.0;
        unit += 1;
    }
    let text = if value < 99.95 { format!("{value:.1}") } else { format!("{value:.0}") };
    format!("{} {}", text.strip_suffix(".0").unwrap_or(&text), UNITS[unit])
}

/// The beginning of an input, for quoting in a message. Control and invisible characters are escaped.
#[must_use]
pub fn excerpt(text: &str) -> String {
    let mut shown = escaped(text);
    let beginning: String = shown.by_ref().take(EXCERPT_LIMIT).collect();
    if shown.next().is_some() { beginning + "..." } else { beginning }
}

/// The longest beginning of `text` that has at most `limit` bytes.
#[must_use]
pub fn clip(text: &str, limit: usize) -> &str {
    let mut end = text.len().min(limit);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}

/// A library's message on one line, without its middle if it repeats a long input.
#[must_use]
pub fn shortened(message: &str) -> String {
    let (head, tail) = MESSAGE_ENDS;
    let count = escaped(message).count();
    if count <= head + tail {
        return escaped(message).collect();
    }
    escaped(message).take(head).chain(" ... ".chars()).chain(escaped(message).skip(count - tail)).collect()
}

/// Formats a parser's error at byte `offset`, with the number and the beginning of that line.
#[must_use]
pub fn format_parse_error(text: &str, offset: Option<usize>, message: &str) -> String {
    let message = shortened(message.trim());
    let Some(before) = offset.and_then(|offset| text.as_bytes().get(..offset)) else { return message };
    let number = line_after(before);
    let line = text.lines().nth(number - 1).unwrap_or_default();
    let advice = if line.contains(['“', '”', '„', '‘', '’']) {
        ". This line has curly quotes: write straight ones (\")"
    } else if line.contains(|letter: char| is_blank(letter) && !letter.is_ascii()) {
        ". This line has a blank that is not a plain space: retype the line"
    } else {
        ""
    };
    format!("line {number}, `{}`: {message}{advice}", excerpt(line.trim_ascii()))
}

fn escaped(text: &str) -> impl Iterator<Item = char> {
    text.chars().flat_map(|letter| {
        let hidden = letter.is_control() || is_invisible(letter);
        hidden.then(|| letter.escape_default()).into_iter().flatten().chain((!hidden).then_some(letter))
    })
}

#[cfg(test)]
mod tests;
