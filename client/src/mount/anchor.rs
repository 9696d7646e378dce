//! Tells a staging whose disk is absent from one that is empty.
//!
//! `staging` may be a link to another disk, or have one mounted on it. Without that disk, the link leads nowhere or to
//! a bare mountpoint. So such a folder gets an *anchor*, and the vault's folder a note that it has one. Both files are
//! empty, and take no space.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use potluck_engine::local::home::STAGING;
use potluck_sys::durable;

use super::error::MountError;

const ANCHOR: &str = "anchor";
const NOTE: &str = "staging.elsewhere";

/// The folder of all stagings in a vault's folder. Fails if it is on a disk that is not there.
pub(super) fn present(vault: &Path) -> Result<PathBuf, MountError> {
    let folder = vault.join(STAGING);
    let note = vault.join(NOTE);
    let absent =
        |remove| Err(MountError::Absent { target: fs::read_link(&folder).ok(), folder: folder.clone(), remove });
    match folder.try_exists().map_err(MountError::at(&folder))? {
        false if folder.is_symlink() => absent(folder.clone()),
        true if note.exists() && !folder.join(ANCHOR).try_exists().map_err(MountError::at(&folder))? => absent(note),
        true => Ok(folder),
        false => {
            // A person has removed the link. If the note stays, the next look names it.
            let _ = fs::remove_file(note);
            Ok(folder)
        }
    }
}

/// Anchors the folder of all stagings, if it is not a plain part of the vault's folder.
pub(super) fn cast(vault: &Path) -> io::Result<()> {
    let folder = vault.join(STAGING);
    let note = vault.join(NOTE);
    if !note.exists() && (folder.is_symlink() || fs::metadata(&folder)?.dev() != fs::metadata(vault)?.dev()) {
        durable::replace(&folder.join(ANCHOR), &[])?;
        durable::replace(&note, &[])?;
    }
    Ok(())
}
