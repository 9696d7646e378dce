//! Reads a vault's newest `State` (its files and snapshots), and reports how certain it is.
//!
//! Each device saves the *version vector* (one commit counter for each writer) of the newest state that it has *seen*.
//! If a quorum later returns less than that, the cluster has been *rolled back*. A quorum is *settled* if its replicas
//! have caught up since nodes last joined or left. Only a settled quorum is certain to have every acknowledged head.
//!
//! The replicas keep a guest's *former* heads until an owner (a device that is not a guest) has merged them, because
//! the guest's newest head may lack their snapshots. A state that is read from a quorum includes the former heads.
//!
//! The functions that return a state build on each other:
//!
//! - `state_and_origin` merges given heads in memory, and `state_of` does the same but returns only the state.
//! - `load_state` also records the state as seen.
//! - `state` reads the heads first, and `confirmed_state` also insists on a quorum.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use potluck_proto::head::{Causality, SignedHead, VersionVector};
use potluck_proto::id::{ChunkId, Digest, StripeId};

use super::merge_store::MergeStore;
pub(in crate::session) use super::merge_store::store_in_memory;
use super::merging::{MergedState, UnmergedCommit};
use crate::cluster::{HeadsRead, StaleReason};
use crate::local::home::{DEFAULT_VAULT, SeenState, VaultFolder};
use crate::session::history::VaultHistory;
use crate::session::read::fetch::MetadataSource;
use crate::session::{Session, SessionError};
use crate::vault::merge::Conflict;
use crate::vault::tree::Root;

/// Whether a state is certain to hold every acknowledged commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Freshness {
    /// A settled quorum answered.
    Current,
    /// It may be older, for this reason.
    PossiblyStale(String),
}

/// The cluster returned an older state than this device has seen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rollback {
    /// When the newer state was committed, milliseconds since 1970, by its writer's clock.
    pub seen_ms: u64,
}

/// A vault's contents at one moment.
#[derive(Debug, Clone)]
pub struct State {
    /// The tree of live files.
    pub root: Root,
    /// The tree of snapshots.
    pub snapshots: Root,
    /// Whether the state is certain to be the newest.
    pub freshness: Freshness,
    /// When it was committed, milliseconds since 1970, by its writer's clock; 0 for a vault without any commit.
    pub committed_ms: u64,
    /// The host that committed it.
    pub host: String,
    /// Files, directories and links.
    pub file_count: u64,
    /// Bytes of all files.
    pub bytes: u64,
    /// If set, the cluster hides or has lost a newer state. Warn the user.
    pub rollback: Option<Rollback>,
    /// Too many of the nodes that stored the heads were lost at once, so acknowledged commits may be lost for good.
    pub may_have_lost_commits: bool,
    /// Heads merged into this state. More than 1 means concurrent writes, which the next commit joins.
    pub head_count: usize,
    /// Paths that two devices changed, and where the other version was saved.
    pub conflicts: Vec<Conflict>,
    /// The hash of the live set of the last prune before this state. If a later state has the same hash, no prune came
    /// between, so the later state may reference this state's chunks.
    ///
    /// It is `None` if that live set may omit some of the state's stripes, as when the heads name different live sets.
    pub(crate) live_set: Option<Digest>,
    pub(in crate::session) vector: VersionVector,
    /// The head of an owner's device could not be merged.
    pub(crate) has_unmerged_owner: bool,
    /// The commits of guests that could not be merged.
    pub(in crate::session) unmerged_guests: Vec<UnmergedCommit>,
    /// Tree nodes from an in-memory merge, which are stored nowhere else.
    pub(in crate::session) merged_tree_nodes: Arc<HashMap<Digest, Bytes>>,
    /// Where its readers get tree nodes.
    pub(in crate::session) source: MetadataSource,
    /// Whether the state was built from heads that this computer saved for offline use, instead of those on the
    /// replicas.
    pub(in crate::session) is_from_saved_heads: bool,
    /// The heads that the cluster returned for it. A state from the past, or one that was rolled back, has none.
    pub(in crate::session) newest_heads: Arc<[SignedHead]>,
    /// The heads that its files were merged from. Those of guests add only snapshots.
    pub(in crate::session) file_heads: Arc<[SignedHead]>,
}

/// Identifies a commit by its entry in version vectors. A device never uses one twice.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CommitStamp {
    /// The number that identifies the writer.
    pub(crate) writer_id: u64,
    pub(crate) counter: u64,
}

