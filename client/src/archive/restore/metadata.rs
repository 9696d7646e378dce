//! Gives something that was restored what a snapshot has of it beside its content.
//!
//! Many targets take only some of that: a USB stick, a share, any disk for a user who is not root. The file stays.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, XattrFlags};

use crate::archive::xattrs::xattrs;
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, Kind};

/// Permissions that are restored of files that are not this user's to give away: those for reading, writing and executing,
/// never set-user-id.
const MODE_MASK: u32 = 0o777;

/// What the target did not take, by kind: for how many files, and the first of them with the reason.
#[derive(Debug, Default)]
pub struct MetadataErrors(pub BTreeMap<&'static str, (u64, PathBuf, io::Error)>);

impl MetadataErrors {
    /// Gives what is at `path`, and will be at `place`, its owner, permissions, attributes and time. One that is not
    /// `whole` gets only permissions and time.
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
        // A mode that nobody kept is 0.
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

/// Sets all that can be set, and gives the first error.
///
/// Attributes that the snapshot does not have are taken away, so that nobody may do more than then: those that came
/// since, and access lists that the folder gives to all that is made in it. What the system itself writes stays, and
/// what the snapshot could not hold.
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
    // Access lists come last, as they may forbid to set the others.
    for (name, value) in attributes.xattrs.iter().rev().filter(|xattr| !there.contains(xattr)) {
        result = result.and(rustix::fs::lsetxattr(path, &name[..], value, XattrFlags::empty()));
    }
    result
}
