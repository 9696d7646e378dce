//! Fills repair's cache of shard locations from the inventory, so that no node has to be asked for them.
//!
//! The cache refers to each holder by a number. A `ShardSlot` pairs a shard's index with such a number, or with
//! `UNKNOWN` (an absent node may have the shard) or `GONE` (it is lost).

use std::time::Duration;

use bytes::Bytes;
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::stripe::Scheme;
use smallvec::SmallVec;
use tokio::time::Instant;

use super::{GONE, Holder, HolderStatus, LocatedStripe, LocationCache, ShardSlot, UNKNOWN};
use crate::repair::policy::plan::leader_rank;

/// A stripe's holders according to the inventory, with at most one holder for each shard.
pub(crate) struct InventoryHolders {
    /// The shards that have a holder.
    slots: SmallVec<[ShardSlot; 16]>,
    /// How many are up.
    pub(crate) reachable: usize,
    /// When each of the absent ones went down.
    away: SmallVec<[Instant; 4]>,
}

impl InventoryHolders {
    /// Returns when each holder went down that has been absent for less than `grace_period`.
    pub(crate) fn within_grace(&self, grace_period: Duration, now: Instant) -> impl Iterator<Item = Instant> {
        self.away.iter().copied().filter(move |since| now.saturating_duration_since(*since) < grace_period)
    }
}

impl LocationCache {
    /// Gives a number to a node that the inventory may name. It counts as absent `since` then, until it reports its
    /// *lineage*, the id of its store.
    pub(crate) fn register(&mut self, node: NodeId, since: impl FnOnce() -> Instant) {
        if !self.numbers.contains_key(&node) {
            let since = since();
            // An empty lineage marks a node that has not reported yet.
            let holder =
                Holder { node, lineage: Some(Bytes::new()), up_since: since, status: HolderStatus::Away(since) };
            if let Some(number) = self.add(holder) {
                self.numbers.insert(node, number);
            }
        }
    }

    /// Returns whether a node is up, and still has its shards.
    pub(crate) fn is_reachable(&self, node: &NodeId) -> bool {
        self.numbers.get(node).is_some_and(|number| self.holders[usize::from(*number)].status == HolderStatus::Up)
    }

    /// Picks one holder for each of a stripe's `shards`, preferring those that are up, and each holder at most once.
    /// The shards are given as node and index, in preference order.
    pub(crate) fn pick_holders(&self, shards: &[(NodeId, usize)]) -> InventoryHolders {
        let mut recalled = InventoryHolders { slots: SmallVec::new(), reachable: 0, away: SmallVec::new() };
        // Bit i is set once shard i has a holder.
        let mut taken = 0_u128;
        let mut absent = SmallVec::<[(ShardSlot, Instant); 4]>::new();
        let mut take = |places: &mut SmallVec<[ShardSlot; 16]>, place: ShardSlot| {
            let is_free = taken >> place.index & 1 == 0 && places.iter().all(|other| other.holder != place.holder);
            if is_free {
                taken |= 1 << place.index;
                places.push(place);
            }
            is_free
        };
        for (node, index) in shards {
            let Some(number) = self.numbers.get(node) else { continue };
            let place = ShardSlot { holder: *number, index: *index as u8, is_stale: false };
            match self.holders[usize::from(*number)].status {
                HolderStatus::Up if take(&mut recalled.slots, place) => recalled.reachable += 1,
                HolderStatus::Away(since) => absent.push((place, since)),
                HolderStatus::Up | HolderStatus::Lost | HolderStatus::Unreported => {}
            }
        }
        // Of two absent holders of the same shard, repair waits for the one that went down last.
        absent.sort_by_key(|(_, since)| std::cmp::Reverse(*since));
        for (place, since) in absent {
            if take(&mut recalled.slots, place) {
                recalled.away.push(since);
            }
        }
        recalled
    }

    /// Caches a stripe with shards of `len` bytes, the holders `recalled` and the preference list `walk`.
    /// `possibly_absent` of its missing shards may be on absent nodes that have not reported them; the others are lost.
    pub(crate) fn remember(
        &mut self,
        stripe: StripeId,
        scheme: Scheme,
        len: u32,
        recalled: InventoryHolders,
        possibly_absent: usize,
        walk: &[NodeId],
    ) {
        let mut slots = recalled.slots;
        slots.sort_by_key(|place| self.holder_at(place).map(|holder| leader_rank(walk, &holder.node)));
        let missing = (0..scheme.n() as u8).filter(|index| slots.iter().all(|place| place.index != *index));
        let holders = std::iter::repeat_n(UNKNOWN, possibly_absent).chain(std::iter::repeat(GONE));
        let missing: Vec<_> =
            missing.zip(holders).map(|(index, holder)| ShardSlot { holder, index, is_stale: false }).collect();
        slots.extend(missing);
        self.rechecks.remove(&stripe);
        self.stripes.insert(stripe, LocatedStripe { scheme, len, was_whole: false, loser: UNKNOWN, slots });
    }

    /// Removes a stripe from the cache.
    pub(crate) fn forget(&mut self, stripe: &StripeId) {
        self.stripes.remove(stripe);
        self.rechecks.remove(stripe);
    }
}