impl State {
    /// Whether this commit is among its ancestors.
    pub(crate) fn includes(&self, commit: CommitStamp) -> bool {
        self.vector.get(commit.writer_id) >= commit.counter
    }

    /// Returns this state with all its reads, including those of snapshots, going through the catalog. Searches use
    /// this.
    pub(crate) fn with_catalog(&self) -> Self {
        Self { source: MetadataSource::Catalog, ..self.clone() }
    }

    /// Identifies its files, wherever their data is stored.
    pub(crate) fn files_id(&self) -> Option<ChunkId> {
        self.root.as_ref().map(|root| root.id)
    }

    /// Whether it lacks acknowledged commits that cannot be read. [`State::freshness`] then says why.
    #[must_use]
    pub fn lacks_commits(&self) -> bool {
        self.has_unmerged_owner || !self.unmerged_guests.is_empty()
    }
}

/// The replicas' heads, checked against the newest state that this device has seen.
pub(in crate::session) struct Heads {
    pub(in crate::session) heads: Vec<SignedHead>,
    /// Why the heads may be out of date, or `None` if a settled quorum returned them.
    pub(in crate::session) stale: Option<StaleReason>,
    /// See `State::may_have_lost_commits`.
    pub(in crate::session) may_have_lost_commits: bool,
    /// Set if the heads lack a commit that this device has seen. That proves a rollback only if the quorum is settled,
    /// and only then is it copied to `State::rollback`.
    pub(in crate::session) rollback: Option<Rollback>,
    /// Whether merges may drop the parts that they cannot read.
    pub(in crate::session) drops_unreadable: bool,
}

impl Heads {
    /// Returns whether a quorum answered, settled or not.
    fn has_quorum(&self) -> bool {
        !matches!(self.stale, Some(StaleReason::TooFew { .. }))
    }

    /// Returns whether a settled quorum answered.
    fn is_settled(&self) -> bool {
        self.stale.is_none()
    }

    /// Returns whether a commit of that state is missing from these heads.
    pub(in crate::session) fn lacks(&self, state: &SeenState) -> bool {
        matches!(combined_vector(&self.heads).compare(&state.vector), Causality::Before | Causality::Concurrent)
    }

    /// Returns how certain it is that `merged`, the merge of these heads, is the newest state.
    fn freshness_of(&self, merged: &MergedState) -> Freshness {
        match (&self.stale, &self.rollback) {
            (None, _) => merged.describe_missing().map_or(Freshness::Current, Freshness::PossiblyStale),
            (Some(stale), None) => Freshness::PossiblyStale(stale.to_string()),
            (Some(stale), Some(_)) => Freshness::PossiblyStale(format!("{stale}; this device has seen a newer state")),
        }
    }
}

/// The heads and stripes from which a state was built.
pub(in crate::session) struct StateOrigin {
    /// The heads, including the guests' former heads.
    pub(in crate::session) heads: Vec<SignedHead>,
    /// The stripes that hold their commits, and those that their merge has read.
    pub(in crate::session) stripes: BTreeSet<StripeId>,
}

/// Reads the heads and loads the vault's newest state.
pub(in crate::session) async fn state(session: &Session) -> Result<State, SessionError> {
    let heads = session.history().read_heads().await?;
    session.history().load_state(&heads).await
}

impl<'a> VaultHistory<'a> {
    /// Like [`Session::state`], but fails without a quorum, or if this device has seen a newer state.
    pub async fn confirmed_state(self) -> Result<State, SessionError> {
        let heads = self.read_heads().await?;
        // Fail without a quorum, or if an unsettled one lacks something that this device has seen.
        if let Some(stale) = &heads.stale
            && (!heads.has_quorum() || heads.rollback.is_some())
        {
            return Err(SessionError::NoQuorum(stale.clone()));
        }
        if let Some(rollback) = &heads.rollback {
            return Err(SessionError::RolledBack { seen_ms: rollback.seen_ms });
        }
        self.load_state(&heads).await
    }

    /// Checks for a rollback on behalf of the device that makes this computer's nightly backups, which keeps its own
    /// record of the seen state. If that record is damaged, the device's next run reports it.
    pub(crate) async fn nightly_rollback(self) -> Option<Rollback> {
        let seen = self.session.inner.folder.nightly_home().vault(DEFAULT_VAULT).and_then(|folder| folder.seen());
        let seen = seen.ok().filter(|seen| seen.vector != VersionVector::default())?;
        let read = self.session.inner.cluster.heads().read_heads(self.session.vault_id()).await;
        let heads = self.check_against_seen(read, &seen);
        if heads.is_settled() { heads.rollback } else { None }
    }

