//! The *usable* space of each disk under a scheme, and estimates of cluster-wide sums from some nodes' reports.
//!
//! A node holds at most one shard of each stripe, so a large disk is usable only as far as the other disks match it.
//! For example, with two copies on disks of 10, 2 and 2 TB, only 4 TB of the first are usable.
//!
//! A *member* is a person, identified by the zone of their nodes. Their *share*, which is how much they may store, is a
//! fraction of the usable space of those nodes, and they *earn* it by serving reliably. A *silent* node is one that has
//! sent no usage report. A *column* is the bytes of one shard of each stripe, which is the most that one disk can hold.

use std::collections::BTreeMap;

use super::SHARE_FRACTION;
use crate::capacity::planner::{NodeProfile, max_column_bytes, shard_space};
use crate::id::NodeId;
use crate::member::{MemberStatus, MemberTable, SignedRecord};
use crate::stripe::Scheme;

/// The bytes of shards that each node of the ring holds once the cluster is full.
#[derive(Debug, Clone)]
pub struct UsableSpace {
    usable: BTreeMap<NodeId, u64>,
    /// The sum of `usable`.
    total: u64,
    /// All disks, including those of lost nodes.
    disks: Vec<MemberDisk>,
    shards_per_stripe: usize,
    /// The most that any one disk can use.
    max_per_disk: u64,
    /// The fraction of the usable space that may be filled now. It is below 1 only in a very small cluster, which
    /// reserves space for the further copies that it will store once more nodes join.
    pub(crate) fillable_fraction: f64,
}

/// A node's disk, as it counts for its member's share.
#[derive(Debug, Clone)]
pub(crate) struct MemberDisk {
    pub(crate) node: NodeId,
    pub(crate) profile: NodeProfile,
    /// False for a lost node. Its disk is still listed, because the share that it has earned falls only slowly.
    pub(crate) is_on_ring: bool,
}

impl MemberDisk {
    /// Returns the disks of all nodes, except those that have left, are leaving, or have a successor. A node has a
    /// successor if it is recorded as replaced, or if it was evicted and its member has added a node after it.
    pub(crate) fn all(table: &MemberTable) -> Vec<Self> {
        let replaced_nodes = Vec::from_iter(table.admin_records().replaced_nodes().map(|(node, _)| node));
        let has_successor = |record: &SignedRecord| {
            let is_newer_in_zone = |candidate: &SignedRecord| {
                candidate.cert.zone() == record.cert.zone() && candidate.cert.issued_ms > record.cert.issued_ms
            };
            let is_evicted = table.status(&record.node()) == Some(MemberStatus::Evicted);
            replaced_nodes.contains(&record.node()) || (is_evicted && table.records().any(is_newer_in_zone))
        };
        let disk = |record: &SignedRecord| {
            let is_on_ring = table.status(&record.node()) == Some(MemberStatus::Member);
            (is_on_ring || !has_successor(record)).then(|| Self {
                node: record.node(),
                profile: NodeProfile::of(table, record),
                is_on_ring,
            })
        };
        table.records().filter(|record| !record.left && !record.leaving).filter_map(disk).collect()
    }

    /// Returns the bytes of shards that the disk could hold if the others matched it.
    pub(crate) fn shard_capacity(&self) -> u64 {
        shard_space(self.profile.capacity)
    }
}

/// What the nodes of one member provide, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Contribution {
    /// The capacity that the nodes on the ring offer.
    pub(crate) offered_bytes: u64,
    /// The part of that capacity that stripes can fill.
    pub(crate) usable: f64,
    /// The most that the member can have earned. This includes their lost nodes.
    pub(crate) earnable: f64,
}

impl UsableSpace {
    /// Computes the usable space of a table's nodes under a scheme, without any reserve.
    #[must_use]
    pub fn of(table: &MemberTable, scheme: Scheme) -> Self {
        Self::new(MemberDisk::all(table), scheme, 1.0)
    }

    pub(crate) fn new(disks: Vec<MemberDisk>, scheme: Scheme, fillable_fraction: f64) -> Self {
        let ring_disks = || disks.iter().filter(|disk| disk.is_on_ring);
        let max_per_disk = max_column_bytes(ring_disks().map(MemberDisk::shard_capacity).collect(), scheme.n());
        let usable = BTreeMap::from_iter(ring_disks().map(|disk| (disk.node, max_per_disk.min(disk.shard_capacity()))));
        let total = usable.values().copied().fold(0, u64::saturating_add);
        Self { usable, total, disks, shards_per_stripe: scheme.n(), max_per_disk, fillable_fraction }
    }

