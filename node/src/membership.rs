//! Membership: the member table, this node's own record, and the view that the rest of the node reads.
//!
//! The table holds signed facts and merges without conflict. Which nodes are up is this node's own observation, from
//! gossip confirmed by probes. Every change makes a new immutable [`View`]. No other module holds membership state.

pub(crate) mod absence;
pub mod clocks;
pub(crate) mod dismissals;
pub mod exchange;
pub mod gate;
pub mod handle;
pub mod import;
pub mod invites;
pub mod join;
pub mod outside;
pub(crate) mod own_record;
pub(crate) mod pace;
pub(crate) mod replacements;
pub mod swim;
pub(crate) mod vetting;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::advertisement::{Advertisement, Capabilities, SchemeVote};
use potluck_proto::cert::VaultCert;
use potluck_proto::clocks::Stamp;
use potluck_proto::club::Club;
use potluck_proto::ending::Ending;
use potluck_proto::id::{Digest, NodeId, VaultId};
use potluck_proto::key::SecretKey;
use potluck_proto::member::{Aged, MemberRecord, MemberTable, Merged, SignedRecord, Standing, Statement};
use potluck_proto::peer::Peer;
use potluck_proto::replica::ReplicaList;
use potluck_proto::ring::{Present, Ring};
use potluck_proto::stripe::Scheme;
use potluck_proto::sync::Mutex;
use potluck_proto::vote::Vote;
use potluck_proto::wire;
use prost::Message;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::clocks::Clocks;
use self::outside::Outside;
use crate::WallClock;
use crate::store::StoreError;
use crate::store::segments::SegmentStore;
use crate::store::segments::format::Kind;

/// How long the status shows a rival after it was last seen.
const RIVAL_SHOWN: Duration = Duration::from_secs(3600);

/// What a node knows of its cluster at one moment.
#[derive(Debug, Clone)]
pub struct View {
    /// This node.
    pub me: NodeId,
    /// All signed records.
    pub table: Arc<MemberTable>,
    /// The table's digest.
    pub digest: Digest,
    /// See [`View::marks`]; the same for all views of one table.
    marks: Arc<OnceLock<Vec<u64>>>,
    /// The ring of the members.
    pub ring: Arc<Ring>,
    /// The nodes that are up, including this one, and since when.
    pub up: BTreeMap<NodeId, Instant>,
    /// The nodes that are up: those on the ring, and the others.
    present: OnceLock<(Present, Vec<NodeId>)>,
    pub(crate) aged: Arc<Aged>,
    /// See [`View::club`]; the same for all views of one table and its vetted machines.
    club: Arc<OnceLock<Club>>,
}

impl View {
    /// The view of `me` on a table and its ring.
    pub(crate) fn new(me: NodeId, table: &MemberTable, ring: Arc<Ring>, up: BTreeMap<NodeId, Instant>) -> Self {
        let digest = table.digest();
        let table = Arc::new(table.clone());
        Self {
            me,
            table,
            digest,
            marks: Arc::default(),
            ring,
            up,
            present: OnceLock::new(),
            aged: Arc::default(),
            club: Arc::default(),
        }
    }

    /// The cluster, with the scheme that is in force.
    pub(crate) fn club(&self) -> &Club {
        self.club.get_or_init(|| Club::of(&self.table, &self.aged))
    }

    /// Whether a stripe with so many separate holders lacks only a third copy that the cluster does not keep. A cluster
    /// of two names one in advance. Repair adds it where a node has room, but does not miss it.
    pub(crate) fn does_without_third_copy(&self, scheme: Scheme, holders: usize) -> bool {
        (scheme.k(), scheme.n(), holders) == (1, 3, 2) && self.club().is_recorded() && self.club().scheme().n() == 2
    }

    /// Whether a machine is no longer new, so that a shard is safe with it.
    pub(crate) fn is_vetted(&self, node: &NodeId) -> bool {
        self.aged.vets(&self.table, node)
    }

    /// Whether some machines are new, and the others can do without them.
    pub(crate) fn has_vetted_nodes(&self) -> bool {
        self.aged.vetted_nodes(&self.table).is_some()
    }

