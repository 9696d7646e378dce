//! The agent's journal, `agent.journal`: its recent runs and their outcomes. The schedule and the health rules read it.
//!
//! A *run* is one scheduled backup with the *steps* around it, such as forget and prune. A run is recorded before it
//! begins, so that a run which crashes counts as a failure.

use std::collections::BTreeMap;

use potluck_proto::time_units::DAY_MS;
use serde::{Deserialize, Serialize};

use super::{AgentFile, FinishedStep, NotificationCause, StepKind};
use crate::exit::ExitCode;
use crate::tasks::auto_maintenance::MaintenanceState;
use crate::vault::gaps::{GapKind, Gaps};

/// The maximum number of runs in the journal.
const MAX_RUNS: usize = 50;

/// What the agent has done for one vault. Times are milliseconds since 1970.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AgentJournal {
    /// When the agent was set up.
    pub since_ms: u64,
    /// When a run last succeeded.
    pub succeeded_ms: Option<u64>,
    /// Increases with each new result, so that the agent knows when a health check is due.
    pub(crate) revision: u64,
    /// The number of failed runs since the last success.
    pub failures: u32,
    /// The recent runs, oldest first. Of several consecutive failures of the same kind, only the last is kept.
    pub runs: Vec<JournalRun>,
    /// The end times of the successful runs of the last 30 days, at most one for each hour.
    #[serde(default)]
    pub good_ms: Vec<u64>,
    /// Whether any step is stuck. It is only kept for older versions; see `legacy`.
    pub(crate) has_failed_step: bool,
    /// The state of the maintenance.
    pub chores: MaintenanceState,
    /// The gaps of the last complete backup: the files that it lacks.
    pub gaps: Gaps,
    /// When the gaps last grew, for each topic of notifications under which they are reported.
    pub(crate) grown_ms: BTreeMap<NotificationCause, u64>,
    /// When each kind of remark (a gap that is accepted automatically) last grew.
    pub(crate) remarked_ms: BTreeMap<GapKind, u64>,
    /// The steps, other than the backup, that need the user's help. A step is removed once it succeeds.
    pub(crate) stuck: Vec<StuckStep>,
}

/// A step that has failed or could not run, for a reason that will not go away by itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StuckStep {
    /// The kind of step.
    pub(crate) step: StepKind,
    /// The reason, as a sentence without any file name.
    pub(crate) why: String,
    /// Stored data was damaged.
    #[serde(default)]
    pub(crate) has_met_damage: bool,
    /// When it first got stuck.
    pub(crate) since_ms: u64,
}

/// One attempt to back up and to do the maintenance.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct JournalRun {
    /// When it began.
    pub begun_ms: u64,
    /// When its backup ended. Until then, it equals `begun_ms`.
    pub ended_ms: u64,
    /// The outcome of its backup.
    pub outcome: RunOutcome,
    /// The number of paths that could not be read.
    pub(crate) left_out: u64,
    /// Why its backup failed, as a sentence without any file name.
    pub(crate) cause: Option<String>,
    /// Log lines about the run. They may contain file names, so they never go into a notification.
    pub details: Vec<String>,
}

/// The outcome of a run's backup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RunOutcome {
    /// It is still running, or has crashed.
    #[default]
    Unfinished,
    /// It succeeded.
    Done,
    /// No folder is selected.
    Nothing,
    /// It was stopped by a pause, a metered connection, a low battery or a signal.
    #[serde(rename = "put-off")]
    Postponed,
    /// Too few nodes answered.
    #[serde(rename = "unreached")]
    NodesUnavailable,
    /// A snapshot was made, but a folder or a disk was missing.
    Partial,
    /// A snapshot was made, but there was no space for some files.
    #[serde(rename = "crowded")]
    OutOfSpace,
    /// It failed, and needs the user's help.
    Failed,
}

