//! Applies hypothetical changes, such as a node that joins or leaves, to a copy of the `CapacityModel`.
//!
//! The model has `disks`, which include those of lost nodes, and `nodes`, which are only those on the ring. A *member*
//! is a person, identified by the zone of their nodes. A new node is *vetted* after 30 days, and only then affects the
//! scheme.

use super::{CapacityModel, ModelNode};
use crate::capacity::planner::NodeProfile;
use crate::capacity::shares::{AccountDraft, MemberAccount, MemberDisk};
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
    Retire(NodeId),
    /// A member's vault is ended.
    End(VaultId),
    /// A person chooses the scheme.
    Choose(Scheme),
}

impl CapacityModel {
    /// Applies the changes, and then updates the scheme as the nodes would once all are up and vetted. Returns the
    /// bytes that move between nodes.
    pub(crate) fn apply(&mut self, changes: &[ClusterChange]) -> f64 {
        for node in self.nodes.values_mut() {
            node.is_unvetted = false;
        }
        // The scheme is updated only after the last change, because replacing a node takes two changes.
        let mut editor = ModelEditor { model: self };
        let moved_bytes = changes.iter().map(|change| editor.apply(change)).sum();
        self.adapt_scheme_to_ring();
        self.improve_if_harmless();
        moved_bytes
    }

    /// Returns the made-up id that the next `ClusterChange::Join` gives its node.
    pub(crate) fn next_joining_id(&self) -> NodeId {
        let mut ids = (0..=u8::MAX).map(|number| NodeId([number; 32]));
        ids.find(|id| self.disks.iter().all(|disk| disk.node != *id)).unwrap_or(NodeId([0; 32]))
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
                model.disks.retain(|disk| disk.node != *node);
                self.remove_node(node)
            }
            ClusterChange::Retire(node) => {
                for disk in model.disks.iter_mut().filter(|disk| disk.node == *node) {
                    disk.is_on_ring = false;
                }
                self.remove_node(node)
            }
            ClusterChange::End(vault) => {
                // A member who has further vaults stays active.
                for member in model.members.iter_mut().filter(|member| member.account.vaults == [*vault]) {
                    member.is_active = false;
                }
                0.0
            }
            ClusterChange::Choose(scheme) => {
                model.decision = (*scheme).into();
                model.choice = Some(SchemeChoice { number: 0, scheme: *scheme, node_count: model.nodes.len() });
                0.0
            }
        }
    }

    /// Adds a node, and its member if that is new. Returns the bytes that move to the node.
    fn add_node(&mut self, zone: &str, capacity: u64) -> f64 {
        let model = &mut *self.model;
        let id = model.next_joining_id();
        // Two nodes store two copies, but sign headers for three, so that repair gives a third node the last copy.
        let gets_third_copy = model.signed_scheme() != model.scheme();
        let profile = NodeProfile { capacity, zone: zone.into(), uptime: model.planner().uptime() };
        let is_first_node_of_member = model.ring_nodes().all(|(disk, _)| disk.profile.zone != zone);
        model.disks.push(MemberDisk { node: id, profile, is_on_ring: true });
        model.nodes.insert(id, ModelNode { is_behind_nat: true, ..ModelNode::default() });
        model.is_founding = false;
        if is_first_node_of_member {
            // How reliably the member's earlier nodes served no longer counts.
            model.earned_fractions.remove(zone);
        }
        if model.members.iter().all(|member| member.zone.as_deref() != Some(zone)) {
            model.members.push(AccountDraft {
                account: MemberAccount { name: zone.into(), ..MemberAccount::default() },
                zone: Some(zone.into()),
                has_share: model.has_shares,
                is_active: true,
                ..AccountDraft::default()
            });
        }
        // One more copy is half as large as the two that are stored.
        let moved_fraction = if gets_third_copy { 0.5 } else { self.fraction_of_shards_on(&id) };
        (moved_fraction * self.model.stored_bytes()).min(capacity as f64)
    }

    /// Sets a node's capacity, and returns the bytes that move to or from the node.
    fn resize_node(&mut self, id: &NodeId, capacity: u64) -> f64 {
        let old_fraction = self.fraction_of_shards_on(id);
        if let Some(disk) = self.model.disks.iter_mut().find(|disk| disk.node == *id)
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
        let model = &mut *self.model;
        let Some(removed_node) = model.nodes.remove(id) else { return 0.0 };
        let remaining_count = model.nodes.len() as u64;
        if remaining_count >= model.scheme().n() as u64 {
            for node in model.nodes.values_mut() {
                node.stored_bytes = node.stored_bytes.saturating_add(removed_node.stored_bytes / remaining_count);
            }
            return removed_node.stored_bytes as f64;
        }
        // Every other node has a shard of each stripe already. So the node's shards are dropped, and usage shrinks.
        for member in &mut model.members {
            member.account.stored_bytes -= member.account.stored_bytes / (remaining_count + 1);
            // If the node held more than any other, the excess has no other copy. The fullest node takes that over.
            let on_removed_node = member.bytes_by_node.remove(id).unwrap_or(0);
            if let Some(on_fullest_node) = member.bytes_by_node.values_mut().max() {
                *on_fullest_node = on_removed_node.max(*on_fullest_node);
            }
        }
        0.0
    }

    /// Returns the fraction of all shards that belongs on a node.
    fn fraction_of_shards_on(&self, id: &NodeId) -> f64 {
        let space = self.model.disks();
        space.usable(id) as f64 / space.total().max(1) as f64
    }
}
