//! A warning or an error for the user, worded for both the terminal and the web UI, so that neither has to parse text.
//!
//! A `Message` holds only words. The structured data stays in the error or problem that creates it.

mod remedy;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::remedy::Remedy;
pub(crate) use self::remedy::RenderedRemedy;

/// A message for the user. A terminal shows `text`. The web UI shows `plain`, with `text` as expandable details.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// Full sentences without commands, IDs or system errors. Empty if there is only a technical text.
    pub plain: String,
    /// The complete technical text. Like an error's, it may be a clause and not a sentence.
    pub text: String,
    /// Whether `text` has more information than `plain`.
    pub has_details: bool,
    remedy: Option<Box<RenderedRemedy>>,
}

impl Message {
    /// Creates a message with different wording for the web UI and the terminal.
    #[must_use]
    pub fn new(plain: impl Into<String>, text: impl Into<String>) -> Self {
        Self { plain: plain.into(), text: text.into(), has_details: true, remedy: None }
    }

    /// Creates a message with the same wording for both.
    #[must_use]
    pub fn plain(text: impl fmt::Display) -> Self {
        let text = text.to_string();
        Self { plain: sentence(&text), text, has_details: false, remedy: None }
    }

    /// Creates a message from a log, a node or another program. The web UI only shows it as expandable details.
    #[must_use]
    pub fn details_only(text: impl Into<String>) -> Self {
        Self::new("", text)
    }

    /// Adds a button for `remedy` in the web UI. The message's `text` must give the same advice for the terminal.
    #[must_use]
    pub fn with_remedy(self, remedy: &Remedy) -> Self {
        Self { remedy: remedy.render(None).map(Box::new), ..self }
    }
}

impl fmt::Display for Message {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.text)
    }
}

/// Lets a function return a message as its error.
impl std::error::Error for Message {}

/// Capitalizes a clause and adds a full stop. A full sentence is returned unchanged, as it may begin with a name.
#[must_use]
pub fn sentence(clause: &str) -> String {
    if clause.is_empty() || clause.ends_with(['.', '?']) {
        return clause.into();
    }
    capital(clause) + "."
}

/// Capitalizes the first letter of a text, if it is ASCII.
#[must_use]
pub fn capital(text: &str) -> String {
    let mut text = String::from(text);
    if let Some(first) = text.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    text
}
