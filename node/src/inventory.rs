//! The inventory: for each vault, the stripes whose upload was acknowledged, and the nodes that hold their shards.
//!
//! A vault's head replicas keep it, so that the loss of a stripe is noticed even if all its holders are gone. Repair
//! and the verdict read it. It has two parts:
//!
//! - The *list* has the stripes whose upload is known to have been acknowledged. Such a stripe is *listed*, until a
//!   live set omits it and the inventory *prunes* it.
//! - For the vaults that this node *tracks*, it *polls* all nodes, its *sources*, for their *holdings*: the shards that
//!   they store.
//!
//! To save memory, a vault is identified by the first eight bytes of its id (`VaultTag`), a stripe likewise (`Prefix`),
//! and a source by a small number. A *count* is the summary of the inventory that the verdict reads.
//!
//! Only `sync` uses the network. README.md in this folder explains the protocol.

mod completeness;
mod count;
pub(crate) mod file;
mod holders_file;
pub(crate) mod holdings;
mod listing;
pub(crate) mod local_source;
pub(crate) mod report;
pub(crate) mod sources;
pub(crate) mod stripes;
pub(crate) mod sync;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod testing;
mod vault;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::encoding::DecodeError;
use potluck_proto::id::{NodeId, StripeId, VaultId};
use potluck_proto::live_set::LiveSet;
use potluck_proto::stripe::Scheme;
use potluck_proto::sync::Mutex;
use potluck_proto::wire;
use smallvec::SmallVec;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::completeness::Completeness;
pub(crate) use self::completeness::replicated_vaults;
use self::file::{FileEntry, InventoryFile};
use self::holdings::{Holding, MAX_RANGES_PER_CALL, MAX_VAULTS_PER_CALL, range_bounds, shard_checksum};
use self::local_source::LocalSource;
use self::report::CachedCounts;
use self::sources::{Poll, PollResult, Sources};
use self::stripes::{ListState, Prefix, prefix};
use self::vault::VaultInventory;
use crate::membership::View;
use crate::store::VaultTag;

/// The maximum number of *unproven* stripes, which rest on one party's claim: those that are listed without a holder,
/// and for each node those that only it has reported. It bounds the cost of a lie. Real stripes are listed and held,
/// and unlimited.
const UNPROVEN_LIMIT: usize = 1 << 20;

/// The maximum number of rows that are read or changed while the lock is held.
const ROWS_PER_LOCK: usize = 4096;

/// The target number of stripes in a compared range. One change resends its whole range, and each range costs 8 bytes.
const STRIPES_PER_RANGE: usize = 128;

/// An acknowledged stripe, as it is added to the list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ListedStripe {
    pub(crate) stripe: StripeId,
    /// The number of a live set. The stripe is needed until a later live set omits it.
    pub(crate) live_set: u64,
    /// Bytes of its data; 0 if that is not known.
    pub(crate) bytes: u32,
}

impl ListedStripe {
    /// Decodes the stripes of a call.
    pub(crate) fn decode_all(stripes: &[wire::Enrolled]) -> Result<Vec<Self>, DecodeError> {
        if stripes.len() > wire::ENROLL_LIMIT {
            return Err(DecodeError::Invalid { field: "stripes", why: "more than their limit" });
        }
        let decode = |entry: &wire::Enrolled| {
            Ok(Self { stripe: wire::id("stripe", &entry.stripe)?, live_set: entry.live_set, bytes: entry.bytes })
        };
        stripes.iter().map(decode).collect()
    }

    pub(crate) fn to_wire(self) -> wire::Enrolled {
        let stripe = Bytes::copy_from_slice(self.stripe.as_bytes());
        wire::Enrolled { stripe, live_set: self.live_set, bytes: self.bytes, spare: None }
    }
}

/// The inventory's entry for one stripe.
pub(crate) struct InventoryEntry {
    /// Whether the stripe is listed, only reported by holders, or pruned.
    pub(crate) list_state: ListState,
    pub(crate) scheme: Option<Scheme>,
    /// It has at least as many holders as a writer needs to consider an upload successful.
    pub(crate) has_enough_holders: bool,
    /// A shard is known to be gone.
    pub(crate) has_lost_shard: bool,
    /// Each live shard's holder and index.
    pub(crate) shards: SmallVec<[(NodeId, usize); 12]>,
}

