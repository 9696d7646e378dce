//! When the member has last shown the vault's words on this computer.

use crate::local::home::VaultFolder;
use crate::session::SessionError;
use crate::vault::keys::VaultSecret;

/// Holds a time in milliseconds since 1970, as text.
const FILE: &str = "words.checked";

/// Fails unless these are the vault's words, and notes that the member still has them. It asks nobody.
pub fn check_words(folder: &VaultFolder, words: &VaultSecret, now_ms: u64) -> Result<(), SessionError> {
    if folder.profile()?.vault != words.signing().public().into() {
        return Err(SessionError::OtherWords);
    }
    Ok(folder.replace(FILE, now_ms.to_string().as_bytes())?)
}

/// The time of the last [check](Self::check_words), or else that at which this device was set up.
#[must_use]
pub fn words_checked_ms(folder: &VaultFolder) -> Option<u64> {
    let checked = || str::from_utf8(&folder.read(FILE).ok()??).ok()?.parse().ok();
    checked().or_else(|| Some(folder.certs().ok()?.0.issued_ms()))
}
