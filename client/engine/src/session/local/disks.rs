//! The file with the disks that a computer knows. Without it, a disk is known only at its present mount point.

use std::io;
use std::path::Path;

use potluck_proto::durable;

use super::home::VaultFolder;
use crate::disks::KnownDisks;

const FILE: &str = "disks.json";

impl VaultFolder {
    pub(crate) fn known_disks(&self) -> KnownDisks {
        self.computers_note(FILE)
    }

    pub(crate) fn change_known_disks(&self, change: impl FnOnce(&mut KnownDisks)) -> io::Result<()> {
        let old = self.known_disks();
        let mut new = old.clone();
        change(&mut new);
        if new == old { Ok(()) } else { durable::replace(&self.of_computer().join(FILE), &serde_json::to_vec(&new)?) }
    }

    /// The `old` path stays known until the next nightly run, so a crash in between loses nothing.
    pub(crate) fn note_moved_folder(&self, old: &Path, new: &Path) -> io::Result<()> {
        self.change_known_disks(|KnownDisks(all)| all.extend(all.get(old).map(|disk| (new.into(), disk.clone()))))
    }
}
