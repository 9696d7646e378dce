//! A cache of where each shard was last seen. With it, repair's periodic pass over all local stripes need not ask
//! peers about each one, and can tell which shards are on temporarily absent nodes.
//!
//! The cache learns holders in three ways: from asking peers about a stripe (an *assessment*), from the inventory, and
//! by assuming that a shard which nobody claims is on a home that is down.
//!
//! A cached stripe is assessed again only if it may have changed:
//!
//! - A holder has found its shard damaged, and has sent an alert.
//! - A holder reports a new *lineage*, which is an id of its store that changes whenever shards may have been lost.
//! - A holder has restarted, and may have lost files without noticing.
//! - A holder has been absent for longer than repair waits for it (the `grace_period` of this file).
//! - The periodic check for unreported changes has reached the stripe.

mod absence;
mod from_inventory;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::stripe::Scheme;
use smallvec::SmallVec;
use tokio::time::Instant;

pub(crate) use self::from_inventory::InventoryHolders;
use super::plan::StripeCondition;

/// Whether a holder's shards can be counted on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HolderStatus {
    /// It is up and still has its shards. It is absent once it goes down or restarts.
    Up,
    /// It has been absent since this time. It is `Up` again when it reports the same lineage, and `Lost` otherwise.
    AbsentSince(Instant),
    /// Its shards are lost, as after a change of disk.
    Lost,
    /// It was only assumed to hold shards while it was absent. It is up now, but has not reported its shards yet.
    AssumedAndBack,
}

/// A node with a particular disk. After a new lineage, the same node gets a new `Holder`.
#[derive(Debug)]
struct Holder {
    node: NodeId,
    /// The id of the node's store, which changes after a loss. Until the node has reported it, there are two markers:
    ///
    /// - `None`: the node is only assumed to hold shards.
    /// - Empty: only the inventory has named the node.
    lineage: Option<Bytes>,
    /// Since when the node had been up when it reported that lineage. Another time means that it was down in between.
    up_since: Instant,
    status: HolderStatus,
}

impl Holder {
    /// Returns whether it is absent, and has been for less than `grace_period`.
    fn is_within_grace(&self, grace_period: Duration, now: Instant) -> bool {
        matches!(self.status, HolderStatus::AbsentSince(since) if now.saturating_duration_since(since) < grace_period)
    }
}

/// A summary of a stripe's state, as far as it is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StripeSummary {
    /// Its health.
    pub(crate) condition: StripeCondition,
    /// Its first holder that is up, which is responsible for it.
    pub(crate) leader: NodeId,
    /// How many more shards it may lose and stay readable.
    pub(crate) spare_shards: usize,
}

/// A holder number that no `Holder` has. It means that no node which was asked has the shard, but an absent one may.
const HOLDER_UNKNOWN: u16 = u16::MAX;

/// A holder number that no `Holder` has. It means that the last holder no longer has the shard.
const SHARD_LOST: u16 = u16::MAX - 1;

/// A shard's index and the number of its last known holder. There are many of these, so it takes only four bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ShardSlot {
    holder: u16,
    index: u8,
    /// Whether the holder has restarted since it last reported the shard.
    is_stale: bool,
}

impl ShardSlot {
    fn new(holder: u16, index: usize) -> Self {
        // A scheme has at most 128 shards.
        Self { holder, index: index as u8, is_stale: false }
    }
}

/// A cached stripe. Its shards are in the order of its preference list.
#[derive(Debug)]
struct LocatedStripe {
    scheme: Scheme,
    /// Bytes of each of its shards.
    shard_len: u32,
    /// Whether all its shards were once accounted for, so that its upload is over.
    is_upload_over: bool,
    /// The number of the last holder that lost its shard, while some shard is [`SHARD_LOST`]. Otherwise
    /// [`HOLDER_UNKNOWN`]. It is kept so that the status can say whose shards are being rebuilt.
    last_lost_holder: u16,
    /// One slot for each shard. They are inline for most schemes, which saves a cache miss per stripe and pass.
    slots: SmallVec<[ShardSlot; 16]>,
}

impl LocatedStripe {
    /// Returns the number of the node that last held the first shard that is `SHARD_LOST` in `new_slots`, which replace
    /// this entry's slots.
    fn last_holder_of_lost_shard(&self, new_slots: &[ShardSlot]) -> Option<u16> {
        let lost_slot = new_slots.iter().find(|slot| slot.holder == SHARD_LOST)?;
        let holder = self.slots.iter().find(|slot| slot.index == lost_slot.index)?.holder;
        Some(if holder == SHARD_LOST { self.last_lost_holder } else { holder })
    }
}

