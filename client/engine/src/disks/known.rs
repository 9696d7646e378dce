//! Remembers which disk each backed-up folder and each vault copy lies on, so that it can be followed to a new mount
//! point. Layout: FORMAT.md, "A computer's set-up".
//!
//! A folder counts as moved only while its disk is mounted elsewhere, and its old path is empty or has an unknown disk.
//! So a clone or a confirmed new disk at the old path keeps the folder, wherever the old disk is plugged in.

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
        self.hung_target(folder).is_none()
            && (!folder.exists() || folder.read_dir().is_ok_and(|mut names| names.next().is_none()))
    }
}

impl KnownDisks {
    /// Records the disk that a folder lies on now, unless `own`, the vault's local folder, is on the same one.
    /// `take_turns` means that several disks are used in rotation at this folder, so the earlier ones are remembered
    /// too.
    pub(crate) fn record(&mut self, folder: &Path, own: &Path, take_turns: bool, mounted: &MountedDisks) {
        let Some(mount_point) = mounted.separate_mount(folder, own) else { return };
        let id = mounted.identity_at(&mount_point);
        // Test this first, to avoid waking a sleeping disk.
        let is_known =
            self.0.get(folder).is_some_and(|it| it.ids.first() == id.as_ref() && it.predecessor_snapshot.is_none());
        if is_known || mounted.is_missing_or_empty(folder) {
            return;
        }
        let previous = self.0.remove(folder).unwrap_or_default();
        let earlier = if take_turns && id.is_some() { previous.ids } else { Vec::new() };
        let others = earlier.into_iter().filter(|other| Some(other) != id.as_ref());
        let disk = FolderOnDisk {
            inside: folder.strip_prefix(&mount_point).unwrap_or(folder).into(),
            ids: id.clone().into_iter().chain(others).take(MAX_ROTATING_DISKS).collect(),
            is_external: mounted.kind_at(&mount_point) != Some(DiskKind::Fixed),
            predecessor_snapshot: None,
        };
        self.0.insert(folder.into(), disk);
    }

    /// Returns whether a folder lies on another disk than the recorded one.
    pub(crate) fn is_on_other_disk(&self, folder: &Path, own: &Path, mounted: &MountedDisks) -> bool {
        let id = mounted.separate_mount(folder, own).and_then(|mount_point| mounted.identity_at(&mount_point));
        self.0.get(folder).and_then(|disk| disk.ids.first()).is_some_and(|known| Some(known) != id.as_ref())
    }

    /// Returns the new path of a folder whose disk is mounted elsewhere. `is_displaced` means that an unknown disk is
    /// at its old path.
    pub(crate) fn find_moved(&self, folder: &Path, is_displaced: bool, mounted: &MountedDisks) -> Option<PathBuf> {
        let FolderOnDisk { inside, ids, .. } = self.0.get(folder).filter(|disk| !disk.ids.is_empty())?;
        let is_its_disk = |mount_point: &&PathBuf| mounted.identity_at(mount_point).is_some_and(|id| ids.contains(&id));
        let candidates = mounted
            .mount_points()
            .filter(is_its_disk)
            .map(|mount_point| mount_point.join(inside).components().collect());
        let candidates = Vec::<PathBuf>::from_iter(candidates);
        if candidates.is_empty()
            || candidates.iter().any(|candidate| candidate == folder)
            || !(is_displaced || mounted.is_missing_or_empty(folder))
        {
            return None;
        }
        candidates.into_iter().find(|candidate| candidate.to_str().is_some() && !mounted.is_missing_or_empty(candidate))
    }
}
