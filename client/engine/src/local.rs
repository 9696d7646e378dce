//! What a device keeps on its own disk: its keys and settings, a catalog of its vault, and a cache of file contents.

pub mod catalog;
pub mod choices;
pub mod copies;
pub mod disk_cache;
pub mod disks;
pub mod erasures;
pub mod home;
pub mod lineage;
pub mod omissions;
pub mod recovery;
pub mod shortcuts;
pub mod state_file;