/// The holders of each stripe that was assessed. It takes about 160 bytes per stripe.
#[derive(Debug, Default)]
pub struct LocationCache {
    /// A holder's number is its index here.
    holders: Vec<Holder>,
    /// Each node's current entry in `holders`.
    holder_numbers: BTreeMap<NodeId, u16>,
    /// Absent nodes whose shards are only assumed: see `assume_holder`.
    assumed: BTreeMap<NodeId, u16>,
    /// Sorted by id, which is the order in which a pass visits them.
    stripes: BTreeMap<StripeId, LocatedStripe>,
    /// For each stripe, the nodes whose shards may differ from the cached ones.
    rechecks: BTreeMap<StripeId, BTreeSet<NodeId>>,
    /// The nodes that have recently lost their shards, or are permanently gone.
    pub(super) nodes_with_recent_loss: BTreeSet<NodeId>,
}

impl LocationCache {
    /// Returns how many stripes are cached.
    #[must_use]
    pub(crate) fn len(&self) -> usize {
        self.stripes.len()
    }

    /// Updates the holders from the nodes that are `up` (and since when), and those that are permanently gone.
    /// Returns the nodes that have come back. They count as absent until they report their lineage.
    pub fn apply_view(
        &mut self,
        up: &BTreeMap<NodeId, Instant>,
        is_gone: impl Fn(&NodeId) -> bool,
        now: Instant,
    ) -> Vec<NodeId> {
        let mut returned_nodes = Vec::new();
        // Update the known holders. One that has been up without a break stays as it is.
        for number in self.holder_numbers.values() {
            let holder = &mut self.holders[usize::from(*number)];
            if is_gone(&holder.node) {
                if holder.status != HolderStatus::Lost {
                    self.nodes_with_recent_loss.insert(holder.node);
                }
                holder.status = HolderStatus::Lost;
                continue;
            }
            match holder.status {
                HolderStatus::Up if up.get(&holder.node) == Some(&holder.up_since) => continue,
                HolderStatus::Up => holder.status = HolderStatus::AbsentSince(now),
                HolderStatus::AbsentSince(_) | HolderStatus::Lost | HolderStatus::AssumedAndBack => {}
            }
            if up.contains_key(&holder.node) {
                returned_nodes.push(holder.node);
            }
        }

        // Update the assumed holders. An assumption lasts only while its node is absent.
        let holders = &mut self.holders;
        self.assumed.retain(|node, number| {
            let status = &mut holders[usize::from(*number)].status;
            if is_gone(node) {
                *status = HolderStatus::Lost;
            } else if up.contains_key(node) {
                *status = HolderStatus::AssumedAndBack;
            }
            matches!(status, HolderStatus::AbsentSince(_))
        });
        returned_nodes
    }

    /// Records that a node has restarted. It counts as absent until it reports its lineage again, and so does each of
    /// its shards until the node reports that shard again.
    pub(crate) fn record_restart(&mut self, node: &NodeId, now: Instant) {
        let Some(number) = self.holder_numbers.get(node).copied() else { return };
        let holder = &mut self.holders[usize::from(number)];
        if holder.status == HolderStatus::Up {
            holder.status = HolderStatus::AbsentSince(now);
        }
        let slots = self.stripes.values_mut().flat_map(|cached| cached.slots.iter_mut());
        for slot in slots.filter(|slot| slot.holder == number) {
            slot.is_stale = true;
        }
    }

    /// Returns the lineage that a node reported last.
    #[must_use]
    pub(crate) fn lineage(&self, node: &NodeId) -> Option<&Bytes> {
        self.holders[usize::from(*self.holder_numbers.get(node)?)].lineage.as_ref()
    }

