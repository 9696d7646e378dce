//! Gives something that was restored what a snapshot has of it beside its content.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, XattrFlags};

use super::super::human;
use super::super::xattrs::xattrs;
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, Kind};

/// Permissions that are restored of files that are not this user's to give away: those for reading, writing and executing,
/// never set-user-id.
const MODE_MASK: u32 = 0o777;

/// Its owner, permissions, attributes and time; of one that is not `whole` only permissions and time. Only the administrator can
/// give files away: for others they stay their own.
pub(super) fn dress(path: &Path, entry: &Entry, whole: bool) -> io::Result<()> {
    let (is_link, mut mask) = (entry.kind == Kind::Symlink, MODE_MASK);
    // A mode or a time that nobody kept is 0.
    let mut is_whole = false;
    if whole {
        let attributes = Attributes::of(entry).map_err(io::Error::other)?;
        // Of what has an owner all is kept, also where it is 0.
        is_whole = attributes.owner.is_some();
        if let Some((user, group)) = attributes.owner
            && std::os::unix::fs::lchown(path, Some(user), Some(group)).is_ok()
        {
            mask = 0o7777;
        }
        if is_whole {
            undress(path, &attributes);
        }
        for (name, value) in &attributes.xattrs {
            if let Err(error) = rustix::fs::lsetxattr(path, &name[..], value, XattrFlags::empty()) {
                tracing::debug!(path = %path.display(), name = %human::name(name), %error, "not set");
            }
        }
    }
    if (is_whole || entry.mode != 0) && !is_link {
        fs::set_permissions(path, Permissions::from_mode(entry.mode & mask))?;
    }
    if entry.modified_ns().is_some() {
        let omitted = Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_OMIT };
        let changed = Timespec {
            tv_sec: entry.mtime_ns.div_euclid(1_000_000_000),
            tv_nsec: entry.mtime_ns.rem_euclid(1_000_000_000),
        };
        let times = Timestamps { last_access: omitted, last_modification: changed };
        rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?;
    }
    Ok(())
}

/// Takes away the attributes that a snapshot does not have, so that nobody may do more than then: those that came since, and access lists that
/// the folder gives to all that is made in it. What the system itself writes stays, and what is too long to be in a snapshot.
fn undress(path: &Path, attributes: &Attributes) {
    let Ok(found) = xattrs(path, &[]).map(|found| found.kept) else { return };
    let had = |name: &[u8]| attributes.xattrs.iter().any(|(known, _)| known == name);
    let given = |name: &[u8]| {
        name.starts_with(b"user.") || name.starts_with(b"system.posix_acl_") || name == b"security.capability"
    };
    for (name, _) in found.iter().filter(|(name, _)| given(name) && !had(name)) {
        if let Err(error) = rustix::fs::lremovexattr(path, &name[..]) {
            tracing::warn!(path = %path.display(), name = %human::name(name), %error, "this attribute cannot be taken away");
        }
    }
}
