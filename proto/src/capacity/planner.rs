//! `SchemePlanner` calculates what an erasure scheme would give on a set of disks: capacity, availability, durability.
//!
//! It knows only each node's offered capacity, uptime and *zone* (a failure domain, such as one member's home). It
//! knows nothing of the stored data or the current scheme, and decides nothing. `capacity::cluster` knows both, and
//! decides the cluster's scheme. It uses the planner in one of two ways:
//!
//! - Up to 32 nodes vote on the scheme. The planner supplies the candidates (`ranking`, `spare`), and each node votes
//!   for the best one that leaves every member enough space.
//! - A larger cluster does not vote, and takes `best_scoring_scheme`, which this file computes. So does a cluster in
//!   which too few nodes have voted yet.
//!
//! Tolerating two failures takes priority over capacity, and each further failure may cost 5 % of it. From five nodes
//! on, the scheme also leaves a spare node for repair. Equal nodes that join one by one vote for these schemes:
//!
//! | nodes | 1 | 2 | 3 | 4-6 | 7-8 | 9-10 | 11-12 | 13-14 | 15 |
//! |---|---|---|---|---|---|---|---|---|---|
//! | scheme | 1+0 | 1+1 | 1+2 | 2+2 | 3+3 | 4+4 | 5+5 | 6+6 | 7+7 |
//!
//! The free functions at the end need no planner. Devices use them to fit an upload to the nodes that are up, and to
//! decide whether to recode stored data.

mod durability;
mod free_capacity;
mod ranking;
mod spare;

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;

pub(crate) use self::durability::MAX_MODELLED_NODES;
pub use self::durability::{ASSUMED_REPAIR_RATE, DurabilityEstimate, NODE_REPLACEMENT_TIME};
pub use self::free_capacity::{FreeCapacity, capacity_for_stripes, free_shard_space, shards_fit};
pub(crate) use self::free_capacity::{max_column_bytes, shard_space};
use crate::coding::availability::ASSUMED_UPTIME;
use crate::member::{MemberTable, SignedRecord};
use crate::stripe::Scheme;

/// The most data shards. Repair reads k shards to rebuild one, so k = 10 would save 10 % of the space but cost 40 %
/// more repair traffic.
const MAX_DATA_SHARDS: usize = 7;

/// The most shards. Each costs a request and a sync.
const MAX_SHARDS: usize = 30;

/// Data is considered safe once it tolerates this many failures.
pub const SAFE_PARITY: usize = 2;

/// A file that is unavailable for this fraction of the time is available enough. More parity then adds no score.
const ACCEPTABLE_UNAVAILABILITY: f64 = 0.0015;

/// The exponent that trades capacity for availability: cutting the downtime to a tenth is worth losing 37 % of the
/// capacity.
const AVAILABILITY_WEIGHT: f64 = 0.2;

/// Capacity counts only this much if using it would put more than m shards of a stripe into one zone, whose loss would
/// then make the stripe unreadable.
const SINGLE_ZONE_WEIGHT: f64 = 0.5;

/// Three nodes keep three copies, unless two copies give at least this many times the capacity.
const MAX_THIRD_COPY_COST: f64 = 3.0;

/// A node is tiny if the second largest disk is this many times larger. Tiny nodes do not raise the required parity.
const TINY_RATIO: u64 = 100;

/// The properties of a node that matter for planning.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct NodeProfile {
    /// The bytes that the node offers.
    pub(crate) capacity: u64,
    /// The node's failure domain. An empty name is a zone of its own.
    pub(crate) zone: String,
    /// The fraction of the time that the node is up, from 0 to 1.
    pub(crate) uptime: f64,
}

impl NodeProfile {
    pub(crate) fn of(table: &MemberTable, record: &SignedRecord) -> Self {
        let percent = table.advertisement(&record.node()).and_then(|signed| signed.capabilities.uptime_percent);
        let uptime = percent.map_or(ASSUMED_UPTIME, |percent| f64::from(percent) / 100.0);
        Self { capacity: record.weight(), zone: record.cert.zone().into(), uptime }
    }
}

/// Evaluates schemes for a fixed set of nodes.
#[derive(Debug, Clone, PartialEq)]
pub struct SchemePlanner {
    /// The largest first.
    nodes: Vec<NodeProfile>,
}

impl SchemePlanner {
    /// Plans for these nodes.
    #[must_use]
    pub(crate) fn new(nodes: impl IntoIterator<Item = NodeProfile>) -> Self {
        let sanitize = |node: NodeProfile| {
            let uptime = if node.uptime.is_nan() { ASSUMED_UPTIME } else { node.uptime.clamp(0.0, 1.0) };
            NodeProfile { capacity: node.capacity.max(1), uptime, ..node }
        };
        let mut nodes: Vec<NodeProfile> = nodes.into_iter().map(sanitize).collect();
        nodes.sort_by_key(|node| Reverse(node.capacity));
        Self { nodes }
    }

