//! The topics of the agent's notifications. Each kind of health problem belongs to one *cause*, and all open problems
//! of a cause are sent as one notification.

use serde::{Deserialize, Serialize};

use crate::vault::gaps::GapKind;

/// The topic of a notification. The variants are ordered by importance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[expect(missing_docs, reason = "their titles describe them")]
pub enum NotificationCause {
    No,
    Deleted,
    Shrunk,
    Failed,
    Overdue,
    Careful,
    Upkeep,
    Room,
    LeftOut,
    Sheet,
    Thinning,
    Friend,
    Joined,
    Words,
    Copy,
    Version,
    Adopted,
    Replaced,
    Unpruned,
    Recovered,
    Club,
    Rotten,
}

impl NotificationCause {
    /// Returns the cause under which a gap in a backup is reported.
    pub(crate) fn of_gap(kind: GapKind) -> Self {
        match kind {
            GapKind::Disk | GapKind::Exchanged => Self::Failed,
            GapKind::Room => Self::Room,
            GapKind::Damaged => Self::Rotten,
            _ => Self::LeftOut,
        }
    }

    /// Returns the name that scripts see, and the title of the notification.
    #[must_use]
    pub fn name_and_title(self) -> (&'static str, &'static str) {
        match self {
            Self::No => ("no", "your files are not safe"),
            Self::Deleted => ("deleted", "much was deleted"),
            Self::Shrunk => ("shrunk", "many of your files have gone"),
            Self::Failed => ("failed", "the backup fails"),
            Self::Overdue => ("overdue", "the backup is overdue"),
            Self::Careful => ("careful", "your backups need care"),
            Self::Upkeep => ("upkeep", "old backups cannot be looked after"),
            Self::Room => ("room", "room runs short"),
            Self::LeftOut => ("left-out", "files were left out"),
            Self::Sheet => ("sheet", "your recovery sheet is out of date"),
            Self::Thinning => ("thinning", "deleted files will be kept for less than 90 days"),
            Self::Friend => ("friend", "a friend's backups have stopped"),
            Self::Joined => ("joined", "a machine has joined"),
            Self::Words => ("words", "do you still have your recovery sheet?"),
            Self::Copy => ("copy", "your copy is old"),
            Self::Version => ("version", "your friends run a newer Potluck"),
            Self::Adopted => ("adopted", "old backups will be thinned out"),
            Self::Replaced => ("replaced", "this computer has been replaced"),
            Self::Unpruned => ("unpruned", "old backups are not thinned out"),
            Self::Recovered => ("recovered", "look at the files that came back"),
            Self::Rotten => ("rotten", "a file on this computer looks damaged"),
            Self::Club => ("club", "your club has changed"),
        }
    }
}
