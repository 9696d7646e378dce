//! A map that evicts its least recently used entries when their total cost exceeds a limit.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;

/// Costs and the limit share a unit of the caller's choice.
#[derive(Debug)]
pub(crate) struct Lru<K, V> {
    entries: HashMap<K, (V, usize, u64)>,
    order: BTreeMap<u64, K>,
    turn: u64,
    cost: usize,
    limit: usize,
}

impl<K: Hash + Eq + Clone, V> Lru<K, V> {
    pub(crate) fn new(limit: usize) -> Self {
        Self { entries: HashMap::new(), order: BTreeMap::new(), turn: 0, cost: 0, limit }
    }

    pub(crate) fn get(&mut self, key: &K) -> Option<&mut V> {
        let (value, _, turn) = self.entries.get_mut(key)?;
        self.order.remove(turn);
        self.turn += 1;
        *turn = self.turn;
        self.order.insert(self.turn, key.clone());
        Some(value)
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let (value, cost, turn) = self.entries.remove(key)?;
        self.order.remove(&turn);
        self.cost -= cost;
        Some(value)
    }

    /// Inserts or replaces a value. A value that costs more than the limit is not stored.
    pub(crate) fn insert(&mut self, key: K, value: V, cost: usize) {
        self.remove(&key);
        if cost > self.limit {
            return;
        }
        self.turn += 1;
        self.entries.insert(key.clone(), (value, cost, self.turn));
        self.order.insert(self.turn, key);
        self.cost += cost;
        while self.cost > self.limit {
            let Some((_, oldest)) = self.order.pop_first() else { break };
            if let Some((_, cost, _)) = self.entries.remove(&oldest) {
                self.cost -= cost;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_goes_first_and_the_limit_holds() {
        let mut lru = Lru::new(10);
        lru.insert(1, 'a', 4);
        lru.insert(2, 'b', 4);
        assert_eq!(lru.get(&1), Some(&mut 'a'));
        lru.insert(3, 'c', 4);
        assert_eq!(lru.get(&2), None, "used less recently than 1");
        assert_eq!((lru.get(&1).copied(), lru.get(&3).copied()), (Some('a'), Some('c')));
        lru.insert(1, 'd', 8);
        assert_eq!((lru.get(&1).copied(), lru.get(&3).copied()), (Some('d'), None));
        lru.insert(4, 'e', 11);
        assert_eq!(lru.get(&4), None, "what is larger than the limit is not kept");
        assert_eq!((lru.cost, lru.entries.len(), lru.order.len()), (8, 1, 1));
    }
}
