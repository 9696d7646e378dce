//! The delegations in a member table: which nodes may invite, and which of their certificates are still valid.
//!
//! A *delegate* is a node that the cluster key has allowed to invite, by a signed *delegation*. Once the delegate is
//! *dismissed*, the certificates that it has signed are *void*. The node or vault then counts as evicted, unless the
//! cluster key has *endorsed* the node or signed the vault's certificate again.
//!
//! A dismissal endorses all nodes that the delegate has admitted so far. A node that the cluster key has vouched for
//! individually is also *confirmed*, and is trusted without the usual waiting period.
//!
//! The type `Delegation` carries all three statements: permissions, dismissals and endorsements. Each has a number, and
//! the one with the higher number has the greater *rank* and replaces the other.

use std::collections::BTreeSet;

use super::{MemberStatus, MemberTable, SignedRecord};
use crate::cert::delegation::{Delegation, DelegationKind};
use crate::cert::{MemberCert, VaultCert};
use crate::id::{NodeId, VaultId};
use crate::key::SecretKey;
use crate::records::admin_record::DecisionSubject;
use crate::wire;

/// The most void nodes, and the most void vaults, that are kept per delegate. A dismissed delegate can sign any number.
///
/// A few are kept because honest newcomers may have come in while the dismissal was on its way. The cluster's key can
/// readmit their vaults, and repair can read their shards. Those with the lowest ids stay, so that all tables agree.
const VOID_LIMIT: usize = 16;

/// The number of an endorsement that comes with a dismissal, and does not confirm its node.
const BLANKET_ENDORSEMENT: u64 = 0;

/// The number of an endorsement that confirms one particular node.
const INDIVIDUAL_ENDORSEMENT: u64 = 1;

/// The two places in which the table keeps a `Delegation` about a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DelegationSlot {
    /// The node's newest permission to invite, or its dismissal.
    Permission,
    Endorsement,
}

/// Whether the delegate with this `delegation` has `VOID_LIMIT` void certificates with lower ids than the one in
/// question. `lower_void` yields the signer's delegation of every void certificate with a lower id.
fn is_limit_reached<'a>(
    lower_void: impl Iterator<Item = Option<&'a Delegation>>,
    delegation: Option<&Delegation>,
) -> bool {
    let delegate = delegation.map(Delegation::node);
    lower_void.filter(|signer| signer.map(Delegation::node) == delegate).nth(VOID_LIMIT - 1).is_some()
}

/// A read-only view of the delegations: who may invite, and which certificates are valid.
#[derive(Debug, Clone, Copy)]
pub struct Delegations<'a> {
    table: &'a MemberTable,
}

