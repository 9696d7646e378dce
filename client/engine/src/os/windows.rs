//! Windows. The namesakes under `unix` say what each function is for.

mod calls;
pub(crate) mod files;
pub(crate) mod metadata;
pub mod names;
pub(crate) mod process;
pub(crate) mod volumes;
pub(crate) mod xattrs;
