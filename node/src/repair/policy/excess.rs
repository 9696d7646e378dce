//! Decides how a node sheds shards after its operator has lowered its capacity below its usage.
//!
//! Lowering a node's capacity lowers its weight on the ring, but that does not always move shards away. For example, if
//! there are barely more nodes than a stripe has shards, nearly every node stays a home of every stripe. So the node
//! itself passes its excess to other nodes, choosing the least harmful way for each shard.
//!
//! A *fallback* is any node after a stripe's homes in its preference list.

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

/// Returns how the node `me` may shed its shard `index`, or `None` if the stripe would become less safe.
///
/// `facts.rebuild_targets` must have only nodes that accept shards. `zone_of` gives a node's zone; a node with an empty
/// zone name shares its zone with no other.
#[must_use]
pub(crate) fn shed_action<'a>(
    facts: &StripeFacts<'_>,
    me: NodeId,
    index: usize,
    zone_of: impl Fn(&NodeId) -> &'a str,
) -> Option<ShedAction> {
    // Look for another node whose only shard of the stripe is a copy of this one.
    if let Some(keeper) = plan::sole_holders_of(facts, me, index).next() {
        // The copy may go only if the stripe keeps as many shards on separate nodes without it.
        return plan::is_redundant_copy(facts, me, index).then_some(ShedAction::Drop { keeper });
    }

    // The other nodes with a shard of the stripe, whether they are reachable (`live`) or down (`absent`).
    let other_holders: Vec<NodeId> =
        facts.live.keys().chain(facts.absent.keys()).copied().filter(|node| *node != me).collect();
    let is_candidate = |node: &NodeId| *node != me && facts.up.contains(node) && !other_holders.contains(node);
    let candidates: Vec<NodeId> = facts.rebuild_targets.iter().copied().filter(is_candidate).collect();
    // The stripe's missing shards have the first claim on the candidates.
    if candidates.len() <= plan::plan(facts).missing {
        return None;
    }
    let targets = targets_allowed_by_zones(candidates, me, &other_holders, facts.scheme.zone_cap(), zone_of);
    if targets.is_empty() {
        return None;
    }
    let belongs_elsewhere = assignment(facts).is_surplus(&me, index);
    Some(if belongs_elsewhere {
        ShedAction::SendFromFallback { targets }
    } else {
        ShedAction::SendFromHome { targets }
    })
}

/// Returns the `candidates` to which `me` can move its shard without making the loss of a zone more harmful.
///
/// `zone_cap` is the most shards of a stripe that should be in one zone. The candidates that stay within it come first.
/// A move may exceed it only as far as some zone already does.
fn targets_allowed_by_zones<'a>(
    mut candidates: Vec<NodeId>,
    me: NodeId,
    other_holders: &[NodeId],
    zone_cap: usize,
    zone_of: impl Fn(&NodeId) -> &'a str,
) -> Vec<NodeId> {
    let mut holders_by_zone: BTreeMap<&str, usize> = BTreeMap::new();
    for zone in other_holders.iter().map(&zone_of).filter(|zone| !zone.is_empty()) {
        *holders_by_zone.entry(zone).or_default() += 1;
    }
    let holders_in_zone_after_adding = |node: &NodeId| holders_by_zone.get(zone_of(node)).copied().unwrap_or(0) + 1;
    let holders_in_own_zone = holders_in_zone_after_adding(&me);
    let holders_in_fullest_zone = holders_by_zone.values().copied().max().unwrap_or(0).max(holders_in_own_zone);
    let max_holders_per_zone = zone_cap.max(holders_in_fullest_zone);

    candidates.retain(|node| holders_in_zone_after_adding(node) <= max_holders_per_zone);
    candidates.sort_by_key(|node| holders_in_zone_after_adding(node) > zone_cap);
    candidates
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
    struct TestStripe {
        preference_list: Vec<NodeId>,
        up: BTreeSet<NodeId>,
        live: BTreeMap<NodeId, BTreeSet<usize>>,
        absent: BTreeMap<NodeId, BTreeSet<usize>>,
        fallbacks: Vec<NodeId>,
    }

    impl TestStripe {
        fn new(preference_list: u8, fallbacks: &[u8]) -> Self {
            let preference_list: Vec<NodeId> = (1..=preference_list).map(node).collect();
            Self {
                up: preference_list.iter().copied().collect(),
                live: (0..4).map(|index| (preference_list[index], BTreeSet::from([index]))).collect(),
                absent: BTreeMap::new(),
                fallbacks: fallbacks.iter().copied().map(node).collect(),
                preference_list,
            }
        }

        /// Returns how the first node sheds its shard. `zones` has one letter for each node's zone.
        fn shed_first_shard(&self, zones: &str) -> Option<ShedAction> {
            let none = BTreeMap::new();
            let facts = StripeFacts {
                scheme: Scheme::new(2, 2).unwrap(),
                preference_list: &self.preference_list,
                rebuild_targets: &self.fallbacks,
                up: &self.up,
                live: &self.live,
                absent: &self.absent,
                trash: &none,
                uncounted: &none,
                was_ever_readable: true,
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
        assert_eq!(TestStripe::new(8, &[2, 7, 1, 5]).shed_first_shard(""), moves(&[7, 5]));
        assert_eq!(TestStripe::new(8, &[]).shed_first_shard(""), None);
        assert_eq!(TestStripe::new(4, &[1, 2, 3, 4]).shed_first_shard(""), None);
        let mut world = TestStripe::new(8, &[5, 6]);
        world.up.remove(&node(5));
        assert_eq!(world.shed_first_shard(""), moves(&[6]));
    }

    #[test]
    fn no_zone_gets_more_of_a_stripe_than_it_should() {
        // A zone gets one shard of four while there are enough zones.
        assert_eq!(TestStripe::new(8, &[5, 6, 7, 8]).shed_first_shard("abcdbcae"), moves(&[7, 8]));
        // If one zone already has two, another may too.
        assert_eq!(TestStripe::new(6, &[5, 6]).shed_first_shard("abbcbc"), moves(&[6]));
    }

    #[test]
    fn free_nodes_are_left_for_missing_shards() {
        let mut world = TestStripe::new(6, &[5, 6]);
        let absent = world.live.remove(&node(4)).unwrap();
        world.up.remove(&node(4));
        world.absent.insert(node(4), absent);
        assert_eq!(world.shed_first_shard(""), moves(&[5, 6]));
        world.fallbacks.pop();
        assert_eq!(world.shed_first_shard(""), None);
    }

    #[test]
    fn a_copy_is_dropped_before_anything_moves() {
        let mut world = TestStripe::new(8, &[5, 6]);
        world.live.insert(node(7), BTreeSet::from([0]));
        assert_eq!(world.shed_first_shard(""), Some(ShedAction::Drop { keeper: node(7) }));
        // That holder counts for another index.
        world.live.insert(node(7), BTreeSet::from([0, 3]));
        assert_eq!(world.shed_first_shard(""), moves(&[5, 6]));
        // A fallback node's shard goes before one that is at home.
        world.live.remove(&node(7));
        world.preference_list.rotate_left(1);
        let passes = Some(ShedAction::SendFromFallback { targets: vec![node(5), node(6)] });
        assert_eq!(world.shed_first_shard(""), passes);
        assert!(Some(ShedAction::Drop { keeper: node(9) }) < passes && passes < moves(&[5]));
    }
}
