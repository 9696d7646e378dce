//! Which members may invite, and which of their certificates still hold.

use std::collections::BTreeSet;

use super::{MemberTable, SignedRecord, Standing};
use crate::admin_record::Subject;
use crate::cert::{MemberCert, VaultCert};
use crate::delegation::{Delegation, Says};
use crate::id::{NodeId, VaultId};
use crate::key::SecretKey;
use crate::wire;

/// Most void nodes, and most void vaults, that are kept for one delegate. A dismissed delegate can sign any number.
///
/// A few are kept because honest newcomers may have come in while the dismissal was on its way. The cluster's key can
/// readmit their vaults, and repair can read their shards. Those with the lowest ids stay, so that all tables agree.
const VOID_LIMIT: usize = 16;

/// Whether the `void` certificates, given by their delegations, use up the limit of the delegate with this
/// `delegation`.
fn fill_limit<'a>(void: impl Iterator<Item = Option<&'a Delegation>>, delegation: Option<&Delegation>) -> bool {
    let delegate = delegation.map(Delegation::node);
    void.filter(|other| other.map(Delegation::node) == delegate).nth(VOID_LIMIT - 1).is_some()
}

impl MemberTable {
    pub(super) fn take_delegation(&mut self, delegation: Delegation) -> bool {
        let key = (delegation.node(), delegation.says() == Says::Endorsed);
        let is_news = delegation.cluster() == self.cluster
            && self.delegations.get(&key).is_none_or(|old| old.rank() < delegation.rank());
        self.delegations.extend(is_news.then_some((key, delegation)));
        is_news
    }

    fn newest_delegation(&self, node: &NodeId) -> Option<&Delegation> {
        self.delegations.get(&(*node, false))
    }

    /// The delegation by which a node may invite now.
    #[must_use]
    pub fn delegation(&self, node: &NodeId) -> Option<&Delegation> {
        self.newest_delegation(node).filter(|delegation| delegation.says() == Says::Invites)
    }

    /// Whether a certificate with this delegation holds. One of the cluster's own key has none, and always does.
    #[must_use]
    pub fn upholds(&self, delegation: Option<&Delegation>) -> bool {
        delegation.is_none_or(|shown| {
            self.newest_delegation(&shown.node()).is_none_or(|newest| newest.rank() <= shown.rank())
        })
    }

    /// Whether a dismissed delegate has admitted this node, and the cluster's key has not endorsed it.
    #[must_use]
    pub fn voids(&self, cert: &MemberCert) -> bool {
        !self.upholds(cert.delegation()) && !self.delegations.contains_key(&(cert.node(), true))
    }

    /// Whether the cluster's key has vouched for this very node. The endorsements of a dismissal have the number 0, and
    /// do not count: they name whomever the delegate has admitted.
    #[must_use]
    pub fn confirms(&self, node: &NodeId) -> bool {
        self.record(node).is_some_and(|record| record.cert.delegation().is_none())
            || self.newest_delegation(node).is_some()
            || self.delegations.get(&(*node, true)).is_some_and(|endorsement| endorsement.number() > 0)
    }

    /// The entry by which it does so.
    #[must_use]
    pub fn confirmation(cluster: &SecretKey, node: NodeId) -> wire::Table {
        let delegations = vec![Delegation::issue(cluster, node, 1, Says::Endorsed).as_bytes().clone()];
        wire::Table { delegations, ..Default::default() }
    }

