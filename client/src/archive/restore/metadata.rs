//! Sets the owner, permissions, extended attributes and time of a restored file.
//!
//! Many targets refuse some of these: a USB stick, a share, any disk unless the user is root. The file is kept.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, XattrFlags};

use crate::archive::xattrs::xattrs;
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, Kind};

/// The permissions restored if the owner is not: read, write and execute, but never set-user-id.
const MODE_MASK: u32 = 0o777;

/// For each kind of metadata that the target refused: the number of files, the first of them, and its error.
#[derive(Debug, Default)]
pub struct MetadataErrors(pub BTreeMap<&'static str, (u64, PathBuf, io::Error)>);

impl MetadataErrors {
    /// Sets the metadata of `path`, which will be renamed to `place`. Without `preserve_all`, sets only permissions and
    /// time.
    pub(super) fn set_metadata(&mut self, path: &Path, place: &Path, entry: &Entry, preserve_all: bool) {
        let attributes =
            preserve_all.then(|| self.note("owners", place, Attributes::of(entry).map_err(io::Error::other)));
        let (attributes, mut mask) = (attributes.flatten().unwrap_or_default(), MODE_MASK);
        if let Some((user, group)) = attributes.owner {
            if self.note("owners", place, std::os::unix::fs::lchown(path, Some(user), Some(group))).is_some() {
                mask = 0o7777;
            }
            self.note("extended attributes", place, set_xattrs(path, &attributes));
        }
        // Without an owner, mode 0 means that none was recorded.
        if (attributes.owner.is_some() || entry.mode != 0) && entry.kind != Kind::Symlink {
            self.note("permissions", place, fs::set_permissions(path, Permissions::from_mode(entry.mode & mask)));
        }
        if let Some(ns) = entry.modified_ns() {
            let times = Timestamps {
                last_access: Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_OMIT },
                last_modification: Timespec {
                    tv_sec: ns.div_euclid(1_000_000_000),
                    tv_nsec: ns.rem_euclid(1_000_000_000),
                },
            };
            self.note("times", place, rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW));
        }
    }

    fn note<T>(&mut self, kind: &'static str, place: &Path, result: Result<T, impl Into<io::Error>>) -> Option<T> {
        result.map_err(|error| self.0.entry(kind).or_insert_with(|| (0, place.into(), error.into())).0 += 1).ok()
    }
}

/// Sets as many extended attributes as possible, and returns the first error.
///
/// Removes those that the snapshot lacks, including inherited ACLs, so that nobody gains access. Attributes that the
/// system manages stay, and so do those that the snapshot could not hold.
fn set_xattrs(path: &Path, attributes: &Attributes) -> Result<(), rustix::io::Errno> {
    let there = xattrs(path, &[]).unwrap_or_default().kept;
    let had = |name: &[u8]| attributes.xattrs.iter().any(|(known, _)| known == name);
    let given = |name: &[u8]| {
        (name.starts_with(b"user.") && !attributes.lacks_xattrs)
            || name.starts_with(b"system.posix_acl_")
            || name == b"security.capability"
    };
    let mut result = Ok(());
    for (name, _) in there.iter().filter(|(name, _)| given(name) && !had(name)) {
        result = result.and(rustix::fs::lremovexattr(path, &name[..]));
    }
    // ACLs come last, because they may forbid setting the others.
    for (name, value) in attributes.xattrs.iter().rev().filter(|xattr| !there.contains(xattr)) {
        result = result.and(rustix::fs::lsetxattr(path, &name[..], value, XattrFlags::empty()));
    }
    result
}
