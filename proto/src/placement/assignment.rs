//! Decides which home node of a stripe should hold which shard, given what the nodes hold now.
//!
//! In the order of the ring's preference list, each home claims the lowest unclaimed index that it holds. The homes
//! without a claim then get the remaining indices in order, and every other copy is surplus. So a join moves one shard
//! per affected stripe, and two nodes with the same information compute the same assignment. Repair acts on the result.

use std::collections::{BTreeMap, BTreeSet};

use crate::id::NodeId;

/// The shard index that each home of a stripe should hold.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ShardAssignment {
    by_home: Vec<(NodeId, usize)>,
}

/// Assigns a stripe's `n` shards to its `homes`. `holdings` returns the indices that a node holds.
///
/// Only the first `n` homes count. With fewer homes each still gets exactly one index, and the remaining indices have
/// no home. Holdings of other nodes, and indices of `n` or more, are ignored.
#[must_use]
pub fn assign<'a>(
    homes: &[NodeId],
    n: usize,
    holdings: impl Fn(&NodeId) -> Option<&'a BTreeSet<usize>>,
) -> ShardAssignment {
    let homes = &homes[..homes.len().min(n)];
    let mut claimed = BTreeSet::new();
    let mut indices: Vec<Option<usize>> = Vec::with_capacity(homes.len());
    for home in homes {
        let held = holdings(home).into_iter().flatten().copied();
        indices.push(held.filter(|&index| index < n).find(|&index| claimed.insert(index)));
    }
    let mut remaining = (0..n).filter(|index| !claimed.contains(index));
    // There are at least as many indices as homes, so none stays empty.
    let by_home =
        homes.iter().zip(indices).filter_map(|(home, index)| Some((*home, index.or_else(|| remaining.next())?)));
    ShardAssignment { by_home: by_home.collect() }
}

impl ShardAssignment {
    /// Returns the homes with their indices, in preference order.
    #[must_use]
    pub fn by_home(&self) -> &[(NodeId, usize)] {
        &self.by_home
    }

    /// Returns the home of shard `index`; `None` if there are fewer homes than shards and this shard has none.
    #[must_use]
    pub fn home_of(&self, index: usize) -> Option<NodeId> {
        self.by_home.iter().find(|(_, assigned)| *assigned == index).map(|(home, _)| *home)
    }

    /// Returns the index that `node` should hold; `None` if the node is not a home.
    #[must_use]
    pub(crate) fn index_for(&self, node: &NodeId) -> Option<usize> {
        self.by_home.iter().find(|(home, _)| home == node).map(|(_, index)| *index)
    }

    /// Whether shard `index` does not belong on `node`.
    #[must_use]
    pub fn is_surplus(&self, node: &NodeId, index: usize) -> bool {
        self.index_for(node) != Some(index)
    }

