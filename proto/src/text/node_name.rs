//! A node's display name: validation and quoting.
//!
//! Names are only shown. No decision depends on them, and several nodes may have the same one. A hostile node chooses
//! its own name, so a name must not contain invisible characters, or pass for a part of the sentence around it.

use std::str::FromStr;

use unicode_normalization::char::is_combining_mark;

use crate::text::{case_fold, composed, normalize_secret, strip_blanks_and_quotes};

/// The most characters in a name.
pub(crate) const NAME_LENGTH: usize = 32;

/// Characters that look like the quotes around a name.
const QUOTES: &str = "\"“”„‟″‶ʺ˝ˮ״〃〝〞〟＂❝❞";

/// Apostrophes. Two in a row also look like a quote.
const APOSTROPHES: &str = "'`´‘’‛′ʹʻʼ＇";

/// One to `NAME_LENGTH` printable characters in normal form C, with no space at either end.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct NodeName(String);

/// Why a text is not a valid name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The text is blank.
    #[error("the name is empty")]
    Empty,
    /// The text is too long, with this many characters.
    #[error("the name has {0} characters: use at most {NAME_LENGTH}")]
    Long(usize),
    /// The text has this unprintable character.
    #[error("the name has the unprintable character U+{:04X}: retype it", u32::from(*.0))]
    Unprintable(char),
}

impl NodeName {
    /// Validates a name. Every run of spaces becomes one plain space, as a web page would show it.
    pub fn new(text: &str) -> Result<Self, NameError> {
        let words = text.split(|letter: char| letter.is_whitespace() && !letter.is_control());
        let name = composed(&words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ")).into_owned();
        match (name.chars().find(|letter| !is_printable(*letter)), name.chars().count()) {
            (Some(letter), _) => Err(NameError::Unprintable(letter)),
            (_, 0) => Err(NameError::Empty),
            (_, 1..=NAME_LENGTH) => Ok(Self(name)),
            (_, count) => Err(NameError::Long(count)),
        }
    }

    /// Derives a name from a host name, without the domain and cut to fit. Returns `None` for `localhost` and the like.
    #[must_use]
    pub fn of_host(host: &str) -> Option<Self> {
        let own = host.split('.').next().filter(|own| !["localhost", "(none)"].contains(own))?;
        let fitting: String = composed(own).chars().filter(|letter| is_printable(*letter)).take(NAME_LENGTH).collect();
        Self::new(&fitting).ok()
    }

    /// Returns the bare name, for programs. Text for people uses [`quoted`](Self::quoted).
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the name in quotes. A backslash escapes everything inside that could pass for the closing quote.
    #[must_use]
    pub fn quoted(&self) -> String {
        let mut quoted = String::from('"');
        for letter in self.0.chars() {
            let is_pair = APOSTROPHES.contains(letter) && quoted.ends_with(|last| APOSTROPHES.contains(last));
            if letter == '\\' || QUOTES.contains(letter) || is_pair {
                quoted.push('\\');
            }
            quoted.push(letter);
        }
        quoted + "\""
    }

    /// Returns a key that is equal for names that differ only in case or Unicode form, including wide letters and
    /// ligatures.
    pub(crate) fn comparison_key(&self) -> String {
        case_fold(&normalize_secret(&self.0))
    }
}

impl FromStr for NodeName {
    type Err = NameError;

    /// Reads a typed name, which may have blanks and quotes around it.
    fn from_str(text: &str) -> Result<Self, NameError> {
        Self::new(strip_blanks_and_quotes(text))
    }
}

/// Whether a name has only Latin letters, digits, hyphens and underscores.
pub(crate) fn is_one_word(name: &str) -> bool {
    // Other scripts have letters that look like blanks, quotes or full stops, and some write sentences without blanks.
    let is_letter = |it: char| it.is_alphanumeric() && it <= 'ž';
    !name.is_empty() && name.chars().all(|it| is_letter(it) || "-_".contains(it))
}

fn is_printable(letter: char) -> bool {
    // Unicode counts fillers, variation selectors and the blank of Braille as letters, marks or symbols.
    let is_invisible =
        matches!(u32::from(letter), 0x34f | 0x115f | 0x1160 | 0x17b4 | 0x17b5 | 0x2800 | 0x3164 | 0xffa0)
            || matches!(u32::from(letter), 0x180b..=0x180f | 0xfe00..=0xfe0f | 0xfffc | 0x1d159 | 0xe0100..=0xe01ef);
    // `escape_debug` escapes controls, format characters, and private or unassigned ones. It also escapes combining
    // marks and a few letters, without which Hindi or Thai cannot be written.
    let is_visible = letter.is_alphanumeric() || is_combining_mark(letter) || letter.escape_debug().len() == 1;
    letter.is_ascii_graphic() || (is_visible && !is_invisible)
}

/// Escapes quotes, backslashes and unprintable characters, so that a name can stand between quotes.
#[must_use]
pub fn escape_name(name: &str) -> String {
    let mut escaped = String::with_capacity(name.len());
    for letter in name.chars() {
        if !letter.is_ascii() && is_printable(letter) {
            escaped.push(letter);
        } else {
            escaped.extend(letter.escape_debug());
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(typed: &str) -> Result<String, NameError> {
        typed.parse().map(|name: NodeName| name.quoted())
    }

    #[test]
    fn a_name_is_read_as_people_type_it() {
        for same in ["Anna's NAS", "屋根裏", "हिन्दी", "מחסן", "🏠", &"ü".repeat(NAME_LENGTH)] {
            assert_eq!(shown(same), Ok(format!("\"{same}\"")));
        }
        assert_eq!(shown(" “Bu\u{308}ro \u{a0}2”\r\n").as_deref(), Ok("\"Büro 2\""));
        assert_eq!(shown(" \"\" "), Err(NameError::Empty));
        assert_eq!(shown(&"a".repeat(33)), Err(NameError::Long(33)));
    }

    #[test]
    fn a_name_hides_nothing_and_stays_inside_its_quotes() {
        for hidden in "\0\n\t\x1b\x7f\u{85}\u{ad}\u{61c}\u{200b}\u{202e}\u{2066}\u{3164}\u{fe0f}\u{e0041}".chars() {
            assert_eq!(shown(&format!("a{hidden}b")), Err(NameError::Unprintable(hidden)));
        }
        assert_eq!(shown(r#"a" is up” or'' \"#).as_deref(), Ok(r#""a\" is up\” or'\' \\""#));
    }

    #[test]
    fn escaping_leaves_combining_marks_alone() {
        assert_eq!(escape_name("हिन्दी น้ำ"), "हिन्दी น้ำ");
        assert_eq!(escape_name("a'\n\u{202e}"), r"a\'\n\u{202e}");
    }

    #[test]
    fn a_hosts_name_is_made_to_fit() {
        assert_eq!(NodeName::of_host("at\x1btic.example.org"), "attic".parse().ok());
        assert_eq!(NodeName::of_host(&"a".repeat(64)), Some(NodeName("a".repeat(NAME_LENGTH))));
        assert_eq!(["", "localhost.localdomain"].map(NodeName::of_host), [None, None]);
    }
}
