//! One thing that a member is told, in the words of both front ends. Neither takes it apart.
//!
//! The kind and the facts stay with whoever has them: a problem, a notice or an error. That code makes the message.

mod remedy;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::remedy::{Remedy, RemedyStep};

/// A terminal shows its `text`. The page shows its `plain` sentences, and folds the text away.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// Whole sentences without a command, an id or an error of the system. Empty if only the text is known.
    pub plain: String,
    /// All of it. It may be a part of a sentence, as an error is.
    pub text: String,
    /// The text says more than the plain sentences.
    pub has_details: bool,
    remedy: Option<Box<RemedyStep>>,
}

impl Message {
    /// A message with other words for each front end.
    #[must_use]
    pub fn new(plain: impl Into<String>, text: impl Into<String>) -> Self {
        Self { plain: plain.into(), text: text.into(), has_details: true, remedy: None }
    }

    /// A message whose `text` serves both front ends.
    #[must_use]
    pub fn plain(text: impl fmt::Display) -> Self {
        let text = text.to_string();
        Self { plain: sentence(&text), text, has_details: false, remedy: None }
    }

    /// Prose from a journal, a node or another program. The page never shows that unasked.
    #[must_use]
    pub fn folded(text: impl Into<String>) -> Self {
        Self::new("", text)
    }

    /// Gives it a button on the page. Its text must say the same for a terminal.
    #[must_use]
    pub fn offering(self, remedy: &Remedy) -> Self {
        Self { remedy: remedy.step(None).map(Box::new), ..self }
    }
}

impl fmt::Display for Message {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.text)
    }
}

/// So a refusal can be a message.
impl std::error::Error for Message {}

/// Gives a clause a capital and a full stop. A whole sentence stays as it is, as it may begin with a name.
#[must_use]
pub fn sentence(clause: &str) -> String {
    if clause.is_empty() || clause.ends_with(['.', '?']) {
        return clause.into();
    }
    capital(clause) + "."
}

/// A text with a capital as its first letter.
#[must_use]
pub fn capital(text: &str) -> String {
    let mut text = String::from(text);
    if let Some(first) = text.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    text
}
