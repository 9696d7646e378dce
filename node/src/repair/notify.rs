//! Tells peers that shards were lost or have moved.
//!
//! Nothing depends on delivery: a peer that misses a notice finds out when it next asks.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::sync::Mutex;
use potluck_proto::wire::{self, request};

use super::Repair;
use super::poll::{ASK_DEADLINE, ASKED_AT_ONCE};
use crate::membership::View;
use crate::policy::census::NodesByStripe;
use crate::policy::ledger::Ledger;
use crate::policy::moves::Assessed;

/// Tells the ledger, and each stripe's holders and homes, which nodes hold other shards than before.
pub(super) async fn moved(repair: &Repair, ledger: &mut Ledger, found: &Assessed, changes: NodesByStripe) {
    let changes = Vec::from_iter(changes.into_iter().map(|(stripe, changed)| (found, stripe, changed)));
    moved_after_looks(repair, ledger, changes).await;
}

/// The same for stripes that each come with their own look.
pub(super) async fn moved_after_looks(
    repair: &Repair,
    ledger: &mut Ledger,
    changes: Vec<(&Assessed, StripeId, BTreeSet<NodeId>)>,
) {
    let at = repair.situation();
    let mut news = BTreeMap::<NodeId, Vec<wire::Moved>>::new();
    for (found, stripe, changed) in changes.into_iter().filter(|(.., changed)| !changed.is_empty()) {
        let nodes = changed.iter().map(|node| Bytes::copy_from_slice(node.as_bytes())).collect();
        let told = wire::Moved { stripe: Bytes::copy_from_slice(stripe.as_bytes()), nodes };
        ledger.locations.doubt(stripe, changed);
        for node in found.placement(&at, &stripe).audience() {
            news.entry(node).or_default().push(told.clone());
        }
    }
    tell(repair, &at.view, news.into_iter().map(|(node, moved)| (node, wire::Alert { stripe: Bytes::new(), moved })))
        .await;
}

/// Tells the other holders that this node has lost its live shards of these stripes.
pub(super) async fn lost(repair: &Repair, ledger: &Ledger, stripes: &[StripeId]) {
    let at = repair.situation();
    let mut alerts = Vec::new();
    for stripe in stripes {
        let alert = wire::Alert { stripe: Bytes::copy_from_slice(stripe.as_bytes()), moved: Vec::new() };
        let scheme = repair.store.held(stripe).first().map(|held| held.scheme);
        alerts.extend(ledger.to_alert(&at, stripe, scheme).into_iter().map(|node| (node, alert.clone())));
    }
    tell(repair, &at.view, alerts.into_iter()).await;
}

/// Tells the other `holders` that this node has rebuilt its damaged shard, so that they can now repair the stripe.
pub(super) async fn rebuilt_here(repair: &Repair, view: &View, stripe: StripeId, holders: BTreeSet<NodeId>) {
    let stripe = Bytes::copy_from_slice(stripe.as_bytes());
    let moved = wire::Moved { stripe: stripe.clone(), nodes: vec![Bytes::copy_from_slice(view.me.as_bytes())] };
    let alert = wire::Alert { stripe, moved: vec![moved] };
    tell(repair, view, holders.into_iter().map(|node| (node, alert.clone()))).await;
}

/// Alerts nodes, a few at a time. After one failure a node is skipped, since each further alert would time out too.
async fn tell(repair: &Repair, view: &View, alerts: impl Iterator<Item = (NodeId, wire::Alert)>) {
    let silent = &Mutex::new(BTreeSet::new());
    let calls = alerts.map(|(node, alert)| async move {
        let Some(peer) = view.peer(&node).filter(|_| !silent.lock().contains(&node)) else { return };
        let alert = request::Kind::Alert(alert);
        if let Err(error) = repair.ctx.endpoint.call(&peer, alert, Vec::new(), ASK_DEADLINE).await {
            tracing::debug!(%error, "an alert was not delivered");
            silent.lock().insert(node);
        }
    });
    stream::iter(calls).buffer_unordered(ASKED_AT_ONCE).collect::<Vec<()>>().await;
}
