//! Applies hypothetical changes, such as a node that joins or leaves, so that a person can preview the consequences.
//!
//! The changes go to a copy of the `CapacityModel`, which describes a cluster's disks, members and scheme. A *member*
//! is a person, identified by the zone of their nodes. Their *share*, which is how much they may store, depends on
//! their disks and on how reliably those have served.
//!
//! The model has each node in two lists. `nodes` has only those on the ring. `member_disks` also has the lost ones,
//! which still count for their members' shares.

use super::{CapacityModel, ModelNode};
use crate::capacity::planner::NodeProfile;
use crate::capacity::shares::{AccountUsage, MemberAccount, MemberDisk};
use crate::id::{NodeId, VaultId};
use crate::member::SchemeChoice;
use crate::stripe::Scheme;

/// A change that a member is about to make. Capacities are in bytes.
#[derive(Debug, Clone)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum ClusterChange {
    /// A node joins for the member with this `zone`.
    Join { zone: String, capacity: u64 },
    /// A node offers another capacity.
    Resize { node: NodeId, capacity: u64 },
    /// A node hands its shards over, and leaves.
    Leave(NodeId),
    /// A node is declared lost, or is evicted.
    DeclareLostOrEvict(NodeId),
    /// A vault is ended for good.
    EndVault(VaultId),
    /// A person chooses the scheme.
    ChooseScheme(Scheme),
}

impl CapacityModel {
    /// Applies the changes, and then updates the scheme as the nodes would once all are up and old enough to vote.
    /// Returns the bytes that move between nodes.
    pub(crate) fn apply(&mut self, changes: &[ClusterChange]) -> f64 {
        for node in self.nodes.values_mut() {
            node.is_excluded_from_vote = false;
        }
        // The scheme is updated only after the last change, because replacing a node takes two changes.
        let mut editor = ModelEditor { model: self };
        let moved_bytes = changes.iter().map(|change| editor.apply(change)).sum();
        // First make the changes of scheme that the new ring forces, then those that the nodes would vote for.
        self.adapt_scheme_to_ring();
        self.improve_if_harmless();
        moved_bytes
    }

    /// Returns the made-up id that the next `ClusterChange::Join` gives its node.
    pub(crate) fn next_joining_id(&self) -> NodeId {
        let mut ids = (0..=u8::MAX).map(|number| NodeId([number; 32]));
        ids.find(|id| self.member_disks.iter().all(|disk| disk.node != *id)).unwrap_or(NodeId([0; 32]))
    }
}

/// Changes a model's nodes and members, without letting the scheme follow.
struct ModelEditor<'a> {
    model: &'a mut CapacityModel,
}

