//! WRITE A HEADER.

pub(crate) mod checkpoint;
pub(crate) mod disk_watch;
pub mod scrub;
pub mod trash;
