//! The steps of a run, and how one can end.

use std::fmt;
use std::time::Duration;

use crate::archive::BackedUp;
use crate::exit::ExitCode;
use crate::vault::gaps::GapKind;

/// What a step does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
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
    /// Brings a lost computer's files back.
    Recover,
    /// Runs the user's own command after the profile's steps.
    After,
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
            Self::Recover => "recover",
            Self::After => "after",
        }
    }

    /// Whether a failure of this step is a failure of the backup.
    pub(super) fn decides_outcome(self) -> bool {
        matches!(self, Self::Recover | Self::Before | Self::Backup)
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
    /// had no room for some files is finished, and has the code of a full quota or of full nodes.
    #[must_use]
    pub fn of_backup(BackedUp { complete, stats, .. }: &BackedUp) -> Self {
        let lacks_room = stats.gaps.open().any(|gap| gap.kind == GapKind::Room);
        let code = match complete {
            true if lacks_room && stats.meets_full_nodes => ExitCode::Unavailable,
            true if lacks_room => ExitCode::Fault,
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
        self.is_finished && matches!(self.code, ExitCode::Fault | ExitCode::Unavailable)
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
