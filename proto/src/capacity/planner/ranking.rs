//! Ranks the schemes that fit a cluster, and picks the best ones for each number of tolerated failures.
//!
//! A scheme's parity, m, is the number of node failures that it tolerates. There are three results:
//!
//! - `ranked_schemes` orders the schemes for automatic changes in a cluster whose nodes vote on the scheme.
//! - `best_with_parity` picks the schemes that a person is offered, for each amount of parity.
//! - `recommended_scheme` is the one of those picks that is recommended.
//!
//! Schemes are compared by their *zone-weighted* capacity, which counts for less if one failure domain would have to
//! hold more than m shards of a stripe.

use std::cmp::Reverse;

use super::{MAX_DATA_SHARDS, SchemePlanner, replication_scheme};
use crate::stripe::Scheme;

/// From this many nodes on, data should tolerate three failures. Its annual probability of loss is then below 1/2,000.
const MIN_NODES_FOR_THREE_PARITY: usize = 6;

/// The fraction of the time for which a file should be available. A restore waits during the rest.
const TARGET_AVAILABILITY: f64 = 0.85;

/// The most bytes that are stored for one byte of files.
const MAX_OVERHEAD: usize = 4;

/// A scheme with this fraction of the best capacity counts as equal, and wins if it tolerates more failures.
const NEARLY_BEST_CAPACITY: f64 = 0.95;

/// In the ranking, each further tolerated failure is worth this factor of capacity.
const VALUE_PER_PARITY_SHARD: f64 = 1.05;

impl SchemePlanner {
    /// Returns all schemes that fit these nodes, the best first.
    pub(crate) fn ranked_schemes(&self) -> Vec<Scheme> {
        let mut schemes = Vec::from_iter(self.fitting_schemes(1));
        schemes.sort_by_cached_key(|scheme| Reverse(self.rank(*scheme)));
        schemes
    }

    /// Returns a scheme's rank; greater is better. Tolerating two failures takes priority over capacity.
    pub(crate) fn rank(&self, scheme: Scheme) -> (usize, u128) {
        let parity_up_to_two = scheme.m().min(2);
        let value = self.zone_weighted_capacity(scheme) * VALUE_PER_PARITY_SHARD.powi(scheme.m() as i32);
        (parity_up_to_two, value as u128)
    }

    /// Returns the schemes that fit these nodes, and tolerate at least `min_parity` failures.
    fn fitting_schemes(&self, min_parity: usize) -> impl Iterator<Item = Scheme> {
        // Require at least as much parity as data, because otherwise an upload would need nearly all nodes.
        let schemes_with_k =
            move |k: usize| (k.max(min_parity)..=(MAX_OVERHEAD - 1) * k).flat_map(move |m| Scheme::new(k, m));
        (1..=MAX_DATA_SHARDS).flat_map(schemes_with_k).filter(|scheme| scheme.n() <= self.nodes.len())
    }

    /// Returns the scheme with the most capacity among those that are durable and available enough.
    #[must_use]
    pub fn recommended_scheme(&self) -> Scheme {
        self.best_with_parity(self.target_parity()).first().copied().unwrap_or(replication_scheme(1))
    }

    /// Returns the fewest failures that data should tolerate on these nodes.
    pub(crate) fn target_parity(&self) -> usize {
        if self.substantial_node_count() >= MIN_NODES_FOR_THREE_PARITY {
            3
        } else if self.candidates().is_empty() {
            // The disks allow no scheme that tolerates two failures at an acceptable cost.
            1
        } else {
            2
        }
    }

    /// Returns the best schemes that tolerate at least `min_parity` failures. The most available ones come first,
    /// followed by those that only have the most capacity.
    pub(crate) fn best_with_parity(&self, min_parity: usize) -> Vec<Scheme> {
        let mut best = Vec::new();
        // With more nodes than the widest stripe has shards, a file depends on more of them, and needs more parity.
        if self.nodes.len() > 2 * MAX_DATA_SHARDS {
            let for_large_cluster = self.best_scheme();
            if for_large_cluster.m() >= min_parity {
                best.push(for_large_cluster);
            }
        }

        let all_schemes = Vec::from_iter(self.fitting_schemes(min_parity));
        let best_by_availability = self.with_most_capacity(self.most_available(&all_schemes));
        let best_by_capacity = self.with_most_capacity(all_schemes);
        for scheme in best_by_availability.into_iter().chain(best_by_capacity) {
            if !best.contains(&scheme) {
                best.push(scheme);
            }
        }
        best
    }

    /// Returns all of the schemes that have the highest capped availability.
    fn most_available(&self, schemes: &[Scheme]) -> Vec<Scheme> {
        let rated = Vec::from_iter(schemes.iter().map(|scheme| (*scheme, self.capped_availability(*scheme))));
        let highest = rated.iter().map(|(_, availability)| *availability).fold(0.0, f64::max);
        rated.into_iter().filter(|(_, availability)| *availability >= highest).map(|(scheme, _)| scheme).collect()
    }

    /// Returns the availability of a file, capped at the target, above which it makes no difference.
    pub(crate) fn capped_availability(&self, scheme: Scheme) -> f64 {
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
