//! The file with the disks that a computer knows. Without it, a disk is known only at its present mount point.

use std::io;
use std::path::{Path, PathBuf};

use super::home::VaultFolder;
use super::state_file::StateFile;
use crate::disks::{KnownDisks, MountedDisks};

impl StateFile for KnownDisks {
    const NAME: &str = "disks.json";
    const IS_DECISION: bool = false;
}

pub(crate) fn known_disks(folder: &VaultFolder) -> KnownDisks {
    folder.read_state().unwrap_or_default()
}

/// The places in or around these kept folders that say nothing about their files now: a folder whose disk is
/// unplugged or exchanged, and a mount that hangs. It blocks for a minute for each new such mount.
#[must_use]
pub fn out_of_reach(folder: &VaultFolder, folders: &[PathBuf]) -> Vec<PathBuf> {
    let mounted = MountedDisks::now();
    let known = known_disks(folder);
    let own = potluck_sys::os::canonical(folder.path()).unwrap_or_else(|_| folder.path().into());
    let unplugged = folders.iter().filter(|folder| known.is_on_other_disk(folder, &own, &mounted));
    unplugged.cloned().chain(mounted.hung(folders)).collect()
}

pub(crate) fn change_known_disks(folder: &VaultFolder, change: impl FnOnce(&mut KnownDisks)) -> io::Result<()> {
    folder.change_state(change)
}

/// The `old` path stays known until the next nightly run, so a crash in between loses nothing.
pub(crate) fn note_moved_folder(folder: &VaultFolder, old: &Path, new: &Path) -> io::Result<()> {
    change_known_disks(folder, |KnownDisks(all)| all.extend(all.get(old).map(|disk| (new.into(), disk.clone()))))
}
