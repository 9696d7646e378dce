//! The member table: signed records of nodes, statements about them, and the cluster's vaults and revocations.
//!
//! Every entry is signed, and merging is commutative, associative and idempotent. Anyone may therefore exchange tables
//! in any order, any number of times. The table does not say which nodes are *up*: each node observes that itself.

mod admin_records;
mod arrivals;
mod delegates;
mod directions;
mod labels;
mod losses;
mod pages;
mod vault_policies;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;

pub(crate) use self::admin_records::SchemeChoice;
pub use self::arrivals::{Aged, Arrivals, FEWEST_VETTED, VETTING};
pub use self::losses::{Fate, LossReport, NodeOfComputer};
pub use self::pages::{EndlessTable, MEMBER_LIMIT, TableSync};
use crate::admin_record::{AdminRecord, Subject};
use crate::advertisement::SignedAdvertisement;
use crate::cert::{DeviceCert, MemberCert, Revocation, VaultCert};
use crate::delegation::Delegation;
use crate::encoding::{DecodeError, Encoder, decode_address, encode_address};
use crate::ending::Ending;
use crate::id::{ClusterId, DeviceId, Digest, NodeId, VaultId};
use crate::key::{Context, SecretKey};
use crate::ring::{Ring, RingEntry};
use crate::signed::{check, seal, signed_part};
use crate::vault_policy::VaultPolicy;
use crate::vote::{Vote, witnesses};
use crate::wire;

/// Newest format version of a member record and of a statement.
pub const MEMBER_VERSION: u16 = 1;

/// Most addresses of a node.
pub const ADDRESS_LIMIT: usize = 8;

/// A node reports its used space in units of its capacity divided by this.
pub const FILL_PARTS: u64 = 16;

/// Longest software version text, in bytes.
const SOFTWARE_LIMIT: usize = 64;

/// Most revocations kept per vault, so that an owner cannot fill every node's memory.
const REVOCATION_LIMIT: usize = 1024;

/// A node's description of itself, signed by its own key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberRecord {
    /// Its admission.
    pub cert: MemberCert,
    /// Grows with every record that the node makes. The highest wins.
    pub generation: u64,
    /// How often it has started. Gossip uses this to tell its runs apart.
    pub life: u64,
    /// Where it can be reached, best first.
    pub addresses: Vec<SocketAddr>,
    /// Bytes it offers.
    pub capacity: u64,
    /// It has left for good and holds nothing.
    pub left: bool,
    /// It is on its way out: its shards are moving elsewhere.
    pub leaving: bool,
    /// It takes no new shards.
    pub full: bool,
    /// Roughly how many sixteenths of its capacity are in use, 0 to 15. Others rely on this while it is away.
    pub fill: u8,
    /// Its software version, as "potluck 0.5.0".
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
        encoder.u16(MEMBER_VERSION).bytes(self.cert.as_bytes()).u64(self.generation).u64(self.life);
        let addresses = &self.addresses[..self.addresses.len().min(ADDRESS_LIMIT)];
        encoder.varint(addresses.len() as u64);
        for address in addresses {
            encode_address(&mut encoder, *address);
        }
        let flags = u8::from(self.left) | u8::from(self.leaving) << 1 | u8::from(self.full) << 2 | self.fill << 4;
        encoder
            .u64(self.capacity)
            .u8(flags)
            .bytes(&self.software.as_bytes()[..self.software.len().min(SOFTWARE_LIMIT)]);
        SignedRecord { bytes: seal(encoder, Context::MemberRecord, node), record: self }
    }

    /// Whether it runs a release before 0.`minor`. Software with an unknown name counts as new.
    #[must_use]
    pub fn is_older_than(&self, minor: u32) -> bool {
        let runs = self.software.strip_prefix("potluck 0.").and_then(|rest| rest.split('.').next()?.parse().ok());
        runs.is_some_and(|runs: u32| runs < minor)
    }

    /// Bytes that count for the ring: what it offers, within the limit of its certificate.
    #[must_use]
    pub fn weight(&self) -> u64 {
        match self.cert.capacity_limit() {
            0 => self.capacity,
            limit => self.capacity.min(limit),
        }
    }

    /// Bytes in use, within a sixteenth of the capacity.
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
        let life = decoder.u64("life")?;
        let mut addresses = Vec::new();
        for _ in 0..decoder.count("addresses", ADDRESS_LIMIT)? {
            addresses.push(decode_address(&mut decoder)?);
        }
        let capacity = decoder.u64("capacity")?;
        let flags = decoder.u8("flags")?;
        let software = decoder.text("software", SOFTWARE_LIMIT)?.to_string();
        decoder.finish()?;
        check(bytes, Context::MemberRecord, cert.node().into(), "member record")?;
        let record = MemberRecord {
            cert,
            generation,
            life,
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

    /// The node.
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

/// What the cluster key can say of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// The node and its data are gone. A record with a higher generation voids this.
    Lost {
        /// The newest generation that is declared lost.
        generation: u64,
    },
    /// The node is expelled permanently.
    Evicted,
}

