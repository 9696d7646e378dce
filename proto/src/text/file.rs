//! Decodes text files that people have written, and splits them into lines.
//!
//! Editors differ in encoding, byte order marks and line ends. This module removes those differences. Such a file may
//! hold a secret, so every copy of its text is wiped when it is dropped.

use std::borrow::Cow;
use std::fmt;
use std::io::{self, Read};

use encoding_rs::UTF_8;
use zeroize::{Zeroize, Zeroizing};

use super::{format_size, is_blank, line_number_at_end};

/// The byte order mark in UTF-8.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Old Windows programs end a file with this byte.
const CONTROL_Z: u8 = 0x1a;

/// Initial buffer size in bytes. Every secret is shorter, so no reallocation leaves a copy behind.
const INITIAL_CAPACITY: usize = 16 << 10;

/// Bytes that were decoded as text, with U+FFFD for each invalid sequence. A copy is wiped when it is dropped.
///
/// Use this to search any file's contents, and `Text` to read a file of settings or lists. This is the only place where
/// Potluck decodes the contents of a file.
pub struct Decoded<'a> {
    text: Cow<'a, str>,
    was_utf16: bool,
    has_errors: bool,
}

impl<'a> Decoded<'a> {
    /// Decodes UTF-8, or UTF-16 with a byte order mark. The mark is removed.
    #[must_use]
    pub fn new(bytes: &'a [u8]) -> Self {
        let (text, encoding, has_errors) = UTF_8.decode(bytes);
        Self { text, was_utf16: encoding != UTF_8, has_errors }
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
        Some(line_number_at_end(&self.text.as_bytes()[..offset]))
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
    pub trimmed: &'a [u8],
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
        let mut bytes = transcode_utf16(&bytes)?.unwrap_or(bytes);
        normalize_line_ends(&mut bytes);
        match bytes.iter().position(|byte| *byte == 0) {
            Some(offset) => Err(TextError::Nul(line_number_at_end(&bytes[..offset]))),
            None => Ok(Self(bytes)),
        }
    }

    /// The whole text, if it is UTF-8.
    pub fn as_str(&self) -> Result<&str, TextError> {
        str::from_utf8(&self.0).map_err(|error| TextError::Encoding(line_number_at_end(&self.0[..error.valid_up_to()])))
    }

    /// The whole text, with U+FFFD for invalid UTF-8. Use it where a checksum protects the part that matters.
    #[must_use]
    pub fn lossy(&self) -> Zeroizing<String> {
        Zeroizing::new(String::from_utf8_lossy(&self.0).into_owned())
    }

    /// The lines that are neither blank nor comments. A comment begins with `#`.
    pub fn lines(&self) -> impl Iterator<Item = Line<'_>> {
        self.all_lines().filter(|line| !line.trimmed.starts_with(b"#"))
    }

    /// The lines that are not blank, comments too.
    pub fn all_lines(&self) -> impl Iterator<Item = Line<'_>> {
        let lines = (1..).zip(self.0.split(|byte| *byte == b'\n'));
        lines
            .map(|(number, raw)| Line { number, raw, trimmed: trim_blanks(raw) })
            .filter(|line| !line.trimmed.is_empty())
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
        str::from_utf8(self.trimmed).map_err(|_| TextError::Encoding(self.number))
    }
}

/// Converts UTF-16 to UTF-8; `None` if the bytes are not UTF-16.
fn transcode_utf16(bytes: &[u8]) -> Result<Option<Zeroizing<Vec<u8>>>, TextError> {
    let decoded = Decoded::new(bytes);
    if !decoded.was_utf16 {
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
    // The text can only shrink, so it is rewritten in place.
    let mut read_offset = 0;
    let mut write_offset = 0;
    while let Some(&byte) = bytes.get(read_offset) {
        let is_line_start = write_offset == 0 || bytes[write_offset - 1] == b'\n';
        if is_line_start && bytes[read_offset..].starts_with(BYTE_ORDER_MARK) {
            read_offset += BYTE_ORDER_MARK.len();
            continue;
        }
        let is_crlf = byte == b'\r' && bytes.get(read_offset + 1) == Some(&b'\n');
        read_offset += if is_crlf { 2 } else { 1 };
        bytes[write_offset] = if byte == b'\r' { b'\n' } else { byte };
        write_offset += 1;
    }
    bytes.truncate(write_offset);
}

/// Strips leading and trailing blanks from bytes that may have invalid UTF-8 in between.
fn trim_blanks(bytes: &[u8]) -> &[u8] {
    let valid_start = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let leading_len = valid_start.len() - valid_start.trim_start_matches(is_blank).len();
    let bytes = &bytes[leading_len..];

    let last_chunk = bytes.utf8_chunks().last();
    let valid_end = last_chunk.filter(|chunk| chunk.invalid().is_empty()).map_or("", |chunk| chunk.valid());
    let trailing_len = valid_end.len() - valid_end.trim_end_matches(is_blank).len();
    &bytes[..bytes.len() - trailing_len]
}
