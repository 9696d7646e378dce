//! The member table: all signed facts about a cluster's nodes and vaults, replicated in full to every node and client.
//!
//! It holds each node's *record* (addresses, capacity, version) and *advertisement* (name, reachability), removals,
//! vault certificates, revocations and administrative decisions. The table is a CRDT: merging is commutative,
//! associative and idempotent, so anyone may exchange tables in any order. Of two entries on one subject, that with the
//! greater *rank* wins. The table does not say which nodes are *up*; each node observes that itself.
//!
//! The *cluster key* signs certificates and removals. A *delegate* is a node that it has allowed to invite; if the
//! delegate is dismissed, its certificates become *void*. A node's *witnesses* are up to 15 other members, a majority
//! of which can vote it lost.
//!
//! This file has the entries' merge rules and the membership itself. Each submodule adds a read-only view for one
//! subject, such as `table.routes()` or `table.delegations()`.

mod admin_records;
mod delegates;
mod exchange;
mod labels;
mod loss_reports;
pub mod peer;
mod routes;
mod vault_states;
mod vetting;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;

pub use self::admin_records::AdminRecords;
pub(crate) use self::admin_records::SchemeChoice;
pub use self::delegates::Delegations;
pub use self::exchange::{EndlessTable, MEMBER_LIMIT, TableExchange, TableSync};
pub use self::labels::NodeNames;
pub use self::loss_reports::{LossKind, LossReport, LossReports, NodeOfComputer};
pub use self::routes::Routes;
pub use self::vault_states::VaultStates;
pub use self::vetting::{AgedNodes, Arrivals, MIN_VETTED_NODES, VETTING_PERIOD};
use crate::cert::delegation::Delegation;
use crate::cert::{MemberCert, Revocation, VaultCert};
use crate::encoding::{DecodeError, Encoder, decode_address, encode_address};
use crate::id::{ClusterId, DeviceId, Digest, NodeId, VaultId};
use crate::key::{SecretKey, SignatureContext};
use crate::placement::ring::{Ring, RingEntry};
use crate::records::admin_record::{AdminRecord, DecisionSubject};
use crate::records::advertisement::SignedAdvertisement;
use crate::records::loss_vote::{LossVote, witnesses};
use crate::records::vault_ending::VaultEnding;
use crate::records::vault_policy::VaultPolicy;
use crate::signed::{check, seal, signed_part};
use crate::wire;

/// The newest format version of a member record and of a removal statement.
pub(crate) const MEMBER_VERSION: u16 = 1;

/// The most addresses in a record.
pub const ADDRESS_LIMIT: usize = 8;

/// A node reports its used space in units of its capacity divided by this.
pub const FILL_PARTS: u64 = 16;

/// The longest software version text, in bytes.
const SOFTWARE_LIMIT: usize = 64;

/// The most revocations that are kept per vault, so that an owner cannot fill every node's memory.
const REVOCATION_LIMIT: usize = 1024;

/// A node's description of itself, signed by its own key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberRecord {
    /// The certificate that admits the node.
    pub cert: MemberCert,
    /// Increases with every record that the node signs. The highest wins.
    pub generation: u64,
    /// How often the node has started. Gossip uses this to tell its runs apart.
    pub start_count: u64,
    /// The node's addresses, the best first.
    pub addresses: Vec<SocketAddr>,
    /// The bytes that the node offers.
    pub capacity: u64,
    /// Whether the node has left for good, and holds nothing.
    pub left: bool,
    /// Whether the node is moving its shards elsewhere in order to leave.
    pub leaving: bool,
    /// Whether the node refuses new shards for lack of space.
    pub full: bool,
    /// The used capacity in rough sixteenths, 0 to 15. Others rely on this while the node is away.
    pub fill: u8,
    /// The node's software and version, such as "potluck 0.7.0".
    pub software: String,
}

/// A record with its exact bytes and a checked signature.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedRecord {
    record: MemberRecord,
    bytes: Bytes,
}

