//! Reads and sets what a file system knows of a file besides its contents.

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
use crate::vault::entry::Kind;

/// The system counts ticks of so many nanoseconds from 1601, and had so many in 1970.
const TICK_NS: i64 = 100;
const EPOCH: i64 = 116_444_736_000_000_000;

const KEPT: u32 = FILE_ATTRIBUTE_READONLY | system::FILE_ATTRIBUTE_HIDDEN | system::FILE_ATTRIBUTE_SYSTEM;
const ELSEWHERE: u32 = system::FILE_ATTRIBUTE_RECALL_ON_DATA_ACCESS | system::FILE_ATTRIBUTE_OFFLINE;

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
    ticks.saturating_sub(EPOCH).saturating_mul(TICK_NS)
}

/// A handle for metadata alone. No lock is in its way, and it fetches no placeholder.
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

    /// Who else could read it is not stored, so on Linux nobody else can.
    fn mode(&self) -> u32 {
        match self.is_file() {
            true if self.permissions().readonly() => 0o400,
            true => 0o600,
            false => 0o700,
        }
    }

    fn owner(&self) -> Option<(u32, u32)> {
        None
    }

    fn mtime_ns(&self) -> i64 {
        ns(self.last_write_time().cast_signed())
    }

    fn flags(&self) -> Option<u32> {
        Some(self.file_attributes() & KEPT)
    }

    fn is_placeholder(&self) -> bool {
        self.is_file() && self.file_attributes() & ELSEWHERE != 0
    }
}

/// A junction is a link too.
pub(crate) fn kind(metadata: &Metadata) -> Kind {
    match () {
        () if metadata.is_symlink() => Kind::Symlink,
        () if metadata.is_dir() => Kind::Dir,
        () => Kind::File,
    }
}

/// FAT and exFAT number a file by its place on the disk.
pub(crate) fn renumbers(place: &Path) -> bool {
    potluck_sys::os::lacks_modes(place)
}

/// A program can set the change time too.
pub(crate) fn traces_writes(_: &Path) -> bool {
    false
}

/// As Linux has packed them.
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
    set_attributes(path, KEPT, flags)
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
    let basic = FILE_BASIC_INFO { LastWriteTime: ns.div_euclid(TICK_NS) + EPOCH, ..Default::default() };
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
