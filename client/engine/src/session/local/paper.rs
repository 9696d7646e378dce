//! When the member has last shown the vault's words on this computer.

use potluck_proto::durable;

use crate::session::{SessionError, VaultFolder};
use crate::vault::keys::VaultSecret;

/// Holds a time in milliseconds since 1970, as text.
const FILE: &str = "words.checked";

impl VaultFolder {
    /// Fails unless these are the vault's words, and notes that the member still has them. It asks nobody.
    pub fn check_words(&self, words: &VaultSecret, now_ms: u64) -> Result<(), SessionError> {
        if self.profile()?.vault != words.signing().public().into() {
            return Err(SessionError::OtherWords);
        }
        Ok(self.replace(FILE, now_ms.to_string().as_bytes())?)
    }

    /// The time of the last [check](Self::check_words).
    #[must_use]
    pub fn words_checked_ms(&self) -> Option<u64> {
        str::from_utf8(&durable::read(&self.path().join(FILE)).ok()??).ok()?.parse().ok()
    }
}
