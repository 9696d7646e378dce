//! Calls the nodes that count a vault, when this node's shards of it have changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use potluck_proto::id::NodeId;
use potluck_proto::sync::Mutex;
use potluck_proto::wire;
use potluck_proto::wire::request;
use tokio::time::{Instant, sleep};

use super::{CALL_DEADLINE, InventorySync, for_each_due};
use crate::membership::View;
use crate::store::VaultTag;

/// How long changes are gathered before a call.
const GATHER: Duration = Duration::from_secs(1);

pub(crate) async fn run(sync: &Arc<InventorySync>) {
    let untold = &Mutex::new(BTreeSet::new());
    let mut next = 0;
    let mut due = || {
        let view = sync.membership.view();
        let changed = take_changes(sync, &mut next);
        let mut untold = untold.lock();
        if !changed.is_empty() {
            untold.extend(counters(&view, &changed));
        }
        untold.retain(|node| !view.gone(node));
        untold.iter().copied().filter(|node| view.is_up(node)).collect()
    };
    let work = |node| {
        let work = async move {
            sleep(GATHER).await;
            untold.lock().remove(&node);
            if !tell(sync, node).await {
                untold.lock().insert(node);
            }
            node
        };
        work.boxed()
    };
    for_each_due(&sync.inventory.own.changed, &mut due, &work).await;
}

/// Takes in the store's changes from the number `next` on, and returns their vaults.
fn take_changes(sync: &InventorySync, next: &mut u64) -> BTreeSet<VaultTag> {
    let own = &sync.inventory.own;
    let now = Instant::now();
    let first = *next;
    let changes = sync.store.with_table(|table| {
        *next = table.changes().next();
        table.changes().since(first).map(|since| Vec::from_iter(since.copied()))
    });
    // The last change of each vault that took a shard.
    let mut changed: BTreeMap<VaultTag, Option<u64>> = BTreeMap::new();
    if let Some(changes) = changes {
        for (change, number) in changes.iter().zip(first..) {
            let loss = changed.entry(own.vault_of(&change.stripe, change.vault)).or_default();
            *loss = change.is_loss.then_some(number).or(*loss);
        }
        own.nominate(changes.iter().filter(|change| !change.is_loss).map(|change| change.stripe));
    } else {
        let view = sync.membership.view();
        changed.extend(view.table.vaults().map(|cert| (VaultTag::from(&cert.vault()), next.checked_sub(1))));
        own.nominate_all();
    }
    changed
        .iter()
        .filter_map(|(vault, loss)| Some((*vault, (*loss)?)))
        .for_each(|(it, loss)| own.note_loss(it, loss, now));
    changed.into_keys().collect()
}

/// The replicas of these vaults, and the leaving nodes.
fn counters(view: &View, vaults: &BTreeSet<VaultTag>) -> BTreeSet<NodeId> {
    let vaults = view.table.vaults().map(|cert| cert.vault()).filter(|vault| vaults.contains(&vault.into()));
    let leaving = view.table.members().filter(|record| record.leaving).map(|record| record.node());
    vaults.flat_map(|vault| view.ring.head_replicas(&vault)).chain(leaving).collect()
}

/// Returns whether the node has heard it, or has no use for it.
async fn tell(sync: &InventorySync, node: NodeId) -> bool {
    let view = sync.membership.view();
    if node == view.me {
        sync.inventory.ask(&node);
        return true;
    }
    let Some(peer) = view.peer(&node) else { return true };
    let call = request::Kind::HoldingsChanged(wire::HoldingsChanged {});
    sync.ctx.endpoint.call(&peer, call, Vec::new(), CALL_DEADLINE).await.is_ok()
}