    /// How to reach a node; `None` if it is unknown.
    #[must_use]
    pub fn peer(&self, node: &NodeId) -> Option<Peer> {
        self.table.routes().peer(node)
    }

    /// The table's [marks](MemberTable::marks).
    pub fn marks(&self) -> &[u64] {
        self.marks.get_or_init(|| self.table.exchange().marks(&self.digest))
    }

    /// The nodes of the ring that are up.
    pub fn present(&self) -> &Present {
        &self.by_ring().0
    }

    /// The other nodes that are up but not on the ring, such as those that are leaving.
    pub fn off_ring(&self) -> &[NodeId] {
        &self.by_ring().1
    }

    fn by_ring(&self) -> &(Present, Vec<NodeId>) {
        let off_ring = || self.others_up().filter(|node| !self.ring.contains(node)).collect();
        self.present.get_or_init(|| (self.ring.present(|node| self.is_up(node)), off_ring()))
    }

    /// Whether a node is up.
    #[must_use]
    pub fn is_up(&self, node: &NodeId) -> bool {
        self.up.contains_key(node)
    }

    /// The ids of the nodes that are up, for the wire. They share one allocation.
    #[must_use]
    pub fn up_on_wire(&self) -> Vec<Bytes> {
        let mut ids = Bytes::from_iter(self.up.keys().flat_map(|node| node.0));
        self.up.keys().map(|node| ids.split_to(node.0.len())).collect()
    }

    /// The other nodes that are up and have a record, leaving ones included. A node known only by gossip may not exist.
    pub fn others_up(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.up.keys().copied().filter(|node| *node != self.me && self.table.record(node).is_some())
    }

    /// The members that a newcomer should hear of first: this node, and the others that are up.
    pub(crate) fn contacts(&self) -> impl Iterator<Item = NodeId> + '_ {
        [self.me].into_iter().chain(self.others_up())
    }

    /// Nodes that were evicted and whose addresses are known.
    pub fn evicted(&self) -> impl Iterator<Item = NodeId> + '_ {
        let records = self.table.records().map(|record| record.node());
        records.filter(|node| self.table.standing(node) == Some(Standing::Evicted))
    }

    /// Whether this node reaches more than half of the ring, itself included.
    #[must_use]
    pub fn majority(&self) -> bool {
        let up = self.ring.nodes().iter().filter(|node| self.is_up(node)).count();
        2 * up > self.ring.len()
    }

    /// The nodes that replicate a vault's heads.
    #[must_use]
    pub fn head_list(&self, vault: &VaultId) -> ReplicaList {
        ReplicaList::new(self.ring.head_replicas(vault))
    }

    /// The list without this node, which was in force before it joined.
    #[must_use]
    pub fn head_list_before(&self, vault: &VaultId) -> ReplicaList {
        let others = self.table.members().filter(|record| !record.leaving && record.node() != self.me);
        let ring = Ring::new(others.map(|record| potluck_proto::ring::RingEntry {
            node: record.node(),
            zone: record.cert.zone().to_string(),
            capacity: record.weight(),
        }));
        ReplicaList::new(ring.head_replicas(vault))
    }

    /// Whether the signed records say that a node will never answer again. An unknown node is not gone: its record may
    /// not have arrived yet, or it may be made up.
    #[must_use]
    pub fn gone(&self, node: &NodeId) -> bool {
        matches!(self.table.standing(node), Some(Standing::Left | Standing::Lost | Standing::Evicted))
    }
}

/// Most useless entries checked in a peer's table, at about 50 µs each. A long-absent member sends one per node.
const IN_VAIN: usize = 2048;

/// Members exchange tables every minute. A node with no exchange for this long was not running.
const NEWS_LAST: Duration = Duration::from_secs(300);

/// A time on two clocks: the monotonic one stops while the machine sleeps, and the wall clock may be set.
#[derive(Debug, Clone, Copy)]
pub struct Moment {
    running: Instant,
    wall_ms: u64,
}

