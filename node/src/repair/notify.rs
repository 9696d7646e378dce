//! Sends `Alert` calls, which inform a stripe's other holders that shards were lost or have moved.
//!
//! An alert has two optional fields. `stripe` names a stripe that lacks a shard, and is empty otherwise. `moved` lists
//! the nodes that have gained or dropped shards.
//!
//! The *ledger* is what this node's repair task remembers of each stripe's holders. Nothing depends on delivery: a peer
//! that misses an alert finds the change when it next asks the holders.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::sync::Mutex;
use potluck_proto::wire::{self, request};

use super::Repair;
use super::policy::census::NodesByStripe;
use super::policy::ledger::RepairLedger;
use super::policy::moves::AssessedBatch;
use super::poll::{CENSUS_TIMEOUT, MAX_CONCURRENT_CALLS};
use crate::membership::View;

/// Reports `changes`, the nodes that have gained or dropped shards of each stripe, to the ledger and to the stripe's
/// holders and homes. `batch` is needed only to find those recipients.
pub(super) async fn announce_moves(
    repair: &Repair,
    ledger: &mut RepairLedger,
    batch: &AssessedBatch,
    changes: NodesByStripe,
) {
    let changes = Vec::from_iter(changes.into_iter().map(|(stripe, changed_nodes)| (batch, stripe, changed_nodes)));
    announce_moves_of_batches(repair, ledger, changes).await;
}

/// Like `announce_moves`, but each stripe comes with its own batch.
pub(super) async fn announce_moves_of_batches(
    repair: &Repair,
    ledger: &mut RepairLedger,
    changes: Vec<(&AssessedBatch, StripeId, BTreeSet<NodeId>)>,
) {
    let context = repair.repair_context();
    let mut moves_by_node = BTreeMap::<NodeId, Vec<wire::Moved>>::new();
    for (batch, stripe, changed_nodes) in changes.into_iter().filter(|(.., changed_nodes)| !changed_nodes.is_empty()) {
        let nodes = changed_nodes.iter().map(|node| Bytes::copy_from_slice(node.as_bytes())).collect();
        let moved = wire::Moved { stripe: Bytes::copy_from_slice(stripe.as_bytes()), nodes };
        ledger.locations.mark_for_recheck(stripe, changed_nodes);
        for node in batch.placement(&context, &stripe).nodes_to_notify() {
            moves_by_node.entry(node).or_default().push(moved.clone());
        }
    }
    let alerts = moves_by_node.into_iter().map(|(node, moved)| (node, wire::Alert { stripe: Bytes::new(), moved }));
    send_alerts(repair, &context.view, alerts).await;
}

/// Informs the other holders that this node has no shard of these stripes any more, except perhaps in its trash.
pub(super) async fn announce_losses(repair: &Repair, ledger: &RepairLedger, stripes: &[StripeId]) {
    let context = repair.repair_context();
    let mut alerts = Vec::new();
    for stripe in stripes {
        let alert = wire::Alert { stripe: Bytes::copy_from_slice(stripe.as_bytes()), moved: Vec::new() };
        let scheme = repair.store.shards_of(stripe).first().map(|held| held.scheme);
        alerts.extend(ledger.nodes_to_alert(&context, stripe, scheme).into_iter().map(|node| (node, alert.clone())));
    }
    send_alerts(repair, &context.view, alerts.into_iter()).await;
}

/// Informs the other `holders` that this node has rebuilt its damaged shard. The stripe had fewer than k intact shards,
/// and may now have enough for ordinary repair.
pub(super) async fn announce_rebuild(repair: &Repair, view: &View, stripe: StripeId, holders: BTreeSet<NodeId>) {
    let stripe = Bytes::copy_from_slice(stripe.as_bytes());
    let moved = wire::Moved { stripe: stripe.clone(), nodes: vec![Bytes::copy_from_slice(view.me.as_bytes())] };
    // Both parts are set: this node has gained a shard, and the stripe still lacks others.
    let alert = wire::Alert { stripe, moved: vec![moved] };
    send_alerts(repair, view, holders.into_iter().map(|node| (node, alert.clone()))).await;
}

/// Alerts nodes, a few at a time. After one failure a node is skipped, since each further alert would time out too.
async fn send_alerts(repair: &Repair, view: &View, alerts: impl Iterator<Item = (NodeId, wire::Alert)>) {
    let failed_nodes = &Mutex::new(BTreeSet::new());
    let calls = alerts.map(|(node, alert)| async move {
        if failed_nodes.lock().contains(&node) {
            return;
        }
        let Some(peer) = view.peer(&node) else { return };
        let alert = request::Kind::Alert(alert);
        if let Err(error) = repair.ctx.endpoint.call(&peer, alert, Vec::new(), CENSUS_TIMEOUT).await {
            tracing::debug!(%error, "an alert was not delivered");
            failed_nodes.lock().insert(node);
        }
    });
    stream::iter(calls).buffer_unordered(MAX_CONCURRENT_CALLS).collect::<Vec<()>>().await;
}