    /// Records the lineage that a node has reported, and counts the node as up. If the lineage has changed, the node's
    /// cached shards count as lost, and the result is true. It is also true in the rare case that the cache has run out
    /// of holder numbers and was cleared.
    pub fn record_lineage(&mut self, node: NodeId, up_since: Instant, lineage: &Bytes) -> bool {
        let existing_number = self.holder_numbers.get(&node).copied();
        // A node that is known only from the inventory, which may be out of date, is treated as restarted.
        if let Some(number) = existing_number
            && !self.has_reported_lineage(&node)
        {
            self.record_restart(&node, up_since);
            self.holders[usize::from(number)].lineage = Some(lineage.clone());
        }
        if let Some(holder) = existing_number.map(|number| &mut self.holders[usize::from(number)]) {
            if holder.lineage.as_ref() == Some(lineage) {
                holder.up_since = up_since;
                holder.status = HolderStatus::Up;
                return false;
            }
            holder.status = HolderStatus::Lost;
            self.nodes_with_recent_loss.insert(node);
        }

        // The node is new, or has a new lineage. Either way it gets a new `Holder`.
        let lineage = Some(lineage.clone());
        let Some(number) = self.add_holder(Holder { node, lineage, up_since, status: HolderStatus::Up }) else {
            return true;
        };
        self.holder_numbers.insert(node, number);
        existing_number.is_some()
    }

    /// Numbers a new holder. After 65,534 the numbers run out, and everything is forgotten and asked again.
    fn add_holder(&mut self, holder: Holder) -> Option<u16> {
        let number = u16::try_from(self.holders.len()).ok().filter(|number| *number < SHARD_LOST);
        match number {
            Some(_) => self.holders.push(holder),
            None => *self = Self::default(),
        }
        number
    }

    /// Caches the `holders` of a stripe with shards of `shard_len` bytes, each as its node and shard index. `position`
    /// gives a node's position in the preference list. A shard without a holder stays with its previous one, unless
    /// that node is lost or has `answered` without claiming it.
    pub fn record_assessment(
        &mut self,
        stripe: StripeId,
        (scheme, shard_len): (Scheme, u32),
        holders: &[(NodeId, usize)],
        answered: &BTreeSet<NodeId>,
        position: impl Fn(&NodeId) -> usize,
    ) {
        let previous = self.stripes.remove(&stripe);
        let slot_for = |index: usize| {
            let holder = holders.iter().find(|(_, held)| *held == index);
            match holder.and_then(|(node, _)| self.holder_numbers.get(node)) {
                Some(number) => ShardSlot::new(*number, index),
                None => self.slot_of_unclaimed_shard(index, previous.as_ref(), answered),
            }
        };
        let mut slots: SmallVec<[ShardSlot; 16]> = (0..scheme.n()).map(slot_for).collect();
        slots.sort_by_key(|slot| self.holder_at(slot).map_or(usize::MAX, |holder| position(&holder.node)));

        let last_lost_holder =
            previous.as_ref().and_then(|previous| previous.last_holder_of_lost_shard(&slots)).unwrap_or(HOLDER_UNKNOWN);
        let is_upload_over = previous.is_some_and(|previous| previous.is_upload_over);
        self.stripes.insert(stripe, LocatedStripe { scheme, shard_len, is_upload_over, last_lost_holder, slots });
        self.rechecks.remove(&stripe);
    }

    /// Returns the new slot of a shard that no node has claimed in an assessment, given the stripe's `previous` entry
    /// and the nodes that have `answered`.
    fn slot_of_unclaimed_shard(
        &self,
        index: usize,
        previous: Option<&LocatedStripe>,
        answered: &BTreeSet<NodeId>,
    ) -> ShardSlot {
        let previous_slot =
            previous.and_then(|previous| previous.slots.iter().find(|slot| usize::from(slot.index) == index));
        let Some(previous_slot) = previous_slot else { return ShardSlot::new(HOLDER_UNKNOWN, index) };
        match self.holder_at(previous_slot) {
            Some(holder) if holder.status == HolderStatus::Lost => ShardSlot::new(SHARD_LOST, index),
            // The holder was only assumed, and the assumption is made anew after each assessment.
            Some(holder) if holder.lineage.is_none() => ShardSlot::new(HOLDER_UNKNOWN, index),
            Some(holder) if answered.contains(&holder.node) => ShardSlot::new(SHARD_LOST, index),
            _ => *previous_slot,
        }
    }

    /// Returns a stripe's indices whose last holder is unknown.
    pub(crate) fn unknown_indices(&self, stripe: &StripeId) -> impl Iterator<Item = usize> {
        let slots = self.stripes.get(stripe).into_iter().flat_map(|cached| cached.slots.iter());
        slots.filter(|slot| slot.holder == HOLDER_UNKNOWN).map(|slot| usize::from(slot.index))
    }

