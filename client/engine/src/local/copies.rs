//! `copies.json`: the *copies* of the vault (encrypted replicas in a folder, usually on an external disk) that are
//! registered on this computer, and the outcome of their last updates. The agent uses it to decide when to update each.
//! See FORMAT.md, "Copy", for the layout.
//!
//! Several removable disks may take turns at one path. Each has its own status.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use potluck_proto::time_units::{DAY_MS, HOUR_MS};
use potluck_sys::durable;
use serde::{Deserialize, Serialize};

use super::disks;
use super::home::VaultFolder;
use super::state_file::StateFile;
use crate::disks::{DiskKind, MountedDisks};

/// Most other disks that are remembered for one path.
const MAX_OTHER_DISKS: usize = 16;

/// The status of one copy. Times are milliseconds since 1970.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CopyStatus {
    /// When its last complete update began.
    pub updated_ms: Option<u64>,
    /// When it was registered, or when the last incomplete update ended.
    pub(crate) tried_ms: u64,
    /// Why the last update failed, if it did.
    pub failure: Option<String>,
    /// When damaged files were last found in it.
    pub damaged_ms: Option<u64>,
    /// The number of stripes that its last update could not copy, because the cluster no longer had them.
    #[serde(rename = "lost")]
    pub lost_stripe_count: u64,
    /// The id of the disk that was last seen at its path. The fields above describe that disk.
    #[serde(rename = "disk")]
    pub disk_id: Option<u64>,
    /// The status of the other disks that take turns at the same path.
    pub other_disks: Vec<CopyStatus>,
    /// Where its disk was mounted, if that is known to be a different disk from the computer's own.
    mount_point: Option<PathBuf>,
}

impl CopyStatus {
    /// The age at which the user is reminded to plug the disk in.
    pub const REMINDER_AGE_MS: u64 = 30 * DAY_MS;

    /// Returns whether the copy should be updated once its disk is available: after a new backup, or after a day, since
    /// other devices write too. A failed update is retried after an hour.
    #[must_use]
    pub fn is_due(&self, last_backup_ms: Option<u64>, now_ms: u64) -> bool {
        let has_just_failed = self.failure.is_some() && now_ms.abs_diff(self.tried_ms) < HOUR_MS;
        if has_just_failed {
            return false;
        }
        let Some(updated_ms) = self.updated_ms else { return true };
        let has_newer_backup = last_backup_ms.is_some_and(|backup_ms| updated_ms < backup_ms && backup_ms <= now_ms);
        has_newer_backup || now_ms.abs_diff(updated_ms) >= DAY_MS
    }

    /// Makes this status describe the disk with the id `disk`, and moves the previous disk's status to `other_disks`.
    fn switch_to_disk(&mut self, disk: u64, now_ms: u64) {
        if self.disk_id.is_some_and(|previous_disk| previous_disk != disk) {
            let mut other_disks = std::mem::take(&mut self.other_disks);
            let new_status = match other_disks.iter().position(|status| status.disk_id == Some(disk)) {
                Some(index) => other_disks.remove(index),
                None => Self { tried_ms: now_ms, ..Self::default() },
            };
            let previous_status = std::mem::replace(self, new_status);
            other_disks.insert(0, previous_status);
            other_disks.truncate(MAX_OTHER_DISKS);
            self.other_disks = other_disks;
        }
        self.disk_id = Some(disk);
    }

    /// Returns whether any disk is mounted where the copy's disk was.
    #[must_use]
    pub fn has_disk_in_place(&self) -> bool {
        self.mount_point
            .as_ref()
            .is_some_and(|point| MountedDisks::now().kind_at(point).is_some_and(DiskKind::is_device))
    }

    /// Returns whether it is time to plug the copy's disk in.
    #[must_use]
    pub fn needs_reminder(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.updated_ms.unwrap_or(self.tried_ms)) >= Self::REMINDER_AGE_MS
    }
}

/// A vault's copies, by their absolute paths. All of this computer's devices share them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RegisteredCopies {
    /// The status of each copy.
    pub by_path: BTreeMap<PathBuf, CopyStatus>,
}

impl StateFile for RegisteredCopies {
    const NAME: &str = "copies.json";
    // The file records what the user has decided, so a damaged one is reported rather than dropped.
    const IS_DECISION: bool = true;
}

impl RegisteredCopies {
    /// Loads a vault's copies. A damaged file yields none, which `status` reports.
    #[must_use]
    pub fn of(vault: &VaultFolder) -> Self {
        vault.read_state().unwrap_or_default()
    }

