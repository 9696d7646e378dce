//! Chooses the nodes that the demo kills.
//!
//! The demo kills two groups: one before repair, and one after it. The second is chosen so that reads need shards that
//! repair has rebuilt. `sheet_nodes` are the nodes whose addresses are on the recovery sheet. A new client knows no
//! others, so one of them must survive.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::id::NodeId;

/// The holders of one stripe, before the second group is killed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StripeHolders {
    /// Distinct shards needed to read it.
    pub(super) k: usize,
    /// Live nodes that hold each shard.
    pub(super) holders: BTreeMap<usize, BTreeSet<NodeId>>,
    /// The holders that have had their shard since the put. The others hold rebuilt shards.
    pub(super) original: BTreeMap<usize, BTreeSet<NodeId>>,
}

/// The second group of nodes to kill.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SecondFailure {
    /// The nodes to kill.
    pub(super) nodes: Vec<NodeId>,
    /// Stripes that cannot be read from original shards alone any more.
    pub(super) stripes_needing_rebuilt_shards: usize,
}

/// Picks the founder and more nodes from different zones, sparing `sheet_nodes` if possible.
pub(super) fn first_victims(
    zones: &BTreeMap<NodeId, String>,
    founder: NodeId,
    sheet_nodes: &[NodeId],
    count: usize,
) -> Vec<NodeId> {
    let mut chosen = vec![founder];
    let mut others: Vec<&NodeId> = zones.keys().filter(|node| **node != founder).collect();
    while chosen.len() < count.min(zones.len()) {
        let used: BTreeSet<&String> = chosen.iter().filter_map(|node| zones.get(node)).collect();
        // First spare the nodes on the recovery sheet, then prefer a new zone.
        let next = others.iter().enumerate().min_by_key(|(_, node)| {
            (sheet_nodes.contains(node), zones.get(node).is_some_and(|zone| used.contains(zone)))
        });
        let Some((index, _)) = next else { break };
        chosen.push(*others.remove(index));
    }
    chosen
}

/// Picks the `count` candidates whose loss makes the most stripes need rebuilt shards. Every stripe must stay readable,
/// and the last live node of `sheet_nodes` must not be killed. Returns `None` if no set qualifies.
pub(super) fn second_victims(
    candidates: &[NodeId],
    stripes: &[StripeHolders],
    count: usize,
    sheet_nodes: &[NodeId],
) -> Option<SecondFailure> {
    let mut best: Option<SecondFailure> = None;
    for nodes in subsets(candidates, count) {
        let surviving_shards = |held: &BTreeMap<usize, BTreeSet<NodeId>>| {
            held.values().filter(|holders| holders.iter().any(|node| !nodes.contains(node))).count()
        };
        let has_live_sheet_node = candidates.iter().any(|node| sheet_nodes.contains(node));
        let spares_sheet_node = candidates.iter().any(|node| sheet_nodes.contains(node) && !nodes.contains(node));
        let loses_data = stripes.iter().any(|stripe| surviving_shards(&stripe.holders) < stripe.k);
        let kills_last_sheet_node = has_live_sheet_node && !spares_sheet_node;
        if kills_last_sheet_node || loses_data {
            continue;
        }
        let stripes_needing_rebuilt_shards =
            stripes.iter().filter(|stripe| surviving_shards(&stripe.original) < stripe.k).count();
        if best.as_ref().is_none_or(|best| stripes_needing_rebuilt_shards > best.stripes_needing_rebuilt_shards) {
            best = Some(SecondFailure { nodes, stripes_needing_rebuilt_shards });
        }
    }
    best
}

/// Returns all subsets of size `count`, in order. Suitable only for a handful of nodes.
fn subsets(of: &[NodeId], count: usize) -> Vec<Vec<NodeId>> {
    match (count, of) {
        (0, _) => vec![Vec::new()],
        (_, []) => Vec::new(),
        (_, [head, rest @ ..]) => {
            let with = subsets(rest, count - 1).into_iter().map(|mut set| {
                set.insert(0, *head);
                set
            });
            with.chain(subsets(rest, count)).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId([number; 32])
    }

    fn held(pairs: &[(usize, u8)]) -> BTreeMap<usize, BTreeSet<NodeId>> {
        pairs.iter().map(|(index, number)| (*index, BTreeSet::from([node(*number)]))).collect()
    }

    #[test]
    fn the_first_loss_is_the_founder_and_other_zones() {
        let zones: BTreeMap<NodeId, String> =
            (0..12).map(|number| (node(number), format!("zone {}", number % 4))).collect();
        let chosen = first_victims(&zones, node(5), &[node(0), node(2)], 3);
        assert_eq!(chosen, [node(5), node(3), node(4)]);
        assert_eq!(first_victims(&zones, node(0), &[], 100).len(), 12);
    }

    #[test]
    fn the_second_loss_forces_rebuilt_shards_and_loses_nothing() {
        // 2+2 on nodes 1 to 4; shards 0 and 1 are original, 2 and 3 rebuilt.
        let stripe =
            StripeHolders { k: 2, holders: held(&[(0, 1), (1, 2), (2, 3), (3, 4)]), original: held(&[(0, 1), (1, 2)]) };
        let nodes: Vec<NodeId> = (1..5).map(node).collect();
        let chosen = second_victims(&nodes, std::slice::from_ref(&stripe), 2, &[]).unwrap();
        assert_eq!((chosen.stripes_needing_rebuilt_shards, chosen.nodes), (1, vec![node(1), node(2)]));
        let spared = second_victims(&nodes, std::slice::from_ref(&stripe), 2, &[node(1), node(2)]).unwrap();
        assert_eq!((spared.stripes_needing_rebuilt_shards, spared.nodes), (1, vec![node(1), node(3)]));
        assert_eq!(second_victims(&nodes, std::slice::from_ref(&stripe), 3, &[]), None);
        assert_eq!(subsets(&nodes, 2).len(), 6);
    }
}
