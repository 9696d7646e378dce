//! The *usable* space of each disk under a scheme, and what each member contributes to it.
//!
//! A node holds at most one shard of each stripe, so a large disk is usable only as far as the other disks match it.
//! For example, with two copies on disks of 10, 2 and 2 TB, only 4 TB of the first are usable.
//!
//! A *member* is a person, identified by the zone of their nodes. Their *share*, which is how much they may store, is a
//! fraction of the usable space of those nodes, and they *earn* it by serving reliably.

mod estimates;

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

    /// Returns the bytes of shards that the disk could hold if the others matched it: its capacity, minus a reserve for
    /// the node's log.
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
    /// The same, as if the member's lost nodes were still on the ring.
    pub(crate) usable_with_lost_nodes: f64,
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
            contribution.usable_with_lost_nodes += self.max_per_disk.min(disk.shard_capacity()) as f64;
            if disk.is_on_ring {
                contribution.offered_bytes = contribution.offered_bytes.saturating_add(disk.profile.capacity);
                contribution.usable += self.usable(&disk.node) as f64;
            }
        }
        by_zone
    }

    /// Returns the share of a member with this contribution. It is what they have earned, up to a whole share, minus
    /// what a very small cluster keeps free.
    pub(crate) fn share(&self, contribution: Contribution, earned_bytes: f64) -> f64 {
        let whole_share = SHARE_FRACTION * contribution.usable_with_lost_nodes;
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
}
