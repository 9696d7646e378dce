//! Detects from a file's metadata whether it has changed, without reading it.
//!
//! `found` is a local file as the backup's walk saw it, and `old` is its entry in an earlier snapshot.

use std::path::Path;
use std::time::UNIX_EPOCH;

use crate::archive::walk::WalkEntry;
use crate::os::metadata::{Stat, kind, lstat, renumbers};
use crate::os::{FileIdentity, FileMetadata, simulated};
use crate::vault::attributes::Attributes;
use crate::vault::entry::Entry;

/// Returns whether nothing has written to the file since its metadata was `before`. A file that was deleted or replaced
/// meanwhile counts as unmodified.
pub(super) fn is_unmodified(path: &Path, before: &Stat) -> bool {
    // If the file was deleted or replaced meanwhile, the open handle has still read the old one completely.
    let Ok(now) = lstat(path) else { return true };
    let was_replaced = now.ino() != before.ino();
    was_replaced || (now.len() == before.len() && now.mtime_ns() == before.mtime_ns())
}

/// Returns whether a file has the size and the modification time of its `old` entry.
pub(super) fn has_same_size_and_mtime(old: &Entry, found: &WalkEntry) -> bool {
    old.size == found.size() && old.mtime_ns == found.metadata.mtime_ns()
}

/// Returns a file's change time and inode, which no program can set. Both are 0 in a simulation.
pub(super) fn ctime_and_inode(metadata: &Stat) -> (i64, u64) {
    if simulated::is_on() { (0, 0) } else { (metadata.ctime_ns(), metadata.ino()) }
}

/// Returns when a file was created, in nanoseconds since 1970, if its file system records that.
pub(super) fn birth_ns(metadata: &Stat) -> Option<i64> {
    if simulated::is_on() {
        return None;
    }
    metadata.created().ok()?.duration_since(UNIX_EPOCH).ok()?.as_nanos().try_into().ok()
}

/// Returns the attributes of the `old` entry if the file's metadata shows no change since then.
pub(super) fn attributes_if_unchanged(old: &Entry, found: &WalkEntry) -> Option<Attributes> {
    let attributes = Attributes::of(old).ok()?;
    let metadata = &found.metadata;
    // Some file systems, such as FAT, assign new inode numbers at each mount.
    let is_renumbered = || {
        // For a link, examine its folder, so as not to follow the link.
        let path = found.path.parent().filter(|_| metadata.is_symlink()).unwrap_or(&found.path);
        renumbers(path)
    };
    let (ctime_ns, inode) = ctime_and_inode(metadata);
    // For a folder, the attribute `device` is 1 at a mount point and 0 elsewhere.
    let is_untouched = kind(metadata) == old.kind
        && Attributes::changed_while_read(old).is_none()
        && (!metadata.is_file() || old.size == metadata.len())
        && old.mtime_ns == metadata.mtime_ns()
        && attributes.ctime_ns == ctime_ns
        && (attributes.inode == inode || is_renumbered())
        && (!metadata.is_dir() || attributes.device == u64::from(found.is_mount_point));
    is_untouched.then_some(attributes)
}
