//! Summarizes a vault's stripes as a *count*, from which the verdict is computed.
//!
//! A count groups the stripes into *holder sets*: "so many bytes can be read if `needed` of these nodes are up". The
//! weakest sets are reported individually, and the rest are merged pessimistically.
//!
//! A *source* is a node that reports its shards, and it is *counted* if it is up and its report is current. A *class*
//! is a group of stripes with the same scheme and holders. A stripe is *listed* if its upload is known to have been
//! acknowledged.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::wire::{HolderSet, VaultCount};
use smallvec::SmallVec;

use super::stripes::{ListState, Shard, StripeClass, StripeTable};

/// What a count depends on besides the stripes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct CountInputs {
    /// The nodes whose shards may count, by their source numbers.
    pub(crate) nodes: BTreeMap<u16, CountedNode>,
    /// The number of nodes that have not reported. They may hold the rest of a stripe that the list is missing.
    pub(crate) unreported: usize,
    /// The maximum number of holder sets that are reported individually.
    pub(crate) sets: usize,
}

/// A source, as a count sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CountedNode {
    /// Its index among the count's sources.
    pub(crate) position: u32,
    /// It is up, and its holdings are current.
    pub(crate) is_counted: bool,
    /// The index of the first source in its zone, if it has a zone.
    pub(crate) zone: Option<u32>,
}

type Holders = SmallVec<[u32; 16]>;

/// A holder set. Sets sort weakest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SortedSet {
    /// How many more counted holders may fail. It is negative if the stripes cannot be read.
    spare: i64,
    /// The stripes may never have been acknowledged.
    is_doubtful: bool,
    needed: u32,
    holders: Holders,
}

impl CountInputs {
    /// Returns one holder for each distinct shard, counted nodes first, and how many of them are needed for a read.
    fn holders(&self, class: &StripeClass) -> (SmallVec<[CountedNode; 16]>, usize) {
        let by_node = class.shards.chunk_by(|one, other| one.node == other.node);
        let mut nodes: SmallVec<[(CountedNode, &[Shard]); 16]> =
            by_node.filter_map(|shards| Some((*self.nodes.get(&shards[0].node)?, shards))).collect();
        nodes.sort_by_key(|(node, shards)| (!node.is_counted, shards.len()));
        let mut holders = SmallVec::<[CountedNode; 16]>::new();
        // Bit sets of shard indices: those that have been assigned a holder, and those on counted nodes.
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
        // Fewer than k nodes may hold k shards between them. The stripe is then readable, but needs all of them.
        let k = class.scheme.map_or(1, |scheme| scheme.k());
        let counted_holders = holders.iter().filter(|it| it.is_counted).count();
        if counted_holders < k && reachable.count_ones() as usize >= k {
            holders.truncate(counted_holders);
            return (holders, counted_holders);
        }
        (holders, k)
    }

    /// Returns whether it is unknown if the stripes of a class were acknowledged, or `None` if they do not count.
    fn is_doubtful(&self, class: &StripeClass) -> Option<bool> {
        match class.need {
            ListState::Listed => Some(false),
            ListState::Unlisted if class.is_placed() => Some(false),
            ListState::Unlisted => {
                (class.holders().count() + self.unreported >= class.scheme?.degraded_minimum()).then_some(true)
            }
            ListState::Dropped => None,
        }
    }

    /// Counts one vault.
    pub(super) fn count(&self, vault: u64, stripes: &StripeTable) -> VaultCount {
        let mut sets = BTreeMap::<SortedSet, u64>::new();
        // The zones with several holders of a stripe, whose failure would make it unreadable.
        let mut vital = BTreeSet::new();
        // The smallest number of shards (k + m) of any stripe.
        let mut narrowest = None;
        for (class, _, bytes) in stripes.classes() {
            let Some(is_doubtful) = self.is_doubtful(class) else { continue };
            let (nodes, needed) = self.holders(class);
            let counted_holders = || nodes.iter().filter(|node| node.is_counted);
            let spare = counted_holders().count() as i64 - needed as i64;
            let mut zones: Holders = counted_holders().filter_map(|node| node.zone).collect();
            zones.sort_unstable();
            vital.extend(zones.chunk_by(PartialEq::eq).filter(|same| same.len() as i64 > spare.max(1)).map(|it| it[0]));
            narrowest = narrowest.into_iter().chain(class.scheme.map(|scheme| scheme.n() as u32)).min();
            let mut holders: Holders = nodes.iter().map(|node| node.position).collect();
            holders.sort_unstable();
            *sets.entry(SortedSet { spare, is_doubtful, needed: needed as u32, holders }).or_default() += bytes;
        }
        let mut sets = sets.into_iter();
        let reported = sets.by_ref().take(self.sets).map(|(SortedSet { is_doubtful, needed, holders, .. }, bytes)| {
            HolderSet { holders: holders.into_vec(), needed, bytes, is_doubtful, is_rest: false }
        });
        let mut reported: Vec<HolderSet> = reported.collect();
        let (unreadable, readable): (Vec<_>, Vec<_>) = sets.partition(|(set, _)| set.spare < 0);
        reported.extend([unreadable, readable].iter().filter_map(|sets| self.merge_sets(sets)));
        VaultCount { vault, sets: reported, narrowest, vital: vital.into_iter().collect() }
    }

    /// Merges holder sets into one that is at least as weak: the loss of any of their holders costs it a spare shard.
    fn merge_sets(&self, sets: &[(SortedSet, u64)]) -> Option<HolderSet> {
        let &(SortedSet { spare, is_doubtful, .. }, _) = sets.first()?;
        let all: BTreeSet<u32> = sets.iter().flat_map(|(set, _)| set.holders.iter().copied()).collect();
        let counted = self.nodes.values().filter(|node| node.is_counted && all.contains(&node.position));
        let holders: Vec<u32> = counted.map(|node| node.position).collect();
        let bytes = sets.iter().filter(|(set, _)| set.spare <= spare.max(-1)).map(|(_, bytes)| bytes).sum();
        Some(HolderSet { needed: (holders.len() as i64 - spare) as u32, holders, bytes, is_doubtful, is_rest: true })
    }
}
