//! Why one thing was not restored, and what that means for the others.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crate::cli::human;
use crate::cluster::ReadError;
use crate::session::SessionError;

/// Why one thing was not restored.
#[derive(Debug)]
pub(super) enum Failed {
    /// It is left out, the others go on.
    LeftOut(anyhow::Error),
    /// So with this path of this machine.
    Here(PathBuf, io::Error),
    /// Nodes that are away may have it.
    Away(SessionError),
    /// It would lie in this folder, which Potluck itself uses.
    InUse(PathBuf),
    /// Nothing goes on.
    All(anyhow::Error),
}

/// The system did not do what was asked for at a path of this machine.
pub(super) fn at(path: &Path) -> impl FnOnce(io::Error) -> Failed + '_ {
    move |error| {
        let ends_all = is_full(&error) || error.kind() == ErrorKind::ReadOnlyFilesystem;
        let failed = Failed::Here(path.into(), error);
        if ends_all { Failed::All(failed.into()) } else { failed }
    }
}

/// Whether the disk has no room for this user.
pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Whether more nodes could help.
pub(super) fn wants_nodes(error: &SessionError) -> bool {
    matches!(error, SessionError::Read(ReadError::Unreadable { .. } | ReadError::NotFound { .. }))
}

/// Something at this path is in the way; `what` ends the sentence.
pub(super) fn in_the_way(path: &Path, what: &str) -> Failed {
    Failed::LeftOut(anyhow::anyhow!("{} {what}", human::path(path)))
}

impl From<Failed> for anyhow::Error {
    fn from(failed: Failed) -> Self {
        match failed {
            Failed::Here(_, error) if error.kind() == ErrorKind::InvalidFilename => Self::msg(
                "its path or name is too long there: name a shorter target, or fetch its folder alone with 'potluck get -r'",
            ),
            Failed::Here(path, error) => Self::new(error).context(format!("cannot write {}", human::path(&path))),
            Failed::InUse(folder) => anyhow::anyhow!(
                "{} has the keys that Potluck uses on this machine: what it keeps there stays as it is. For the old \
                 ones, restore to another target",
                human::path(&folder)
            ),
            Failed::Away(error) => error.into(),
            Failed::LeftOut(error) | Failed::All(error) => error,
        }
    }
}

impl From<SessionError> for Failed {
    fn from(error: SessionError) -> Self {
        match error {
            _ if wants_nodes(&error) => Self::Away(error),
            // Other files may lie in other stripes.
            SessionError::Read(_) | SessionError::Vault(_) => Self::LeftOut(error.into()),
            other => Self::All(other.into()),
        }
    }
}
