//! Linux and macOS.

pub(crate) mod files;
pub(crate) mod metadata;
pub mod names;
pub(crate) mod process;
pub(crate) mod xattrs;
