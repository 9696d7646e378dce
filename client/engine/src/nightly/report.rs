//! Tracks one run of a *profile*, the TOML file that lists the *steps* of a scheduled backup (backup, forget, prune and
//! so on). The client asks the `RunTracker` whether to execute each step, and records how the step has ended.
//!
//! For each step, the client calls `try_begin` and then `finish_step`. Afterwards `record_outcome` updates the agent's
//! journal of runs, and `write_metrics_and_records` the profile's metrics and the record of its last success. A step is
//! *stuck* if it fails for a reason that needs the user's help.

use std::collections::BTreeMap;
use std::time::Duration;

use super::plan::{self, SkipReason, StepFacts};
use super::schedule::RetryBudget;
use super::{
    AgentError, AgentFile, AgentJournal, FinishedStep, Profile, ProfileEvent, ProfileRecord, RunOutcome, StepId,
    StepKind, StepResult, StuckStep, metrics,
};
use crate::exit::ExitCode;
use crate::local::home::VaultFolder;
use crate::vault::gaps::Gap;

const NO_KEY: &str = "This computer has no key that opens without a passphrase. 'potluck join' makes one.";
const NO_SNAPSHOT: &str = "No backup is made: its profile, nightly.toml, has no [backup], or only a dry run.";

/// What a run has found out about whether a step needs the user's help.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StepHealth {
    /// The step has succeeded, or had nothing to do.
    Healthy,
    /// Every device key on this computer needs a passphrase.
    NoKey,
    /// The step has failed with this exit code.
    Failed(ExitCode),
}

impl StepHealth {
    /// Returns the journal's record of the step, unless it is healthy.
    fn to_stuck_step(self, step: StepKind, since_ms: u64) -> Option<StuckStep> {
        let why = match self {
            Self::Healthy => return None,
            Self::NoKey => NO_KEY.into(),
            Self::Failed(code) => format!("It has ended with code {code}: {}.", code.meaning()),
        };
        Some(StuckStep { step, why, has_met_damage: self == Self::Failed(ExitCode::Damaged), since_ms })
    }
}

/// The progress and the results of one run.
#[derive(Debug, Default)]
pub struct RunTracker {
    /// The IDs of the snapshots that the run has made.
    pub snapshot_ids: Vec<String>,
    /// The files that those snapshots lack.
    pub gaps: Vec<Gap>,
    /// The errors that have ended steps. They may name files.
    pub errors: Vec<(StepId, String)>,
    /// Why no backup was made, as a sentence without any file name.
    pub failure_reason: Option<&'static str>,
    /// No folder is selected, so the profile has no work.
    pub is_idle: bool,
    finished_steps: Vec<FinishedStep>,
    /// The health of each kind of step that this run has learned something about.
    step_health: BTreeMap<StepKind, StepHealth>,
    retry_budget: RetryBudget,
}

impl RunTracker {
    /// Starts a run that may spend a total of `max_wait` waiting for enough nodes.
    #[must_use]
    pub fn new(max_wait: Duration) -> Self {
        Self { retry_budget: RetryBudget::new(max_wait), ..Self::default() }
    }

    /// Like `try_begin`, for a step that is known to have work.
    pub fn try_begin_with_work(&mut self, kind: StepKind) -> Result<StepId, SkipReason> {
        self.try_begin(kind, StepFacts { has_work: true, ..StepFacts::default() })
    }

    /// Begins a step, or returns why it is skipped.
    pub fn try_begin(&mut self, kind: StepKind, facts: StepFacts) -> Result<StepId, SkipReason> {
        match plan::decide(kind, facts, &self.finished_steps) {
            Ok(()) => {
                self.retry_budget.begin_step();
                let earlier_count = self.finished_steps.iter().filter(|finished| finished.step.kind == kind).count();
                Ok(StepId { kind, number: earlier_count + 1 })
            }
            Err(reason) => {
                if reason == SkipReason::NoWork {
                    self.record_step_health(kind, ExitCode::Success);
                } else if reason == SkipReason::NeedsPassphrase {
                    self.step_health.insert(kind, StepHealth::NoKey);
                }
                Err(reason)
            }
        }
    }

