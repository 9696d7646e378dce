//! The oracle's record of the shards and heads on the nodes' disks, read directly from the stores without changing
//! them.
//!
//! A *look* is one scan of all disks. A *holding* is one shard on one machine, and is *served* while that machine runs.
//! A stripe's *spare* is the number of machine failures that it tolerates.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use potluck_node::store::segments::SegmentStore;
use potluck_node::store::segments::format::RecordKind;
use potluck_node::store::segments::log::segment_name;
use potluck_node::store::segments::table::RecordLocation;
use potluck_node::store::{ShardKey, ShardState, VerifyBy};
use potluck_proto::coding::codec::Codec;
use potluck_proto::head::SignedHead;
use potluck_proto::id::{HeadId, StripeId, VaultId};
use potluck_proto::replica::Replica;
use potluck_proto::stripe::SignedHeader;
use tokio::time::Instant;

use crate::life::machines::{MachineStatus, Machines};

/// One shard on one machine.
#[derive(Debug)]
pub(super) struct ObservedShard {
    /// The start of the latest uninterrupted period in which the shard was served. `until` is its end, if it has ended.
    pub(super) since: Instant,
    pub(super) until: Option<Instant>,
    /// Whether the shard is on the disk of an existing machine, running or not.
    pub(super) is_kept: bool,
    pub(super) is_trash: bool,
    /// The shard's location when it was corrupted. This is set until its node detects the corruption.
    pub(super) rotten: Option<RecordLocation>,
}

pub(super) struct ObservedStripe {
    pub(super) header: SignedHeader,
    /// By machine and index.
    pub(super) holdings: BTreeMap<(usize, usize), ObservedShard>,
    /// The decoded data, available once k shards have been seen. It is kept after the shards are gone.
    pub(super) data: Option<Bytes>,
    shards: BTreeMap<usize, Bytes>,
}

/// A head that some replica has held.
pub(super) struct ObservedHead {
    pub(super) signed: SignedHead,
    /// The first and the last scan at which a replica held the head.
    pub(super) first_seen: Instant,
    pub(super) last_seen: Instant,
    /// Whether a running replica held the head at the last scan.
    pub(super) is_served: bool,
}

/// Selects the holdings that count towards a stripe's redundancy.
#[derive(Clone, Copy)]
pub(super) enum ShardFilter<'a> {
    /// Shards that were served at any time since this instant. A corrupt shard counts until its node detects the
    /// damage.
    AtBest(Instant),
    /// Intact, live shards that have been served continuously since this instant, by machines that are not leaving.
    AtWorst(Instant, &'a Machines),
    /// Intact, live shards, including those on stopped machines.
    Kept,
}

#[derive(Default)]
pub(super) struct ObservedDisks {
    pub(super) stripes: BTreeMap<StripeId, ObservedStripe>,
    pub(super) heads: BTreeMap<HeadId, ObservedHead>,
    /// The periods that all nodes have forgotten, because they were reverted to images.
    pub(super) forgotten: Vec<Range<Instant>>,
    /// The period that all running nodes have forgotten. Only stopped nodes may still have its data.
    pub(super) forgotten_by_running: Option<Range<Instant>>,
    /// Each machine's encoded head replica of each vault at the last scan, and the heads in it.
    replicas: BTreeMap<(usize, VaultId), (Bytes, Vec<HeadId>)>,
}

impl ObservedDisks {
    pub(super) fn scan(&mut self, machines: &Machines) {
        let now = Instant::now();
        let mut found = BTreeSet::new();
        self.heads.values_mut().for_each(|head| head.is_served = false);
        for number in machines.matching(|_, machine| machine.exists()) {
            let store = machines.cluster.store(number);
            let disk = machines.cluster.disk(number);
            let is_linked = |place: RecordLocation| disk.has(&segment_name(place.segment));
            for held in store.stripes(None, usize::MAX).into_iter().flat_map(|id| keys(store, id)) {
                let Some(entry) = store.with_table(|table| table.entry(&held)).filter(|entry| !entry.unreadable) else {
                    continue;
                };
                let Some(stripe) = self.stripe(store, held.stripe) else { continue };
                let is_kept = is_linked(entry.location);
                let is_trash = entry.info.state != ShardState::Live;
                let new = ObservedShard { since: now, until: Some(now), is_kept, is_trash, rotten: None };
                let holding = stripe.holdings.entry((number, held.index)).or_insert(new);
                (holding.is_kept, holding.is_trash) = (is_kept, is_trash);
                if holding.rotten.take_if(|place| *place != entry.location).is_some() {
                    holding.since = now;
                }
                holding.serve(is_kept && machines.runs(number), now);
                if holding.rotten.is_none() {
                    stripe.collect_shard(store, held);
                }
                found.insert((held, number));
            }
            self.scan_heads(number, store, machines.runs(number), now);
        }
        for (id, stripe) in &mut self.stripes {
            for ((number, index), holding) in &mut stripe.holdings {
                if !found.contains(&(ShardKey { stripe: *id, index: *index }, *number)) {
                    (holding.is_kept, holding.rotten) = (false, None);
                    holding.serve(false, now);
                }
            }
        }
    }

