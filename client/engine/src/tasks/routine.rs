//! The rules of a nightly routine: which step may follow which, when a step is tried again, and what counts as success.
//!
//! The front end runs the steps, and tells a [`Routine`] how each has ended.

mod record;
mod spreading;

use std::fmt;
use std::time::Duration;

pub use self::record::{Failure, News, Record, RecordError};
pub use self::spreading::{awaits_friends, nightly_vault, to_spread};
use crate::archive::BackedUp;
use crate::exit::ExitCode;
use crate::vault::gaps::GapKind;

/// The first and the longest delay before a retry.
const FIRST_PAUSE: Duration = Duration::from_secs(30);
const LONGEST_PAUSE: Duration = Duration::from_secs(15 * 60);

/// What a step does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum StepKind {
    /// Runs the user's own command before all else.
    Before,
    /// Uploads what an ended mount has left.
    Flush,
    /// Makes a snapshot.
    Backup,
    /// Thins out snapshots.
    Forget,
    /// Frees space.
    Prune,
    /// Verifies the vault.
    Check,
    /// Stores old data with the present scheme.
    Recode,
    /// Thins out, prunes and checks by the agent's own rules.
    Housekeeping,
}

impl StepKind {
    /// Its name in summaries and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Before => "before",
            Self::Flush => "mount",
            Self::Backup => "backup",
            Self::Forget => "forget",
            Self::Prune => "prune",
            Self::Check => "check",
            Self::Recode => "vault recode",
            Self::Housekeeping => "housekeeping",
        }
    }
}

/// One step of a run. It is shown by its name, with its number from the second of its kind on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StepId {
    /// What it does.
    pub kind: StepKind,
    /// Counts the steps of this kind, from 1.
    pub number: usize,
}

impl fmt::Display for StepId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind.name())?;
        if self.number > 1 { write!(f, " {}", self.number) } else { Ok(()) }
    }
}

/// How a step has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Ending {
    /// Its code.
    pub code: ExitCode,
    /// It has done its work, though it may have left files out.
    pub is_finished: bool,
    /// A backup could not read a named path or a whole disk.
    pub lacks_root: bool,
    /// Paths that a backup could not read.
    pub left_out: u64,
}

impl Ending {
    /// A step that has come to its end with this code.
    #[must_use]
    pub fn of(code: ExitCode) -> Self {
        Self { is_finished: matches!(code, ExitCode::Success | ExitCode::LeftOut), ..Self::of_error(code) }
    }

    /// A backup that has made a snapshot. If that is incomplete, the backup counts as interrupted. One that
    /// had no room for some files is finished, and has the code of a full quota.
    #[must_use]
    pub fn of_backup(BackedUp { complete, stats, .. }: &BackedUp) -> Self {
        let code = match complete {
            true if stats.gaps.open().any(|gap| gap.kind == GapKind::Room) => ExitCode::Fault,
            true => ExitCode::of_left_out(stats.left_out),
            false => ExitCode::Interrupted,
        };
        Self { code, is_finished: *complete, lacks_root: stats.lacks_root, left_out: stats.left_out }
    }

    /// A step that an error has cut short.
    #[must_use]
    pub fn of_error(code: ExitCode) -> Self {
        Self { code, is_finished: false, lacks_root: false, left_out: 0 }
    }

    /// Whether it gives no reason to call the backup overdue. Some file is always locked or unreadable, but a disk
    /// that is not mounted night after night needs a person.
    #[must_use]
    pub fn went_well(&self) -> bool {
        self.code == ExitCode::Success || (self.is_finished && !self.lacks_root && !self.lacks_room())
    }

    /// Whether a backup has stored only what fits.
    #[must_use]
    pub fn lacks_room(&self) -> bool {
        self.is_finished && self.code == ExitCode::Fault
    }
}

/// A step that has run.
#[derive(Debug, Clone, Copy)]
pub struct Done {
    /// Which one.
    pub step: StepId,
    /// How its last try has ended.
    pub ending: Ending,
    /// All its tries together.
    pub took: Duration,
}

/// Why a step may not run. Unless it says otherwise, no further step may.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Halt {
    /// The user's own command before the run has failed, so a backup might store stale files.
    Unprepared,
    /// After a failed backup, the old snapshots may be the only copy.
    BackupFailed,
    /// A signal has stopped the last step.
    Interrupted,
    /// A backup had no room for some files, so nothing is forgotten. The other steps run, as a prune may free room.
    LackedRoom,
}

/// One run of a routine.
#[derive(Debug)]
pub struct Routine {
    done: Vec<Done>,
    /// What is left of the time that all steps together may wait for nodes.
    budget: Duration,
    pause: Duration,
}

