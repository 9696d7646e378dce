//! The nightly run: what it is to do, when it is due, and what it has done.
//!
//! `schedule` says when a run begins, `profile` what it is to do, and `plan` which steps are due. The front end carries
//! those out, and `report` writes the outcomes down. Layout of the files: LOCAL-STATE.md, "The agent".

mod cause;
mod files;
mod journal;
mod metrics;
mod plan;
mod profile;
mod record;
mod report;
mod schedule;
mod selection;
mod settings;
mod spreading;
mod step;

pub use self::cause::Cause;
pub use self::files::{AgentError, AgentFile};
pub use self::journal::{Journal, Outcome, Run, StuckStep};
pub use self::metrics::add_gaps;
pub use self::plan::{Skip, StepFacts};
pub use self::profile::{Profile, ProfileError, Section, speed_limit};
pub use self::record::{Failure, News, Record};
pub use self::report::RunReport;
pub use self::schedule::{Circumstances, Hold, Next};
pub use self::selection::SelectionLog;
pub use self::settings::{Hours, Settings, masked};
pub use self::spreading::{awaits_friends, nightly_vault, to_spread, waits_for_first_friend};
pub use self::step::{Done, Ending, StepId, StepKind};
use crate::local::home::VaultFolder;
use crate::session::SessionError;

pub(crate) const MINUTE_MS: u64 = 60_000;
pub(crate) const HOUR_MS: u64 = 60 * MINUTE_MS;
pub(crate) const DAY_MS: u64 = 24 * HOUR_MS;

/// The folder of the strongest key that needs no passphrase: the vault's own, or else its nightly device's.
pub fn unattended(vault: &VaultFolder) -> Result<VaultFolder, SessionError> {
    let needs_passphrase = vault.needs_passphrase()? == Some(true);
    Ok(vault.nightly_device().filter(|_| needs_passphrase).unwrap_or_else(|| vault.clone()))
}

/// Whether the vault has no such key.
#[must_use]
pub fn lacks_key(vault: &VaultFolder) -> bool {
    matches!(unattended(vault).and_then(|key| key.needs_passphrase()), Ok(Some(true)))
}
