//! Fills repair's cache of shard locations from the inventory, so that no node has to be asked for them.
//!
//! The cache refers to each holder by a number. A `ShardSlot` pairs a shard's index with such a number. A shard without
//! a holder has `HOLDER_UNKNOWN` if an absent node may have it, and otherwise `SHARD_LOST`. Repair counts on the
//! holders that are `Up`, and waits for the absent ones.

use std::time::Duration;

use bytes::Bytes;
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::stripe::Scheme;
use smallvec::SmallVec;
use tokio::time::Instant;

use super::{HOLDER_UNKNOWN, Holder, HolderStatus, LocatedStripe, LocationCache, SHARD_LOST, ShardSlot};
use crate::repair::policy::plan::leader_rank;

/// A stripe's holders according to the inventory, with at most one holder for each shard.
pub(crate) struct InventoryHolders {
    /// The shards that have a holder.
    slots: SmallVec<[ShardSlot; 16]>,
    /// How many are up.
    pub(crate) reachable: usize,
    /// When each of the absent ones went down.
    absent_since: SmallVec<[Instant; 4]>,
}

impl InventoryHolders {
    /// Returns the start of each absence that has lasted for less than `grace_period`.
    pub(crate) fn within_grace(&self, grace_period: Duration, now: Instant) -> impl Iterator<Item = Instant> {
        self.absent_since.iter().copied().filter(move |since| now.saturating_duration_since(*since) < grace_period)
    }

    /// Adds a slot, unless its shard already has a holder or its holder already has a shard. Returns whether it did.
    fn try_add(&mut self, slot: ShardSlot) -> bool {
        let is_new = self.slots.iter().all(|existing| existing.index != slot.index && existing.holder != slot.holder);
        if is_new {
            self.slots.push(slot);
        }
        is_new
    }
}

impl LocationCache {
    /// Gives a number to a node that the inventory may name, unless it has one.
    ///
    /// The node counts as absent until it answers and reports the id of its store, its `lineage`. So repair neither
    /// counts on its shards nor rebuilds them at once. `absent_since` gives the time from which repair waits.
    pub(crate) fn register(&mut self, node: NodeId, absent_since: impl FnOnce() -> Instant) {
        if self.holder_numbers.contains_key(&node) {
            return;
        }
        let absent_since = absent_since();
        // An empty lineage marks a node that only the inventory has named. `None` would mark an assumed holder.
        let not_yet_reported = Some(Bytes::new());
        // `up_since` is only a placeholder until the node reports.
        let holder = Holder {
            node,
            lineage: not_yet_reported,
            up_since: absent_since,
            status: HolderStatus::AbsentSince(absent_since),
        };
        if let Some(number) = self.add_holder(holder) {
            self.holder_numbers.insert(node, number);
        }
    }

    /// Returns whether a node is up, and still has its shards.
    pub(crate) fn is_reachable(&self, node: &NodeId) -> bool {
        self.holder_numbers
            .get(node)
            .is_some_and(|number| self.holders[usize::from(*number)].status == HolderStatus::Up)
    }

    /// Picks one holder for each of a stripe's `shards`, preferring those that are up, and each holder at most once.
    /// The shards are given as node and index, in preference order.
    pub(crate) fn pick_holders(&self, shards: &[(NodeId, usize)]) -> InventoryHolders {
        let mut picked = InventoryHolders { slots: SmallVec::new(), reachable: 0, absent_since: SmallVec::new() };
        let mut absent = SmallVec::<[(ShardSlot, Instant); 4]>::new();
        for (node, index) in shards {
            let Some(number) = self.holder_numbers.get(node) else { continue };
            let slot = ShardSlot::new(*number, *index);
            match self.holders[usize::from(*number)].status {
                HolderStatus::Up if picked.try_add(slot) => picked.reachable += 1,
                HolderStatus::AbsentSince(since) => absent.push((slot, since)),
                HolderStatus::Up | HolderStatus::Lost | HolderStatus::AssumedAndBack => {}
            }
        }
        // Of two absent holders of the same shard, repair waits for the one that went down last.
        absent.sort_by_key(|(_, since)| std::cmp::Reverse(*since));
        for (slot, since) in absent {
            if picked.try_add(slot) {
                picked.absent_since.push(since);
            }
        }
        picked
    }

    /// Caches a stripe with shards of `shard_len` bytes, and with the holders that `pick_holders` has chosen.
    /// `possibly_absent_count` of its missing shards may be on absent nodes that have not reported them; the others are
    /// lost.
    pub(crate) fn insert_from_inventory(
        &mut self,
        stripe: StripeId,
        scheme: Scheme,
        shard_len: u32,
        picked: InventoryHolders,
        possibly_absent_count: usize,
        preference_list: &[NodeId],
    ) {
        let mut slots = picked.slots;
        // The slots are kept in preference order, so that the first reachable holder is the one that leads a repair.
        slots.sort_by_key(|slot| self.holder_at(slot).map(|holder| leader_rank(preference_list, &holder.node)));
        let missing_indices: Vec<_> =
            (0..scheme.n()).filter(|index| slots.iter().all(|slot| usize::from(slot.index) != *index)).collect();
        // Only the number of shards that may be on absent nodes is known, so the first indices stand for them.
        for (position, index) in missing_indices.into_iter().enumerate() {
            let holder = if position < possibly_absent_count { HOLDER_UNKNOWN } else { SHARD_LOST };
            slots.push(ShardSlot::new(holder, index));
        }
        // The new entry has no history, so it has no `rechecks` and no `last_lost_holder`.
        self.rechecks.remove(&stripe);
        self.stripes.insert(
            stripe,
            LocatedStripe { scheme, shard_len, is_upload_over: false, last_lost_holder: HOLDER_UNKNOWN, slots },
        );
    }

    /// Removes a stripe from the cache.
    pub(crate) fn remove(&mut self, stripe: &StripeId) {
        self.stripes.remove(stripe);
        self.rechecks.remove(stripe);
    }
}
