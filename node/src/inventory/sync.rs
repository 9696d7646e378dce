//! The task that keeps the inventory current: a head replica's record of each vault's stripes, and of each node's
//! *holdings* (the shards that it stores). While nothing changes, the task sends almost nothing.
//!
//! When a holder's shards change, it notifies the vault's head replicas (`notify`). They poll it for the changes
//! (`poll`), and it answers from its store (`serve`). `replicate` passes the list of acknowledged stripes between
//! replicas, and `maintenance` does the work on the disk.
//!
//! This file starts those loops, has their shared helpers, and gives the node's status a summary of the inventory.

mod maintenance;
mod notify;
mod poll;
pub(crate) mod replicate;
pub(crate) mod serve;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use potluck_proto::id::{NodeId, VaultId};
use potluck_proto::wire::Count as InventorySummary;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use super::Inventory;
use crate::alerts::Alerts;
use crate::context::{NodeContext, Subsystem};
use crate::inventory::replicated_vaults;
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
    /// This node's entry in the member table, which says whether it is leaving.
    pub(crate) own_record: Arc<OwnRecord>,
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
    sync.store.watch(sync.inventory.local_shards.changed.clone());
    update_inventory(&sync);
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = keep_inventory_updated(&sync) => {}
        () = maintenance::run(&sync) => {}
        () = notify::run(&sync) => {}
        () = poll::run(&sync) => {}
        () = replicate::run(&sync) => {}
    }
}

/// Returns the summary of the inventory for this node's status, given a snapshot of the membership. It also reports
/// this node's own lost shards, so that a reader can tell whether other replicas' summaries have missed them.
pub(crate) fn summary(sync: &InventorySync, view: &View) -> InventorySummary {
    detect_missed_commits(sync);
    // The summary ignores the shards of the nodes that are excluded for failing audits.
    let summary = sync.inventory.summary(view, &sync.scores.excluded(), sync.own_record.is_leaving());
    let local_shards = &sync.inventory.local_shards;
    InventorySummary { run: local_shards.run_id, losses: local_shards.reportable_losses(Instant::now()), ..summary }
}

/// Waits until every node that is up has been polled and all live sets are applied, but at most for `max_wait`.
pub(crate) async fn wait_for_complete_summary(sync: &InventorySync, max_wait: Duration) {
    update_inventory(sync);
    let _ = timeout(max_wait, sync.inventory.wait_until_settled(|| sync.membership.view())).await;
}

/// Returns the vaults whose holders this node tracks: those whose heads it replicates. A leaving node is no replica any
/// more, but tracks all vaults so that it can still report what is missing.
fn vaults_to_track(sync: &InventorySync, view: &View) -> Vec<VaultId> {
    if sync.own_record.is_leaving() {
        view.table.vaults().map(|cert| cert.vault()).collect()
    } else {
        replicated_vaults(view)
    }
}

/// Gives the inventory the current members, vaults and live sets.
fn update_inventory(sync: &InventorySync) {
    detect_missed_commits(sync);
    let view = sync.membership.view();
    let vaults = view.table.vaults().map(|cert| cert.vault());
    // The *followed* live set is the one by which this node deletes shards.
    let live_sets =
        vaults.map(|vault| (VaultTag::from(&vault), sync.vaults.live_sets.followed_live_set(&vault))).collect();
    let have_vaults_changed = sync.inventory.update(&view, &vaults_to_track(sync, &view), live_sets);
    if have_vaults_changed {
        // Local stripes of a newly tracked vault may be missing from its list, so `maintenance` must check them all.
        sync.inventory.local_shards.make_all_listing_candidates();
        sync.inventory.poll_due.notify_one();
    }
}

/// Informs the inventory if the node may have missed commits: it was suspended, or its data directory was restored
/// from an older copy. The latter is handled like a return to the cluster after a departure.
fn detect_missed_commits(sync: &InventorySync) {
    let was_restored_from_older_copy = sync.vaults.heads.take_rollback();
    if was_restored_from_older_copy {
        sync.inventory.record_rejoin();
    }
    // The uptime stands still during a suspension and the wall clock does not, so their difference then jumps.
    let boot_time_ms = sync.ctx.now_ms().saturating_sub(sync.ctx.uptime().as_millis() as u64);
    sync.inventory.check_for_suspension(boot_time_ms);
}

/// Calls `update_inventory` whenever the membership changes or an update is requested, and periodically.
async fn keep_inventory_updated(sync: &InventorySync) {
    let mut views = sync.membership.watch();
    loop {
        tokio::select! {
            biased;
            _ = views.changed() => {}
            () = sync.inventory.update_due.notified() => {}
            () = sleep(CHECK_INTERVAL) => {}
        }
        update_inventory(sync);
        sync.inventory.poll_due.notify_one();
    }
}

/// The endless loop of `poll` and `notify`. It runs `work` for each node that `due_nodes` names, concurrently, so that
/// a slow node delays no other. It calls `due_nodes` again when `wake` is notified or some work ends, and periodically.
async fn for_each_due<'a>(
    wake: &Notify,
    due_nodes: &mut (dyn FnMut() -> Vec<NodeId> + Send),
    work: &(dyn Fn(NodeId) -> BoxFuture<'a, ()> + Sync),
) {
    let mut busy_nodes = BTreeSet::new();
    let mut running = FuturesUnordered::new();
    loop {
        for node in due_nodes() {
            if busy_nodes.len() < MAX_CONCURRENT_CALLS && busy_nodes.insert(node) {
                running.push(work(node).map(move |()| node));
            }
        }
        tokio::select! {
            biased;
            Some(node) = running.next() => {
                busy_nodes.remove(&node);
            }
            () = wake.notified() => {}
            () = sleep(CHECK_INTERVAL) => {}
        }
    }
}
