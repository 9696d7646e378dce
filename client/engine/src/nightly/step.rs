//! The steps that a scheduled run consists of, such as backup and prune, and the result of executing one. The run is
//! described by a *profile*, a TOML file.

use std::fmt;
use std::time::Duration;

use crate::archive::BackupResult;
use crate::exit::ExitCode;
use crate::vault::gaps::GapKind;

/// What a step does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StepKind {
    /// Runs the profile's `before` command.
    Before,
    /// Uploads the changes that were made in a mount and are still only on this computer.
    Flush,
    /// Makes a snapshot.
    Backup,
    /// Applies retention to the snapshots.
    Forget,
    /// Frees space.
    Prune,
    /// Verifies the vault.
    Check,
    /// Stores old data again with the current scheme.
    Recode,
    /// The agent's maintenance: applies retention, prunes and checks by the agent's own rules.
    #[serde(rename = "housekeeping")]
    Maintenance,
    /// Recovers a lost computer's files.
    Recover,
    /// Runs the profile's `after` command.
    After,
}

impl StepKind {
    /// Returns the name that is used in summaries and metrics.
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
            Self::Maintenance => "housekeeping",
            Self::Recover => "recover",
            Self::After => "after",
        }
    }

    /// Whether a failure of this step is a failure of the backup.
    pub(super) fn decides_outcome(self) -> bool {
        matches!(self, Self::Recover | Self::Before | Self::Backup)
    }
}

/// Identifies a step within a run. It is displayed as its name, followed by its number if that is above 1.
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

/// The result of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StepResult {
    /// The step's exit code.
    pub code: ExitCode,
    /// The step has completed its work, though it may have left files out.
    pub is_finished: bool,
    /// A backup could not read a named path or a whole disk.
    pub missed_whole_source: bool,
    /// The number of paths that a backup could not read.
    pub left_out: u64,
}

impl StepResult {
    /// Returns the result of a step that has run to its end with this code.
    #[must_use]
    pub fn of(code: ExitCode) -> Self {
        Self { is_finished: matches!(code, ExitCode::Success | ExitCode::LeftOut), ..Self::of_error(code) }
    }

    /// Returns the result of a backup that has made a snapshot. An incomplete snapshot counts as an interruption. A
    /// backup that had no space for some files is finished, but has the code `Fault` for a full quota, or `Unavailable`
    /// for full nodes.
    #[must_use]
    pub fn of_backup(BackupResult { complete, stats, .. }: &BackupResult) -> Self {
        let lacks_room = stats.gaps.open().any(|gap| gap.kind == GapKind::OutOfSpace);
        let code = if !complete {
            ExitCode::Interrupted
        } else if lacks_room && stats.is_limited_by_nodes {
            ExitCode::Unavailable
        } else if lacks_room {
            ExitCode::Fault
        } else {
            ExitCode::of_left_out(stats.left_out)
        };
        Self {
            code,
            is_finished: *complete,
            missed_whole_source: stats.lacks_named_path_or_disk,
            left_out: stats.left_out,
        }
    }

    /// Returns the result of a step that was aborted by an error.
    #[must_use]
    pub fn of_error(code: ExitCode) -> Self {
        Self { code, is_finished: false, missed_whole_source: false, left_out: 0 }
    }

    /// Whether the step counts as a success. A few unreadable files are normal, but a missing disk or a lack of space
    /// needs the user's attention.
    #[must_use]
    pub(crate) fn is_success(&self) -> bool {
        self.code == ExitCode::Success || (self.is_finished && !self.missed_whole_source && !self.is_out_of_space())
    }

    /// Whether a backup has left files out for lack of space.
    #[must_use]
    pub fn is_out_of_space(&self) -> bool {
        self.is_finished && matches!(self.code, ExitCode::Fault | ExitCode::Unavailable)
    }
}

/// A step that has run.
#[derive(Debug, Clone, Copy)]
pub struct FinishedStep {
    /// The step.
    pub step: StepId,
    /// The result of its last attempt.
    pub result: StepResult,
    /// The duration of all its attempts together.
    pub took: Duration,
}