    fn change<T>(vault: &VaultFolder, change: impl FnOnce(&mut BTreeMap<PathBuf, CopyStatus>) -> T) -> io::Result<T> {
        durable::make_folder(vault.shared_dir())?;
        vault.change_state(|copies: &mut Self| change(&mut copies.by_path))
    }

    /// Registers a copy, unless it is registered already.
    pub fn register(vault: &VaultFolder, path: &Path, now_ms: u64) -> io::Result<()> {
        Self::change(vault, |statuses| {
            statuses.entry(path.into()).or_insert(CopyStatus { tried_ms: now_ms, ..CopyStatus::default() });
        })
    }

    /// Registers a copy that belonged to the computer that this one replaces, and was last updated at `updated_ms`.
    pub fn inherit(vault: &VaultFolder, path: &Path, updated_ms: Option<u64>, now_ms: u64) -> io::Result<()> {
        Self::change(vault, |all| {
            let is_already_registered =
                all.keys().any(|registered| registered == path || is_mounted_elsewhere(path, registered));
            if !is_already_registered {
                all.insert(path.into(), CopyStatus { updated_ms, tried_ms: now_ms, ..CopyStatus::default() });
            }
        })
    }

    /// Unregisters a copy. Returns whether it was registered.
    pub fn forget(vault: &VaultFolder, path: &Path) -> io::Result<bool> {
        Self::change(vault, |statuses| statuses.remove(path).is_some())
    }

    /// Records which disk is at a copy's path now.
    pub fn record_disk(vault: &VaultFolder, path: &Path, disk: u64, now_ms: u64) -> io::Result<()> {
        let vault_dir = potluck_sys::os::canonical(vault.shared_dir())?;
        let mounted = MountedDisks::now();
        let rotates_disks = true;
        disks::change_known_disks(vault, |known| known.record(path, &vault_dir, rotates_disks, &mounted))?;
        Self::change(vault, |statuses| {
            let Some(status) = statuses.get_mut(path) else { return };
            status.switch_to_disk(disk, now_ms);
            status.mount_point = mounted.mount_point_unless_shared(path, &vault_dir);
        })
    }

    /// Updates the path of each copy whose disk is now mounted elsewhere.
    pub fn follow_disks(vault: &VaultFolder) -> io::Result<()> {
        for old_path in Self::of(vault).by_path.keys() {
            let has_unknown_disk = false;
            let Some(new_path) = disks::known_disks(vault).find_moved(old_path, has_unknown_disk, &MountedDisks::now())
            else {
                continue;
            };
            if Self::of(vault).by_path.contains_key(&new_path) {
                continue;
            }
            disks::record_moved_folder(vault, old_path, &new_path)?;
            Self::change(vault, |all| {
                if let Some(status) = all.remove(old_path) {
                    all.insert(new_path, status);
                }
            })?;
        }
        Ok(())
    }

    /// Records that a copy no longer holds the result of any complete update.
    pub(crate) fn record_incomplete(vault: &VaultFolder, path: &Path) -> io::Result<()> {
        Self::change(vault, |statuses| {
            if let Some(status) = statuses.get_mut(path) {
                status.updated_ms = None;
            }
        })
    }

    /// Records that an update has found damage.
    pub fn record_damage(vault: &VaultFolder, path: &Path, now_ms: u64) -> io::Result<()> {
        Self::change(vault, |statuses| {
            if let Some(status) = statuses.get_mut(path) {
                status.damaged_ms = Some(now_ms);
            }
        })
    }

    /// Records the outcome of an update: when it began and how many stripes were lost, or why it failed and when.
    pub fn record_update(
        vault: &VaultFolder,
        path: &Path,
        outcome: Result<(u64, u64), (String, u64)>,
    ) -> io::Result<()> {
        Self::change(vault, |all| {
            let Some(status) = all.get_mut(path) else { return };
            match outcome {
                Ok((started_ms, lost_stripe_count)) => {
                    status.updated_ms = Some(started_ms);
                    status.lost_stripe_count = lost_stripe_count;
                    status.failure = None;
                }
                Err((reason, failed_ms)) => {
                    status.tried_ms = failed_ms;
                    status.failure = Some(reason);
                }
            }
        })
    }
}

/// Returns whether the copy that a former computer had at `former_path` seems to be the one at `local_path`. Mount
/// points often contain the user's name, so `/media/alice/disk/copy` may have become `/media/al/disk/copy`.
fn is_mounted_elsewhere(former_path: &Path, local_path: &Path) -> bool {
    let have_same_last_two_names = local_path.iter().rev().take(2).eq(former_path.iter().rev().take(2));
    have_same_last_two_names && local_path.exists() && !former_path.exists()
}
