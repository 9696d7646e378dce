//! The disks of a computer's kept folders and copies. Layout: FORMAT.md, "A computer's set-up".
//!
//! A folder counts as moved only while its disk shows it at another mount point, and its own place is empty or has a
//! strange disk. So a clone or a confirmed new disk keeps the folder, wherever the old one is plugged in.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{DiskKind, FolderOnDisk, MountedDisks};

/// Most disks that are remembered for a folder at which several take turns.
const IN_TURN: usize = 4;

/// By the folders' local paths.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct KnownDisks(pub(crate) BTreeMap<PathBuf, FolderOnDisk>);

impl MountedDisks {
    /// Whether a folder is missing, or is empty as a bare mount point is. One that hangs is not.
    pub(crate) fn lacks(&self, folder: &Path) -> bool {
        self.hung_target(folder).is_none()
            && (!folder.exists() || folder.read_dir().is_ok_and(|mut names| names.next().is_none()))
    }
}

impl KnownDisks {
    /// Notes the disk that a folder lies on now, unless the `own` folder lies there too. If disks `take_turns` at the
    /// folder, the earlier ones stay known.
    pub(crate) fn note(&mut self, folder: &Path, own: &Path, take_turns: bool, mounted: &MountedDisks) {
        let Some(point) = mounted.separate_mount(folder, own) else { return };
        let id = mounted.identity_at(&point);
        // This spares a sleeping disk from being woken.
        let is_known = self.0.get(folder).is_some_and(|it| it.ids.first() == id.as_ref() && it.stand_in.is_none());
        if is_known || mounted.lacks(folder) {
            return;
        }
        let earlier = self.0.remove(folder).filter(|_| take_turns && id.is_some()).unwrap_or_default().ids;
        let others = earlier.into_iter().filter(|other| Some(other) != id.as_ref());
        let disk = FolderOnDisk {
            inside: folder.strip_prefix(&point).unwrap_or(folder).into(),
            ids: id.clone().into_iter().chain(others).take(IN_TURN).collect(),
            is_external: mounted.kind_at(&point) != Some(DiskKind::Fixed),
            stand_in: None,
        };
        self.0.insert(folder.into(), disk);
    }

    /// Whether a folder lies on another disk than the noted one.
    pub(crate) fn is_on_other_disk(&self, folder: &Path, own: &Path, mounted: &MountedDisks) -> bool {
        let id = mounted.separate_mount(folder, own).and_then(|point| mounted.identity_at(&point));
        self.0.get(folder).and_then(|disk| disk.ids.first()).is_some_and(|known| Some(known) != id.as_ref())
    }

    /// The new path of a folder whose disk is mounted elsewhere. It `is_displaced` if a strange disk has its place.
    pub(crate) fn moved(&self, folder: &Path, is_displaced: bool, mounted: &MountedDisks) -> Option<PathBuf> {
        let FolderOnDisk { inside, ids, .. } = self.0.get(folder).filter(|disk| !disk.ids.is_empty())?;
        let is_its_disk = |point: &&PathBuf| mounted.identity_at(point).is_some_and(|id| ids.contains(&id));
        let places = mounted.mount_points().filter(is_its_disk).map(|point| point.join(inside).components().collect());
        let places = Vec::<PathBuf>::from_iter(places);
        if places.is_empty() || places.iter().any(|place| place == folder) || !(is_displaced || mounted.lacks(folder)) {
            return None;
        }
        places.into_iter().find(|place| place.to_str().is_some() && !mounted.lacks(place))
    }
}
