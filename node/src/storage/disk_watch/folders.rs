//! Detects that a disk of the running node was unplugged, or that its folder was deleted. The node must then stop.
//!
//! The process could not use the disk again: its open files and its service's sandbox keep the dead file system alive.
//! If it went on running, peers would count its shards first as safe and then as lost, and rebuild them all. A stopped
//! node looks merely down, so peers wait some days, in which the disk may come back.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::store::segments::disk::{STORE_FOLDER, data_dirs};
use crate::{identity, os};

/// The name of the marker file that each store folder on an extra disk contains. The main store folder never has one.
const MARKER_FILE: &str = data_dirs::DATA_DIR_NAME;

/// A folder of the store, with the block device that it was on at the start.
struct Folder {
    path: PathBuf,
    /// The device's entry in `/sys`, where the system has one.
    device: Option<PathBuf>,
}

impl Folder {
    fn new(path: PathBuf) -> Self {
        Self { device: os::block_device_path(&path), path }
    }

    /// Returns whether that device has disappeared. The files alone do not show this: Linux goes on listing a folder
    /// that was written just before its disk was pulled.
    fn has_lost_device(&self) -> bool {
        self.device.as_ref().is_some_and(|device| matches!(device.try_exists(), Ok(false)))
    }

    /// Returns whether the file system fails to answer. This asks for a file that does not exist in the main store
    /// folder, to which a working file system answers "not found".
    fn is_file_system_dead(&self) -> bool {
        self.path.join(MARKER_FILE).try_exists().is_err_and(|error| error.kind() != io::ErrorKind::PermissionDenied)
    }
}

/// The folders that the node has opened. An extra disk that is added later is not used before the next start.
pub(crate) struct OpenFolders {
    /// The node's data folder.
    data: PathBuf,
    store: Folder,
    /// The store's folders on extra disks.
    extra_disks: Vec<Folder>,
}

impl OpenFolders {
    /// Lists the folders of the node whose data folder is `data`.
    pub(crate) fn of(data: &Path) -> Self {
        let store = data.join(STORE_FOLDER);
        // The store has just read the same list.
        let extra_disks = data_dirs::listed(&store).inspect_err(|error| {
            tracing::error!(%error, "the list of further disks cannot be read: their removal would go unnoticed");
        });
        let extra_disks = extra_disks.into_iter().flatten().map(Folder::new).collect();
        Self { data: data.into(), store: Folder::new(store), extra_disks }
    }

    /// Returns the first folder that is gone. The system answers from its cache, so no disk spins up.
    pub(crate) fn missing(&self) -> Option<PathBuf> {
        if self.store.is_file_system_dead() || self.store.has_lost_device() {
            return Some(self.store.path.clone());
        }
        if matches!(self.data.join(identity::MEMBER_CERT).try_exists(), Ok(false)) {
            return Some(self.data.clone());
        }
        for disk in &self.extra_disks {
            let is_gone = disk.has_lost_device() || fs::metadata(disk.path.join(MARKER_FILE)).is_err();
            // Ignore a disk that is no longer listed: one that was emptied on purpose leaves the list before it loses
            // its marker file.
            if is_gone && data_dirs::listed(&self.store.path).is_ok_and(|listed| listed.contains(&disk.path)) {
                return Some(disk.path.clone());
            }
        }
        None
    }
}
