//! Reads and signs the member table's *admin records*, which are signed administrative decisions: whether shares are
//! enforced, which scheme was chosen, which member owns each vault, and which nodes were replaced.
//!
//! A *member* here is a person, who is identified by the zone of their nodes. A *share* is how much a member may store.
//! The signer is the cluster key or a *delegate*, a node that the key has allowed to invite. The table keeps one record
//! per subject. The *founder* is the member who created the cluster.

use bytes::Bytes;

use super::MemberTable;
use crate::cert::Issuer;
use crate::cert::delegation::Delegation;
use crate::id::{NodeId, VaultId};
use crate::key::SecretKey;
use crate::records::admin_record::{AdminRecord, DecisionSubject, RecordedDecision, VaultOwner};
use crate::stripe::Scheme;
use crate::text::same_name;
use crate::wire;

/// The scheme that a person has last chosen for the cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SchemeChoice {
    /// The number of the admin record. Each node's vote on the scheme repeats it, to show that the node has seen this
    /// choice.
    pub(crate) number: u64,
    pub(crate) scheme: Scheme,
    /// How many nodes the ring had then.
    pub(crate) node_count: usize,
}

/// A read-only view of the admin records: shares, the chosen scheme, vault owners and replaced nodes.
#[derive(Debug, Clone, Copy)]
pub struct AdminRecords<'a> {
    table: &'a MemberTable,
}

impl MemberTable {
    /// Returns a view of the admin records: shares, the chosen scheme, vault owners and replaced nodes.
    #[must_use]
    pub fn admin_records(&self) -> AdminRecords<'_> {
        AdminRecords { table: self }
    }

    /// Keeps the record if its subject is known and it outranks the stored one. Returns whether it was kept.
    pub(super) fn insert_admin_record(&mut self, admin_record: AdminRecord) -> bool {
        let subject = admin_record.decision.subject();
        let is_known = match subject {
            DecisionSubject::Shares | DecisionSubject::Scheme => true,
            DecisionSubject::Vault(vault) => self.vaults.contains_key(&vault),
            DecisionSubject::Node(node) => self.records.contains_key(&node),
        };
        // A record whose signer is still valid wins, then the higher number, then the greater bytes.
        let rank = |admin_record: &AdminRecord| {
            (
                self.delegations().is_issuer_valid(admin_record.delegation.as_deref()),
                admin_record.number,
                admin_record.bytes.clone(),
            )
        };
        let is_new = is_known
            && admin_record.cluster == self.cluster
            && self.admin_records.get(&subject).is_none_or(|old| rank(old) < rank(&admin_record));
        if is_new {
            self.admin_records.insert(subject, admin_record.into());
        }
        is_new
    }
}

