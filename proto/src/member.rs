//! The member table: all signed facts about a cluster's nodes and vaults, replicated in full to every node and client.
//!
//! The table is a CRDT: merging is commutative, associative and idempotent, so anyone may exchange tables in any order.
//! Of two entries on one subject, that with the greater *rank* wins. The table does not say which nodes are up; each
//! node observes that itself.
//!
//! Nodes and vaults join with a certificate. The cluster key signs it, or a *delegate* does: a node that the cluster
//! key has allowed to invite. If a delegate is dismissed, the certificates that it has signed become *void*.
//!
//! This file has the entries' merge rules and the membership itself. An `add_…` method leaves the table consistent. An
//! `insert_…` method skips the clean-up, which `merge` does once at its end. Most submodules add a read-only view for
//! one subject, such as `table.routes()` or `table.delegations()`.

mod admin_records;
mod delegates;
mod exchange;
mod labels;
mod loss_reports;
mod merge;
mod namesakes;
pub mod peer;
mod record;
mod removal;
mod routes;
mod vault_states;
mod vetting;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

pub use self::admin_records::AdminRecords;
pub(crate) use self::admin_records::SchemeChoice;
use self::delegates::DelegationSlot;
pub use self::delegates::Delegations;
pub use self::exchange::{EndlessTable, MEMBER_LIMIT, TableRequester, TableResponder};
pub use self::labels::NodeNames;
pub use self::loss_reports::{LossKind, LossReport, LossReports, NodeOfComputer};
pub use self::merge::MergeStats;
pub use self::namesakes::ReplacementOffer;
pub use self::record::{ADDRESS_LIMIT, FILL_PARTS, MemberRecord, SignedRecord};
pub use self::removal::{RemovalReason, RemovalStatement};
pub use self::routes::Routes;
pub use self::vault_states::VaultStates;
pub use self::vetting::{AgedNodes, Arrivals, MIN_VETTED_NODES, VETTING_PERIOD};
use crate::cert::delegation::Delegation;
use crate::cert::{Revocation, VaultCert};
use crate::id::{ClusterId, DeviceId, NodeId, VaultId};
use crate::placement::ring::{Ring, RingEntry};
use crate::records::admin_record::{AdminRecord, DecisionSubject};
use crate::records::advertisement::SignedAdvertisement;
use crate::records::loss_vote::{LossVote, witnesses};
use crate::records::vault_ending::VaultEnding;
use crate::records::vault_policy::VaultPolicy;

/// The newest format version of a member record and of a removal statement.
pub(crate) const MEMBER_VERSION: u16 = 1;

/// The most revocations that are kept per vault, so that an owner cannot fill every node's memory.
const REVOCATION_LIMIT: usize = 1024;

/// A node's status in the cluster, according to the signed entries alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberStatus {
    /// The node is admitted, and has not been removed.
    Member,
    /// The node has announced that it has left.
    Left,
    /// The cluster key or a vote of other nodes has declared it lost. It becomes a member again if it returns.
    Lost,
    /// The node is expelled permanently, or its certificate is void.
    Evicted,
}

/// All signed entries that a process has about its cluster.
#[derive(Clone)]
pub struct MemberTable {
    cluster: ClusterId,
    /// Each node's own statement of its addresses, capacity and version.
    records: BTreeMap<NodeId, Arc<SignedRecord>>,
    /// The cluster key's statements that a node is lost or evicted.
    removals: BTreeMap<NodeId, RemovalStatement>,
    /// The votes that a node is lost, keyed by the absent node, then by the voter. Outdated votes are removed.
    votes: BTreeMap<(NodeId, NodeId), LossVote>,
    /// The nodes that those votes have declared lost.
    voted_lost: BTreeSet<NodeId>,
    /// Each vault's certificate.
    vaults: BTreeMap<VaultId, VaultCert>,
    /// The devices that have lost their access to a vault.
    revocations: BTreeMap<(VaultId, DeviceId), Revocation>,
    /// For each vault, the newest statement by which the cluster key has ended or reinstated it.
    endings: BTreeMap<VaultId, VaultEnding>,
    /// Each node's own statement of its name and reachability.
    advertisements: BTreeMap<NodeId, Arc<SignedAdvertisement>>,
    /// The statements that appoint and dismiss delegates.
    delegations: BTreeMap<(NodeId, DelegationSlot), Delegation>,
    /// The newest administrative decision on each subject, such as the scheme or a vault's owner.
    admin_records: BTreeMap<DecisionSubject, Arc<AdminRecord>>,
    /// Each vault's newest policy, which sets its deletion grace period and names the devices that get its keys.
    vault_policies: BTreeMap<VaultId, Arc<VaultPolicy>>,
}

