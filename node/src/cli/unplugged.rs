//! Notices that a disk of the running node was pulled out, so that the node can stop.
//!
//! The process could not take the disk back: its open files and its service's sandbox hold on to the dead file system.
//! Its shards would also count as lost, while the others wait some days for a node that is only away.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use crate::os;
use crate::store::segments::disk::shelves::{self, SHELF};

/// Time between two looks. The system answers from its cache, so no disk spins up.
const INTERVAL: Duration = Duration::from_secs(2);

/// So many looks in a row must fail, because a network drive can fail once and then go on.
const FAILED_LOOKS: u32 = 3;

/// A folder of the store, with the device that it was on at the start.
#[derive(Clone)]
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

/// Waits until the disk of the open `store` or of one of its shelves is gone, and says which.
pub(super) async fn wait(store: &Path) -> anyhow::Error {
    match gone_folder(store).await {
        Ok(folder) => anyhow::anyhow!(
            "the disk with {} is gone, so this node has stopped. Mount the disk again. A service then starts by \
             itself; any other node must be started",
            folder.display()
        ),
        Err(error) => error.context("the node's disks cannot be watched"),
    }
}

async fn gone_folder(store: &Path) -> anyhow::Result<PathBuf> {
    // A shelf that is added later is not used before the next start.
    let opened = Vec::from_iter(shelves::listed(store)?.into_iter().map(Folder::new));
    let store = Folder::new(store.to_owned());
    let mut failures = 0;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let store = store.clone();
        let opened = opened.clone();
        let gone = tokio::task::spawn_blocking(move || look(store, opened)).await?;
        failures = if gone.is_some() { failures + 1 } else { 0 };
        if let Some(folder) = gone.filter(|_| failures >= FAILED_LOOKS) {
            return Ok(folder);
        }
    }
}

fn look(store: Folder, opened: Vec<Folder>) -> Option<PathBuf> {
    // The store's own folder has no mark. A working file system answers "not found", and a dead one fails.
    let is_dead =
        store.path.join(SHELF).try_exists().is_err_and(|error| error.kind() != io::ErrorKind::PermissionDenied);
    if is_dead || store.has_lost_device() {
        return Some(store.path);
    }
    let is_gone = |shelf: &Folder| shelf.has_lost_device() || fs::metadata(shelf.path.join(SHELF)).is_err();
    // A shelf that was emptied leaves the list before it loses its mark.
    let is_listed = |shelf: &PathBuf| shelves::listed(&store.path).is_ok_and(|listed| listed.contains(shelf));
    opened.into_iter().filter(is_gone).map(|shelf| shelf.path).find(is_listed)
}
