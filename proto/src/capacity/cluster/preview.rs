//! Previews what a change would do to the cluster's scheme and to each member's capacity, before anybody makes it.
//!
//! A preview applies the change to a copy of the model, lets the scheme follow by the usual rules, and compares.
//!
//! A *member* is a person, identified by the zone of their nodes. Their *share* is how much they may store; beyond it
//! they can only *borrow* unused space. A new node is *vetted* after 30 days, and only then affects the scheme.

use serde::{Deserialize, Serialize};

use super::{CapacityModel, ModelNode, overhead};
use crate::capacity::planner::{NodeProfile, shards_fit};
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

/// The predicted state of a cluster after a change, once its new nodes are vetted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangePreview {
    /// The scheme for new data, as "k+m".
    pub scheme: String,
    /// The scheme that would follow automatically with somewhat less data, or more uptime. It is shown because both
    /// figures are uncertain: usage is an estimate while a node is down or new, and one holiday distorts a young node's
    /// uptime.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub later_scheme: Option<String>,
    /// The scheme that applies instead if the stored data grows by an eighth during the weeks of vetting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fuller_scheme: Option<String>,
    /// How many node failures new data tolerates.
    pub losses: usize,
    /// How many it tolerated before the change.
    pub losses_before: usize,
    /// The capacities of the members who still back up.
    pub members: Vec<MemberCapacity>,
    /// An estimate of the bytes that the nodes send each other.
    pub moved_bytes: u64,
    /// Whether the stored data no longer fits on the remaining nodes.
    #[serde(default)]
    pub overfills: bool,
    /// Whether the change removes the last publicly reachable node.
    pub loses_way_in: bool,
    /// Whether the change removes the last node that can invite.
    pub loses_inviter: bool,
}

/// The bytes of files that a member can store without borrowing, before and after a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberCapacity {
    /// The member's name.
    pub name: String,
    /// The member's vaults.
    #[serde(skip)]
    pub vaults: Vec<VaultId>,
    /// The capacity before the change; `None` for a newcomer.
    pub(crate) room_before: Option<u64>,
    /// The capacity after the change, in the long run.
    pub room: u64,
    /// The capacity right after the change. A share falls only slowly.
    pub room_at_first: u64,
    /// Whether the capacity falls below what the member stores.
    pub is_crowded_out: bool,
    /// Whether the member has a share, but no node that earns it.
    #[serde(default)]
    pub gives_nothing: bool,
}

/// A number of additional nodes, and the bytes that each must offer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct NeededDisks {
    pub(crate) machines: usize,
    pub(crate) bytes: u64,
}

impl ChangePreview {
    /// Whether somebody's backups may stop, or the cluster loses something that it cannot do without.
    #[must_use]
    pub fn is_harmful(&self) -> bool {
        self.loses_way_in || self.loses_inviter || self.members.iter().any(|member| member.is_crowded_out)
    }
}

impl CapacityModel {
    /// Predicts what these changes would do together.
    #[must_use]
    pub fn preview(&self, changes: &[ClusterChange]) -> ChangePreview {
        let mut after = self.clone();
        let moved = after.apply(changes);
        let limits_before = self.limits(self.decision);
        let limits_at_first = after.limits_at_first();

        let mut members = Vec::new();
        for (index, (member, limit)) in after.members.iter().zip(after.limits(after.decision)).enumerate() {
            let before = limits_before.get(index).copied();
            let has_any_capacity = before.is_none_or(|before| before + limit > 0.0);
            if !member.is_active || !has_any_capacity {
                continue;
            }
            let has_node = after.ring().any(|(disk, _)| Some(&disk.profile.zone) == member.zone.as_ref());
            members.push(MemberCapacity {
                name: member.account.name.clone(),
                vaults: member.account.vaults.clone(),
                room_before: before.map(|limit| (limit / overhead(self.scheme())) as u64),
                room: (limit / overhead(after.scheme())) as u64,
                room_at_first: (limits_at_first[index] / overhead(after.scheme())) as u64,
                is_crowded_out: limit < member.reported() && Some(limit) < before,
                gives_nothing: member.has_share && !has_node,
            });
        }

        let later_scheme = after.scheme_with_less_data().or_else(|| after.scheme_with_more_uptime());
        let fuller_scheme = self.scheme_with_more_data(changes);
        ChangePreview {
            scheme: after.scheme().to_string(),
            later_scheme: later_scheme.map(|scheme| scheme.to_string()),
            fuller_scheme: (fuller_scheme != after.scheme()).then(|| fuller_scheme.to_string()),
            losses: after.scheme().m(),
            losses_before: self.scheme().m(),
            members,
            moved_bytes: moved as u64,
            overfills: self.fits_on(self) && !self.fits_on(&after),
            loses_way_in: self.has_reachable_node() && !after.has_reachable_node(),
            loses_inviter: self.inviters().next().is_some() && after.inviters().next().is_none(),
        }
    }

