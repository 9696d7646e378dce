//! Detects that the folder `staging` is on a disk which is not connected, so that it is not mistaken for empty. It lies
//! in a vault's local folder, and has one subfolder (a *staging*) with the uncommitted changes of each mountpoint.
//!
//! `staging` may be a symlink to another disk, or have one mounted on it. Without that disk, it is a dangling link or
//! an empty mountpoint. Such a folder therefore gets an *anchor* file, and the vault's folder gets a *marker* file
//! which says that the anchor must exist. Both files are empty, so they can be created on a full disk.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use potluck_engine::local::home::STAGING;
use potluck_sys::durable;

use super::error::MountError;

const ANCHOR: &str = "anchor";
const MARKER: &str = "staging.elsewhere";

/// Returns the folder of all stagings in a vault's local folder. Fails if it is on a disk that is not connected.
pub(super) fn staging_root(vault: &Path) -> Result<PathBuf, MountError> {
    let folder = vault.join(STAGING);
    let marker = vault.join(MARKER);
    // `remove` is the file that the user must delete to go on without the disk.
    let absent = |remove| {
        Err(MountError::StagingDiskAbsent { target: fs::read_link(&folder).ok(), folder: folder.clone(), remove })
    };
    if folder.try_exists().map_err(MountError::at(&folder))? {
        // A marker without its anchor means that `folder` is an empty mountpoint.
        if marker.exists() && !folder.join(ANCHOR).try_exists().map_err(MountError::at(&folder))? {
            return absent(marker);
        }
    } else if folder.is_symlink() {
        // The link dangles.
        return absent(folder.clone());
    } else {
        // There is no folder and no link, so any marker is obsolete. If it cannot be removed, a later error names it.
        let _ = fs::remove_file(marker);
    }
    Ok(folder)
}

/// Creates the anchor and the marker, if the folder of all stagings is a symlink or is on another file system.
pub(super) fn create_if_needed(vault: &Path) -> io::Result<()> {
    let folder = vault.join(STAGING);
    let marker = vault.join(MARKER);
    if !marker.exists() && (folder.is_symlink() || fs::metadata(&folder)?.dev() != fs::metadata(vault)?.dev()) {
        durable::replace(&folder.join(ANCHOR), &[])?;
        durable::replace(&marker, &[])?;
    }
    Ok(())
}
