//! Empties a node that is leaving the cluster. The repair task calls this instead of rebalancing, for each batch of
//! stripes whose holders it has just asked (an *assessment*).
//!
//! Each shard goes to its home. If that is down, full or distrusted, it goes to the next node without a shard of the
//! stripe, so that one full disk cannot block the departure. If a stripe has more shards than nodes remain, the shard
//! is dropped, provided that the stripe keeps a spare one. If too few nodes remain even to read the stripe, and its
//! owner has left too and so cannot rewrite it with a smaller scheme, some node takes a second shard. `policy::moves`
//! chooses among these cases, and this file carries them out.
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
            let synced =
                exchange::exchange_with(&repair.membership, &repair.swim, &repair.ctx.endpoint, node, None).await;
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
    let mut synced = SyncedPeers::default();
    let mut changes = NodesByStripe::new();
    // The departure can be cancelled at any moment.
    for &stripe in batch.stripes.keys().take_while(|_| repair.own_record.is_leaving()) {
        let mut handover = StripeHandover {
            repair,
            view: &batch.view,
            stripe,
            synced: &mut synced,
            takers: BTreeSet::new(),
            changed_nodes: BTreeSet::new(),
        };
        for (index, handoff) in batch.placement(&repair.repair_context(), &stripe).departure_handoffs() {
            match handoff {
                Handoff::Drop { keeper, is_home } => {
                    if is_home || handover.synced.stays(repair, keeper).await {
                        handover.leave_to_keeper(index, keeper).await;
                    }
                }
                Handoff::DropWithoutReplacement(holders) => handover.trash_if_holders_prove(index, holders).await,
                Handoff::Send(targets) => handover.send(index, targets).await,
                Handoff::DropAfterVettedCopy { keeper, takers } => handover.copy_and_trash(index, keeper, takers).await,
            }
        }
        changes.insert(stripe, &handover.changed_nodes | &handover.takers);
    }
    changes
}

/// The handover of this node's shards of one stripe.
struct StripeHandover<'a> {
    repair: &'a Arc<Repair>,
    view: &'a View,
    stripe: StripeId,
    synced: &'a mut SyncedPeers,
    /// The nodes that have taken a shard. Each gets only one.
    takers: BTreeSet<NodeId>,
    /// The other nodes whose shards the next assessment must ask for again.
    changed_nodes: BTreeSet<NodeId>,
}

impl StripeHandover<'_> {
    /// Trashes a shard once `keeper` has proved its own copy.
    async fn leave_to_keeper(&mut self, index: usize, keeper: NodeId) {
        if self.repair.own_record.is_leaving()
            && rebuild::trash_after_proof(self.repair, self.view, self.stripe, index, keeper).await
        {
            self.changed_nodes.extend([self.view.me, keeper]);
        }
    }

    /// Sends a shard to one of `targets`. The local copy stays until the next assessment, because another leaving node
    /// may choose the same taker.
    async fn send(&mut self, index: usize, targets: Vec<NodeId>) {
        let taker = self.find_taker(index, targets).await;
        if taker.is_none() && is_vault_deleted_elsewhere(self.repair, self.view, &self.stripe) {
            self.trash(index).await;
        }
    }

    /// Sends a shard to one of `targets` although `keeper` has it, because `keeper` is too new a member to be trusted
    /// with the only copy. Then trashes the local copy.
    ///
    /// That cannot wait for the next assessment. The taker may trust `keeper` already, and would drop its copy as
    /// redundant. This node would then send the shard again and again.
    async fn copy_and_trash(&mut self, index: usize, keeper: NodeId, targets: Vec<NodeId>) {
        if let Some(taker) = self.find_taker(index, targets).await {
            self.trash_if_holders_prove(index, vec![(taker, index), (keeper, index)]).await;
        }
    }

    /// Offers a shard to those `targets` that have not taken another one. Returns the node that takes it.
    async fn find_taker(&mut self, index: usize, mut targets: Vec<NodeId>) -> Option<NodeId> {
        targets.retain(|node| !self.takers.contains(node));
        let taker = offer(self.repair, self.view, self.stripe, index, targets).await?;
        self.takers.insert(taker);
        Some(taker)
    }

    /// Trashes a shard if all these `holders` stay on the ring, and each proves the shard with the given index.
    async fn trash_if_holders_prove(&mut self, index: usize, holders: Vec<(NodeId, usize)>) {
        for (node, held_index) in holders {
            let is_proved = self.synced.stays(self.repair, node).await
                && proves_reliably(self.repair, self.view, self.stripe, node, held_index).await;
            if !is_proved {
                return;
            }
        }
        self.trash(index).await;
    }

    /// Trashes a local shard, unless the departure was cancelled.
    async fn trash(&mut self, index: usize) {
        if self.repair.own_record.is_leaving() && rebuild::trash(self.repair, self.stripe, index).await {
            self.changed_nodes.insert(self.view.me);
        }
    }
}

/// Returns whether the stripe's whole vault awaits deletion here, and another node has already deleted it.
///
/// Such a shard is dropped if no node takes it, because that other node may be the only target. A node that joined
/// later, or was often off, would otherwise have to keep the vault for up to 90 days more before it could leave.
fn is_vault_deleted_elsewhere(repair: &Repair, view: &View, stripe: &StripeId) -> bool {
    let held = repair.store.shards_of(stripe);
    repair.vaults.endings.is_ending(&held)
        && held.first().is_some_and(|held| repair.refusals.is_deleted_elsewhere(held.vault, view.ring.nodes()))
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
        match rebuild::send_local_shard(repair, view, stripe, index, target).await {
            SendResult::Stored => return Some(target),
            // It may have the shard although its answer was lost.
            SendResult::NoAnswer => repair.alerts.add_move(stripe, [target].into()),
            SendResult::Refused => {}
        }
    }
    None
}

/// Marks a leaving node as having left, once it is empty.
pub(super) async fn finish(repair: &Arc<Repair>) {
    if !repair.own_record.is_leaving() || repair.store.usage().shards > 0 {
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
    match repair.blocking(move |repair| repair.own_record.renew(Renewal::Left)).await.flatten() {
        // The departure was cancelled meanwhile.
        Ok(()) if !repair.own_record.is_leaving() => {}
        Ok(()) => {
            tracing::info!("this node holds nothing any more and has left the cluster: it may be switched off")
        }
        Err(error) => tracing::error!(%error, "leaving cannot be written to disk"),
    }
}