impl Moment {
    /// Whether this moment is recent on both clocks.
    fn is_near(&self, now: Self) -> bool {
        let by_wall = Duration::from_millis(now.wall_ms.abs_diff(self.wall_ms));
        now.running.duration_since(self.running).max(by_wall) < NEWS_LAST
    }
}

/// Keeps the table and the view.
pub struct Membership {
    me: NodeId,
    key: SecretKey,
    store: Arc<SegmentStore>,
    /// Held while the table is copied and written, so that a later write is newer. Holds the last written digest.
    writing: Mutex<Option<Digest>>,
    table: Mutex<MemberTable>,
    /// The last record that this process signed. It changes only under the table's lock.
    made: Mutex<Option<SignedRecord>>,
    /// Peers know a newer life of this node than its current one.
    outlived: (AtomicBool, Notify),
    clock: WallClock,
    /// The start of the last exchange in which this node caught up, or found its peers unreachable.
    informed: watch::Sender<Option<Moment>>,
    /// Notified when a call waits for such an exchange.
    uninformed: Notify,
    /// The last member that has sent gossip although the table lacks its record.
    unrecorded: watch::Sender<Option<NodeId>>,
    /// Held while pages of a long table are fetched, so that each comes from one member only.
    paging: tokio::sync::Mutex<()>,
    /// Where another process with this node's key was last seen, and when.
    key_also_at: Mutex<Option<(Vec<SocketAddr>, Instant)>>,
    /// Where others see this node.
    pub outside: Outside,
    /// The peers' clocks.
    pub clocks: Clocks,
    knows_ages: watch::Sender<bool>,
    view: watch::Sender<Arc<View>>,
}

impl Membership {
    /// Reads the table from the store. At first only this node is up.
    pub fn open(store: Arc<SegmentStore>, key: SecretKey, empty: MemberTable, clock: WallClock) -> io::Result<Self> {
        let mut table = empty;
        let stored = match store.kept(Kind::Member, table.cluster().0) {
            Ok(bytes) => wire::Table::decode(bytes).map(Some).map_err(|error| error.to_string()),
            Err(StoreError::NotFound) => Ok(None),
            Err(error) if error.lost() => Err(error.to_string()),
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
        let made = Mutex::default();
        let outlived = Default::default();
        let key_also_at = Mutex::default();
        let writing = Mutex::default();
        let table = Mutex::new(table);
        let outside = Outside::default();
        let informed = watch::Sender::new(None);
        let uninformed = Notify::new();
        Ok(Self {
            me,
            key,
            store,
            writing,
            table,
            made,
            outlived,
            clock,
            informed,
            uninformed,
            unrecorded: watch::Sender::new(None),
            paging: tokio::sync::Mutex::default(),
            key_also_at,
            outside,
            clocks: Clocks::default(),
            knows_ages: watch::Sender::new(false),
            view,
        })
    }

    /// The current view.
    #[must_use]
    pub fn view(&self) -> Arc<View> {
        self.view.borrow().clone()
    }

    /// Returns the current time for periods that a wrong clock must not cut short. The wall clock time is included only
    /// if peers confirm it.
    pub(crate) fn stamp(&self, running_ms: u64) -> Stamp {
        Stamp { wall_ms: self.clocks.confirmed_ms(self.now()), running_ms }
    }

    /// Subscribes to changes of the view.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Arc<View>> {
        self.view.subscribe()
    }

    /// Merges the genuine entries of a peer's table. It stops after too many forged or stale ones.
    pub fn merge(&self, table: &wire::Table) -> Merged {
        let mut merged = Merged::default();
        self.change(|own| {
            merged = own.merge_within(table, IN_VAIN);
            merged.news > 0
        });
        merged
    }

    /// Adds a vault's certificate. Returns whether it is new.
    pub fn learn_vault(&self, cert: VaultCert) -> bool {
        self.change(|own| own.add_vault(cert))
    }

    /// Adds a vault's ending, or its cancellation. Returns whether it is new.
    pub fn state_end(&self, ending: Ending) -> bool {
        self.change(|own| own.add_ending(ending))
    }

