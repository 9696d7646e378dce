//! Tells whether a disk of the running node was pulled out, or its folder deleted. The node must stop then.
//!
//! The process could not take the disk back: its open files and its service's sandbox hold on to the dead file system.
//! Peers would count its shards as safe while those files stay readable, and as lost afterwards. They wait some days
//! for a node that is only away.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::store::segments::disk::STORE_FOLDER;
use crate::store::segments::disk::shelves::{self, SHELF};
use crate::{identity, os};

/// A folder of the store, with the device that it was on at the start.
struct Folder {
    path: PathBuf,
    device: Option<PathBuf>,
}

impl Folder {
    fn new(path: PathBuf) -> Self {
        Self { device: os::device_entry(&path), path }
    }

    /// The files alone do not tell: Linux goes on showing a folder that was written just before its disk was pulled.
    fn has_lost_device(&self) -> bool {
        self.device.as_ref().is_some_and(|device| matches!(device.try_exists(), Ok(false)))
    }
}

/// The folders that a node has opened. A shelf that is added later is not used before the next start.
pub(crate) struct OpenFolders {
    data: PathBuf,
    store: Folder,
    shelves: Vec<Folder>,
}

impl OpenFolders {
    pub(crate) fn of(data: &Path) -> Self {
        let store = data.join(STORE_FOLDER);
        // The store has just read the same list.
        let shelves = shelves::listed(&store).inspect_err(|error| {
            tracing::error!(%error, "the list of further disks cannot be read: their removal would go unnoticed");
        });
        let shelves = shelves.into_iter().flatten().map(Folder::new).collect();
        Self { data: data.into(), store: Folder::new(store), shelves }
    }

    /// The first that is gone. The system answers from its cache, so no disk spins up.
    pub(crate) fn missing(&self) -> Option<PathBuf> {
        let Self { data, store, shelves } = self;
        // The store's own folder has no mark. A working file system answers "not found", and a dead one fails.
        let is_dead =
            store.path.join(SHELF).try_exists().is_err_and(|error| error.kind() != io::ErrorKind::PermissionDenied);
        if is_dead || store.has_lost_device() {
            return Some(store.path.clone());
        }
        if matches!(data.join(identity::MEMBER_CERT).try_exists(), Ok(false)) {
            return Some(data.clone());
        }
        let is_gone = |shelf: &&Folder| shelf.has_lost_device() || fs::metadata(shelf.path.join(SHELF)).is_err();
        // A shelf that was emptied leaves the list before it loses its mark.
        let is_listed = |shelf: &PathBuf| shelves::listed(&store.path).is_ok_and(|listed| listed.contains(shelf));
        shelves.iter().filter(is_gone).map(|shelf| shelf.path.clone()).find(is_listed)
    }
}
