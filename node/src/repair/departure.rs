//! Empties a node that is leaving the cluster. The repair task calls this instead of rebalancing, for each batch of
//! stripes whose holders it has just asked (an *assessment*).
//!
//! Each shard goes to its home. If that is down, full or distrusted, it goes to the next node without a shard of the
//! stripe, so that one full disk cannot block the departure. If a stripe has more shards than nodes remain, the shard
//! is dropped, provided that the stripe keeps a spare one. If too few nodes remain even to read the stripe, and its
//! owner cannot recode it because they have left too, some node takes a second shard.
//!
//! A *keeper* is a node that already has a copy of the shard, and a *taker* is one that is sent a copy. A keeper that
//! reports itself as the shard's home will keep it. Any other might be leaving too, and hand its copy back. So the two
//! exchange their member tables before this node relies on that copy.

use std::collections::BTreeSet;
use std::sync::Arc;

use potluck_proto::id::{NodeId, StripeId};

use super::Repair;
use super::challenge::proves_reliably;
use super::policy::census::NodesByStripe;
use super::policy::moves::{AssessedBatch, Handoff, MAX_OFFERS};
use super::rebuild::{self, SendResult};
use crate::context::Subsystem;
use crate::membership::own_record::Renewal;
use crate::membership::{View, exchange};

/// The peers with which member tables were exchanged, so that each side knows whether the other is leaving.
#[derive(Debug, Default)]
struct SyncedPeers(BTreeSet<NodeId>);

impl SyncedPeers {
    /// Returns whether `node` stays on the ring. Exchanges member tables with it first, once; returns false if that
    /// fails.
    async fn stays(&mut self, repair: &Repair, node: NodeId) -> bool {
        if !self.0.contains(&node) {
            let synced = exchange::with_node(&repair.membership, &repair.swim, &repair.ctx.endpoint, node, None).await;
            if let Err(error) = synced {
                tracing::debug!(node = %node.short(), %error, "cannot tell a peer that this node is leaving");
                return false;
            }
            self.0.insert(node);
        }
        repair.membership.view().ring.nodes().contains(&node)
    }
}

/// Gives this node's shards of the stripes to others. Returns the nodes whose holdings changed.
pub(super) async fn hand_over_all(repair: &Arc<Repair>, batch: &AssessedBatch) -> NodesByStripe {
    let view = &batch.view;
    let mut synced = SyncedPeers::default();
    let mut moved = NodesByStripe::new();
    // The departure can be cancelled at any moment.
    for &stripe in batch.stripes.keys().take_while(|_| repair.record.is_leaving()) {
        let changed = moved.entry(stripe).or_default();
        let mut taken = BTreeSet::new();
        for (index, handoff) in batch.placement(&repair.situation(), &stripe).departure() {
            match handoff {
                Handoff::Drop { keeper, is_home } => {
                    let keeps = is_home || synced.stays(repair, keeper).await;
                    if keeps
                        && repair.record.is_leaving()
                        && rebuild::hand_over(repair, view, stripe, index, keeper).await
                    {
                        changed.extend([view.me, keeper]);
                    }
                }
                Handoff::Forgo(holders) => {
                    if drop_if_covered(repair, view, &mut synced, (stripe, index), holders).await {
                        changed.insert(view.me);
                    }
                }
                Handoff::Send(mut targets) => {
                    targets.retain(|node| !taken.contains(node));
                    // Another leaving node may choose the same taker, so only the next assessment can drop the shard.
                    let taker = offer(repair, view, stripe, index, targets).await;
                    taken.extend(taker);
                    if taker.is_none()
                        && is_unwanted(repair, view, &stripe)
                        && repair.record.is_leaving()
                        && rebuild::trash(repair, stripe, index).await
                    {
                        changed.insert(view.me);
                    }
                }
                Handoff::Cover { keeper, mut takers } => {
                    takers.retain(|node| !taken.contains(node));
                    let Some(taker) = offer(repair, view, stripe, index, takers).await else { continue };
                    taken.insert(taker);
                    // Drop the local copy now. The taker may already regard the new keeper as trustworthy (vetted), and
                    // would then drop its own copy before the next assessment.
                    let holders = vec![(taker, index), (keeper, index)];
                    if drop_if_covered(repair, view, &mut synced, (stripe, index), holders).await {
                        changed.insert(view.me);
                    }
                }
            }
        }
        changed.extend(taken);
    }
    moved
}

/// Returns whether the stripe's vault has ended and awaits deletion here, and another node has already deleted it.
///
/// Such a shard is dropped if no node takes it, because that other node may be the only target. A node that joined
/// later, or was often off, would otherwise have to keep the vault for up to 90 days more before it could leave.
fn is_unwanted(repair: &Repair, view: &View, stripe: &StripeId) -> bool {
    let held = repair.store.shards_of(stripe);
    repair.vaults.endings.is_ending(&held)
        && held.first().is_some_and(|held| repair.refusals.is_deleted_elsewhere(held.vault, view.ring.nodes()))
}

/// Trashes a shard if all these `holders` stay on the ring and prove their own shards. Returns whether it did.
async fn drop_if_covered(
    repair: &Arc<Repair>,
    view: &View,
    synced: &mut SyncedPeers,
    (stripe, index): (StripeId, usize),
    holders: Vec<(NodeId, usize)>,
) -> bool {
    for (node, held) in holders {
        if !(synced.stays(repair, node).await && proves_reliably(repair, view, stripe, node, held).await) {
            return false;
        }
    }
    repair.record.is_leaving() && rebuild::trash(repair, stripe, index).await
}

/// Sends a shard to the first of `targets` that takes it, and returns that node.
pub(super) async fn offer(
    repair: &Arc<Repair>,
    view: &View,
    stripe: StripeId,
    index: usize,
    targets: Vec<NodeId>,
) -> Option<NodeId> {
    for target in targets.into_iter().take(MAX_OFFERS) {
        match rebuild::send(repair, view, stripe, index, target).await {
            SendResult::Taken => return Some(target),
            // It may have the shard although its answer was lost.
            SendResult::NoAnswer => repair.alerts.add_move(stripe, [target].into()),
            SendResult::Refused => {}
        }
    }
    None
}

/// Marks a leaving node as having left, once it is empty.
pub(super) async fn finish(repair: &Arc<Repair>) {
    if !repair.record.is_leaving() || repair.store.usage().shards > 0 {
        return;
    }
    let view = repair.membership.view();
    if view.table.record(&view.me).is_some_and(|record| record.left) {
        return;
    }
    // No other node accepts a damaged shard, so it cannot be handed on.
    if super::damaged::is_any_needed(repair).await {
        tracing::warn!(
            "this node cannot leave yet: its damaged shards hold what is left of some files. Bring absent nodes back, \
             or have the owner save those files and then forget and prune them"
        );
        return;
    }
    match repair.blocking(move |repair| repair.record.renew(Renewal::Left)).await.flatten() {
        // The departure was cancelled meanwhile.
        Ok(()) if !repair.record.is_leaving() => {}
        Ok(()) => {
            tracing::info!("this node holds nothing any more and has left the cluster: it may be switched off")
        }
        Err(error) => tracing::error!(%error, "leaving cannot be written to disk"),
    }
}