    /// Adds a statement. Returns whether it is new.
    pub fn state(&self, statement: Statement) -> bool {
        self.change(|own| own.add_statement(statement))
    }

    /// Publishes how this node is reached. Returns whether that changed.
    pub fn tell(&self, said: Advertisement) -> bool {
        self.tell_with(said, Capabilities::default())
    }

    /// As [`Membership::tell`], with this node's habits. Its vote on the scheme stays.
    pub(crate) fn tell_with(&self, said: Advertisement, mut capabilities: Capabilities) -> bool {
        self.change(|own| {
            capabilities.vote = own.advertisement(&self.me).and_then(|old| old.capabilities.vote);
            self.sign_advertisement(own, said, capabilities)
        })
    }

    /// Publishes this node's vote on the cluster's scheme, once it has advertisement. Returns whether that changed.
    pub(crate) fn vote_on_scheme(&self, vote: Option<SchemeVote>) -> bool {
        self.change(|own| {
            let Some(mut old) = own.advertisement(&self.me).cloned() else { return false };
            old.capabilities.vote = vote;
            self.sign_advertisement(own, old.said, old.capabilities)
        })
    }

    fn sign_advertisement(&self, own: &mut MemberTable, said: Advertisement, capabilities: Capabilities) -> bool {
        let old = own.advertisement(&self.me);
        let number = old.map_or(1, |old| old.number.saturating_add(1));
        old.is_none_or(|old| old.said != said || old.capabilities != capabilities)
            && own.add_advertisement(said.sign_with(capabilities, own.cluster(), number, &self.key))
    }

    /// Adds a vote. Returns whether it is new.
    pub fn vote(&self, vote: Vote) -> bool {
        self.change(|own| own.add_vote(vote))
    }

