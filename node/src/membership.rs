//! Cluster membership: which nodes belong to the cluster, and which of them are up.
//!
//! The *member table* holds signed entries (member records, vault certificates, votes and so on), and two tables merge
//! without conflict. `exchange` spreads it between nodes. Which nodes are *up* is this node's own observation, made by
//! the failure detector in `swim`. Every change to either publishes a new immutable `View`, which the rest of the node
//! reads.
//!
//! A node is *vetted* once it has been a member for long enough to be trusted. It has *caught up* once it has fetched
//! the changes that it missed while it was off. Its *life* is a number in its record (`start_count`) that rises with
//! each restart. A *rival* is another process that runs with this node's key.

pub(crate) mod absence;
pub(crate) mod backoff;
pub mod clocks;
pub(crate) mod dismissals;
pub mod exchange;
pub mod gate;
pub mod handle;
pub mod import;
pub mod invites;
pub mod join;
pub(crate) mod own_record;
pub mod public_addresses;
pub(crate) mod replacements;
pub mod scores;
pub mod swim;
pub(crate) mod vetting;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::capacity::cluster::CapacityModel;
use potluck_proto::cert::VaultCert;
use potluck_proto::clocks::DualTimestamp;
use potluck_proto::id::{Digest, NodeId, VaultId};
use potluck_proto::key::SecretKey;
use potluck_proto::member::peer::Peer;
use potluck_proto::member::{
    AgedNodes, MemberRecord, MemberStatus, MemberTable, MergeStats, RemovalStatement, SignedRecord,
};
use potluck_proto::placement::ring::{PresentNodes, Ring};
use potluck_proto::records::advertisement::{Advertisement, Capabilities, SchemeVote};
use potluck_proto::records::loss_vote::LossVote;
use potluck_proto::records::vault_ending::VaultEnding;
use potluck_proto::replica::ReplicaList;
use potluck_proto::stripe::Scheme;
use potluck_proto::sync::Mutex;
use potluck_proto::wire;
use prost::Message;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::clocks::PeerClocks;
use self::public_addresses::PublicAddresses;
use crate::WallClock;
use crate::store::StoreError;
use crate::store::segments::SegmentStore;
use crate::store::segments::format::RecordKind;

/// How long the status shows a rival's addresses after the rival was last seen.
const RIVAL_REPORT_LIFETIME: Duration = Duration::from_secs(3600);

/// A snapshot of the member table, the ring, and the set of nodes that are up.
#[derive(Debug, Clone)]
pub struct View {
    /// This node.
    pub me: NodeId,
    /// The member table.
    pub table: Arc<MemberTable>,
    /// The table's digest.
    pub digest: Digest,
    /// Caches `entry_hashes`. It is shared by all views of the same table.
    entry_hashes: Arc<OnceLock<Vec<u64>>>,
    /// The ring of the members.
    pub ring: Arc<Ring>,
    /// The nodes that are up, including this one, and since when.
    pub up: BTreeMap<NodeId, Instant>,
    /// Caches the nodes that are up, split into those on the ring and the others.
    present: OnceLock<(PresentNodes, Vec<NodeId>)>,
    /// The nodes that have been members for long enough to count as vetted.
    pub(crate) aged: Arc<AgedNodes>,
    /// Caches the cluster's layout. It is shared by all views with the same table and the same vetted nodes.
    layout: Arc<OnceLock<CapacityModel>>,
}

impl View {
    /// Creates the view of the node `me`.
    pub(crate) fn new(me: NodeId, table: &MemberTable, ring: Arc<Ring>, up: BTreeMap<NodeId, Instant>) -> Self {
        let digest = table.digest();
        let table = Arc::new(table.clone());
        Self {
            me,
            table,
            digest,
            entry_hashes: Arc::default(),
            ring,
            up,
            present: OnceLock::new(),
            aged: Arc::default(),
            layout: Arc::default(),
        }
    }

    /// Returns the cluster's layout, including the erasure scheme that is in force.
    pub(crate) fn layout(&self) -> &CapacityModel {
        self.layout.get_or_init(|| CapacityModel::of(&self.table, &self.aged))
    }

