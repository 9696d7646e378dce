//! The queue of stripes that this node is to repair now, most urgent first.
//!
//! Each node breaks ties in its own order, so holders of the same stripes seldom work on the same one.

use std::collections::{BTreeMap, HashMap};

use potluck_proto::id::{NodeId, StripeId};

use super::grace::Urgency;

/// The most stripes that are taken at once.
pub(crate) const MAX_BATCH: usize = 64;

/// The stripes that are due for repair.
#[derive(Debug)]
pub(crate) struct RepairQueue {
    me: NodeId,
    /// The bytes that each repair will move, by its urgency and the stripe's `scrambled` id.
    order: BTreeMap<(Urgency, StripeId), u64>,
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

    /// XORs a stripe's id with this node's, which gives its position in this node's order. Applied twice, it restores
    /// the id.
    fn scrambled(&self, stripe: &StripeId) -> StripeId {
        let mut scrambled = *stripe;
        for (byte, mine) in scrambled.0.iter_mut().zip(self.me.0) {
            *byte ^= mine;
        }
        scrambled
    }

    /// Queues a stripe whose repair will move `bytes`, or updates its entry.
    pub(crate) fn insert(&mut self, stripe: StripeId, urgency: Urgency, bytes: u64) {
        self.remove(&stripe);
        self.urgencies.insert(stripe, urgency);
        self.order.insert((urgency, self.scrambled(&stripe)), bytes);
    }

    /// Removes a stripe, if it is queued.
    pub(crate) fn remove(&mut self, stripe: &StripeId) {
        if let Some(urgency) = self.urgencies.remove(stripe) {
            self.order.remove(&(urgency, self.scrambled(stripe)));
        }
    }

    /// Takes the most urgent stripe, and further ones while their total cost is within `max_bytes`.
    pub(crate) fn take(&mut self, max_bytes: u64) -> Vec<StripeId> {
        let mut taken = Vec::new();
        let mut sum = 0;
        while taken.len() < MAX_BATCH
            && let Some(first) = self.order.first_entry()
            && (taken.is_empty() || sum + *first.get() <= max_bytes)
        {
            let ((_, scrambled), bytes) = first.remove_entry();
            sum += bytes;
            let stripe = self.scrambled(&scrambled);
            self.urgencies.remove(&stripe);
            taken.push(stripe);
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stripe(number: u8) -> StripeId {
        StripeId([number; 32])
    }

    fn urgency(margin: usize, turn: usize) -> Urgency {
        Urgency::new(margin, turn, std::iter::empty())
    }

    #[test]
    fn the_most_urgent_stripe_is_taken_first_and_once() {
        let mut queue = RepairQueue::new(NodeId([0; 32]));
        queue.insert(stripe(1), urgency(2, 0), 1);
        queue.insert(stripe(2), urgency(1, 1), 1);
        queue.insert(stripe(3), urgency(1, 0), 1);
        queue.insert(stripe(4), urgency(0, 1), 1);
        queue.insert(stripe(5), urgency(0, 0), 1);
        queue.remove(&stripe(5));
        queue.insert(stripe(1), urgency(0, 0), 1);
        assert_eq!(queue.take(100), [1, 4, 3, 2].map(stripe));
        assert!(queue.is_empty() && queue.take(100).is_empty());
    }

    #[test]
    fn a_batch_is_limited_in_count_and_bytes() {
        let mut queue = RepairQueue::new(NodeId([0; 32]));
        (0..100).for_each(|number| queue.insert(stripe(number), urgency(1, 0), 1));
        assert_eq!(queue.take(100).len(), MAX_BATCH);
        let mut queue = RepairQueue::new(NodeId([0; 32]));
        let bytes = [20, 9, 1, 1].into_iter().zip(0..);
        bytes.for_each(|(bytes, number)| queue.insert(stripe(number), urgency(1, 0), bytes));
        assert_eq!([queue.take(10).len(), queue.take(10).len(), queue.take(10).len()], [1, 2, 1]);
    }

    #[test]
    fn each_node_breaks_ties_in_its_own_order() {
        let order = |me: u8| {
            let mut queue = RepairQueue::new(NodeId([me; 32]));
            (0..8).for_each(|number| queue.insert(stripe(number), urgency(1, 0), 1));
            queue.take(100)
        };
        assert_eq!(order(0), [0, 1, 2, 3, 4, 5, 6, 7].map(stripe));
        assert_eq!(order(5), [5, 4, 7, 6, 1, 0, 3, 2].map(stripe));
    }
}
