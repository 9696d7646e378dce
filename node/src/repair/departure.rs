//! Empties a leaving node. Each shard goes to its home. If that is away, full or excluded, it goes to the next node
//! without a shard of the stripe, so that one full disk cannot block the departure. A stripe that is wider than
//! the remaining ring does without the shard. If it cannot, and its member has gone, a node takes a second shard.
//!
//! A node that calls itself a home keeps its copy. Any other holder might be leaving too, and hand its copy back. So
//! the two sync their member tables before this node relies on it.

use std::collections::BTreeSet;
use std::sync::Arc;

use potluck_proto::id::{NodeId, StripeId};

use super::Repair;
use super::challenge::is_safe_with;
use super::rebuild::{self, Sent};
use crate::context::Subsystem;
use crate::membership::own_record::Renewal;
use crate::membership::{View, exchange};
use crate::policy::census::NodesByStripe;
use crate::policy::moves::{Assessed, Handoff, TRIES};

/// The nodes whose tables were synced, so that each side knows whether the other is leaving.
#[derive(Debug, Default)]
struct Told(BTreeSet<NodeId>);

impl Told {
    async fn tell(&mut self, repair: &Repair, node: NodeId) -> bool {
        if !self.0.contains(&node) {
            let told = exchange::with(&repair.membership, &repair.swim, &repair.ctx.endpoint, node, None).await;
            if let Err(error) = told {
                tracing::debug!(node = %node.short(), %error, "cannot tell a peer that this node is leaving");
                return false;
            }
            self.0.insert(node);
        }
        repair.membership.view().ring.nodes().contains(&node)
    }
}

/// Gives this node's shards of the stripes to others. Returns the nodes whose holdings changed.
pub(super) async fn hand_on(repair: &Arc<Repair>, found: &Assessed) -> NodesByStripe {
    let view = &found.view;
    let mut told = Told::default();
    let mut moved = NodesByStripe::new();
    // A leave can be called off at any moment.
    for &stripe in found.stripes.keys().take_while(|_| repair.record.is_leaving()) {
        let changed = moved.entry(stripe).or_default();
        let mut taken = BTreeSet::new();
        for (index, handoff) in found.placement(&repair.situation(), &stripe).departure() {
            match handoff {
                Handoff::Drop { keeper, is_home } => {
                    let keeps = is_home || told.tell(repair, keeper).await;
                    if keeps
                        && repair.record.is_leaving()
                        && rebuild::hand_over(repair, view, stripe, index, keeper).await
                    {
                        changed.extend([view.me, keeper]);
                    }
                }
                Handoff::Forgo(holders) => {
                    if forgo(repair, view, &mut told, (stripe, index), holders).await {
                        changed.insert(view.me);
                    }
                }
                Handoff::Send(mut targets) => {
                    targets.retain(|node| !taken.contains(node));
                    // Another leaving node may choose the same taker, so only the next look can drop the shard.
                    let taker = offer(repair, view, stripe, index, targets).await;
                    taken.extend(taker);
                    if taker.is_none() && is_unwanted(repair, view, &stripe) && repair.record.is_leaving() {
                        changed.extend(rebuild::trash(repair, stripe, index).await.then_some(view.me));
                    }
                }
                Handoff::Cover { keeper, mut takers } => {
                    takers.retain(|node| !taken.contains(node));
                    let Some(taker) = offer(repair, view, stripe, index, takers).await else { continue };
                    taken.insert(taker);
                    // A taker that has vetted the keeper already would drop its copy before the next look.
                    let holders = vec![(taker, index), (keeper, index)];
                    if forgo(repair, view, &mut told, (stripe, index), holders).await {
                        changed.insert(view.me);
                    }
                }
            }
        }
        changed.extend(taken);
    }
    moved
}

/// Whether the stripe's vault has ended, and another node has deleted it. That node may be the only place for a
/// shard, and one that joined later, or was often off, would keep the vault for up to 90 days more.
fn is_unwanted(repair: &Repair, view: &View, stripe: &StripeId) -> bool {
    let held = repair.store.held(stripe);
    repair.vaults.endings.is_ending(&held)
        && held.first().is_some_and(|held| repair.refusals.is_deleted_elsewhere(held.vault, view.ring.nodes()))
}

/// Trashes a shard if all these `holders` stay, and prove theirs. Returns whether it did.
async fn forgo(
    repair: &Arc<Repair>,
    view: &View,
    told: &mut Told,
    (stripe, index): (StripeId, usize),
    holders: Vec<(NodeId, usize)>,
) -> bool {
    for (node, held) in holders {
        if !(told.tell(repair, node).await && is_safe_with(repair, view, stripe, node, held).await) {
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
    for target in targets.into_iter().take(TRIES) {
        match rebuild::send(repair, view, stripe, index, target).await {
            Sent::Taken => return Some(target),
            // It may have the shard although its answer was lost.
            Sent::Unheard => repair.alerts.add_moved(stripe, [target].into()),
            Sent::Refused => {}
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
        Ok(()) if !repair.record.is_leaving() => {}
        Ok(()) => {
            tracing::info!("this node holds nothing any more and has left the cluster: it may be switched off")
        }
        Err(error) => tracing::error!(%error, "leaving cannot be written to disk"),
    }
}
