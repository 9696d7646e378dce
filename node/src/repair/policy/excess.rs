//! Decides how a node sheds shards after its operator has lowered its capacity below its usage.
//!
//! The ring also moves shards by weight, but not if all weights are equal or there are barely more nodes than a stripe
//! has shards. So the node itself passes its excess to other nodes, choosing the least harmful way for each shard.
//!
//! A *fallback* is any node after a stripe's homes in its preference list. The *zone cap* is the most shards of a
//! stripe that should be in one zone.

use std::collections::BTreeMap;

use potluck_proto::id::NodeId;

use super::plan::{self, StripeFacts, assignment};

/// How a node gets rid of a shard, least harmful first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ShedAction {
    /// Another node has the shard too. This copy is dropped once that node has proved its own.
    Drop {
        /// The node with the other copy.
        keeper: NodeId,
    },
    /// This node is only a fallback for the shard's home, so the shard is just as well placed on another fallback.
    SendFromFallback {
        /// The nodes that may take it, best first.
        targets: Vec<NodeId>,
    },
    /// This node is the shard's home, and sends the shard to a fallback.
    SendFromHome {
        /// The nodes that may take it, best first.
        targets: Vec<NodeId>,
    },
}

/// Returns how `me` may shed one of its shards, or `None` if the stripe would become less safe. The fallbacks in
/// `facts` must accept shards. `zone` gives a node's zone, and an empty name counts as a zone of its own.
#[must_use]
pub(crate) fn shed_action<'a>(
    facts: &StripeFacts<'_>,
    me: NodeId,
    index: usize,
    zone: impl Fn(&NodeId) -> &'a str,
) -> Option<ShedAction> {
    if let Some(keeper) = plan::keepers(facts, me, index).next() {
        return plan::is_redundant_copy(facts, me, index).then_some(ShedAction::Drop { keeper });
    }

    let others = || facts.live.keys().chain(facts.absent.keys()).filter(move |node| **node != me);
    let mut holders_by_zone: BTreeMap<&str, usize> = BTreeMap::new();
    for zone in others().map(&zone).filter(|zone| !zone.is_empty()) {
        *holders_by_zone.entry(zone).or_default() += 1;
    }
    // The holders in a node's zone, if that node held the shard.
    let zone_size_with = |node: &NodeId| holders_by_zone.get(zone(node)).copied().unwrap_or(0) + 1;
    // The zone cap, or the size of the fullest zone if that is larger.
    let zone_limit =
        zone_size_with(&me).max(holders_by_zone.values().copied().max().unwrap_or(0)).max(facts.scheme.zone_cap());

    let holds_no_shard =
        |node: &&NodeId| **node != me && facts.up.contains(*node) && !others().any(|other| other == *node);
    let free: Vec<NodeId> = facts.fallbacks.iter().filter(holds_no_shard).copied().collect();
    // Leave enough free nodes for the stripe's missing shards.
    let missing = plan::plan(facts).missing;
    let mut targets: Vec<NodeId> = free.iter().filter(|node| zone_size_with(node) <= zone_limit).copied().collect();
    targets.sort_by_key(|node| zone_size_with(node) > facts.scheme.zone_cap());
    if targets.is_empty() || free.len() <= missing {
        return None;
    }
    let is_home = !assignment(facts).is_surplus(&me, index);
    Some(if is_home { ShedAction::SendFromHome { targets } } else { ShedAction::SendFromFallback { targets } })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use potluck_proto::stripe::Scheme;

    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId([number; 32])
    }

    /// The first four nodes of the preference list hold a 2+2 stripe. Each test names the nodes that accept shards.
    struct World {
        walk: Vec<NodeId>,
        up: BTreeSet<NodeId>,
        live: BTreeMap<NodeId, BTreeSet<usize>>,
        asleep: BTreeMap<NodeId, BTreeSet<usize>>,
        takers: Vec<NodeId>,
    }

    impl World {
        fn new(walk: u8, takers: &[u8]) -> Self {
            let walk: Vec<NodeId> = (1..=walk).map(node).collect();
            Self {
                up: walk.iter().copied().collect(),
                live: (0..4).map(|index| (walk[index], BTreeSet::from([index]))).collect(),
                asleep: BTreeMap::new(),
                takers: takers.iter().copied().map(node).collect(),
                walk,
            }
        }

        /// The first node's relief, with one letter for each node's zone.
        fn relief(&self, zones: &str) -> Option<ShedAction> {
            let none = BTreeMap::new();
            let facts = StripeFacts {
                scheme: Scheme::new(2, 2).unwrap(),
                preference_list: &self.walk,
                fallbacks: &self.takers,
                up: &self.up,
                live: &self.live,
                absent: &self.asleep,
                trash: &none,
                uncounted: &none,
                complete: true,
            };
            let zone = |node: &NodeId| zones.get(usize::from(node.0[0]) - 1..usize::from(node.0[0])).unwrap_or("");
            shed_action(&facts, node(1), 0, zone)
        }
    }

    fn moves(targets: &[u8]) -> Option<ShedAction> {
        Some(ShedAction::SendFromHome { targets: targets.iter().copied().map(node).collect() })
    }

    #[test]
    fn a_node_with_space_and_no_shard_of_the_stripe_takes_it() {
        assert_eq!(World::new(8, &[2, 7, 1, 5]).relief(""), moves(&[7, 5]));
        assert_eq!(World::new(8, &[]).relief(""), None);
        assert_eq!(World::new(4, &[1, 2, 3, 4]).relief(""), None);
        let mut world = World::new(8, &[5, 6]);
        world.up.remove(&node(5));
        assert_eq!(world.relief(""), moves(&[6]));
    }

    #[test]
    fn no_zone_gets_more_of_a_stripe_than_it_should() {
        // A zone gets one shard of four while there are enough zones.
        assert_eq!(World::new(8, &[5, 6, 7, 8]).relief("abcdbcae"), moves(&[7, 8]));
        // If one zone already has two, another may too.
        assert_eq!(World::new(6, &[5, 6]).relief("abbcbc"), moves(&[6]));
    }

    #[test]
    fn free_nodes_are_left_for_missing_shards() {
        let mut world = World::new(6, &[5, 6]);
        let asleep = world.live.remove(&node(4)).unwrap();
        world.up.remove(&node(4));
        world.asleep.insert(node(4), asleep);
        assert_eq!(world.relief(""), moves(&[5, 6]));
        world.takers.pop();
        assert_eq!(world.relief(""), None);
    }

    #[test]
    fn a_copy_is_dropped_before_anything_moves() {
        let mut world = World::new(8, &[5, 6]);
        world.live.insert(node(7), BTreeSet::from([0]));
        assert_eq!(world.relief(""), Some(ShedAction::Drop { keeper: node(7) }));
        // That holder counts for another index.
        world.live.insert(node(7), BTreeSet::from([0, 3]));
        assert_eq!(world.relief(""), moves(&[5, 6]));
        // A fallback node's shard goes before one that is at home.
        world.live.remove(&node(7));
        world.walk.rotate_left(1);
        let passes = Some(ShedAction::SendFromFallback { targets: vec![node(5), node(6)] });
        assert_eq!(world.relief(""), passes);
        assert!(Some(ShedAction::Drop { keeper: node(9) }) < passes && passes < moves(&[5]));
    }
}