    /// Returns whether a node has reported its lineage since this one started.
    #[must_use]
    pub(crate) fn has_reported_lineage(&self, node: &NodeId) -> bool {
        self.lineage(node).is_some_and(|lineage| !lineage.is_empty())
    }

    /// Assumes that an unclaimed shard is on its home `node`, which went down at the time `since` and has never
    /// reported. The assumption holds until the node returns and answers. Without it, a restart of this node would
    /// forget the shards on absent nodes.
    pub(crate) fn assume_holder(&mut self, stripe: &StripeId, index: usize, node: NodeId, since: Instant) {
        let existing_number = self.assumed.get(&node).copied();
        let holder = || Holder { node, lineage: None, up_since: since, status: HolderStatus::AbsentSince(since) };
        let Some(number) = existing_number.or_else(|| self.add_holder(holder())) else { return };
        self.assumed.insert(node, number);
        let slots = self.stripes.get_mut(stripe).into_iter().flat_map(|cached| cached.slots.iter_mut());
        for slot in slots.filter(|slot| usize::from(slot.index) == index) {
            slot.holder = number;
        }
    }

    /// Records that a stripe has lost some shard. If the cache cannot tell which, all shards without a known holder
    /// count as lost, so that repair does not wait for absent nodes.
    pub(crate) fn record_loss(&mut self, stripe: &StripeId) {
        let Some(cached) = self.stripes.get_mut(stripe) else { return };
        if !cached.slots.iter().any(|slot| slot.holder == SHARD_LOST) {
            for slot in cached.slots.iter_mut().filter(|slot| slot.holder == HOLDER_UNKNOWN) {
                slot.holder = SHARD_LOST;
            }
        }
    }

    /// Marks nodes to be asked again, because their shards of the stripe may have changed.
    pub(crate) fn mark_for_recheck(&mut self, stripe: StripeId, nodes: impl IntoIterator<Item = NodeId>) {
        let mut nodes = nodes.into_iter().peekable();
        if nodes.peek().is_some() && self.stripes.contains_key(&stripe) {
            self.rechecks.entry(stripe).or_default().extend(nodes);
        }
    }

    /// Returns whether any stripe has nodes that must be asked again.
    pub(super) fn has_rechecks(&self) -> bool {
        !self.rechecks.is_empty()
    }

    /// Returns the nodes to ask before a stripe's entry can be trusted again, or `None` if it has no entry. They
    /// include holders that have lost data, since those may still have this shard.
    #[must_use]
    pub(crate) fn nodes_to_recheck(&self, stripe: &StripeId) -> Option<BTreeSet<NodeId>> {
        let marked_nodes = || self.rechecks.get(stripe).into_iter().flatten().copied();
        self.stripes.contains_key(stripe).then(|| marked_nodes().chain(self.holders_to_ask_again(stripe)).collect())
    }

    /// Returns the holders of a stripe that have lost data, restarted or returned, and have not been asked about it
    /// since.
    pub(crate) fn holders_to_ask_again(&self, stripe: &StripeId) -> impl Iterator<Item = NodeId> {
        let unreported = self.slots_of(stripe).filter(|(slot, holder)| match holder.status {
            HolderStatus::Lost | HolderStatus::AssumedAndBack => true,
            HolderStatus::Up => slot.is_stale,
            HolderStatus::AbsentSince(_) => false,
        });
        unreported.map(|(_, holder)| holder.node)
    }

    /// Notes that all shards of a stripe were accounted for, so its upload is over.
    pub(crate) fn mark_upload_over(&mut self, stripe: &StripeId) {
        self.stripes.entry(*stripe).and_modify(|cached| cached.is_upload_over = true);
    }

    /// Returns whether `mark_upload_over` was called for this stripe.
    #[must_use]
    pub(crate) fn is_upload_over(&self, stripe: &StripeId) -> bool {
        self.stripes.get(stripe).is_some_and(|cached| cached.is_upload_over)
    }

    /// Returns the holders of a stripe that went down or restarted, and have not reported their shard since.
    pub(crate) fn absent_holders(&self, stripe: &StripeId) -> impl Iterator<Item = NodeId> {
        let away = self.slots_of(stripe).filter(|(slot, holder)| match holder.status {
            HolderStatus::AbsentSince(_) => true,
            HolderStatus::Up => slot.is_stale,
            HolderStatus::Lost | HolderStatus::AssumedAndBack => false,
        });
        away.map(|(_, holder)| holder.node)
    }

