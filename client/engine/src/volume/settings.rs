//! What a mount shows, and how it behaves.

use std::time::Duration;

use crate::os::process;

/// What the top of a mount holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shows {
    /// The vault's present files.
    Files,
    /// The files of the snapshot whose state was given.
    Snapshot,
    /// The folders of all snapshots.
    Snapshots,
}

/// A mount's settings.
#[derive(Debug, Clone)]
pub struct Settings {
    /// What its top holds.
    pub shows: Shows,
    /// `fsync` waits for the cluster, not only for the local disk.
    pub sync_cluster: bool,
    /// Changes of other devices appear within this time.
    pub refresh: Duration,
    /// Most bytes in the staging. The read cache may take as many again.
    pub staging_limit: u64,
    /// The user and group of snapshots' files, and of entries that name none.
    pub owner: (u32, u32),
    /// All files appear as this user's.
    pub uid: Option<u32>,
    /// All files appear as this group's.
    pub gid: Option<u32>,
    /// Permission bits that no file shows.
    pub umask: Option<u32>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            shows: Shows::Files,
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

impl Settings {
    /// How long the kernel may trust a name or a `stat`.
    pub fn valid(&self) -> Duration {
        self.refresh / 5
    }

    /// The pause between two looks at the vault. It leaves time for the look itself, and for [`Settings::valid`].
    pub(super) fn poll(&self) -> Duration {
        self.refresh / 5 * 3
    }
}
