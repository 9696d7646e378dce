//! Finds a lost computer's backed-up folders that were on a separate disk which is not attached here.
//!
//! Such a disk may have survived the loss, so the user is asked before its files are downloaded (see `survivors`).

use std::path::PathBuf;

use super::computers::BackedUpComputer;
use super::locations::relative_to;
use crate::disks::{FolderOnDisk, MountedDisks};
use crate::os::names;

/// Where desktops mount removable disks. Backups of version 0.4.0 do not record their disks, so this is the only hint.
const DESKTOP_MOUNT_FOLDERS: [&str; 3] = ["/media", "/run/media", "/Volumes"];

/// A folder of the nightly backup whose disk is not mounted at its old path on this computer.
#[derive(Debug, Clone)]
pub struct AbsentFolder {
    /// Its old path, as a local path.
    pub local_path: PathBuf,
    /// The size of its files in bytes.
    pub bytes: u64,
    /// Its path as the snapshot stores it.
    pub(super) snapshot_path: Vec<u8>,
    pub(super) disk: FolderOnDisk,
}

impl AbsentFolder {
    /// Returns the folder for a path of the computer's nightly backup, if it was on a disk that is absent here.
    pub(super) fn of(computer: &BackedUpComputer, path: &[u8], bytes: u64) -> Option<Self> {
        let recorded = computer.setup.as_ref().and_then(|(setup, _)| setup.disks.get(str::from_utf8(path).ok()?));
        let is_under_mount_folder =
            DESKTOP_MOUNT_FOLDERS.iter().any(|folder| relative_to(path, folder.as_bytes()).is_some());
        let mut disk = recorded.cloned().or(is_under_mount_folder.then(FolderOnDisk::default))?;
        disk.is_external |= is_under_mount_folder;
        // Until the disk is attached, this computer's backups take the folder's files from the old snapshot.
        disk.predecessor_snapshot = Some(computer.main_backup().id.clone());
        // Skip Windows network paths. In a forged backup, even checking one could contact a thief's server.
        let local_path = names::local(path.strip_prefix(b"/").filter(|rest| !rest.starts_with(b"UNC/"))?)?;
        if local_path.to_str().is_none() || !MountedDisks::now().is_missing_or_empty(&local_path) {
            return None;
        }
        Some(Self { local_path, bytes, snapshot_path: path.into(), disk })
    }

    /// Returns whether the disk was removable or a network share, rather than built in.
    #[must_use]
    pub fn is_external(&self) -> bool {
        self.disk.is_external
    }
}
