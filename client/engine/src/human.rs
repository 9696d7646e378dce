//! Formats sizes, durations, probabilities and file names for messages to the user.

mod gaps;

use std::borrow::Cow;
use std::path::Path;
use std::time::Duration;

use potluck_proto::human::escape_controls;
pub use potluck_proto::human::{chance, format_size as size, shell_word};
use potluck_proto::text::node_name::escape_name;
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

use crate::dates;
use crate::os::NameBytes;

/// The number of digits that are shown of a snapshot's ID.
const ID_DIGITS: usize = 8;

/// The maximum width of a path in a message, in terminal columns.
const PATH_COLUMNS: usize = 240;

/// Formats a transfer rate, in powers of 1000: `120 MB/s`.
pub fn speed(bytes: u64, time: Duration) -> String {
    let rate = bytes as f64 / time.as_secs_f64().max(1e-3) / 1e6;
    if rate < 9.95 { format!("{rate:.1} MB/s") } else { format!("{rate:.0} MB/s") }
}

/// Formats a duration, with the transfer rate if at least 1 MB was moved: `2.1 s, 120 MB/s`, `0.1 s`.
pub fn duration_and_speed(bytes: u64, time: Duration) -> String {
    if bytes < 1_000_000 { span(time) } else { format!("{}, {}", span(time), speed(bytes, time)) }
}

/// Formats a duration: `0.3 s`, `12 s`, `4 min 05 s`, `3 h 10 min`, `5 d 02 h`.
pub fn span(time: Duration) -> String {
    let seconds = time.as_secs();
    match seconds {
        0..10 => format!("{:.1} s", time.as_secs_f64()),
        10..60 => format!("{:.0} s", time.as_secs_f64()),
        60..3600 => format!("{} min {:02} s", seconds / 60, seconds % 60),
        3600..86_400 => format!("{} h {:02} min", seconds / 3600, seconds % 3600 / 60),
        _ => format!("{} d {:02} h", seconds / 86_400, seconds % 86_400 / 3600),
    }
}

/// Formats a probability as a percentage that is never rounded up to 100: `94.3 %`, `99.87 %`, `99.99957 %`.
pub fn percent(probability: f64) -> String {
    let missing = 1.0 - probability;
    if missing <= 0.0 {
        return "100 %".into();
    }
    // Two digits more than there are nines.
    let digits = (-missing.log10()).floor().clamp(1.0, 10.0) as usize;
    let scale = 10f64.powi(digits as i32);
    // Floating-point error may leave a whole number slightly too low.
    let floored = ((probability * 100.0 * scale) + 1e-6).floor() / scale;
    format!("{floored:.digits$} %")
}

/// Formats several vault paths in one line.
pub fn names(paths: &[bytes::Bytes]) -> String {
    paths.iter().map(|path| name(path)).collect::<Vec<_>>().join(" ")
}

/// Returns the first digits of a snapshot's ID.
pub fn short_id(id: &str) -> &str {
    id.get(..ID_DIGITS).unwrap_or(id)
}

/// Formats a number with its noun: `1 file`, `3 files`.
pub fn count(number: u64, noun: &str) -> String {
    if number == 1 { format!("1 {noun}") } else { format!("{number} {noun}s") }
}

/// Formats the number of node failures that data tolerates: `no node`, `any node`, `any 3 nodes`.
pub fn tolerated_failures(number: usize) -> String {
    match number {
        0 => "no node".into(),
        1 => "any node".into(),
        number => format!("any {number} nodes"),
    }
}

/// Describes data that tolerates this number of node failures, as the predicate of a sentence.
pub fn survival(number: usize) -> String {
    match number {
        0 => "is gone if one of its nodes is lost".into(),
        number => format!("survives the loss of {}", tolerated_failures(number)),
    }
}

/// Like [`survival`], and adds a caveat if the data would not survive the loss of the whole zone `vital`.
pub fn survival_in_zones(number: usize, vital: Option<&str>) -> String {
    match vital {
        Some(zone) if number > 0 => {
            format!("{}, but not of the whole zone '{}'", survival(number), escape_name(zone))
        }
        _ => survival(number),
    }
}