#[derive(Default)]
struct InventoryState {
    vaults: BTreeMap<VaultTag, VaultInventory>,
    /// The vaults whose holders are tracked, sorted.
    tracked_vaults: Vec<VaultTag>,
    /// The vaults that have a new live set to apply, or holders to forget. `Inventory::prune_vault` does that.
    vaults_to_prune: BTreeSet<VaultTag>,
    sources: Sources,
    /// The evidence on whether the list is complete.
    completeness: Completeness,
    /// No holder knows an acknowledged stripe that is not listed here.
    is_whole: bool,
    is_loaded: bool,
    /// The entries that have yet to be appended to the inventory file.
    unwritten_entries: Vec<FileEntry>,
    /// The number of entries in that file that are no longer needed.
    outdated_entry_count: u64,
    /// Counts the changes of the stripes.
    version: u64,
    /// The `version` at which the holders were last saved.
    saved_version: u64,
    /// The last time at which all nodes that were up had reported their holdings.
    all_reported_at: Option<Instant>,
    cached_counts: CachedCounts,
    /// For each vault, the replica that is sending most of its list, and when it last sent a part.
    list_senders: BTreeMap<VaultTag, (NodeId, Instant)>,
}

impl InventoryState {
    /// Returns how many stripes rest only on the claim of the source with this number, or for `None` have no holder.
    fn unproven_count(&self, source: Option<u16>) -> usize {
        self.vaults.values().map(|vault| vault.stripes.unproven_count(source)).sum()
    }

    fn tracked_inventories(&self) -> impl Iterator<Item = (VaultTag, &VaultInventory)> {
        self.tracked_vaults.iter().filter_map(|tag| Some((*tag, self.vaults.get(tag)?)))
    }

    fn tracked_stripe_count(&self) -> usize {
        self.tracked_inventories().map(|(_, vault)| vault.stripes.len()).sum()
    }

    /// Adds an empty holding for each stripe that `source` was known to hold in the `replaced` ranges, and that is
    /// missing from its new `holdings`.
    fn add_implied_removals(
        &self,
        source: u16,
        holdings: &mut Vec<Holding>,
        vaults: &[VaultTag],
        replaced: &[(Prefix, Prefix)],
    ) {
        if replaced.is_empty() {
            return;
        }
        let reported: BTreeSet<_> = holdings.iter().map(|holding| (holding.vault, holding.prefix)).collect();
        for &tag in vaults {
            let Some(vault) = self.vaults.get(&tag) else { continue };
            for range in replaced {
                vault.stripes.for_each_shard_of(source, *range, &mut |prefix, _, _| {
                    if !reported.contains(&(tag, prefix)) {
                        holdings.push(Holding { vault: tag, prefix, shards: None });
                    }
                });
            }
        }
    }
}

/// Compares two live sets by their contents, because a vault that was ended gets a new, empty one at each update.
fn is_same_live_set(old: Option<&Arc<LiveSet>>, new: Option<&Arc<LiveSet>>) -> bool {
    match (old, new) {
        (Some(old), Some(new)) => Arc::ptr_eq(old, new) || old == new,
        (None, None) => true,
        _ => false,
    }
}

/// The inventory of the vaults whose heads this node replicates.
pub(crate) struct Inventory {
    state: Mutex<InventoryState>,
    /// Lock order: this before `state`.
    file: std::sync::Mutex<InventoryFile>,
    folder: PathBuf,
    /// What this node records about its own shards, for the inventories that poll it.
    pub(crate) local_source: LocalSource,
    /// Each of these four wakes one of the loops of `sync`.
    pub(crate) update_due: Notify,
    pub(crate) poll_due: Notify,
    pub(crate) replication_due: Notify,
    pub(crate) maintenance_due: Notify,
    /// Changes whenever a count may have become more complete.
    progress: watch::Sender<()>,
}

impl Inventory {
    /// Creates the inventory of a data folder. `run` is a random id of this run of the node. Call `load` afterwards.
    pub(crate) fn open(folder: &Path, run: u64) -> Self {
        Self {
            state: Mutex::default(),
            file: InventoryFile::open(folder).into(),
            folder: folder.into(),
            local_source: LocalSource::new(run),
            update_due: Notify::new(),
            poll_due: Notify::new(),
            replication_due: Notify::new(),
            maintenance_due: Notify::new(),
            progress: watch::Sender::default(),
        }
    }

