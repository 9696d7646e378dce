//! Finds what would give repair a node to rebuild onto: new nodes, a larger disk or a narrower scheme. The planner
//! estimates the annual probability of loss with each.

use super::MIN_NODES_FOR_SPARE;
use super::fit::{StoredStripes, UpNode};
use crate::capacity::cluster::CapacityModel;
use crate::capacity::planner::{DurabilityEstimate, NodeProfile, SchemePlanner, shard_space};
use crate::coding::availability::ASSUMED_UPTIME;
use crate::id::NodeId;
use crate::member::{AgedNodes, MemberTable};
use crate::stripe::Scheme;
use crate::verdict::node_problems::storage_fault;
use crate::verdict::{StripeTotals, total};

/// The most schemes whose durability is estimated. Those with the least parity are taken.
const MAX_ESTIMATED_SCHEMES: usize = 8;

/// The ways to end a shortage of spare nodes.
#[derive(Debug, Clone, PartialEq)]
pub struct SpareRemedies {
    /// The estimate for the weakest stored data on the nodes that are up, if nothing is done.
    pub present: DurabilityEstimate,
    /// The nodes that would have to join.
    pub new_nodes: NewNodes,
    /// The disk that would do instead, if only space is missing.
    pub larger_disk: Option<LargerDisk>,
    /// The narrower scheme that would do instead, if there is one.
    pub recode: Option<RecodeRemedy>,
}

/// Nodes that would end a shortage by joining.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct NewNodes {
    /// How many are needed.
    pub count: usize,
    /// The bytes that each must offer.
    pub capacity_bytes: u64,
    /// The capacity of a typical node of the cluster, if that is more.
    pub typical_capacity_bytes: u64,
    /// The annual probability of loss with them, if each has that typical capacity.
    pub yearly_loss: f64,
}

/// A node that would end a shortage by offering more.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LargerDisk {
    /// The node.
    pub node: NodeId,
    /// The label by which messages refer to it.
    pub label: String,
    /// The bytes that it must offer in all.
    pub capacity_bytes: u64,
}

/// A narrower scheme that would end a shortage, once the data is recoded to it.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct RecodeRemedy {
    /// The scheme.
    pub scheme: Scheme,
    /// Whether the cluster already uses it for new data.
    pub is_in_force: bool,
    /// The annual probability of loss with it.
    pub yearly_loss: f64,
}

/// The inputs of the search for remedies.
pub(super) struct Search<'a> {
    pub(super) table: &'a MemberTable,
    pub(super) nodes: &'a [UpNode<'a>],
    pub(super) stored: &'a StoredStripes,
    pub(super) stripes: &'a StripeTotals,
    /// How many nodes must be spare afterwards.
    pub(super) wanted_spare_count: usize,
    /// Whether there are enough nodes, but they have too little free space.
    pub(super) lacks_space: bool,
}

/// What an estimate assumes about repair.
#[derive(Clone, Copy)]
enum RepairOutlook {
    /// The planner decides from the nodes' capacities whether one is spare.
    ByCapacities,
    /// A node is spare.
    HasSpareNode,
    /// Repair lacks nodes or space, whatever the capacities are. So shards that are missing stay missing.
    Blocked,
}

