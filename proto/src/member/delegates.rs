//! The delegations in a member table: which nodes may invite, and which of their certificates are still valid.
//!
//! A *delegate* is a node that the cluster key has given *permission* to invite. If the delegate is stolen, the cluster
//! key *dismisses* it, and the certificates that it has signed become *void*: their nodes and vaults count as evicted.
//!
//! So that honest members stay, a dismissal comes with an *endorsement* of each node that the delegate has admitted so
//! far, and with new certificates for its vaults. Only what the thief signs later is then void.
//!
//! The type `Delegation` carries all three statements. For each node, the table keeps the permission or dismissal with
//! the highest number, and separately the endorsement with the highest number.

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

/// The sequence number of an endorsement that comes with a dismissal, and only keeps its node in the cluster.
const BLANKET_ENDORSEMENT: u64 = 0;

/// The sequence number of an endorsement that *confirms* one particular node, so that it is trusted at once. It is
/// higher, so it replaces a blanket one.
const INDIVIDUAL_ENDORSEMENT: u64 = 1;

/// The two places in which the table keeps a `Delegation` about a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DelegationSlot {
    /// The node's newest permission to invite, or its dismissal.
    Permission,
    Endorsement,
}

/// Returns the delegate that has signed a certificate with this `permission`; `None` for the cluster key.
fn signer(permission: Option<&Delegation>) -> Option<NodeId> {
    permission.map(Delegation::node)
}

