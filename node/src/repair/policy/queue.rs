//! The queue of stripes that this node is to repair now, most urgent first.
//!
//! Among the stripes with the fewest spare shards, a node takes those that no other holder is rebuilding, and of these
//! the ones that suit its links best. Each node breaks ties in its own order, so holders of the same stripes seldom
//! work on the same one.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use potluck_proto::id::{NodeId, StripeId};
use tokio::time::Instant;

use super::grace::Urgency;
use super::links::RepairLinks;
use super::sharing::{IfReserved, SharedRepair};

/// The most stripes that are taken at once.
pub(crate) const MAX_BATCH: usize = 64;

/// The most stripes among which a batch is chosen, which bounds the time for that. They are the most urgent ones.
const MAX_CANDIDATES: usize = 8192;

/// A stripe that is due for repair.
#[derive(Debug)]
pub(crate) struct QueuedRepair {
    pub(crate) stripe: StripeId,
    urgency: Urgency,
    /// The bytes that the repair will move, as the *budget*, the background rate limit, counts them.
    pub(crate) bytes: u64,
    /// Set if the shards are large, so that all holders compete for the repair (`policy::sharing`).
    shared: Option<SharedRepair>,
    /// What this node does if another holder has reserved the shard. It yields the first time and competes from then
    /// on, so that a reservation cannot prevent the repair.
    pub(crate) if_reserved: IfReserved,
}

impl QueuedRepair {
    /// Returns the bytes that this node's uplink is expected to carry. Small shards do not count.
    pub(crate) fn upload_bytes(&self) -> u64 {
        self.shared.as_ref().map_or(0, |shared| shared.shard_len.into())
    }
}

/// How much work is taken at once.
#[derive(Clone, Copy)]
pub(crate) struct BatchLimit {
    /// Bytes, as the budget counts them.
    pub(crate) bytes: u64,
    /// The time that this node's uplink needs for the rebuilt shards.
    pub(crate) send_time: Duration,
}

/// The stripes that are due for repair.
#[derive(Debug)]
pub(crate) struct RepairQueue {
    me: NodeId,
    /// The repairs, by their urgency and the stripe's `scrambled` id.
    order: BTreeMap<(Urgency, StripeId), QueuedRepair>,
    /// Each queued stripe's urgency, for finding it in `order`.
    urgencies: HashMap<StripeId, Urgency>,
}

impl RepairQueue {
    /// Creates an empty queue for the node `me`.
    #[must_use]
    pub(crate) fn new(me: NodeId) -> Self {
        Self { me, order: BTreeMap::new(), urgencies: HashMap::new() }
    }

    /// Returns whether no stripe is queued.
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    /// XORs a stripe's id with this node's, which gives its position in this node's order.
    fn scrambled(&self, stripe: &StripeId) -> StripeId {
        let mut scrambled = *stripe;
        for (byte, mine) in scrambled.0.iter_mut().zip(self.me.0) {
            *byte ^= mine;
        }
        scrambled
    }

    /// Queues a stripe whose repair will move `bytes`, or updates its entry.
    pub(crate) fn insert(&mut self, stripe: StripeId, urgency: Urgency, bytes: u64, shared: Option<SharedRepair>) {
        let if_reserved = self.remove(&stripe).map_or(IfReserved::Yield, |previous| previous.if_reserved);
        self.add(QueuedRepair { stripe, urgency, bytes, shared, if_reserved });
    }

    /// Puts back a stripe that this node has yielded to another holder, behind those with as many spare shards.
    pub(crate) fn put_back(&mut self, yielded: QueuedRepair) {
        // An assessment may have queued it again, with newer facts.
        let newest = self.remove(&yielded.stripe).unwrap_or(yielded);
        self.add(QueuedRepair { if_reserved: IfReserved::Compete, ..newest });
    }

    fn add(&mut self, repair: QueuedRepair) {
        self.urgencies.insert(repair.stripe, repair.urgency);
        self.order.insert((repair.urgency, self.scrambled(&repair.stripe)), repair);
    }

    /// Removes a stripe, if it is queued.
    pub(crate) fn remove(&mut self, stripe: &StripeId) -> Option<QueuedRepair> {
        let urgency = self.urgencies.remove(stripe)?;
        self.order.remove(&(urgency, self.scrambled(stripe)))
    }

