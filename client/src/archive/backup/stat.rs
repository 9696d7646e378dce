//! Tells from a file's metadata whether it has changed.

use std::fs::Metadata;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use crate::archive::local::nanoseconds;
use crate::archive::walk::Found;
use crate::simulated;
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, Kind};

/// The `statfs` types that may renumber inodes at each mount: FAT, exFAT, FUSE, CIFS and SMB2.
const RENUMBERING: [u32; 5] = [0x4d44, 0x2011_bab0, 0x6573_5546, 0xff53_4d42, 0xfe53_4d42];

pub(super) fn kind(metadata: &Metadata) -> Kind {
    let kind = metadata.file_type();
    match () {
        () if kind.is_dir() => Kind::Dir,
        () if kind.is_symlink() => Kind::Symlink,
        () if kind.is_fifo() => Kind::Fifo,
        () if kind.is_socket() => Kind::Socket,
        () if kind.is_char_device() => Kind::CharDevice,
        () if kind.is_block_device() => Kind::BlockDevice,
        () => Kind::File,
    }
}

/// Whether the file was not written to since `before`. A file deleted or replaced meanwhile was still read whole.
pub(super) fn is_unmodified(path: &Path, before: &Metadata) -> bool {
    let what = |metadata: &Metadata| (metadata.len(), metadata.mtime(), metadata.mtime_nsec());
    !std::fs::symlink_metadata(path).is_ok_and(|now| now.ino() == before.ino() && what(&now) != what(before))
}

/// A file's change time and inode, which no program can set.
pub(super) fn stamp(metadata: &Metadata) -> (i64, u64) {
    match simulated::is_on() {
        true => (0, 0),
        false => (nanoseconds(metadata.ctime(), metadata.ctime_nsec()), metadata.ino()),
    }
}

/// The attributes of `old`, if the file's metadata shows no change since.
pub(super) fn if_unchanged(old: &Entry, found: &Found) -> Option<Attributes> {
    let (attributes, metadata) = (Attributes::of(old).ok()?, &found.metadata);
    let is_renumbered = || {
        let place = found.path.parent().filter(|_| metadata.is_symlink()).unwrap_or(&found.path);
        rustix::fs::statfs(place).is_ok_and(|statfs| RENUMBERING.contains(&(statfs.f_type as u32)))
    };
    let (ctime_ns, inode) = stamp(metadata);
    let is_untouched = kind(metadata) == old.kind
        && (!metadata.is_file() || old.size == metadata.len())
        && old.mtime_ns == nanoseconds(metadata.mtime(), metadata.mtime_nsec())
        && attributes.ctime_ns == ctime_ns
        && (attributes.inode == inode || is_renumbered())
        && (!metadata.is_dir() || attributes.device == u64::from(found.mounted));
    is_untouched.then_some(attributes)
}
