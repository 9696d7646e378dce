//! The repair queue, most urgent stripe first.
//!
//! Each node breaks ties in its own order, so holders of the same stripes seldom work on the same one.

use std::collections::{BTreeMap, HashMap};

use potluck_proto::id::{NodeId, StripeId};

use super::grace::Urgency;

/// Most stripes that are taken at once.
pub(crate) const TOGETHER: usize = 64;

/// The stripes that are due for repair.
#[derive(Debug)]
pub struct Queue {
    me: NodeId,
    /// Bytes to be moved, by rank.
    order: BTreeMap<(Urgency, StripeId), u64>,
    urgencies: HashMap<StripeId, Urgency>,
}

impl Queue {
    /// An empty queue for the node `me`.
    #[must_use]
    pub fn new(me: NodeId) -> Self {
        Self { me, order: BTreeMap::new(), urgencies: HashMap::new() }
    }

    /// Whether no stripe is queued.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    /// Turns a stripe's id into its place in this node's order, and back.
    fn turned(&self, stripe: &StripeId) -> StripeId {
        let mut turned = *stripe;
        turned.0.iter_mut().zip(self.me.0).for_each(|(byte, mine)| *byte ^= mine);
        turned
    }

    /// Queues a stripe, or updates its rank.
    pub fn insert(&mut self, stripe: StripeId, urgency: Urgency, bytes: u64) {
        self.remove(&stripe);
        self.urgencies.insert(stripe, urgency);
        self.order.insert((urgency, self.turned(&stripe)), bytes);
    }

    /// Removes a stripe, if it is queued.
    pub fn remove(&mut self, stripe: &StripeId) {
        if let Some(urgency) = self.urgencies.remove(stripe) {
            self.order.remove(&(urgency, self.turned(stripe)));
        }
    }

    /// Takes the most urgent stripe, and further ones while their total cost is within `most` bytes.
    pub fn take(&mut self, most: u64) -> Vec<StripeId> {
        let mut taken = Vec::new();
        let mut sum = 0;
        while taken.len() < TOGETHER
            && let Some(first) = self.order.first_entry()
            && (taken.is_empty() || sum + *first.get() <= most)
        {
            let ((_, turned), bytes) = first.remove_entry();
            sum += bytes;
            let stripe = self.turned(&turned);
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
    fn what_can_wait_least_is_taken_first_and_once() {
        let mut queue = Queue::new(NodeId([0; 32]));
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
    fn no_more_is_taken_than_is_done_soon() {
        let mut queue = Queue::new(NodeId([0; 32]));
        (0..100).for_each(|number| queue.insert(stripe(number), urgency(1, 0), 1));
        assert_eq!(queue.take(100).len(), TOGETHER);
        let mut queue = Queue::new(NodeId([0; 32]));
        let bytes = [20, 9, 1, 1].into_iter().zip(0..);
        bytes.for_each(|(bytes, number)| queue.insert(stripe(number), urgency(1, 0), bytes));
        assert_eq!([queue.take(10).len(), queue.take(10).len(), queue.take(10).len()], [1, 2, 1]);
    }

    #[test]
    fn nodes_go_through_equals_each_in_its_own_order() {
        let order = |me: u8| {
            let mut queue = Queue::new(NodeId([me; 32]));
            (0..8).for_each(|number| queue.insert(stripe(number), urgency(1, 0), 1));
            queue.take(100)
        };
        assert_eq!(order(0), [0, 1, 2, 3, 4, 5, 6, 7].map(stripe));
        assert_eq!(order(5), [5, 4, 7, 6, 1, 0, 3, 2].map(stripe));
    }
}