impl MemberTable {
    /// Returns a view of the delegations: who may invite, and which certificates are valid.
    #[must_use]
    pub fn delegations(&self) -> Delegations<'_> {
        Delegations { table: self }
    }

    /// Keeps the delegation if it outranks the stored one. Returns whether it was kept.
    pub(super) fn insert_delegation(&mut self, delegation: Delegation) -> bool {
        let slot = if delegation.kind() == DelegationKind::Endorsed {
            DelegationSlot::Endorsement
        } else {
            DelegationSlot::Permission
        };
        let key = (delegation.node(), slot);
        let is_new = delegation.cluster() == self.cluster
            && self.delegations.get(&key).is_none_or(|old| old.rank() < delegation.rank());
        if is_new {
            self.delegations.insert(key, delegation);
        }
        is_new
    }

    /// Signs the entry by which the cluster key confirms a node.
    #[must_use]
    pub fn sign_confirmation(cluster_key: &SecretKey, node: NodeId) -> wire::Table {
        let endorsement = Delegation::issue(cluster_key, node, INDIVIDUAL_ENDORSEMENT, DelegationKind::Endorsed);
        let delegations = vec![endorsement.as_bytes().clone()];
        wire::Table { delegations, ..Default::default() }
    }

    /// Drops the void nodes and vaults beyond the limit, together with the entries that refer to them.
    pub(super) fn drop_surplus_certificates(&mut self) {
        let surplus_nodes = self.records().filter(|record| self.delegations().is_surplus_node(&record.cert));
        let surplus_nodes: BTreeSet<NodeId> = surplus_nodes.map(SignedRecord::node).collect();
        if !surplus_nodes.is_empty() {
            self.records.retain(|node, _| !surplus_nodes.contains(node));
            self.advertisements.retain(|node, _| !surplus_nodes.contains(node));
            for node in &surplus_nodes {
                self.admin_records.remove(&DecisionSubject::Node(*node));
            }
            self.votes.retain(|(about, by), _| !surplus_nodes.contains(about) && !surplus_nodes.contains(by));
        }

        let surplus_vaults = self.vaults.values().filter(|cert| self.delegations().is_surplus_vault(cert));
        let surplus_vaults: BTreeSet<VaultId> = surplus_vaults.map(VaultCert::vault).collect();
        if !surplus_vaults.is_empty() {
            self.vaults.retain(|vault, _| !surplus_vaults.contains(vault));
            for vault in &surplus_vaults {
                self.admin_records.remove(&DecisionSubject::Vault(*vault));
            }
            self.vault_policies.retain(|vault, _| !surplus_vaults.contains(vault));
            self.endings.retain(|vault, _| !surplus_vaults.contains(vault));
            self.revocations.retain(|(vault, _), _| !surplus_vaults.contains(vault));
        }
    }
}

