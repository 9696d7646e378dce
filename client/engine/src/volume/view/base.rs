//! The *base* is the committed state below a mount's changes: the vault's files, plus a virtual folder for each
//! snapshot and for each earlier version of the live files.
//!
//! All of these share one space of *keys* (paths). The virtual folders have keys below `SNAPSHOTS`.
//!
//! Searches never wait. One that needs a *tree node*, a page of the vault's tree, returns an `Interruption`, and
//! [`BaseState::load`] fetches the node. A tree node is *lost* if too few of its shards can be read.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

use bytes::Bytes;

use super::versions::FileHistory;
use crate::dates;
use crate::session::{ListedSnapshot, Reader, Session, SessionError, State, is_loss, latest};
use crate::vault::entry::Entry;
use crate::vault::snapshot::Snapshot;
use crate::vault::tree::{EntryDetail, PinnedNodes, Root, UnloadedNode};
use crate::volume::VolumeError;
use crate::volume::staging::DraftOrigin;

/// The key of the folder of snapshots. No file can have it, because it begins with a zero byte.
pub(super) const SNAPSHOTS: &[u8] = b"\0/";

/// The key of the folder that holds earlier versions of the live files.
const HISTORY: &[u8] = b"\0/history/";

/// Digits of a snapshot's id in its folder's name, as `potluck snapshots` shows them.
const ID_DIGITS: usize = 8;

/// Why an operation on the view did not finish. It has changed nothing.
#[derive(Debug)]
pub enum Interruption {
    /// The operation fails with this error.
    Refused(VolumeError),
    /// The staging's disk failed.
    Disk(io::Error),
    /// The operation must be retried after this tree node has been fetched.
    NeedsTreeNode(Box<UnloadedNode>),
    /// The operation must be retried after the list of earlier versions has been loaded.
    NeedsVersions,
    /// A tree node is lost. The value is the first key after it, if there is one.
    LostTreeNode(Option<Bytes>),
}

impl From<VolumeError> for Interruption {
    fn from(refusal: VolumeError) -> Self {
        Self::Refused(refusal)
    }
}

impl From<io::Error> for Interruption {
    fn from(error: io::Error) -> Self {
        Self::Disk(error)
    }
}

/// The tree nodes that have been fetched, or found to be lost, for one request.
#[derive(Default)]
pub struct TreeNodes {
    loaded: PinnedNodes,
    lost: Vec<UnloadedNode>,
    /// The history was loaded for this request, so it does not expire during it.
    pub(in crate::volume) has_versions: bool,
}

/// A committed state of the vault, with its snapshots as folders.
#[derive(Clone)]
pub struct BaseState {
    pub(in crate::volume) state: State,
    pub(in crate::volume) reader: Reader,
    /// Each snapshot's files and time in milliseconds, by the key of its folder.
    snapshots: Arc<BTreeMap<Bytes, (Root, u64)>>,
    /// The tree of snapshots that `snapshots` was read from; `None` if a part of it was unreadable.
    listed: Root,
    /// The earlier versions of the live files; `None` until a program has asked for them.
    versions: Option<Arc<FileHistory>>,
}

/// Returns the smallest key that is greater than `key`.
pub(super) fn next_key(key: &[u8]) -> Bytes {
    [key, b"\0"].concat().into()
}

impl BaseState {
    /// Creates a base from a state. It reuses the snapshot list of the base `before` if that has not changed.
    pub(in crate::volume) async fn of(session: &Session, state: State, before: Option<&Self>) -> Self {
        let versions = before.and_then(|old| old.versions.clone());
        let (mut snapshots, mut listed) =
            before.map(|old| (old.snapshots.clone(), old.listed.clone())).unwrap_or_default();
        if listed != state.snapshots
            && let Ok((listed_snapshots, unlisted)) = session.snapshot_list().readable(&state).await
        {
            snapshots = Arc::new(folders(session, &listed_snapshots));
            listed = state.snapshots.clone().filter(|_| unlisted.lost == 0);
        }
        if !snapshots.contains_key(HISTORY) {
            show_history(Arc::make_mut(&mut snapshots), versions.as_deref(), state.committed_ms);
        }
        Self { reader: session.reader(&state), state, snapshots, listed, versions }
    }

    /// Returns a copy of this base with the given history.
    pub(in crate::volume) fn with_versions(&self, versions: FileHistory) -> Self {
        let mut base = self.clone();
        show_history(Arc::make_mut(&mut base.snapshots), Some(&versions), self.state.committed_ms);
        Self { versions: Some(Arc::new(versions)), ..base }
    }

    /// Whether a history has been loaded, however old it is.
    pub(in crate::volume) fn knows_versions(&self) -> bool {
        self.versions.is_some()
    }

    /// Whether a listing of this folder would be incomplete.
    pub(super) fn lacks_names_in(&self, folder: &[u8]) -> bool {
        match folder {
            SNAPSHOTS => self.listed != self.state.snapshots,
            HISTORY => self.versions.as_ref().is_some_and(|versions| versions.lacks_some),
            _ => false,
        }
    }

    /// For a mount of one snapshot: keeps showing the snapshot that `before` shows, at its tree's current location (a
    /// prune may have moved it).
    pub(in crate::volume) fn keep_files_of(&mut self, before: &Self) {
        let id = |root: &Root| root.as_ref().map(|root| root.id);
        let listed_snapshots = self.snapshots.iter().filter(|(folder, _)| !folder.starts_with(HISTORY));
        let same = listed_snapshots.map(|(_, (root, _))| root).find(|root| id(root) == id(&before.state.root));
        let root = same.unwrap_or(&before.state.root).clone();
        let snapshots = self.state.snapshots.take();
        self.state = before.state.clone();
        self.reader = before.reader.clone();
        self.state.root = root;
        self.state.snapshots = snapshots;
    }