impl MemberRecord {
    /// Signs the record with the node's key.
    #[must_use]
    pub fn sign(self, node: &SecretKey) -> SignedRecord {
        let mut encoder = Encoder::new();
        encoder.u16(MEMBER_VERSION).bytes(self.cert.as_bytes()).u64(self.generation).u64(self.start_count);
        let addresses = &self.addresses[..self.addresses.len().min(ADDRESS_LIMIT)];
        encoder.varint(addresses.len() as u64);
        for address in addresses {
            encode_address(&mut encoder, *address);
        }
        // Bits 0 to 2 are the three flags, and the upper four bits are `fill`.
        let flags = u8::from(self.left) | u8::from(self.leaving) << 1 | u8::from(self.full) << 2 | self.fill << 4;
        encoder
            .u64(self.capacity)
            .u8(flags)
            .bytes(&self.software.as_bytes()[..self.software.len().min(SOFTWARE_LIMIT)]);
        SignedRecord { bytes: seal(encoder, SignatureContext::MemberRecord, node), record: self }
    }

    /// Whether the record names a release before 0.`minor`. Software with an unknown name counts as new.
    #[must_use]
    pub(crate) fn is_older_than(&self, minor: u32) -> bool {
        let version = self.software.strip_prefix("potluck 0.").and_then(|rest| rest.split('.').next()?.parse().ok());
        version.is_some_and(|version: u32| version < minor)
    }

    /// Returns the node's weight on the ring: the bytes that it offers, within the limit of its certificate.
    #[must_use]
    pub fn weight(&self) -> u64 {
        match self.cert.capacity_limit() {
            0 => self.capacity,
            limit => self.capacity.min(limit),
        }
    }

    /// Returns the bytes in use, accurate to a sixteenth of the capacity.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.capacity / FILL_PARTS * u64::from(self.fill)
    }
}

impl SignedRecord {
    /// Reads a record; checks the cluster's signature in the certificate and the node's own over the whole.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = signed_part(bytes, "member record")?;
        decoder.version("member record", MEMBER_VERSION)?;
        let cert = MemberCert::decode(decoder.bytes("member certificate", crate::cert::CERT_LIMIT)?)?;
        let generation = decoder.u64("generation")?;
        let start_count = decoder.u64("life")?;
        let mut addresses = Vec::new();
        for _ in 0..decoder.count("addresses", ADDRESS_LIMIT)? {
            addresses.push(decode_address(&mut decoder)?);
        }
        let capacity = decoder.u64("capacity")?;
        let flags = decoder.u8("flags")?;
        let software = decoder.text("software", SOFTWARE_LIMIT)?.to_string();
        decoder.finish()?;
        check(bytes, SignatureContext::MemberRecord, cert.node().into(), "member record")?;
        let record = MemberRecord {
            cert,
            generation,
            start_count,
            addresses,
            capacity,
            left: flags & 1 != 0,
            leaving: flags & 2 != 0,
            full: flags & 4 != 0,
            fill: flags >> 4,
            software,
        };
        Ok(Self { record, bytes: Bytes::copy_from_slice(bytes) })
    }

    /// Returns the node that the record describes.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.record.cert.node()
    }

    /// The signed bytes.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// A node's record with the greater rank wins.
    fn rank(&self) -> (u64, &[u8]) {
        (self.record.generation, &self.bytes)
    }
}

impl std::ops::Deref for SignedRecord {
    type Target = MemberRecord;

    fn deref(&self) -> &MemberRecord {
        &self.record
    }
}

/// Why the cluster key has removed a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RemovalReason {
    /// The node and its data are gone. A record with a higher generation voids this.
    Lost {
        /// The newest generation that is declared lost.
        generation: u64,
    },
    /// The node is expelled permanently.
    Evicted,
}

/// A statement by the cluster key that a node is lost or evicted.
#[derive(Clone, PartialEq, Eq)]
pub struct RemovalStatement {
    cluster: ClusterId,
    node: NodeId,
    reason: RemovalReason,
    bytes: Bytes,
}

impl RemovalStatement {
    /// Signs a statement that removes `node`.
    #[must_use]
    pub fn issue(cluster: &SecretKey, node: NodeId, reason: RemovalReason, issued_ms: u64) -> Self {
        let cluster_id = ClusterId::from(cluster.public());
        let (kind, generation) = match reason {
            RemovalReason::Lost { generation } => (1, generation),
            RemovalReason::Evicted => (2, 0),
        };
        let mut encoder = Encoder::new();
        encoder
            .u16(MEMBER_VERSION)
            .raw(cluster_id.as_bytes())
            .raw(node.as_bytes())
            .u8(kind)
            .u64(generation)
            .u64(issued_ms);
        Self { cluster: cluster_id, node, reason, bytes: seal(encoder, SignatureContext::Statement, cluster) }
    }

