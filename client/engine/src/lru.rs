//! A cache that evicts its least recently used entries when their total cost exceeds a limit. `hashlink` keeps the
//! order, and this file adds the costs.

use std::hash::Hash;

use hashlink::LruCache;

/// Costs and the limit share a unit of the caller's choice.
#[derive(Debug)]
pub(crate) struct Lru<K, V> {
    entries: LruCache<K, Weighted<V>, std::hash::RandomState>,
    cost: usize,
    limit: usize,
}

#[derive(Debug)]
struct Weighted<V> {
    value: V,
    cost: usize,
}

impl<K: Hash + Eq, V> Lru<K, V> {
    pub(crate) fn new(limit: usize) -> Self {
        // The standard hasher resists collisions that somebody provokes with chosen keys.
        Self { entries: LruCache::with_hasher(usize::MAX, std::hash::RandomState::new()), cost: 0, limit }
    }

    /// Returns a value, and marks it as the most recently used.
    pub(crate) fn get(&mut self, key: &K) -> Option<&mut V> {
        self.entries.get_mut(key).map(|entry| &mut entry.value)
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let entry = self.entries.remove(key)?;
        self.cost -= entry.cost;
        Some(entry.value)
    }

    /// Inserts or replaces a value. A value that costs more than the limit is not stored.
    pub(crate) fn insert(&mut self, key: K, value: V, cost: usize) {
        self.remove(&key);
        if cost > self.limit {
            return;
        }

        self.entries.insert(key, Weighted { value, cost });
        self.cost += cost;
        while self.cost > self.limit
            && let Some((_, oldest)) = self.entries.remove_lru()
        {
            self.cost -= oldest.cost;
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
        assert_eq!((lru.cost, lru.entries.len()), (8, 1));
    }
}
