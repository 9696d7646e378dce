//! Reads and sets file metadata on Linux and macOS: kind, mode, owner and times. Backups and restores use it.

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps};

use crate::os::{FileIdentity, FileMetadata, simulated};
use crate::vault::entry::EntryKind;

const SECOND_NS: i64 = 1_000_000_000;

/// The `statfs` types that may renumber inodes at each mount: FAT, exFAT, FUSE, CIFS and SMB2.
const WITH_UNSTABLE_INODES: [u32; 5] = [0x4d44, 0x2011_bab0, 0x6573_5546, 0xff53_4d42, 0xfe53_4d42];

/// Linux's `statfs` types on which each write sets the change time: ext4, XFS, btrfs, ZFS and F2FS.
const WITH_CHANGE_TIMES: [u32; 5] = [0xef53, 0x5846_5342, 0x9123_683e, 0x2fc1_2fc1, 0xf2f5_2010];

/// Metadata with a [`FileIdentity`].
pub(crate) type Stat = Metadata;

pub(crate) fn stat(path: &Path) -> io::Result<Stat> {
    path.metadata()
}

/// Like `stat`, but does not follow a symbolic link.
pub(crate) fn lstat(path: &Path) -> io::Result<Stat> {
    path.symlink_metadata()
}

pub(crate) fn fstat(file: &fs::File) -> io::Result<Stat> {
    file.metadata()
}

impl FileIdentity for Stat {
    fn dev(&self) -> u64 {
        MetadataExt::dev(self)
    }

    fn ino(&self) -> u64 {
        MetadataExt::ino(self)
    }

    fn nlink(&self) -> u64 {
        MetadataExt::nlink(self)
    }

    fn ctime_ns(&self) -> i64 {
        self.ctime().saturating_mul(SECOND_NS).saturating_add(self.ctime_nsec())
    }
}

impl FileMetadata for Metadata {
    fn rdev(&self) -> u64 {
        MetadataExt::rdev(self)
    }

    fn blocks(&self) -> u64 {
        MetadataExt::blocks(self)
    }

    fn mode(&self) -> u32 {
        MetadataExt::mode(self)
    }

    fn owner(&self) -> Option<(u32, u32)> {
        Some((self.uid(), self.gid()))
    }

    fn mtime_ns(&self) -> i64 {
        // A folder's time comes from the real clock, which would make a simulation nondeterministic.
        if self.is_dir() && simulated::is_on() {
            return 0;
        }
        self.mtime().saturating_mul(SECOND_NS).saturating_add(self.mtime_nsec())
    }

    fn flags(&self) -> Option<u32> {
        None
    }

    fn is_placeholder(&self) -> bool {
        // macOS sets the flag `SF_DATALESS` on a file whose contents are only in a cloud service.
        #[cfg(target_os = "macos")]
        return self.is_file() && std::os::macos::fs::MetadataExt::st_flags(self) & 0x4000_0000 != 0;
        #[cfg(not(target_os = "macos"))]
        false
    }
}

pub(crate) fn kind(metadata: &Metadata) -> EntryKind {
    let kind = metadata.file_type();
    if kind.is_dir() {
        EntryKind::Dir
    } else if kind.is_symlink() {
        EntryKind::Symlink
    } else if kind.is_fifo() {
        EntryKind::Fifo
    } else if kind.is_socket() {
        EntryKind::Socket
    } else if kind.is_char_device() {
        EntryKind::CharDevice
    } else if kind.is_block_device() {
        EntryKind::BlockDevice
    } else {
        EntryKind::File
    }
}

/// Whether the file system at `path` may give its files other inode numbers at each mount.
#[allow(clippy::unnecessary_cast, reason = "the type differs between systems")]
pub(crate) fn renumbers(path: &Path) -> bool {
    rustix::fs::statfs(path).is_ok_and(|statfs| WITH_UNSTABLE_INODES.contains(&(statfs.f_type as u32)))
}

/// Whether no program can write to a file at `path` without giving it a new change time.
#[allow(clippy::unnecessary_cast, reason = "the type differs between systems")]
pub(crate) fn has_reliable_ctime(path: &Path) -> bool {
    rustix::fs::statfs(path).is_ok_and(|statfs| WITH_CHANGE_TIMES.contains(&(statfs.f_type as u32)))
}

/// Splits a device number into its major and minor parts.
pub(crate) fn device_numbers(device: u64) -> (u32, u32) {
    let device = device as rustix::fs::Dev;
    (rustix::fs::major(device), rustix::fs::minor(device))
}

/// Makes a file readable by every user, if its file system has modes.
pub(crate) fn share(file: &fs::File) {
    let _ = file.set_permissions(Permissions::from_mode(0o644));
}

/// Sets Windows attributes. It does nothing here, since the mode covers those that have a meaning on Unix.
pub(crate) fn set_flags(_: &Path, _: u32) -> io::Result<()> {
    Ok(())
}

pub(crate) fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(mode))
}

/// Sets the owner, without following a symbolic link.
pub(crate) fn set_owner(path: &Path, user: u32, group: u32) -> io::Result<()> {
    std::os::unix::fs::lchown(path, Some(user), Some(group))
}

/// Sets the modification time, without following a symbolic link or changing the access time.
pub(crate) fn set_mtime(path: &Path, ns: i64) -> io::Result<()> {
    let times = Timestamps {
        last_access: Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_OMIT },
        last_modification: Timespec { tv_sec: ns.div_euclid(SECOND_NS), tv_nsec: ns.rem_euclid(SECOND_NS) },
    };
    Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}