impl ModelEditor<'_> {
    /// Applies one change, and returns the bytes that move.
    fn apply(&mut self, change: &ClusterChange) -> f64 {
        let model = &mut *self.model;
        match change {
            ClusterChange::Join { zone, capacity } => self.add_node(zone, *capacity),
            ClusterChange::Resize { node, capacity } => self.resize_node(node, *capacity),
            ClusterChange::Leave(node) => {
                // The member gives the disk up, and with it the share that it has earned.
                model.member_disks.retain(|disk| disk.node != *node);
                self.remove_node(node)
            }
            ClusterChange::DeclareLostOrEvict(node) => {
                // The disk stays listed, because the share that a lost node has earned falls only slowly.
                for disk in model.member_disks.iter_mut().filter(|disk| disk.node == *node) {
                    disk.is_on_ring = false;
                }
                self.remove_node(node)
            }
            ClusterChange::EndVault(vault) => {
                // A member who has further vaults stays active.
                for member in model.members.iter_mut().filter(|member| member.account.vaults == [*vault]) {
                    member.is_active = false;
                }
                0.0
            }
            ClusterChange::ChooseScheme(scheme) => {
                // The decision is the scheme in force. The choice records that a person has picked it, so that no
                // automatic change overrides it.
                model.decision = (*scheme).into();
                // The number orders real choices, and does not matter in a preview.
                model.choice = Some(SchemeChoice { number: 0, scheme: *scheme, node_count: model.nodes.len() });
                0.0
            }
        }
    }

    /// Adds a node, and its member if that is new. Returns the bytes that move to the node.
    fn add_node(&mut self, zone: &str, capacity: u64) -> f64 {
        let model = &mut *self.model;
        let id = model.next_joining_id();
        // With two nodes, stripes are written as 1+2 with one copy missing. Repair gives that copy to the third node.
        let gets_third_copy = model.header_scheme() != model.scheme();
        let profile = NodeProfile { capacity, zone: zone.into(), uptime: model.planner().uptime() };
        let is_first_node_of_member = model.ring_nodes().all(|(disk, _)| disk.profile.zone != zone);
        model.member_disks.push(MemberDisk { node: id, profile, is_on_ring: true });
        // Nothing is known about the node's network, so assume that it cannot be dialled from outside.
        model.nodes.insert(id, ModelNode { is_behind_nat: true, ..ModelNode::default() });
        model.has_only_had_one_node = false;
        if is_first_node_of_member {
            // How reliably the member's earlier nodes served no longer counts.
            model.earned_fractions.remove(zone);
        }
        self.add_member_if_new(zone);
        // One more copy is half as large as the two that are stored.
        let moved_fraction = if gets_third_copy { 0.5 } else { self.fraction_of_shards_on(&id) };
        (moved_fraction * self.model.stored_bytes()).min(capacity as f64)
    }

    /// Adds a member who stores nothing yet, unless the zone has a member already.
    fn add_member_if_new(&mut self, zone: &str) {
        let model = &mut *self.model;
        if model.members.iter().any(|member| member.zone.as_deref() == Some(zone)) {
            return;
        }
        model.members.push(AccountUsage {
            account: MemberAccount { name: zone.into(), ..MemberAccount::default() },
            zone: Some(zone.into()),
            has_share: model.has_shares,
            is_active: true,
            ..AccountUsage::default()
        });
    }

    /// Sets a node's capacity, and returns the bytes that move to or from the node.
    fn resize_node(&mut self, id: &NodeId, capacity: u64) -> f64 {
        let old_fraction = self.fraction_of_shards_on(id);
        if let Some(disk) = self.model.member_disks.iter_mut().find(|disk| disk.node == *id)
            && let Some(node) = self.model.nodes.get_mut(id)
        {
            if capacity > disk.profile.capacity {
                node.is_full = false;
            }
            disk.profile.capacity = capacity;
        }
        (self.fraction_of_shards_on(id) - old_fraction).abs() * self.model.stored_bytes()
    }

    /// Takes a node off the ring, and returns the bytes that move to the other nodes.
    fn remove_node(&mut self, id: &NodeId) -> f64 {
        let Some(removed_node) = self.model.nodes.remove(id) else { return 0.0 };
        let has_node_for_each_shard = self.model.nodes.len() >= self.model.scheme().n();
        if has_node_for_each_shard {
            self.spread_over_nodes(removed_node.stored_bytes);
            removed_node.stored_bytes as f64
        } else {
            self.drop_shards_of(id);
            0.0
        }
    }

    /// Adds an equal part of `bytes` to each node.
    fn spread_over_nodes(&mut self, bytes: u64) {
        let node_count = self.model.nodes.len() as u64;
        for node in self.model.nodes.values_mut() {
            node.stored_bytes = node.stored_bytes.saturating_add(bytes / node_count);
        }
    }

    /// Shrinks each member's usage by the shards of a removed node. Those shards have nowhere to go, because every
    /// other node has a shard of each stripe already. For example, 300 GB on three nodes become 200 GB on two.
    fn drop_shards_of(&mut self, removed_id: &NodeId) {
        let former_node_count = self.model.nodes.len() as u64 + 1;
        for member in &mut self.model.members {
            member.account.stored_bytes -= member.account.stored_bytes / former_node_count;
            // The exception is data whose only copy was on the removed node, which must move. If that node held 120 GB
            // and the fullest other one holds 100 GB, that one grows to 120 GB.
            let on_removed_node = member.bytes_by_node.remove(removed_id).unwrap_or(0);
            if let Some(on_fullest_node) = member.bytes_by_node.values_mut().max() {
                *on_fullest_node = on_removed_node.max(*on_fullest_node);
            }
        }
    }

    /// Returns the fraction of all shards that belongs on a node.
    fn fraction_of_shards_on(&self, id: &NodeId) -> f64 {
        let space = self.model.usable_space();
        space.usable(id) as f64 / space.total().max(1) as f64
    }
}
