//! The settings of a volume (the file system behind a mount), which `potluck mount` takes from its options.

use std::time::Duration;

use crate::os::process;

/// What a mount's root folder contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeContent {
    /// The vault's live files.
    Files,
    /// The files of one backup snapshot.
    Snapshot,
    /// The folders of all snapshots.
    Snapshots,
}

/// A mount's settings.
#[derive(Debug, Clone)]
pub struct VolumeSettings {
    /// What the root folder contains.
    pub content: VolumeContent,
    /// `fsync` waits for the cluster, not only for the local disk.
    pub sync_cluster: bool,
    /// Changes of other devices appear within this time.
    pub refresh: Duration,
    /// The maximum size in bytes of the staging, the local log of uncommitted changes. The read cache may use as much
    /// again.
    pub staging_limit: u64,
    /// The user and group IDs for files in snapshots, and for entries without a stored owner.
    pub owner: (u32, u32),
    /// If set, all files appear to belong to this user.
    pub uid: Option<u32>,
    /// If set, all files appear to belong to this group.
    pub gid: Option<u32>,
    /// Permission bits that are cleared on all files.
    pub umask: Option<u32>,
}

impl Default for VolumeSettings {
    fn default() -> Self {
        Self {
            content: VolumeContent::Files,
            sync_cluster: false,
            refresh: Duration::from_secs(5),
            staging_limit: 10_000_000_000,
            owner: (process::user(), process::group()),
            uid: None,
            gid: None,
            umask: None,
        }
    }
}

impl VolumeSettings {
    /// How long the kernel may cache a name or a file's attributes.
    pub fn kernel_cache_ttl(&self) -> Duration {
        self.refresh / 5
    }

    /// The interval between two polls of the vault. The rest of `refresh` is for the poll and the kernel's cache.
    pub(super) fn poll_interval(&self) -> Duration {
        self.refresh / 5 * 3
    }
}
