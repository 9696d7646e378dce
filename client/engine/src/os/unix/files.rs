//! Opens, reads and makes files in ways that differ between systems: by position, with holes, past the cache.

use std::ffi::OsStr;
use std::fs::{DirBuilder, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use potluck_proto::os::DIRECT;
use rustix::fs::{OFlags, SeekFrom};
use rustix::io::Errno;

use crate::os::FileAt;
use crate::vault::entry::Kind;
use crate::vault::path::PATH_LIMIT;

/// Whether [`make_special`] works on this system.
pub(crate) const MAKES_SPECIAL: bool = cfg!(target_os = "linux");

impl FileAt for File {
    fn read_exact_at(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        FileExt::read_exact_at(self, into, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        FileExt::write_all_at(self, bytes, offset)
    }
}

/// Opens for reading. It follows no link, and does not wait for the writer of a pipe.
pub(crate) fn open_unfollowed(path: &Path) -> io::Result<File> {
    let with = |flags: OFlags| File::options().read(true).custom_flags(flags.bits() as i32).open(path);
    match with(OFlags::NONBLOCK | OFlags::NOFOLLOW) {
        // Only regular files have leases. A blocking open asks the holder to release it.
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => with(OFlags::NOFOLLOW),
        file => file,
    }
}

/// `None` where there is no direct I/O.
pub(crate) fn open_direct(path: &Path) -> Option<File> {
    let flags = DIRECT.bits() as i32;
    File::options().write(true).custom_flags(flags).open(path).ok().filter(|_| flags != 0)
}

/// A copy without a name that shares the file's blocks. It lies beside the file, or else in the folder `scratch`.
#[cfg(target_os = "linux")]
pub(crate) fn clone(path: &Path, scratch: &Path) -> io::Result<File> {
    let (source, flags) = (open_unfollowed(path)?, OFlags::TMPFILE.bits() as i32);
    let clone_in = |folder: &Path| {
        let clone = File::options().read(true).write(true).mode(0o600).custom_flags(flags).open(folder)?;
        Ok(rustix::fs::ioctl_ficlone(&clone, &source).map(|()| clone)?)
    };
    clone_in(scratch).or_else(|error| path.parent().map_or(Err(error), clone_in))
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn clone(path: &Path, scratch: &Path) -> io::Result<File> {
    let folder = tempfile::tempdir_in(scratch)?;
    let flags = rustix::fs::CloneFlags::NOOWNERCOPY;
    rustix::fs::fclonefileat(open_unfollowed(path)?, File::open(folder.path())?, "clone", flags)?;
    File::options().read(true).write(true).open(folder.path().join("clone"))
}

/// The size of a file's disk and its free bytes.
pub(crate) fn space(file: &File) -> io::Result<(u64, u64)> {
    let disk = rustix::fs::fstatvfs(file)?;
    Ok((disk.f_blocks.saturating_mul(disk.f_frsize), disk.f_bavail.saturating_mul(disk.f_frsize)))
}

/// Where the hole at `offset` ends; `None` if the file system cannot tell. It may move the cursor.
pub(crate) fn hole_end(file: &File, offset: u64) -> io::Result<Option<u64>> {
    match rustix::fs::seek(file, SeekFrom::Data(offset)) {
        Err(Errno::NXIO) => Ok(Some(file.metadata()?.len())),
        found => Ok(found.ok()),
    }
}

/// Asks the kernel to load these bytes. It need not.
pub(crate) fn prefetch(file: &File, offset: u64, len: usize) {
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(file, offset, (len as u64).try_into().ok(), rustix::fs::Advice::WillNeed);
    #[cfg(not(target_os = "linux"))]
    let _ = (file, offset, len);
}

/// Reads only if the kernel has all these bytes in memory. Otherwise the error is `WouldBlock`.
pub(crate) fn read_cached(file: &File, into: &mut [u8], offset: u64) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    {
        let (len, flags) = (into.len(), rustix::io::ReadWriteFlags::NOWAIT);
        if rustix::io::preadv2(file, &mut [io::IoSliceMut::new(into)], offset, flags)? == len {
            return Ok(());
        }
    }
    #[cfg(not(target_os = "linux"))]
    let _ = (file, into, offset);
    Err(io::ErrorKind::WouldBlock.into())
}

/// A path to the same file that is short enough, and the open folder that it may lead through.
pub(crate) fn short_way(path: PathBuf) -> io::Result<(PathBuf, Option<File>)> {
    let (Some(folder), Some(name), PATH_LIMIT..) = (path.parent(), path.file_name(), path.as_os_str().len()) else {
        return Ok((path, None));
    };
    let folder = File::open(folder)?;
    Ok((Path::new("/proc/self/fd").join(folder.as_raw_fd().to_string()).join(name), Some(folder)))
}

/// Whether the error says that a path is not there, or no longer on its network share.
pub(crate) fn is_gone(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::STALE))
}

pub(crate) fn make_folder(path: &Path, mode: u32) -> io::Result<()> {
    DirBuilder::new().mode(mode).create(path)
}

/// Replaces a file or link that is there.
pub(crate) fn make_link(target: &OsStr, path: &Path) -> io::Result<()> {
    if path.symlink_metadata().is_ok() {
        std::fs::remove_file(path)?;
    }
    std::os::unix::fs::symlink(target, path)
}

/// Renames a file over any other.
pub(crate) fn replace(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::rename(from, to)
}

/// Makes sure that written files are on their disks.
#[derive(Default)]
pub(crate) struct Syncer {
    /// The devices that were synced whole.
    synced: Vec<u64>,
}

impl Syncer {
    /// Syncs a file that was written before this syncer was made. Linux does that for its whole file system at once.
    pub(crate) fn sync(&mut self, path: &Path, device: u64) -> io::Result<()> {
        if self.synced.contains(&device) {
            return Ok(());
        }
        let file = open_unfollowed(path)?;
        #[cfg(target_os = "linux")]
        return Ok(rustix::fs::syncfs(file).map(|()| self.synced.push(device))?);
        #[cfg(not(target_os = "linux"))]
        Ok(rustix::fs::fsync(file)?)
    }
}

/// After this, closing the file leaves its time alone.
pub(crate) fn end_writing(_: &File) {}

pub(crate) fn list(folder: &Path) -> io::Result<std::fs::ReadDir> {
    folder.read_dir()
}

/// Whether a name in a folder is one that the system keeps on every disk, and that nobody can read.
pub(crate) fn is_systems_own(_: &Path, _: &OsStr) -> bool {
    false
}

/// Makes a pipe, a socket or a device, open to its owner only.
#[cfg(target_os = "linux")]
pub(crate) fn make_special(path: &Path, kind: Kind, device: u64) -> io::Result<()> {
    use rustix::fs::{CWD, FileType, Mode};

    let kind = match kind {
        Kind::Fifo => FileType::Fifo,
        Kind::Socket => FileType::Socket,
        Kind::CharDevice => FileType::CharacterDevice,
        _ => FileType::BlockDevice,
    };
    Ok(rustix::fs::mknodat(CWD, path, kind, Mode::RUSR | Mode::WUSR, device)?)
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn make_special(_: &Path, _: Kind, _: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