    /// Returns whether a stripe with this many distinct holders lacks only an optional third copy.
    ///
    /// A cluster of two nodes writes 1+2 stripes, in anticipation of a third node. Repair adds the third copy if a node
    /// has space for it, but does not report it as missing.
    pub(crate) fn lacks_only_optional_copy(&self, scheme: Scheme, holders: usize) -> bool {
        (scheme.k(), scheme.n(), holders) == (1, 3, 2) && self.layout().is_recorded() && self.layout().scheme().n() == 2
    }

    /// Returns whether a node has been a member for long enough to be trusted with the only copy of a shard.
    pub(crate) fn is_vetted(&self, node: &NodeId) -> bool {
        self.aged.is_vetted(&self.table, node)
    }

    /// Returns whether some nodes are new, and there are enough vetted nodes to do without them.
    pub(crate) fn has_vetted_nodes(&self) -> bool {
        self.aged.vetted_nodes(&self.table).is_some()
    }

    /// Returns the key and addresses of a node, or `None` if it is unknown.
    #[must_use]
    pub fn peer(&self, node: &NodeId) -> Option<Peer> {
        self.table.routes().peer(node)
    }

    /// Returns the short hashes of the table's entries, with which a peer finds the entries that this node lacks.
    pub(crate) fn entry_hashes(&self) -> &[u64] {
        self.entry_hashes.get_or_init(|| self.table.exchange().entry_hashes(&self.digest))
    }

    /// Returns the nodes of the ring that are up.
    pub fn present(&self) -> &PresentNodes {
        &self.by_ring().0
    }

    /// Returns the peers that are up but not on the ring, such as those that are leaving.
    pub(crate) fn off_ring(&self) -> &[NodeId] {
        &self.by_ring().1
    }

    fn by_ring(&self) -> &(PresentNodes, Vec<NodeId>) {
        let off_ring = || self.others_up().filter(|node| !self.ring.contains(node)).collect();
        self.present.get_or_init(|| (self.ring.present(|node| self.is_up(node)), off_ring()))
    }

    /// Returns whether a node is up.
    #[must_use]
    pub fn is_up(&self, node: &NodeId) -> bool {
        self.up.contains_key(node)
    }

    /// Returns the ids of the nodes that are up, in wire format. They share one allocation.
    #[must_use]
    pub(crate) fn up_on_wire(&self) -> Vec<Bytes> {
        let mut ids = Bytes::from_iter(self.up.keys().flat_map(|node| node.0));
        self.up.keys().map(|node| ids.split_to(node.0.len())).collect()
    }

    /// Returns the peers that are up, including leaving ones. It omits nodes without a record, which may be made up.
    pub(crate) fn others_up(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.up.keys().copied().filter(|node| *node != self.me && self.table.record(node).is_some())
    }

    /// Returns the members that a joining node should contact first: this node, and the peers that are up.
    pub(crate) fn contacts(&self) -> impl Iterator<Item = NodeId> + '_ {
        [self.me].into_iter().chain(self.others_up())
    }

    /// Returns the nodes that were evicted and whose addresses are known.
    pub(crate) fn evicted(&self) -> impl Iterator<Item = NodeId> + '_ {
        let records = self.table.records().map(|record| record.node());
        records.filter(|node| self.table.status(node) == Some(MemberStatus::Evicted))
    }

    /// Returns whether more than half of the ring is up, counting this node.
    #[must_use]
    pub fn has_majority(&self) -> bool {
        let up = self.ring.nodes().iter().filter(|node| self.is_up(node)).count();
        2 * up > self.ring.len()
    }

    /// Returns the nodes that replicate a vault's heads.
    #[must_use]
    pub(crate) fn head_replicas(&self, vault: &VaultId) -> ReplicaList {
        ReplicaList::new(self.ring.head_replicas(vault))
    }

    /// Returns the head replicas that a vault had before this node joined the ring.
    #[must_use]
    pub(crate) fn head_replicas_before_joining(&self, vault: &VaultId) -> ReplicaList {
        let others = self.table.members().filter(|record| !record.leaving && record.node() != self.me);
        let ring = Ring::new(others.map(|record| potluck_proto::placement::ring::RingEntry {
            node: record.node(),
            zone: record.cert.zone().to_string(),
            capacity: record.weight(),
        }));
        ReplicaList::new(ring.head_replicas(vault))
    }

    /// Returns whether the table says that a node has left, is lost or was evicted.
    ///
    /// An unknown node is not gone: its record may not have arrived yet, or it may be made up.
    #[must_use]
    pub fn is_gone(&self, node: &NodeId) -> bool {
        matches!(self.table.status(node), Some(MemberStatus::Left | MemberStatus::Lost | MemberStatus::Evicted))
    }
}

