//! What a device keeps on its own disk: its keys and settings, a catalog of its vault, and a cache of file contents.

pub(super) mod catalog;
pub(super) mod choices;
pub(super) mod copies;
pub(super) mod disk_cache;
mod disks;
pub(super) mod erasures;
pub mod home;
pub(super) mod lineage;
pub(super) mod omissions;
mod paper;
pub(super) mod previews;
pub(super) mod recovery;
mod shortcuts;
pub(super) mod state_file;
mod vetting;
