//! Linux and macOS.

pub(crate) mod files;
pub(crate) mod metadata;
pub mod names;
pub(crate) mod process;
#[cfg_attr(target_os = "macos", path = "unix/macos_volumes.rs")]
pub(crate) mod volumes;
pub(crate) mod xattrs;