/// The maximum number of forged or stale entries that are verified in one merge, at about 50 µs each. A member that
/// was down for long sends one stale entry for each node.
const MAX_USELESS_ENTRIES: usize = 2048;

/// A node must catch up after this long without an exchange. Members exchange every minute, so it was not running.
const CAUGHT_UP_LIFETIME: Duration = Duration::from_secs(300);

/// A time on both clocks. The monotonic clock stops while the machine is suspended, and the wall clock may be changed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LocalTime {
    running: Instant,
    wall_ms: u64,
}

impl LocalTime {
    /// Returns whether this moment is recent on both clocks.
    fn is_recent(&self, now: Self) -> bool {
        let by_wall = Duration::from_millis(now.wall_ms.abs_diff(self.wall_ms));
        now.running.duration_since(self.running).max(by_wall) < CAUGHT_UP_LIFETIME
    }
}

/// Owns the member table, and publishes the current `View`.
pub struct Membership {
    me: NodeId,
    key: SecretKey,
    store: Arc<SegmentStore>,
    /// Held while the table is copied and written, so that a later write is newer. Holds the last written digest.
    writing: Mutex<Option<Digest>>,
    table: Mutex<MemberTable>,
    /// The last record that this process signed. It changes only under the table's lock.
    last_signed_record: Mutex<Option<SignedRecord>>,
    /// Set when peers know a newer life of this node than its current one.
    outlived: (AtomicBool, Notify),
    clock: WallClock,
    /// The start of the last exchange in which this node caught up, or found its peers unreachable.
    caught_up: watch::Sender<Option<LocalTime>>,
    /// Notified when a call is waiting for such an exchange.
    catch_up_wanted: Notify,
    /// The last member that has sent gossip although the table lacks its record.
    unknown_sender: watch::Sender<Option<NodeId>>,
    /// Held while the pages of a long table are fetched, so that each page is fetched from only one member.
    paging: tokio::sync::Mutex<()>,
    /// Where another process with this node's key was last seen, and when.
    rival_addresses: Mutex<Option<(Vec<SocketAddr>, Instant)>>,
    /// This node's public addresses, as peers report them.
    pub(crate) public_addresses: PublicAddresses,
    /// How the peers' clocks compare with this node's.
    pub(crate) clocks: PeerClocks,
    /// Becomes true when the vetting task has first reported which nodes are vetted.
    knows_ages: watch::Sender<bool>,
    view: watch::Sender<Arc<View>>,
}

impl Membership {
    /// Reads the table from the store. At first only this node is up.
    pub(crate) fn open(
        store: Arc<SegmentStore>,
        key: SecretKey,
        empty: MemberTable,
        clock: WallClock,
    ) -> io::Result<Self> {
        let mut table = empty;
        let stored = match store.read_fact(RecordKind::Member, table.cluster().0) {
            Ok(bytes) => wire::Table::decode(bytes).map(Some).map_err(|error| error.to_string()),
            Err(StoreError::NotFound) => Ok(None),
            Err(error) if error.is_shard_lost() => Err(error.to_string()),
            Err(error) => return Err(io::Error::other(error)),
        };
        match stored {
            Ok(Some(stored)) => _ = table.merge(&stored),
            Ok(None) => {}
            // Every record in it can be fetched again from any other member.
            Err(error) => tracing::warn!(%error, "the member table on disk is damaged: fetching it again"),
        }
        let me = NodeId::from(key.public());
        let up = BTreeMap::from([(me, Instant::now())]);
        let view = View::new(me, &table, Arc::new(table.ring()), up);
        let (view, _) = watch::channel(Arc::new(view));
        Ok(Self {
            me,
            key,
            store,
            clock,
            view,
            writing: Mutex::default(),
            table: Mutex::new(table),
            last_signed_record: Mutex::default(),
            outlived: Default::default(),
            caught_up: watch::Sender::new(None),
            catch_up_wanted: Notify::new(),
            unknown_sender: watch::Sender::new(None),
            paging: tokio::sync::Mutex::default(),
            rival_addresses: Mutex::default(),
            public_addresses: PublicAddresses::default(),
            clocks: PeerClocks::default(),
            knows_ages: watch::Sender::new(false),
        })
    }