impl Routine {
    /// A run that may wait for `retry` in all, while too few nodes answer.
    #[must_use]
    pub fn new(retry: Duration) -> Self {
        Self { done: Vec::new(), budget: retry, pause: FIRST_PAUSE }
    }

    /// Begins a step, if it may run.
    pub fn begin(&mut self, kind: StepKind) -> Result<StepId, Halt> {
        if self.done.last().is_some_and(|last| last.ending.code == ExitCode::Interrupted) {
            return Err(Halt::Interrupted);
        }
        let has_failed = |kind| self.done.iter().any(|done| done.step.kind == kind && !done.ending.is_finished);
        if has_failed(StepKind::Before) {
            return Err(Halt::Unprepared);
        }
        if kind != StepKind::Backup && has_failed(StepKind::Backup) {
            return Err(Halt::BackupFailed);
        }
        if kind == StepKind::Forget && self.done.iter().any(|done| done.ending.lacks_room()) {
            return Err(Halt::LackedRoom);
        }
        self.pause = FIRST_PAUSE;
        Ok(StepId { kind, number: 1 + self.done.iter().filter(|done| done.step.kind == kind).count() })
    }

    /// How long to wait before the step is tried again; `None` if this ending stands.
    pub fn retry(&mut self, ending: &Ending) -> Option<Duration> {
        let pause = self.pause;
        self.budget = self.budget.checked_sub(pause).filter(|_| ending.code == ExitCode::Unavailable)?;
        // Add jitter, because other clients wait for the same nodes.
        self.pause = pause.mul_f64(rand::random_range(1.5..2.0)).min(LONGEST_PAUSE);
        Some(pause)
    }

    /// Ends a step. Nobody has asked for a recode, so one that lacks nodes is only put off, and does not count.
    pub fn end(&mut self, done: Done) {
        if (done.step.kind, done.ending.code) != (StepKind::Recode, ExitCode::Unavailable) {
            self.done.push(done);
        }
    }

    /// The steps so far.
    #[must_use]
    pub fn done(&self) -> &[Done] {
        &self.done
    }

    /// Whether every step has done its work.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.done.iter().all(|done| done.ending.is_finished)
    }

    /// The worst code of any step.
    #[must_use]
    pub fn exit(&self) -> ExitCode {
        self.done.iter().map(|done| done.ending.code).max().unwrap_or(ExitCode::Success)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(kind: StepKind, ending: Ending) -> Routine {
        let mut routine = Routine::new(Duration::from_secs(60));
        let step = routine.begin(kind).unwrap();
        routine.end(Done { step, ending, took: Duration::ZERO });
        routine
    }

    #[test]
    fn only_backups_follow_a_failed_backup() {
        // A closed pipe ends a step early, and its code is still a success.
        for failed in [Ending::of(ExitCode::Missing), Ending::of_error(ExitCode::Success)] {
            let mut routine = after(StepKind::Backup, failed);
            assert_eq!(routine.begin(StepKind::Forget), Err(Halt::BackupFailed));
            assert_eq!(routine.begin(StepKind::Backup).unwrap().to_string(), "backup 2");
        }
        assert!(after(StepKind::Backup, Ending::of(ExitCode::LeftOut)).begin(StepKind::Forget).is_ok());
        let mut stopped = after(StepKind::Backup, Ending::of(ExitCode::Interrupted));
        assert_eq!(stopped.begin(StepKind::Backup), Err(Halt::Interrupted));
    }

    #[test]
    fn nothing_is_forgotten_after_a_backup_that_lacked_room() {
        let crowded = || after(StepKind::Backup, Ending { is_finished: true, ..Ending::of(ExitCode::Fault) });
        assert_eq!(crowded().begin(StepKind::Forget), Err(Halt::LackedRoom));
        assert!(crowded().begin(StepKind::Prune).is_ok());
    }

    #[test]
    fn nothing_follows_a_failed_preparation() {
        let mut routine = after(StepKind::Before, Ending::of(ExitCode::Fault));
        assert_eq!([StepKind::Backup, StepKind::Forget].map(|kind| routine.begin(kind)), [Err(Halt::Unprepared); 2]);
    }

    #[test]
    fn a_host_that_is_not_there_is_no_unreadable_file() {
        let routine = after(StepKind::Forget, Ending::of(ExitCode::Missing));
        assert!(!routine.is_finished() && !routine.done()[0].ending.went_well());
    }

    #[test]
    fn only_a_lack_of_nodes_is_waited_for_and_only_within_the_budget() {
        let mut routine = Routine::new(Duration::from_secs(60));
        let codes = [ExitCode::Fault, ExitCode::Unavailable, ExitCode::Unavailable];
        assert_eq!(codes.map(|code| routine.retry(&Ending::of_error(code))), [None, Some(FIRST_PAUSE), None]);
    }
}
