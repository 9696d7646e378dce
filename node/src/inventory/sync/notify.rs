//! Notifies a vault's head replicas when this node's shards of that vault have changed, so that they *poll* it: ask for
//! the changes, and update their inventory.
//!
//! Nothing depends on the notification: replicas also poll periodically. A vault is named here by its *tag*, the first
//! eight bytes of its id.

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

/// Watches the store, and notifies the replicas of each changed vault until they have confirmed. It never returns.
pub(crate) async fn run(sync: &Arc<InventorySync>) {
    let pending_nodes = &Mutex::new(BTreeSet::new());
    let mut next_change_number = 0;
    let mut nodes_to_notify = || {
        let view = sync.membership.view();
        let changed_vaults = process_new_changes(sync, &mut next_change_number);
        let mut pending_nodes = pending_nodes.lock();
        if !changed_vaults.is_empty() {
            pending_nodes.extend(inventory_keepers(&view, &changed_vaults));
        }
        pending_nodes.retain(|node| !view.is_gone(node));
        pending_nodes.iter().copied().filter(|node| view.is_up(node)).collect()
    };
    let start_notification = |node| notify_after_delay(sync, node, pending_nodes).boxed();
    for_each_due(&sync.inventory.local_source.changed, &mut nodes_to_notify, &start_notification).await;
}

/// Waits for further changes, and then notifies a node. If that fails, the node stays pending.
async fn notify_after_delay(sync: &InventorySync, node: NodeId, pending_nodes: &Mutex<BTreeSet<NodeId>>) {
    sleep(BATCH_DELAY).await;
    // Remove the node first, so that a change during the call makes it pending again.
    pending_nodes.lock().remove(&node);
    if !notify_node(sync, node).await {
        pending_nodes.lock().insert(node);
    }
}

/// Reads the store's changes from `next_change_number` on, advances that number, and returns the changed vaults.
///
/// It also records the removed shards, which this node's status reports. Stripes that have gained a shard are proposed
/// for the inventory's list of acknowledged stripes, in case it lacks them.
fn process_new_changes(sync: &InventorySync, next_change_number: &mut u64) -> BTreeSet<VaultTag> {
    let local = &sync.inventory.local_source;
    let now = Instant::now();
    let first_number = *next_change_number;
    let changes = sync.store.with_table(|table| {
        *next_change_number = table.changes().next();
        table.changes().since(first_number).map(|changes| Vec::from_iter(changes.copied()))
    });
    // For each changed vault, the number of the last change that removed a shard, if any did.
    let mut last_removals: BTreeMap<VaultTag, Option<u64>> = BTreeMap::new();
    if let Some(changes) = changes {
        for (change, number) in changes.iter().zip(first_number..) {
            let vault = local.vault_of(&change.stripe, change.vault);
            let last_removal = last_removals.entry(vault).or_default();
            if change.is_loss {
                *last_removal = Some(number);
            }
        }
        local.propose_for_listing(changes.iter().filter(|change| !change.is_loss).map(|change| change.stripe));
    } else {
        // The store no longer remembers all the changes, so assume that every vault has lost a shard.
        let view = sync.membership.view();
        let last_number = next_change_number.checked_sub(1);
        last_removals.extend(view.table.vaults().map(|cert| (VaultTag::from(&cert.vault()), last_number)));
        local.propose_all_for_listing();
    }
    for (vault, last_removal) in &last_removals {
        if let Some(number) = last_removal {
            local.record_loss(*vault, *number, now);
        }
    }
    last_removals.into_keys().collect()
}

/// Returns the nodes that keep an inventory of these vaults: their head replicas, and the nodes that are leaving the
/// cluster. A leaving node tracks all vaults, so that it can still report what is missing.
fn inventory_keepers(view: &View, vaults: &BTreeSet<VaultTag>) -> BTreeSet<NodeId> {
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
