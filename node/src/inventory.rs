//! The inventory: for each vault, the stripes whose upload ("put") was acknowledged, and the nodes that hold their
//! shards.
//!
//! A vault's head replicas keep it, so that a stripe is missed even if all its holders are gone. A stripe is *listed*
//! once its put is known to have been acknowledged. A vault is *counted* here if this node tracks its holders. For that
//! it *polls* the nodes, its *sources*, for their *holdings*: the live shards that they store. Repair and the verdict
//! read the result.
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
pub(crate) use self::completeness::replicated;
use self::file::{FileEntry, InventoryFile};
use self::holdings::{Holding, MAX_RANGES_PER_CALL, MAX_VAULTS_PER_CALL, bounds, shard_checksum};
use self::local_source::LocalSource;
use self::report::CachedCounts;
use self::sources::{Poll, PollResult, Sources};
use self::stripes::{ListState, Prefix, prefix};
use self::vault::VaultInventory;
use crate::membership::View;
use crate::store::VaultTag;

/// The maximum number of stripes that rest on one party's claim: those that are listed without a holder, and for each
/// node those that only it has reported. It bounds the cost of a lie. Real stripes are listed and held, and unlimited.
const UNPROVEN_LIMIT: usize = 1 << 20;

/// The maximum number of rows that are read or changed while the lock is held.
const ROWS_PER_LOCK: usize = 4096;

/// The target number of stripes in a compared range. One change resends its whole range, and each range costs 8 bytes.
const STRIPES_PER_RANGE: usize = 128;

/// An acknowledged stripe, as it is added to the list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EnrolledStripe {
    pub(crate) stripe: StripeId,
    /// It is needed until a later live set does not list it.
    pub(crate) live_set: u64,
    /// Bytes of its data; 0 if that is not known.
    pub(crate) bytes: u32,
}

impl EnrolledStripe {
    /// Decodes the stripes of a call.
    pub(crate) fn read(all: &[wire::Enrolled]) -> Result<Vec<Self>, DecodeError> {
        if all.len() > wire::ENROLL_LIMIT {
            return Err(DecodeError::Invalid { field: "stripes", why: "more than their limit" });
        }
        let read = |it: &wire::Enrolled| {
            Ok(Self { stripe: wire::id("stripe", &it.stripe)?, live_set: it.live_set, bytes: it.bytes })
        };
        all.iter().map(read).collect()
    }

    pub(crate) fn to_wire(self) -> wire::Enrolled {
        let stripe = Bytes::copy_from_slice(self.stripe.as_bytes());
        wire::Enrolled { stripe, live_set: self.live_set, bytes: self.bytes, spare: None }
    }
}

/// The inventory's entry for one stripe.
pub(crate) struct InventoryEntry {
    /// Whether the stripe is listed, only reported by holders, or pruned.
    pub(crate) need: ListState,
    pub(crate) scheme: Option<Scheme>,
    /// Enough nodes hold it that its put must have been acknowledged, if its writer was still running.
    pub(crate) is_placed: bool,
    /// A shard is known to be gone.
    pub(crate) has_lost: bool,
    /// Each live shard's holder and index.
    pub(crate) shards: SmallVec<[(NodeId, usize); 12]>,
}

#[derive(Default)]
struct InventoryState {
    vaults: BTreeMap<VaultTag, VaultInventory>,
    /// The vaults whose holders are tracked, sorted.
    counted: Vec<VaultTag>,
    /// The vaults whose live set or sources have changed since `revise` last ran for them.
    unrevised: BTreeSet<VaultTag>,
    sources: Sources,
    /// The evidence on whether the list is complete.
    assurance: Completeness,
    /// No holder knows an acknowledged stripe that is not listed here.
    is_whole: bool,
    is_loaded: bool,
    /// The entries that have yet to be appended to the inventory file.
    unwritten: Vec<FileEntry>,
    /// The number of entries in that file that are no longer needed.
    outdated: u64,
    /// Counts the changes of the stripes.
    version: u64,
    /// The `version` at which the holders were last saved.
    saved: u64,
    /// The last time at which all nodes that were up had reported their holdings.
    complete: Option<Instant>,
    cached: CachedCounts,
    /// For each vault, the replica that is sending most of its list, and when it last sent a part.
    fillers: BTreeMap<VaultTag, (NodeId, Instant)>,
}

impl InventoryState {
    /// Returns how many stripes rest only on the claim of the source with this number, or for `None` have no holder.
    fn unproven(&self, witness: Option<u16>) -> usize {
        self.vaults.values().map(|vault| vault.stripes.unproven(witness)).sum()
    }

