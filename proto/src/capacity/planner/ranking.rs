//! Ranks the schemes that fit a cluster, and picks the best ones for each number of tolerated failures.
//!
//! A scheme's parity, m, is the number of node failures that it tolerates. There are two orderings:
//!
//! - `ranked_schemes` is for automatic changes, which must not cost anybody much space. Once two failures are
//!   tolerated, it goes mainly by capacity. So five equal nodes rank 2+2 above 2+3.
//! - `best_with_parity` and `recommended_scheme` are for a person, who may give up space. They go by availability
//!   first, and then prefer a scheme that leaves a spare node (`spare`). So if those five nodes are often off, 2+3 can
//!   come before 2+2.
//!
//! A large cluster does not vote, and takes the planner's `best_scoring_scheme` instead.
//!
//! Schemes are compared by their *zone-weighted* capacity, which counts for less if one failure domain would have to
//! hold more than m shards of a stripe.

use std::cmp::Reverse;

use super::{MAX_DATA_SHARDS, SchemePlanner, replication_scheme};
use crate::stripe::Scheme;

/// The fraction of the time for which a file should be available. A restore waits during the rest.
const TARGET_AVAILABILITY: f64 = 0.85;

/// The most bytes that are stored for one byte of files.
const MAX_OVERHEAD: usize = 4;

/// A scheme with this fraction of the best capacity counts as equal, and wins if it tolerates more failures.
const NEARLY_BEST_CAPACITY: f64 = 0.95;

/// In the ranking, each further tolerated failure is worth this factor of capacity.
const VALUE_PER_PARITY_SHARD: f64 = 1.05;

/// How good a scheme is; greater is better. The fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SchemeRank {
    /// The parity, up to `SAFE_PARITY`, which is 2. Tolerating two failures takes priority over capacity.
    parity_up_to_safe: usize,
    /// The zone-weighted capacity, with a bonus for each parity shard.
    value: u128,
}

/// From this many nodes on (15), even a stripe of 7+7 leaves some nodes out. A file's stripes then lie on different
/// nodes, so the file is less available than each of its stripes.
const LARGE_CLUSTER_NODES: usize = 2 * MAX_DATA_SHARDS + 1;

impl SchemePlanner {
    /// Returns all schemes that fit these nodes, the best first.
    pub(crate) fn ranked_schemes(&self) -> Vec<Scheme> {
        let mut schemes = Vec::from_iter(self.fitting_schemes(1));
        schemes.sort_by_cached_key(|scheme| Reverse(self.rank(*scheme)));
        schemes
    }

    /// Returns how good a scheme is for an automatic change.
    pub(crate) fn rank(&self, scheme: Scheme) -> SchemeRank {
        let value = self.zone_weighted_capacity(scheme) * VALUE_PER_PARITY_SHARD.powi(scheme.m() as i32);
        SchemeRank { parity_up_to_safe: scheme.m().min(super::SAFE_PARITY), value: value as u128 }
    }

    /// Returns the schemes that fit these nodes, and tolerate at least `min_parity` failures.
    fn fitting_schemes(&self, min_parity: usize) -> impl Iterator<Item = Scheme> {
        let schemes_with_k = move |k: usize| {
            // Require at least as much parity as data. With less, an upload would need nearly all nodes, since it must
            // store more than k shards to be safe.
            let min_m = k.max(min_parity);
            let max_m = (MAX_OVERHEAD - 1) * k;
            (min_m..=max_m).flat_map(move |m| Scheme::new(k, m))
        };
        (1..=MAX_DATA_SHARDS).flat_map(schemes_with_k).filter(|scheme| scheme.n() <= self.nodes.len())
    }

    /// Returns the scheme with the most capacity among those that are durable and available enough, or a single copy if
    /// none fits.
    #[must_use]
    pub fn recommended_scheme(&self) -> Scheme {
        self.best_with_parity(self.target_parity()).first().copied().unwrap_or(replication_scheme(1))
    }

    /// Returns the fewest failures that data should tolerate on these nodes. It is three once 3+3 leaves a spare node.
    pub(crate) fn target_parity(&self) -> usize {
        if Scheme::new(3, 3).is_ok_and(|scheme| self.leaves_spare_node(scheme)) {
            3
        } else if self.schemes_tolerating_two_failures().is_empty() {
            // The disks allow no scheme that tolerates two failures at an acceptable cost.
            1
        } else {
            2
        }
    }

    /// Returns the best schemes that tolerate at least `min_parity` failures, in this order:
    ///
    /// 1. in a large cluster, the scheme that balances capacity against availability, if it leaves a spare node;
    /// 2. among the most available schemes, those with the most capacity. A scheme without a spare node counts only if
    ///    no other is as available;
    /// 3. among all schemes, those with the most capacity.
    ///
    /// `recommended_scheme` takes the first, and `schemes_to_offer` shows a person all of them.
    pub(crate) fn best_with_parity(&self, min_parity: usize) -> Vec<Scheme> {
        let mut best = Vec::new();
        // In a large cluster, a file's stripes lie on different nodes. The file depends on all of those, and needs more
        // parity.
        if self.nodes.len() >= LARGE_CLUSTER_NODES {
            let for_large_cluster = self.best_scoring_scheme();
            if for_large_cluster.m() >= min_parity && self.is_narrow_enough(for_large_cluster) {
                best.push(for_large_cluster);
            }
        }

        let all_schemes = Vec::from_iter(self.fitting_schemes(min_parity));
        let mut most_available = self.most_available(&all_schemes);
        if most_available.iter().any(|scheme| self.is_narrow_enough(*scheme)) {
            most_available.retain(|scheme| self.is_narrow_enough(*scheme));
        }
        let best_by_availability = self.with_most_capacity(most_available);
        let best_by_capacity = self.with_most_capacity(all_schemes);
        for scheme in best_by_availability.into_iter().chain(best_by_capacity) {
            if !best.contains(&scheme) {
                best.push(scheme);
            }
        }
        best
    }

    /// Returns those of the schemes that are the most available. All that reach the target count as equal.
    fn most_available(&self, schemes: &[Scheme]) -> Vec<Scheme> {
        let rated = Vec::from_iter(schemes.iter().map(|scheme| (*scheme, self.availability_up_to_target(*scheme))));
        let highest = rated.iter().map(|(_, availability)| *availability).fold(0.0, f64::max);
        rated.into_iter().filter(|(_, availability)| *availability >= highest).map(|(scheme, _)| scheme).collect()
    }

    /// Returns the availability of a file, capped at the target, above which it makes no difference.
    pub(crate) fn availability_up_to_target(&self, scheme: Scheme) -> f64 {
        self.estimate(scheme).availability.min(TARGET_AVAILABILITY)
    }

    /// Keeps the schemes with nearly the most capacity, and puts the safest first.
    fn with_most_capacity(&self, mut schemes: Vec<Scheme>) -> Vec<Scheme> {
        let best_capacity = schemes.iter().map(|scheme| self.zone_weighted_capacity(*scheme)).fold(0.0, f64::max);
        schemes.retain(|scheme| self.zone_weighted_capacity(*scheme) >= best_capacity * NEARLY_BEST_CAPACITY);
        schemes.sort_by_cached_key(|scheme| Reverse((scheme.m(), self.capacity(*scheme))));
        schemes
    }
}