    /// Takes the first stripe, and further ones while their total is within the `limit`.
    pub(crate) fn take(&mut self, limit: BatchLimit, links: &RepairLinks, now: Instant) -> Vec<QueuedRepair> {
        let mut candidates = Vec::from_iter(self.order.values().take(MAX_CANDIDATES));
        // The sort is stable, so the rest of the urgency decides between equals.
        candidates.sort_by_cached_key(|repair| {
            let suitability = repair.shared.as_ref().map(|shared| links.suitability(shared, now));
            (repair.urgency.spare_shards, repair.if_reserved, suitability)
        });
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut upload_bytes = 0;
        for repair in candidates.into_iter().take(MAX_BATCH) {
            bytes += repair.bytes;
            upload_bytes += repair.upload_bytes();
            let fits = bytes <= limit.bytes && links.uplink.send_time(upload_bytes) <= limit.send_time;
            if !fits && !batch.is_empty() {
                break;
            }
            batch.push(repair.stripe);
        }
        batch.iter().filter_map(|stripe| self.remove(stripe)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repair::policy::uplink::UplinkReport;

    const MBIT: u64 = 125_000;

    fn stripe(number: u8) -> StripeId {
        StripeId([number; 32])
    }

    fn urgency(margin: usize, turn: usize) -> Urgency {
        Urgency::new(margin, turn, std::iter::empty())
    }

    impl RepairQueue {
        /// Takes a batch of any size, with unmeasured links.
        pub(in crate::repair::policy) fn take_all(&mut self) -> Vec<StripeId> {
            take(self, u64::MAX, &RepairLinks::new(Instant::now()))
        }
    }

    fn take(queue: &mut RepairQueue, bytes: u64, links: &RepairLinks) -> Vec<StripeId> {
        let limit = BatchLimit { bytes, send_time: Duration::MAX };
        queue.take(limit, links, Instant::now()).iter().map(|repair| repair.stripe).collect()
    }

    /// Returns the links of a node with this uplink. Each peer's id is its rate in Mbit/s.
    fn links(mbit: u64) -> RepairLinks {
        let mut links = RepairLinks::new(Instant::now());
        links.uplink.record(mbit * MBIT, Duration::from_secs(1));
        for peer in [1, 5, 10, 20] {
            let report = UplinkReport { rate: Some(u64::from(peer) * MBIT), backlog: Duration::ZERO };
            links.record_report(NodeId([peer; 32]), report);
        }
        links
    }

    fn held_by(peers: [u8; 2]) -> Option<SharedRepair> {
        Some(SharedRepair { shard_len: 7_000_000, k: 2, peers: peers.map(|peer| NodeId([peer; 32])).to_vec() })
    }

    #[test]
    fn the_most_urgent_stripe_is_taken_first_and_once() {
        let mut queue = RepairQueue::new(NodeId([0; 32]));
        queue.insert(stripe(1), urgency(2, 0), 1, None);
        queue.insert(stripe(2), urgency(1, 1), 1, None);
        queue.insert(stripe(3), urgency(1, 0), 1, None);
        queue.insert(stripe(4), urgency(0, 1), 1, None);
        queue.insert(stripe(5), urgency(0, 0), 1, None);
        queue.remove(&stripe(5));
        queue.insert(stripe(1), urgency(0, 0), 1, None);
        assert_eq!(queue.take_all(), [1, 4, 3, 2].map(stripe));
        assert!(queue.is_empty() && queue.take_all().is_empty());
    }

    #[test]
    fn a_batch_is_limited_in_count_and_bytes() {
        let mut queue = RepairQueue::new(NodeId([0; 32]));
        (0..100).for_each(|number| queue.insert(stripe(number), urgency(1, 0), 1, None));
        assert_eq!(queue.take_all().len(), MAX_BATCH);
        let mut queue = RepairQueue::new(NodeId([0; 32]));
        let bytes = [20, 9, 1, 1].into_iter().zip(0..);
        bytes.for_each(|(bytes, number)| queue.insert(stripe(number), urgency(1, 0), bytes, None));
        assert_eq!([(); 3].map(|()| take(&mut queue, 10, &links(20)).len()), [1, 2, 1]);
    }

    #[test]
    fn a_slow_uplink_takes_fewer_stripes_at_once() {
        let sizes = [1, 20, 100].map(|mbit| {
            let mut queue = RepairQueue::new(NodeId([0; 32]));
            (0..20).for_each(|number| queue.insert(stripe(number), urgency(1, 0), 1, held_by([10, 20])));
            let limit = BatchLimit { bytes: u64::MAX, send_time: Duration::from_secs(6) };
            queue.take(limit, &links(mbit), Instant::now()).len()
        });
        assert_eq!(sizes, [1, 2, 10]);
    }

    #[test]
    fn a_slow_node_begins_where_it_is_needed_most_and_a_fast_one_where_it_need_not_wait() {
        let order = |mbit| {
            let mut queue = RepairQueue::new(NodeId([0; 32]));
            for (peers, number) in [[20, 10], [20, 5], [5, 1]].into_iter().zip(0..) {
                queue.insert(stripe(number), urgency(1, 0), 1, held_by(peers));
            }
            take(&mut queue, u64::MAX, &links(mbit))
        };
        assert_eq!(order(2), [2, 1, 0].map(stripe));
        assert_eq!(order(20), [1, 0, 2].map(stripe));
    }

    #[test]
    fn neither_slow_sources_nor_yielding_put_a_stripe_behind_one_with_more_spare_shards() {
        let links = links(20);
        let mut queue = RepairQueue::new(NodeId([0; 32]));
        queue.insert(stripe(1), urgency(0, 0), 1, held_by([20, 10]));
        queue.insert(stripe(2), urgency(0, 1), 1, held_by([5, 1]));
        queue.insert(stripe(3), urgency(1, 0), 1, held_by([20, 10]));
        let first = queue.remove(&stripe(1)).unwrap();
        queue.put_back(first);
        // A new assessment does not make the node yield again.
        queue.insert(stripe(1), urgency(0, 0), 1, held_by([20, 10]));
        assert_eq!(take(&mut queue, u64::MAX, &links), [2, 1, 3].map(stripe));
    }

    #[test]
    fn each_node_breaks_ties_in_its_own_order() {
        let order = |me: u8| {
            let mut queue = RepairQueue::new(NodeId([me; 32]));
            (0..8).for_each(|number| queue.insert(stripe(number), urgency(1, 0), 1, None));
            queue.take_all()
        };
        assert_eq!(order(0), [0, 1, 2, 3, 4, 5, 6, 7].map(stripe));
        assert_eq!(order(5), [5, 4, 7, 6, 1, 0, 3, 2].map(stripe));
    }
}
