//! Summarizes a vault's stripes as a *count*, from which the verdict is computed.
//!
//! A count groups the stripes into *holder sets*: "so many bytes can be read if `needed` of these nodes are up". The
//! weakest sets are reported individually, and the rest are merged pessimistically.
//!
//! A *source* is a node that reports its shards, and it is *available* if it is up and its report is current. The
//! stripe table names a source by its permanent *number*, while a count names it by its *position* in the count's own
//! list of sources. A *class* is a group of stripes with the same scheme and holders. A stripe is *listed* if its
//! upload is known to have been acknowledged.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::wire::{HolderSet, VaultCount};
use smallvec::SmallVec;

use super::stripes::{ListState, Shard, StripeClass, StripeTable};

/// What a count depends on besides the stripes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct CountInputs {
    /// The nodes whose shards may count, by their source numbers.
    pub(crate) nodes: BTreeMap<u16, SourceInfo>,
    /// The number of nodes that have not reported, while the list may be incomplete. They may hold further shards of an
    /// unlisted stripe.
    pub(crate) unreported_node_count: usize,
    /// The maximum number of holder sets that are reported individually.
    pub(crate) max_sets: usize,
}

/// A source, as a count sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SourceInfo {
    /// Its index among the count's sources.
    pub(crate) position: u32,
    /// It is up, and its holdings are current.
    pub(crate) is_available: bool,
    /// Its zone, if it has one. A zone is identified by the position of its first source.
    pub(crate) zone: Option<u32>,
}

/// Positions in the count's list of sources.
type Positions = SmallVec<[u32; 16]>;

/// The holders on which the stripes of a class depend.
struct DistinctHolders {
    /// One holder for each distinct shard, the available ones first.
    nodes: SmallVec<[SourceInfo; 16]>,
    /// How many of them are needed for a read.
    needed: usize,
}

/// Whether the upload of a stripe was acknowledged to its writer.
#[derive(PartialEq, Eq)]
enum Acknowledged {
    Yes,
    /// The stripe is unlisted, but the nodes that have not reported could give it enough holders.
    Possibly,
    /// The stripe has too few holders or was pruned, so the count ignores it.
    NoOrPruned,
}

/// A holder set. Sets sort weakest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SortedSet {
    /// How many more available holders may fail. It is negative if the stripes cannot be read.
    spare: i64,
    /// The stripes may never have been acknowledged.
    is_doubtful: bool,
    needed: u32,
    holders: Positions,
}