/// A signed verdict about a node.
#[derive(Clone, PartialEq, Eq)]
pub struct Statement {
    cluster: ClusterId,
    node: NodeId,
    verdict: Verdict,
    bytes: Bytes,
}

impl Statement {
    /// The cluster key says `verdict` of `node`.
    #[must_use]
    pub fn issue(cluster: &SecretKey, node: NodeId, verdict: Verdict, issued_ms: u64) -> Self {
        let cluster_id = ClusterId::from(cluster.public());
        let (kind, generation) = match verdict {
            Verdict::Lost { generation } => (1, generation),
            Verdict::Evicted => (2, 0),
        };
        let mut encoder = Encoder::new();
        encoder
            .u16(MEMBER_VERSION)
            .raw(cluster_id.as_bytes())
            .raw(node.as_bytes())
            .u8(kind)
            .u64(generation)
            .u64(issued_ms);
        Self { cluster: cluster_id, node, verdict, bytes: seal(encoder, Context::Statement, cluster) }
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
        let verdict = match kind {
            1 => Verdict::Lost { generation },
            2 => Verdict::Evicted,
            _ => return Err(DecodeError::Invalid { field: "verdict", why: "neither lost nor evicted" }),
        };
        check(bytes, Context::Statement, cluster.into(), "statement")?;
        Ok(Self { cluster, node, verdict, bytes: Bytes::copy_from_slice(bytes) })
    }

    /// The signed bytes.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The statement with the greater rank wins.
    fn rank(&self) -> (Verdict, &[u8]) {
        (self.verdict, &self.bytes)
    }
}

/// A node's status in the cluster, according to the signed entries alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// Admitted, and on the ring.
    Member,
    /// It said that it has left.
    Left,
    /// Declared gone.
    Lost,
    /// Thrown out.
    Evicted,
}

/// All signed records that a process knows of its cluster.
#[derive(Clone)]
pub struct MemberTable {
    cluster: ClusterId,
    records: BTreeMap<NodeId, Arc<SignedRecord>>,
    statements: BTreeMap<NodeId, Statement>,
    /// Keyed by subject, then by voter. Void votes are removed.
    votes: BTreeMap<(NodeId, NodeId), Vote>,
    /// Nodes that most of their witnesses call lost.
    voted_lost: BTreeSet<NodeId>,
    vaults: BTreeMap<VaultId, VaultCert>,
    revocations: BTreeMap<(VaultId, DeviceId), Revocation>,
    /// Each vault's newest ending statement.
    endings: BTreeMap<VaultId, Ending>,
    advertisement: BTreeMap<NodeId, Arc<SignedAdvertisement>>,
    /// By node, and by whether the delegation is an endorsement.
    delegations: BTreeMap<(NodeId, bool), Delegation>,
    admin_records: BTreeMap<Subject, Arc<AdminRecord>>,
    vault_policies: BTreeMap<VaultId, Arc<VaultPolicy>>,
}