/// Decides which of two certificates for one vault is kept; the greater wins. The fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct VaultCertRank<'a> {
    /// A delegate cannot overrule the cluster key.
    is_by_cluster_key: bool,
    /// A dismissed delegate overrules nobody.
    is_valid: bool,
    /// A delegate cannot lower a quota. This is `None` for the cluster key, which can.
    delegated_quota: Option<u64>,
    issued_ms: u64,
    /// Breaks ties in the same way in every table.
    bytes: &'a [u8],
}

impl<'a> VaultCertRank<'a> {
    fn new(table: &MemberTable, cert: &'a VaultCert) -> Self {
        // A quota of 0 means no limit. Subtracting 1 wraps it to the greatest number, and keeps the order of all
        // others.
        let comparable_quota = cert.quota().wrapping_sub(1);
        Self {
            is_by_cluster_key: cert.delegation().is_none(),
            is_valid: table.delegations().is_issuer_valid(cert.delegation()),
            delegated_quota: cert.delegation().is_some().then_some(comparable_quota),
            issued_ms: cert.issued_ms(),
            bytes: cert.as_bytes(),
        }
    }
}

impl MemberTable {
    /// Creates an empty table for `cluster`.
    #[must_use]
    pub fn new(cluster: ClusterId) -> Self {
        Self {
            cluster,
            records: BTreeMap::new(),
            removals: BTreeMap::new(),
            votes: BTreeMap::new(),
            voted_lost: BTreeSet::new(),
            vaults: BTreeMap::new(),
            revocations: BTreeMap::new(),
            endings: BTreeMap::new(),
            advertisements: BTreeMap::new(),
            delegations: BTreeMap::new(),
            admin_records: BTreeMap::new(),
            vault_policies: BTreeMap::new(),
        }
    }

    /// Returns the cluster that the table describes.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Adds a record. Returns whether the table has changed.
    pub fn add_record(&mut self, record: SignedRecord) -> bool {
        let has_changed = self.insert_record(record);
        self.drop_surplus_certificates();
        self.count_votes();
        has_changed
    }

    fn insert_record(&mut self, record: SignedRecord) -> bool {
        // The table keeps only a few void certificates of each delegate, so that a stolen delegate cannot flood it.
        // Further ones are *surplus*, and are refused.
        if record.cert.cluster() != self.cluster || self.delegations().is_surplus_node(&record.cert) {
            return false;
        }
        match self.records.get(&record.node()) {
            Some(old) if old.rank() >= record.rank() => false,
            _ => {
                self.records.insert(record.node(), Arc::new(record));
                true
            }
        }
    }

    /// Adds a removal statement. Returns whether the table has changed.
    pub fn add_removal(&mut self, statement: RemovalStatement) -> bool {
        let has_changed = self.insert_removal(statement);
        self.count_votes();
        has_changed
    }

    fn insert_removal(&mut self, statement: RemovalStatement) -> bool {
        if statement.cluster != self.cluster {
            return false;
        }
        match self.removals.get(&statement.node) {
            Some(old) if old.rank() >= statement.rank() => false,
            _ => {
                self.removals.insert(statement.node, statement);
                true
            }
        }
    }

    /// Adds a vote, unless it is outdated or names an unknown node. Returns whether the table has changed.
    pub fn add_vote(&mut self, vote: LossVote) -> bool {
        let has_changed = self.insert_vote(vote);
        self.count_votes();
        has_changed
    }

    fn insert_vote(&mut self, vote: LossVote) -> bool {
        // A node's generation increases with each record that it signs. So a newer record shows that it is not lost.
        let is_outdated = self.records.get(&vote.about()).is_none_or(|record| record.generation > vote.generation());
        if vote.cluster() != self.cluster || is_outdated || !self.records.contains_key(&vote.by()) {
            return false;
        }
        let key = (vote.about(), vote.by());
        match self.votes.get(&key) {
            Some(old) if old.rank() >= vote.rank() => false,
            _ => {
                self.votes.insert(key, vote);
                true
            }
        }
    }