    /// Accepts `shown` as the true state although this device has seen a newer one. Warn the user first. Does nothing
    /// unless [`State::rollback`] is set. If the newer state reappears, the two are merged.
    pub fn accept_rollback(self, shown: &State) -> Result<(), SessionError> {
        match shown.rollback {
            Some(_) => reset_seen(&self.session.inner.folder, &shown.vector, shown.committed_ms),
            None => Ok(()),
        }
    }

    /// Like `accept_rollback`, for the nightly device, after `nightly_rollback` has found one.
    pub(crate) fn accept_nightly_rollback(self, shown: &State) -> Result<(), SessionError> {
        reset_seen(&self.session.inner.folder.nightly_home().vault(DEFAULT_VAULT)?, &shown.vector, shown.committed_ms)
    }

    /// Loads the state of these heads, and records it as seen if a settled quorum has it. Fails if there is neither a
    /// head nor a settled quorum.
    pub(in crate::session) async fn load_state(self, heads: &Heads) -> Result<State, SessionError> {
        if heads.heads.is_empty()
            && let Some(stale) = &heads.stale
        {
            return Err(SessionError::NoQuorum(stale.clone()));
        }
        let mut state = self.state_of(heads).await?;
        if heads.rollback.is_none() {
            state.newest_heads = heads.heads.clone().into();
        }
        // Let this computer open the vault offline, if it has no heads saved for that yet.
        self.session.offline().save_initial_heads(&state);
        // Only a settled quorum's heads count as seen. Other heads may never have been acknowledged, so their absence
        // from a later read is no rollback.
        if heads.is_settled()
            && let Err(error) = self.record_as_seen(heads)
        {
            // Keep reading, even on a full disk. At worst a rollback is noticed later.
            tracing::warn!(%error, "cannot save the newest state seen");
        }
        Ok(state)
    }

    /// Reads the heads from the replicas, and compares them with the newest state that this device has seen.
    pub(in crate::session) async fn read_heads(self) -> Result<Heads, SessionError> {
        // Read this first: another local command may see a newer state while we wait for answers.
        let seen = self.session.inner.folder.seen()?;
        let read = self.session.inner.cluster.heads().read_heads(self.session.vault_id()).await;
        self.adopt_rotated_keys(&read.heads)?;
        Ok(self.check_against_seen(read, &seen))
    }

    /// Like `read_heads`, but asks every member. For a device with no local state.
    pub(in crate::session) async fn read_heads_of_all(self) -> Result<Heads, SessionError> {
        let seen = self.session.inner.folder.seen()?;
        let read = self.session.inner.cluster.heads().read_heads_from_all_members(self.session.vault_id()).await;
        self.adopt_rotated_keys(&read.heads)?;
        Ok(self.check_against_seen(read, &seen))
    }

    /// Adopts rotated vault keys. They come from the vault policy, which is a record in the member table, so the table
    /// is saved after a change. An offline start then has the new keys too.
    fn adopt_rotated_keys(self, heads: &[SignedHead]) -> Result<(), SessionError> {
        let epoch_before = self.session.inner.keys.newest_epoch().epoch;
        // Loading the vault policy's list of devices also decrypts the keys that it has for this device.
        self.session.inner.keyring.load_roster()?;
        if self.session.inner.keys.newest_epoch().epoch != epoch_before {
            self.session.connection().save_members();
        }
        self.session.inner.keyring.derive_keys_for(heads);
        Ok(())
    }

    /// Drops heads of other vaults and clusters, and sets `rollback` if the rest lack a commit of the `seen` state.
    fn check_against_seen(self, read: HeadsRead, seen: &SeenState) -> Heads {
        let HeadsRead { mut heads, stale, may_have_lost_heads } = read;
        let cluster = self.session.cluster_id();
        heads.retain(|head| head.vault() == self.session.vault_id() && head.cluster == cluster);
        let heads =
            Heads { heads, stale, may_have_lost_commits: may_have_lost_heads, rollback: None, drops_unreadable: false };
        Heads { rollback: heads.lacks(seen).then_some(Rollback { seen_ms: seen.committed_ms }), ..heads }
    }