/// An entry with a bad signature counts as this many useless entries. An honest table has none.
pub const FORGED: usize = 64;

/// What a merge did.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Merged {
    /// Entries that were new.
    pub news: usize,
    /// Entries that were refused: damaged, forged, of another cluster, or over a limit.
    pub refused: usize,
}

impl MemberTable {
    /// An empty table of `cluster`.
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

    /// The cluster.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Adds a record; true if the table changed.
    pub fn add_record(&mut self, record: SignedRecord) -> bool {
        let news = self.take_record(record);
        self.trim_void();
        self.count_votes();
        news
    }

    fn take_record(&mut self, record: SignedRecord) -> bool {
        if record.cert.cluster() != self.cluster || self.is_surplus_node(&record.cert) {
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

    /// Adds a statement; true if the table changed.
    pub fn add_statement(&mut self, statement: Statement) -> bool {
        let news = self.take_statement(statement);
        self.count_votes();
        news
    }

    /// Adds a vote; true if the table changed. Only members' votes about members are kept, unless they are void.
    pub fn add_vote(&mut self, vote: Vote) -> bool {
        let news = self.take_vote(vote);
        self.count_votes();
        news
    }

    fn take_vote(&mut self, vote: Vote) -> bool {
        let key = (vote.about(), vote.by());
        let void = self.records.get(&key.0).is_none_or(|record| record.generation > vote.generation());
        if vote.cluster() != self.cluster || void || !self.records.contains_key(&key.1) {
            return false;
        }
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
        let mut about: BTreeSet<NodeId> = self.votes.keys().map(|(about, _)| *about).collect();
        self.voted_lost.clear();
        loop {
            let (lost, others): (BTreeSet<NodeId>, _) = about.into_iter().partition(|about| {
                let witnesses = witnesses(about, self.members().map(SignedRecord::node));
                2 * witnesses.iter().filter(|by| self.votes.contains_key(&(*about, **by))).count() > witnesses.len()
            });
            if lost.is_empty() {
                return;
            }
            self.voted_lost.extend(lost);
            about = others;
        }
    }

    /// Members, and nodes that are lost only by votes.
    pub fn electors(&self) -> impl Iterator<Item = NodeId> + '_ {
        let standing = |record: &SignedRecord| self.standing_by(record, false);
        self.records().filter(move |record| standing(record) == Standing::Member).map(SignedRecord::node)
    }

    /// Whether the table has a valid vote by `by` about `about`.
    #[must_use]
    pub fn has_vote(&self, about: NodeId, by: NodeId) -> bool {
        self.votes.contains_key(&(about, by))
    }

    fn take_statement(&mut self, statement: Statement) -> bool {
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

    /// Adds a vault's certificate; true if the table changed.
    pub fn add_vault(&mut self, cert: VaultCert) -> bool {
        let news = self.take_vault(cert);
        if news {
            self.trim_void();
        }
        news
    }

    fn take_vault(&mut self, cert: VaultCert) -> bool {
        if cert.cluster() != self.cluster || self.is_surplus_vault(&cert) {
            return false;
        }
        // No delegate overrules the cluster's key or lowers a quota, and no dismissed one overrules anybody.
        let rank = |cert: &VaultCert| {
            let room = cert.delegation().map(|_| cert.quota().wrapping_sub(1));
            (
                cert.delegation().is_none(),
                self.upholds(cert.delegation()),
                room,
                cert.issued_ms(),
                cert.as_bytes().to_vec(),
            )
        };
        match self.vaults.get(&cert.vault()) {
            Some(old) if rank(old) >= rank(&cert) => false,
            _ => {
                self.vaults.insert(cert.vault(), cert);
                true
            }
        }
    }

    /// Adds a revocation, unless its vault is unknown; true if the table changed.
    pub fn add_revocation(&mut self, revocation: Revocation) -> bool {
        let key = (revocation.vault(), revocation.device());
        let vault = revocation.vault();
        let known = self.vaults.contains_key(&vault);
        let same_vault = (vault, DeviceId([0; 32]))..=(vault, DeviceId([255; 32]));
        let is_wanted = match self.revocations.get(&key) {
            // A device may be revoked twice. All tables must keep the same one, or their digests never agree.
            Some(old) => revocation.as_bytes() < old.as_bytes(),
            None => self.revocations.range(same_vault).count() < REVOCATION_LIMIT,
        };
        if !known || !is_wanted {
            return false;
        }
        self.revocations.insert(key, revocation);
        true
    }

    /// Adds an ending statement, unless its vault is unknown; true if the table changed.
    pub fn add_ending(&mut self, ending: Ending) -> bool {
        let old = self.endings.get(&ending.vault());
        let is_news = old.is_none_or(|old| old.rank() < ending.rank())
            && ending.cluster() == self.cluster
            && self.vaults.contains_key(&ending.vault());
        if is_news {
            self.endings.insert(ending.vault(), ending);
        }
        is_news
    }

    /// Adds a node's advertisement, unless the node is unknown; true if the table changed.
    pub fn add_advertisement(&mut self, signed: SignedAdvertisement) -> bool {
        let is_known = signed.cluster == self.cluster && self.records.contains_key(&signed.node);
        let is_news = is_known && self.advertisement(&signed.node).is_none_or(|old| old.rank() < signed.rank());
        self.advertisement.extend(is_news.then(|| (signed.node, Arc::new(signed))));
        is_news
    }

    /// A node's newest advertisement.
    #[must_use]
    pub fn advertisement(&self, node: &NodeId) -> Option<&SignedAdvertisement> {
        self.advertisement.get(node).map(Arc::as_ref)
    }

    /// Adds every genuine entry of `table`.
    pub fn merge(&mut self, table: &wire::Table) -> Merged {
        self.merge_within(table, usize::MAX)
    }

    /// Like [`MemberTable::merge`], for a sender that may be hostile: it gives up after checking `vain` useless
    /// entries. A forged entry counts as [`FORGED`].
    pub fn merge_within(&mut self, table: &wire::Table, mut vain: usize) -> Merged {
        let mut merged = Merged::default();
        let mut goes_on = |added: Result<bool, DecodeError>| {
            match added {
                Ok(true) => merged.news += 1,
                Ok(false) => vain = vain.saturating_sub(1),
                Err(error) => {
                    merged.refused += 1;
                    vain = vain.saturating_sub(if matches!(error, DecodeError::Signature(_)) { FORGED } else { 1 });
                }
            }
            vain > 0
        };
        // Most entries are known already: equal bytes need no signature check.
        let own = self.to_wire();
        let known: BTreeSet<&[u8]> = parts(&own).into_iter().flatten().map(|entry| &entry[..]).collect();
        let [
            mut records,
            mut statements,
            mut vaults,
            mut revocations,
            mut votes,
            mut endings,
            mut advertisement,
            mut delegations,
            mut admin_records,
            mut vault_policies,
        ] = parts(table).map(|part| part.iter().filter(|entry| !known.contains(&entry[..])));
        let _ = delegations
            .all(|bytes| goes_on(Delegation::decode(bytes).map(|delegation| self.take_delegation(delegation))));
        let _ = vaults.all(|bytes| goes_on(VaultCert::decode(bytes).map(|cert| self.take_vault(cert))));
        let _ = records.all(|bytes| goes_on(SignedRecord::decode(bytes).map(|record| self.take_record(record))));
        let _ = statements.all(|bytes| goes_on(Statement::decode(bytes).map(|said| self.take_statement(said))));
        // Votes need the records, so they come after them.
        let _ = votes.all(|bytes| goes_on(Vote::decode(bytes).map(|vote| self.take_vote(vote))));
        let _ = revocations.all(|bytes| goes_on(Revocation::decode(bytes).map(|taken| self.add_revocation(taken))));
        let _ = endings.all(|bytes| goes_on(Ending::decode(bytes).map(|said| self.add_ending(said))));
        let _ = advertisement
            .all(|bytes| goes_on(SignedAdvertisement::decode(bytes).map(|said| self.add_advertisement(said))));
        let _ = admin_records
            .all(|bytes| goes_on(AdminRecord::decode(bytes).map(|admin_record| self.take_admin_record(admin_record))));
        let _ = vault_policies
            .all(|bytes| goes_on(VaultPolicy::decode(bytes).map(|vault_policy| self.take_vault_policy(vault_policy))));
        if merged.news > 0 {
            // Only now, as the certificates that a dismissal renews come after it.
            self.trim_void();
            self.count_votes();
        }
        merged
    }

    /// The whole table in wire form.
    #[must_use]
    pub fn to_wire(&self) -> wire::Table {
        self.table_of(|_| true)
    }

    /// The entries missing from a table with this digest and these [marks](MemberTable::marks); without marks, all.
    #[must_use]
    pub fn news_to(&self, digest: &[u8], marks: &[u64]) -> wire::Table {
        let marks: HashSet<u64> = marks.iter().copied().collect();
        self.table_of(|entry| marks.is_empty() || !marks.contains(&mark(digest, entry)))
    }

    fn table_of(&self, wanted: impl Fn(&[u8]) -> bool) -> wire::Table {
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

    /// A short hash of each entry, from which a peer can tell what this table lacks. The table's own `digest` salts
    /// them, so a collision lasts only until the next change.
    #[must_use]
    pub fn marks(&self, digest: &Digest) -> Vec<u64> {
        parts(&self.to_wire()).into_iter().flatten().map(|entry| mark(digest.as_bytes(), entry)).collect()
    }

    /// A hash of the whole table: equal tables have equal digests.
    #[must_use]
    pub fn digest(&self) -> Digest {
        let mut hasher = blake3::Hasher::new();
        let table = self.to_wire();
        let [known @ .., endings, advertisement, delegations, admin_records, vault_policies] = parts(&table);
        // The newer parts are skipped if they are empty, so that versions without them get the same digest.
        let newer = [endings, advertisement, delegations, admin_records, vault_policies]
            .into_iter()
            .filter(|part| !part.is_empty());
        for part in known.into_iter().chain(newer) {
            hasher.update(&(part.len() as u64).to_le_bytes());
            for bytes in part {
                hasher.update(blake3::hash(bytes).as_bytes());
            }
        }
        Digest(*hasher.finalize().as_bytes())
    }

    /// A node's newest record.
    #[must_use]
    pub fn record(&self, node: &NodeId) -> Option<&SignedRecord> {
        self.records.get(node).map(Arc::as_ref)
    }

    /// All records, of members and of those that have gone.
    pub fn records(&self) -> impl Iterator<Item = &SignedRecord> {
        self.records.values().map(Arc::as_ref)
    }

    /// The standing of `node`; `None` if it is unknown.
    #[must_use]
    pub fn standing(&self, node: &NodeId) -> Option<Standing> {
        let verdict = self.statements.get(node).map(|statement| statement.verdict);
        match self.records.get(node) {
            Some(record) => Some(self.standing_by(record, true)),
            None => (verdict == Some(Verdict::Evicted)).then_some(Standing::Evicted),
        }
    }

    /// Whether a node may get new shards: a member that is neither full nor on its way out.
    #[must_use]
    pub fn takes_shards(&self, node: &NodeId) -> bool {
        self.standing(node) == Some(Standing::Member)
            && self.record(node).is_some_and(|record| !record.full && !record.leaving)
    }

    /// A node's standing by its record and the statements, and also by the votes if `votes` is set.
    fn standing_by(&self, record: &SignedRecord, votes: bool) -> Standing {
        let node = record.node();
        match self.statements.get(&node).map(|statement| statement.verdict) {
            Some(Verdict::Evicted) => Standing::Evicted,
            _ if self.voids(&record.cert) => Standing::Evicted,
            Some(Verdict::Lost { generation }) if record.generation <= generation => Standing::Lost,
            _ if record.left => Standing::Left,
            _ if votes && self.voted_lost.contains(&node) => Standing::Lost,
            _ => Standing::Member,
        }
    }

    /// The nodes on the ring.
    pub fn members(&self) -> impl Iterator<Item = &SignedRecord> {
        self.records().filter(|record| self.standing(&record.node()) == Some(Standing::Member))
    }

    /// The other member, if there are two and `node` is one of them.
    #[must_use]
    pub fn partner(&self, node: NodeId) -> Option<NodeId> {
        match Vec::from_iter(self.members().take(3).map(SignedRecord::node))[..] {
            [one, other] | [other, one] if one == node => Some(other),
            _ => None,
        }
    }

    /// The ring of all members that are not leaving. A leaving node's shards thus become surplus and move away.
    #[must_use]
    pub fn ring(&self) -> Ring {
        Ring::new(self.on_ring())
    }

    /// Like [`MemberTable::ring`], but returns `old` if the ring is unchanged.
    #[must_use]
    pub fn ring_after(&self, old: &Arc<Ring>) -> Arc<Ring> {
        Ring::follow(old, self.on_ring())
    }

    fn on_ring(&self) -> impl Iterator<Item = RingEntry> {
        self.members().filter(|record| !record.leaving).map(|record| RingEntry {
            node: record.node(),
            zone: record.cert.zone().to_string(),
            capacity: record.weight(),
        })
    }

    /// A vault's certificate, unless a dismissed delegate has signed it.
    #[must_use]
    pub fn vault(&self, vault: &VaultId) -> Option<&VaultCert> {
        self.vaults.get(vault).filter(|cert| self.upholds(cert.delegation()))
    }

    /// All vaults.
    pub fn vaults(&self) -> impl Iterator<Item = &VaultCert> {
        self.vaults.values().filter(|cert| self.upholds(cert.delegation()))
    }

    /// A vault's newest ending statement.
    #[must_use]
    pub fn ending(&self, vault: &VaultId) -> Option<&Ending> {
        self.endings.get(vault)
    }

    /// The newest ending statements of all vaults.
    pub fn endings(&self) -> impl Iterator<Item = &Ending> {
        self.endings.values()
    }

    /// Whether a vault has been ended and is read-only.
    #[must_use]
    pub fn ends(&self, vault: &VaultId) -> bool {
        self.ending(vault).is_some_and(Ending::ends)
    }

    /// Whether the vault has revoked the device's certificate.
    #[must_use]
    pub fn revoked(&self, device: &DeviceCert) -> bool {
        self.has_revoked(device.vault(), device.device())
    }

    /// The same by ids.
    #[must_use]
    pub fn has_revoked(&self, vault: VaultId, device: DeviceId) -> bool {
        self.revocations.contains_key(&(vault, device))
    }

    /// Whether the vault has revoked the device, and not merely [retired](Revocation::retire) it.
    #[must_use]
    pub fn distrusts(&self, vault: VaultId, device: DeviceId) -> bool {
        self.revocations.get(&(vault, device)).is_some_and(|revocation| !revocation.is_retirement())
    }
}

/// The entries of a table by kind, in the order in which its digest takes them.
fn parts(table: &wire::Table) -> [&Vec<Bytes>; 10] {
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

/// An entry's short hash, salted with a table's `digest`.
fn mark(digest: &[u8], entry: &[u8]) -> u64 {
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
