//! The policy for local files that are in the way of a restore: overwrite them, keep them, or move them aside first.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::RestoreOptions;
use super::displaced::Displacer;
use super::replaceable::ReplaceableFiles;
use crate::archive::databases;
use crate::file_group::COMPANION_SUFFIXES;

/// Which existing files a restore replaces.
#[derive(Clone)]
pub(super) enum ReplacePolicy {
    /// All files, even those whose contents the vault lacks.
    All,
    /// Only these files. All others are kept.
    Only(ReplaceableFiles),
    /// All files. Those that are not known to be `stored` in the vault are first moved into a dated folder by the
    /// `displacer`.
    Safely { stored: ReplaceableFiles, displacer: Displacer },
}

impl ReplacePolicy {
    pub(super) fn new(options: RestoreOptions, displacer: &Displacer) -> Self {
        if options.keep {
            Self::Only(ReplaceableFiles::default())
        } else if options.overwrite {
            Self::All
        } else {
            Self::Safely { stored: ReplaceableFiles::default(), displacer: displacer.clone() }
        }
    }

    /// Returns whether the file at `local_path` may be replaced.
    pub(super) fn allows(&self, local_path: &Path) -> bool {
        match self {
            Self::All | Self::Safely { .. } => true,
            Self::Only(replaceable) => replaceable.has(local_path),
        }
    }

    /// Returns the displacer if any of these paths is a regular file that must not be overwritten. That includes a file
    /// that was modified after it was compared with the vault.
    pub(super) fn displacer_for<'p>(&self, local_paths: impl IntoIterator<Item = &'p Path>) -> Option<&Displacer> {
        let Self::Safely { stored, displacer } = self else { return None };
        let is_at_risk = |local_path: &Path| match fs::symlink_metadata(local_path) {
            Ok(existing) => existing.is_file() && !stored.has(local_path),
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        };
        local_paths.into_iter().any(is_at_risk).then_some(displacer)
    }

    /// Moves the file at `local_path` aside if it must not be overwritten, and returns its new path. A database with a
    /// journal is always moved, because SQLite would apply that journal to the restored file.
    pub(super) fn displace_if_needed(&self, local_path: &Path) -> io::Result<Option<PathBuf>> {
        match self {
            Self::Safely { displacer, .. } if databases::has_journal(local_path) => {
                displacer.move_aside(local_path, &COMPANION_SUFFIXES).map(Some)
            }
            _ => self.displacer_for([local_path]).map(|displacer| displacer.move_aside(local_path, &[])).transpose(),
        }
    }
}
