//! Ranks the schemes that fit a cluster, and picks the best ones for each number of tolerated failures.
//!
//! Automatic changes of the scheme follow the ranking. The picks are what a person is offered. `losses` is a number of
//! tolerated node failures, which equals a scheme's m.

use std::cmp::Reverse;

use super::{K_LIMIT, SchemePlanner, replication_scheme};
use crate::stripe::Scheme;

/// From this many nodes on, data should tolerate three failures. Its annual probability of loss is then below 1/2,000.
const THREE_LOSSES_FROM: usize = 6;

/// The fraction of the time for which a file should be available. A restore waits during the rest.
const TARGET_AVAILABILITY: f64 = 0.85;

/// The most bytes that are stored for one byte of files.
const OVERHEAD_LIMIT: usize = 4;

/// A scheme with this fraction of the best capacity counts as equal, and wins if it tolerates more failures.
const NEARLY_BEST_CAPACITY: f64 = 0.95;

/// In the ranking, each further tolerated failure is worth this factor of capacity.
const VALUE_PER_PARITY_SHARD: f64 = 1.05;

impl SchemePlanner {
    /// Returns all schemes that fit these nodes, the best first.
    pub(crate) fn ranked(&self) -> Vec<Scheme> {
        let mut all = Vec::from_iter(self.fitting(1));
        all.sort_by_cached_key(|scheme| Reverse(self.rank(*scheme)));
        all
    }

    /// Returns a scheme's rank; greater is better. Tolerating two failures takes priority over capacity.
    pub(crate) fn rank(&self, scheme: Scheme) -> (usize, u128) {
        (
            scheme.m().min(2),
            (self.zone_weighted_capacity(scheme) * VALUE_PER_PARITY_SHARD.powi(scheme.m() as i32)) as u128,
        )
    }

    /// Returns the schemes that fit these nodes, and tolerate at least `losses` failures.
    fn fitting(&self, losses: usize) -> impl Iterator<Item = Scheme> {
        // Require at least as much parity as data, because otherwise an upload would need nearly all nodes.
        let with_k = move |k: usize| (k.max(losses)..=(OVERHEAD_LIMIT - 1) * k).flat_map(move |m| Scheme::new(k, m));
        (1..=K_LIMIT).flat_map(with_k).filter(|scheme| scheme.n() <= self.nodes.len())
    }

    /// Returns the scheme with the most capacity among those that are durable and available enough.
    #[must_use]
    pub fn goal(&self) -> Scheme {
        self.best_for(self.target_parity()).first().copied().unwrap_or(replication_scheme(1))
    }

    /// Returns the fewest failures that data should tolerate on these nodes.
    pub(crate) fn target_parity(&self) -> usize {
        match self.not_tiny() {
            THREE_LOSSES_FROM.. => 3,
            _ if self.candidates().is_empty() => 1,
            _ => 2,
        }
    }

    /// Returns the best schemes that tolerate at least `losses` failures. The most available ones come first, followed
    /// by those that only have the most capacity.
    pub(crate) fn best_for(&self, losses: usize) -> Vec<Scheme> {
        let mut best = Vec::new();
        // With more nodes than the widest stripe has shards, a file depends on more of them, and needs more parity.
        if self.nodes.len() > 2 * K_LIMIT {
            let for_large_cluster = self.scheme();
            if for_large_cluster.m() >= losses {
                best.push(for_large_cluster);
            }
        }

        let all = Vec::from_iter(self.fitting(losses));
        let rated = Vec::from_iter(all.iter().map(|scheme| (*scheme, self.capped_availability(*scheme))));
        let highest = rated.iter().map(|(_, availability)| *availability).fold(0.0, f64::max);
        let most_available = rated.into_iter().filter(|(_, availability)| *availability >= highest);
        let most_available = most_available.map(|(scheme, _)| scheme).collect();
        for scheme in self.with_most_capacity(most_available).into_iter().chain(self.with_most_capacity(all)) {
            if !best.contains(&scheme) {
                best.push(scheme);
            }
        }
        best
    }

    /// Returns the availability of a file, capped at the target, above which it makes no difference.
    pub(crate) fn capped_availability(&self, scheme: Scheme) -> f64 {
        self.estimate(scheme).readable.min(TARGET_AVAILABILITY)
    }

    /// Keeps the schemes with nearly the most capacity, and puts the safest first.
    fn with_most_capacity(&self, mut schemes: Vec<Scheme>) -> Vec<Scheme> {
        let most = schemes.iter().map(|scheme| self.zone_weighted_capacity(*scheme)).fold(0.0, f64::max);
        schemes.retain(|scheme| self.zone_weighted_capacity(*scheme) >= most * NEARLY_BEST_CAPACITY);
        schemes.sort_by_cached_key(|scheme| Reverse((scheme.m(), self.capacity(*scheme))));
        schemes
    }
}
