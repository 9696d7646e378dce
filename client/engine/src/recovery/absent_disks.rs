//! A lost computer's folders on other disks than its own. Such a disk may have survived, and is then not fetched.

use std::path::PathBuf;

use super::computers::LostComputer;
use super::places::below;
use crate::disks::{FolderOnDisk, MountedDisks};
use crate::os::names;

/// Where desktops mount disks. Version 0.4.0 has left no better sign of one.
const DESKTOPS: [&str; 3] = ["/media", "/run/media", "/Volumes"];

/// A folder of the nightly backup whose disk is not in its old place on this computer.
#[derive(Debug, Clone)]
pub struct AbsentFolder {
    /// Its old place.
    pub place: PathBuf,
    pub bytes: u64,
    pub(super) path: Vec<u8>,
    pub(super) disk: FolderOnDisk,
}

impl AbsentFolder {
    /// A path of the computer's nightly backup, if it is such a folder.
    pub(super) fn of(computer: &LostComputer, path: &[u8], bytes: u64) -> Option<Self> {
        let recorded = computer.setup.as_ref().and_then(|(setup, _)| setup.disks.get(str::from_utf8(path).ok()?));
        let is_on_desktop = DESKTOPS.iter().any(|folder| below(path, folder.as_bytes()).is_some());
        let mut disk = recorded.cloned().or(is_on_desktop.then(FolderOnDisk::default))?;
        disk.is_external |= is_on_desktop;
        disk.stand_in = Some(computer.main().id.clone());
        // Even a look at a server of Windows could reach a thief.
        let place = names::local(path.strip_prefix(b"/").filter(|rest| !rest.starts_with(b"UNC/"))?)?;
        (place.to_str().is_some() && MountedDisks::now().lacks(&place)).then(|| Self {
            place,
            bytes,
            path: path.into(),
            disk,
        })
    }

    /// Whether its disk was plugged in or a share, and not built in.
    #[must_use]
    pub fn is_external(&self) -> bool {
        self.disk.is_external
    }
}
