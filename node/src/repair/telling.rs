//! What a node tells the others of its own accord: that shards are lost, and that others hold them than before.
//!
//! Nobody relies on it: who is not told learns it when he asks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::wire::{self, request};

use super::holdings::{ASK_DEADLINE, ASKED_AT_ONCE, Holdings, likely};
use super::inventory::Inventory;
use crate::core::Core;
use crate::membership::View;

/// Tells those who hold stripes, or should, which nodes hold other shards of them than before: what they remember is not true any more,
/// nor is what this node does.
pub(super) async fn moved(
    core: &Core,
    inventory: &mut Inventory,
    view: &View,
    holdings: &BTreeMap<StripeId, Holdings>,
    changes: BTreeMap<StripeId, BTreeSet<NodeId>>,
) {
    let mut news: BTreeMap<NodeId, Vec<wire::Moved>> = BTreeMap::new();
    for (stripe, changed) in changes {
        let Some(holding) = holdings.get(&stripe).filter(|_| !changed.is_empty()) else { continue };
        let changed_on_wire = changed.iter().map(|node| Bytes::copy_from_slice(node.as_bytes())).collect();
        let told = wire::Moved { stripe: Bytes::copy_from_slice(stripe.as_bytes()), nodes: changed_on_wire };
        inventory.doubt(stripe, changed);
        let homes = view.ring.walk_stripe(&stripe, holding.scheme).take(holding.scheme.n());
        let nodes: BTreeSet<NodeId> = homes.into_iter().chain(holding.live.keys().copied()).collect();
        for node in nodes.into_iter().filter(|node| *node != view.me && view.is_up(node)) {
            news.entry(node).or_default().push(told.clone());
        }
    }
    tell(core, view, news.into_iter().map(|(node, moved)| (node, wire::Alert { stripe: Bytes::new(), moved }))).await;
}

/// This node lost the shards that it had in use of these stripes: those who hold others must look.
pub(super) async fn lost(core: &Core, inventory: &Inventory, stripes: &[StripeId]) {
    let view = core.membership.view();
    let holders = |stripe: &StripeId| -> BTreeSet<NodeId> {
        let trash = core.store.held(stripe).first().map(|held| held.scheme);
        let Some(scheme) = trash.or_else(|| inventory.scheme(stripe)) else { return view.others_up().collect() };
        let known = inventory.there(stripe).map(|(_, node)| node);
        known.chain(likely(&view, stripe, scheme)).filter(|node| *node != view.me && view.is_up(node)).collect()
    };
    let alert =
        |stripe: &StripeId| wire::Alert { stripe: Bytes::copy_from_slice(stripe.as_bytes()), moved: Vec::new() };
    let alerts: Vec<(NodeId, wire::Alert)> =
        stripes.iter().flat_map(|stripe| holders(stripe).into_iter().map(|node| (node, alert(stripe)))).collect();
    tell(core, &view, alerts.into_iter()).await;
}

/// Alerts nodes, a few at a time. Who does not hear it learns of it when it asks, and is told nothing more now: each alert would take as long.
async fn tell(core: &Core, view: &View, alerts: impl Iterator<Item = (NodeId, wire::Alert)>) {
    let silent = &Mutex::new(BTreeSet::new());
    let silent = || silent.lock().unwrap_or_else(PoisonError::into_inner);
    let calls = alerts.map(|(node, alert)| async move {
        let Some(peer) = view.peer(&node).filter(|_| !silent().contains(&node)) else { return };
        let alert = request::Kind::Alert(alert);
        if let Err(error) = core.endpoint.call(&peer, alert, Vec::new(), ASK_DEADLINE).await {
            tracing::debug!(%error, "an alert was not heard");
            silent().insert(node);
        }
    });
    stream::iter(calls).buffer_unordered(ASKED_AT_ONCE).collect::<Vec<()>>().await;
}