    /// Drops the votes that a newer record has outdated, and works out which nodes are lost.
    ///
    /// Each node has up to 15 other members as its *witnesses*, and is lost if a majority of them has voted so. The
    /// count repeats without the lost nodes until nothing changes. Otherwise long-dead nodes would stay witnesses, and
    /// eventually the living could not form a majority.
    fn count_votes(&mut self) {
        let records = &self.records;
        self.votes.retain(|(absent_node, _), vote| {
            records.get(absent_node).is_some_and(|record| record.generation <= vote.generation())
        });

        let mut candidates: BTreeSet<NodeId> = self.votes.keys().map(|(absent_node, _)| *absent_node).collect();
        self.voted_lost.clear();
        loop {
            let (newly_lost, remaining): (BTreeSet<NodeId>, _) =
                candidates.into_iter().partition(|node| self.has_majority_against(node));
            if newly_lost.is_empty() {
                return;
            }
            self.voted_lost.extend(newly_lost);
            candidates = remaining;
        }
    }

    /// Whether most of a node's witnesses have voted it lost. The nodes that are in `voted_lost` so far are no longer
    /// members, and so are not witnesses.
    fn has_majority_against(&self, absent_node: &NodeId) -> bool {
        let witnesses = witnesses(absent_node, self.members().map(SignedRecord::node));
        let vote_count = witnesses.iter().filter(|voter| self.has_vote(*absent_node, **voter)).count();
        2 * vote_count > witnesses.len()
    }

    /// Returns the members, plus the nodes that are lost only by votes. Those may come back, and still hold shards.
    pub fn members_including_voted_lost(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.records()
            .filter(|record| self.status_ignoring_votes(record) == MemberStatus::Member)
            .map(SignedRecord::node)
    }

    /// Whether the table has a valid vote by `voter` that `absent_node` is lost.
    #[must_use]
    pub fn has_vote(&self, absent_node: NodeId, voter: NodeId) -> bool {
        self.votes.contains_key(&(absent_node, voter))
    }

    /// Adds a vault's certificate. Returns whether the table has changed.
    pub fn add_vault(&mut self, cert: VaultCert) -> bool {
        let has_changed = self.insert_vault(cert);
        if has_changed {
            self.drop_surplus_certificates();
        }
        has_changed
    }

    fn insert_vault(&mut self, cert: VaultCert) -> bool {
        if cert.cluster() != self.cluster || self.delegations().is_surplus_vault(&cert) {
            return false;
        }
        match self.vaults.get(&cert.vault()) {
            Some(old) if VaultCertRank::new(self, old) >= VaultCertRank::new(self, &cert) => false,
            _ => {
                self.vaults.insert(cert.vault(), cert);
                true
            }
        }
    }

    /// Adds a revocation, unless its vault is unknown. Returns whether the table has changed.
    pub(crate) fn add_revocation(&mut self, revocation: Revocation) -> bool {
        let key = (revocation.vault(), revocation.device());
        let vault = revocation.vault();
        let is_vault_known = self.vaults.contains_key(&vault);
        let same_vault = (vault, DeviceId([0; 32]))..=(vault, DeviceId([255; 32]));
        let is_wanted = match self.revocations.get(&key) {
            // Of two revocations of one device, keep the one with the lower bytes. All tables must pick the same one,
            // or their digests never agree.
            Some(old) => revocation.as_bytes() < old.as_bytes(),
            None => self.revocations.range(same_vault).count() < REVOCATION_LIMIT,
        };
        if !is_vault_known || !is_wanted {
            return false;
        }
        self.revocations.insert(key, revocation);
        true
    }

    /// Adds a statement that ends or reinstates a known vault. Returns whether the table has changed.
    pub fn add_ending(&mut self, ending: VaultEnding) -> bool {
        let old = self.endings.get(&ending.vault());
        let is_new = old.is_none_or(|old| old.rank() < ending.rank())
            && ending.cluster() == self.cluster
            && self.vaults.contains_key(&ending.vault());
        if is_new {
            self.endings.insert(ending.vault(), ending);
        }
        is_new
    }

    /// Adds a node's advertisement, unless the node is unknown. Returns whether the table has changed.
    pub fn add_advertisement(&mut self, advertisement: SignedAdvertisement) -> bool {
        let is_known = advertisement.cluster == self.cluster && self.records.contains_key(&advertisement.node);
        let is_new =
            is_known && self.advertisement(&advertisement.node).is_none_or(|old| old.rank() < advertisement.rank());
        if is_new {
            self.advertisements.insert(advertisement.node, Arc::new(advertisement));
        }
        is_new
    }

