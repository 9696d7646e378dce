//! The read-only folder `.snapshots`, for the keys that were made to see it. Its names are those of the mount.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use potluck_engine::volume::view::snapshot_folders;
use potluck_engine::{Reader, Session, Snapshot, State};

use crate::caller::Caller;
use crate::fault::Outcome;

pub(super) const FOLDER: &[u8] = b".snapshots/";

/// How long the list is not asked for again. A file manager sends dozens of requests for one window.
const AGE: Duration = Duration::from_secs(5);

/// Whether a key without a slash at its end is that folder for this caller, or lies in it.
pub(super) fn holds(caller: &Caller, key: &[u8]) -> bool {
    caller.key.snapshots && [key, b"/"].concat().starts_with(FOLDER)
}

pub(super) struct SnapshotFolders {
    session: Session,
    state: State,
    folders: BTreeMap<Bytes, Snapshot>,
    read: Instant,
}

#[derive(Default)]
pub(super) struct SnapshotCache(tokio::sync::Mutex<Option<Arc<SnapshotFolders>>>);

impl SnapshotCache {
    pub(super) async fn get(&self, session: &Session) -> Outcome<Arc<SnapshotFolders>> {
        let mut last = self.0.lock().await;
        if let Some(fresh) = last.as_ref().filter(|last| last.read.elapsed() < AGE) {
            return Ok(fresh.clone());
        }
        let state = Box::pin(session.state()).await?;
        let folders = snapshot_folders(session, &Box::pin(session.snapshots(&state)).await?, FOLDER);
        Ok(last
            .insert(Arc::new(SnapshotFolders { session: session.clone(), state, folders, read: Instant::now() }))
            .clone())
    }
}

impl SnapshotFolders {
    /// The files of the snapshot that a key is or lies in, and its key there.
    pub(super) fn locate(&self, key: &Bytes) -> Option<(Reader, Bytes)> {
        let slashed = Bytes::from([key, &b"/"[..]].concat());
        let (top, snapshot) =
            self.folders.range(..=slashed.clone()).next_back().filter(|(top, _)| slashed.starts_with(top))?;
        Some((self.session.reader(&self.state.at(snapshot)), key.slice(top.len().min(key.len())..)))
    }

    /// The names in a folder above the snapshots, and the time of the newest one below it.
    pub(super) fn above(&self, key: &[u8]) -> Option<(BTreeSet<&[u8]>, u64)> {
        let slashed = [key, b"/"].concat();
        let below = self.folders.iter().filter(|(top, _)| top.starts_with(&slashed));
        let time_ms = below.clone().map(|(_, snapshot)| snapshot.time_ms).max().or((slashed == FOLDER).then_some(0))?;
        let names = below.filter_map(|(top, _)| top[slashed.len()..].split(|byte| *byte == b'/').next());
        Some((names.collect(), time_ms))
    }

    pub(super) fn present_files(&self) -> Reader {
        self.session.reader(&self.state)
    }
}