    /// Returns how long to wait before the step is retried, or `None` if its result is final.
    pub fn retry_delay(&mut self, result: &StepResult) -> Option<Duration> {
        // A step that ran to its end is not retried, whatever its exit code.
        if result.is_finished { None } else { self.retry_budget.delay_after(result.code) }
    }

    /// Records a step's result.
    pub fn finish_step(&mut self, finished: FinishedStep) {
        // A failure of a backup, or of a step that prepares one, shows in the run's outcome instead.
        if !finished.step.kind.decides_outcome() {
            self.record_step_health(finished.step.kind, finished.result.code);
        }
        // Nobody has asked for the recoding of old data, so it must not fail the run if it only lacks nodes.
        let is_postponed_recoding =
            finished.step.kind == StepKind::Recode && finished.result.code == ExitCode::Unavailable;
        if !is_postponed_recoding {
            self.finished_steps.push(finished);
        }
    }

    /// Records whether a step needs the user's help. Unlike [`Self::finish_step`], it affects neither the exit code nor
    /// which later steps run.
    pub fn record_step_health(&mut self, kind: StepKind, code: ExitCode) {
        match code {
            // A temporary failure says nothing about the step, so its state in the journal stays.
            ExitCode::Unavailable | ExitCode::Busy | ExitCode::Interrupted => {}
            // The step has completed, perhaps without some files. That counts as healthy, unless another step of the
            // same kind has failed in this run.
            ExitCode::Success | ExitCode::LeftOut => _ = self.step_health.entry(kind).or_insert(StepHealth::Healthy),
            _ => _ = self.step_health.insert(kind, StepHealth::Failed(code)),
        }
    }

    /// Returns the steps that have run so far.
    #[must_use]
    pub fn finished_steps(&self) -> &[FinishedStep] {
        &self.finished_steps
    }

    /// Returns the worst exit code of any step.
    #[must_use]
    pub fn exit_code(&self) -> ExitCode {
        self.finished_steps.iter().map(|finished| finished.result.code).max().unwrap_or(ExitCode::Success)
    }

    /// Returns the outcome of the backups. A run that was not interrupted must make a snapshot. Without one, `Done` and
    /// `Postponed` become `NoFolders` if no folder is selected, and otherwise `Failed`.
    #[must_use]
    pub fn outcome(&self) -> RunOutcome {
        let lacks_snapshot = self.snapshot_ids.is_empty() && self.exit_code() != ExitCode::Interrupted;
        match RunOutcome::of(&self.finished_steps) {
            RunOutcome::Done | RunOutcome::Postponed if lacks_snapshot && self.is_idle => RunOutcome::NoFolders,
            RunOutcome::Done | RunOutcome::Postponed if lacks_snapshot => RunOutcome::Failed,
            outcome => outcome,
        }
    }

    /// Writes the profile's metrics, and updates the profile's record in each vault that it backs up to. Returns a
    /// warning for each failure.
    ///
    /// An element of `vault_per_backup_step` is `None` if that step's vault is not known. A vault that has no record of
    /// the profile yet gets one only if the run `is_scheduled`.
    #[must_use]
    pub fn write_metrics_and_records(
        &self,
        profile: &Profile,
        vault_per_backup_step: &[Option<VaultFolder>],
        is_scheduled: bool,
        now_ms: u64,
    ) -> Vec<String> {
        let event = ProfileEvent::Ran { done: &self.finished_steps, is_scheduled, errors: &self.errors };
        let mut failures = ProfileRecord::update_all(&profile.path, vault_per_backup_step, event, now_ms);
        if let Some(path) = &profile.metrics
            && let Err(error) = metrics::write(path, &profile.name, &self.finished_steps, &self.gaps, now_ms / 1000)
        {
            failures.push(format!("cannot write {}: {error}", path.display()));
        }
        failures
    }

    /// Records the outcome of the run that the agent has begun in its journal.
    pub fn record_outcome(&self, journal: &mut AgentJournal, now_ms: u64) {
        let outcome = self.outcome();
        journal.end(outcome, self.finished_steps.iter().map(|finished| finished.result.left_out).sum(), now_ms);
        if outcome == RunOutcome::Failed
            && let Some(run) = journal.runs.last_mut()
        {
            run.cause = Some(self.failure_reason.unwrap_or(NO_SNAPSHOT).into());
        }
        self.record_gaps_and_stuck_steps(journal, now_ms);
    }