    /// Returns each member's contribution, keyed by zone.
    pub(crate) fn contributions(&self) -> BTreeMap<&str, Contribution> {
        let mut by_zone = BTreeMap::<_, Contribution>::new();
        for disk in &self.disks {
            let contribution = by_zone.entry(disk.profile.zone.as_str()).or_default();
            contribution.earnable += self.max_per_disk.min(disk.shard_capacity()) as f64;
            if disk.is_on_ring {
                contribution.offered_bytes = contribution.offered_bytes.saturating_add(disk.profile.capacity);
                contribution.usable += self.usable(&disk.node) as f64;
            }
        }
        by_zone
    }

    /// Returns the share of a member with this contribution, whose nodes have earned this many bytes.
    pub(crate) fn share(&self, contribution: Contribution, earned_bytes: f64) -> f64 {
        let whole_share = SHARE_FRACTION * contribution.earnable;
        self.fillable_fraction * earned_bytes.min(whole_share)
    }

    /// Whether the cluster has only its first node, which keeps space free for future members.
    pub(super) fn is_lone_node_with_reserve(&self) -> bool {
        self.usable.len() == 1 && self.fillable_fraction < 1.0
    }

    /// Whether the usage reports are only a sample, because there are too many nodes. A missing report then does not
    /// mean that its node is down.
    pub(super) fn has_sampled_reports(&self) -> bool {
        self.usable.len() > super::MAX_USAGE_REPORTS
    }

    /// Returns the usable bytes of one node; 0 if it is not on the ring.
    #[must_use]
    pub fn usable(&self, node: &NodeId) -> u64 {
        self.usable.get(node).copied().unwrap_or(0)
    }

    /// Returns the usable bytes of all nodes together.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.total
    }

    /// Returns how many of all `stored_bytes` lie outside the usable space, and so take no space from anybody.
    /// `node_totals` has the total bytes on each node that has reported.
    ///
    /// For example, disks of 10, 2 and 2 TB have 8 TB of usable space for two copies. With 8 TB on the first, 6 TB
    /// still fit. So those 8 TB have consumed only 2 TB of the usable space, and 6 TB lie outside it.
    pub(super) fn bytes_outside(&self, stored_bytes: f64, node_totals: &BTreeMap<NodeId, u64>) -> f64 {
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
    pub(super) fn bytes_beyond_full_stripes(&self, bytes_by_node: &BTreeMap<NodeId, u64>) -> f64 {
        let total_bytes: f64 = bytes_by_node.values().map(|bytes| *bytes as f64).sum();
        (total_bytes - self.bytes_in_full_stripes(bytes_by_node.values().copied().collect())).max(0.0)
    }

    /// Returns how many bytes of complete stripes can be formed from this many bytes on each node.
    fn bytes_in_full_stripes(&self, bytes_per_node: Vec<u64>) -> f64 {
        max_column_bytes(bytes_per_node, self.shards_per_stripe) as f64 * self.shards_per_stripe as f64
    }

    /// Returns a low estimate of what each silent node holds of one account's data, which is in `bytes_by_node`. The
    /// nodes that have reported are the keys of `node_totals`. Each silent node is assumed to be as full, for its size,
    /// as the emptiest of those.
    pub(super) fn min_bytes_on_silent_nodes(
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

    /// Estimates the bytes on all nodes from the `answers` of some.
    ///
    /// Up to a third of the answers may exaggerate in order to use up somebody's share. So each is capped, either per
    /// node or per usable byte, whichever allows more.
    #[must_use]
    pub fn estimate_total(&self, answers: &[(NodeId, u64)]) -> u64 {
        let samples: Vec<Sample> = answers
            .iter()
            .map(|(node, bytes)| Sample { usable: self.usable(node) as f64, bytes: *bytes as f64 })
            .collect();
        let cap_per_usable_byte = outlier_cap(samples.iter().map(Sample::filled_fraction).collect());
        let cap_per_node = outlier_cap(samples.iter().map(|sample| sample.bytes).collect());

        let mut answered_bytes = 0.0;
        let mut largest_answer = 0.0;
        for sample in &samples {
            let capped_bytes = sample.bytes.min(cap_per_node.max(cap_per_usable_byte * sample.usable));
            answered_bytes += capped_bytes;
            largest_answer = capped_bytes.max(largest_answer);
        }

        // Extrapolate to the silent nodes, but assume that none holds more than the largest answer.
        let answered_count = answers.iter().filter(|(node, _)| self.usable.contains_key(node)).count();
        let silent_count = self.usable.len().saturating_sub(answered_count);
        let sampled_space: f64 = samples.iter().map(|sample| sample.usable).sum();
        let on_silent_nodes = answered_bytes * (self.total as f64 - sampled_space) / sampled_space.max(1.0);
        (answered_bytes + on_silent_nodes.clamp(0.0, largest_answer * silent_count as f64)) as u64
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

/// Returns the most that is believed: twice the largest of the values outside the top third.
fn outlier_cap(mut values: Vec<f64>) -> f64 {
    values.sort_by(|left, right| right.total_cmp(left));
    2.0 * values.get(values.len() / 3).copied().unwrap_or(0.0)
}