    /// Returns the first other scheme that the cluster adopts while its data shrinks to about half.
    fn scheme_with_less_data(&self) -> Option<Scheme> {
        if !self.has_better_scheme() {
            return None;
        }
        let mut model = self.clone();
        for machine in model.nodes.values_mut() {
            machine.is_full = false;
        }
        for _ in 0..5 {
            model.scale_data(|bytes| bytes - bytes / 8);
            model.improve_if_harmless();
            if model.scheme() != self.scheme() {
                return Some(model.scheme());
            }
        }
        None
    }

    /// Returns the first other scheme that the cluster adopts while its nodes' downtime shrinks to less than half.
    fn scheme_with_more_uptime(&self) -> Option<Scheme> {
        let mut model = self.clone();
        for _ in 0..3 {
            for disk in &mut model.disks {
                disk.profile.uptime += (1.0 - disk.profile.uptime) / 4.0;
            }
            model.improve_if_harmless();
            if model.scheme() != self.scheme() {
                return Some(model.scheme());
            }
        }
        None
    }

    /// Returns the scheme after the changes, if the data grows by an eighth first.
    fn scheme_with_more_data(&self, changes: &[ClusterChange]) -> Scheme {
        let mut model = self.clone();
        model.scale_data(|bytes| bytes.saturating_add(bytes / 8));
        model.apply(changes);
        model.scheme()
    }

    fn scale_data(&mut self, scale: fn(u64) -> u64) {
        for member in &mut self.members {
            member.account.taken_bytes = scale(member.account.taken_bytes);
            for bytes in member.bytes_by_node.values_mut() {
                *bytes = scale(*bytes);
            }
        }
        for machine in self.nodes.values_mut() {
            machine.held = scale(machine.held);
        }
    }

    /// Whether the stored data fits on the nodes of an `other` cluster.
    fn fits_on(&self, other: &Self) -> bool {
        shards_fit(other.ring().map(|(disk, _)| disk.offered()), self.scheme().n(), self.held() as u64)
    }

    /// Returns the median capacity of the nodes, in bytes.
    #[must_use]
    pub fn usual_capacity(&self) -> u64 {
        let all = self.capacities();
        all.get(all.len() / 2).copied().unwrap_or(0)
    }

    /// Returns the fewest and smallest additional nodes with which the cluster would come to tolerate one more failure.
    #[must_use]
    pub fn disks_for_more_parity(&self) -> Option<NeededDisks> {
        let mut sizes = self.capacities();
        sizes.dedup();
        let mut offers = (1..=3).flat_map(|machines| sizes.iter().map(move |&bytes| NeededDisks { machines, bytes }));
        offers.find(|offer| {
            // Each new node gets a zone of its own. The line break keeps its name apart from all real zones.
            let join = |number| ClusterChange::Join { zone: format!("\n{number}"), capacity: offer.bytes };
            let mut after = self.clone();
            after.apply(&Vec::from_iter((0..offer.machines).map(join)));
            self.is_recorded && after.scheme().m() > self.scheme().m()
        })
    }

    fn capacities(&self) -> Vec<u64> {
        let mut all = Vec::from_iter(self.ring().map(|(disk, _)| disk.profile.capacity));
        all.sort_unstable();
        all
    }

    /// Applies the changes, and updates the scheme as if all nodes were up and vetted. Returns the bytes that move.
    pub(crate) fn apply(&mut self, changes: &[ClusterChange]) -> f64 {
        for machine in self.nodes.values_mut() {
            machine.is_unvetted = false;
        }
        let moved = changes.iter().map(|change| self.apply_one(change)).sum();
        self.follow_ring();
        self.improve_if_harmless();
        moved
    }

