//! Cluster membership: which nodes belong to the cluster, and which of them are up.
//!
//! The *member table* holds signed entries (member records, vault certificates, votes and so on), and two tables merge
//! without conflict. `exchange` spreads it between nodes. Which nodes are *up* is this node's own observation, made by
//! the failure detector in `swim`. Every change to either publishes a new immutable `View`, which the rest of the node
//! reads.
//!
//! Terms:
//!
//! - A node's *record* has its addresses and capacity. The record's `generation` rises whenever the node signs it anew.
//!   Its *incarnation* number rises only when the node restarts, loses shards or answers a rival's record.
//! - A node's *advertisement* is a second signed entry, with its report about itself and its vote on the scheme.
//! - A node is *vetted* once it has been a member for long enough to be trusted.
//! - A node has *caught up* once it has fetched the changes that it missed while it was off.
//! - A *rival* is another process that runs with this node's key. This process is *superseded* when peers know a later
//!   incarnation of the node. It then signs a record with a still later one (see `network::rival`).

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
mod view;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use potluck_proto::cert::VaultCert;
use potluck_proto::clocks::DualTimestamp;
use potluck_proto::id::{Digest, NodeId};
use potluck_proto::key::SecretKey;
use potluck_proto::member::{
    AgedNodes, MemberRecord, MemberStatus, MemberTable, MergeStats, RemovalStatement, SignedRecord,
};
use potluck_proto::records::advertisement::{Advertisement, Capabilities, SchemeVote};
use potluck_proto::records::loss_vote::LossVote;
use potluck_proto::records::vault_ending::VaultEnding;
use potluck_proto::sync::Mutex;
use potluck_proto::wire;
use prost::Message;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::clocks::PeerClocks;
use self::public_addresses::PublicAddresses;
pub use self::view::View;
use crate::WallClock;
use crate::store::StoreError;
use crate::store::segments::SegmentStore;
use crate::store::segments::format::RecordKind;

/// How long the status shows a rival's addresses after the rival was last seen.
const RIVAL_REPORT_LIFETIME: Duration = Duration::from_secs(3600);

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
    /// Returns whether less than `CAUGHT_UP_LIFETIME` has passed since this moment, on both clocks.
    fn is_recent(&self, now: Self) -> bool {
        let by_wall = Duration::from_millis(now.wall_ms.abs_diff(self.wall_ms));
        now.running.duration_since(self.running).max(by_wall) < CAUGHT_UP_LIFETIME
    }
}

/// Where a rival was last seen, and when.
struct RivalSighting {
    addresses: Vec<SocketAddr>,
    seen_at: Instant,
}

/// Owns the member table, and publishes the current `View`.
pub struct Membership {
    me: NodeId,
    key: SecretKey,
    store: Arc<SegmentStore>,
    /// The digest of the table on disk, if known. The lock is held while the table is copied and written, so that a
    /// later write is newer.
    saved_digest: Mutex<Option<Digest>>,
    table: Mutex<MemberTable>,
    /// The last record that this process signed. It changes only under the table's lock.
    last_signed_record: Mutex<Option<SignedRecord>>,
    /// Set when peers know a later incarnation of this node than its current one.
    is_superseded: AtomicBool,
    /// Notified whenever `is_superseded` is set.
    superseded_signal: Notify,
    clock: WallClock,
    /// The start of the last exchange in which this node caught up, or found its peers unreachable.
    caught_up_at: watch::Sender<Option<LocalTime>>,
    /// Notified when a call is waiting for such an exchange.
    catch_up_requested: Notify,
    /// The last member that has sent gossip although the table lacks its record. `swim` sets it, and a task in
    /// `exchange` then fetches that member's table.
    unknown_sender: watch::Sender<Option<NodeId>>,
    /// Held by `exchange` while the pages of a long table are fetched, so that each page is fetched from only one
    /// member.
    paging: tokio::sync::Mutex<()>,
    rival_sighting: Mutex<Option<RivalSighting>>,
    /// This node's public addresses, as peers report them.
    pub(crate) public_addresses: PublicAddresses,
    /// How the peers' clocks compare with this node's.
    pub(crate) clocks: PeerClocks,
    /// The time until all members are vetted, as of the vetting task's latest check.
    pub(crate) vetting_left: Mutex<Duration>,
    /// Becomes true when the vetting task has first reported which nodes are vetted.
    is_vetting_known: watch::Sender<bool>,
    view: watch::Sender<Arc<View>>,
}