impl CountInputs {
    /// Pairs each holder with one shard that no other holder is paired with. The verdict counts nodes, so neither two
    /// copies of a shard nor two shards on a node may count twice.
    fn distinct_holders(&self, class: &StripeClass) -> DistinctHolders {
        let by_node = class.shards.chunk_by(|left, right| left.node == right.node);
        let mut candidates: SmallVec<[(SourceInfo, &[Shard]); 16]> =
            by_node.filter_map(|shards| Some((*self.nodes.get(&shards[0].node)?, shards))).collect();
        // Available nodes choose first, and among them those with the fewest shards to choose from.
        candidates.sort_by_key(|(node, shards)| (!node.is_available, shards.len()));

        let mut nodes = SmallVec::<[SourceInfo; 16]>::new();
        // These two are bit sets of shard indices.
        let mut paired_shards = 0_u128;
        let mut available_shards = 0_u128;
        for (node, shards) in candidates {
            let mut shard_bits = shards.iter().map(|shard| 1_u128 << shard.index);
            if node.is_available {
                available_shards |= shard_bits.clone().sum::<u128>();
            }
            if let Some(bit) = shard_bits.find(|bit| paired_shards & bit == 0) {
                paired_shards |= bit;
                nodes.push(node);
            }
        }

        // Fewer than k nodes may hold k shards between them. The stripe is then readable, but needs all of them.
        let k = class.scheme.map_or(1, |scheme| scheme.k());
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

    /// Counts one vault. `vault` is the first eight bytes of its id.
    pub(super) fn count_vault(&self, vault: u64, stripes: &StripeTable) -> VaultCount {
        let mut bytes_by_set = BTreeMap::<SortedSet, u64>::new();
        let mut critical_zones = BTreeSet::new();
        let mut min_shard_count: Option<u32> = None;
        for (class, _, bytes) in stripes.classes() {
            let acknowledged = self.was_acknowledged(class);
            if acknowledged == Acknowledged::NoOrPruned {
                continue;
            }
            let DistinctHolders { nodes, needed } = self.distinct_holders(class);
            let spare = nodes.iter().filter(|node| node.is_available).count() as i64 - needed as i64;
            add_critical_zones(&nodes, spare, &mut critical_zones);
            if let Some(scheme) = class.scheme {
                let shard_count = scheme.n() as u32;
                min_shard_count = Some(min_shard_count.unwrap_or(shard_count).min(shard_count));
            }
            let mut holders: Positions = nodes.iter().map(|node| node.position).collect();
            holders.sort_unstable();
            let is_doubtful = acknowledged == Acknowledged::Possibly;
            *bytes_by_set.entry(SortedSet { spare, is_doubtful, needed: needed as u32, holders }).or_default() += bytes;
        }
        let sets = self.sets_to_report(bytes_by_set);
        VaultCount { vault, sets, narrowest: min_shard_count, vital: critical_zones.into_iter().collect() }
    }

    /// Returns the weakest sets as they are. Of the rest, it merges the unreadable ones into one set and the readable
    /// ones into another.
    fn sets_to_report(&self, bytes_by_set: BTreeMap<SortedSet, u64>) -> Vec<HolderSet> {
        let mut weakest_first = bytes_by_set.into_iter();
        let mut reported = Vec::new();
        for (SortedSet { is_doubtful, needed, holders, .. }, bytes) in weakest_first.by_ref().take(self.max_sets) {
            reported.push(HolderSet { holders: holders.into_vec(), needed, bytes, is_doubtful, is_rest: false });
        }
        let (unreadable, readable): (Vec<_>, Vec<_>) = weakest_first.partition(|(set, _)| set.spare < 0);
        reported.extend(self.merge_sets(&unreadable));
        reported.extend(self.merge_sets(&readable));
        reported
    }

    /// Merges sorted holder sets into one that is at least as weak. It has all their available holders, and tolerates
    /// only as many failures as the weakest set.
    fn merge_sets(&self, sets: &[(SortedSet, u64)]) -> Option<HolderSet> {
        let &(SortedSet { spare: min_spare, is_doubtful, .. }, _) = sets.first()?;
        let all_holders: BTreeSet<u32> = sets.iter().flat_map(|(set, _)| set.holders.iter().copied()).collect();
        let available = self.nodes.values().filter(|node| node.is_available && all_holders.contains(&node.position));
        let holders: Vec<u32> = available.map(|node| node.position).collect();
        // Report only the bytes that are most at risk: all unreadable ones, or else those of the weakest sets.
        let most_at_risk = sets.iter().filter(|(set, _)| set.spare < 0 || set.spare <= min_spare);
        let bytes = most_at_risk.map(|(_, bytes)| bytes).sum();
        let needed = (holders.len() as i64 - min_spare) as u32;
        Some(HolderSet { needed, holders, bytes, is_doubtful, is_rest: true })
    }
}

/// Adds the zones whose failure would make a stripe unreadable, because they have more than `spare` of its available
/// `holders`. A zone with a single holder is left out, since its failure is that of one node.
fn add_critical_zones(holders: &[SourceInfo], spare: i64, critical_zones: &mut BTreeSet<u32>) {
    let mut zones: Positions = holders.iter().filter(|node| node.is_available).filter_map(|node| node.zone).collect();
    zones.sort_unstable();
    for same_zone in zones.chunk_by(PartialEq::eq) {
        let holder_count = same_zone.len() as i64;
        if holder_count > 1 && holder_count > spare {
            critical_zones.insert(same_zone[0]);
        }
    }
}
