//! Notices that a disk of the running node was pulled out, so that the node can stop.
//!
//! The process could not take the disk back: its open files and its service's sandbox hold on to the dead file system.
//! Its shards would also count as lost, while the others wait some days for a node that is only away.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use crate::store::segments::disk::shelves::{self, SHELF};

/// Time between two looks. The system answers from its cache, so no disk spins up.
const INTERVAL: Duration = Duration::from_secs(2);

/// So many looks in a row must fail, because a network drive can fail once and then go on.
const FAILED_LOOKS: u32 = 3;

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
    let opened = shelves::listed(store)?;
    let mut failures = 0;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let store = store.to_owned();
        let opened = opened.clone();
        let gone = tokio::task::spawn_blocking(move || look(store, opened)).await?;
        failures = if gone.is_some() { failures + 1 } else { 0 };
        if let Some(folder) = gone.filter(|_| failures >= FAILED_LOOKS) {
            return Ok(folder);
        }
    }
}

fn look(store: PathBuf, opened: Vec<PathBuf>) -> Option<PathBuf> {
    // The store's own folder has no mark. A working file system answers "not found", and a dead one fails.
    if store.join(SHELF).try_exists().is_err_and(|error| error.kind() != io::ErrorKind::PermissionDenied) {
        return Some(store);
    }
    // A shelf that was emptied leaves the list before it loses its mark.
    let is_listed = |shelf: &PathBuf| shelves::listed(&store).is_ok_and(|listed| listed.contains(shelf));
    opened.into_iter().find(|shelf| fs::metadata(shelf.join(SHELF)).is_err() && is_listed(shelf))
}
