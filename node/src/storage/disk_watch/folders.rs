//! Detects that a disk of the running node was unplugged, or that its folder was deleted. The node must then stop.
//!
//! The process could not use the disk again: its open files and its service's sandbox keep the dead file system alive.
//! Peers would count its shards as safe while those files stay readable, and as lost afterwards. For a node that is
//! only down, they wait some days before they rebuild.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::store::segments::disk::data_dirs::DATA_DIR_NAME;
use crate::store::segments::disk::{STORE_FOLDER, data_dirs};
use crate::{identity, os};

/// A folder of the store, with the block device that it was on at the start.
struct Folder {
    path: PathBuf,
    device: Option<PathBuf>,
}

impl Folder {
    fn new(path: PathBuf) -> Self {
        Self { device: os::device_entry(&path), path }
    }

    /// Returns whether that device has disappeared. The files alone do not show this: Linux goes on listing a folder
    /// that was written just before its disk was pulled.
    fn has_lost_device(&self) -> bool {
        self.device.as_ref().is_some_and(|device| matches!(device.try_exists(), Ok(false)))
    }
}

/// The folders that the node has opened. A further disk that is added later is not used before the next start.
pub(crate) struct OpenFolders {
    /// The node's data folder.
    data: PathBuf,
    store: Folder,
    /// The folders on further disks. Each contains a marker file named `DATA_DIR_NAME`.
    shelves: Vec<Folder>,
}

impl OpenFolders {
    /// Lists the folders of the node whose data folder is `data`.
    pub(crate) fn of(data: &Path) -> Self {
        let store = data.join(STORE_FOLDER);
        // The store has just read the same list.
        let shelves = data_dirs::listed(&store).inspect_err(|error| {
            tracing::error!(%error, "the list of further disks cannot be read: their removal would go unnoticed");
        });
        let shelves = shelves.into_iter().flatten().map(Folder::new).collect();
        Self { data: data.into(), store: Folder::new(store), shelves }
    }

    /// Returns the first folder that is gone. The system answers from its cache, so no disk spins up.
    pub(crate) fn missing(&self) -> Option<PathBuf> {
        let Self { data, store, shelves } = self;
        // Look for a file that never exists in the store's own folder. A working file system answers "not found", and a
        // dead one fails.
        let is_dead = store
            .path
            .join(DATA_DIR_NAME)
            .try_exists()
            .is_err_and(|error| error.kind() != io::ErrorKind::PermissionDenied);
        if is_dead || store.has_lost_device() {
            return Some(store.path.clone());
        }
        if matches!(data.join(identity::MEMBER_CERT).try_exists(), Ok(false)) {
            return Some(data.clone());
        }
        let is_gone =
            |shelf: &&Folder| shelf.has_lost_device() || fs::metadata(shelf.path.join(DATA_DIR_NAME)).is_err();
        // Ignore a further disk that is no longer listed: one that was emptied on purpose leaves the list before it
        // loses its marker file.
        let is_listed = |shelf: &PathBuf| data_dirs::listed(&store.path).is_ok_and(|listed| listed.contains(shelf));
        shelves.iter().filter(is_gone).map(|shelf| shelf.path.clone()).find(is_listed)
    }
}