    /// Reads a statement and checks its signature by the cluster key that it names.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut decoder = signed_part(bytes, "statement")?;
        decoder.version("statement", MEMBER_VERSION)?;
        let cluster: ClusterId = decoder.id("cluster")?;
        let node = decoder.id("node")?;
        let kind = decoder.u8("verdict")?;
        let generation = decoder.u64("generation")?;
        decoder.u64("issued")?;
        decoder.finish()?;
        let reason = match kind {
            1 => RemovalReason::Lost { generation },
            2 => RemovalReason::Evicted,
            _ => return Err(DecodeError::Invalid { field: "verdict", why: "neither lost nor evicted" }),
        };
        check(bytes, SignatureContext::Statement, cluster.into(), "statement")?;
        Ok(Self { cluster, node, reason, bytes: Bytes::copy_from_slice(bytes) })
    }

    /// The signed bytes.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The statement with the greater rank wins.
    fn rank(&self) -> (RemovalReason, &[u8]) {
        (self.reason, &self.bytes)
    }
}

/// A node's status in the cluster, according to the signed entries alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberStatus {
    /// The node is admitted, and has not been removed.
    Member,
    /// The node has announced that it has left.
    Left,
    /// The cluster key or the node's witnesses have declared it lost. It becomes a member again if it returns.
    Lost,
    /// The node is expelled permanently, or its certificate is void.
    Evicted,
}

/// All signed entries that a process has about its cluster.
#[derive(Clone)]
pub struct MemberTable {
    cluster: ClusterId,
    records: BTreeMap<NodeId, Arc<SignedRecord>>,
    statements: BTreeMap<NodeId, RemovalStatement>,
    /// Keyed by the absent node, then by the voter. Void votes are removed.
    votes: BTreeMap<(NodeId, NodeId), LossVote>,
    /// The nodes that most of their witnesses have voted lost.
    voted_lost: BTreeSet<NodeId>,
    /// Each vault's certificate.
    vaults: BTreeMap<VaultId, VaultCert>,
    revocations: BTreeMap<(VaultId, DeviceId), Revocation>,
    /// For each vault, the newest statement by which the cluster key has closed or reinstated it.
    endings: BTreeMap<VaultId, VaultEnding>,
    advertisement: BTreeMap<NodeId, Arc<SignedAdvertisement>>,
    /// By node, and by whether the delegation is an endorsement.
    delegations: BTreeMap<(NodeId, bool), Delegation>,
    admin_records: BTreeMap<DecisionSubject, Arc<AdminRecord>>,
    vault_policies: BTreeMap<VaultId, Arc<VaultPolicy>>,
}

/// The part of the budget of `merge_within` that an entry with a bad signature uses up. An honest table has no such
/// entry.
pub(crate) const FORGED_ENTRY_COST: usize = 64;

/// The result of a merge.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MergeStats {
    /// Entries that were new.
    pub added: usize,
    /// Entries that were refused: damaged, forged, of another cluster, or over a limit.
    pub refused: usize,
}