impl Search<'_> {
    pub(super) fn remedies(&self) -> SpareRemedies {
        let is_blocked_now = self.wanted_spare_count == 0;
        let outlook =
            if is_blocked_now || self.lacks_space { RepairOutlook::Blocked } else { RepairOutlook::ByCapacities };
        SpareRemedies {
            present: self.weakest_estimate(self.stored, &[], outlook),
            new_nodes: self.new_nodes(),
            larger_disk: self.larger_disk(),
            recode: self.recode(),
        }
    }

    fn spaces(&self) -> impl Iterator<Item = u64> {
        self.nodes.iter().map(|node| node.space)
    }

    /// Whether the stored stripes would fit on nodes with these `spaces`, and leave the wanted number spare.
    fn is_enough(&self, spaces: impl Iterator<Item = u64>) -> bool {
        spare_count_with_headroom(self.stored, spaces) >= Some(self.wanted_spare_count)
    }

    /// Returns the fewest and then the smallest nodes that would be enough.
    fn new_nodes(&self) -> NewNodes {
        let is_enough_with = |count: usize, capacity: u64| {
            self.is_enough(self.spaces().chain(std::iter::repeat_n(shard_space(capacity), count)))
        };
        // So many nodes could hold everything by themselves.
        let max_count = self.stored.max_width().unwrap_or(1) + self.wanted_spare_count;
        let count = (1..max_count).find(|count| is_enough_with(*count, u64::MAX)).unwrap_or(max_count);
        let capacity_bytes = if self.is_enough(self.spaces()) {
            // The space suffices in sum, but is on nodes that already have a shard of the stripes that lack one.
            let missing_bytes = total(self.stripes.shortfalls.iter().map(|shortfall| shortfall.bytes));
            smallest_capacity(|capacity| with_headroom(shard_space(capacity)) >= missing_bytes)
        } else {
            smallest_capacity(|capacity| is_enough_with(count, capacity))
        };

        // The planner ignores a node that is tiny beside the others, even if it is large enough for today's data.
        let mut capacities = Vec::from_iter(self.nodes.iter().map(|node| node.member.capacity_bytes));
        capacities.sort_unstable();
        let capacity =
            capacities.get(capacities.len() / 2).map_or(capacity_bytes, |median| capacity_bytes.max(*median));
        let added = vec![NodeProfile { capacity, zone: String::new(), uptime: ASSUMED_UPTIME }; count];
        let outlook =
            if self.wanted_spare_count > 0 { RepairOutlook::HasSpareNode } else { RepairOutlook::ByCapacities };
        let yearly_loss = self.weakest_estimate(self.stored, &added, outlook).yearly_loss;
        NewNodes { count, capacity_bytes, typical_capacity_bytes: capacity, yearly_loss }
    }

    /// Returns the capacity with which the smallest node that can write would be enough, if there is one.
    fn larger_disk(&self) -> Option<LargerDisk> {
        let writable_nodes = self.nodes.iter().filter(|node| storage_fault(node.status).is_none());
        let smallest = writable_nodes.min_by_key(|node| node.space)?;
        let is_enough_with = |capacity: u64| {
            let others = self.nodes.iter().filter(|node| node.member.id != smallest.member.id);
            self.is_enough(others.map(|node| node.space).chain([shard_space(capacity)]))
        };
        if self.is_enough(self.spaces()) || !is_enough_with(u64::MAX) {
            return None;
        }
        // The trash, or other files on its disk, may be why the node's space is less than it offers.
        let offered_bytes = smallest.status.disk_holds.unwrap_or(u64::MAX).min(smallest.member.capacity_bytes);
        let unusable_bytes = shard_space(offered_bytes).saturating_sub(smallest.space);
        let capacity_bytes = smallest_capacity(|capacity| is_enough_with(capacity.saturating_sub(unusable_bytes)));
        Some(LargerDisk { node: smallest.member.id, label: smallest.member.label.clone(), capacity_bytes })
    }

    /// Returns a narrower scheme that leaves a node spare, or else one that at least ends a blocked repair. It prefers
    /// the cluster's scheme, and then the widest with as much parity as data.
    fn recode(&self) -> Option<RecodeRemedy> {
        let max_width = self.stored.max_width()?;
        // 2+2 is the narrowest erasure code. Plain copies would cost a third of the capacity.
        let min_width = MIN_NODES_FOR_SPARE - 1;
        if max_width <= min_width {
            return None;
        }
        let in_force = CapacityModel::of(self.table, &AgedNodes::default()).scheme();
        let balanced = (1..=max_width / 2).rev().filter_map(|k| Scheme::new(k, k).ok());
        let candidates = Vec::from_iter(
            [in_force].into_iter().chain(balanced).filter(|scheme| (min_width..max_width).contains(&scheme.n())),
        );
        let first_leaving = |spare_count: usize| {
            candidates.iter().copied().find(|scheme| {
                spare_count_with_headroom(&self.stored.recoded_to(*scheme), self.spaces()) >= Some(spare_count)
            })
        };
        let scheme = first_leaving(1).or_else(|| first_leaving(self.wanted_spare_count))?;
        let yearly_loss =
            self.weakest_estimate(&self.stored.recoded_to(scheme), &[], RepairOutlook::ByCapacities).yearly_loss;
        Some(RecodeRemedy { scheme, is_in_force: scheme == in_force, yearly_loss })
    }

    /// Estimates the durability of the weakest of these stripes, on the nodes that are up and the `added` ones.
    fn weakest_estimate(
        &self,
        stored: &StoredStripes,
        added: &[NodeProfile],
        outlook: RepairOutlook,
    ) -> DurabilityEstimate {
        let profiles = self.nodes.iter().map(|node| NodeProfile::of(self.table, node.record));
        let planner = SchemePlanner::new(profiles.chain(added.iter().cloned()));
        let on_fullest_node = self.nodes.iter().map(|node| node.member.used_bytes).max().unwrap_or(0);
        let mut schemes = Vec::from_iter(stored.groups.iter().map(|group| group.scheme));
        schemes.sort_by_key(|scheme| scheme.m());
        let fewest_spare_shards = self.stripes.by_spare.iter().position(|count| *count > 0).unwrap_or(usize::MAX);
        let estimates = schemes.into_iter().take(MAX_ESTIMATED_SCHEMES).map(|scheme| {
            let repair_rates = self.nodes.iter().map(|node| node.status.repair_rate);
            let transfer_ms = planner.transfer_time_ms(scheme, on_fullest_node, repair_rates);
            match outlook {
                RepairOutlook::ByCapacities => {
                    planner.estimate_with_rebuild(scheme, transfer_ms, stored.shard_bytes() as u64)
                }
                RepairOutlook::HasSpareNode => planner.estimate_with_spares(scheme, transfer_ms, 1),
                RepairOutlook::Blocked => {
                    let remaining = Scheme::new(scheme.k(), scheme.m().min(fewest_spare_shards)).unwrap_or(scheme);
                    planner.estimate_with_spares(remaining, transfer_ms, 0)
                }
            }
        });
        // Remedies are only sought if stripes are stored, so the default is never used.
        estimates.max_by(|left, right| left.yearly_loss.total_cmp(&right.yearly_loss)).unwrap_or_default()
    }
}

/// Returns the part of a node's space that a remedy may plan to fill. A tenth stays free for new backups.
fn with_headroom(space: u64) -> u64 {
    space - space / 10
}

fn spare_count_with_headroom(stored: &StoredStripes, spaces: impl Iterator<Item = u64>) -> Option<usize> {
    stored.dispensable_count(spaces.map(with_headroom))
}

/// Returns the smallest capacity with two significant digits that is enough. A figure that changes seldom also keeps
/// the number of time series small, since the advice is a label of a metric.
fn smallest_capacity(is_enough: impl Fn(u64) -> bool) -> u64 {
    let capacities =
        Vec::from_iter((5..=17).flat_map(|exponent| (10..100).map(move |digits| digits * 10_u64.pow(exponent))));
    let position = capacities.partition_point(|capacity| !is_enough(*capacity));
    capacities.get(position).copied().unwrap_or(u64::MAX)
}
