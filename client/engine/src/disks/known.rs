//! Remembers which disk each backed-up folder lies on, so that the folder can be followed to a new mount point. The
//! same is done for each folder that holds a copy of the vault. Layout: FORMAT.md, "A computer's set-up".
//!
//! For example, `/media/usb/Photos` is backed up, and its disk later appears at `/media/usb1`. The folder then counts
//! as moved to `/media/usb1/Photos`, but only if the old path is empty, or if the caller says that an unknown disk is
//! there (`has_unknown_disk`). If the disk at the old path has the recorded identity, as a clone does, the folder
//! stays.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{DiskKind, FolderOnDisk, MountedDisks};

/// The maximum number of disks that are remembered for a folder where several are used in rotation.
const MAX_ROTATING_DISKS: usize = 4;

/// The disk of each folder, by the folder's local path.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct KnownDisks(pub(crate) BTreeMap<PathBuf, FolderOnDisk>);

impl MountedDisks {
    /// Returns whether a folder is missing, or is empty like an unused mount point. An unresponsive one is neither.
    pub(crate) fn is_missing_or_empty(&self, folder: &Path) -> bool {
        let would_hang = self.hung_target(folder).is_some();
        !would_hang && (!folder.exists() || folder.read_dir().is_ok_and(|mut names| names.next().is_none()))
    }
}

impl KnownDisks {
    /// Records the disk that a folder lies on now. Does nothing if `vault_folder`, the vault's local folder, is below
    /// the same mount point: that disk holds these records, so it is never absent when they are read.
    ///
    /// `rotates_disks` means that several disks take turns at this folder, so the earlier ones are remembered too.
    pub(crate) fn record(&mut self, folder: &Path, vault_folder: &Path, rotates_disks: bool, mounted: &MountedDisks) {
        let Some(mount_point) = mounted.mount_point_unless_shared(folder, vault_folder) else { return };
        let disk_id = mounted.identity_at(&mount_point);
        // `predecessor_snapshot` is a backup by the previous computer. It stands in for this computer's own only until
        // the disk is connected here, so a record that still has one is rewritten.
        let is_up_to_date = self
            .0
            .get(folder)
            .is_some_and(|record| latest_disk_id(record) == disk_id.as_ref() && record.predecessor_snapshot.is_none());
        // Test the record first, to avoid waking a sleeping disk.
        if is_up_to_date || mounted.is_missing_or_empty(folder) {
            return;
        }

        let old_record = self.0.remove(folder).unwrap_or_default();
        let mut ids = Vec::from_iter(disk_id.clone());
        if rotates_disks && let Some(disk_id) = &disk_id {
            ids.extend(old_record.ids.into_iter().filter(|old_id| old_id != disk_id));
            ids.truncate(MAX_ROTATING_DISKS);
        }
        let record = FolderOnDisk {
            path_on_disk: folder.strip_prefix(&mount_point).unwrap_or(folder).into(),
            ids,
            is_external: mounted.kind_at(&mount_point) != Some(DiskKind::Fixed),
            predecessor_snapshot: None,
        };
        self.0.insert(folder.into(), record);
    }

    /// Returns whether a folder lies on another disk than the one that was recorded last.
    pub(crate) fn is_on_other_disk(&self, folder: &Path, vault_folder: &Path, mounted: &MountedDisks) -> bool {
        let disk_id = mounted
            .mount_point_unless_shared(folder, vault_folder)
            .and_then(|mount_point| mounted.identity_at(&mount_point));
        self.0.get(folder).and_then(latest_disk_id).is_some_and(|recorded_id| Some(recorded_id) != disk_id.as_ref())
    }

    /// Returns the new path of a folder whose disk is mounted elsewhere. `has_unknown_disk` means that an unknown disk
    /// is at its old path.
    pub(crate) fn find_moved(&self, folder: &Path, has_unknown_disk: bool, mounted: &MountedDisks) -> Option<PathBuf> {
        let FolderOnDisk { path_on_disk, ids, .. } = self.0.get(folder).filter(|record| !record.ids.is_empty())?;
        let has_its_disk =
            |mount_point: &&PathBuf| mounted.identity_at(mount_point).is_some_and(|id| ids.contains(&id));
        // Collecting the components drops the trailing slash that an empty `path_on_disk` would leave.
        let path_below = |mount_point: &PathBuf| PathBuf::from_iter(mount_point.join(path_on_disk).components());
        let candidates = Vec::from_iter(mounted.mount_points().filter(has_its_disk).map(path_below));

        let is_still_in_place = candidates.iter().any(|candidate| candidate == folder);
        if candidates.is_empty() || is_still_in_place {
            return None;
        }
        let has_left_old_path = has_unknown_disk || mounted.is_missing_or_empty(folder);
        if !has_left_old_path {
            return None;
        }
        // The path is saved as text, so it must be valid UTF-8.
        candidates.into_iter().find(|candidate| candidate.to_str().is_some() && !mounted.is_missing_or_empty(candidate))
    }
}

/// Returns the identity of the disk that the folder was last seen on.
fn latest_disk_id(record: &FolderOnDisk) -> Option<&String> {
    record.ids.first()
}
