//! File ownership in the data folder. Files that root creates go to the folder's owner, so that one `sudo` command does
//! not keep the service from starting.
//!
//! That owner could plant links, so no symbolic link is followed, and a file with several hard links keeps its owner.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};

use potluck_proto::node_folder::SETTINGS;
use potluck_sys::os::is_root;
use rustix::fs::{Access, CWD, Dir, Mode, OFlags, Stat, access, openat};
use rustix::process::geteuid;

/// The recursion limit. It covers the store, its index and the index's subfolders.
const MAX_DEPTH: usize = 4;

/// The file system's own folder at a mount point, which must stay root's.
const LOST_AND_FOUND: &str = "lost+found";

/// Recursively gives root's files at `path`, an entry of the data folder, to the data folder's owner.
pub fn hand_over(path: &Path) {
    chown_to(path, |folder| rustix::fs::fstat(folder));
}

/// Like `hand_over`, for a folder that root has just created outside the `data` folder.
pub(crate) fn give_to_owner_of(data: &Path, path: &Path) {
    chown_to(path, |_| rustix::fs::stat(data));
}

/// If this process is root, transfers `path` to the user and group that `owner` returns when given `path`'s parent.
fn chown_to(path: &Path, owner: impl FnOnce(&OwnedFd) -> rustix::io::Result<Stat>) {
    // Errors are ignored, as some file systems have no owners. The next startup names any file that matters.
    if is_root()
        && let Some(name) = path.file_name()
        && let Ok(folder) = openat(CWD, path.with_file_name("."), OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
        && let Ok(owner) = owner(&folder)
        && owner.st_uid != 0
    {
        let _ = chown_recursively(&folder, Path::new(name), (owner.st_uid, owner.st_gid), MAX_DEPTH);
    }
}

fn chown_recursively(folder: &dyn AsFd, name: &Path, (user, group): (u32, u32), depth: usize) -> io::Result<()> {
    let file = File::from(openat(folder, name, OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?);
    let metadata = file.metadata()?;
    let is_file_with_one_link = metadata.is_file() && metadata.nlink() == 1;
    if metadata.uid() == 0 && (metadata.is_dir() || is_file_with_one_link) {
        fchown(&file, Some(user), Some(group))?;
    }
    if metadata.is_dir() && depth > 0 {
        for entry in Dir::read_from(&file)? {
            if let Some(name) =
                entry?.file_name().to_str().ok().filter(|name| ![".", "..", LOST_AND_FOUND].contains(name))
            {
                let _ = chown_recursively(&file, Path::new(name), (user, group), depth - 1);
            }
        }
    }
    Ok(())
}

/// Advice for a user whose data folder holds a root-owned file that they cannot write.
pub fn advice(folder: &Path) -> Option<String> {
    let user = fs::metadata(folder).ok().map(|found| found.uid()).filter(|user| *user == geteuid().as_raw())?;
    let path = find_inaccessible_root_file(folder, MAX_DEPTH)?;
    Some(format!("{} belongs to root: take it back with: sudo chown -R {user} {folder:?}", path.display()))
}

/// Returns a file of root's below `folder` that this user cannot write. The settings file need only be readable.
fn find_inaccessible_root_file(folder: &Path, depth: usize) -> Option<PathBuf> {
    fs::read_dir(folder).ok()?.flatten().filter(|entry| entry.file_name() != LOST_AND_FOUND).find_map(|entry| {
        let needed = if entry.file_name() == SETTINGS { Access::READ_OK } else { Access::WRITE_OK };
        if entry.metadata().ok()?.uid() == 0 && access(entry.path(), needed).is_err() {
            return Some(entry.path());
        }
        find_inaccessible_root_file(&entry.path(), depth.checked_sub(1)?)
    })
}
