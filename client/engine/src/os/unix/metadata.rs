//! Reads and sets what a file system knows of a file besides its contents.

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps};

use crate::os::{FileIdentity, FileMetadata, simulated};
use crate::vault::entry::Kind;

const SECOND_NS: i64 = 1_000_000_000;

/// The `statfs` types that may renumber inodes at each mount: FAT, exFAT, FUSE, CIFS and SMB2.
const RENUMBERING: [u32; 5] = [0x4d44, 0x2011_bab0, 0x6573_5546, 0xff53_4d42, 0xfe53_4d42];

/// Linux's `statfs` types on which each write sets the change time: ext4, XFS, btrfs, ZFS and F2FS.
const WITH_CHANGE_TIMES: [u32; 5] = [0xef53, 0x5846_5342, 0x9123_683e, 0x2fc1_2fc1, 0xf2f5_2010];

/// Metadata with a [`FileIdentity`].
pub(crate) type Stat = Metadata;

pub(crate) fn stat(path: &Path) -> io::Result<Stat> {
    path.metadata()
}

/// Follows no link.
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
        // The system dates a folder by the real clock.
        if self.is_dir() && simulated::is_on() {
            return 0;
        }
        self.mtime().saturating_mul(SECOND_NS).saturating_add(self.mtime_nsec())
    }

    fn flags(&self) -> Option<u32> {
        None
    }

    fn is_placeholder(&self) -> bool {
        // SF_DATALESS.
        #[cfg(target_os = "macos")]
        return self.is_file() && std::os::macos::fs::MetadataExt::st_flags(self) & 0x4000_0000 != 0;
        #[cfg(not(target_os = "macos"))]
        false
    }
}

pub(crate) fn kind(metadata: &Metadata) -> Kind {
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

/// Whether the file system at `place` may give its files other inode numbers at each mount.
#[allow(clippy::unnecessary_cast, reason = "the type differs between systems")]
pub(crate) fn renumbers(place: &Path) -> bool {
    rustix::fs::statfs(place).is_ok_and(|statfs| RENUMBERING.contains(&(statfs.f_type as u32)))
}

/// Whether no program can write to a file at `place` without giving it a new change time.
#[allow(clippy::unnecessary_cast, reason = "the type differs between systems")]
pub(crate) fn traces_writes(place: &Path) -> bool {
    rustix::fs::statfs(place).is_ok_and(|statfs| WITH_CHANGE_TIMES.contains(&(statfs.f_type as u32)))
}

/// The major and the minor number of a device.
pub(crate) fn device_numbers(device: u64) -> (u32, u32) {
    let device = device as rustix::fs::Dev;
    (rustix::fs::major(device), rustix::fs::minor(device))
}

/// Lets every user read a file, if its file system has modes.
pub(crate) fn share(file: &fs::File) {
    let _ = file.set_permissions(Permissions::from_mode(0o644));
}

/// The mode has all of them that mean anything here.
pub(crate) fn set_flags(_: &Path, _: u32) -> io::Result<()> {
    Ok(())
}

pub(crate) fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(mode))
}

/// Follows no link.
pub(crate) fn set_owner(path: &Path, user: u32, group: u32) -> io::Result<()> {
    std::os::unix::fs::lchown(path, Some(user), Some(group))
}

/// Follows no link, and leaves the time of the last access alone.
pub(crate) fn set_mtime(path: &Path, ns: i64) -> io::Result<()> {
    let times = Timestamps {
        last_access: Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_OMIT },
        last_modification: Timespec { tv_sec: ns.div_euclid(SECOND_NS), tv_nsec: ns.rem_euclid(SECOND_NS) },
    };
    Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}