    /// Signs a new record of this node, and makes it durable before using it. `change` gets the old record, if any,
    /// which stays in force after an error. Blocks on the disk.
    pub fn renew(&self, change: impl FnOnce(Option<&MemberRecord>) -> MemberRecord) -> io::Result<()> {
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

    /// Changes only what the record says of the room, without waiting for a disk that may be full to the last byte.
    /// If the next start does not know that record, it outdoes it like a rival's.
    pub(crate) fn renew_room(&self, capacity: u64, full: bool) {
        let _turn = self.writing.lock();
        let old = self.table.lock().record(&self.me).map(|old| MemberRecord::clone(old));
        if let Some(old) = old.filter(|old| (old.capacity, old.full) != (capacity, full)) {
            self.adopt(MemberRecord { generation: old.generation + 1, capacity, full, ..old }.sign(&self.key));
        }
    }

    fn adopt(&self, record: SignedRecord) {
        self.change(|own| {
            *self.made.lock() = Some(record.clone());
            own.add_record(record)
        });
    }

    /// The last record that this process signed.
    #[must_use]
    pub fn made(&self) -> Option<SignedRecord> {
        self.made.lock().clone()
    }

    /// This node's newest record, if another process signed it.
    #[must_use]
    pub fn rival(&self) -> Option<SignedRecord> {
        let table = self.table.lock();
        let made = self.made()?;
        table.record(&self.me).filter(|record| **record != made).cloned()
    }

    /// Notes that peers know a newer life of this node, and so do not believe that it is up.
    pub fn set_outlived(&self) {
        self.outlived.0.store(true, Ordering::Relaxed);
        self.outlived.1.notify_one();
    }

    /// Returns after [`Membership::set_outlived`].
    pub async fn outlived(&self) {
        self.outlived.1.notified().await;
    }

    /// Whether [`Membership::set_outlived`] was called since this was last asked.
    pub fn take_outlived(&self) -> bool {
        self.outlived.0.swap(false, Ordering::Relaxed)
    }

    /// The current time on both clocks.
    #[must_use]
    pub fn now(&self) -> Moment {
        Moment { running: Instant::now(), wall_ms: (self.clock)() }
    }

    /// Notes that this node has caught up to `until`, or that its peers are unreachable.
    pub fn set_informed(&self, until: Moment) {
        self.informed.send_replace(Some(until));
    }

    /// Whether this node has caught up on the time when it was off or asleep.
    #[must_use]
    pub fn is_informed(&self) -> bool {
        self.is_fresh(&self.informed.borrow())
    }

    fn is_fresh(&self, informed: &Option<Moment>) -> bool {
        informed.is_some_and(|until| until.is_near(self.now()))
    }

    /// Waits until this node has caught up, as far as peers are reachable. Returns whether it had to wait.
    pub async fn informed(&self) -> bool {
        if self.is_informed() {
            return false;
        }
        self.uninformed.notify_one();
        // This cannot fail, since `self` owns the sender.
        let _ = self.informed.subscribe().wait_for(|informed| self.is_fresh(informed)).await;
        true
    }

    /// Returns when a task waits for [`Membership::set_informed`].
    pub async fn uninformed(&self) {
        self.uninformed.notified().await;
    }

    /// Notes the addresses of another process with this node's key.
    pub fn set_key_also_at(&self, addresses: Vec<SocketAddr>) {
        let seen = Some((addresses, Instant::now()));
        *self.key_also_at.lock() = seen;
    }

    /// Where another process with this node's key was seen in the last hour.
    #[must_use]
    pub fn key_also_at(&self) -> Vec<SocketAddr> {
        let seen = self.key_also_at.lock();
        seen.iter().filter(|(_, at)| at.elapsed() < RIVAL_SHOWN).flat_map(|(there, _)| there.clone()).collect()
    }

    /// Saves the table. Everything known before the call is durable when it returns. Blocks on the disk.
    pub fn persist(&self) -> io::Result<()> {
        let mut writing = self.writing.lock();
        let table = self.table.lock().clone();
        self.write(&mut writing, &table)
    }

    /// Saves the table even if unchanged, to replace a damaged copy. Blocks on the disk.
    pub fn rewrite(&self) -> io::Result<()> {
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
        let kept = self.store.keep(Kind::Member, table.cluster().0, &table.to_wire().encode_to_vec());
        kept.map_err(|error| io::Error::other(format!("cannot write the member table: {error}")))?;
        *written = Some(table.digest());
        Ok(())
    }

    /// Records that a node is up or down. Returns whether that changed.
    pub fn set_up(&self, node: NodeId, up: bool) -> bool {
        self.view.send_if_modified(|view| {
            if node == view.me
                || view.is_up(&node) == up
                || (up && view.table.standing(&node) == Some(Standing::Evicted))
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

    /// Notes which machines are no longer new.
    pub(crate) fn set_aged(&self, aged: Aged) {
        self.view.send_if_modified(|view| {
            let aged = Arc::new(aged);
            let is_news = aged != view.aged;
            if is_news {
                *view = Arc::new(View { aged, club: Arc::default(), ..(**view).clone() });
            }
            is_news
        });
        self.knows_ages.send_replace(true);
    }

    /// Returns once [`Membership::set_aged`] has been called.
    pub(crate) async fn ages_are_known(&self) {
        // This cannot fail, since `self` owns the sender.
        let _ = self.knows_ages.subscribe().wait_for(|knows| *knows).await;
    }

    /// Changes the table and, if `change` says that it did, publishes a new view.
    fn change(&self, change: impl FnOnce(&mut MemberTable) -> bool) -> bool {
        let mut table = self.table.lock();
        let changed = change(&mut table);
        if changed {
            self.view.send_modify(|view| {
                let mut up = view.up.clone();
                up.retain(|node, _| !matches!(table.standing(node), Some(Standing::Evicted)));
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
    fn what_was_known_is_on_disk_when_a_write_returns_whoever_else_writes() {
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
                life: 1,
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
                        membership.learn_vault(VaultCert::issue(cluster, vault, 0, 0));
                        membership.persist().unwrap();
                        assert!(on_disk().table.vault(&vault).is_some(), "an older table was written over a newer one");
                    }
                });
            }
        });
        assert_eq!(on_disk().digest, membership.view().digest);
    }
}
