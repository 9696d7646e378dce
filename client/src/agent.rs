//! The agent: one small process for each user, which starts the backups and serves the member's page.
//!
//! It opens no vault while nobody has the page open. Each backup and each look at the cluster is a process of its own,
//! so that it can be stopped, gives its memory back, and takes nothing with it if it crashes. The rules are in
//! [`potluck_engine::agent`].

pub(crate) mod copies;
mod copying;
pub(crate) mod folder;
pub(crate) mod gateway;
pub(crate) mod page;
pub(crate) mod report;
pub(crate) mod resident;
pub(crate) mod selection;
mod worker;

use std::time::{SystemTime, UNIX_EPOCH};

use crate::session::home::DEFAULT_VAULT;
use crate::session::{SessionError, VaultFolder};

/// The page sets this variable for the commands that it starts. They ask the desktop for rights, and not sudo.
pub(crate) const FOR_PAGE: &str = "POTLUCK_FOR_PAGE";

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// The folder of the strongest key that needs no passphrase: the vault's own, or else its nightly device's.
pub(crate) fn unattended(vault: &VaultFolder) -> Result<VaultFolder, SessionError> {
    let nightly = vault.nightly_home().vault(DEFAULT_VAULT)?;
    Ok(if vault.needs_passphrase()? == Some(true) && nightly.is_set_up() { nightly } else { vault.clone() })
}