    /// Plans for the nodes of a table's ring. A node that has not measured its uptime has [`ASSUMED_UPTIME`].
    #[must_use]
    pub fn of(table: &MemberTable) -> Self {
        Self::new(table.members().filter(|record| !record.leaving).map(|record| NodeProfile::of(table, record)))
    }

    /// Plans for identical nodes, each in a zone of its own.
    #[must_use]
    pub fn for_identical_nodes(count: usize, uptime: f64) -> Self {
        Self::new(vec![NodeProfile { capacity: 1 << 40, zone: String::new(), uptime }; count.min(MAX_MODELLED_NODES)])
    }

    /// Returns the nodes' mean uptime.
    #[must_use]
    pub fn uptime(&self) -> f64 {
        let sum: f64 = self.nodes.iter().map(|node| node.uptime).sum();
        if self.nodes.is_empty() { ASSUMED_UPTIME } else { sum / self.nodes.len() as f64 }
    }

    /// Returns the scheme with the best score, for a cluster that does not vote. This takes some milliseconds.
    #[must_use]
    pub fn best_scoring_scheme(&self) -> Scheme {
        // Lower all uptimes until their mean is at most `ASSUMED_UPTIME`. A higher uptime would favour less parity. But
        // a good month says little about the years that data must last, and parity also protects against failed disks.
        let excess_uptime = (self.uptime() - ASSUMED_UPTIME).max(0.0);
        let cautious_planner = Self::new(
            self.nodes.iter().map(|node| NodeProfile { uptime: node.uptime - excess_uptime, ..node.clone() }),
        );

        // Among equal scores the first scheme wins, which has the fewest shards.
        let mut best: Option<(f64, Scheme)> = None;
        for scheme in self.schemes_tolerating_two_failures() {
            let score = cautious_planner.score(scheme);
            if best.is_none_or(|(best_score, _)| score > best_score * (1.0 + 1e-6)) {
                best = Some((score, scheme));
            }
        }
        // If no scheme tolerates two failures, keep two plain copies, or one on a single node.
        best.map_or_else(|| replication_scheme(self.nodes.len().clamp(1, 2)), |(_, scheme)| scheme)
    }

    /// Returns the schemes that tolerate at least two failures, the narrowest first. The list is empty if the disks
    /// allow only one or two plain copies. At least half of a stripe is parity, because otherwise an upload would need
    /// nearly all nodes.
    fn schemes_tolerating_two_failures(&self) -> Vec<Scheme> {
        // The narrowest erasure code is 2+2, so fewer than four nodes tolerate two failures only with three copies.
        if self.node_count_without_tiny() < 4 && self.is_third_copy_too_costly() {
            return Vec::new();
        }
        let widths = 3..=self.nodes.len().min(MAX_SHARDS);
        let schemes =
            widths.flat_map(|n| (1..=MAX_DATA_SHARDS.min(n / 2)).filter_map(move |k| Scheme::new(k, n - k).ok()));
        // Plain replication is a candidate only if it gives more capacity than every erasure code.
        let erasure_codes = schemes.clone().filter(|scheme| scheme.k() > 1);
        let best_coded_capacity = erasure_codes.map(|scheme| self.capacity(scheme)).max();
        let beats_erasure_codes = |scheme| best_coded_capacity.is_none_or(|best| self.capacity(scheme) > best);
        schemes.filter(|scheme| scheme.k() > 1 || beats_erasure_codes(*scheme)).collect()
    }

    fn is_third_copy_too_costly(&self) -> bool {
        let with_three_copies = self.capacity(replication_scheme(3)) as f64;
        let with_two_copies = self.capacity(replication_scheme(2)) as f64;
        with_three_copies * MAX_THIRD_COPY_COST <= with_two_copies
    }

    /// Counts the nodes that are not tiny by `TINY_RATIO`.
    fn node_count_without_tiny(&self) -> usize {
        let second_largest_capacity = self.nodes.get(1).map_or(0, |node| node.capacity);
        self.nodes.iter().filter(|node| node.capacity >= second_largest_capacity / TINY_RATIO).count()
    }

    /// Returns the capacity that survives the loss of any zone, or half of the whole capacity if that is more.
    fn zone_weighted_capacity(&self, scheme: Scheme) -> f64 {
        self.zone_tolerant_capacity(scheme).max(self.capacity(scheme) as f64 * SINGLE_ZONE_WEIGHT)
    }

