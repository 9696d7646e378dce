//! Pairs as many of a stripe's shard indices as possible with separate holders: a maximum bipartite matching.
//!
//! Two shards on one node are lost together, so each node counts for only one. If A holds shards 0 and 1, and B holds
//! only shard 0, pairing A with 0 would leave B unused. The matching pairs A with 1 and B with 0.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::id::NodeId;
use smallvec::SmallVec;

/// Returns the holder of each matched index, given the number of shards `n` and the indices that each node holds. It
/// uses augmenting paths (Kuhn, 1955) in a fixed order, so all planners find the same matching.
pub(super) fn maximum_matching(n: usize, holdings: &BTreeMap<NodeId, &BTreeSet<usize>>) -> BTreeMap<usize, NodeId> {
    let mut matching = Matching {
        holders_by_index: vec![SmallVec::new(); n],
        index_by_node: vec![None; holdings.len()],
        last_search_by_node: vec![None; holdings.len()],
    };
    for (node, indices) in holdings.values().enumerate() {
        for index in indices.range(..n) {
            matching.holders_by_index[*index].push(node);
        }
    }
    for index in 0..n {
        matching.augment(index, index);
    }
    let pairs = holdings.keys().zip(matching.index_by_node);
    pairs.filter_map(|(node, index)| Some((index?, *node))).collect()
}

/// A matching under construction. Nodes are numbered in the order of their ids.
struct Matching {
    /// The nodes that hold each index; usually one.
    holders_by_index: Vec<SmallVec<[usize; 2]>>,
    /// The index with which each node is paired so far.
    index_by_node: Vec<Option<usize>>,
    /// The search that last visited each node.
    last_search_by_node: Vec<Option<usize>>,
}

impl Matching {
    /// Pairs `index` with a node, moving other indices to other holders if needed. Returns whether that worked.
    /// `search` identifies this search, which visits each node only once.
    fn augment(&mut self, index: usize, search: usize) -> bool {
        for position in 0..self.holders_by_index[index].len() {
            let node = self.holders_by_index[index][position];
            if self.last_search_by_node[node] == Some(search) {
                continue;
            }
            self.last_search_by_node[node] = Some(search);
            let is_node_free = match self.index_by_node[node] {
                Some(paired_index) => self.augment(paired_index, search),
                None => true,
            };
            if is_node_free {
                self.index_by_node[node] = Some(index);
                return true;
            }
        }
        false
    }
}
