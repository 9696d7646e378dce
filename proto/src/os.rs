//! What nodes and clients need of the operating system beyond the standard library. Nothing else here names it.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

use memmap2::MmapMut;
use rustix::fs::{Mode, OFlags};

/// The flag that opens a file for direct I/O.
#[cfg(target_os = "linux")]
pub const DIRECT: OFlags = OFlags::DIRECT;
/// The flag that opens a file for direct I/O. macOS has none.
#[cfg(not(target_os = "linux"))]
pub const DIRECT: OFlags = OFlags::empty();

/// Linux doubles the requested size of a socket's buffer for its own bookkeeping, and reports the doubled value.
pub(crate) const BUFFER_FACTOR: usize = if cfg!(any(target_os = "linux", target_os = "android")) { 2 } else { 1 };

/// The size of a file system, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskSpace {
    /// What an ordinary user may still write.
    pub free: u64,
    /// All of it.
    pub total: u64,
}

/// Measures the file system that holds `path`.
pub fn disk_space(path: &Path) -> io::Result<DiskSpace> {
    let disk = rustix::fs::statvfs(path)?;
    Ok(DiskSpace {
        free: disk.f_bavail.saturating_mul(disk.f_frsize),
        total: disk.f_blocks.saturating_mul(disk.f_frsize),
    })
}

/// Whether two paths exist and lie on one file system.
#[must_use]
pub fn is_same_disk(one: &Path, other: &Path) -> bool {
    matches!([one, other].map(fs::metadata), [Ok(one), Ok(other)] if one.dev() == other.dev())
}

/// Whether a private file in this folder would be open to others, as on FAT and exFAT. It tries that with one.
#[must_use]
pub fn lacks_modes(folder: &Path) -> bool {
    let probe = folder.join(format!(".potluck-probe-{}", std::process::id()));
    let Ok(made) = private_file().write(true).create_new(true).open(&probe) else { return false };
    let is_open = made.metadata().is_ok_and(|made| made.mode() & 0o077 != 0);
    drop(made);
    let _ = fs::remove_file(probe);
    is_open
}

/// This machine's name, without blanks around it. It may be empty.
#[must_use]
pub fn host_name() -> OsString {
    OsStr::from_bytes(rustix::system::uname().nodename().to_bytes().trim_ascii()).into()
}

/// Whether this process is the foreground job of the terminal on its standard input.
#[must_use]
pub fn is_foreground() -> bool {
    rustix::termios::tcgetpgrp(io::stdin()) == Ok(rustix::process::getpgrp())
}

/// Options with which a new file is open to its owner only.
#[must_use]
pub fn private_file() -> OpenOptions {
    let mut options = File::options();
    options.mode(0o600);
    options
}

/// Creates a folder and its missing parents, open to their owner only.
pub fn make_private_folder(folder: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)
}

/// Lets every user read a file, if its file system has modes.
pub(crate) fn make_public(file: &File) {
    let _ = file.set_permissions(Permissions::from_mode(0o644));
}

/// Opens a folder, and refuses a link to one.
pub(crate) fn open_folder(path: &Path) -> io::Result<File> {
    Ok(rustix::fs::open(path, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?.into())
}

/// Gives a file that root has just created to the owner of its folder, who could not use it otherwise.
pub(crate) fn hand_over(made: &File, path: &Path) {
    if rustix::process::geteuid().is_root()
        && let Ok(around) = fs::metadata(path.with_file_name("."))
        && around.uid() != 0
    {
        // Some file systems have no owners, and there nobody is locked out.
        let _ = fchown(made, Some(around.uid()), Some(around.gid()));
    }
}

/// Asks for huge pages. Small pages work too.
pub(crate) fn prefer_huge_pages(memory: &MmapMut) {
    #[cfg(target_os = "linux")]
    let _ = memory.advise(memmap2::Advice::HugePage);
    #[cfg(not(target_os = "linux"))]
    let _ = memory;
}