    /// Returns the homes that still lack their shard, each with that shard's index, in preference order.
    pub fn missing_shards<'a>(
        &'a self,
        holdings: &'a BTreeMap<NodeId, BTreeSet<usize>>,
    ) -> impl Iterator<Item = (NodeId, usize)> + 'a {
        self.by_home
            .iter()
            .copied()
            .filter(|(home, index)| !holdings.get(home).is_some_and(|indices| indices.contains(index)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, btree_set};
    use proptest::prelude::{Strategy, prop_assert, prop_assert_eq, proptest};

    use super::*;

    type Holdings = BTreeMap<NodeId, BTreeSet<usize>>;

    fn node(number: u8) -> NodeId {
        NodeId([number; 32])
    }

    /// Up to 20 nodes, some holding several indices, some holding none.
    fn holdings() -> impl Strategy<Value = Holdings> {
        btree_map((0u8..20).prop_map(node), btree_set(0usize..14, 0..4), 0..20)
    }

    fn homes() -> impl Strategy<Value = Vec<NodeId>> {
        proptest::sample::subsequence((0u8..20).collect::<Vec<_>>(), 0..=20)
            .prop_shuffle()
            .prop_map(|numbers| numbers.into_iter().map(node).collect())
    }

    fn carry_out(assignment: &ShardAssignment, holdings: &Holdings) -> Holdings {
        let mut after = holdings.clone();
        for (home, index) in assignment.missing_shards(holdings) {
            after.entry(home).or_default().insert(index);
        }
        after
    }

    proptest! {
        #[test]
        fn every_home_has_one_index_and_every_index_at_most_one_home(
            homes in homes(), n in 1usize..14, holdings in holdings(),
        ) {
            let assignment = assign(&homes, n, |home| holdings.get(home));
            prop_assert_eq!(assignment.by_home().len(), homes.len().min(n));
            let indices: BTreeSet<usize> = assignment.by_home().iter().map(|(_, index)| *index).collect();
            prop_assert_eq!(indices.len(), homes.len().min(n));
            prop_assert!(indices.iter().all(|&index| index < n));
            for (home, index) in assignment.by_home() {
                prop_assert_eq!(assignment.home_of(*index), Some(*home));
                prop_assert_eq!(assignment.index_for(home), Some(*index));
                prop_assert!(!assignment.is_surplus(home, *index));
            }
        }

        #[test]
        fn an_assignment_is_stable_once_carried_out(homes in homes(), n in 1usize..14, holdings in holdings()) {
            let assignment = assign(&homes, n, |home| holdings.get(home));
            let after = carry_out(&assignment, &holdings);
            prop_assert_eq!(assignment.missing_shards(&after).count(), 0);
            prop_assert_eq!(&assign(&homes, n, |home| after.get(home)), &assignment);
            // It also stays the same once the surplus is gone.
            let mut tidy = after;
            for (home, indices) in &mut tidy {
                indices.retain(|&index| !assignment.is_surplus(home, index));
            }
            prop_assert_eq!(&assign(&homes, n, |home| tidy.get(home)), &assignment);
        }

        #[test]
        fn a_join_moves_one_shard(mut homes in homes(), n in 1usize..14, holdings in holdings(), at in 0usize..21) {
            let before = carry_out(&assign(&homes, n, |home| holdings.get(home)), &holdings);
            let newcomer = node(99);
            let at = at.min(homes.len());
            homes.insert(at, newcomer);
            let assignment = assign(&homes, n, |home| before.get(home));
            let moves: Vec<NodeId> = assignment.missing_shards(&before).map(|(home, _)| home).collect();
            let expected: Vec<NodeId> = if at < n { vec![newcomer] } else { Vec::new() };
            prop_assert_eq!(moves, expected);
        }
    }

    #[test]
    fn homes_keep_what_they_hold_and_the_empty_ones_fill_the_gaps() {
        let holdings = Holdings::from([
            (node(1), BTreeSet::from([2, 7])),
            (node(3), BTreeSet::from([0, 2])),
            (node(9), BTreeSet::from([1])),
        ]);
        let assignment = assign(&[node(1), node(2), node(3), node(4)], 4, |home| holdings.get(home));
        assert_eq!(assignment.by_home(), [(node(1), 2), (node(2), 1), (node(3), 0), (node(4), 3)]);
        assert!(assignment.is_surplus(&node(3), 2));
        assert!(assignment.is_surplus(&node(9), 1));
        assert_eq!(assignment.index_for(&node(9)), None);
        assert_eq!(assignment.missing_shards(&holdings).collect::<Vec<_>>(), [(node(2), 1), (node(4), 3)]);
    }

    #[test]
    fn with_fewer_homes_than_shards_some_indices_have_no_home() {
        let holdings = Holdings::from([(node(2), BTreeSet::from([4]))]);
        let assignment = assign(&[node(1), node(2)], 5, |home| holdings.get(home));
        assert_eq!(assignment.by_home(), [(node(1), 0), (node(2), 4)]);
        assert_eq!(assignment.home_of(1), None);
        assert_eq!(assign(&[], 5, |home| holdings.get(home)), ShardAssignment::default());
    }
}
