//! Reads a file's extended attributes for a backup, and sets them for a restore, on Linux and macOS.
//!
//! An entry has limited space, so a file may lose some of them. Those that control access are kept first.

use std::io;
use std::path::Path;

use bytes::Bytes;
use rustix::fs::XattrFlags;
use rustix::io::Errno;

use crate::os::Xattrs;
use crate::vault::attributes::Attributes;

/// Most bytes of extended attributes kept per file.
const MAX_XATTR_BYTES: usize = 8 << 10;

/// The bytes that each attribute takes in an entry besides its name and value.
const XATTR_OVERHEAD: usize = 4;

/// Linux's limit for the list of names, in bytes.
const MAX_NAME_LIST_BYTES: usize = 64 << 10;

/// The error for an attribute that a file lacks.
#[cfg(target_os = "linux")]
const ABSENT: Errno = Errno::NODATA;
#[cfg(not(target_os = "linux"))]
const ABSENT: Errno = Errno::NOATTR;

/// Reads all but the `unwanted` attributes, without following a link. Fails if they cannot be listed.
pub(crate) fn xattrs(path: &Path, unwanted: &[String]) -> io::Result<Xattrs> {
    let mut names = vec![0; 1024];
    let mut listed = rustix::fs::llistxattr(path, &mut names[..]);
    if listed == Err(Errno::RANGE) {
        names.resize(MAX_NAME_LIST_BYTES, 0);
        listed = rustix::fs::llistxattr(path, &mut names[..]);
    }
    // Many file systems have none.
    names.truncate(if matches!(listed, Err(Errno::NOTSUP | Errno::NOSYS)) { 0 } else { listed? });
    let is_wanted = |name: &&[u8]| !name.is_empty() && !unwanted.iter().any(|other| other.as_bytes() == *name);
    Ok(gather(names.split(|byte| *byte == 0).filter(is_wanted), |name, value| rustix::fs::lgetxattr(path, name, value)))
}

/// Reads the attributes and keeps as many as fit, starting with those that control access.
fn gather<'a>(
    names: impl Iterator<Item = &'a [u8]>,
    read: impl Fn(&[u8], &mut [u8]) -> Result<usize, Errno>,
) -> Xattrs {
    let too_long = || io::Error::other(format!("a snapshot holds {} KiB of them for each file", MAX_XATTR_BYTES >> 10));
    let mut all = Vec::new();
    let mut xattrs = Xattrs::default();
    let mut value = Vec::new();
    for name in names.map(Bytes::copy_from_slice) {
        value.resize(MAX_XATTR_BYTES, 0);
        match read(&name, &mut value) {
            Ok(len) => all.push((name, Bytes::copy_from_slice(&value[..len]))),
            // It was removed meanwhile, or the file system lists attributes that it lacks.
            Err(ABSENT | Errno::NOTSUP) => {}
            Err(Errno::RANGE) => xattrs.lacking.push((name, too_long())),
            Err(error) => xattrs.lacking.push((name, error.into())),
        }
    }

    // Those that may control access come before the `user.` attributes, and small ones before large ones.
    all.sort_by_key(|(name, value)| (name.starts_with(b"user."), name.len() + value.len()));
    let mut available = MAX_XATTR_BYTES;
    for (name, value) in all {
        match available.checked_sub(name.len() + value.len() + XATTR_OVERHEAD) {
            Some(left) => {
                available = left;
                xattrs.kept.push((name, value));
            }
            None => xattrs.lacking.push((name, too_long())),
        }
    }
    xattrs.kept.sort();
    xattrs
}

/// Sets as many extended attributes as possible, and returns the first error.
///
/// Removes those that the snapshot lacks, including inherited ACLs, so that nobody gains access. Attributes that the
/// system manages stay, and so do those that the snapshot could not hold.
pub(crate) fn set_xattrs(path: &Path, attributes: &Attributes) -> io::Result<()> {
    let existing = xattrs(path, &[]).unwrap_or_default().kept;
    let is_in_snapshot = |name: &[u8]| attributes.xattrs.iter().any(|(known, _)| known == name);
    let is_removable = |name: &[u8]| {
        (name.starts_with(b"user.") && !attributes.lacks_xattrs)
            || name.starts_with(b"system.posix_acl_")
            || name == b"security.capability"
    };
    let mut result = Ok(());
    for (name, _) in existing.iter().filter(|(name, _)| is_removable(name) && !is_in_snapshot(name)) {
        result = result.and(rustix::fs::lremovexattr(path, &name[..]));
    }
    // ACLs must come last, because they may forbid setting the others. The names are sorted, so the reverse order puts
    // `system.` after `user.`.
    for (name, value) in attributes.xattrs.iter().rev().filter(|xattr| !existing.contains(xattr)) {
        result = result.and(rustix::fs::lsetxattr(path, &name[..], value, XattrFlags::empty()));
    }
    Ok(result?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_or_oversized_attribute_does_not_affect_the_others() {
        let names = ["user.closed", "user.large", "user.small", "user.gone", "system.posix_acl_access"];
        let Xattrs { kept, lacking } = gather(names.iter().map(|name| name.as_bytes()), |name, _| match name {
            b"user.closed" => Err(Errno::ACCESS),
            b"user.gone" => Err(ABSENT),
            b"user.small" => Ok(5),
            _ => Ok(MAX_XATTR_BYTES * 2 / 3),
        });
        assert_eq!(kept.into_iter().map(|(name, _)| name).collect::<Vec<_>>(), [names[4], names[2]]);
        assert_eq!(lacking.into_iter().map(|(name, _)| name).collect::<Vec<_>>(), names[..2]);
    }
}
