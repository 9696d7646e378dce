//! The virtual, read-only folder `.snapshots`, in which WebDAV shows all backups to access keys that may see them.
//!
//! As in the mount, a snapshot's files appear below its *root*, such as `.snapshots/HOST/DATE/`. The roots and the
//! folders that lead to them, such as `.snapshots/HOST`, are *virtual folders*: no tree has an entry for them.
//!
//! A `vault_path` is a path from the vault's top. The functions here take it without a trailing slash.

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

/// Returns whether `vault_path` is the folder `.snapshots` or lies in it, and the caller may see that folder.
pub(super) fn is_snapshot_path(caller: &Caller, vault_path: &[u8]) -> bool {
    caller.access_key.snapshots && with_slash(vault_path).starts_with(FOLDER)
}

fn with_slash(vault_path: &[u8]) -> Bytes {
    [vault_path, b"/"].concat().into()
}

/// The vault's snapshots at one time.
pub(super) struct SnapshotFolders {
    session: Session,
    state: State,
    /// Each root ends in a slash.
    by_root: BTreeMap<Bytes, Snapshot>,
    loaded_at: Instant,
}

/// The contents of a virtual folder.
pub(super) struct VirtualFolder<'a> {
    /// The names of the virtual folders in it. A snapshot's root has only the empty name.
    pub(super) child_names: BTreeSet<&'a [u8]>,
    /// The time of the newest snapshot at or below it.
    pub(super) newest_time_ms: u64,
}

/// The most recently loaded snapshots.
#[derive(Default)]
pub(super) struct SnapshotCache(tokio::sync::Mutex<Option<Arc<SnapshotFolders>>>);

impl SnapshotCache {
    /// Returns the snapshots, and reloads them if they are older than `CACHE_TIME`.
    pub(super) async fn get(&self, session: &Session) -> GatewayResult<Arc<SnapshotFolders>> {
        let mut cached = self.0.lock().await;
        if let Some(snapshots) = &*cached
            && snapshots.loaded_at.elapsed() < CACHE_TIME
        {
            return Ok(snapshots.clone());
        }
        let state = Box::pin(session.state()).await?;
        let by_root = snapshot_folders(session, &Box::pin(session.snapshots(&state)).await?, FOLDER);
        let snapshots =
            Arc::new(SnapshotFolders { session: session.clone(), state, by_root, loaded_at: Instant::now() });
        *cached = Some(snapshots.clone());
        Ok(snapshots)
    }
}

impl SnapshotFolders {
    /// Returns the files of the snapshot that contains `vault_path`, and the rest of the path within that snapshot.
    pub(super) fn locate(&self, vault_path: &Bytes) -> Option<(Reader, Bytes)> {
        let folder_path = with_slash(vault_path);
        // A root sorts just before the paths that it contains. So only the last root up to this path can contain it.
        let (root, snapshot) = self.by_root.range(..=folder_path.clone()).next_back()?;
        if !folder_path.starts_with(root) {
            return None;
        }
        let path_in_snapshot = if folder_path == *root { Bytes::new() } else { vault_path.slice(root.len()..) };
        Some((self.session.reader(&self.state.at(snapshot)), path_in_snapshot))
    }

    /// Returns the virtual folder at `vault_path`, if there is one.
    pub(super) fn virtual_folder(&self, vault_path: &[u8]) -> Option<VirtualFolder<'_>> {
        let folder_path = with_slash(vault_path);
        let mut folder = VirtualFolder { child_names: BTreeSet::new(), newest_time_ms: 0 };
        for (root, snapshot) in &self.by_root {
            let Some(relative_path) = root.strip_prefix(&folder_path[..]) else { continue };
            let first_component = relative_path.split(|byte| *byte == b'/').next().unwrap_or_default();
            folder.child_names.insert(first_component);
            folder.newest_time_ms = folder.newest_time_ms.max(snapshot.time_ms);
        }
        // `.snapshots` itself exists even if there is no snapshot.
        let exists = !folder.child_names.is_empty() || folder_path == FOLDER;
        exists.then_some(folder)
    }

    /// Returns the vault's live files, as they were when the snapshots were loaded.
    pub(super) fn live_files(&self) -> Reader {
        self.session.reader(&self.state)
    }
}
