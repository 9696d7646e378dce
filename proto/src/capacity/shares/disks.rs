//! The *usable* space of each disk under a scheme, and estimates of cluster-wide sums from some nodes' reports.
//!
//! A node holds at most one shard of each stripe, so a large disk is usable only as far as the other disks match it.
//! A member's *share*, which is how much that person may store, is a fraction of the usable space of their nodes. The
//! member *earns* it by serving reliably. A *silent* node is one that has sent no usage report.

use std::collections::BTreeMap;

use super::SHARE_FRACTION;
use crate::capacity::planner::{NodeProfile, capacity_for_stripes, shard_space};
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
    all: Vec<MemberDisk>,
    /// The shards per stripe.
    shards: usize,
    /// The most that any one disk can use.
    max_per_disk: u64,
    /// The fraction of the usable space that is shared out. The rest is reserved for the copies that later nodes add.
    pub(crate) shared_fraction: f64,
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
    /// Returns the disks of all nodes, except those that have left, are leaving, or have a successor.
    pub(crate) fn all(table: &MemberTable) -> Vec<Self> {
        let replaced = Vec::from_iter(table.admin_records().replaced_nodes().map(|(node, _)| node));
        let has_successor = |record: &SignedRecord| {
            let is_later = |other: &SignedRecord| {
                other.cert.zone() == record.cert.zone() && other.cert.issued_ms > record.cert.issued_ms
            };
            let is_evicted = table.status(&record.node()) == Some(MemberStatus::Evicted);
            replaced.contains(&record.node()) || (is_evicted && table.records().any(is_later))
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
    pub(crate) fn offered(&self) -> u64 {
        shard_space(self.profile.capacity)
    }
}

/// What the nodes of one member provide, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Contribution {
    /// The capacity that the nodes on the ring offer.
    pub(crate) given: u64,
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

    pub(crate) fn new(all: Vec<MemberDisk>, scheme: Scheme, shared_fraction: f64) -> Self {
        let ring = || all.iter().filter(|disk| disk.is_on_ring);
        let max_per_disk = capacity_for_stripes(ring().map(MemberDisk::offered).collect(), 1, scheme.n());
        let usable = BTreeMap::from_iter(ring().map(|disk| (disk.node, max_per_disk.min(disk.offered()))));
        let total = usable.values().copied().fold(0, u64::saturating_add);
        Self { usable, total, all, shards: scheme.n(), max_per_disk, shared_fraction }
    }

    /// Returns each member's contribution, keyed by zone.
    pub(crate) fn contributions(&self) -> BTreeMap<&str, Contribution> {
        let mut all = BTreeMap::<_, Contribution>::new();
        for disk in &self.all {
            let sum = all.entry(disk.profile.zone.as_str()).or_default();
            sum.earnable += self.max_per_disk.min(disk.offered()) as f64;
            if disk.is_on_ring {
                sum.given = sum.given.saturating_add(disk.profile.capacity);
                sum.usable += self.usable(&disk.node) as f64;
            }
        }
        all
    }

    /// Returns the share of a member with this contribution, whose nodes have `earned` this many bytes.
    pub(crate) fn share(&self, own: Contribution, earned: f64) -> f64 {
        self.shared_fraction * earned.min(SHARE_FRACTION * own.earnable)
    }

    /// Whether a founder is alone, and keeps space free for friends.
    pub(super) fn awaits_friends(&self) -> bool {
        self.usable.len() == 1 && self.shared_fraction < 1.0
    }

    /// Whether the usage reports are only a sample, because there are too many nodes. A missing report then does not
    /// mean that its node is down.
    pub(super) fn are_sampled(&self) -> bool {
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

    /// Returns how many of the `taken` bytes lie outside the usable space, such as a founder's first backups on a disk
    /// that the others cannot match. `held` has the total bytes on each node that has reported.
    pub(super) fn bytes_outside(&self, taken: f64, held: &BTreeMap<NodeId, u64>) -> f64 {
        // What is stored plus what still fits exceeds the usable space by exactly the bytes outside it.
        let usual = |node| (taken * self.usable(node) as f64 / self.total.max(1) as f64) as u64;
        let ring = self.all.iter().filter(|disk| disk.is_on_ring);
        let free = ring.map(|disk| disk.offered().saturating_sub(*held.get(&disk.node).unwrap_or(&usual(&disk.node))));
        let left = capacity_for_stripes(free.collect(), 1, self.shards) as f64 * self.shards as f64;
        (taken + left - self.total as f64).max(0.0)
    }

    /// Returns how many of the bytes in `spread`, which has one figure for each node, cannot be part of complete
    /// stripes.
    pub(super) fn uneven(&self, spread: &BTreeMap<NodeId, u64>) -> f64 {
        let even = capacity_for_stripes(spread.values().copied().collect(), 1, self.shards) as f64 * self.shards as f64;
        (spread.values().map(|bytes| *bytes as f64).sum::<f64>() - even).max(0.0)
    }

    /// Returns a lower estimate of what each silent node holds of some data. `spread` has that data's bytes on each
    /// node that has `reported`. Each silent node is assumed to be as full, for its size, as the emptiest of those.
    pub(super) fn least_on_silent(
        &self,
        spread: &BTreeMap<NodeId, u64>,
        reported: &BTreeMap<NodeId, u64>,
    ) -> Vec<(NodeId, u64)> {
        let (reported, silent): (Vec<_>, Vec<_>) =
            self.usable.iter().partition(|(node, _)| reported.contains_key(*node));
        let fill = |(node, usable): (&NodeId, &u64)| *spread.get(node).unwrap_or(&0) as f64 / (*usable).max(1) as f64;
        let least = reported.into_iter().map(fill).reduce(f64::min).unwrap_or(0.0);
        silent.into_iter().map(|(node, usable)| (*node, (least * *usable as f64) as u64)).collect()
    }

    /// Estimates the bytes on all nodes from the `answers` of some.
    ///
    /// Up to a third of the answers may exaggerate in order to use up somebody's share. So each is capped at twice the
    /// largest answer outside the top third, per node or per usable byte, whichever allows more.
    #[must_use]
    pub fn estimate_total(&self, answers: &[(NodeId, u64)]) -> u64 {
        struct Sample {
            usable: f64,
            bytes: f64,
        }

        let answered = answers.iter().filter(|(node, _)| self.usable.contains_key(node)).count();
        let silent = self.usable.len().saturating_sub(answered);
        let samples: Vec<Sample> = answers
            .iter()
            .map(|(node, bytes)| Sample { usable: self.usable(node) as f64, bytes: *bytes as f64 })
            .collect();

        let cap = |figure: fn(&Sample) -> f64| {
            let mut all: Vec<f64> = samples.iter().map(figure).collect();
            all.sort_by(|left, right| right.total_cmp(left));
            2.0 * all.get(all.len() / 3).copied().unwrap_or(0.0)
        };
        let cap_per_byte = cap(|sample| if sample.usable > 0.0 { sample.bytes / sample.usable } else { 0.0 });
        let cap_per_node = cap(|sample| sample.bytes);

        let mut held = 0.0;
        let mut largest = 0.0;
        for sample in &samples {
            let bytes = sample.bytes.min(cap_per_node.max(cap_per_byte * sample.usable));
            held += bytes;
            largest = bytes.max(largest);
        }

        // Extrapolate to the silent nodes, but assume that none holds more than the largest answer.
        let sampled_space: f64 = samples.iter().map(|sample| sample.usable).sum();
        let on_silent = held * (self.total as f64 - sampled_space) / sampled_space.max(1.0);
        (held + on_silent.clamp(0.0, largest * silent as f64)) as u64
    }
}
