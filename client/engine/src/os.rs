//! The engine's portability layer: everything that it needs from the operating system beyond the standard library.
//!
//! `unix` and `windows` have the same modules and functions, and one of them is re-exported from here. The traits have
//! the method names of Unix. Together they list what a port must supply.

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

/// The system's error code for a sector that cannot be read.
pub(crate) const BAD_SECTOR: i32 = if cfg!(windows) { 23 } else { 5 };

/// Converts between file names and bytes. A name from a vault must pass `names::to_safe_name` before it is used on a
/// disk.
pub trait NameBytes {
    /// Returns the name's bytes.
    fn as_bytes(&self) -> &[u8];

    /// Returns the name with these bytes.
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

/// Positional reads and writes, which leave a file's cursor unchanged.
pub(crate) trait FileAt {
    fn read_exact_at(&self, into: &mut [u8], offset: u64) -> io::Result<()>;

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
}

/// The metadata that distinguishes a file from others, and from its earlier versions.
pub(crate) trait FileIdentity {
    fn dev(&self) -> u64;
    fn ino(&self) -> u64;
    fn nlink(&self) -> u64;
    /// Returns when the contents or the metadata last changed, in nanoseconds since 1970.
    fn ctime_ns(&self) -> i64;
}

/// The other fields that the standard library has only for some systems.
pub(crate) trait FileMetadata {
    fn rdev(&self) -> u64;
    fn blocks(&self) -> u64;
    fn mode(&self) -> u32;
    /// Returns the user and the group.
    fn owner(&self) -> Option<(u32, u32)>;
    /// Returns when the contents last changed, in nanoseconds since 1970.
    fn mtime_ns(&self) -> i64;
    /// Returns the Windows attributes read-only, hidden and system.
    fn flags(&self) -> Option<u32>;
    /// Whether reading the file would download it from a cloud service.
    fn is_placeholder(&self) -> bool;
}

/// The extended attributes of one file.
#[derive(Debug, Default)]
pub(crate) struct Xattrs {
    /// Names and values, sorted.
    pub(crate) kept: Vec<(Bytes, Bytes)>,
    /// The names that were not kept, each with the reason.
    pub(crate) lacking: Vec<(Bytes, io::Error)>,
}

/// A mounted file system, as `volumes::all` lists it without accessing it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Volume {
    /// The mount point.
    pub(crate) path: PathBuf,
    /// Such as `ext4` or `fuse.rclone`.
    pub(crate) file_system: String,
    /// The device or network share that is mounted.
    pub(crate) source: String,
    /// The folder of the file system that is mounted, unless that is its top.
    pub(crate) subfolder: String,
    pub(crate) is_removable: bool,
}