impl<'a> Delegations<'a> {
    /// Returns a node's newest permission or dismissal.
    fn newest_delegation(self, node: &NodeId) -> Option<&'a Delegation> {
        self.table.delegations.get(&(*node, DelegationSlot::Permission))
    }

    fn endorsement(self, node: &NodeId) -> Option<&'a Delegation> {
        self.table.delegations.get(&(*node, DelegationSlot::Endorsement))
    }

    /// Returns the delegation that currently lets a node invite.
    #[must_use]
    pub fn delegation(self, node: &NodeId) -> Option<&'a Delegation> {
        self.newest_delegation(node).filter(|delegation| delegation.kind() == DelegationKind::MayInvite)
    }

    /// Whether a certificate with this delegation is valid. The cluster key's certificates have none, and always are.
    #[must_use]
    pub fn is_valid(self, delegation: Option<&Delegation>) -> bool {
        // A dismissal outranks the permission that it withdraws.
        delegation.is_none_or(|presented| {
            self.newest_delegation(&presented.node()).is_none_or(|newest| newest.rank() <= presented.rank())
        })
    }

    /// Whether a dismissed delegate has admitted this node, and the cluster's key has not endorsed it.
    #[must_use]
    pub fn is_void(self, cert: &MemberCert) -> bool {
        !self.is_valid(cert.delegation()) && self.endorsement(&cert.node()).is_none()
    }

    /// Whether the cluster key has vouched for this particular node.
    #[must_use]
    pub fn is_confirmed(self, node: &NodeId) -> bool {
        let was_admitted_by_cluster_key =
            self.table.record(node).is_some_and(|record| record.cert.delegation().is_none());
        let was_made_delegate = self.newest_delegation(node).is_some();
        let is_individually_endorsed =
            self.endorsement(node).is_some_and(|endorsement| endorsement.number() > BLANKET_ENDORSEMENT);
        was_admitted_by_cluster_key || was_made_delegate || is_individually_endorsed
    }

    /// Returns the nodes that a delegate has admitted, and that have neither left nor been evicted.
    pub fn admitted_by(self, delegate: NodeId) -> impl Iterator<Item = NodeId> + use<'a> {
        let admitted =
            self.table.records().filter(move |record| record.cert.delegation().map(Delegation::node) == Some(delegate));
        admitted
            .map(SignedRecord::node)
            .filter(move |node| matches!(self.table.status(node), Some(MemberStatus::Member | MemberStatus::Lost)))
    }

    /// Returns a vault's certificate if it is void.
    #[must_use]
    pub fn void_vault(self, vault: &VaultId) -> Option<&'a VaultCert> {
        self.table.vaults.get(vault).filter(|cert| !self.is_valid(cert.delegation()))
    }

    /// Returns all void vault certificates.
    pub fn void_vaults(self) -> impl Iterator<Item = &'a VaultCert> + use<'a> {
        self.table.vaults.values().filter(move |cert| !self.is_valid(cert.delegation()))
    }

    /// Whether a node's certificate is void, and beyond the limit of those that are kept.
    pub(super) fn is_surplus_node(self, cert: &MemberCert) -> bool {
        let lower_certs = self.table.records.range(..cert.node()).map(|(_, record)| &record.cert);
        let lower_void = lower_certs.filter(|lower_cert| self.is_void(lower_cert)).map(MemberCert::delegation);
        self.is_void(cert) && is_limit_reached(lower_void, cert.delegation())
    }

    /// Whether a vault's certificate is void, and beyond the limit of those that are kept.
    pub(super) fn is_surplus_vault(self, cert: &VaultCert) -> bool {
        let lower_signers = self.table.vaults.range(..cert.vault()).map(|(_, lower_cert)| lower_cert.delegation());
        let lower_void = lower_signers.filter(|signer| !self.is_valid(*signer));
        !self.is_valid(cert.delegation()) && is_limit_reached(lower_void, cert.delegation())
    }

    /// Returns the delegates that have left, are evicted, or were declared lost by the cluster key. A delegate that is
    /// lost only by votes is not included, because a long holiday is enough for that.
    pub fn departed_delegates(self) -> impl Iterator<Item = NodeId> + use<'a> {
        let delegates = self
            .table
            .delegations
            .values()
            .filter(|delegation| delegation.kind() == DelegationKind::MayInvite)
            .map(Delegation::node);
        delegates.filter(move |node| {
            self.table.record(node).is_some() && !self.table.members_ignoring_votes().any(|member| member == *node)
        })
    }

    fn next_delegation(self, cluster_key: &SecretKey, node: NodeId, kind: DelegationKind) -> Delegation {
        let number = self.newest_delegation(&node).map_or(1, |old| old.number().saturating_add(1));
        Delegation::issue(cluster_key, node, number, kind)
    }

    /// Signs the entry that lets a node invite. The result is empty if the node may invite already.
    #[must_use]
    pub fn sign_delegation(self, cluster_key: &SecretKey, node: NodeId) -> wire::Table {
        let delegation = self
            .delegation(&node)
            .is_none()
            .then(|| self.next_delegation(cluster_key, node, DelegationKind::MayInvite));
        wire::Table { delegations: delegation.iter().map(|new| new.as_bytes().clone()).collect(), ..Default::default() }
    }

    /// Signs the entries that dismiss a delegate, and that keep the nodes and vaults which it has admitted so far. The
    /// result is empty if the node is not a delegate.
    #[must_use]
    pub fn sign_dismissal(self, cluster_key: &SecretKey, node: NodeId) -> wire::Table {
        let Some(current) = self.delegation(&node) else { return wire::Table::default() };
        let admitted =
            self.table.records().filter(|record| record.cert.delegation() == Some(current)).map(SignedRecord::node);
        let endorsements = admitted
            .map(|member| Delegation::issue(cluster_key, member, BLANKET_ENDORSEMENT, DelegationKind::Endorsed));
        let delegations = endorsements.chain([self.next_delegation(cluster_key, node, DelegationKind::Dismissed)]);
        let sign_again = |cert: &VaultCert| VaultCert::issue(cluster_key, cert.vault(), cert.quota(), cert.issued_ms());
        let vaults = self.table.vaults().filter(|cert| cert.delegation() == Some(current)).map(sign_again);
        wire::Table {
            delegations: delegations.map(|delegation| delegation.as_bytes().clone()).collect(),
            vaults: vaults.map(|cert| cert.as_bytes().clone()).collect(),
            admin_records: self.table.admin_records().renewed_admin_records(cluster_key, current),
            ..Default::default()
        }
    }
}
