//! The portability layer for Windows. The functions of the same names under `unix` document the contract.

mod calls;
pub(crate) mod files;
pub(crate) mod metadata;
pub mod names;
pub(crate) mod process;
pub(crate) mod volumes;
pub(crate) mod xattrs;