    fn file(&self) -> MutexGuard<'_, InventoryFile> {
        self.file.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates the members, the `vaults` to track, and each vault's live set. Returns whether the set of tracked vaults
    /// has changed.
    pub(crate) fn update(
        &self,
        view: &View,
        vaults: &[VaultId],
        live_sets: Vec<(VaultTag, Option<Arc<LiveSet>>)>,
    ) -> bool {
        let state = &mut *self.state.lock();
        let tracked: BTreeSet<VaultTag> = vaults.iter().take(MAX_VAULTS_PER_CALL).map(VaultTag::from).collect();
        let has_lost_sources = state.sources.sync_with_members(view);
        state
            .vaults_to_prune
            .extend(state.tracked_vaults.iter().filter(|tag| has_lost_sources || !tracked.contains(tag)));
        for tag in &tracked {
            state.vaults.entry(*tag).or_default();
        }
        for (tag, live_set) in live_sets {
            let Some(vault) = state.vaults.get_mut(&tag) else { continue };
            if !is_same_live_set(vault.live_set.as_ref(), live_set.as_ref()) {
                vault.live_set = live_set;
                state.vaults_to_prune.insert(tag);
            }
        }
        let have_vaults_changed = !state.tracked_vaults.iter().eq(&tracked);
        if have_vaults_changed {
            state.tracked_vaults = tracked.into_iter().collect();
            state.sources.poll_all();
        }
        if !state.vaults_to_prune.is_empty() {
            self.maintenance_due.notify_one();
        }
        state.is_whole = state.is_loaded && state.completeness.update(view, Instant::now());
        have_vaults_changed
    }

    /// Takes the vaults that have a new live set to apply, or holders to forget.
    pub(crate) fn take_vaults_to_prune(&self) -> BTreeSet<VaultTag> {
        std::mem::take(&mut self.state.lock().vaults_to_prune)
    }

    /// Returns the vaults whose holders are tracked, sorted.
    pub(crate) fn tracked_vaults(&self) -> Vec<VaultTag> {
        self.state.lock().tracked_vaults.clone()
    }

    /// Returns a number that changes with every change of a stripe or its holders.
    pub(crate) fn version(&self) -> u64 {
        self.state.lock().version
    }

    /// Returns a stripe's entry, or `None` if its vault is not tracked here or the stripe is unknown.
    pub(crate) fn entry(&self, vault: VaultTag, stripe: &StripeId) -> Option<InventoryEntry> {
        let state = self.state.lock();
        state.tracked_vaults.binary_search(&vault).ok()?;
        // The class has the properties that the stripe shares with others, such as its scheme and holders.
        let class = state.vaults.get(&vault)?.stripes.get(prefix(stripe))?.class;
        let holder = |number: u16| state.sources.node_by_number[usize::from(number)];
        let shards = class.shards.iter().map(|shard| (holder(shard.node), shard.index.into())).collect();
        Some(InventoryEntry {
            list_state: class.list_state,
            scheme: class.scheme,
            has_enough_holders: class.has_enough_holders(),
            has_lost_shard: class.has_lost_shard,
            shards,
        })
    }

    /// Returns the nodes that hold shards of the tracked vaults.
    pub(crate) fn holders(&self) -> BTreeSet<NodeId> {
        let state = self.state.lock();
        let numbers: BTreeSet<u16> =
            state.tracked_inventories().flat_map(|(_, vault)| vault.stripes.holders()).collect();
        numbers.into_iter().filter_map(|number| state.sources.node(number)).collect()
    }

    /// Returns the nodes that are up but whose holdings are not current. The value is true if they have stopped
    /// answering.
    pub(crate) fn unreported_nodes(&self, view: &View) -> BTreeMap<NodeId, bool> {
        let state = self.state.lock();
        let up = state.sources.by_node.iter().filter(|(node, _)| view.is_up(node) && !state.tracked_vaults.is_empty());
        let unreported = up.filter(|(node, source)| !source.is_available(view, node));
        unreported.map(|(node, source)| (*node, source.is_unresponsive())).collect()
    }

    /// Returns the number of the last live set that was applied to all stripes of a vault.
    pub(crate) fn applied_live_set(&self, vault: VaultTag) -> u64 {
        self.state.lock().vaults.get(&vault).map_or(0, |vault| vault.applied_live_set)
    }

    /// Schedules a poll of all nodes. No count is exact until they have answered.
    pub(crate) fn poll_all(&self) {
        self.state.lock().sources.poll_all();
        self.poll_due.notify_one();
    }

    /// Schedules a poll of a node that has announced a change of its holdings.
    pub(crate) fn poll_node(&self, node: &NodeId) {
        self.state.lock().sources.record_announced_change(node);
        self.poll_due.notify_one();
    }

    /// Returns the nodes to poll now. Each is polled at least once in a `period`.
    pub(crate) fn nodes_due_for_poll(&self, view: &View, period: Duration) -> Vec<NodeId> {
        let state = &mut *self.state.lock();
        state.update_all_reported_at(view);
        if state.is_loaded && !state.tracked_vaults.is_empty() {
            state.sources.nodes_due_for_poll(view, period, Instant::now())
        } else {
            Vec::new()
        }
    }

