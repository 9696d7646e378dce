//! Compatibility with the agent's files as older versions wrote them. `health/legacy.rs` has the part for `agent.told`,
//! the record of open problems and sent notifications.
//!
//! These files are not migrated, because an older agent may still be running and writing them after an upgrade.
//!
//! The agent's journal now lists each failing step of a scheduled run in `stuck_steps`. Older versions have only the
//! flag `has_failed_step`.

use super::journal::{AgentJournal, RunOutcome};

/// The start of the line with the last success in an old metrics file, which had no `profile` label.
pub(super) const UNLABELLED_SUCCESS_SERIES: &str = "potluck_run_success_time_seconds ";

impl AgentJournal {
    /// Whether an older version has recorded that a step failed, without recording which one.
    pub(crate) fn has_unnamed_failure(&self) -> bool {
        self.has_failed_step && self.stuck_steps.is_empty()
    }

    /// Updates `has_failed_step`, which older versions read instead of `stuck_steps`. An unnamed failure in the
    /// `previous` journal is only cleared by a successful run.
    pub(super) fn update_failed_step_flag(&mut self, previous: &Self, outcome: RunOutcome) {
        let keeps_unnamed_failure = previous.has_unnamed_failure() && !outcome.is_good();
        self.has_failed_step = keeps_unnamed_failure || !self.stuck_steps.is_empty();
    }
}
