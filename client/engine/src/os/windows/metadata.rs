//! Reads and sets file metadata on Windows. `unix/metadata.rs` documents the contract of each function, and the
//! comments here explain what differs.

use std::fs::{File, Metadata};
use std::io;
use std::os::windows::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use potluck_sys::os::windows::verbatim;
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

/// A file's metadata, with the ids and the change time that the standard library does not expose.
#[derive(Debug, Clone)]
pub struct Stat {
    metadata: Metadata,
    volume: u32,
    id: u64,
    links: u32,
    changed: i64,
}

impl std::ops::Deref for Stat {
    type Target = Metadata;

    fn deref(&self) -> &Metadata {
        &self.metadata
    }
}

fn ns(ticks: i64) -> i64 {
    ticks.saturating_sub(UNIX_EPOCH_TICKS).saturating_mul(TICK_NS)
}

/// Opens a handle only for metadata. It is not blocked by locks, and does not download a placeholder.
fn handle(path: &Path, access: u32, flags: u32) -> io::Result<File> {
    let mut options = File::options();
    options.access_mode(system::FILE_READ_ATTRIBUTES | access);
    options.custom_flags(system::FILE_FLAG_BACKUP_SEMANTICS | flags).open(verbatim(path)?)
}

pub(crate) fn stat(path: &Path) -> io::Result<Stat> {
    fstat(&handle(path, 0, 0)?)
}

pub(crate) fn lstat(path: &Path) -> io::Result<Stat> {
    fstat(&handle(path, 0, FILE_FLAG_OPEN_REPARSE_POINT)?)
}

pub(crate) fn fstat(file: &File) -> io::Result<Stat> {
    let metadata = file.metadata()?;
    let (ids, basic) = calls::information(file)?;
    let id = (u64::from(ids.nFileIndexHigh) << 32) | u64::from(ids.nFileIndexLow);
    Ok(Stat { metadata, volume: ids.dwVolumeSerialNumber, id, links: ids.nNumberOfLinks, changed: basic.ChangeTime })
}

impl FileIdentity for Stat {
    fn dev(&self) -> u64 {
        self.volume.into()
    }

    fn ino(&self) -> u64 {
        self.id
    }

    fn nlink(&self) -> u64 {
        self.links.into()
    }

    fn ctime_ns(&self) -> i64 {
        ns(self.changed)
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
        ns(self.last_write_time().cast_signed())
    }

    fn flags(&self) -> Option<u32> {
        Some(self.file_attributes() & STORED_ATTRIBUTES)
    }

    fn is_placeholder(&self) -> bool {
        self.is_file() && self.file_attributes() & PLACEHOLDER_ATTRIBUTES != 0
    }
}

/// A junction counts as a symbolic link.
pub(crate) fn kind(metadata: &Metadata) -> EntryKind {
    if metadata.is_symlink() {
        EntryKind::Symlink
    } else if metadata.is_dir() {
        EntryKind::Dir
    } else {
        EntryKind::File
    }
}

/// FAT and exFAT number a file by its position on the disk.
pub(crate) fn renumbers(path: &Path) -> bool {
    potluck_sys::os::lacks_permissions(path)
}

/// Returns false, because a program can set the change time too.
pub(crate) fn has_reliable_ctime(_: &Path) -> bool {
    false
}

/// Splits a device number from a Linux backup, as Linux has packed it.
pub(crate) fn device_numbers(device: u64) -> (u32, u32) {
    let bits = |from: u32| (device >> from) as u32;
    ((bits(8) & 0xfff) | (bits(32) & !0xfff), (bits(0) & 0xff) | (bits(12) & !0xff))
}

pub(crate) fn share(_: &File) {}

fn set_attributes(path: &Path, mask: u32, wanted: u32) -> io::Result<()> {
    let file = handle(path, FILE_WRITE_ATTRIBUTES, FILE_FLAG_OPEN_REPARSE_POINT)?;
    let old = file.metadata()?.file_attributes();
    match (old & !mask) | (wanted & mask) {
        new if new == old => Ok(()),
        new => calls::set_basic(
            &file,
            FILE_BASIC_INFO { FileAttributes: new | system::FILE_ATTRIBUTE_NORMAL, ..Default::default() },
        ),
    }
}

pub(crate) fn set_flags(path: &Path, flags: u32) -> io::Result<()> {
    set_attributes(path, STORED_ATTRIBUTES, flags)
}

/// On a folder, the attribute only says that it has an icon of its own.
pub(crate) fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    let wanted = if mode & 0o222 == 0 { FILE_ATTRIBUTE_READONLY } else { 0 };
    if path.is_dir() { Ok(()) } else { set_attributes(path, FILE_ATTRIBUTE_READONLY, wanted) }
}

/// A restored file belongs to whoever restores it.
pub(crate) fn set_owner(_: &Path, _: u32, _: u32) -> io::Result<()> {
    Ok(())
}

pub(crate) fn set_mtime(path: &Path, ns: i64) -> io::Result<()> {
    let basic = FILE_BASIC_INFO { LastWriteTime: ns.div_euclid(TICK_NS) + UNIX_EPOCH_TICKS, ..Default::default() };
    calls::set_basic(&handle(path, FILE_WRITE_ATTRIBUTES, FILE_FLAG_OPEN_REPARSE_POINT)?, basic)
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