    /// Returns the current view.
    #[must_use]
    pub fn view(&self) -> Arc<View> {
        self.view.borrow().clone()
    }

    /// Returns the current time for periods that a wrong clock must not cut short. The wall clock time is included only
    /// if peers confirm it.
    pub(crate) fn stamp(&self, running_ms: u64) -> DualTimestamp {
        DualTimestamp { wall_ms: self.clocks.confirmed_ms(self.now()), running_ms }
    }

    /// Subscribes to changes of the view.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Arc<View>> {
        self.view.subscribe()
    }

    /// Merges the validly signed entries of a peer's table. Stops after too many forged or stale ones.
    pub fn merge(&self, table: &wire::Table) -> MergeStats {
        let mut merged = MergeStats::default();
        self.change(|own| {
            merged = own.merge_within(table, MAX_USELESS_ENTRIES);
            merged.added > 0
        });
        merged
    }

    /// Adds a vault's certificate. Returns whether it is new.
    pub(crate) fn add_vault(&self, cert: VaultCert) -> bool {
        self.change(|own| own.add_vault(cert))
    }

    /// Adds a vault's ending, or its cancellation. Returns whether it is new.
    pub(crate) fn add_ending(&self, ending: VaultEnding) -> bool {
        self.change(|own| own.add_ending(ending))
    }

    /// Adds the cluster key's statement that a node is lost or evicted. Returns whether it is new.
    pub(crate) fn add_statement(&self, statement: RemovalStatement) -> bool {
        self.change(|own| own.add_statement(statement))
    }

    /// Publishes this node's advertisement and capabilities, keeping its vote on the scheme. Returns whether they
    /// changed.
    pub(crate) fn advertise(&self, said: Advertisement, mut capabilities: Capabilities) -> bool {
        self.change(|own| {
            capabilities.vote = own.advertisement(&self.me).and_then(|old| old.capabilities.vote);
            self.sign_advertisement(own, said, capabilities)
        })
    }

    /// Publishes this node's vote on the cluster's scheme, if it has an advertisement. Returns whether the vote
    /// changed.
    pub(crate) fn vote_on_scheme(&self, vote: Option<SchemeVote>) -> bool {
        self.change(|own| {
            let Some(mut old) = own.advertisement(&self.me).cloned() else { return false };
            old.capabilities.vote = vote;
            self.sign_advertisement(own, old.content, old.capabilities)
        })
    }

    /// Signs and adds an advertisement with the next number, unless it equals the current one. Returns whether it did.
    fn sign_advertisement(&self, own: &mut MemberTable, said: Advertisement, capabilities: Capabilities) -> bool {
        let old = own.advertisement(&self.me);
        let number = old.map_or(1, |old| old.number.saturating_add(1));
        old.is_none_or(|old| old.content != said || old.capabilities != capabilities)
            && own.add_advertisement(said.sign_with(capabilities, own.cluster(), number, &self.key))
    }

    /// Adds a vote that a node is lost. Returns whether it is new.
    pub fn add_vote(&self, vote: LossVote) -> bool {
        self.change(|own| own.add_vote(vote))
    }

    /// Signs a new record of this node, and makes it durable before publishing it. Blocks on the disk.
    ///
    /// `change` builds the new record from the old one. After an error, the old one stays in force.
    pub(crate) fn renew(&self, change: impl FnOnce(Option<&MemberRecord>) -> MemberRecord) -> io::Result<()> {
        let mut writing = self.writing.lock();
        let record = {
            let table = self.table.lock();
            let old = table.record(&self.me);
            let generation = old.map_or(1, |old| old.generation + 1);
            MemberRecord { generation, ..change(old.map(|old| &**old)) }.sign(&self.key)
        };
        let mut with_record = self.table.lock().clone();
        with_record.add_record(record.clone());
        self.write(&mut writing, &with_record)?;
        self.adopt(record);
        Ok(())
    }

    /// Publishes a record with a new capacity and `full` flag without saving it, because the disk may be completely
    /// full.
    ///
    /// If the node restarts before the record is saved, it supersedes the record as it would a rival's.
    pub(crate) fn renew_capacity_unsaved(&self, capacity: u64, full: bool) {
        let _turn = self.writing.lock();
        let old = self.table.lock().record(&self.me).map(|old| MemberRecord::clone(old));
        if let Some(old) = old.filter(|old| (old.capacity, old.full) != (capacity, full)) {
            self.adopt(MemberRecord { generation: old.generation + 1, capacity, full, ..old }.sign(&self.key));
        }
    }

    /// Publishes a record that this process has signed.
    fn adopt(&self, record: SignedRecord) {
        self.change(|own| {
            *self.last_signed_record.lock() = Some(record.clone());
            own.add_record(record)
        });
    }

    /// Returns the last record that this process has signed.
    #[must_use]
    pub fn last_signed_record(&self) -> Option<SignedRecord> {
        self.last_signed_record.lock().clone()
    }

    /// Returns this node's newest record if another process has signed it.
    #[must_use]
    pub(crate) fn rival(&self) -> Option<SignedRecord> {
        let table = self.table.lock();
        let made = self.last_signed_record()?;
        table.record(&self.me).filter(|record| **record != made).cloned()
    }

    /// Records that peers know a newer life of this node, and therefore do not believe that it is up.
    pub(crate) fn set_outlived(&self) {
        self.outlived.0.store(true, Ordering::Relaxed);
        self.outlived.1.notify_one();
    }

    /// Waits until `set_outlived` is called.
    pub(crate) async fn outlived(&self) {
        self.outlived.1.notified().await;
    }

    /// Returns whether `set_outlived` was called since the last call of this method.
    pub(crate) fn take_outlived(&self) -> bool {
        self.outlived.0.swap(false, Ordering::Relaxed)
    }

    /// Returns the current time on both clocks.
    #[must_use]
    pub(crate) fn now(&self) -> LocalTime {
        LocalTime { running: Instant::now(), wall_ms: (self.clock)() }
    }

    /// Records that this node has caught up with the table as of `until`, or has found its peers unreachable.
    pub(crate) fn set_caught_up(&self, until: LocalTime) {
        self.caught_up.send_replace(Some(until));
    }

    /// Returns whether this node has caught up with the changes that it missed while it was off or suspended.
    #[must_use]
    pub(crate) fn is_caught_up(&self) -> bool {
        self.is_fresh(&self.caught_up.borrow())
    }

    fn is_fresh(&self, informed: &Option<LocalTime>) -> bool {
        informed.is_some_and(|until| until.is_recent(self.now()))
    }

    /// Waits until this node has caught up, as far as peers are reachable. Returns whether it had to wait.
    pub(crate) async fn caught_up(&self) -> bool {
        if self.is_caught_up() {
            return false;
        }
        self.catch_up_wanted.notify_one();
        // This cannot fail, since `self` owns the sender.
        let _ = self.caught_up.subscribe().wait_for(|informed| self.is_fresh(informed)).await;
        true
    }

    /// Waits until some task needs this node to catch up.
    pub(crate) async fn catch_up_wanted(&self) {
        self.catch_up_wanted.notified().await;
    }

    /// Records the addresses of a rival.
    pub(crate) fn set_rival_addresses(&self, addresses: Vec<SocketAddr>) {
        let seen = Some((addresses, Instant::now()));
        *self.rival_addresses.lock() = seen;
    }

    /// Returns the addresses at which a rival was seen in the last hour.
    #[must_use]
    pub(crate) fn rival_addresses(&self) -> Vec<SocketAddr> {
        let seen = self.rival_addresses.lock();
        seen.iter()
            .filter(|(_, at)| at.elapsed() < RIVAL_REPORT_LIFETIME)
            .flat_map(|(there, _)| there.clone())
            .collect()
    }

    /// Saves the table. Everything known before the call is durable when it returns. Blocks on the disk.
    pub fn persist(&self) -> io::Result<()> {
        let mut writing = self.writing.lock();
        let table = self.table.lock().clone();
        self.write(&mut writing, &table)
    }

    /// Saves the table even if unchanged, to replace a damaged copy. Blocks on the disk.
    pub(crate) fn rewrite(&self) -> io::Result<()> {
        let mut writing = self.writing.lock();
        *writing = None;
        let table = self.table.lock().clone();
        self.write(&mut writing, &table)
    }

    fn write(&self, written: &mut Option<Digest>, table: &MemberTable) -> io::Result<()> {
        if *written == Some(table.digest()) {
            return Ok(());
        }
        // The disk's contents are unknown until the write succeeds.
        *written = None;
        let kept = self.store.put_fact(RecordKind::Member, table.cluster().0, &table.to_wire().encode_to_vec());
        kept.map_err(|error| io::Error::other(format!("cannot write the member table: {error}")))?;
        *written = Some(table.digest());
        Ok(())
    }

    /// Records that a node is up or down. Returns whether that changed.
    pub(crate) fn set_up(&self, node: NodeId, up: bool) -> bool {
        self.view.send_if_modified(|view| {
            if node == view.me
                || view.is_up(&node) == up
                || (up && view.table.status(&node) == Some(MemberStatus::Evicted))
            {
                return false;
            }
            let mut new = View { present: OnceLock::new(), ..(**view).clone() };
            if up {
                new.up.insert(node, Instant::now());
            } else {
                new.up.remove(&node);
            }
            *view = Arc::new(new);
            true
        })
    }

    /// Sets which nodes have been members for long enough to count as vetted.
    pub(crate) fn set_aged(&self, aged: AgedNodes) {
        self.view.send_if_modified(|view| {
            let aged = Arc::new(aged);
            let is_news = aged != view.aged;
            if is_news {
                *view = Arc::new(View { aged, layout: Arc::default(), ..(**view).clone() });
            }
            is_news
        });
        self.knows_ages.send_replace(true);
    }

    /// Waits until `set_aged` has been called once.
    pub(crate) async fn ages_are_known(&self) {
        // This cannot fail, since `self` owns the sender.
        let _ = self.knows_ages.subscribe().wait_for(|knows| *knows).await;
    }

    /// Applies `change` to the table. If that returns true, publishes a new view and returns true.
    fn change(&self, change: impl FnOnce(&mut MemberTable) -> bool) -> bool {
        let mut table = self.table.lock();
        let changed = change(&mut table);
        if changed {
            self.view.send_modify(|view| {
                let mut up = view.up.clone();
                up.retain(|node, _| !matches!(table.status(node), Some(MemberStatus::Evicted)));
                let new = View::new(self.me, &table, table.ring_after(&view.ring), up);
                *view = Arc::new(View { aged: view.aged.clone(), ..new });
            });
        }
        changed
    }
}