    fn counted(&self) -> impl Iterator<Item = (VaultTag, &VaultInventory)> {
        self.counted.iter().filter_map(|tag| Some((*tag, self.vaults.get(tag)?)))
    }

    fn len(&self) -> usize {
        self.counted().map(|(_, vault)| vault.stripes.len()).sum()
    }
}

/// The inventory of the vaults whose heads this node replicates.
pub(crate) struct Inventory {
    state: Mutex<InventoryState>,
    /// Lock order: this before `state`.
    file: std::sync::Mutex<InventoryFile>,
    folder: PathBuf,
    pub(crate) own: LocalSource,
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
            own: LocalSource::new(run),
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

    /// Updates the members, the `vaults` to count, and each vault's live set. Returns whether the set of counted vaults
    /// has changed.
    pub(crate) fn update(
        &self,
        view: &View,
        vaults: &[VaultId],
        live_sets: Vec<(VaultTag, Option<Arc<LiveSet>>)>,
    ) -> bool {
        let state = &mut *self.state.lock();
        let counted: BTreeSet<VaultTag> = vaults.iter().take(MAX_VAULTS_PER_CALL).map(VaultTag::from).collect();
        let has_lost_sources = state.sources.follow(view);
        state.unrevised.extend(state.counted.iter().filter(|tag| has_lost_sources || !counted.contains(tag)));
        for tag in &counted {
            state.vaults.entry(*tag).or_default();
        }
        for (tag, live_set) in live_sets {
            let Some(vault) = state.vaults.get_mut(&tag) else { continue };
            // An ended vault gets a new, empty live set each time.
            let is_same = |(one, other): (&Arc<_>, &Arc<LiveSet>)| Arc::ptr_eq(one, other) || one == other;
            if !vault.live_set.as_ref().zip(live_set.as_ref()).map_or(vault.live_set == live_set, is_same) {
                vault.live_set = live_set;
                state.unrevised.insert(tag);
            }
        }
        let is_new = !state.counted.iter().eq(&counted);
        if is_new {
            state.counted = counted.into_iter().collect();
            state.sources.poll_all();
        }
        if !state.unrevised.is_empty() {
            self.maintenance_due.notify_one();
        }
        state.is_whole = state.is_loaded && state.assurance.follow(view, Instant::now());
        is_new
    }

    /// Takes the vaults to which `revise` must apply a new live set, or the removal of a source.
    pub(crate) fn take_unrevised(&self) -> BTreeSet<VaultTag> {
        std::mem::take(&mut self.state.lock().unrevised)
    }

    /// Returns the vaults whose holders are tracked, sorted.
    pub(crate) fn counted(&self) -> Vec<VaultTag> {
        self.state.lock().counted.clone()
    }

    /// Returns a number that changes with every change of a stripe or its holders.
    pub(crate) fn version(&self) -> u64 {
        self.state.lock().version
    }

    /// Returns a stripe's entry, or `None` if its vault is not counted here or no node has reported the stripe.
    pub(crate) fn entry(&self, vault: VaultTag, stripe: &StripeId) -> Option<InventoryEntry> {
        let state = self.state.lock();
        state.counted.binary_search(&vault).ok()?;
        let class = state.vaults.get(&vault)?.stripes.get(prefix(stripe))?.class;
        let holder = |number: u16| state.sources.numbered[usize::from(number)];
        let shards = class.shards.iter().map(|shard| (holder(shard.node), shard.index.into())).collect();
        Some(InventoryEntry {
            need: class.need,
            scheme: class.scheme,
            is_placed: class.is_placed(),
            has_lost: class.has_lost,
            shards,
        })
    }

    /// Returns the nodes that hold shards of the counted vaults.
    pub(crate) fn holders(&self) -> BTreeSet<NodeId> {
        let state = self.state.lock();
        let numbers: BTreeSet<u16> = state.counted().flat_map(|(_, vault)| vault.stripes.holders()).collect();
        numbers.into_iter().filter_map(|number| state.sources.node(number)).collect()
    }

    /// Returns the nodes that are up but whose holdings are not current. The value is true if they have stopped
    /// answering.
    pub(crate) fn unreported(&self, view: &View) -> BTreeMap<NodeId, bool> {
        let state = self.state.lock();
        let up = state.sources.current.iter().filter(|(node, _)| view.is_up(node) && !state.counted.is_empty());
        let unheard = up.filter(|(node, source)| !source.is_counted(view, node));
        unheard.map(|(node, source)| (*node, source.is_unresponsive())).collect()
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
        self.state.lock().sources.note_change(node);
        self.poll_due.notify_one();
    }