impl<'a> AdminRecords<'a> {
    /// Returns the decision on a subject, unless a dismissed delegate has signed it.
    fn decision(self, subject: DecisionSubject) -> Option<&'a RecordedDecision> {
        self.table
            .admin_records
            .get(&subject)
            .filter(|admin_record| self.table.delegations().is_issuer_valid(admin_record.delegation.as_deref()))
            .map(|admin_record| &admin_record.decision)
    }

    /// Signs the admin records that put these decisions in force. Decisions that are in force already get no record.
    #[must_use]
    pub fn sign_decisions(
        self,
        issuer: Issuer<'_>,
        decisions: impl IntoIterator<Item = RecordedDecision>,
    ) -> wire::Table {
        let changes = decisions.into_iter().filter(|decision| self.decision(decision.subject()) != Some(decision));
        wire::Table {
            admin_records: changes.map(|decision| self.next_admin_record(issuer, &decision)).collect(),
            ..Default::default()
        }
    }

    /// Signs a record for a decision, with a number that outranks the stored record on its subject.
    fn next_admin_record(self, issuer: Issuer<'_>, decision: &RecordedDecision) -> Bytes {
        let number = self.table.admin_records.get(&decision.subject()).map_or(1, |old| old.number.saturating_add(1));
        AdminRecord::sign(issuer, number, decision)
    }

    /// Signs a delegate's admin records again with the cluster key, so that they outlast its dismissal.
    pub(super) fn renewed_admin_records(self, cluster_key: &SecretKey, delegation: &Delegation) -> Vec<Bytes> {
        let signed_by_delegate = self
            .table
            .admin_records
            .values()
            .filter(|admin_record| admin_record.delegation.as_deref() == Some(delegation));
        signed_by_delegate
            .map(|admin_record| self.next_admin_record(cluster_key.into(), &admin_record.decision))
            .collect()
    }

    /// Signs the record that chooses a scheme. It overrides the nodes' earlier votes, even if it repeats an earlier
    /// choice.
    #[must_use]
    pub fn choose_scheme(self, cluster_key: &SecretKey, scheme: Scheme) -> wire::Table {
        let decision =
            RecordedDecision::Scheme(scheme, self.table.ring_entries().count().try_into().unwrap_or(u16::MAX));
        wire::Table { admin_records: vec![self.next_admin_record(cluster_key.into(), &decision)], ..Default::default() }
    }

    pub(crate) fn scheme_choice(self) -> Option<SchemeChoice> {
        let admin_record = self.table.admin_records.get(&DecisionSubject::Scheme)?;
        let RecordedDecision::Scheme(scheme, node_count) = admin_record.decision else { return None };
        Some(SchemeChoice { number: admin_record.number, scheme, node_count: node_count.into() })
    }

    /// Whether shares limit the vaults that belong to a member.
    #[must_use]
    pub fn are_shares_enforced(self) -> bool {
        self.decision(DecisionSubject::Shares) == Some(&RecordedDecision::EnforceShares(true))
    }

    /// Returns the member that a vault belongs to. A vault that was invited without a node has none.
    #[must_use]
    pub fn owner(self, vault: &VaultId) -> Option<&'a VaultOwner> {
        if let RecordedDecision::AssignVault(_, owner) = self.decision(DecisionSubject::Vault(*vault))? {
            Some(owner)
        } else {
            None
        }
    }

    /// Returns the name of a vault's member: the zone from the invite or, if that was generated, the node's name.
    #[must_use]
    pub fn owner_name(self, vault: &VaultId) -> Option<&'a str> {
        let VaultOwner { zone, node } = self.owner(vault)?;
        // A zone such as `node-1a2b3c4d` means nothing to a person.
        let node_name =
            if is_generated_zone(zone) { node.and_then(|node| self.table.names().name(&node)) } else { None };
        node_name.or(Some(zone))
    }

    /// Returns the zone that a further node of the member with this name should get. An unknown name becomes a new
    /// zone.
    ///
    /// The founder may also be named by their first node: if the node "attic" is in the generated zone `node-1a2b3c4d`,
    /// then "attic" stands for that zone.
    #[must_use]
    pub fn zone_of(self, name: &'a str) -> &'a str {
        let mut zones = self.table.records().map(|record| record.cert.zone());
        if let Some(zone) = zones.find(|zone| same_name(zone, name)) {
            return zone;
        }
        // Nodes choose their own names, so only the name of the founder's node is trusted.
        let is_founder_node = |node: NodeId| self.table.record(&node).is_some_and(|record| record.cert.is_founder());
        for vault in self.table.vaults.keys() {
            if self.owner_name(vault).is_some_and(|owner_name| same_name(owner_name, name))
                && let Some(owner) = self.owner(vault)
                && owner.node.is_some_and(is_founder_node)
            {
                return &owner.zone;
            }
        }
        name
    }

    /// Whether a vault's member once had a node, and has none any more.
    #[must_use]
    pub fn has_departed(self, vault: &VaultId) -> bool {
        let has_node = |zone: &str| self.table.members().any(|record| record.cert.zone() == zone);
        let had_node = |owner: &VaultOwner| owner.node.is_some_and(|node| self.table.record(&node).is_some());
        self.owner(vault).is_some_and(|owner| had_node(owner) && !has_node(&owner.zone))
    }

    /// Returns the zone of a vault's member, if that member still provides a node and the cluster has not closed the
    /// vault. A node that only its peers have voted lost counts, since it may come back at any time.
    #[must_use]
    pub fn zone_of_active_owner(self, vault: &VaultId) -> Option<&'a str> {
        if self.table.vault_states().has_ended(vault) {
            return None;
        }
        let zone = self.owner(vault)?.zone.as_str();
        let has_node = self
            .table
            .members_including_voted_lost()
            .filter_map(|node| self.table.record(&node))
            .any(|record| record.cert.zone() == zone);
        has_node.then_some(zone)
    }

    /// Whether a share limits this vault. A vault with a quota is limited by that instead.
    #[must_use]
    pub fn is_limited_by_share(self, vault: &VaultId) -> bool {
        let has_no_quota = || self.table.vault(vault).is_some_and(|cert| cert.quota() == 0);
        self.are_shares_enforced() && self.owner(vault).is_some() && has_no_quota()
    }

    /// Returns the nodes that were replaced and have not run since. Each comes with its record's generation, which a
    /// node increases whenever it signs a new record.
    pub fn replaced_nodes(self) -> impl Iterator<Item = (NodeId, u64)> + use<'a> {
        // `Node` is the last variant, so this range has exactly the records about nodes.
        self.table.admin_records.range(DecisionSubject::Node(NodeId([0; 32]))..).filter_map(move |(subject, _)| {
            match *self.decision(*subject)? {
                RecordedDecision::NodeReplaced(node, replaced_generation) => {
                    (self.table.record(&node)?.generation == replaced_generation).then_some((node, replaced_generation))
                }
                _ => None,
            }
        })
    }
}

/// Whether a zone's name was generated from a node's id, such as `node-1a2b3c4d`, rather than given by a person.
pub(super) fn is_generated_zone(zone: &str) -> bool {
    zone.strip_prefix("node-").is_some_and(|id| id.len() == 8 && u32::from_str_radix(id, 16).is_ok())
}
