//! All that the engine needs of the operating system beyond the standard library. Nothing else in it names the system.
//!
//! The traits have the method names of Unix. They list what a port must supply.

pub mod mount_table;
pub mod simulated;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;
pub mod windows_names;

use std::borrow::Cow;
use std::ffi::OsStr;
use std::io;
use std::path::PathBuf;

use bytes::Bytes;

pub use self::system::names;
pub(crate) use self::system::{files, metadata, process, volumes, xattrs};
#[cfg(unix)]
use self::unix as system;
#[cfg(windows)]
use self::windows as system;

/// The system's code for a sector that cannot be read.
pub(crate) const BAD_SECTOR: i32 = if cfg!(windows) { 23 } else { 5 };

/// A name as bytes, and back. A name from a vault must go through [`names::holdable`] before it meets a disk.
pub trait NameBytes {
    fn as_bytes(&self) -> &[u8];

    fn from_bytes(bytes: &[u8]) -> Cow<'_, OsStr>;
}

impl NameBytes for OsStr {
    fn as_bytes(&self) -> &[u8] {
        self.as_encoded_bytes()
    }

    fn from_bytes(bytes: &[u8]) -> Cow<'_, OsStr> {
        names::decoded(bytes)
    }
}

/// Reads and writes that leave a file's cursor alone.
pub(crate) trait FileAt {
    fn read_exact_at(&self, into: &mut [u8], offset: u64) -> io::Result<()>;

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
}

/// What tells a file from others, and from its earlier self.
pub(crate) trait FileIdentity {
    fn dev(&self) -> u64;
    fn ino(&self) -> u64;
    fn nlink(&self) -> u64;
    /// When its contents or its metadata last changed.
    fn ctime_ns(&self) -> i64;
}

/// The other fields that the standard library has only for some systems.
pub(crate) trait FileMetadata {
    fn rdev(&self) -> u64;
    fn blocks(&self) -> u64;
    fn mode(&self) -> u32;
    /// Its user and group.
    fn owner(&self) -> Option<(u32, u32)>;
    /// When its contents last changed, in nanoseconds since 1970.
    fn mtime_ns(&self) -> i64;
    /// Windows's attributes: read-only, hidden and system.
    fn flags(&self) -> Option<u32>;
    /// Whether reading it would fetch it from a cloud.
    fn is_placeholder(&self) -> bool;
}

#[derive(Debug, Default)]
pub(crate) struct Xattrs {
    /// Names and values, sorted.
    pub(crate) kept: Vec<(Bytes, Bytes)>,
    /// The names that were not kept, each with the reason.
    pub(crate) lacking: Vec<(Bytes, io::Error)>,
}

/// A mounted file system, as `volumes::all` lists it without touching it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Volume {
    pub(crate) path: PathBuf,
    /// Such as `ext4` or `fuse.rclone`.
    pub(crate) file_system: String,
    pub(crate) source: String,
    /// The folder of the file system that is mounted, unless that is its top.
    pub(crate) subfolder: String,
    pub(crate) is_removable: bool,
}