    /// Returns how many shards of a stripe are known to be lost.
    #[must_use]
    pub(crate) fn lost_count(&self, stripe: &StripeId) -> usize {
        self.stripes
            .get(stripe)
            .map_or(0, |cached| cached.slots.iter().filter(|slot| slot.holder == SHARD_LOST).count())
    }

    /// Forgets the stripes that `keep` rejects.
    pub(crate) fn retain(&mut self, keep: impl Fn(&StripeId) -> bool) {
        self.stripes.retain(|stripe, _| keep(stripe));
        self.rechecks.retain(|stripe, _| keep(stripe));
    }

    /// Returns whether a stripe is cached.
    #[must_use]
    pub(crate) fn contains(&self, stripe: &StripeId) -> bool {
        self.stripes.contains_key(stripe)
    }

    /// Returns a stripe's scheme, if the stripe is cached.
    #[must_use]
    pub(crate) fn scheme(&self, stripe: &StripeId) -> Option<Scheme> {
        self.stripes.get(stripe).map(|cached| cached.scheme)
    }

    fn holders_of(&self, stripe: &StripeId) -> impl Iterator<Item = (usize, &Holder)> {
        self.slots_of(stripe).map(|(slot, holder)| (usize::from(slot.index), holder))
    }

    fn slots_of(&self, stripe: &StripeId) -> impl Iterator<Item = (&ShardSlot, &Holder)> {
        let slots = self.stripes.get(stripe).into_iter().flat_map(|cached| cached.slots.iter());
        slots.filter_map(|slot| Some((slot, self.holder_at(slot)?)))
    }

    /// Returns `None` if the shard has no known holder.
    fn holder_at(&self, slot: &ShardSlot) -> Option<&Holder> {
        self.holders.get(usize::from(slot.holder))
    }

    /// Returns whether a node is cached as a holder of a stripe.
    #[must_use]
    pub(crate) fn holds(&self, node: &NodeId, stripe: &StripeId) -> bool {
        self.holders_of(stripe).any(|(_, holder)| holder.node == *node)
    }

    /// Returns a stripe's indices on nodes that are up, with those nodes.
    pub(crate) fn reachable(&self, stripe: &StripeId) -> impl Iterator<Item = (usize, NodeId)> {
        let reachable =
            self.slots_of(stripe).filter(|(slot, holder)| holder.status == HolderStatus::Up && !slot.is_stale);
        reachable.map(|(slot, holder)| (usize::from(slot.index), holder.node))
    }

    /// Returns whether the last holder of some index is unknown, so that an absent node may have it.
    #[must_use]
    pub(crate) fn has_unknown_holder(&self, stripe: &StripeId) -> bool {
        !self.stripes.contains_key(stripe) || self.unknown_indices(stripe).next().is_some()
    }

    /// Summarises a stripe from the cache. Returns `None` if it has to be assessed: it is not cached, some node is
    /// marked for a recheck, or it needs repair.
    #[must_use]
    pub fn summarize(&self, stripe: &StripeId, grace_period: Duration, now: Instant) -> Option<StripeSummary> {
        let cached = self.stripes.get(stripe).filter(|_| !self.rechecks.contains_key(stripe))?;
        // Every pass calls this for every stripe, so it does only one lookup.
        let mut leader = None;
        let mut reachable = 0;
        let mut within_grace = 0;
        for (slot, holder) in cached.slots.iter().filter_map(|slot| Some((slot, self.holder_at(slot)?))) {
            if holder.status == HolderStatus::Up && !slot.is_stale {
                leader.get_or_insert(holder.node);
                reachable += 1;
            } else if holder.is_within_grace(grace_period, now) {
                within_grace += 1;
            }
        }
        // The cache has one shard for each holder, so all reachable shards are on separate nodes.
        let on_separate_nodes = reachable;
        let was_ever_readable = true;
        let condition =
            StripeCondition::classify(cached.scheme, reachable, on_separate_nodes, within_grace, was_ever_readable);
        condition.needs_no_repair().then_some(StripeSummary {
            condition,
            leader: leader?,
            spare_shards: reachable.saturating_sub(cached.scheme.k()),
        })
    }
}

#[cfg(test)]
mod tests;
