//! Scheduled backups: the logic behind the agent and `potluck run`.
//!
//! A *profile* is a TOML file that describes a *run*, a sequence of *steps* such as backup, forget and prune.
//! `schedule` decides when a run begins, and `plan` which of its steps are due. The client executes the steps, and
//! `report` records their outcomes. LOCAL-STATE.md, "The agent", describes the files.

mod cause;
mod files;
mod journal;
mod metrics;
mod plan;
mod profile;
mod recoding;
mod record;
mod report;
mod schedule;
mod selection;
mod settings;
mod step;

use potluck_proto::time_units::HOUR_MS;

pub use self::cause::NotificationCause;
pub use self::files::{AgentError, AgentFile};
pub(crate) use self::journal::StuckStep;
pub use self::journal::{AgentJournal, JournalRun, RunOutcome};
pub use self::metrics::add_gaps;
pub use self::plan::{SkipReason, StepFacts};
pub use self::profile::{Profile, ProfileError, ProfileSection, speed_limit};
pub use self::recoding::{lacks_redundancy, nightly_vault, vault_to_recode, waits_for_first_friend};
pub use self::record::{ProfileEvent, ProfileRecord};
pub use self::report::RunTracker;
pub use self::schedule::{HoldReason, NextRun, RunConditions};
pub use self::selection::SelectionLog;
pub use self::settings::{AgentSettings, WorkingHours, has_masked_password, mask_password};
pub use self::step::{FinishedStep, StepId, StepKind, StepResult};
use crate::local::home::VaultFolder;
use crate::session::SessionError;

/// Returns the local folder of the device key with the most rights that needs no passphrase. That is the vault's own
/// folder, or else that of the *nightly device*, a second key on this computer that exists for scheduled backups.
pub fn unattended_key_folder(vault: &VaultFolder) -> Result<VaultFolder, SessionError> {
    let needs_passphrase = vault.needs_passphrase()? == Some(true);
    if needs_passphrase && let Some(nightly) = vault.nightly_device() {
        return Ok(nightly);
    }
    Ok(vault.clone())
}

/// Whether every key that this computer has for the vault needs a passphrase.
#[must_use]
pub fn lacks_key(vault: &VaultFolder) -> bool {
    matches!(unattended_key_folder(vault).and_then(|key| key.needs_passphrase()), Ok(Some(true)))
}
