//! `disks.json`: which disk each backed-up folder and each copy of the vault (see `copies`) is on, so that an
//! unplugged, swapped or remounted disk is recognized. Without the file, a disk is known only by its current mount
//! point.

use std::io;
use std::path::{Path, PathBuf};

use super::home::VaultFolder;
use super::state_file::StateFile;
use crate::disks::{KnownDisks, MountedDisks};

impl StateFile for KnownDisks {
    const NAME: &str = "disks.json";
    const IS_DECISION: bool = false;
}

/// Loads the file from the vault's `folder`. A missing or damaged one yields no disks.
pub(crate) fn known_disks(folder: &VaultFolder) -> KnownDisks {
    folder.read_state().unwrap_or_default()
}

/// Returns the paths whose files cannot be examined now: the backed-up `folders` whose disk is unplugged or swapped,
/// and the mounts above or below them that hang. Blocks for a minute for each newly hanging mount.
#[must_use]
pub fn unavailable_paths(vault: &VaultFolder, folders: &[PathBuf]) -> Vec<PathBuf> {
    let mounted = MountedDisks::now();
    let known = known_disks(vault);
    let vault_dir = potluck_sys::os::canonical(vault.path()).unwrap_or_else(|_| vault.path().into());
    let unplugged = folders.iter().filter(|folder| known.is_on_other_disk(folder, &vault_dir, &mounted));
    unplugged.cloned().chain(mounted.unresponsive_mounts(folders)).collect()
}

pub(crate) fn change_known_disks(folder: &VaultFolder, change: impl FnOnce(&mut KnownDisks)) -> io::Result<()> {
    folder.change_state(change)
}

/// Records that a folder's disk is now mounted at `new`. The `old` path stays known until the next nightly run, so a
/// crash in between loses nothing.
pub(crate) fn record_moved_folder(folder: &VaultFolder, old: &Path, new: &Path) -> io::Result<()> {
    change_known_disks(folder, |KnownDisks(all)| all.extend(all.get(old).map(|disk| (new.into(), disk.clone()))))
}