    /// Returns the first entry whose key is at least `from`, within the tree that `from` belongs to. The folders of the
    /// snapshots, without their contents, count as one tree.
    pub(super) fn seek(
        &self,
        nodes: &mut TreeNodes,
        from: &[u8],
        detail: EntryDetail,
    ) -> Result<Option<DraftOrigin>, Interruption> {
        let are_known =
            nodes.has_versions || self.versions.as_ref().is_some_and(|versions| versions.is_valid_for(&self.state));
        if from.starts_with(HISTORY) && from != HISTORY && !are_known {
            return Err(Interruption::NeedsVersions);
        }
        // The current live set does not cover chunks that only the history refers to.
        let origin = |key, entry| DraftOrigin {
            key,
            live_set: self.state.live_set.filter(|_| !from.starts_with(HISTORY)),
            entry,
        };
        let around = || self.snapshots.range::<[u8], _>((Unbounded, Included(from))).next_back();
        // Choose the tree to search, and the prefix of its keys: the live files, one snapshot, or the list of folders.
        let (folder, root) = match from.starts_with(SNAPSHOTS).then(around) {
            None => (&b""[..], &self.state.root),
            Some(Some((folder, (root, _)))) if from.starts_with(folder) && from != folder && folder != HISTORY => {
                (&folder[..], root)
            }
            Some(_) => {
                let next = self.snapshots.range::<[u8], _>((Included(from), Unbounded)).next();
                let made = |ms: u64| Entry { mtime_ns: (ms as i64).saturating_mul(1_000_000), ..Entry::dir() };
                return Ok(next.map(|(folder, (_, ms))| origin(folder.clone(), made(*ms))));
            }
        };
        let whole = |key: Bytes| if folder.is_empty() { key } else { [folder, &key].concat().into() };
        match self.reader.seek(&mut nodes.loaded, root, &from[folder.len()..], detail) {
            Ok(found) => Ok(found.map(|(key, entry)| origin(whole(key), entry))),
            Err(node) if nodes.lost.contains(&node) => {
                Err(Interruption::LostTreeNode(node.last.map(|last| next_key(&whole(last)))))
            }
            Err(node) => Err(Interruption::NeedsTreeNode(node)),
        }
    }

    /// Fetches a tree node. If it cannot be read, it counts as lost for this request.
    pub(in crate::volume) async fn load(&self, nodes: &mut TreeNodes, node: UnloadedNode) -> Result<(), SessionError> {
        let loaded = self.reader.load_node(&mut nodes.loaded, &node).await;
        if loaded.as_ref().is_err_and(is_loss) {
            nodes.lost.push(node);
        }
        loaded
    }
}

/// Adds a folder `history/DATE/` for each version, with milliseconds if a second has several. `history/` itself exists
/// even before the versions are loaded, and has the time `changed_ms`.
fn show_history(folders: &mut BTreeMap<Bytes, (Root, u64)>, versions: Option<&FileHistory>, changed_ms: u64) {
    folders.retain(|folder, _| !folder.starts_with(HISTORY));
    folders.insert(HISTORY.into(), (None, changed_ms));
    let mut last = None;
    for (ms, root) in versions.iter().flat_map(|versions| &versions.roots) {
        let part =
            if last.replace(ms / 1000) == Some(ms / 1000) { format!("_{:03}", ms % 1000) } else { String::new() };
        folders.insert(
            [HISTORY, format!("{}{part}/", dates::as_name(*ms)).as_bytes()].concat().into(),
            (root.clone(), *ms),
        );
    }
}

/// Returns the snapshots' folders: `HOST/DATE/`, `ids/ID/` and `latest/`.
fn folders(session: &Session, listed_snapshots: &[ListedSnapshot]) -> BTreeMap<Bytes, (Root, u64)> {
    let all = snapshot_folders(session, listed_snapshots, SNAPSHOTS).into_iter();
    all.map(|(key, snapshot)| (key, (snapshot.files, snapshot.time_ms))).collect()
}

/// Returns the snapshots by the keys of their folders, which begin with `top`.
#[must_use]
pub fn snapshot_folders(
    session: &Session,
    listed_snapshots: &[ListedSnapshot],
    top: &[u8],
) -> BTreeMap<Bytes, Snapshot> {
    let mut folders = BTreeMap::new();
    // Adds the snapshot under the first of `names` that is free.
    let mut add = |listed_snapshots: &ListedSnapshot, names: &[String]| {
        let mut keys = names.iter().map(|name| Bytes::from([top, name.as_bytes(), b"/"].concat()));
        if let Some(free) = keys.find(|key| !folders.contains_key(key)) {
            folders.insert(free, listed_snapshots.snapshot.clone());
        }
    };
    for listed_snapshots in listed_snapshots {
        let host = listed_snapshots.snapshot.host.replace(|letter: char| letter == '/' || letter.is_control(), "-");
        // A host's name must not collide with the other folders.
        let prefix = if matches!(&*host, "" | "." | ".." | "history" | "ids" | "latest") { "_" } else { "" };
        let dated = format!("{prefix}{host}/{}", dates::as_name(listed_snapshots.snapshot.time_ms));
        let short = &listed_snapshots.id[..ID_DIGITS];
        add(listed_snapshots, &[dated.clone(), format!("{dated}_{short}")]);
        add(listed_snapshots, &[format!("ids/{short}"), format!("ids/{}", listed_snapshots.id)]);
    }
    if let Some(newest) =
        latest(listed_snapshots, |listed_snapshots| session.snapshot_list().owns(listed_snapshots), session.now_ms())
    {
        add(newest, &["latest".into()]);
    }
    folders
}
