//! The nightly run: what it is to do, when it is due, and what it has done.
//!
//! Layout of the files: FORMAT.md, "The agent".

mod cause;
mod files;
mod journal;
mod schedule;
mod settings;

pub use self::cause::Cause;
pub use self::files::{AgentError, AgentFile};
pub use self::journal::{Journal, Outcome, Run, StuckStep};
pub use self::schedule::{Circumstances, Hold, Next};
pub use self::settings::{Hours, Settings, masked};
use crate::session::home::DEFAULT_VAULT;
use crate::session::{SessionError, VaultFolder};
pub use crate::tasks::routine::{Record, StepKind};

pub(crate) const MINUTE_MS: u64 = 60_000;
pub(crate) const HOUR_MS: u64 = 60 * MINUTE_MS;
pub(crate) const DAY_MS: u64 = 24 * HOUR_MS;

/// The folder of the strongest key that needs no passphrase: the vault's own, or else its nightly device's.
pub fn unattended(vault: &VaultFolder) -> Result<VaultFolder, SessionError> {
    let nightly = vault.nightly_home().vault(DEFAULT_VAULT)?;
    Ok(if vault.needs_passphrase()? == Some(true) && nightly.is_set_up() { nightly } else { vault.clone() })
}
