//! The task that keeps the inventory current. While nothing changes, it sends almost nothing.
//!
//! When a holder's shards change, it notifies the vault's head replicas (`notify`). They poll it for the changes
//! (`poll`), and it answers from its store (`serve`). `replicate` passes the list of acknowledged stripes between
//! replicas, and `maintenance` does the work on the disk.
//!
//! A node's *count* is its summary of the inventory, from which the verdict is computed.

mod maintenance;
mod notify;
mod poll;
pub(crate) mod replicate;
pub(crate) mod serve;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::wire;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use super::Inventory;
use crate::alerts::Alerts;
use crate::context::{NodeContext, Subsystem};
use crate::inventory::replicated;
use crate::membership::own_record::OwnRecord;
use crate::membership::scores::PeerScores;
use crate::membership::{Membership, View};
use crate::store::VaultTag;
use crate::store::segments::SegmentStore;
use crate::vaults::Vaults;

/// The time between two checks for changes that trigger no notification.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// How long a node may take to answer one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of nodes that one loop calls at once.
const MAX_CONCURRENT_CALLS: usize = 64;

/// The handle of the tasks that keep the inventory current.
pub(crate) struct InventorySync {
    pub(crate) ctx: Arc<NodeContext>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) record: Arc<OwnRecord>,
    pub(crate) scores: Arc<PeerScores>,
    pub(crate) store: Arc<SegmentStore>,
    pub(crate) alerts: Arc<Alerts>,
    pub(crate) vaults: Arc<Vaults>,

    pub(crate) inventory: Arc<Inventory>,
    /// Repair needs each node's holdings to be at most this old.
    pub(crate) max_holdings_age: Duration,
}

impl Subsystem for InventorySync {
    fn context(&self) -> &NodeContext {
        &self.ctx
    }
}

/// Runs until `stop` is set.
pub(crate) async fn run(sync: Arc<InventorySync>, mut stop: watch::Receiver<bool>) {
    sync.store.watch(sync.inventory.own.changed.clone());
    follow(&sync);
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = keep_following(&sync) => {}
        () = maintenance::run(&sync) => {}
        () = notify::run(&sync) => {}
        () = poll::run(&sync) => {}
        () = replicate::run(&sync) => {}
    }
}

/// Returns this node's current count, for its status.
pub(crate) fn count(sync: &InventorySync, view: &View) -> wire::Count {
    detect_gaps(sync);
    let count = sync.inventory.count(view, &sync.scores.excluded(), sync.record.is_leaving());
    let own = &sync.inventory.own;
    wire::Count { run: own.run, losses: own.losses(Instant::now()), ..count }
}

/// Waits until the count is as complete as it can get, but at most for `max_wait`.
pub(crate) async fn settle(sync: &InventorySync, max_wait: Duration) {
    follow(sync);
    let _ = timeout(max_wait, sync.inventory.settled(|| sync.membership.view())).await;
}

/// Returns the vaults whose holders this node tracks: those whose heads it replicates. A leaving node is no replica any
/// more, but tracks all vaults so that it can still report what is missing.
fn counted(sync: &InventorySync, view: &View) -> Vec<VaultId> {
    if sync.record.is_leaving() { view.table.vaults().map(|cert| cert.vault()).collect() } else { replicated(view) }
}

/// Gives the inventory the current members, vaults and live sets.
fn follow(sync: &InventorySync) {
    detect_gaps(sync);
    let view = sync.membership.view();
    let vaults = view.table.vaults().map(|cert| cert.vault());
    let live_sets = vaults.map(|vault| (VaultTag::from(&vault), sync.vaults.live_sets.list(&vault))).collect();
    if sync.inventory.update(&view, &counted(sync, &view), live_sets) {
        sync.inventory.own.nominate_all();
        sync.inventory.poll_due.notify_one();
    }
}

/// Informs the inventory if the node was rolled back or suspended, and so may have missed commits.
fn detect_gaps(sync: &InventorySync) {
    if sync.vaults.heads.take_rollback() {
        sync.inventory.note_return();
    }
    sync.inventory.note_start(sync.ctx.now_ms().saturating_sub(sync.ctx.uptime().as_millis() as u64));
}

/// Calls `follow` whenever the membership changes or an update is requested, and periodically.
async fn keep_following(sync: &InventorySync) {
    let mut views = sync.membership.watch();
    loop {
        tokio::select! {
            biased;
            _ = views.changed() => {}
            () = sync.inventory.update_due.notified() => {}
            () = sleep(CHECK_INTERVAL) => {}
        }
        follow(sync);
        sync.inventory.poll_due.notify_one();
    }
}

/// Runs `work` for each node that `due` returns, whenever `wake` is notified. A slow node delays no other. `work`
/// returns its node.
async fn for_each_due<'a>(
    wake: &Notify,
    due: &mut (dyn FnMut() -> Vec<NodeId> + Send),
    work: &(dyn Fn(NodeId) -> BoxFuture<'a, NodeId> + Sync),
) {
    let mut busy = BTreeSet::new();
    let mut running = FuturesUnordered::new();
    loop {
        for node in due() {
            if busy.len() < MAX_CONCURRENT_CALLS && busy.insert(node) {
                running.push(work(node));
            }
        }
        tokio::select! {
            biased;
            Some(node) = running.next() => {
                busy.remove(&node);
            }
            () = wake.notified() => {}
            () = sleep(CHECK_INTERVAL) => {}
        }
    }
}

/// Returns the pause after this many consecutive failed calls.
fn backoff(failures: u32) -> Duration {
    Duration::from_millis(125 << failures.min(6))
}