    /// Returns a node's newest advertisement.
    #[must_use]
    pub fn advertisement(&self, node: &NodeId) -> Option<&SignedAdvertisement> {
        self.advertisements.get(node).map(Arc::as_ref)
    }

    /// Returns a node's newest record.
    #[must_use]
    pub fn record(&self, node: &NodeId) -> Option<&SignedRecord> {
        self.records.get(node).map(Arc::as_ref)
    }

    /// Returns the records of all nodes, including former members.
    pub fn records(&self) -> impl Iterator<Item = &SignedRecord> {
        self.records.values().map(Arc::as_ref)
    }

    /// Returns the status of `node`; `None` if the node is unknown.
    #[must_use]
    pub fn status(&self, node: &NodeId) -> Option<MemberStatus> {
        let Some(record) = self.records.get(node) else {
            let is_evicted =
                self.removals.get(node).is_some_and(|statement| statement.reason == RemovalReason::Evicted);
            return is_evicted.then_some(MemberStatus::Evicted);
        };
        match self.status_ignoring_votes(record) {
            MemberStatus::Member if self.voted_lost.contains(node) => Some(MemberStatus::Lost),
            status => Some(status),
        }
    }

    /// Returns when the cluster key evicted `node`, in milliseconds since 1970.
    pub(crate) fn evicted_at_ms(&self, node: &NodeId) -> Option<u64> {
        let statement = self.removals.get(node)?;
        (statement.reason == RemovalReason::Evicted).then_some(statement.issued_ms)
    }

    /// Whether a node may get new shards: it is a member that is neither full nor leaving.
    #[must_use]
    pub fn takes_shards(&self, node: &NodeId) -> bool {
        self.status(node) == Some(MemberStatus::Member)
            && self.record(node).is_some_and(|record| !record.full && !record.leaving)
    }

    /// Returns a node's status by its record, its certificate and the cluster key's statements.
    fn status_ignoring_votes(&self, record: &SignedRecord) -> MemberStatus {
        let node = record.node();
        match self.removals.get(&node).map(|statement| statement.reason) {
            Some(RemovalReason::Evicted) => MemberStatus::Evicted,
            _ if self.delegations().is_void(&record.cert) => MemberStatus::Evicted,
            Some(RemovalReason::Lost { generation }) if record.generation <= generation => MemberStatus::Lost,
            _ if record.left => MemberStatus::Left,
            _ => MemberStatus::Member,
        }
    }

    /// Returns the records of the current members, including those that are leaving.
    pub fn members(&self) -> impl Iterator<Item = &SignedRecord> {
        self.records().filter(|record| self.status(&record.node()) == Some(MemberStatus::Member))
    }

    /// Returns the other member, if there are exactly two and `node` is one of them.
    #[must_use]
    pub fn other_of_two(&self, node: NodeId) -> Option<NodeId> {
        match Vec::from_iter(self.members().take(3).map(SignedRecord::node))[..] {
            [one, other] | [other, one] if one == node => Some(other),
            _ => None,
        }
    }

    /// Builds the ring of all members that are not leaving. A leaving node's shards thus move away.
    #[must_use]
    pub fn ring(&self) -> Ring {
        Ring::new(self.ring_entries())
    }

    /// Like [`MemberTable::ring`], but returns `old` if the ring is unchanged.
    #[must_use]
    pub fn ring_reusing(&self, old: &Arc<Ring>) -> Arc<Ring> {
        Ring::rebuild_if_changed(old, self.ring_entries())
    }

    fn ring_entries(&self) -> impl Iterator<Item = RingEntry> {
        self.members().filter(|record| !record.leaving).map(|record| RingEntry {
            node: record.node(),
            zone: record.cert.zone().to_string(),
            capacity: record.weight(),
        })
    }

    /// Returns a vault's certificate, unless a dismissed delegate has signed it.
    #[must_use]
    pub fn vault(&self, vault: &VaultId) -> Option<&VaultCert> {
        self.vaults.get(vault).filter(|cert| self.delegations().is_issuer_valid(cert.delegation()))
    }

    /// Returns the valid certificates of all vaults.
    pub fn vaults(&self) -> impl Iterator<Item = &VaultCert> {
        self.vaults.values().filter(|cert| self.delegations().is_issuer_valid(cert.delegation()))
    }
}

impl fmt::Debug for MemberTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MemberTable of {:?}: {} records, {} vaults", self.cluster, self.records.len(), self.vaults.len())
    }
}

#[cfg(test)]
mod tests;
