//! Detects that a disk which a recovery writes to is no longer mounted.
//!
//! Files that are written into its empty mount point would be hidden as soon as the disk is mounted again.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::disks::MountedDisks;

/// The time between two checks of the mount table.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// For each target folder, the mount point that it was on when the recovery began.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct TargetDisks(BTreeMap<PathBuf, PathBuf>);

/// Resolves the links in a path, whose last components need not exist.
pub(super) fn resolve_links(path: &Path) -> PathBuf {
    let real = |above: &Path| Some(above.canonicalize().ok()?.join(path.strip_prefix(above).ok()?));
    path.ancestors().find_map(real).unwrap_or_else(|| path.into())
}

fn mount_points() -> Vec<PathBuf> {
    MountedDisks::now().mount_points().cloned().collect()
}

impl TargetDisks {
    /// Records the disk that this path lies on, and the disks that are mounted inside it.
    pub(super) fn record(&mut self, path: &Path) {
        let real = resolve_links(path);
        let points = mount_points();
        let deepest_containing_point = points.iter().filter(|point| real.starts_with(point)).max();
        let containing_disk = deepest_containing_point.map(|point| (path.into(), point));
        let inner_disks = points.iter().filter_map(|point| Some((path.join(point.strip_prefix(&real).ok()?), point)));
        for (folder, point) in containing_disk.into_iter().chain(inner_disks) {
            // JSON holds only names that are UTF-8.
            if folder.to_str().is_some() && point.to_str().is_some() {
                self.0.entry(folder).or_insert_with(|| point.clone());
            }
        }
    }

    /// Returns the folders whose disks are not mounted now.
    pub(super) fn absent(&self) -> Vec<&Path> {
        let points = mount_points();
        self.0.iter().filter(|(_, point)| !points.contains(point)).map(|(folder, _)| folder.as_path()).collect()
    }

    /// Waits until a folder that is not `already_absent` loses its disk, and returns that folder.
    pub(super) async fn wait_for_unmount(&self, already_absent: &[PathBuf]) -> &Path {
        loop {
            if let Some(folder) =
                self.absent().into_iter().find(|folder| already_absent.iter().all(|other| other != folder))
            {
                return folder;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
