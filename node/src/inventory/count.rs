//! Counts a vault: the bytes for each k and set of holders. The verdict rests on this.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::wire::{HolderSet, VaultCount};
use smallvec::SmallVec;

use super::stripes::{Class, Need, Shard, Stripes};

/// What a count depends on besides the stripes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Basis {
    /// The nodes whose shards may count, by their numbers.
    pub nodes: BTreeMap<u16, Node>,
    /// So many nodes are not heard, and may have the rest of a stripe that the inventory has failed to list.
    pub unheard: usize,
    /// Most sets that are reported one by one.
    pub sets: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Node {
    /// Its place among the count's sources.
    pub place: u32,
    pub is_counted: bool,
    /// The place of the first source in its zone, if it has a zone.
    pub zone: Option<u32>,
}

type Holders = SmallVec<[u32; 16]>;

/// A set of holders, in the order of a report: the weakest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Set {
    spare: i64,
    is_doubtful: bool,
    needed: u32,
    holders: Holders,
}

impl Basis {
    /// One holder for each different shard, counted nodes first, and how many of them it takes to read the stripe.
    fn holders(&self, class: &Class) -> (SmallVec<[Node; 16]>, usize) {
        let by_node = class.shards.chunk_by(|one, other| one.node == other.node);
        let mut nodes: SmallVec<[(Node, &[Shard]); 16]> =
            by_node.filter_map(|shards| Some((*self.nodes.get(&shards[0].node)?, shards))).collect();
        nodes.sort_by_key(|(node, shards)| (!node.is_counted, shards.len()));
        let mut holders = SmallVec::<[Node; 16]>::new();
        let mut taken = 0_u128;
        let mut reachable = 0_u128;
        for (node, shards) in nodes {
            let mut bits = shards.iter().map(|shard| 1 << shard.index);
            reachable |= if node.is_counted { bits.clone().sum() } else { 0 };
            if let Some(bit) = bits.find(|bit| taken & bit == 0) {
                taken |= bit;
                holders.push(node);
            }
        }
        // Fewer than k nodes can have k shards. Then none of them is spare.
        let k = class.scheme.map_or(1, |scheme| scheme.k());
        let there = holders.iter().filter(|it| it.is_counted).count();
        if there < k && reachable.count_ones() as usize >= k {
            holders.truncate(there);
            return (holders, there);
        }
        (holders, k)
    }

    /// Whether nobody knows if the stripes of a class were acknowledged; `None` if they were not.
    fn is_doubtful(&self, class: &Class) -> Option<bool> {
        match class.need {
            Need::Listed => Some(false),
            Need::Unlisted if class.is_placed() => Some(false),
            Need::Unlisted => {
                (class.holders().count() + self.unheard >= class.scheme?.degraded_minimum()).then_some(true)
            }
            Need::Dropped => None,
        }
    }

    pub(super) fn count(&self, vault: u64, stripes: &Stripes) -> VaultCount {
        let mut sets = BTreeMap::<Set, u64>::new();
        let mut vital = BTreeSet::new();
        let mut narrowest = None;
        for (class, _, bytes) in stripes.classes() {
            let Some(is_doubtful) = self.is_doubtful(class) else { continue };
            let (nodes, needed) = self.holders(class);
            let there = || nodes.iter().filter(|node| node.is_counted);
            let spare = there().count() as i64 - needed as i64;
            let mut zones: Holders = there().filter_map(|node| node.zone).collect();
            zones.sort_unstable();
            vital.extend(zones.chunk_by(PartialEq::eq).filter(|same| same.len() as i64 > spare.max(1)).map(|it| it[0]));
            narrowest = narrowest.into_iter().chain(class.scheme.map(|scheme| scheme.n() as u32)).min();
            let mut holders: Holders = nodes.iter().map(|node| node.place).collect();
            holders.sort_unstable();
            *sets.entry(Set { spare, is_doubtful, needed: needed as u32, holders }).or_default() += bytes;
        }
        let mut sets = sets.into_iter();
        let told = sets.by_ref().take(self.sets).map(|(Set { is_doubtful, needed, holders, .. }, bytes)| HolderSet {
            holders: holders.into_vec(),
            needed,
            bytes,
            is_doubtful,
            is_rest: false,
        });
        let mut told: Vec<HolderSet> = told.collect();
        let (unreadable, readable): (Vec<_>, Vec<_>) = sets.partition(|(set, _)| set.spare < 0);
        told.extend([unreadable, readable].iter().filter_map(|sets| self.rest(sets)));
        VaultCount { vault, sets: told, narrowest, vital: vital.into_iter().collect() }
    }

    /// One set that stands for all these. Any of their holders that goes costs it a spare shard.
    fn rest(&self, sets: &[(Set, u64)]) -> Option<HolderSet> {
        let &(Set { spare, is_doubtful, .. }, _) = sets.first()?;
        let all: BTreeSet<u32> = sets.iter().flat_map(|(set, _)| set.holders.iter().copied()).collect();
        let counted = self.nodes.values().filter(|node| node.is_counted && all.contains(&node.place));
        let holders: Vec<u32> = counted.map(|node| node.place).collect();
        let bytes = sets.iter().filter(|(set, _)| set.spare <= spare.max(-1)).map(|(_, bytes)| bytes).sum();
        Some(HolderSet { needed: (holders.len() as i64 - spare) as u32, holders, bytes, is_doubtful, is_rest: true })
    }
}
