//! Summarizes one vault's stripes for the verdict, the answer to whether the data is safe.
//!
//! The summary groups the stripes into *holder sets*. For example, the set "A, B and C; 2 needed; 5 GB" says that 5 GB
//! can be read while two of those nodes are up. The weakest sets are reported individually, and the rest are merged
//! pessimistically.
//!
//! The input is a `StripeTable`, which already groups the stripes with the same scheme and holders into a *class*. A
//! class also says whether its stripes are *listed* (their upload was acknowledged), *unlisted* (only holders have
//! reported them) or *dropped* (pruned).
//!
//! The table names a node by its `NodeNumber`. The summary is sent together with a list of nodes, and instead names
//! each node by its position in that list.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::wire::{HolderSet, SCHEMES_LIMIT, SchemeBytes, VaultCount as VaultSummary};
use smallvec::SmallVec;

use super::stripes::NodeNumber;
use super::stripes::{ListState, Shard, StripeClass, StripeTable};

/// What a summary depends on besides the stripes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct SummaryInputs {
    /// The nodes whose shards may count, by the numbers that the `StripeTable` uses for them.
    pub(crate) nodes: BTreeMap<NodeNumber, NodeInfo>,
    /// The number of nodes that have not reported their shards, and so may be further holders of a stripe. It is 0 if
    /// the inventory's list of acknowledged stripes can be trusted without them.
    pub(crate) unreported_node_count: usize,
    /// The maximum number of holder sets that are reported individually.
    pub(crate) max_sets: usize,
    /// Whether the cluster has settled on two copies, so that a stripe with the scheme 1+2 needs only two holders.
    pub(crate) is_third_copy_optional: bool,
}

/// What a summary needs to know about a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NodeInfo {
    pub(crate) position: NodePosition,
    /// It is up, and its report of its shards is current.
    pub(crate) is_available: bool,
    /// Its zone, if it has one. A zone is identified by the position of its first node.
    pub(crate) zone: Option<NodePosition>,
}

/// An index into the list of nodes that is sent with the summary.
type NodePosition = u32;
type Positions = SmallVec<[NodePosition; 16]>;

/// The holders on which the stripes of a class depend.
struct DistinctHolders {
    /// One holder for each distinct shard, the available ones first.
    nodes: SmallVec<[NodeInfo; 16]>,
    /// How many of them are needed for a read.
    needed: usize,
}

/// Whether the upload of a stripe was acknowledged to its writer.
#[derive(PartialEq, Eq)]
enum Acknowledged {
    Yes,
    /// The inventory does not list the stripe, but the nodes that have not reported could give it enough holders.
    Possibly,
    /// The stripe has too few holders or was pruned, so the summary ignores it.
    NoOrPruned,
}

/// A holder set. Sets sort weakest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RankedHolderSet {
    /// How many more available holders may fail. It is negative if the stripes cannot be read.
    tolerated_failures: i64,
    /// The stripes may never have been acknowledged.
    is_doubtful: bool,
    needed: u32,
    holders: Positions,
}

impl SummaryInputs {
    /// Pairs each holder with one shard that no other holder is paired with. The verdict counts nodes, so neither two
    /// copies of a shard nor two shards on a node may count twice.
    ///
    /// For example, if A has the shards 0 and 1 and B has only shard 1, B is paired with 1 and A with 0. If both have
    /// only shard 1, just one of them counts.
    fn distinct_holders(&self, class: &StripeClass) -> DistinctHolders {
        let by_node = class.shards.chunk_by(|left, right| left.node == right.node);
        let mut candidates: SmallVec<[(NodeInfo, &[Shard]); 16]> =
            by_node.filter_map(|shards| Some((*self.nodes.get(&shards[0].node)?, shards))).collect();
        // Available nodes choose first, and among them those with the fewest shards to choose from.
        candidates.sort_by_key(|(node, shards)| (!node.is_available, shards.len()));

        let mut nodes = SmallVec::<[NodeInfo; 16]>::new();
        // These two are bit sets of shard indices.
        let mut paired_shards = 0_u128;
        let mut available_shards = 0_u128;
        for (node, shards) in candidates {
            let mut shard_bits = shards.iter().map(|shard| 1_u128 << shard.index);
            if node.is_available {
                // A node's shards have different indices, so the sum of their bits is their union.
                available_shards |= shard_bits.clone().sum::<u128>();
            }
            if let Some(bit) = shard_bits.find(|bit| paired_shards & bit == 0) {
                paired_shards |= bit;
                nodes.push(node);
            }
        }

        // The scheme is unknown if no holder has reported the stripe. With k = 1 and no holders, it is unreadable.
        let k = class.scheme.map_or(1, |scheme| scheme.k());
        // Fewer than k nodes may hold k shards between them. The stripe is then readable, but needs all those nodes.
        let available_count = nodes.iter().filter(|node| node.is_available).count();
        if available_count < k && available_shards.count_ones() as usize >= k {
            nodes.truncate(available_count);
            return DistinctHolders { nodes, needed: available_count };
        }
        DistinctHolders { nodes, needed: k }
    }

    /// Decides whether the stripes of a class were acknowledged. A writer accepts an upload that has reached the
    /// scheme's `degraded_minimum` of holders.
    fn was_acknowledged(&self, class: &StripeClass) -> Acknowledged {
        match class.list_state {
            ListState::Listed => Acknowledged::Yes,
            ListState::Unlisted if class.has_enough_holders() => Acknowledged::Yes,
            ListState::Unlisted => {
                let possible_holders = class.holders().count() + self.unreported_node_count;
                let may_have_enough = class.scheme.is_some_and(|scheme| possible_holders >= scheme.degraded_minimum());
                if may_have_enough { Acknowledged::Possibly } else { Acknowledged::NoOrPruned }
            }
            ListState::Dropped => Acknowledged::NoOrPruned,
        }
    }

