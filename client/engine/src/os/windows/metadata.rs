//! Reads and sets file metadata on Windows, in the terms of Unix: kind, mode, owner and times. Backups and restores use
//! it, and `unix/metadata.rs` has the same functions. A *placeholder* is a file whose contents are only in a cloud
//! service.

use std::fs::{File, Metadata};
use std::io;
use std::os::windows::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use potluck_sys::os::windows::{FileInformation, file_information, verbatim};
use windows_sys::Win32::Storage::FileSystem::{
    self as system, FILE_ATTRIBUTE_READONLY, FILE_BASIC_INFO, FILE_FLAG_OPEN_REPARSE_POINT, FILE_WRITE_ATTRIBUTES,
};

use super::calls;
use crate::os::{FileIdentity, FileMetadata};
use crate::vault::entry::EntryKind;

/// Windows counts time in ticks of this many nanoseconds since 1601.
const TICK_NS: i64 = 100;

/// The ticks at the start of 1970.
const UNIX_EPOCH_TICKS: i64 = 116_444_736_000_000_000;

/// The attributes that a backup stores.
const STORED_ATTRIBUTES: u32 = FILE_ATTRIBUTE_READONLY | system::FILE_ATTRIBUTE_HIDDEN | system::FILE_ATTRIBUTE_SYSTEM;

/// The attributes of a file whose contents are only in a cloud service.
const PLACEHOLDER_ATTRIBUTES: u32 = system::FILE_ATTRIBUTE_RECALL_ON_DATA_ACCESS | system::FILE_ATTRIBUTE_OFFLINE;

/// The arguments of `open_for_metadata` that add no access rights, and that follow a symbolic link.
const READ_ONLY_ACCESS: u32 = 0;
const FOLLOW_LINK: u32 = 0;

/// A file's metadata, with the ids and the change time that the standard library does not expose.
#[derive(Debug, Clone)]
pub struct Stat {
    metadata: Metadata,
    volume_serial: u32,
    file_id: u64,
    link_count: u32,
    change_ticks: i64,
}

impl std::ops::Deref for Stat {
    type Target = Metadata;

    fn deref(&self) -> &Metadata {
        &self.metadata
    }
}

fn ticks_to_unix_ns(ticks: i64) -> i64 {
    ticks.saturating_sub(UNIX_EPOCH_TICKS).saturating_mul(TICK_NS)
}

/// Opens a handle that can read metadata, with further `access` rights and `flags`. It is not blocked by locks, and
/// does not download a placeholder.
fn open_for_metadata(path: &Path, access: u32, flags: u32) -> io::Result<File> {
    let mut options = File::options();
    options.access_mode(system::FILE_READ_ATTRIBUTES | access);
    options.custom_flags(system::FILE_FLAG_BACKUP_SEMANTICS | flags).open(verbatim(path)?)
}

pub(crate) fn stat(path: &Path) -> io::Result<Stat> {
    fstat(&open_for_metadata(path, READ_ONLY_ACCESS, FOLLOW_LINK)?)
}

/// Like `stat`, but does not follow a symbolic link.
pub(crate) fn lstat(path: &Path) -> io::Result<Stat> {
    fstat(&open_for_metadata(path, READ_ONLY_ACCESS, FILE_FLAG_OPEN_REPARSE_POINT)?)
}

pub(crate) fn fstat(file: &File) -> io::Result<Stat> {
    let metadata = file.metadata()?;
    let FileInformation { volume_serial, file_id, link_count } = file_information(file)?;
    let change_ticks = calls::basic(file)?.ChangeTime;
    Ok(Stat { metadata, volume_serial, file_id, link_count, change_ticks })
}

impl FileIdentity for Stat {
    fn dev(&self) -> u64 {
        self.volume_serial.into()
    }

    fn ino(&self) -> u64 {
        self.file_id
    }

    fn nlink(&self) -> u64 {
        self.link_count.into()
    }

    fn ctime_ns(&self) -> i64 {
        ticks_to_unix_ns(self.change_ticks)
    }
}

impl FileMetadata for Metadata {
    fn rdev(&self) -> u64 {
        0
    }

    fn blocks(&self) -> u64 {
        self.len().div_ceil(512)
    }

    /// Access lists are not stored, so the mode gives access only to the owner.
    fn mode(&self) -> u32 {
        if !self.is_file() {
            0o700
        } else if self.permissions().readonly() {
            0o400
        } else {
            0o600
        }
    }

    fn owner(&self) -> Option<(u32, u32)> {
        None
    }

    fn mtime_ns(&self) -> i64 {
        ticks_to_unix_ns(self.last_write_time().cast_signed())
    }