    fn stripe(&mut self, store: &SegmentStore, id: StripeId) -> Option<&mut ObservedStripe> {
        Some(match self.stripes.entry(id) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let header = store.header(&id).ok()?;
                new.insert(ObservedStripe { header, holdings: BTreeMap::new(), data: None, shards: BTreeMap::new() })
            }
        })
    }

    fn scan_heads(&mut self, number: usize, store: &SegmentStore, runs: bool, now: Instant) {
        for vault in store.fact_keys(RecordKind::Head) {
            let Ok(bytes) = store.read_fact(RecordKind::Head, vault) else { continue };
            let (known, ids) = self.replicas.entry((number, VaultId(vault))).or_default();
            if *known != bytes {
                // A node also keeps one record of this kind that is not a replica.
                let replica = Replica::decode(&bytes).unwrap_or_default();
                (*known, *ids) = (bytes, replica.heads().iter().map(SignedHead::id).collect());
                for signed in replica.heads().iter() {
                    self.heads.entry(signed.id()).or_insert_with(|| ObservedHead {
                        signed: signed.clone(),
                        first_seen: now,
                        last_seen: now,
                        is_served: runs,
                    });
                }
            }
            for id in ids {
                self.heads
                    .entry(*id)
                    .and_modify(|head| (head.last_seen, head.is_served) = (now, head.is_served || runs));
            }
        }
    }
}

fn keys(store: &SegmentStore, stripe: StripeId) -> impl Iterator<Item = ShardKey> {
    store.shards_of(&stripe).into_iter().map(move |held| ShardKey { stripe, index: held.index })
}

impl ObservedShard {
    fn serve(&mut self, is_served: bool, now: Instant) {
        match (is_served, self.until) {
            (true, Some(_)) => (self.since, self.until) = (now, None),
            (false, None) => self.until = Some(now),
            _ => {}
        }
    }

    fn counts(&self, machine: usize, count: ShardFilter<'_>) -> bool {
        let is_sound = self.is_kept && !self.is_trash && self.rotten.is_none();
        match count {
            ShardFilter::AtBest(from) => self.until.is_none_or(|until| until > from),
            ShardFilter::AtWorst(from, machines) => {
                is_sound
                    && self.until.is_none()
                    && self.since <= from
                    && machines.all[machine].status == MachineStatus::Member
            }
            ShardFilter::Kept => is_sound,
        }
    }
}

impl ObservedStripe {
    /// Collects a shard's bytes, and decodes the stripe once k shards are known.
    fn collect_shard(&mut self, store: &SegmentStore, key: ShardKey) {
        if self.data.is_some() || self.shards.contains_key(&key.index) {
            return;
        }
        self.shards.extend(store.peek(key, 0..0, VerifyBy::Store).map(|read| (key.index, read.data)));
        let scheme = self.header.scheme;
        if self.shards.len() == scheme.k() {
            let shards = std::mem::take(&mut self.shards);
            let present: Vec<_> = shards.iter().map(|(index, bytes)| (*index, &bytes[..])).collect();
            let data = Codec::new(scheme).rebuild(&present, &Vec::from_iter(0..scheme.k()));
            self.data = data.ok().map(|parts| parts.concat().into());
        }
    }

    /// Returns the shard indices that each machine holds, as a bit set.
    pub(super) fn holders(&self, count: ShardFilter<'_>) -> BTreeMap<usize, u128> {
        let mut holders = BTreeMap::new();
        for ((machine, index), _) in self.holdings.iter().filter(|(at, holding)| holding.counts(at.0, count)) {
            *holders.entry(*machine).or_default() |= 1 << index;
        }
        holders
    }

    /// Returns how many arbitrary machine failures the stripe tolerates, or -1 if it is unreadable.
    pub(super) fn failures_tolerated(&self, count: ShardFilter<'_>) -> i64 {
        failures_tolerated(&Vec::from_iter(self.holders(count).into_values()), self.header.scheme.k())
    }
}

/// Returns how many of the `holders` may fail, or -1 if they lack k distinct indices already. It tries every set of
/// survivors: the largest set with fewer than k indices gives the smallest number of failures that loses the stripe.
pub(super) fn failures_tolerated(holders: &[u128], k: usize) -> i64 {
    fn most_in_vain(holders: &[u128], have: u128, k: usize) -> i64 {
        let Some((first, rest)) = holders.split_first() else { return 0 };
        let with = ((have | first).count_ones() < k as u32).then(|| 1 + most_in_vain(rest, have | first, k));
        most_in_vain(rest, have, k).max(with.unwrap_or(0))
    }
    holders.len() as i64 - most_in_vain(holders, 0, k) - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_different_shards_on_different_machines_are_spare() {
        assert_eq!(failures_tolerated(&[1, 2, 4, 8], 2), 2);
        assert_eq!(failures_tolerated(&[1, 2], 2), 0);
        assert_eq!(
            [failures_tolerated(&[1], 2), failures_tolerated(&[], 1), failures_tolerated(&[1, 1, 1], 2)],
            [-1; 3]
        );
        assert_eq!(failures_tolerated(&[1, 1, 1, 2], 2), 0, "copies of one shard");
        assert_eq!(failures_tolerated(&[7, 8], 2), 0, "three shards on one machine");
    }
}