    /// The nodes that a delegate has admitted, and that have neither left nor been evicted.
    pub fn admitted_by(&self, delegate: NodeId) -> impl Iterator<Item = NodeId> + '_ {
        let own = self.records().filter(move |record| record.cert.delegation().map(Delegation::node) == Some(delegate));
        own.map(SignedRecord::node)
            .filter(|node| matches!(self.standing(node), Some(Standing::Member | Standing::Lost)))
    }

    /// The certificate of a vault that has only a dismissed delegate's.
    #[must_use]
    pub fn void_vault(&self, vault: &VaultId) -> Option<&VaultCert> {
        self.vaults.get(vault).filter(|cert| !self.upholds(cert.delegation()))
    }

    /// All such vaults.
    pub fn void_vaults(&self) -> impl Iterator<Item = &VaultCert> {
        self.vaults.values().filter(|cert| !self.upholds(cert.delegation()))
    }

    /// Whether the certificate is void, and beyond [`VOID_LIMIT`].
    pub(super) fn is_surplus_node(&self, cert: &MemberCert) -> bool {
        let lower = self.records.range(..cert.node()).map(|(_, record)| &record.cert);
        self.voids(cert)
            && fill_limit(lower.filter(|other| self.voids(other)).map(MemberCert::delegation), cert.delegation())
    }

    /// The same for a vault.
    pub(super) fn is_surplus_vault(&self, cert: &VaultCert) -> bool {
        let lower = self.vaults.range(..cert.vault()).map(|(_, other)| other.delegation());
        !self.upholds(cert.delegation()) && fill_limit(lower.filter(|other| !self.upholds(*other)), cert.delegation())
    }

    /// Drops the void nodes and vaults beyond [`VOID_LIMIT`], and the entries that need them.
    pub(super) fn trim_void(&mut self) {
        let nodes = self.records().filter(|record| self.is_surplus_node(&record.cert));
        let nodes: BTreeSet<NodeId> = nodes.map(SignedRecord::node).collect();
        if !nodes.is_empty() {
            self.records.retain(|node, _| !nodes.contains(node));
            self.advertisement.retain(|node, _| !nodes.contains(node));
            nodes.iter().for_each(|node| _ = self.admin_records.remove(&Subject::Node(*node)));
            self.votes.retain(|(about, by), _| !nodes.contains(about) && !nodes.contains(by));
        }
        let vaults = self.vaults.values().filter(|cert| self.is_surplus_vault(cert));
        let vaults: BTreeSet<VaultId> = vaults.map(VaultCert::vault).collect();
        if !vaults.is_empty() {
            self.vaults.retain(|vault, _| !vaults.contains(vault));
            vaults.iter().for_each(|vault| _ = self.admin_records.remove(&Subject::Vault(*vault)));
            self.vault_policies.retain(|vault, _| !vaults.contains(vault));
            self.endings.retain(|vault, _| !vaults.contains(vault));
            self.revocations.retain(|(vault, _), _| !vaults.contains(vault));
        }
    }

    /// The delegates that have left, are evicted, or that the cluster's key has declared lost. A delegate that is lost
    /// only by votes is not among them: a long holiday is enough for that.
    pub fn departed_delegates(&self) -> impl Iterator<Item = NodeId> + '_ {
        let delegates =
            self.delegations.values().filter(|delegation| delegation.says() == Says::Invites).map(Delegation::node);
        delegates.filter(|node| self.record(node).is_some() && !self.electors().any(|elector| elector == *node))
    }

    /// Whether the cluster has had a delegate. A version that reads no delegations would then see another ring.
    #[must_use]
    pub fn has_delegations(&self) -> bool {
        !self.delegations.is_empty()
    }

    /// Whether a node says that it accepts delegates' certificates and takes short tokens.
    #[must_use]
    pub fn reads_delegations(&self, node: &NodeId) -> bool {
        self.advertisement(node).is_some_and(|signed| signed.said.reads_delegations)
    }

    fn next_delegation(&self, cluster: &SecretKey, node: NodeId, says: Says) -> Delegation {
        let number = self.newest_delegation(&node).map_or(1, |old| old.number().saturating_add(1));
        Delegation::issue(cluster, node, number, says)
    }

    /// The entry that lets a node invite; none if it may already.
    #[must_use]
    pub fn delegation_entry(&self, cluster: &SecretKey, node: NodeId) -> wire::Table {
        let delegation = self.delegation(&node).is_none().then(|| self.next_delegation(cluster, node, Says::Invites));
        wire::Table { delegations: delegation.iter().map(|new| new.as_bytes().clone()).collect(), ..Default::default() }
    }

    /// The entries that dismiss a delegate, and keep all nodes and vaults in this table that it has admitted. There are
    /// none if the node is no delegate.
    #[must_use]
    pub fn dismissal(&self, cluster: &SecretKey, node: NodeId) -> wire::Table {
        let Some(held) = self.delegation(&node) else { return wire::Table::default() };
        let admitted = self.records().filter(|record| record.cert.delegation() == Some(held)).map(SignedRecord::node);
        let endorsed = admitted.map(|member| Delegation::issue(cluster, member, 0, Says::Endorsed));
        let delegations = endorsed.chain([self.next_delegation(cluster, node, Says::Dismissed)]);
        let renewed = |cert: &VaultCert| VaultCert::issue(cluster, cert.vault(), cert.quota(), cert.issued_ms());
        let vaults = self.vaults().filter(|cert| cert.delegation() == Some(held)).map(renewed);
        wire::Table {
            delegations: delegations.map(|delegation| delegation.as_bytes().clone()).collect(),
            vaults: vaults.map(|cert| cert.as_bytes().clone()).collect(),
            admin_records: self.renewed_admin_records(cluster, held),
            ..Default::default()
        }
    }
}
