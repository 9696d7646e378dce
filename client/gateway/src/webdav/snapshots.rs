//! The virtual, read-only folder `.snapshots`, in which WebDAV shows all backups to access keys that may see them. The
//! folder names are the same as in the mount. A `key` of bytes is a path, whereas `caller.key` is the access key.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use potluck_engine::volume::view::snapshot_folders;
use potluck_engine::{Reader, Session, Snapshot, State};

use crate::caller::Caller;
use crate::error::GatewayResult;

pub(super) const FOLDER: &[u8] = b".snapshots/";

/// How long the list of snapshots is cached. A file manager sends dozens of requests for one window.
const CACHE_TIME: Duration = Duration::from_secs(5);

/// Returns whether `key` is the folder `.snapshots` or lies in it, for this caller. `key` has no trailing slash.
pub(super) fn holds(caller: &Caller, key: &[u8]) -> bool {
    caller.key.snapshots && [key, b"/"].concat().starts_with(FOLDER)
}

/// The vault's snapshots, by their folders below `.snapshots`.
pub(super) struct SnapshotFolders {
    session: Session,
    state: State,
    folders: BTreeMap<Bytes, Snapshot>,
    loaded_at: Instant,
}

#[derive(Default)]
pub(super) struct SnapshotCache(tokio::sync::Mutex<Option<Arc<SnapshotFolders>>>);

impl SnapshotCache {
    pub(super) async fn get(&self, session: &Session) -> GatewayResult<Arc<SnapshotFolders>> {
        let mut last = self.0.lock().await;
        if let Some(fresh) = last.as_ref().filter(|last| last.loaded_at.elapsed() < CACHE_TIME) {
            return Ok(fresh.clone());
        }
        let state = Box::pin(session.state()).await?;
        let folders = snapshot_folders(session, &Box::pin(session.snapshots(&state)).await?, FOLDER);
        Ok(last
            .insert(Arc::new(SnapshotFolders { session: session.clone(), state, folders, loaded_at: Instant::now() }))
            .clone())
    }
}

impl SnapshotFolders {
    /// Returns the files of the snapshot that contains `key`, and the key within that snapshot.
    pub(super) fn locate(&self, key: &Bytes) -> Option<(Reader, Bytes)> {
        let slashed = Bytes::from([key, &b"/"[..]].concat());
        let (top, snapshot) =
            self.folders.range(..=slashed.clone()).next_back().filter(|(top, _)| slashed.starts_with(top))?;
        Some((self.session.reader(&self.state.at(snapshot)), key.slice(top.len().min(key.len())..)))
    }

    /// For a virtual folder above the snapshots, returns the names of its subfolders and the time of the newest
    /// snapshot below it.
    pub(super) fn above(&self, key: &[u8]) -> Option<(BTreeSet<&[u8]>, u64)> {
        let slashed = [key, b"/"].concat();
        let below = self.folders.iter().filter(|(top, _)| top.starts_with(&slashed));
        let time_ms = below.clone().map(|(_, snapshot)| snapshot.time_ms).max().or((slashed == FOLDER).then_some(0))?;
        let names = below.filter_map(|(top, _)| top[slashed.len()..].split(|byte| *byte == b'/').next());
        Some((names.collect(), time_ms))
    }

    pub(super) fn live_files(&self) -> Reader {
        self.session.reader(&self.state)
    }
}