    /// Scores a scheme by capacity × availability² / unavailability^0.2. For example, raising the availability from
    /// 90 % to 99 % nearly doubles the score.
    fn score(&self, scheme: Scheme) -> f64 {
        let capacity = self.zone_weighted_capacity(scheme);
        let availability = self.estimate(scheme).availability.min(1.0 - ACCEPTABLE_UNAVAILABILITY);
        // The squared availability dominates among low values, such as 40 % and 80 %. The last factor dominates among
        // high ones, such as 99 % and 99.9 %.
        capacity * availability.powi(2) * (1.0 - availability).powf(-AVAILABILITY_WEIGHT)
    }

    /// Returns the bytes of files that the empty disks would hold with a scheme.
    #[must_use]
    pub fn capacity(&self, scheme: Scheme) -> u64 {
        capacity_for_stripes(self.nodes.iter().map(|node| node.capacity).collect(), scheme.k(), scheme.n())
    }

    /// Returns the capacity if no zone may hold more than m shards of a stripe, found by bisection.
    fn zone_tolerant_capacity(&self, scheme: Scheme) -> f64 {
        // The key is the zone's name. Nodes without a zone are kept apart by their index.
        let mut disks_by_zone: BTreeMap<(&str, usize), Vec<f64>> = BTreeMap::new();
        for (index, NodeProfile { zone, capacity, .. }) in self.nodes.iter().enumerate() {
            disks_by_zone.entry((zone, if zone.is_empty() { index } else { 0 })).or_default().push(*capacity as f64);
        }
        // Files fit if each of their stripes can get n shards, with at most one on each disk and m in each zone.
        let fits = |file_bytes: f64| {
            // A disk needs `file_bytes / k` bytes to hold a shard of every stripe. A smaller disk holds a fraction.
            let shards_per_stripe_on_disk = |capacity: &f64| (capacity * scheme.k() as f64 / file_bytes).min(1.0);
            let shards_per_stripe_in_zone =
                |disks: &Vec<f64>| disks.iter().map(shards_per_stripe_on_disk).sum::<f64>().min(scheme.m() as f64);
            disks_by_zone.values().map(shards_per_stripe_in_zone).sum::<f64>() >= scheme.n() as f64
        };
        let mut low = 0.0;
        let mut high = self.capacity(scheme) as f64;
        let no_zone_can_exceed_parity = disks_by_zone.values().all(|disks| disks.len() <= scheme.m());
        if no_zone_can_exceed_parity {
            return high;
        }
        for _ in 0..24 {
            let middle = f64::midpoint(low, high);
            if fits(middle) {
                low = middle;
            } else {
                high = middle;
            }
        }
        low
    }
}

/// Returns the scheme that stores `count` plain copies.
#[expect(clippy::expect_used, reason = "callers ask for one to three copies")]
pub(crate) fn replication_scheme(count: usize) -> Scheme {
    Scheme::new(1, count - 1).expect("a count in range")
}

/// Returns the scheme for an upload while only `up_count` nodes answer. It is the `planned` scheme, with its parity cut
/// until the upload can succeed on those nodes, but not below two. For example, 4+4 becomes 4+2 if five nodes are up.
#[must_use]
pub fn narrow_scheme(planned: Scheme, up_count: usize) -> Scheme {
    // An upload must store the k data shards and half of the parity shards. So k + m / 2 <= up_count, which means
    // m <= 2 * (up_count - k). Taking that difference as at least 1 keeps two parity shards.
    let parity = 2 * up_count.saturating_sub(planned.k()).max(1);
    Scheme::new(planned.k(), parity.min(planned.m())).unwrap_or(planned)
}

/// Returns how many failures a scheme tolerates on a ring of `nodes`, which may have shrunk since the data was stored.
#[must_use]
pub fn failures_tolerated(scheme: Scheme, nodes: usize) -> usize {
    scheme.n().min(nodes).saturating_sub(scheme.k())
}

/// Orders schemes, the weakest first: by the failures tolerated, then by the number of nodes that a read needs.
#[must_use]
pub fn strength(scheme: Scheme, nodes: usize) -> impl Ord {
    // Assume at least three nodes, so that 1+2 is stronger than 1+1 even on two. Repair adds its third copy when the
    // next node joins.
    (failures_tolerated(scheme, nodes.max(3)), Reverse(scheme.k()), Reverse(scheme.n()))
}

/// Whether data should be recoded automatically from the `old` scheme to the `new` one, on a ring of `nodes`.
///
/// The data must then tolerate at least 50 % more failures, such as 3 instead of 2. With three or more nodes, recoding
/// must also not cut the parity below two, since the missing nodes may come back.
#[must_use]
pub fn is_worth_recoding(old: Scheme, new: Scheme, nodes: usize) -> bool {
    let keeps_enough_parity = nodes < 3 || new.m() >= old.m().min(2);
    let before = failures_tolerated(old, nodes);
    let after = failures_tolerated(new, nodes);
    keeps_enough_parity && after > before && 2 * after >= 3 * before
}