/// Formats milliseconds since 1970 in local time.
pub fn date(ms: u64) -> String {
    dates::format_local(i64::try_from(ms).unwrap_or(i64::MAX))
}

/// Formats a file's kind and permission bits as `ls -l` does.
pub fn mode(kind: char, mode: u32) -> String {
    let mut text = String::from(kind);
    for shift in [6, 3, 0] {
        for (bit, letter) in [(4, 'r'), (2, 'w'), (1, 'x')] {
            text.push(if mode >> shift & bit != 0 { letter } else { '-' });
        }
    }
    text
}

/// Makes a path safe to print. Control characters, bidirectional overrides and invalid UTF-8 are escaped, so that no
/// name can move the cursor or reorder the text around it.
pub fn name(path: &[u8]) -> String {
    let mut text = String::new();
    for chunk in path.utf8_chunks() {
        text += &escape_controls(chunk.valid());
        text.extend(chunk.invalid().iter().map(|byte| format!("\\x{byte:02x}")));
    }
    text
}

/// Formats a local path for a message: escaped by [`name`], and shortened in the middle if it is very long.
pub fn path(path: &Path) -> String {
    key(path.as_os_str().as_bytes())
}

/// Like [`path`], for a path in the vault.
pub fn key(key: &[u8]) -> String {
    truncate_middle(&name(key), PATH_COLUMNS).into_owned()
}

/// Formats bytes as hexadecimal digits, for names that JSON cannot hold.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Fits a text into `columns` terminal columns by replacing its middle with `…`.
pub fn truncate_middle(text: &str, columns: usize) -> Cow<'_, str> {
    /// Returns the UTF-8 length of as many leading `letters` as fit into `columns`.
    fn bytes_in(letters: impl Iterator<Item = char>, columns: usize) -> usize {
        let fit = letters.scan(columns, |left, letter| {
            *left = left.checked_sub(letter.width().unwrap_or(1))?;
            Some(letter.len_utf8())
        });
        fit.sum()
    }
    if text.width() <= columns {
        return text.into();
    }
    let head = bytes_in(text.chars(), columns.saturating_sub(1) / 2);
    let tail = bytes_in(text.chars().rev(), columns / 2);
    format!("{}…{}", &text[..head], &text[text.len() - tail..]).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times() {
        assert_eq!(dates::parse(&date(1_795_256_040_000)), Ok(1_795_256_040_000));
        assert_eq!(span(Duration::from_millis(340)), "0.3 s");
        assert_eq!(span(Duration::from_secs(245)), "4 min 05 s");
        assert_eq!(duration_and_speed(5, Duration::from_millis(100)), "0.1 s");
        assert_eq!(duration_and_speed(50_000_000, Duration::from_secs(2)), "2.0 s, 25 MB/s");
        assert_eq!(span(Duration::from_secs(100_000)), "1 d 03 h");
    }

    #[test]
    fn certainty_is_never_rounded_up() {
        assert_eq!(percent(0.943_7), "94.3 %");
        assert_eq!(percent(0.998_77), "99.87 %");
        assert_eq!(percent(0.999_999_96), "99.9999960 %");
        assert_eq!(percent(0.5), "50.0 %");
        assert_eq!(percent(1.0), "100 %");
        assert_eq!(percent(0.0), "0.0 %");
    }

    #[test]
    fn names_cannot_play_with_the_terminal() {
        assert_eq!(name(b"a/\x1b[2Jb\xff\n"), "a/\\u{1b}[2Jb\\xff\\n");
        assert_eq!(name("größe".as_bytes()), "größe");
        assert_eq!(name("\u{202e}gpj.exe".as_bytes()), "\\u{202e}gpj.exe");
        assert_eq!(mode('-', 0o640), "-rw-r-----");
        assert_eq!((count(1, "file"), count(2, "file")), ("1 file".into(), "2 files".into()));
    }
}