    /// Applies one change, and returns the bytes that move. It does not update the scheme yet, because replacing a node
    /// takes two changes.
    fn apply_one(&mut self, change: &ClusterChange) -> f64 {
        match change {
            ClusterChange::Join { zone, capacity } => self.join(zone, *capacity),
            ClusterChange::Resize { node, capacity } => {
                let before = self.fraction_on(node);
                let disk = self.disks.iter_mut().find(|disk| disk.node == *node);
                if let Some((disk, machine)) = disk.zip(self.nodes.get_mut(node)) {
                    machine.is_full &= *capacity <= disk.profile.capacity;
                    disk.profile.capacity = *capacity;
                }
                (self.fraction_on(node) - before).abs() * self.held()
            }
            ClusterChange::Leave(node) => {
                self.disks.retain(|disk| disk.node != *node);
                self.remove(node)
            }
            ClusterChange::Retire(node) => {
                for disk in &mut self.disks {
                    disk.is_on_ring &= disk.node != *node;
                }
                self.remove(node)
            }
            ClusterChange::End(vault) => {
                for member in &mut self.members {
                    member.is_active &= member.account.vaults != [*vault];
                }
                0.0
            }
            ClusterChange::Choose(scheme) => {
                self.decision = (*scheme).into();
                self.choice = Some(SchemeChoice { number: 0, scheme: *scheme, nodes: self.nodes.len() });
                0.0
            }
        }
    }

    /// Returns the made-up id that the next joining node gets in a preview.
    pub(crate) fn next_node(&self) -> NodeId {
        let mut ids = (0..=u8::MAX).map(|number| NodeId([number; 32]));
        ids.find(|node| self.disks.iter().all(|disk| disk.node != *node)).unwrap_or(NodeId([0; 32]))
    }

    /// Adds a node, and its member if that is new. Returns the bytes that move to the node.
    fn join(&mut self, zone: &str, capacity: u64) -> f64 {
        let node = self.next_node();
        let gets_third_copy = self.signed_scheme() != self.scheme();
        let profile = NodeProfile { capacity, zone: zone.into(), uptime: self.planner().uptime() };
        let is_first_of_member = self.ring().all(|(disk, _)| disk.profile.zone != zone);
        self.disks.push(MemberDisk { node, profile, is_on_ring: true });
        self.nodes.insert(node, ModelNode { is_behind_nat: true, ..ModelNode::default() });
        self.is_founding = false;
        if is_first_of_member {
            self.earned_fractions.remove(zone);
        }
        if self.members.iter().all(|member| member.zone.as_deref() != Some(zone)) {
            self.members.push(AccountDraft {
                account: MemberAccount { name: zone.into(), ..MemberAccount::default() },
                zone: Some(zone.into()),
                has_share: self.has_shares,
                is_active: true,
                ..AccountDraft::default()
            });
        }
        // The third node of a cluster with two copies gets a whole copy, which is half of what is stored.
        let part = if gets_third_copy { 0.5 } else { self.fraction_on(&node) };
        (part * self.held()).min(capacity as f64)
    }

    /// Returns the fraction of all shards that belongs on a node.
    fn fraction_on(&self, node: &NodeId) -> f64 {
        let disks = self.disks();
        disks.usable(node) as f64 / disks.total().max(1) as f64
    }

    /// Removes a node, and returns the bytes that move. None move if every other node has a shard of each stripe
    /// already.
    fn remove(&mut self, node: &NodeId) -> f64 {
        let Some(gone) = self.nodes.remove(node) else { return 0.0 };
        let others = self.nodes.len() as u64;
        if others >= self.scheme().n() as u64 {
            for machine in self.nodes.values_mut() {
                machine.held = machine.held.saturating_add(gone.held / others);
            }
            return gone.held as f64;
        }
        // Too few nodes remain for whole stripes, so the node's shards are dropped, and each member's usage shrinks.
        for member in &mut self.members {
            member.account.taken_bytes -= member.account.taken_bytes / (others + 1);
            // Data that no other node has is handed over.
            let held = member.bytes_by_node.remove(node).unwrap_or(0);
            if let Some(most) = member.bytes_by_node.values_mut().max() {
                *most = held.max(*most);
            }
        }
        0.0
    }
}