    /// Returns the nodes to poll now. Each is polled at least once in a `period`.
    pub(crate) fn due(&self, view: &View, period: Duration) -> Vec<NodeId> {
        let state = &mut *self.state.lock();
        state.note_complete(view);
        if state.is_loaded && !state.counted.is_empty() {
            state.sources.due(view, period, Instant::now())
        } else {
            Vec::new()
        }
    }

    /// Starts a poll of a node. Returns `None` if the node is down, or no longer a source.
    pub(crate) fn begin_poll(&self, view: &View, node: &NodeId) -> Option<Poll> {
        self.state.lock().sources.begin(view, node, Instant::now())
    }

    /// Ends a poll, with `None` if it has failed. Returns the number of consecutive failures.
    pub(crate) fn end_poll(&self, node: &NodeId, question: &Poll, answered: Option<PollResult>) -> u32 {
        let failures = self.state.lock().sources.end(node, question, answered);
        self.progress.send_replace(());
        failures
    }

    /// Waits until every node that is up has answered or failed a poll, and all live sets are applied.
    pub(crate) async fn settled(&self, view: impl Fn() -> Arc<View>) {
        let mut progress = self.progress.subscribe();
        let is_settled = |view: &View| {
            let state = self.state.lock();
            let is_swept = |(_, it): (_, &VaultInventory)| {
                it.live_set.as_ref().is_none_or(|live_set| live_set.number() == it.applied_live_set)
            };
            state.is_loaded
                && (state.counted.is_empty() || state.sources.is_settled(view))
                && state.counted().all(is_swept)
        };
        while !is_settled(&view()) && progress.changed().await.is_ok() {}
    }

    /// Splits the stripe ids from the prefix `first` on into ranges. Returns as many as fit into one call, each with
    /// the checksum of what `node` is known to hold of these `vaults`.
    pub(crate) fn ranges(&self, node: &NodeId, vaults: &[VaultTag], first: Prefix) -> wire::Ranges {
        let state = self.state.lock();
        let span = u64::MAX / (state.len() / STRIPES_PER_RANGE).max(1) as u64;
        let mut ranges = wire::Ranges { first, span, sums: vec![0; MAX_RANGES_PER_CALL] };
        let (count, last) = bounds(&ranges).fold((0, first), |(count, _), (_, last)| (count + 1, last));
        ranges.sums.truncate(count);
        let vaults = vaults.iter().filter_map(|tag| Some((*tag, state.vaults.get(tag)?, state.sources.number(node)?)));
        for (tag, vault, node) in vaults {
            vault.stripes.held_by(node, (first, last), &mut |prefix, scheme, index| {
                // A span of `u64::MAX` means that there is only one range.
                let sum = &mut ranges.sums[span.checked_add(1).map_or(0, |width| (prefix - first) / width) as usize];
                *sum = sum.wrapping_add(shard_checksum(tag, prefix, scheme, index));
            });
        }
        ranges
    }

    /// Applies the `holdings` that a node has reported. Within the `replaced` ranges, it holds nothing else of the
    /// `vaults`.
    ///
    /// Returns whether a needed stripe has lost a shard, or `None` if some holdings exceeded `UNPROVEN_LIMIT`.
    pub(crate) fn apply_holdings(
        &self,
        (node, me): (&NodeId, &NodeId),
        mut holdings: Vec<Holding>,
        (vaults, replaced): (&[VaultTag], &[(Prefix, Prefix)]),
    ) -> Option<bool> {
        let state = &mut *self.state.lock();
        let node = state.sources.number(node)?;
        // `u16::MAX` stands for "this node is no source".
        let me = state.sources.number(me).unwrap_or(u16::MAX);
        let reported: BTreeSet<_> =
            holdings.iter().filter(|_| !replaced.is_empty()).map(|it| (it.vault, it.prefix)).collect();
        for (vault, stripes) in vaults.iter().filter_map(|tag| Some((*tag, &state.vaults.get(tag)?.stripes))) {
            for range in replaced {
                stripes.held_by(node, *range, &mut |prefix, _, _| {
                    if !reported.contains(&(vault, prefix)) {
                        holdings.push(Holding { vault, prefix, shards: None });
                    }
                });
            }
        }
        state.version += u64::from(!holdings.is_empty());
        let has_room = state.unproven(Some(node)) < UNPROVEN_LIMIT;
        let mut has_accepted_all = true;
        let mut has_lost = false;
        for Holding { vault, prefix, shards } in holdings.iter().filter(|it| state.counted.contains(&it.vault)) {
            let Some(vault) = state.vaults.get_mut(vault) else { continue };
            if has_room || shards.is_none() || vault.stripes.need(*prefix).is_some() {
                has_lost |= vault.apply_holding(*prefix, (node, me), shards.as_ref());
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