#[cfg(test)]
mod tests {
    use potluck_proto::cert::MemberCert;

    use super::*;
    use crate::store::segments::disk::faults::{Faults, FaultyDisk};

    #[test]
    fn persist_is_durable_despite_concurrent_writers() {
        let disk = FaultyDisk::new(1, 1 << 30, Faults::default());
        let store = Arc::new(SegmentStore::simulated(disk, 1 << 30).unwrap());
        let cluster = SecretKey::from_seed(&[1; 32]);
        let key = SecretKey::from_seed(&[2; 32]);
        let cert = MemberCert::issue(&cluster, key.public().into(), "attic", 0, 0);
        let empty = MemberTable::new(cluster.public().into());
        let membership = Membership::open(store.clone(), key.clone(), empty.clone(), Arc::new(|| 0)).unwrap();
        let renew = |membership: &Membership| {
            membership.renew(|_| MemberRecord {
                cert: cert.clone(),
                generation: 0,
                start_count: 1,
                addresses: Vec::new(),
                capacity: 1,
                left: false,
                leaving: false,
                full: false,
                fill: 0,
                software: String::new(),
            })
        };
        let on_disk = || Membership::open(store.clone(), key.clone(), empty.clone(), Arc::new(|| 0)).unwrap().view();
        std::thread::scope(|scope| {
            for writer in 0..6_u8 {
                let membership = &membership;
                let cluster = &cluster;
                let on_disk = &on_disk;
                let renew = &renew;
                scope.spawn(move || {
                    for round in 0..10_u8 {
                        if writer == 0 {
                            renew(membership).unwrap();
                            let mine = membership.view().table.record(&membership.me).unwrap().generation;
                            assert!(on_disk().table.record(&membership.me).unwrap().generation >= mine);
                            continue;
                        }
                        let vault = VaultId([writer * 16 + round; 32]);
                        membership.add_vault(VaultCert::issue(cluster, vault, 0, 0));
                        membership.persist().unwrap();
                        assert!(on_disk().table.vault(&vault).is_some(), "an older table was written over a newer one");
                    }
                });
            }
        });
        assert_eq!(on_disk().digest, membership.view().digest);
    }
}
