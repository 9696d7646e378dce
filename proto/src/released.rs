//! The paths that released versions had, for programs that were written against them. Nothing here uses them.
//!
//! Each module below lists what the module of that name has lost, and that module passes the list on.

pub(crate) mod buffers {
    pub use crate::os::DIRECT;
}
