//! The delegations in a member table: which nodes may invite, and which of their certificates are still valid.
//!
//! A *delegate* is a node that the cluster key has allowed to invite, by a signed *delegation*. Once the delegate is
//! *dismissed*, the certificates that it has signed are *void*. The node or vault then counts as evicted, unless the
//! cluster key has *endorsed* the node or signed the vault's certificate again.
//!
//! The table keeps two delegations for each node: its newest permission or dismissal under the key `(node, false)`, and
//! its endorsement under `(node, true)`.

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

/// Whether the signer of `delegation` has reached its limit. `void` yields the delegation of each void certificate.
fn is_limit_reached<'a>(void: impl Iterator<Item = Option<&'a Delegation>>, delegation: Option<&Delegation>) -> bool {
    let delegate = delegation.map(Delegation::node);
    void.filter(|other| other.map(Delegation::node) == delegate).nth(VOID_LIMIT - 1).is_some()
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
        let key = (delegation.node(), delegation.kind() == DelegationKind::Endorsed);
        let is_new = delegation.cluster() == self.cluster
            && self.delegations.get(&key).is_none_or(|old| old.rank() < delegation.rank());
        if is_new {
            self.delegations.insert(key, delegation);
        }
        is_new
    }

    /// Signs the entry by which the cluster key vouches for a node.
    #[must_use]
    pub fn sign_confirmation(cluster: &SecretKey, node: NodeId) -> wire::Table {
        let delegations = vec![Delegation::issue(cluster, node, 1, DelegationKind::Endorsed).as_bytes().clone()];
        wire::Table { delegations, ..Default::default() }
    }

    /// Drops the void nodes and vaults beyond the limit, together with the entries that refer to them.
    pub(super) fn trim_void(&mut self) {
        let nodes = self.records().filter(|record| self.delegations().is_surplus_node(&record.cert));
        let nodes: BTreeSet<NodeId> = nodes.map(SignedRecord::node).collect();
        if !nodes.is_empty() {
            self.records.retain(|node, _| !nodes.contains(node));
            self.advertisement.retain(|node, _| !nodes.contains(node));
            for node in &nodes {
                self.admin_records.remove(&DecisionSubject::Node(*node));
            }
            self.votes.retain(|(about, by), _| !nodes.contains(about) && !nodes.contains(by));
        }

        let vaults = self.vaults.values().filter(|cert| self.delegations().is_surplus_vault(cert));
        let vaults: BTreeSet<VaultId> = vaults.map(VaultCert::vault).collect();
        if !vaults.is_empty() {
            self.vaults.retain(|vault, _| !vaults.contains(vault));
            for vault in &vaults {
                self.admin_records.remove(&DecisionSubject::Vault(*vault));
            }
            self.vault_policies.retain(|vault, _| !vaults.contains(vault));
            self.endings.retain(|vault, _| !vaults.contains(vault));
            self.revocations.retain(|(vault, _), _| !vaults.contains(vault));
        }
    }
}

impl<'a> Delegations<'a> {
    fn newest_delegation(self, node: &NodeId) -> Option<&'a Delegation> {
        self.table.delegations.get(&(*node, false))
    }

    /// Returns the delegation that currently lets a node invite.
    #[must_use]
    pub fn delegation(self, node: &NodeId) -> Option<&'a Delegation> {
        self.newest_delegation(node).filter(|delegation| delegation.kind() == DelegationKind::MayInvite)
    }

    /// Whether a certificate with this delegation is valid. The cluster key's certificates have none, and always are.
    #[must_use]
    pub fn is_valid(self, delegation: Option<&Delegation>) -> bool {
        delegation.is_none_or(|presented| {
            self.newest_delegation(&presented.node()).is_none_or(|newest| newest.rank() <= presented.rank())
        })
    }

    /// Whether a dismissed delegate has admitted this node, and the cluster's key has not endorsed it.
    #[must_use]
    pub fn is_void(self, cert: &MemberCert) -> bool {
        !self.is_valid(cert.delegation()) && !self.table.delegations.contains_key(&(cert.node(), true))
    }

    /// Whether the cluster key has vouched for this particular node. The endorsements that accompany a dismissal have
    /// the number 0 and do not count, because they cover every node that the delegate has admitted.
    #[must_use]
    pub fn is_confirmed(self, node: &NodeId) -> bool {
        self.table.record(node).is_some_and(|record| record.cert.delegation().is_none())
            || self.newest_delegation(node).is_some()
            || self.table.delegations.get(&(*node, true)).is_some_and(|endorsement| endorsement.number() > 0)
    }

    /// Returns the nodes that a delegate has admitted, and that have neither left nor been evicted.
    pub fn admitted_by(self, delegate: NodeId) -> impl Iterator<Item = NodeId> + use<'a> {
        let own =
            self.table.records().filter(move |record| record.cert.delegation().map(Delegation::node) == Some(delegate));
        own.map(SignedRecord::node)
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
        let lower = self.table.records.range(..cert.node()).map(|(_, record)| &record.cert);
        self.is_void(cert)
            && is_limit_reached(
                lower.filter(|other| self.is_void(other)).map(MemberCert::delegation),
                cert.delegation(),
            )
    }

    /// Whether a vault's certificate is void, and beyond the limit of those that are kept.
    pub(super) fn is_surplus_vault(self, cert: &VaultCert) -> bool {
        let lower = self.table.vaults.range(..cert.vault()).map(|(_, other)| other.delegation());
        !self.is_valid(cert.delegation())
            && is_limit_reached(lower.filter(|other| !self.is_valid(*other)), cert.delegation())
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
            self.table.record(node).is_some() && !self.table.members_ignoring_votes().any(|elector| elector == *node)
        })
    }

    fn next_delegation(self, cluster: &SecretKey, node: NodeId, says: DelegationKind) -> Delegation {
        let number = self.newest_delegation(&node).map_or(1, |old| old.number().saturating_add(1));
        Delegation::issue(cluster, node, number, says)
    }

    /// Signs the entry that lets a node invite. The result is empty if the node may invite already.
    #[must_use]
    pub fn sign_delegation(self, cluster: &SecretKey, node: NodeId) -> wire::Table {
        let delegation =
            self.delegation(&node).is_none().then(|| self.next_delegation(cluster, node, DelegationKind::MayInvite));
        wire::Table { delegations: delegation.iter().map(|new| new.as_bytes().clone()).collect(), ..Default::default() }
    }

    /// Signs the entries that dismiss a delegate, and that keep the nodes and vaults which it has admitted so far. The
    /// result is empty if the node is not a delegate.
    #[must_use]
    pub fn sign_dismissal(self, cluster: &SecretKey, node: NodeId) -> wire::Table {
        let Some(current) = self.delegation(&node) else { return wire::Table::default() };
        let admitted =
            self.table.records().filter(|record| record.cert.delegation() == Some(current)).map(SignedRecord::node);
        let endorsed = admitted.map(|member| Delegation::issue(cluster, member, 0, DelegationKind::Endorsed));
        let delegations = endorsed.chain([self.next_delegation(cluster, node, DelegationKind::Dismissed)]);
        let renewed = |cert: &VaultCert| VaultCert::issue(cluster, cert.vault(), cert.quota(), cert.issued_ms());
        let vaults = self.table.vaults().filter(|cert| cert.delegation() == Some(current)).map(renewed);
        wire::Table {
            delegations: delegations.map(|delegation| delegation.as_bytes().clone()).collect(),
            vaults: vaults.map(|cert| cert.as_bytes().clone()).collect(),
            admin_records: self.table.admin_records().renewed_admin_records(cluster, current),
            ..Default::default()
        }
    }
}
