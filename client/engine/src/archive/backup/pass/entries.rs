//! Builds the snapshot's *entry* for a local path: the record of its kind, mode, times and attributes.
//!
//! An *ancestor* is a folder above the backed-up paths, such as `/data` in a backup of `/data/user`. It gets an entry
//! too. *Xattrs* are extended attributes.

use std::io;

use bytes::Bytes;

use super::BackupPass;
use crate::archive::backup::Backup;
use crate::archive::backup::stat::ctime_and_inode;
use crate::archive::error::FileError;
use crate::archive::local::allocated_len;
use crate::archive::walk::WalkEntry;
use crate::os::metadata::kind;
use crate::os::xattrs::xattrs;
use crate::os::{FileIdentity, FileMetadata, Xattrs, names, simulated};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::gaps::GapKind;

/// The extended attributes of one path.
struct XattrsRead {
    values: Vec<(Bytes, Bytes)>,
    /// Why some or all of the attributes are missing from `values`.
    error: Option<FileError>,
}

/// Builds the entry for a path from its metadata. A regular file's content is added later.
pub(super) fn build_entry(pass: &mut BackupPass<'_>, local: &WalkEntry) -> io::Result<Entry> {
    let metadata = &local.metadata;
    let mut entry = match kind(metadata) {
        EntryKind::Symlink => Entry::symlink(names::slashed(&local.read_path().read_link()?).into_owned()),
        kind => Entry::inline(kind, Bytes::new()),
    };
    if local.is_ancestor && simulated::is_on() {
        // In a simulation test, these folders are the real machine's, so their metadata would make it nondeterministic.
        Attributes { is_ancestor_only: true, ..Attributes::default() }.write_to(&mut entry);
        return Ok(entry);
    }
    entry.mode = metadata.mode() & 0o7777;
    entry.mtime_ns = metadata.mtime_ns();
    let attributes = read_attributes(pass, local)?;
    // On Windows, the root of a drive has the flags "hidden" and "system". A restored folder must not get them.
    if let Some(flags) = metadata.flags()
        && local.path.parent().is_some()
    {
        Attributes::write_flags(&mut entry, flags);
    }
    // The provenance is what the backup has found out about the path: its disk's identity, or possible damage.
    local.provenance.write_to(&mut entry);
    attributes.write_to(&mut entry);
    Ok(entry)
}

/// Collects the attributes of a path. If some extended attributes cannot be stored, this records that as a gap of the
/// snapshot, and reports it unless the user has accepted the gap.
fn read_attributes(pass: &mut BackupPass<'_>, local: &WalkEntry) -> io::Result<Attributes> {
    let metadata = &local.metadata;
    // A restore recognises hard links to one file by their file system's number and their inode.
    let is_hard_linked = metadata.nlink() > 1 && !metadata.is_dir();
    let file_system = is_hard_linked.then(|| file_system_number(&mut pass.seen_file_systems, metadata.dev()));

    let xattrs = read_xattrs(pass.backup, local)?;
    // The user did not ask for the ancestors, so those get no warning.
    let xattr_error = if local.is_ancestor { None } else { xattrs.error };
    let lacks_xattrs = xattr_error.is_some();
    if let Some(error) = xattr_error
        && pass.recorder.record_path_gap(GapKind::Attributes, &local.path).is_unaccepted()
    {
        pass.recorder.report_left_out(&local.path, error);
    }

    let (ctime_ns, inode) = ctime_and_inode(metadata);
    Ok(Attributes {
        owner: if simulated::is_on() { None } else { metadata.owner() },
        ctime_ns,
        inode,
        hard_link_file_system: file_system,
        device: match kind(metadata) {
            EntryKind::CharDevice | EntryKind::BlockDevice => metadata.rdev(),
            // For other kinds, the field is 1 at a mount point and 0 elsewhere.
            _ => local.is_mount_point.into(),
        },
        xattrs: xattrs.values,
        sparse: metadata.is_file() && allocated_len(metadata) < metadata.len(),
        lacks_xattrs,
        is_ancestor_only: local.is_ancestor,
        atime_ns: None,
    })
}

/// Reads the extended attributes that the backup does not exclude. Fails only if the path no longer exists.
fn read_xattrs(backup: &Backup<'_>, local: &WalkEntry) -> io::Result<XattrsRead> {
    match xattrs(local.read_path(), &backup.source.filter.excludes.xattrs) {
        Ok(Xattrs { kept: values, lacking }) => {
            // The error names the first dropped attribute, and counts the others.
            let mut dropped = lacking.into_iter();
            let error = dropped.next().map(|(name, reason)| FileError::XattrsDropped(name, dropped.len(), reason));
            Ok(XattrsRead { values, error })
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(error),
        // This is a disconnected mount, which the walk has not entered.
        Err(error) if error.kind() == io::ErrorKind::NotConnected && local.is_mount_point => {
            Ok(XattrsRead { values: Vec::new(), error: None })
        }
        Err(error) => Ok(XattrsRead { values: Vec::new(), error: Some(FileError::XattrsUnreadable(error)) }),
    }
}

/// Returns a file system's number within this backup, which is the position of its `device` in `seen_file_systems`,
/// counted from 1. Device numbers are not stored, as they may change at reboot.
fn file_system_number(seen_file_systems: &mut Vec<u64>, device: u64) -> u64 {
    if let Some(index) = seen_file_systems.iter().position(|seen| *seen == device) {
        return index as u64 + 1;
    }
    seen_file_systems.push(device);
    seen_file_systems.len() as u64
}
