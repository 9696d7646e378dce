//! The file with the disks that a computer knows. Without it, a disk is known only at its present mount point.

use std::io;
use std::path::Path;

use super::home::VaultFolder;
use super::state_file::StateFile;
use crate::disks::KnownDisks;

impl StateFile for KnownDisks {
    const NAME: &str = "disks.json";
    const IS_DECISION: bool = false;
}

impl VaultFolder {
    pub(crate) fn known_disks(&self) -> KnownDisks {
        self.read_state().unwrap_or_default()
    }

    pub(crate) fn change_known_disks(&self, change: impl FnOnce(&mut KnownDisks)) -> io::Result<()> {
        self.change_state(change)
    }

    /// The `old` path stays known until the next nightly run, so a crash in between loses nothing.
    pub(crate) fn note_moved_folder(&self, old: &Path, new: &Path) -> io::Result<()> {
        self.change_known_disks(|KnownDisks(all)| all.extend(all.get(old).map(|disk| (new.into(), disk.clone()))))
    }
}