impl MemberTable {
    /// Creates an empty table for `cluster`.
    #[must_use]
    pub fn new(cluster: ClusterId) -> Self {
        Self {
            cluster,
            records: BTreeMap::new(),
            statements: BTreeMap::new(),
            votes: BTreeMap::new(),
            voted_lost: BTreeSet::new(),
            vaults: BTreeMap::new(),
            revocations: BTreeMap::new(),
            endings: BTreeMap::new(),
            advertisement: BTreeMap::new(),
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
        let news = self.insert_record(record);
        self.trim_void();
        self.count_votes();
        news
    }

    fn insert_record(&mut self, record: SignedRecord) -> bool {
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
    pub fn add_statement(&mut self, statement: RemovalStatement) -> bool {
        let news = self.insert_statement(statement);
        self.count_votes();
        news
    }

    /// Adds a vote, unless it is void or names an unknown node. Returns whether the table has changed.
    pub fn add_vote(&mut self, vote: LossVote) -> bool {
        let news = self.insert_vote(vote);
        self.count_votes();
        news
    }

    fn insert_vote(&mut self, vote: LossVote) -> bool {
        let is_void = self.records.get(&vote.about()).is_none_or(|record| record.generation > vote.generation());
        if vote.cluster() != self.cluster || is_void || !self.records.contains_key(&vote.by()) {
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

    /// Drops the votes that a newer record has voided, and works out which nodes are lost. The count repeats without
    /// the lost nodes until nothing changes. Otherwise long-dead nodes would stay witnesses, and eventually the living
    /// could not form a majority.
    fn count_votes(&mut self) {
        let records = &self.records;
        self.votes
            .retain(|(about, _), vote| records.get(about).is_some_and(|record| record.generation <= vote.generation()));

        let mut candidates: BTreeSet<NodeId> = self.votes.keys().map(|(about, _)| *about).collect();
        self.voted_lost.clear();
        loop {
            let (lost, others): (BTreeSet<NodeId>, _) = candidates.into_iter().partition(|about| {
                let witnesses = witnesses(about, self.members().map(SignedRecord::node));
                let votes = witnesses.iter().filter(|by| self.votes.contains_key(&(*about, **by))).count();
                2 * votes > witnesses.len()
            });
            if lost.is_empty() {
                return;
            }
            self.voted_lost.extend(lost);
            candidates = others;
        }
    }

    /// Returns the members, plus the nodes that are lost only by votes. Those may come back, and still hold shards.
    pub fn members_ignoring_votes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.records()
            .filter(|record| self.status_ignoring_votes(record) == MemberStatus::Member)
            .map(SignedRecord::node)
    }

    /// Whether the table has a valid vote by `by` about `about`.
    #[must_use]
    pub fn has_vote(&self, about: NodeId, by: NodeId) -> bool {
        self.votes.contains_key(&(about, by))
    }

    fn insert_statement(&mut self, statement: RemovalStatement) -> bool {
        if statement.cluster != self.cluster {
            return false;
        }
        match self.statements.get(&statement.node) {
            Some(old) if old.rank() >= statement.rank() => false,
            _ => {
                self.statements.insert(statement.node, statement);
                true
            }
        }
    }

    /// Adds a vault's certificate. Returns whether the table has changed.
    pub fn add_vault(&mut self, cert: VaultCert) -> bool {
        let news = self.insert_vault(cert);
        if news {
            self.trim_void();
        }
        news
    }

    fn insert_vault(&mut self, cert: VaultCert) -> bool {
        if cert.cluster() != self.cluster || self.delegations().is_surplus_vault(&cert) {
            return false;
        }
        // A delegate can neither overrule the cluster key nor lower a quota, and a dismissed one overrules nobody.
        let rank = |cert: &VaultCert| {
            let is_by_cluster_key = cert.delegation().is_none();
            let is_valid = self.delegations().is_valid(cert.delegation());
            // The subtraction makes 0, which means no limit, the greatest quota.
            let delegated_quota = cert.delegation().map(|_| cert.quota().wrapping_sub(1));
            (is_by_cluster_key, is_valid, delegated_quota, cert.issued_ms(), cert.as_bytes().to_vec())
        };
        match self.vaults.get(&cert.vault()) {
            Some(old) if rank(old) >= rank(&cert) => false,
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
        let known = self.vaults.contains_key(&vault);
        let same_vault = (vault, DeviceId([0; 32]))..=(vault, DeviceId([255; 32]));
        let is_wanted = match self.revocations.get(&key) {
            // Of two revocations of one device, keep the one with the lower bytes. All tables must pick the same one,
            // or their digests never agree.
            Some(old) => revocation.as_bytes() < old.as_bytes(),
            None => self.revocations.range(same_vault).count() < REVOCATION_LIMIT,
        };
        if !known || !is_wanted {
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
    pub fn add_advertisement(&mut self, signed: SignedAdvertisement) -> bool {
        let is_known = signed.cluster == self.cluster && self.records.contains_key(&signed.node);
        let is_new = is_known && self.advertisement(&signed.node).is_none_or(|old| old.rank() < signed.rank());
        if is_new {
            self.advertisement.insert(signed.node, Arc::new(signed));
        }
        is_new
    }

    /// Returns a node's newest advertisement.
    #[must_use]
    pub fn advertisement(&self, node: &NodeId) -> Option<&SignedAdvertisement> {
        self.advertisement.get(node).map(Arc::as_ref)
    }

    /// Adds every valid entry of `table`.
    pub fn merge(&mut self, table: &wire::Table) -> MergeStats {
        self.merge_within(table, usize::MAX)
    }

    /// Like [`MemberTable::merge`], but limits the work that a hostile sender can cause.
    ///
    /// Each entry that adds nothing uses up one unit of `budget`, and a forged one uses `FORGED_ENTRY_COST`. Once the
    /// budget is spent, at most one more unknown entry of each kind is checked.
    pub fn merge_within(&mut self, table: &wire::Table, budget: usize) -> MergeStats {
        // Most entries are known already, and equal bytes need no signature check.
        let own = self.to_wire();
        let known = entries_by_kind(&own).into_iter().flatten().map(|entry| &entry[..]).collect();
        let mut merge = Merge { known, budget, stats: MergeStats::default() };

        // Each kind of entry comes after the kinds that it refers to.
        merge.add_all(&table.delegations, Delegation::decode, |entry| self.insert_delegation(entry));
        merge.add_all(&table.vaults, VaultCert::decode, |entry| self.insert_vault(entry));
        merge.add_all(&table.records, SignedRecord::decode, |entry| self.insert_record(entry));
        merge.add_all(&table.statements, RemovalStatement::decode, |entry| self.insert_statement(entry));
        merge.add_all(&table.votes, LossVote::decode, |entry| self.insert_vote(entry));
        merge.add_all(&table.revocations, Revocation::decode, |entry| self.add_revocation(entry));
        merge.add_all(&table.endings, VaultEnding::decode, |entry| self.add_ending(entry));
        merge.add_all(&table.advertisement, SignedAdvertisement::decode, |entry| self.add_advertisement(entry));
        merge.add_all(&table.admin_records, AdminRecord::decode, |entry| self.insert_admin_record(entry));
        merge.add_all(&table.vault_policies, VaultPolicy::decode, |entry| self.insert_vault_policy(entry));

        if merge.stats.added > 0 {
            // Drop surplus void certificates only now. A dismissal comes with renewed certificates for the delegate's
            // vaults, and those are merged after it.
            self.trim_void();
            self.count_votes();
        }
        merge.stats
    }

    /// Returns the whole table in wire form.
    #[must_use]
    pub fn to_wire(&self) -> wire::Table {
        self.to_wire_filtered(|_| true)
    }

    fn to_wire_filtered(&self, wanted: impl Fn(&[u8]) -> bool) -> wire::Table {
        let take = |entry: &Bytes| wanted(entry).then(|| entry.clone());
        wire::Table {
            records: self.records.values().filter_map(|record| take(&record.bytes)).collect(),
            statements: self.statements.values().filter_map(|statement| take(&statement.bytes)).collect(),
            vaults: self.vaults.values().filter_map(|cert| take(cert.as_bytes())).collect(),
            revocations: self.revocations.values().filter_map(|revocation| take(revocation.as_bytes())).collect(),
            votes: self.votes.values().filter_map(|vote| take(vote.as_bytes())).collect(),
            endings: self.endings.values().filter_map(|ending| take(ending.as_bytes())).collect(),
            advertisement: self.advertisement.values().filter_map(|signed| take(&signed.bytes)).collect(),
            delegations: self.delegations.values().filter_map(|delegation| take(delegation.as_bytes())).collect(),
            admin_records: self.admin_records.values().filter_map(|admin_record| take(&admin_record.bytes)).collect(),
            vault_policies: self
                .vault_policies
                .values()
                .filter_map(|vault_policy| take(vault_policy.as_bytes()))
                .collect(),
        }
    }

    /// Returns a hash of the whole table. Equal tables have equal digests.
    #[must_use]
    pub fn digest(&self) -> Digest {
        let mut hasher = blake3::Hasher::new();
        let table = self.to_wire();
        let [required @ .., endings, advertisement, delegations, admin_records, vault_policies] =
            entries_by_kind(&table);
        // The format leaves these parts out of the digest while they are empty.
        let optional = [endings, advertisement, delegations, admin_records, vault_policies]
            .into_iter()
            .filter(|part| !part.is_empty());
        for part in required.into_iter().chain(optional) {
            hasher.update(&(part.len() as u64).to_le_bytes());
            for bytes in part {
                hasher.update(blake3::hash(bytes).as_bytes());
            }
        }
        Digest(*hasher.finalize().as_bytes())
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
                self.statements.get(node).is_some_and(|statement| statement.reason == RemovalReason::Evicted);
            return is_evicted.then_some(MemberStatus::Evicted);
        };
        match self.status_ignoring_votes(record) {
            MemberStatus::Member if self.voted_lost.contains(node) => Some(MemberStatus::Lost),
            status => Some(status),
        }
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
        match self.statements.get(&node).map(|statement| statement.reason) {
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

    /// Builds the ring of all members that are not leaving. A leaving node's shards thus become surplus and move away.
    #[must_use]
    pub fn ring(&self) -> Ring {
        Ring::new(self.on_ring())
    }

    /// Like [`MemberTable::ring`], but returns `old` if the ring is unchanged.
    #[must_use]
    pub fn ring_after(&self, old: &Arc<Ring>) -> Arc<Ring> {
        Ring::rebuild_if_changed(old, self.on_ring())
    }

    fn on_ring(&self) -> impl Iterator<Item = RingEntry> {
        self.members().filter(|record| !record.leaving).map(|record| RingEntry {
            node: record.node(),
            zone: record.cert.zone().to_string(),
            capacity: record.weight(),
        })
    }

    /// Returns a vault's certificate, unless a dismissed delegate has signed it.
    #[must_use]
    pub fn vault(&self, vault: &VaultId) -> Option<&VaultCert> {
        self.vaults.get(vault).filter(|cert| self.delegations().is_valid(cert.delegation()))
    }

    /// Returns the valid certificates of all vaults.
    pub fn vaults(&self) -> impl Iterator<Item = &VaultCert> {
        self.vaults.values().filter(|cert| self.delegations().is_valid(cert.delegation()))
    }
}

/// The progress of one merge.
struct Merge<'a> {
    /// The entries that the table had before.
    known: BTreeSet<&'a [u8]>,
    /// How many more useless entries may be checked.
    budget: usize,
    stats: MergeStats,
}

impl Merge<'_> {
    /// Decodes the unknown `entries` of one kind and passes them to `insert`, which returns whether an entry was new.
    fn add_all<T>(
        &mut self,
        entries: &[Bytes],
        decode: fn(&[u8]) -> Result<T, DecodeError>,
        mut insert: impl FnMut(T) -> bool,
    ) {
        for entry in entries {
            if self.known.contains(&entry[..]) {
                continue;
            }
            match decode(entry).map(&mut insert) {
                Ok(true) => self.stats.added += 1,
                Ok(false) => self.budget = self.budget.saturating_sub(1),
                Err(error) => {
                    self.stats.refused += 1;
                    let cost = if matches!(error, DecodeError::Signature(_)) { FORGED_ENTRY_COST } else { 1 };
                    self.budget = self.budget.saturating_sub(cost);
                }
            }
            if self.budget == 0 {
                return;
            }
        }
    }
}
/// Returns the entries of a table by kind, in the order in which its digest hashes them.
fn entries_by_kind(table: &wire::Table) -> [&Vec<Bytes>; 10] {
    [
        &table.records,
        &table.statements,
        &table.vaults,
        &table.revocations,
        &table.votes,
        &table.endings,
        &table.advertisement,
        &table.delegations,
        &table.admin_records,
        &table.vault_policies,
    ]
}

/// Returns an entry's short hash, salted with a table's `digest`.
fn entry_hash(digest: &[u8], entry: &[u8]) -> u64 {
    let mut first = [0; 8];
    blake3::Hasher::new().update(digest).update(entry).finalize_xof().fill(&mut first);
    u64::from_le_bytes(first)
}

impl fmt::Debug for MemberTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MemberTable of {:?}: {} records, {} vaults", self.cluster, self.records.len(), self.vaults.len())
    }
}

#[cfg(test)]
mod tests;
