//! The loops that keep the [inventory](crate::inventory) current. While nothing changes, they send next to nothing.
//!
//! A holder calls a vault's replicas when its shards change (`tell`). They ask it what has changed (`ask`), and it
//! answers from its store (`answer`). `share` passes the list of acknowledged stripes
//! between replicas, and `upkeep` does the work on the disk.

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
use crate::membership::{Membership, View};
use crate::policy::scores::Scores;
use crate::store::VaultTag;
use crate::store::segments::SegmentStore;
use crate::vaults::Vaults;

/// Time between two looks for changes that wake nobody.
const INTERVAL: Duration = Duration::from_secs(10);

/// How long a node may take to answer one call.
const CALL_DEADLINE: Duration = Duration::from_secs(10);

/// Most nodes that one loop calls at once.
const AT_ONCE: usize = 64;

/// The handle of the tasks that keep the inventory current.
pub(crate) struct InventorySync {
    pub(crate) ctx: Arc<NodeContext>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) record: Arc<OwnRecord>,
    pub(crate) scores: Arc<Scores>,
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

/// This node's count as it is now.
pub(crate) fn count(sync: &InventorySync, view: &View) -> wire::Count {
    notice_gaps(sync);
    let count = sync.inventory.count(view, &sync.scores.excluded(), sync.record.is_leaving());
    let own = &sync.inventory.own;
    wire::Count { run: own.run, losses: own.losses(Instant::now()), ..count }
}

/// Waits until the count is as complete as it gets, or for so much `patience`.
pub(crate) async fn settle(sync: &InventorySync, patience: Duration) {
    follow(sync);
    let _ = timeout(patience, sync.inventory.settled(|| sync.membership.view())).await;
}

/// The vaults that this node counts. A leaving node is no replica any more, but still tells what is missing.
fn counted(sync: &InventorySync, view: &View) -> Vec<VaultId> {
    if sync.record.is_leaving() { view.table.vaults().map(|cert| cert.vault()).collect() } else { replicated(view) }
}

/// Tells the inventory of the members, the vaults and their live sets.
fn follow(sync: &InventorySync) {
    notice_gaps(sync);
    let view = sync.membership.view();
    let vaults = view.table.vaults().map(|cert| cert.vault());
    let live_sets = vaults.map(|vault| (VaultTag::from(&vault), sync.vaults.live_sets.list(&vault))).collect();
    if sync.inventory.follow(&view, &counted(sync, &view), live_sets) {
        sync.inventory.own.nominate_all();
        sync.inventory.question_due.notify_one();
    }
}

/// Notices a return from an older image, or from a suspension.
fn notice_gaps(sync: &InventorySync) {
    if sync.vaults.heads.take_rollback() {
        sync.inventory.note_return();
    }
    sync.inventory.note_start(sync.ctx.now_ms().saturating_sub(sync.ctx.uptime().as_millis() as u64));
}

async fn keep_following(sync: &InventorySync) {
    let mut views = sync.membership.watch();
    loop {
        tokio::select! {
            biased;
            _ = views.changed() => {}
            () = sync.inventory.following_due.notified() => {}
            () = sleep(INTERVAL) => {}
        }
        follow(sync);
        sync.inventory.question_due.notify_one();
    }
}

/// Does the `work` for each node that is `due`, whenever `wake` is notified. No node has to wait for a slow one.
async fn for_each_due<'a>(
    wake: &Notify,
    due: &mut (dyn FnMut() -> Vec<NodeId> + Send),
    work: &(dyn Fn(NodeId) -> BoxFuture<'a, NodeId> + Sync),
) {
    let mut busy = BTreeSet::new();
    let mut running = FuturesUnordered::new();
    loop {
        for node in due() {
            if busy.len() < AT_ONCE && busy.insert(node) {
                running.push(work(node));
            }
        }
        tokio::select! {
                   biased;
                   Some(node) = running.next() => {
        busy.remove(&node);
        }
                   () = wake.notified() => {}
                   () = sleep(INTERVAL) => {}
               }
    }
}

/// The pause after so many calls in a row have failed.
fn backoff(failures: u32) -> Duration {
    Duration::from_millis(125 << failures.min(6))
}
