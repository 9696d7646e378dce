//! Notifies a vault's head replicas when this node's shards of that vault have changed, so that they *poll* it: ask for
//! the changes, and update their inventory.
//!
//! Nothing depends on the notification: replicas also poll periodically.
//!
//! The store numbers its changes. This loop also records them in `Inventory::local_shards`:
//!
//! - A *loss* is the removal of a shard. The node's status reports its number, so that a reader can tell whether a
//!   replica has polled this node since.
//! - A stripe that has gained a shard becomes a *listing candidate*: `maintenance` later checks that it is on the
//!   inventory's list of the stripes that must exist.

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

/// Watches the store, and notifies the replicas of each changed vault until the call succeeds. A failed call is
/// repeated after `BATCH_DELAY` if the replica is still up, and otherwise when it has returned. This function never
/// returns.
pub(crate) async fn run(sync: &Arc<InventorySync>) {
    let pending_nodes = &Mutex::new(BTreeSet::new());
    let mut next_change_number = 0;
    let mut nodes_to_notify = || {
        let view = sync.membership.view();
        let changed_vaults = record_new_changes(sync, &mut next_change_number);
        let mut pending_nodes = pending_nodes.lock();
        if !changed_vaults.is_empty() {
            pending_nodes.extend(inventory_keepers(&view, &changed_vaults));
        }
        pending_nodes.retain(|node| !view.is_gone(node));
        pending_nodes.iter().copied().filter(|node| view.is_up(node)).collect()
    };
    let start_notification = |node| notify_after_delay(sync, node, pending_nodes).boxed();
    // Call `nodes_to_notify` whenever the store changes, and `start_notification` for each node that it returns.
    for_each_due(&sync.inventory.local_shards.changed, &mut nodes_to_notify, &start_notification).await;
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

/// Reads the store's changes from `next_change_number` on, and advances that number. Records the losses and the gains,
/// and returns the changed vaults.
fn record_new_changes(sync: &InventorySync, next_change_number: &mut u64) -> BTreeSet<VaultTag> {
    let local_shards = &sync.inventory.local_shards;
    let now = Instant::now();
    let first_number = *next_change_number;
    let changes = sync.store.with_table(|table| {
        let change_log = table.changes();
        *next_change_number = change_log.next();
        change_log.since(first_number).map(|changes| Vec::from_iter(changes.copied()))
    });
    let Some(changes) = changes else {
        return assume_all_vaults_changed(sync, next_change_number.checked_sub(1), now);
    };

    let mut changed_vaults = BTreeSet::new();
    let mut last_loss_numbers = BTreeMap::new();
    for (change, number) in changes.iter().zip(first_number..) {
        // Log records of an old format name no vault, so it may have to be looked up.
        let vault = local_shards.vault_of(&change.stripe, change.vault);
        changed_vaults.insert(vault);
        if change.is_loss {
            last_loss_numbers.insert(vault, number);
        }
    }
    let gains = changes.iter().filter(|change| !change.is_loss);
    local_shards.add_listing_candidates(gains.map(|change| change.stripe));
    for (vault, number) in last_loss_numbers {
        local_shards.record_loss(vault, number, now);
    }
    changed_vaults
}

/// Handles changes that the store no longer remembers: any stripe may have gained a shard, and every vault may have
/// lost one in the last change. Returns all vaults.
fn assume_all_vaults_changed(
    sync: &InventorySync,
    last_change_number: Option<u64>,
    now: Instant,
) -> BTreeSet<VaultTag> {
    let local_shards = &sync.inventory.local_shards;
    let view = sync.membership.view();
    let all_vaults: BTreeSet<_> = view.table.vaults().map(|cert| VaultTag::from(&cert.vault())).collect();
    local_shards.make_all_listing_candidates();
    if let Some(number) = last_change_number {
        for vault in &all_vaults {
            local_shards.record_loss(*vault, number, now);
        }
    }
    all_vaults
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
