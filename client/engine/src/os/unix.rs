//! The portability layer for Linux and macOS. The functions here document the contract that `windows` follows too.

pub(crate) mod files;
pub(crate) mod metadata;
pub mod names;
pub(crate) mod process;
#[cfg_attr(target_os = "macos", path = "unix/macos_volumes.rs")]
pub(crate) mod volumes;
pub(crate) mod xattrs;
