//! Estimates cluster-wide figures from the usage reports of some nodes.
//!
//! A *silent* node is one that has sent no report. What it holds is guessed from its *usable* space, the part of its
//! disk that whole stripes can fill. A disk that is far larger than the others also has space outside that.

use std::collections::BTreeMap;

use super::{MemberDisk, UsableSpace};
use crate::capacity::planner::max_column_bytes;
use crate::id::NodeId;

impl UsableSpace {
    /// Returns how many of all `stored_bytes` lie outside the usable space. `node_totals` has the total bytes on each
    /// node that has reported.
    ///
    /// No other member's stripes could use that space, so `charges` counts these bytes against no share. They are the
    /// stored bytes, plus the bytes that still fit, minus the usable space.
    ///
    /// For example, disks of 10, 2 and 2 TB have 8 TB of usable space for two copies. The first disk got 9 TB while it
    /// was alone, and the others are still empty. Stripes can fill all 5 TB that are free. So 9 + 5 - 8 = 6 TB lie
    /// outside.
    pub(in crate::capacity::shares) fn bytes_outside_usable_space(
        &self,
        stored_bytes: f64,
        node_totals: &BTreeMap<NodeId, u64>,
    ) -> f64 {
        let free_bytes_on = |disk: &MemberDisk| {
            // A silent node is assumed to hold its proportional part.
            let proportional_bytes = (stored_bytes * self.usable(&disk.node) as f64 / self.total.max(1) as f64) as u64;
            disk.shard_capacity().saturating_sub(node_totals.get(&disk.node).copied().unwrap_or(proportional_bytes))
        };
        let ring_disks = self.disks.iter().filter(|disk| disk.is_on_ring);
        let still_fitting_bytes = self.bytes_in_full_stripes(ring_disks.map(free_bytes_on).collect());
        (stored_bytes + still_fitting_bytes - self.total as f64).max(0.0)
    }

    /// Returns how many of these bytes cannot be part of complete stripes, which measures how unevenly they are spread.
    /// For example, of 5, 1 and 1 GB with three shards per stripe, 4 GB cannot.
    pub(in crate::capacity::shares) fn bytes_beyond_full_stripes(&self, bytes_by_node: &BTreeMap<NodeId, u64>) -> f64 {
        let total_bytes: f64 = bytes_by_node.values().map(|bytes| *bytes as f64).sum();
        (total_bytes - self.bytes_in_full_stripes(bytes_by_node.values().copied().collect())).max(0.0)
    }

    /// Returns how many bytes of complete stripes can be formed from this many bytes on each node.
    fn bytes_in_full_stripes(&self, bytes_per_node: Vec<u64>) -> f64 {
        max_column_bytes(bytes_per_node, self.shards_per_stripe) as f64 * self.shards_per_stripe as f64
    }

    /// Returns a low estimate of what each silent node holds of one member's data, which is in `bytes_by_node`. The
    /// nodes that have reported are the keys of `node_totals`. Each silent node is assumed to be as full, for its size,
    /// as the emptiest of those.
    pub(in crate::capacity::shares) fn min_bytes_on_silent_nodes(
        &self,
        bytes_by_node: &BTreeMap<NodeId, u64>,
        node_totals: &BTreeMap<NodeId, u64>,
    ) -> Vec<(NodeId, u64)> {
        let (reporting_nodes, silent_nodes): (Vec<_>, Vec<_>) =
            self.usable.iter().partition(|(node, _)| node_totals.contains_key(*node));
        let filled_fraction =
            |(node, usable): (&NodeId, &u64)| *bytes_by_node.get(node).unwrap_or(&0) as f64 / (*usable).max(1) as f64;
        let lowest_fraction = reporting_nodes.into_iter().map(filled_fraction).reduce(f64::min).unwrap_or(0.0);
        silent_nodes.into_iter().map(|(node, usable)| (*node, (lowest_fraction * *usable as f64) as u64)).collect()
    }

    /// Estimates the total of one figure on all nodes, such as a vault's bytes, from the `reports` of some.
    ///
    /// Up to a third of the reports may exaggerate in order to use up a member's share or quota, so each is capped. A
    /// report is cut only if it is an outlier in two ways: in its bytes, and in how full it makes its node. An honest
    /// large node may be an outlier in the first way, and an honest small one in the second.
    #[must_use]
    pub fn estimate_total(&self, reports: &[(NodeId, u64)]) -> u64 {
        let samples: Vec<Sample> = reports
            .iter()
            .map(|(node, bytes)| Sample { usable: self.usable(node) as f64, bytes: *bytes as f64 })
            .collect();
        let cap_per_usable_byte = outlier_cap(samples.iter().map(Sample::filled_fraction).collect());
        let cap_per_node = outlier_cap(samples.iter().map(|sample| sample.bytes).collect());

        let mut reported_bytes = 0.0;
        let mut largest_report = 0.0;
        for sample in &samples {
            let capped_bytes = sample.bytes.min(cap_per_node.max(cap_per_usable_byte * sample.usable));
            reported_bytes += capped_bytes;
            largest_report = capped_bytes.max(largest_report);
        }

        // Extrapolate to the silent nodes, but assume that none holds more than the largest report.
        let reporting_count = reports.iter().filter(|(node, _)| self.usable.contains_key(node)).count();
        let silent_count = self.usable.len().saturating_sub(reporting_count);
        let sampled_space: f64 = samples.iter().map(|sample| sample.usable).sum();
        let on_silent_nodes = reported_bytes * (self.total as f64 - sampled_space) / sampled_space.max(1.0);
        (reported_bytes + on_silent_nodes.clamp(0.0, largest_report * silent_count as f64)) as u64
    }
}

/// The bytes that one node says it holds, and its usable space.
struct Sample {
    usable: f64,
    bytes: f64,
}

impl Sample {
    fn filled_fraction(&self) -> f64 {
        if self.usable > 0.0 { self.bytes / self.usable } else { 0.0 }
    }
}

/// Returns the most that is believed: twice the largest of the values outside the top third. For 500, 10 and 8, that
/// is 20.
fn outlier_cap(mut values: Vec<f64>) -> f64 {
    values.sort_by(|left, right| right.total_cmp(left));
    2.0 * values.get(values.len() / 3).copied().unwrap_or(0.0)
}