impl RunOutcome {
    /// Derives the outcome from the steps that are `done`. Only the backups and the steps that prepare them count. If
    /// none of those has run, the outcome is `Postponed`.
    #[must_use]
    pub(crate) fn of(done: &[FinishedStep]) -> Self {
        let counts = |done: &&FinishedStep| done.step.kind.decides_outcome();
        let endings = done.iter().filter(counts).map(|done| done.ending).filter(|ending| !ending.is_success());
        // A lack of space is the mildest failure, so any other one decides. `false` sorts first. `lacks_root` means
        // that a whole folder or disk was missing.
        match endings.min_by_key(|ending| ending.is_out_of_space() && !ending.lacks_root) {
            None if done.iter().any(|done| counts(&done)) => Self::Done,
            None => Self::Postponed,
            Some(ending) if ending.is_out_of_space() && !ending.lacks_root => Self::OutOfSpace,
            Some(ending) if ending.is_finished => Self::Partial,
            Some(ending) if ending.code == ExitCode::Interrupted => Self::Postponed,
            Some(ending) if matches!(ending.code, ExitCode::Unavailable | ExitCode::Busy) => Self::NodesUnavailable,
            Some(_) => Self::Failed,
        }
    }

    /// Whether the backup counts as a success, so that retention may be applied.
    #[must_use]
    pub fn is_good(self) -> bool {
        matches!(self, Self::Done | Self::Nothing | Self::OutOfSpace)
    }

    /// Returns a sentence for the agent's log.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::Unfinished => "The backup has not finished.",
            Self::Done => "Backed up.",
            Self::Nothing => "No folder is chosen for backups.",
            Self::Postponed => "The backup was put off.",
            Self::NodesUnavailable => "Too few machines could take the backup.",
            Self::Partial => "A folder or a disk was missing. The rest is backed up.",
            Self::OutOfSpace => "Some files had no room. The rest is backed up.",
            Self::Failed => "The backup has failed.",
        }
    }
}

impl AgentFile for AgentJournal {
    const FILE: &str = "agent.journal";
}

impl AgentJournal {
    /// Records that a run begins. It counts as a failure until it ends.
    pub fn begin(&mut self, now_ms: u64) {
        if !(1..=now_ms).contains(&self.since_ms) {
            self.since_ms = now_ms;
        }
        self.failures = self.failures.saturating_add(1);
        self.runs.drain(..self.runs.len().saturating_sub(MAX_RUNS - 1));
        self.runs.push(JournalRun { begun_ms: now_ms, ended_ms: now_ms, ..JournalRun::default() });
    }

    /// Records the outcome of the running backup, which could not read `left_out` paths. Does nothing if an outcome is
    /// recorded already.
    pub fn end(&mut self, outcome: RunOutcome, left_out: u64, now_ms: u64) {
        let Some(run) = self.runs.pop_if(|run| run.outcome == RunOutcome::Unfinished) else { return };
        self.revision += 1;
        if outcome.is_good() {
            self.succeeded_ms = Some(now_ms);
            self.failures = 0;
        } else if outcome == RunOutcome::Postponed {
            // `begin` has counted this run as a failure.
            self.failures = self.failures.saturating_sub(1);
        }
        if outcome.is_good() && outcome != RunOutcome::Nothing {
            self.good_ms
                .retain(|ms| now_ms.abs_diff(*ms) < 31 * DAY_MS && ms / super::HOUR_MS != now_ms / super::HOUR_MS);
            self.good_ms.push(now_ms);
        }
        // Replace the previous run if it has failed in the same way.
        self.runs.pop_if(|last| last.outcome == outcome && !outcome.is_good());
        self.runs.push(JournalRun { ended_ms: now_ms, outcome, left_out, ..run });
    }

    /// Records the gaps of a completed backup.
    pub(crate) fn record_gaps(&mut self, gaps: Gaps, now_ms: u64) {
        // The time also serves as the problem's event number, whose increase triggers a notification. So it must
        // increase even if the clock is wrong.
        let renew = |ms: &mut u64| *ms = now_ms.max(ms.saturating_add(1));
        for gap in gaps.grown_since(&self.gaps) {
            renew(self.grown_ms.entry(NotificationCause::of_gap(gap.kind)).or_default());
        }
        for remark in gaps.auto_accepted().grown_since(&self.gaps.auto_accepted()) {
            renew(self.remarked_ms.entry(remark.kind).or_default());
        }
        self.gaps = gaps;
    }

    /// Adds log lines to the last run.
    pub fn add_details(&mut self, sentences: impl IntoIterator<Item = String>) {
        self.revision += 1;
        if let Some(run) = self.runs.last_mut() {
            run.details
                .extend(sentences.into_iter().map(|text| crate::human::within(&text, 400).chars().take(500).collect()));
        }
    }
}