    /// Summarizes one vault. `vault` is the first eight bytes of its id.
    pub(super) fn summarize_vault(&self, vault: u64, stripes: &StripeTable) -> VaultSummary {
        let mut bytes_by_set = BTreeMap::<RankedHolderSet, u64>::new();
        let mut critical_zones = BTreeSet::new();
        let mut min_shard_count: Option<u32> = None;
        let mut bytes_by_scheme = BTreeMap::<(u32, u32), u64>::new();
        let mut pruned_bytes = 0;
        for (class, _, bytes) in stripes.classes() {
            if matches!(class.list_state, ListState::Dropped) && class.has_enough_holders() {
                pruned_bytes += bytes;
            }
            let acknowledged = self.was_acknowledged(class);
            if acknowledged == Acknowledged::NoOrPruned {
                continue;
            }
            let DistinctHolders { nodes, needed } = self.distinct_holders(class);
            let tolerated_failures = nodes.iter().filter(|node| node.is_available).count() as i64 - needed as i64;
            add_critical_zones(&nodes, tolerated_failures, &mut critical_zones);
            // Add the bytes to the totals by scheme. A scheme's *width* is the number of shards that it should have.
            if let Some(scheme) = class.scheme {
                let shard_count = scheme.n() as u32;
                min_shard_count = Some(min_shard_count.unwrap_or(shard_count).min(shard_count));
                let has_optional_copy = self.is_third_copy_optional && scheme.k() == 1 && shard_count == 3;
                let width = shard_count - u32::from(has_optional_copy);
                *bytes_by_scheme.entry((width, scheme.k() as u32)).or_default() += bytes;
            }
            // Add the bytes to the class's holder set.
            let mut holders: Positions = nodes.iter().map(|node| node.position).collect();
            holders.sort_unstable();
            let is_doubtful = acknowledged == Acknowledged::Possibly;
            *bytes_by_set
                .entry(RankedHolderSet { tolerated_failures, is_doubtful, needed: needed as u32, holders })
                .or_default() += bytes;
        }
        let sets = self.sets_to_report(bytes_by_set);
        let widest_first = bytes_by_scheme.into_iter().rev().take(SCHEMES_LIMIT);
        let schemes = widest_first.map(|((width, needed), bytes)| SchemeBytes { needed, width, bytes }).collect();
        // On the wire, `narrowest` is the fewest shards of any scheme, and `vital` the zones that must not fail.
        VaultSummary {
            vault,
            sets,
            narrowest: min_shard_count,
            vital: critical_zones.into_iter().collect(),
            schemes,
            pruned_bytes,
        }
    }

    /// Returns the weakest sets as they are. Of the rest, it merges the unreadable ones into one set and the readable
    /// ones into another.
    fn sets_to_report(&self, bytes_by_set: BTreeMap<RankedHolderSet, u64>) -> Vec<HolderSet> {
        let mut weakest_first = bytes_by_set.into_iter();
        // On the wire, `is_rest` marks a merged set.
        let mut reported = Vec::new();
        for (RankedHolderSet { is_doubtful, needed, holders, .. }, bytes) in weakest_first.by_ref().take(self.max_sets)
        {
            reported.push(HolderSet { holders: holders.into_vec(), needed, bytes, is_doubtful, is_rest: false });
        }
        let (unreadable, readable): (Vec<_>, Vec<_>) = weakest_first.partition(|(set, _)| set.tolerated_failures < 0);
        reported.extend(self.merge_sets(&unreadable));
        reported.extend(self.merge_sets(&readable));
        reported
    }

    /// Merges sorted holder sets into one that is at least as weak. It has all their available holders, and tolerates
    /// only as many failures as the weakest set.
    fn merge_sets(&self, sets: &[(RankedHolderSet, u64)]) -> Option<HolderSet> {
        let &(RankedHolderSet { tolerated_failures: min_tolerated_failures, is_doubtful, .. }, _) = sets.first()?;
        let all_holders: BTreeSet<u32> = sets.iter().flat_map(|(set, _)| set.holders.iter().copied()).collect();
        let available = self.nodes.values().filter(|node| node.is_available && all_holders.contains(&node.position));
        let holders: Vec<u32> = available.map(|node| node.position).collect();
        // Report only the bytes that are most at risk: all unreadable ones, or else those of the weakest sets.
        let most_at_risk = sets
            .iter()
            .filter(|(set, _)| set.tolerated_failures < 0 || set.tolerated_failures <= min_tolerated_failures);
        let bytes = most_at_risk.map(|(_, bytes)| bytes).sum();
        // Choose `needed` so that exactly `min_tolerated_failures` of the holders may fail. Of five holders, 3 are
        // needed if 2 may fail. For an unreadable set with -1, the result is 6, more than there are.
        let needed = (holders.len() as i64 - min_tolerated_failures) as u32;
        Some(HolderSet { needed, holders, bytes, is_doubtful, is_rest: true })
    }
}

/// Adds the zones whose failure would make a stripe unreadable, because they have more than `tolerated_failures` of its
/// available `holders`. A zone with a single holder is left out, since its failure is that of one node.
fn add_critical_zones(holders: &[NodeInfo], tolerated_failures: i64, critical_zones: &mut BTreeSet<u32>) {
    let mut zones: Positions = holders.iter().filter(|node| node.is_available).filter_map(|node| node.zone).collect();
    zones.sort_unstable();
    for same_zone in zones.chunk_by(PartialEq::eq) {
        let holder_count = same_zone.len() as i64;
        if holder_count > 1 && holder_count > tolerated_failures {
            critical_zones.insert(same_zone[0]);
        }
    }
}