impl Membership {
    /// Reads the saved table from the store into `empty_table`, which names the cluster. At first only this node is up.
    pub(crate) fn open(
        store: Arc<SegmentStore>,
        key: SecretKey,
        empty_table: MemberTable,
        clock: WallClock,
    ) -> io::Result<Self> {
        let mut table = empty_table;
        merge_saved_table(&store, &mut table)?;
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
            saved_digest: Mutex::default(),
            table: Mutex::new(table),
            last_signed_record: Mutex::default(),
            is_superseded: AtomicBool::new(false),
            superseded_signal: Notify::new(),
            caught_up_at: watch::Sender::new(None),
            catch_up_requested: Notify::new(),
            unknown_sender: watch::Sender::new(None),
            paging: tokio::sync::Mutex::default(),
            rival_sighting: Mutex::default(),
            public_addresses: PublicAddresses::default(),
            clocks: PeerClocks::default(),
            vetting_left: Mutex::default(),
            is_vetting_known: watch::Sender::new(false),
        })
    }

    /// Returns the current view.
    #[must_use]
    pub fn view(&self) -> Arc<View> {
        self.view.borrow().clone()
    }

    /// Returns the current time, for measuring a period that a wrong clock must not cut short, such as a deletion grace
    /// period.
    ///
    /// The result has the node's total running time, `running_ms`. It has the wall clock time only if peers confirm
    /// that.
    pub(crate) fn timestamp(&self, running_ms: u64) -> DualTimestamp {
        DualTimestamp { wall_ms: self.clocks.confirmed_ms(self.now()), running_ms }
    }

    /// Subscribes to changes of the view.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Arc<View>> {
        self.view.subscribe()
    }

    /// Merges the validly signed entries of a peer's table. Stops after too many forged or stale ones.
    pub fn merge(&self, peer_table: &wire::Table) -> MergeStats {
        let mut stats = MergeStats::default();
        self.update_table(|table| {
            stats = table.merge_within(peer_table, MAX_USELESS_ENTRIES);
            stats.added > 0
        });
        stats
    }

    /// Adds a vault's certificate. Returns whether it is new.
    pub(crate) fn add_vault(&self, cert: VaultCert) -> bool {
        self.update_table(|table| table.add_vault(cert))
    }

    /// Adds a record that ends a vault, or cancels its ending. Returns whether it is new.
    pub(crate) fn add_ending(&self, ending: VaultEnding) -> bool {
        self.update_table(|table| table.add_ending(ending))
    }

    /// Adds the cluster key's statement that a node is lost or evicted. Returns whether it is new.
    pub(crate) fn add_statement(&self, statement: RemovalStatement) -> bool {
        self.update_table(|table| table.add_removal(statement))
    }

    /// Publishes this node's advertisement and capabilities, keeping its vote on the scheme. Returns whether they
    /// changed.
    pub(crate) fn advertise(&self, content: Advertisement, mut capabilities: Capabilities) -> bool {
        self.update_table(|table| {
            capabilities.vote = table.advertisement(&self.me).and_then(|current| current.capabilities.vote);
            self.sign_advertisement(table, content, capabilities)
        })
    }

    /// Publishes this node's vote on the cluster's scheme, if it has an advertisement. Returns whether the vote
    /// changed.
    pub(crate) fn vote_on_scheme(&self, vote: Option<SchemeVote>) -> bool {
        self.update_table(|table| {
            let Some(mut current) = table.advertisement(&self.me).cloned() else { return false };
            current.capabilities.vote = vote;
            self.sign_advertisement(table, current.content, current.capabilities)
        })
    }

    /// Signs and adds an advertisement with the next number, unless it equals the current one. Returns whether it did.
    fn sign_advertisement(&self, table: &mut MemberTable, content: Advertisement, capabilities: Capabilities) -> bool {
        let current = table.advertisement(&self.me);
        if current.is_some_and(|current| current.content == content && current.capabilities == capabilities) {
            return false;
        }
        let number = current.map_or(1, |current| current.number.saturating_add(1));
        table.add_advertisement(content.sign_with(capabilities, table.cluster(), number, &self.key))
    }

    /// Adds a vote that a node is lost. Returns whether it is new.
    pub fn add_vote(&self, vote: LossVote) -> bool {
        self.update_table(|table| table.add_vote(vote))
    }

    /// Signs a new record of this node, and makes it durable before publishing it. Blocks on the disk.
    ///
    /// `build` makes the new record from the old one. After an error, the old one stays in force.
    pub(crate) fn renew_own_record(&self, build: impl FnOnce(Option<&MemberRecord>) -> MemberRecord) -> io::Result<()> {
        let mut saved_digest = self.saved_digest.lock();
        let record = {
            let table = self.table.lock();
            let old = table.record(&self.me);
            let generation = old.map_or(1, |old| old.generation + 1);
            MemberRecord { generation, ..build(old.map(|old| &**old)) }.sign(&self.key)
        };
        let mut with_record = self.table.lock().clone();
        with_record.add_record(record.clone());
        self.save_if_changed(&mut saved_digest, &with_record)?;
        self.publish_own_record(record);
        Ok(())
    }

    /// Publishes a record with a new capacity and `full` flag without saving it, because the disk may be completely
    /// full.
    ///
    /// If the node restarts before the record is saved, peers know a record that its disk lacks. The node then treats
    /// it like a rival's, and signs a later one.
    pub(crate) fn renew_capacity_unsaved(&self, capacity: u64, full: bool) {
        // This lock serializes all renewals of the record, even if they save nothing.
        let _write_guard = self.saved_digest.lock();
        let old = self.table.lock().record(&self.me).map(|old| MemberRecord::clone(old));
        if let Some(old) = old.filter(|old| (old.capacity, old.full) != (capacity, full)) {
            self.publish_own_record(
                MemberRecord { generation: old.generation + 1, capacity, full, ..old }.sign(&self.key),
            );
        }
    }

    /// Publishes a record that this process has signed.
    fn publish_own_record(&self, record: SignedRecord) {
        self.update_table(|table| {
            *self.last_signed_record.lock() = Some(record.clone());
            table.add_record(record)
        });
    }

    /// Returns the last record that this process has signed.
    #[must_use]
    pub fn last_signed_record(&self) -> Option<SignedRecord> {
        self.last_signed_record.lock().clone()
    }

    /// Returns this node's newest record if another process has signed it.
    #[must_use]
    pub(crate) fn rival_record(&self) -> Option<SignedRecord> {
        let table = self.table.lock();
        let signed_here = self.last_signed_record()?;
        table.record(&self.me).filter(|record| **record != signed_here).cloned()
    }

    /// Records that peers know a later incarnation of this node, and therefore do not believe that it is up. This wakes
    /// the task in `network::rival`, which signs a record with a new incarnation.
    pub(crate) fn set_superseded(&self) {
        self.is_superseded.store(true, Ordering::Relaxed);
        self.superseded_signal.notify_one();
    }

    /// Waits until `set_superseded` is called.
    pub(crate) async fn wait_until_superseded(&self) {
        self.superseded_signal.notified().await;
    }

    /// Returns whether `set_superseded` was called since the last call of this method.
    pub(crate) fn take_superseded(&self) -> bool {
        self.is_superseded.swap(false, Ordering::Relaxed)
    }

    /// Returns the current time on both clocks.
    #[must_use]
    pub(crate) fn now(&self) -> LocalTime {
        LocalTime { running: Instant::now(), wall_ms: (self.clock)() }
    }

    /// Records that this node has caught up with the table as of `until`, or has found its peers unreachable.
    pub(crate) fn set_caught_up(&self, until: LocalTime) {
        self.caught_up_at.send_replace(Some(until));
    }

    /// Returns whether this node has caught up with the changes that it missed while it was off or suspended.
    #[must_use]
    pub(crate) fn is_caught_up(&self) -> bool {
        self.is_recent(&self.caught_up_at.borrow())
    }

    fn is_recent(&self, caught_up_at: &Option<LocalTime>) -> bool {
        caught_up_at.is_some_and(|time| time.is_recent(self.now()))
    }

    /// Waits until this node has caught up, as far as peers are reachable. Returns whether it had to wait.
    pub(crate) async fn wait_until_caught_up(&self) -> bool {
        if self.is_caught_up() {
            return false;
        }
        self.catch_up_requested.notify_one();
        // This cannot fail, since `self` owns the sender.
        let _ = self.caught_up_at.subscribe().wait_for(|time| self.is_recent(time)).await;
        true
    }

    /// Waits until some task needs this node to catch up.
    pub(crate) async fn wait_for_catch_up_request(&self) {
        self.catch_up_requested.notified().await;
    }

    /// Records the addresses of a rival.
    pub(crate) fn set_rival_addresses(&self, addresses: Vec<SocketAddr>) {
        let sighting = RivalSighting { addresses, seen_at: Instant::now() };
        *self.rival_sighting.lock() = Some(sighting);
    }

    /// Returns the addresses at which a rival was seen in the last hour.
    #[must_use]
    pub(crate) fn rival_addresses(&self) -> Vec<SocketAddr> {
        match &*self.rival_sighting.lock() {
            Some(sighting) if sighting.seen_at.elapsed() < RIVAL_REPORT_LIFETIME => sighting.addresses.clone(),
            _ => Vec::new(),
        }
    }

    /// Saves the table. Everything known before the call is durable when it returns. Blocks on the disk.
    pub fn persist(&self) -> io::Result<()> {
        let mut saved_digest = self.saved_digest.lock();
        let table = self.table.lock().clone();
        self.save_if_changed(&mut saved_digest, &table)
    }

    /// Saves the table even if unchanged, to replace a damaged copy. Blocks on the disk.
    pub(crate) fn rewrite(&self) -> io::Result<()> {
        let mut saved_digest = self.saved_digest.lock();
        *saved_digest = None;
        let table = self.table.lock().clone();
        self.save_if_changed(&mut saved_digest, &table)
    }

    /// Writes `table` to the store's log, unless `saved_digest` shows that it is there already.
    fn save_if_changed(&self, saved_digest: &mut Option<Digest>, table: &MemberTable) -> io::Result<()> {
        if *saved_digest == Some(table.digest()) {
            return Ok(());
        }
        // The disk's contents are unknown until the write succeeds.
        *saved_digest = None;
        let result = self.store.put_fact(RecordKind::Member, table.cluster().0, &table.to_wire().encode_to_vec());
        result.map_err(|error| io::Error::other(format!("cannot write the member table: {error}")))?;
        *saved_digest = Some(table.digest());
        Ok(())
    }

    /// Records that a node is up or down. Returns whether that changed.
    pub(crate) fn set_liveness(&self, node: NodeId, is_up: bool) -> bool {
        self.view.send_if_modified(|view| {
            if node == view.me || view.is_up(&node) == is_up {
                return false;
            }
            // An evicted node never counts as up.
            if is_up && view.table.status(&node) == Some(MemberStatus::Evicted) {
                return false;
            }
            *view = Arc::new(view.with_liveness(node, is_up));
            true
        })
    }

    /// Sets which nodes have been members for long enough to count as vetted.
    pub(crate) fn set_vetted_nodes(&self, vetted: AgedNodes) {
        self.view.send_if_modified(|view| {
            let vetted = Arc::new(vetted);
            let has_changed = vetted != view.vetted;
            if has_changed {
                *view = Arc::new(view.with_vetted_nodes(vetted));
            }
            has_changed
        });
        self.is_vetting_known.send_replace(true);
    }

    /// Waits until `set_vetted_nodes` has been called once.
    pub(crate) async fn wait_until_vetting_is_known(&self) {
        // This cannot fail, since `self` owns the sender.
        let _ = self.is_vetting_known.subscribe().wait_for(|is_known| *is_known).await;
    }

    /// Applies `change` to the table. If that returns true, publishes a new view and returns true.
    fn update_table(&self, change: impl FnOnce(&mut MemberTable) -> bool) -> bool {
        let mut table = self.table.lock();
        let changed = change(&mut table);
        if changed {
            self.view.send_modify(|view| {
                let mut up = view.up.clone();
                up.retain(|node, _| !matches!(table.status(node), Some(MemberStatus::Evicted)));
                let mut new_view = View::new(self.me, &table, table.ring_reusing(&view.ring), up);
                new_view.vetted = view.vetted.clone();
                *view = Arc::new(new_view);
            });
        }
        changed
    }
}

/// Merges the table that is saved in the store's log into `table`. A missing or damaged one is skipped.
fn merge_saved_table(store: &SegmentStore, table: &mut MemberTable) -> io::Result<()> {
    let saved = match store.read_fact(RecordKind::Member, table.cluster().0) {
        Ok(bytes) => wire::Table::decode(bytes).map_err(|error| error.to_string()),
        Err(StoreError::NotFound) => return Ok(()),
        // The store reports any damaged record in the same way as a lost shard.
        Err(error) if error.is_shard_lost() => Err(error.to_string()),
        Err(error) => return Err(io::Error::other(error)),
    };
    match saved {
        Ok(saved) => _ = table.merge(&saved),
        // Every record in it can be fetched again from any other member.
        Err(error) => tracing::warn!(%error, "the member table on disk is damaged: fetching it again"),
    }
    Ok(())
}

#[cfg(test)]
mod tests;
