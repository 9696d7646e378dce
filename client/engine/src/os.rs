//! All that the engine needs of the operating system beyond the standard library. Nothing else in it names the system.
//!
//! The traits have the method names of Unix. They list what a port must supply.

pub(crate) mod files;
pub(crate) mod metadata;
pub mod mount_table;
mod names;
pub(crate) mod process;
pub mod simulated;
pub(crate) mod xattrs;

pub(crate) use self::files::FileAt;
pub(crate) use self::metadata::FileMetadata;
pub use self::names::{NameBytes, OwnedNameBytes};
