//! When the member has last shown the vault's words on this computer.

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

    /// The time of the last [check](Self::check_words), or else that at which this device was set up.
    #[must_use]
    pub fn words_checked_ms(&self) -> Option<u64> {
        let checked = || str::from_utf8(&self.read(FILE).ok()??).ok()?.parse().ok();
        checked().or_else(|| Some(self.certs().ok()?.0.issued_ms()))
    }
}