/// Whether there are at least `VOID_LIMIT` of these certificates. It stops counting there.
fn reaches_void_limit(void_certs: impl Iterator) -> bool {
    void_certs.take(VOID_LIMIT).count() == VOID_LIMIT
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

    /// Keeps the delegation if it outranks the stored one, as a higher sequence number does. Returns whether it was
    /// kept.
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

    /// Signs the endorsement by which the cluster key confirms one particular node: see `is_confirmed`.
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
            self.votes.retain(|(absent_node, voter), _| {
                !surplus_nodes.contains(absent_node) && !surplus_nodes.contains(voter)
            });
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
    fn permission_or_dismissal(self, node: &NodeId) -> Option<&'a Delegation> {
        self.table.delegations.get(&(*node, DelegationSlot::Permission))
    }

    fn endorsement(self, node: &NodeId) -> Option<&'a Delegation> {
        self.table.delegations.get(&(*node, DelegationSlot::Endorsement))
    }

    /// Returns the permission that currently lets a node invite.
    #[must_use]
    pub fn permission(self, node: &NodeId) -> Option<&'a Delegation> {
        self.permission_or_dismissal(node).filter(|delegation| delegation.kind() == DelegationKind::MayInvite)
    }

    /// Whether a certificate that was signed under this `permission` is still valid. The cluster key's certificates
    /// have none, and always are.
    #[must_use]
    pub fn is_issuer_valid(self, permission: Option<&Delegation>) -> bool {
        let Some(permission) = permission else { return true };
        // A dismissal outranks the permission that it withdraws.
        self.permission_or_dismissal(&permission.node()).is_none_or(|newest| newest.rank() <= permission.rank())
    }

    /// Whether a dismissed delegate has admitted this node, and the cluster's key has not endorsed it.
    #[must_use]
    pub fn is_void(self, cert: &MemberCert) -> bool {
        !self.is_issuer_valid(cert.delegation()) && self.endorsement(&cert.node()).is_none()
    }

    /// Whether the cluster key has confirmed this particular node: it has admitted the node itself, made it a delegate,
    /// or endorsed it individually. Other new nodes are trusted, for example to vote, only after 30 days.
    #[must_use]
    pub fn is_confirmed(self, node: &NodeId) -> bool {
        let was_admitted_by_cluster_key =
            self.table.record(node).is_some_and(|record| record.cert.delegation().is_none());
        let was_made_delegate = self.permission_or_dismissal(node).is_some();
        let is_individually_endorsed =
            self.endorsement(node).is_some_and(|endorsement| endorsement.number() > BLANKET_ENDORSEMENT);
        was_admitted_by_cluster_key || was_made_delegate || is_individually_endorsed
    }

    /// Returns the nodes that a delegate has admitted, and that have neither left nor been evicted.
    pub fn admitted_by(self, delegate: NodeId) -> impl Iterator<Item = NodeId> + use<'a> {
        let admitted_nodes =
            self.table.records().filter(move |record| record.cert.delegation().map(Delegation::node) == Some(delegate));
        admitted_nodes
            .map(SignedRecord::node)
            .filter(move |node| matches!(self.table.status(node), Some(MemberStatus::Member | MemberStatus::Lost)))
    }

    /// Returns a vault's certificate if it is void.
    #[must_use]
    pub fn void_vault(self, vault: &VaultId) -> Option<&'a VaultCert> {
        self.table.vaults.get(vault).filter(|cert| !self.is_issuer_valid(cert.delegation()))
    }

    /// Returns all void vault certificates.
    pub fn void_vaults(self) -> impl Iterator<Item = &'a VaultCert> + use<'a> {
        self.table.vaults.values().filter(move |cert| !self.is_issuer_valid(cert.delegation()))
    }

    /// Whether a node's certificate is void, and beyond the limit of those that are kept.
    pub(super) fn is_surplus_node(self, cert: &MemberCert) -> bool {
        let lower_certs = self.table.records.range(..cert.node()).map(|(_, record)| &record.cert);
        let void_of_same_signer =
            lower_certs.filter(|lower| self.is_void(lower) && signer(lower.delegation()) == signer(cert.delegation()));
        self.is_void(cert) && reaches_void_limit(void_of_same_signer)
    }

    /// Whether a vault's certificate is void, and beyond the limit of those that are kept.
    pub(super) fn is_surplus_vault(self, cert: &VaultCert) -> bool {
        let is_void = |cert: &VaultCert| !self.is_issuer_valid(cert.delegation());
        let lower_certs = self.table.vaults.range(..cert.vault()).map(|(_, lower)| lower);
        let void_of_same_signer =
            lower_certs.filter(|lower| is_void(lower) && signer(lower.delegation()) == signer(cert.delegation()));
        is_void(cert) && reaches_void_limit(void_of_same_signer)
    }

    /// Returns the delegates that have left, are evicted, or were declared lost by the cluster key. A node that has the
    /// cluster key dismisses them. A delegate that is lost only by votes is not included, because a long holiday is
    /// enough for that.
    pub fn departed_delegates(self) -> impl Iterator<Item = NodeId> + use<'a> {
        let delegates = self
            .table
            .delegations
            .values()
            .filter(|delegation| delegation.kind() == DelegationKind::MayInvite)
            .map(Delegation::node);
        delegates.filter(move |node| {
            self.table.record(node).is_some()
                && !self.table.members_including_voted_lost().any(|member| member == *node)
        })
    }

    /// Signs a permission or a dismissal that outranks the node's last one.
    fn sign_next_statement(self, cluster_key: &SecretKey, node: NodeId, kind: DelegationKind) -> Delegation {
        let number = self.permission_or_dismissal(&node).map_or(1, |old| old.number().saturating_add(1));
        Delegation::issue(cluster_key, node, number, kind)
    }

    /// Signs the entry that lets a node invite. The result is empty if the node may invite already.
    #[must_use]
    pub fn sign_permission(self, cluster_key: &SecretKey, node: NodeId) -> wire::Table {
        if self.permission(&node).is_some() {
            return wire::Table::default();
        }
        let permission = self.sign_next_statement(cluster_key, node, DelegationKind::MayInvite);
        wire::Table { delegations: vec![permission.as_bytes().clone()], ..Default::default() }
    }

    /// Signs the entries that dismiss a delegate, and that keep in force what it has signed so far: its nodes, its
    /// vaults and its admin records. The result is empty if the node is not a delegate.
    #[must_use]
    pub fn sign_dismissal(self, cluster_key: &SecretKey, node: NodeId) -> wire::Table {
        let Some(permission) = self.permission(&node) else { return wire::Table::default() };
        let admitted_nodes =
            self.table.records().filter(|record| record.cert.delegation() == Some(permission)).map(SignedRecord::node);
        let endorsements = admitted_nodes
            .map(|member| Delegation::issue(cluster_key, member, BLANKET_ENDORSEMENT, DelegationKind::Endorsed));
        let delegations = endorsements.chain([self.sign_next_statement(cluster_key, node, DelegationKind::Dismissed)]);
        let sign_again = |cert: &VaultCert| VaultCert::issue(cluster_key, cert.vault(), cert.quota(), cert.issued_ms());
        let vaults = self.table.vaults().filter(|cert| cert.delegation() == Some(permission)).map(sign_again);
        wire::Table {
            delegations: delegations.map(|delegation| delegation.as_bytes().clone()).collect(),
            vaults: vaults.map(|cert| cert.as_bytes().clone()).collect(),
            admin_records: self.table.admin_records().renewed_admin_records(cluster_key, permission),
            ..Default::default()
        }
    }
}
