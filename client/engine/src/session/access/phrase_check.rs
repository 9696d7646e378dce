//! Verifies a recovery phrase that the user has entered, and records when that last happened on this computer. The time
//! is used to remind the user to check the phrase.

use crate::local::home::VaultFolder;
use crate::session::SessionError;
use crate::vault::keys::VaultSecret;

/// The file with the time of the last check, in milliseconds since 1970, as text.
const FILE: &str = "words.checked";

/// Fails unless `words` is the vault's recovery phrase. On success, records the time. Contacts no node.
pub fn check_phrase(folder: &VaultFolder, words: &VaultSecret, now_ms: u64) -> Result<(), SessionError> {
    if folder.settings()?.vault != words.signing().public().into() {
        return Err(SessionError::WrongPhrase);
    }
    Ok(folder.replace(FILE, now_ms.to_string().as_bytes())?)
}

/// Returns the time of the last successful `check_phrase`, or else the time at which this device was set up.
#[must_use]
pub(crate) fn phrase_checked_ms(folder: &VaultFolder) -> Option<u64> {
    let checked = || str::from_utf8(&folder.read(FILE).ok()??).ok()?.parse().ok();
    checked().or_else(|| Some(folder.certs().ok()?.0.issued_ms()))
}
