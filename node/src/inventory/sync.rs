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

use crate::core::Core;
use crate::inventory::replicated;
use crate::membership::View;
use crate::store::VaultTag;

/// Time between two looks for changes that wake nobody.
const INTERVAL: Duration = Duration::from_secs(10);

/// How long a node may take to answer one call.
const CALL_DEADLINE: Duration = Duration::from_secs(10);

/// Most nodes that one loop calls at once.
const AT_ONCE: usize = 64;

/// Runs until `stop` is set.
pub(crate) async fn run(core: Arc<Core>, mut stop: watch::Receiver<bool>) {
    core.store.watch(core.inventory.own.changed.clone());
    follow(&core);
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = keep_following(&core) => {}
        () = maintenance::run(&core) => {}
        () = notify::run(&core) => {}
        () = poll::run(&core) => {}
        () = replicate::run(&core) => {}
    }
}

/// This node's count as it is now.
pub(crate) fn count(core: &Core, view: &View) -> wire::Count {
    notice_gaps(core);
    let count = core.inventory.count(view, &core.scores.excluded(), core.leaving());
    let own = &core.inventory.own;
    wire::Count { run: own.run, losses: own.losses(Instant::now()), ..count }
}

/// Waits until the count is as complete as it gets, or for so much `patience`.
pub(crate) async fn settle(core: &Core, patience: Duration) {
    follow(core);
    let _ = timeout(patience, core.inventory.settled(|| core.membership.view())).await;
}

/// The vaults that this node counts. A leaving node is no replica any more, but still tells what is missing.
fn counted(core: &Core, view: &View) -> Vec<VaultId> {
    if core.leaving() { view.table.vaults().map(|cert| cert.vault()).collect() } else { replicated(view) }
}

/// Tells the inventory of the members, the vaults and their live sets.
fn follow(core: &Core) {
    notice_gaps(core);
    let view = core.membership.view();
    let vaults = view.table.vaults().map(|cert| cert.vault());
    let live_sets = vaults.map(|vault| (VaultTag::from(&vault), core.live_sets.list(&vault))).collect();
    if core.inventory.follow(&view, &counted(core, &view), live_sets) {
        core.inventory.own.nominate_all();
        core.inventory.question_due.notify_one();
    }
}

/// Notices a return from an older image, or from a suspension.
fn notice_gaps(core: &Core) {
    if core.heads.take_rollback() {
        core.inventory.note_return();
    }
    core.inventory.note_start((core.clock)().saturating_sub(core.uptime().as_millis() as u64));
}

async fn keep_following(core: &Core) {
    let mut views = core.membership.watch();
    loop {
        tokio::select! {
            biased;
            _ = views.changed() => {}
            () = core.inventory.following_due.notified() => {}
            () = sleep(INTERVAL) => {}
        }
        follow(core);
        core.inventory.question_due.notify_one();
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
