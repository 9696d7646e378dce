//! The shared platform-specific functions on Linux and macOS. `windows.rs` has the same interface, so some functions
//! here do nothing.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, OpenOptions, Permissions};
use std::io;
use std::net::UdpSocket;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use memmap2::MmapMut;
use rustix::fs::{Mode, OFlags};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::Instant;

use super::DiskSpace;

/// The flag that opens a file for direct I/O.
#[cfg(target_os = "linux")]
pub const DIRECT: OFlags = OFlags::DIRECT;
/// The flag that opens a file for direct I/O. macOS has none.
#[cfg(not(target_os = "linux"))]
pub const DIRECT: OFlags = OFlags::empty();

/// Linux doubles the requested size of a socket's buffer for its own bookkeeping, and reports the doubled value.
pub const BUFFER_FACTOR: usize = if cfg!(any(target_os = "linux", target_os = "android")) { 2 } else { 1 };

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

/// Returns whether this folder's file system ignores permissions, as FAT and exFAT do. It finds out by creating a
/// temporary file.
#[must_use]
pub fn lacks_permissions(folder: &Path) -> bool {
    let probe = folder.join(format!(".potluck-probe-{}", std::process::id()));
    let Ok(made) = private_file().write(true).create_new(true).open(&probe) else { return false };
    let is_open = made.metadata().is_ok_and(|made| made.mode() & 0o077 != 0);
    drop(made);
    let _ = fs::remove_file(probe);
    is_open
}

/// Returns this machine's host name, without surrounding whitespace. It may be empty.
#[must_use]
pub fn host_name() -> OsString {
    OsStr::from_bytes(rustix::system::uname().nodename().to_bytes().trim_ascii()).into()
}

/// Returns the real id of the user who runs this process.
#[must_use]
pub fn user_id() -> u32 {
    rustix::process::getuid().as_raw()
}

/// Whether this process has root's rights.
#[must_use]
pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Returns the label of the node's launchd daemon. It includes the user's id, because each user of a Mac may have a
/// node.
#[must_use]
pub fn launchd_node_label() -> String {
    format!("potluck-node-{}", user_id())
}

/// Whether this process is the foreground job of the terminal on its standard input.
#[must_use]
pub fn is_foreground() -> bool {
    // Ask the terminal first. If the group's leader is outside this container, `getpgrp` aborts, while `tcgetpgrp`
    // merely fails.
    rustix::termios::tcgetpgrp(io::stdin()).is_ok_and(|group| group == rustix::process::getpgrp())
}

/// Returns options that create a file which only its owner can access.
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
pub fn make_public(file: &File, _: &Path) {
    let _ = file.set_permissions(Permissions::from_mode(0o644));
}

/// Opens a folder, and refuses a link to one.
pub fn open_folder(path: &Path) -> io::Result<File> {
    Ok(rustix::fs::open(path, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?.into())
}

/// Gives a file that root has just created to the owner of its folder, who could not use it otherwise.
pub fn hand_over(made: &File, path: &Path) {
    if is_root()
        && let Ok(around) = fs::metadata(path.with_file_name("."))
        && around.uid() != 0
    {
        // Errors are ignored: on a file system without owners, nobody is locked out.
        let _ = fchown(made, Some(around.uid()), Some(around.gid()));
    }
}

/// Advises the kernel to back `memory` with huge pages. Failure is harmless.
pub fn prefer_huge_pages(memory: &MmapMut) {
    #[cfg(target_os = "linux")]
    let _ = memory.advise(memmap2::Advice::HugePage);
    #[cfg(not(target_os = "linux"))]
    let _ = memory;
}

/// Denies other users access to a file that [`private_file`] has just created. On Unix, its mode does that already.
pub fn restrict_to_owner(_: &Path) -> io::Result<()> {
    Ok(())
}

/// Makes a folder's entries durable.
pub fn sync_folder(folder: &Path) -> io::Result<()> {
    let folder = File::open(folder)?;
    folder.sync_all().or_else(|refusal| sync_fallback(&folder, refusal))
}

/// Falls back to a plain `fsync` if `refusal` says that the file system lacks macOS's full sync, as network shares do.
/// Otherwise returns `refusal`.
pub fn sync_fallback(file: &File, refusal: io::Error) -> io::Result<()> {
    use rustix::io::Errno;
    match Errno::from_io_error(&refusal) {
        Some(Errno::NOTSUP | Errno::INVAL | Errno::NOTTY) if cfg!(target_os = "macos") => Ok(rustix::fs::fsync(file)?),
        _ => Err(refusal),
    }
}

/// Returns the absolute path, with symbolic links resolved.
pub fn canonical(path: &Path) -> io::Result<PathBuf> {
    path.canonicalize()
}

/// Returns whether an error means that another program has locked the file. That happens only on Windows.
#[must_use]
pub fn is_in_use(_: &io::Error) -> bool {
    false
}

/// Runs an operation that opens, renames or removes a file. On Windows it is retried while another program has the file
/// locked.
pub fn retry_while_locked<T>(mut change: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    change()
}

/// Returns the time on a monotonic clock that stops while the machine is suspended.
#[must_use]
pub fn running_time() -> Instant {
    Instant::now()
}

/// Prepares a socket for plain sends and receives, on systems where the transport does not use quinn's batched ones.
/// Unix does use those, so this returns `None`.
pub fn prepare_plain_socket(_: &UdpSocket) -> Option<io::Result<()>> {
    None
}

/// Returns whether an error from receiving on a UDP socket concerns only one packet, so that the socket is still
/// usable.
pub fn is_transient_receive_error(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::ConnectionReset
}

/// Receives a supervisor's requests to stop: SIGTERM.
pub struct Termination(Signal);

impl Termination {
    /// Installs the handler. From now on, such a request does not end the process.
    pub fn listen() -> io::Result<Self> {
        signal(SignalKind::terminate()).map(Self)
    }

    /// Waits for the next request.
    pub async fn asked(&mut self) {
        self.0.recv().await;
    }

    /// Asks another Potluck process to stop.
    pub fn ask(process: u32) -> io::Result<()> {
        let process =
            process.try_into().ok().and_then(rustix::process::Pid::from_raw).ok_or(io::ErrorKind::NotFound)?;
        Ok(rustix::process::kill_process(process, rustix::process::Signal::TERM)?)
    }
}
