//! Decides whether the vault has a local file's contents, so that a restore may overwrite the file.
//!
//! It compares the file with the versions of its path in the live files and in all snapshots. Any error or uncertainty
//! counts as "no": the file is then moved aside, which costs only disk space. A *key* is a path in a vault's tree.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::Path;

use bytes::Bytes;
use potluck_proto::id::{ChunkId, StripeId};
use potluck_proto::sync::Mutex;

use crate::archive::local;
use crate::os::metadata::stat;
use crate::os::{FileIdentity, mount_table, names};
use crate::session::{Freshness, Reader, Session};
use crate::vault::content::ContentRefs;
use crate::vault::entry::EntryKind;
use crate::vault::pointer::PendingPointer;
use crate::vault::{NodeStore, StoredObject, VaultError, path, tree};

/// The maximum number of stripes whose availability is cached.
const MAX_CACHED_STRIPES: usize = 100_000;

/// Looks up local files among the versions that a vault keeps. Nothing is fetched before the first lookup.
pub(super) struct StoredVersions<'a> {
    session: &'a Session,
    trees: Option<VaultTrees>,
    availability: StripeAvailability,
    /// Whether a file system is a mount of a vault, by its device number.
    vault_mounts: HashMap<u64, bool>,
}

/// Readers for the trees in which a version may be found.
#[derive(Default)]
struct VaultTrees {
    /// The newest comes first.
    snapshots: Vec<Reader>,
    live: Option<Reader>,
}

impl<'a> StoredVersions<'a> {
    pub(super) fn new(session: &'a Session) -> Self {
        Self { session, trees: None, availability: StripeAvailability::default(), vault_mounts: HashMap::new() }
    }

    /// Returns whether a live file or a snapshot has the contents of the regular file at `local_path`, and online nodes
    /// hold that version. It tries two paths in each tree: the `key` that is being restored, and the one under which a
    /// backup would store the local file.
    pub(super) async fn have_contents_of(&mut self, key: &Bytes, local_path: &Path, size: u64) -> bool {
        if self.trees.is_none() {
            self.trees = Some(Box::pin(VaultTrees::load(self.session)).await.unwrap_or_default());
        }
        // In a mounted vault, the live file is the very file that is about to be replaced.
        let is_in_mount = self.is_in_vault_mount(local_path);
        let Some(trees) = &self.trees else { return false };
        let keys = BTreeSet::from_iter(backup_key(local_path).into_iter().chain([key.clone()]));
        let live = if is_in_mount { None } else { trees.live.as_ref() };
        let mut compared = HashSet::new();
        for reader in live.into_iter().chain(&trees.snapshots) {
            for key in &keys {
                let Ok(Some(version)) = reader.get(key).await else { continue };
                if version.kind != EntryKind::File || version.size != size {
                    continue;
                }
                // Many snapshots have the same version, which is compared only once.
                if !compared.insert(version.content_id(reader.keys())) {
                    continue;
                }
                let Ok(file) = local::open(local_path) else { return false };
                if reader.matches(&version, file).await.unwrap_or(false) {
                    let Ok(stripes) = stripes_needed(reader, key).await else { return false };
                    return self.availability.has_all(self.session, &stripes).await;
                }
            }
        }
        false
    }

    fn is_in_vault_mount(&mut self, local_path: &Path) -> bool {
        let Ok(device) = stat(local_path).map(|file| file.dev()) else { return false };
        *self.vault_mounts.entry(device).or_insert_with(|| {
            let Ok(real) = local_path.canonicalize() else { return false };
            // The mount point is the outermost ancestor that is still on the file's device.
            let is_on_device = |folder: &&Path| stat(folder).is_ok_and(|it| it.dev() == device);
            real.ancestors().take_while(is_on_device).last().and_then(mount_table::at).is_some_and(|it| it.is_vault)
        })
    }
}

impl VaultTrees {
    /// Returns `None` if the vault's current state is unknown: an older one may list snapshots that are gone by now.
    async fn load(session: &Session) -> Option<Self> {
        // A session that reads only a local copy of the vault cannot ask the nodes what they hold. And the nodes
        // delete the data of a vault that the cluster's operator has ended.
        if session.copies().has_only_folders() || session.ended().is_some() {
            return None;
        }
        let state = session.state().await.ok()?;
        // A rollback means that the cluster hides or has lost a newer state.
        if state.freshness != Freshness::Current || state.rollback.is_some() {
            return None;
        }
        let (listed, _) = session.snapshot_list().readable(&state).await.ok()?;
        // Use only the user's own snapshots. A guest device could list the right chunk ids without having stored the
        // chunks.
        let own = listed.iter().rev().filter(|entry| session.snapshot_list().counts_as_own(entry));
        let snapshots = own.map(|entry| session.reader(&state.at(&entry.snapshot)).with_catalog()).collect();
        Some(Self { snapshots, live: Some(session.reader(&state).with_catalog()) })
    }
}

/// Returns the key that a backup gives to this local file.
fn backup_key(local_path: &Path) -> Option<Bytes> {
    path::file(names::stored(&local_path.canonicalize().ok()?)).ok()
}

/// Returns the stripes that are needed to read a file: those of its chunks, of the lists that name a large file's
/// chunks, and of the tree nodes above it. The local catalog may cache lists and nodes that the cluster has lost, so a
/// successful read proves nothing.
async fn stripes_needed(reader: &Reader, key: &[u8]) -> Result<BTreeSet<StripeId>, VaultError> {
    let store = RecordingStore { reader, stripes: Mutex::default() };
    if let Some(entry) = tree::get(&store, reader.keys(), &reader.root, key).await? {
        let mut references = ContentRefs::of(&entry);
        let should_skip = false;
        while let Some((item, _)) = references.next_unless(reader, reader.keys(), |_, _| should_skip).await? {
            store.record(&item.pointer);
        }
    }
    Ok(std::mem::take(&mut *store.stripes.lock()))
}

/// Records the stripes that a lookup reads. It has no node cache, which would hide them.
struct RecordingStore<'a> {
    reader: &'a Reader,
    stripes: Mutex<BTreeSet<StripeId>>,
}

impl RecordingStore<'_> {
    fn record(&self, pointer: &PendingPointer) {
        // The tree nodes of a merge that exists only in memory are in no stripe.
        self.stripes.lock().extend(pointer.sealed().ok().map(|sealed| sealed.stripe));
    }
}

impl NodeStore for RecordingStore<'_> {
    async fn load(&self, pointer: &PendingPointer) -> Result<Bytes, VaultError> {
        self.record(pointer);
        self.reader.load(pointer).await
    }

    async fn store(&mut self, object: &dyn StoredObject) -> Result<(ChunkId, PendingPointer), VaultError> {
        self.reader.clone().store(object).await
    }
}

/// Caches, for each stripe, whether the online nodes have enough of its shards.
#[derive(Default)]
struct StripeAvailability(HashMap<StripeId, bool>);

impl StripeAvailability {
    async fn has_all(&mut self, session: &Session, stripes: &BTreeSet<StripeId>) -> bool {
        if self.0.len() > MAX_CACHED_STRIPES {
            self.0.clear();
        }
        let unknown = Vec::from_iter(stripes.iter().copied().filter(|stripe| !self.0.contains_key(stripe)));
        if !unknown.is_empty() {
            let missing = session.cluster().auditor().find_missing_on_reachable(&unknown).await.stripes;
            self.0.extend(unknown.iter().map(|stripe| (*stripe, !missing.contains_key(stripe))));
        }
        stripes.iter().all(|stripe| self.0.get(stripe) == Some(&true))
    }
}
