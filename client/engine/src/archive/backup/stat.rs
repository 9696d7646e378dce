//! Tells from a file's metadata whether it has changed.

use std::path::Path;
use std::time::UNIX_EPOCH;

use crate::archive::walk::Found;
use crate::os::metadata::{Stat, kind, lstat, renumbers};
use crate::os::simulated;
use crate::os::{FileIdentity, FileMetadata};
use crate::vault::attributes::Attributes;
use crate::vault::entry::Entry;

/// Whether the file was not written to since `before`. A file deleted or replaced meanwhile was still read whole.
pub(super) fn is_unmodified(path: &Path, before: &Stat) -> bool {
    let what = |metadata: &Stat| (metadata.len(), metadata.mtime_ns());
    !lstat(path).is_ok_and(|now| now.ino() == before.ino() && what(&now) != what(before))
}

/// Whether a file has the size and the modification time of its `old` entry.
pub(super) fn looks_same(old: &Entry, found: &Found) -> bool {
    old.size == found.size() && old.mtime_ns == found.metadata.mtime_ns()
}

/// A file's change time and inode, which no program can set.
pub(super) fn stamp(metadata: &Stat) -> (i64, u64) {
    match simulated::is_on() {
        true => (0, 0),
        false => (metadata.ctime_ns(), metadata.ino()),
    }
}

/// When a file was created, in nanoseconds since 1970, if its file system records that.
pub(super) fn birth_ns(metadata: &Stat) -> Option<i64> {
    if simulated::is_on() {
        return None;
    }
    metadata.created().ok()?.duration_since(UNIX_EPOCH).ok()?.as_nanos().try_into().ok()
}

/// The attributes of `old`, if the file's metadata shows no change since.
pub(super) fn if_unchanged(old: &Entry, found: &Found) -> Option<Attributes> {
    let attributes = Attributes::of(old).ok()?;
    let metadata = &found.metadata;
    let is_renumbered = || {
        let place = found.path.parent().filter(|_| metadata.is_symlink()).unwrap_or(&found.path);
        renumbers(place)
    };
    let (ctime_ns, inode) = stamp(metadata);
    let is_untouched = kind(metadata) == old.kind
        && Attributes::doubt(old).is_none()
        && (!metadata.is_file() || old.size == metadata.len())
        && old.mtime_ns == metadata.mtime_ns()
        && attributes.ctime_ns == ctime_ns
        && (attributes.inode == inode || is_renumbered())
        && (!metadata.is_dir() || attributes.device == u64::from(found.mounted));
    is_untouched.then_some(attributes)
}