    /// Merges these heads and the guests' former heads in memory.
    pub(in crate::session) fn state_of(self, heads: &'a Heads) -> BoxFuture<'a, Result<State, SessionError>> {
        Box::pin(async move { Ok(self.state_and_origin(heads, MetadataSource::Cluster).await?.0) })
    }

    /// Merges these heads in memory. Returns the state, and the heads and stripes from which it was built.
    pub(in crate::session) async fn state_and_origin(
        self,
        heads: &Heads,
        source: MetadataSource,
    ) -> Result<(State, StateOrigin), SessionError> {
        let mut store = MergeStore::new(self.session, source);
        let mut merged = MergedState { drops_unreadable: heads.drops_unreadable, ..MergedState::default() };
        // Without a quorum, do not ask for the guests' former heads. The state is possibly stale anyway, and a second
        // request would wait as long as the first.
        let former_heads = if heads.has_quorum() { self.cached_former_heads(&heads.heads).await } else { Vec::new() };
        let all_heads = [&former_heads[..], &heads.heads].concat();
        self.merge(&mut store, &mut merged, &all_heads).await?;
        let origin = StateOrigin { heads: all_heads, stripes: std::mem::take(&mut *store.stripes.lock()) };
        let freshness = heads.freshness_of(&merged);
        // Without a settled quorum, an older answer is expected and is not a rollback.
        let rollback = if heads.is_settled() { heads.rollback.clone() } else { None };
        let state = State {
            is_from_saved_heads: false,
            newest_heads: Arc::default(),
            file_heads: heads.heads.iter().filter(|head| !head.is_from_guest()).cloned().collect(),
            file_count: merged.files.as_ref().map_or(0, |root| root.count),
            bytes: merged.files.as_ref().map_or(0, |root| root.size),
            root: merged.files,
            snapshots: merged.snapshots,
            freshness,
            committed_ms: merged.time_ms,
            host: merged.host,
            rollback,
            may_have_lost_commits: heads.may_have_lost_commits,
            head_count: heads.heads.len(),
            conflicts: merged.conflicts,
            live_set: (!merged.needs_holds).then_some(merged.live_set.hash),
            vector: merged.vector,
            has_unmerged_owner: merged.owner_merge_error.is_some(),
            unmerged_guests: merged.unmerged_guests,
            merged_tree_nodes: Arc::new(store.overlay),
            source: store.source,
        };
        Ok((state, origin))
    }

    /// Records these heads as seen, if they are new.
    pub(in crate::session) fn record_as_seen(self, heads: &Heads) -> Result<(), SessionError> {
        let committed_ms = heads.heads.iter().map(|head| head.created_ms).max().unwrap_or(0);
        self.record_vector_as_seen(&combined_vector(&heads.heads), committed_ms)
    }

    /// Adds the commits in `vector` to the saved record of the newest seen state.
    pub(in crate::session) fn record_vector_as_seen(
        self,
        vector: &VersionVector,
        committed_ms: u64,
    ) -> Result<(), SessionError> {
        let is_newer =
            |seen: &SeenState| matches!(vector.compare(&seen.vector), Causality::After | Causality::Concurrent);
        // Check without the lock first, since the state is usually not new.
        if !is_newer(&self.session.inner.folder.seen()?) {
            return Ok(());
        }
        let _lock = self.session.inner.folder.lock_seen()?;
        let mut seen = self.session.inner.folder.seen()?;
        if is_newer(&seen) {
            seen.vector.join(vector);
            seen.committed_ms = seen.committed_ms.max(committed_ms);
            self.session.inner.folder.set_seen(&seen)?;
        }
        Ok(())
    }

    /// Accepts these heads as the true state, whatever this device has seen.
    pub(in crate::session) fn accept_heads(self, heads: &Heads) -> Result<(), SessionError> {
        let committed_ms = heads.heads.iter().map(|head| head.created_ms).max().unwrap_or(0);
        reset_seen(&self.session.inner.folder, &combined_vector(&heads.heads), committed_ms)
    }
}

/// Replaces the record of the newest seen state with an older one.
fn reset_seen(folder: &VaultFolder, vector: &VersionVector, committed_ms: u64) -> Result<(), SessionError> {
    // The data of the newer state may be lost with it, so no later upload may deduplicate against it.
    folder.reset_chunk_index()?;
    let _lock = folder.lock_seen()?;
    Ok(folder.set_seen(&SeenState { vector: vector.clone(), committed_ms })?)
}

/// Returns the version vector that includes all these heads.
pub(in crate::session) fn combined_vector(heads: &[SignedHead]) -> VersionVector {
    let mut vector = VersionVector::default();
    for head in heads {
        vector.join(&head.vector);
    }
    vector
}