    /// Starts a poll of a node. Returns `None` if the node is down, or no longer a source.
    pub(crate) fn begin_poll(&self, view: &View, node: &NodeId) -> Option<Poll> {
        self.state.lock().sources.begin_poll(view, node, Instant::now())
    }

    /// Ends a poll, with `None` if it has failed. Returns the number of consecutive failures.
    pub(crate) fn end_poll(&self, node: &NodeId, poll: &Poll, result: Option<PollResult>) -> u32 {
        let failures = self.state.lock().sources.end_poll(node, poll, result);
        self.progress.send_replace(());
        failures
    }

    /// Waits until every node that is up has answered or failed a poll, and all live sets are applied.
    pub(crate) async fn wait_until_settled(&self, view: impl Fn() -> Arc<View>) {
        let mut progress = self.progress.subscribe();
        let is_settled = |view: &View| {
            let state = self.state.lock();
            let is_live_set_applied = |vault: &VaultInventory| {
                vault.live_set.as_ref().is_none_or(|live_set| live_set.number() == vault.applied_live_set)
            };
            state.is_loaded
                && (state.tracked_vaults.is_empty() || state.sources.have_all_answered_or_failed(view))
                && state.tracked_inventories().all(|(_, vault)| is_live_set_applied(vault))
        };
        while !is_settled(&view()) && progress.changed().await.is_ok() {}
    }

    /// Splits the stripe ids from the prefix `first` on into ranges. Returns as many as fit into one call, each with
    /// the checksum of what `node` is known to hold of these `vaults`.
    pub(crate) fn range_checksums(&self, node: &NodeId, vaults: &[VaultTag], first: Prefix) -> wire::Ranges {
        let state = self.state.lock();
        let total_range_count = (state.tracked_stripe_count() / STRIPES_PER_RANGE).max(1);
        // The span is a range's width minus one, so that a single range can cover all prefixes.
        let span = u64::MAX / total_range_count as u64;
        let mut ranges = wire::Ranges { first, span, sums: vec![0; MAX_RANGES_PER_CALL] };
        // Drop the ranges that would lie beyond the last prefix.
        ranges.sums.truncate(range_bounds(&ranges).count());
        let last = range_bounds(&ranges).last().map_or(first, |(_, last)| last);

        let Some(source) = state.sources.number(node) else { return ranges };
        for &tag in vaults {
            let Some(vault) = state.vaults.get(&tag) else { continue };
            vault.stripes.for_each_shard_of(source, (first, last), &mut |prefix, scheme, index| {
                let range_index = span.checked_add(1).map_or(0, |width| (prefix - first) / width);
                let sum = &mut ranges.sums[range_index as usize];
                *sum = sum.wrapping_add(shard_checksum(tag, prefix, scheme, index));
            });
        }
        ranges
    }

    /// Applies the `holdings` that `node` has reported to this node, `me`. Within the `replaced` ranges, the report is
    /// exhaustive: `node` holds nothing else of the `vaults`.
    ///
    /// Returns whether a needed stripe has lost a shard. Returns `None` if `node` is not a source, or if some holdings
    /// were ignored because of `UNPROVEN_LIMIT`.
    pub(crate) fn apply_holdings(
        &self,
        (node, me): (&NodeId, &NodeId),
        mut holdings: Vec<Holding>,
        (vaults, replaced): (&[VaultTag], &[(Prefix, Prefix)]),
    ) -> Option<bool> {
        let state = &mut *self.state.lock();
        let source = state.sources.number(node)?;
        // `u16::MAX` stands for "this node is no source".
        let own_number = state.sources.number(me).unwrap_or(u16::MAX);
        state.add_implied_removals(source, &mut holdings, vaults, replaced);
        if !holdings.is_empty() {
            state.version += 1;
        }

        let may_add_stripes = state.unproven_count(Some(source)) < UNPROVEN_LIMIT;
        let mut has_accepted_all = true;
        let mut has_lost = false;
        for Holding { vault, prefix, shards } in
            holdings.iter().filter(|holding| state.tracked_vaults.contains(&holding.vault))
        {
            let Some(vault) = state.vaults.get_mut(vault) else { continue };
            let is_removal = shards.is_none();
            if may_add_stripes || is_removal || vault.stripes.list_state(*prefix).is_some() {
                has_lost |= vault.apply_holding(*prefix, (source, own_number), shards.as_ref());
            } else {
                has_accepted_all = false;
            }
        }
        // The shard may have moved to a node that has not announced that yet.
        if has_lost {
            state.sources.poll_all();
            self.poll_due.notify_one();
        }
        has_accepted_all.then_some(has_lost)
    }
}

#[cfg(test)]
mod tests;
