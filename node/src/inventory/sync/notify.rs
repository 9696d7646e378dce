//! Notifies a vault's head replicas when this node's shards of that vault have changed, so that they *poll* it: ask for
//! the changes, and update their inventory.
//!
//! Nothing depends on the notification: replicas also poll periodically.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use potluck_proto::id::NodeId;
use potluck_proto::sync::Mutex;
use potluck_proto::wire;
use potluck_proto::wire::request;
use tokio::time::{Instant, sleep};

use super::{CALL_TIMEOUT, InventorySync, for_each_due};
use crate::membership::View;
use crate::store::VaultTag;

/// How long changes are batched before a notification.
const BATCH_DELAY: Duration = Duration::from_secs(1);

/// Sends the notifications. It never returns.
pub(crate) async fn run(sync: &Arc<InventorySync>) {
    let pending = &Mutex::new(BTreeSet::new());
    let mut next = 0;
    let mut due = || {
        let view = sync.membership.view();
        let changed = take_changes(sync, &mut next);
        let mut pending = pending.lock();
        if !changed.is_empty() {
            pending.extend(counting_nodes(&view, &changed));
        }
        pending.retain(|node| !view.is_gone(node));
        pending.iter().copied().filter(|node| view.is_up(node)).collect()
    };
    let work = |node| {
        let work = async move {
            sleep(BATCH_DELAY).await;
            pending.lock().remove(&node);
            if !notify_node(sync, node).await {
                pending.lock().insert(node);
            }
            node
        };
        work.boxed()
    };
    for_each_due(&sync.inventory.own.changed, &mut due, &work).await;
}

/// Reads the store's numbered changes from `next` on, advances `next`, and returns the changes' vaults. It also records
/// the removed shards for the status, and nominates the added stripes for the inventory.
fn take_changes(sync: &InventorySync, next: &mut u64) -> BTreeSet<VaultTag> {
    let own = &sync.inventory.own;
    let now = Instant::now();
    let first = *next;
    let changes = sync.store.with_table(|table| {
        *next = table.changes().next();
        table.changes().since(first).map(|since| Vec::from_iter(since.copied()))
    });
    // For each changed vault, the number of the last change that removed a shard.
    let mut changed: BTreeMap<VaultTag, Option<u64>> = BTreeMap::new();
    if let Some(changes) = changes {
        for (change, number) in changes.iter().zip(first..) {
            let loss = changed.entry(own.vault_of(&change.stripe, change.vault)).or_default();
            *loss = change.is_loss.then_some(number).or(*loss);
        }
        own.nominate(changes.iter().filter(|change| !change.is_loss).map(|change| change.stripe));
    } else {
        // The store no longer remembers all the changes, so assume that every vault has lost a shard.
        let view = sync.membership.view();
        changed.extend(view.table.vaults().map(|cert| (VaultTag::from(&cert.vault()), next.checked_sub(1))));
        own.nominate_all();
    }
    for (vault, loss) in &changed {
        if let Some(loss) = loss {
            own.note_loss(*vault, *loss, now);
        }
    }
    changed.into_keys().collect()
}

/// Returns the nodes that keep an inventory of these vaults: their head replicas, and the leaving nodes.
fn counting_nodes(view: &View, vaults: &BTreeSet<VaultTag>) -> BTreeSet<NodeId> {
    let vaults = view.table.vaults().map(|cert| cert.vault()).filter(|vault| vaults.contains(&vault.into()));
    let leaving = view.table.members().filter(|record| record.leaving).map(|record| record.node());
    vaults.flat_map(|vault| view.ring.head_replicas(&vault)).chain(leaving).collect()
}

/// Notifies one node. Returns false if that must be tried again.
async fn notify_node(sync: &InventorySync, node: NodeId) -> bool {
    let view = sync.membership.view();
    if node == view.me {
        sync.inventory.poll_node(&node);
        return true;
    }
    let Some(peer) = view.peer(&node) else { return true };
    let call = request::Kind::HoldingsChanged(wire::HoldingsChanged {});
    sync.ctx.endpoint.call(&peer, call, Vec::new(), CALL_TIMEOUT).await.is_ok()
}