    /// Saves the result of the automatic maintenance (retention, prune and checks) that follows a backup, and has ended
    /// with `code`.
    ///
    /// `agent_journal` is the journal as the agent has it in memory. Only its maintenance state and its runs are saved.
    /// The other fields are read from the disk again, because a manual run may have changed them.
    pub fn save_maintenance(
        vault: &VaultFolder,
        agent_journal: AgentJournal,
        code: ExitCode,
        now_ms: u64,
    ) -> Result<(), AgentError> {
        let mut journal = AgentJournal {
            maintenance: agent_journal.maintenance,
            runs: agent_journal.runs,
            ..AgentJournal::read(vault)
        };
        // Record the maintenance as if it were a run with a single step.
        let mut tracker = Self::default();
        tracker.record_step_health(StepKind::Maintenance, code);
        tracker.record_gaps_and_stuck_steps(&mut journal, now_ms);
        journal.write(vault)
    }

    /// Updates the journal's gaps and stuck steps, and returns whether they have changed.
    pub fn record_gaps_and_stuck_steps(&self, journal: &mut AgentJournal, now_ms: u64) -> bool {
        let old_journal = journal.clone();
        // Only a run that has made its backups, wholly or in part, knows the current gaps.
        if self.outcome().is_good() || self.outcome() == RunOutcome::Partial {
            journal.record_gaps(self.gaps.iter().cloned().collect(), now_ms);
        }

        // Replace the entry of each step that this run has tried. A step that is still stuck keeps its start time.
        for (&step, health) in &self.step_health {
            let since_ms =
                old_journal.stuck_steps.iter().find(|stuck| stuck.step == step).map_or(now_ms, |stuck| stuck.since_ms);
            journal.stuck_steps.retain(|stuck| stuck.step != step);
            journal.stuck_steps.extend(health.to_stuck_step(step, since_ms));
        }
        if self.outcome().is_good() || !journal.stuck_steps.is_empty() {
            journal.has_unnamed_failure = false;
        }
        // A new revision makes the agent run a health check.
        journal.revision += 1;
        journal.stuck_steps != old_journal.stuck_steps
            || journal.gaps != old_journal.gaps
            || journal.has_unnamed_failure != old_journal.has_unnamed_failure
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local::home::Home;

    #[test]
    fn only_a_good_run_ends_an_old_failure_and_housekeeping_does_not_bring_it_back() {
        let home = tempfile::tempdir().unwrap();
        let vault = Home::at(home.path().into()).vault("default").unwrap();
        std::fs::create_dir_all(vault.path()).unwrap();
        let agent_journal = AgentJournal { has_unnamed_failure: true, ..AgentJournal::default() };
        let mut journal = agent_journal.clone();
        assert!(!RunTracker::default().record_gaps_and_stuck_steps(&mut journal, 1));
        assert!(RunTracker { is_idle: true, ..RunTracker::default() }.record_gaps_and_stuck_steps(&mut journal, 2));
        journal.write(&vault).unwrap();
        RunTracker::save_maintenance(&vault, agent_journal, ExitCode::Success, 3).unwrap();
        assert!(!AgentJournal::read(&vault).has_unnamed_failure);
    }

    #[test]
    fn an_old_journal_has_an_unnamed_failure_only_if_it_lists_no_stuck_step() {
        let home = tempfile::tempdir().unwrap();
        let vault = Home::at(home.path().into()).vault("default").unwrap();
        vault.make().unwrap();
        let read = |text: &str| {
            std::fs::write(vault.path().join(AgentJournal::FILE), text).unwrap();
            AgentJournal::read(&vault)
        };
        assert!(read(r#"{"has_failed_step":true}"#).has_unnamed_failure);
        assert!(read(r#"{"has_failed_step":true,"stuck":[]}"#).has_unnamed_failure);
        let named = read(r#"{"has_failed_step":true,"stuck":[{"step":"prune","why":"","since_ms":1}]}"#);
        assert_eq!(named.stuck_steps.len(), 1);
        assert!(!named.has_unnamed_failure);
        assert!(!read("[true]").has_unnamed_failure, "a damaged file gives the default");
    }
}