    fn flags(&self) -> Option<u32> {
        Some(self.file_attributes() & STORED_ATTRIBUTES)
    }

    fn is_placeholder(&self) -> bool {
        self.is_file() && self.file_attributes() & PLACEHOLDER_ATTRIBUTES != 0
    }
}

/// Returns a file's kind. A junction counts as a symbolic link.
pub(crate) fn kind(metadata: &Metadata) -> EntryKind {
    if metadata.is_symlink() {
        EntryKind::Symlink
    } else if metadata.is_dir() {
        EntryKind::Dir
    } else {
        EntryKind::File
    }
}

/// Whether the file system at `path` may give its files other ids at each mount. FAT and exFAT do, because they number
/// a file by its position on the disk. They are recognized by having no access lists.
pub(crate) fn renumbers(path: &Path) -> bool {
    potluck_sys::os::lacks_permissions(path)
}

/// Whether every write gives a file a new change time. That is not certain here, because a program can set that time.
pub(crate) fn has_reliable_ctime(_: &Path) -> bool {
    false
}

/// Splits a device number from a Linux backup into its major and minor parts, as Linux has packed them.
pub(crate) fn device_numbers(device: u64) -> (u32, u32) {
    let bits = |from: u32| (device >> from) as u32;
    ((bits(8) & 0xfff) | (bits(32) & !0xfff), (bits(0) & 0xff) | (bits(12) & !0xff))
}

/// Would make a file readable by every user. Windows has no modes, so this does nothing.
pub(crate) fn share(_: &File) {}

/// Sets the attributes that are in `mask` as they are in `wanted`, without following a symbolic link.
fn set_attributes(path: &Path, mask: u32, wanted: u32) -> io::Result<()> {
    let file = open_for_metadata(path, FILE_WRITE_ATTRIBUTES, FILE_FLAG_OPEN_REPARSE_POINT)?;
    let old_attributes = file.metadata()?.file_attributes();
    let new_attributes = (old_attributes & !mask) | (wanted & mask);
    if new_attributes == old_attributes {
        return Ok(());
    }
    // A value of zero would mean "unchanged", so `FILE_ATTRIBUTE_NORMAL` is always added.
    calls::set_basic(
        &file,
        FILE_BASIC_INFO { FileAttributes: new_attributes | system::FILE_ATTRIBUTE_NORMAL, ..Default::default() },
    )
}

/// Sets the attributes read-only, hidden and system.
pub(crate) fn set_flags(path: &Path, flags: u32) -> io::Result<()> {
    set_attributes(path, STORED_ATTRIBUTES, flags)
}

/// Makes a file read-only if the Unix `mode` lets nobody write. Folders are left alone, because there the read-only
/// attribute only says that the folder has an icon of its own.
pub(crate) fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    let wanted = if mode & 0o222 == 0 { FILE_ATTRIBUTE_READONLY } else { 0 };
    if path.is_dir() { Ok(()) } else { set_attributes(path, FILE_ATTRIBUTE_READONLY, wanted) }
}

/// Would set a file's owner. On Windows, a restored file belongs to whoever restores it.
pub(crate) fn set_owner(_: &Path, _: u32, _: u32) -> io::Result<()> {
    Ok(())
}

/// Sets the modification time, in nanoseconds since 1970, without following a symbolic link.
pub(crate) fn set_mtime(path: &Path, ns: i64) -> io::Result<()> {
    let basic = FILE_BASIC_INFO { LastWriteTime: ns.div_euclid(TICK_NS) + UNIX_EPOCH_TICKS, ..Default::default() };
    calls::set_basic(&open_for_metadata(path, FILE_WRITE_ATTRIBUTES, FILE_FLAG_OPEN_REPARSE_POINT)?, basic)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_keeps_its_id_time_and_attributes_under_another_name() {
        let folder = tempfile::tempdir().unwrap();
        let [one, other, moved] = ["one", "other", "moved"].map(|name| folder.path().join(name));
        let ids = [&one, &other].map(|path| fstat(&File::create(path).unwrap()).unwrap().ino());
        set_mtime(&one, 1_500_000_000_123_456_789).unwrap();
        set_flags(&one, 6).unwrap();
        std::fs::rename(&one, &moved).unwrap();
        let found = lstat(&moved).unwrap();
        assert_eq!((found.ino(), found.mtime_ns(), found.flags()), (ids[0], 1_500_000_000_123_456_700, Some(6)));
        assert!(ids[0] != ids[1] && found.ctime_ns() > found.mtime_ns() && !found.is_placeholder());
    }
}
