//! What a device keeps on its own disk: its keys and settings, an index of chunks, and a cache of what it has read.

pub(super) mod disk_cache;
pub mod home;
pub(super) mod index;
pub(super) mod previews;
mod shortcuts;
