//! What a restore may do to the local files that are in its way.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::RestoreOptions;
use super::displaced::Displacer;
use super::outdated::OutdatedFiles;
use crate::archive::databases;
use crate::file_group::COMPANION_SUFFIXES;

/// Which existing files a restore replaces.
#[derive(Clone)]
pub(super) enum Replacing {
    /// All, whatever is lost with them.
    All,
    /// Only these. The others keep their places.
    Only(OutdatedFiles),
    /// All. Those whose contents are not known to be `stored` in the vault are moved aside first.
    Safely { stored: OutdatedFiles, displacer: Displacer },
}

impl Replacing {
    pub(super) fn new(options: RestoreOptions, displacer: &Displacer) -> Self {
        if options.keep {
            Self::Only(OutdatedFiles::default())
        } else if options.overwrite {
            Self::All
        } else {
            Self::Safely { stored: OutdatedFiles::default(), displacer: displacer.clone() }
        }
    }

    /// Whether the file at `place` may lose its place.
    pub(super) fn allows(&self, place: &Path) -> bool {
        match self {
            Self::All | Self::Safely { .. } => true,
            Self::Only(outdated) => outdated.has(place),
        }
    }

    /// Returns the displacer if any of these is a regular file that must not be overwritten. A file that was written
    /// to since it was compared with the vault is one.
    pub(super) fn displacer_for<'p>(&self, places: impl IntoIterator<Item = &'p Path>) -> Option<&Displacer> {
        let Self::Safely { stored, displacer } = self else { return None };
        let is_at_risk = |place: &Path| match fs::symlink_metadata(place) {
            Ok(there) => there.is_file() && !stored.has(place),
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        };
        places.into_iter().any(is_at_risk).then_some(displacer)
    }

    /// Moves the file at `place` aside if it must not be overwritten, and returns its new path. A database with a log
    /// always goes, because the log would be applied to the file that takes its place.
    pub(super) fn make_way(&self, place: &Path) -> io::Result<Option<PathBuf>> {
        match self {
            Self::Safely { displacer, .. } if databases::has_log(place) => {
                displacer.move_aside(place, &COMPANION_SUFFIXES).map(Some)
            }
            _ => self.displacer_for([place]).map(|displacer| displacer.move_aside(place, &[])).transpose(),
        }
    }
}
