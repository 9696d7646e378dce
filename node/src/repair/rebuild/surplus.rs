//! Moves a *surplus* shard, a local one that belongs on another node, in two steps: it sends the shard, and later
//! trashes the local copy.
//!
//! Rebalancing, a departure from the cluster and a reduction of the capacity all use these steps. Meanwhile the shard
//! exists twice, and one copy is *uncharged*: it does not count against its vault's quota.

use std::sync::Arc;

use potluck_proto::id::{NodeId, StripeId};

use super::placing::{ShardToPlace, place};
use super::{SlowNodes, WHOLE_SHARD};
use crate::membership::View;
use crate::repair::Repair;
use crate::repair::challenge::proves_reliably;
use crate::store::{ShardKey, StoreError, VerifyBy};
use crate::throttle::cost::shard_cost;

/// The result of sending a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SendResult {
    /// The node has it.
    Stored,
    /// The node refused it, or it cannot be read here.
    Refused,
    /// The node did not answer.
    NoAnswer,
}

/// Sends a local shard to another node.
pub(crate) async fn send_local_shard(
    repair: &Arc<Repair>,
    view: &View,
    stripe: StripeId,
    index: usize,
    to: NodeId,
) -> SendResult {
    let shared = repair.clone();
    let read = repair.ctx.executor.run(move || {
        let read = shared.vaults.live_sets.read(ShardKey { stripe, index }, WHOLE_SHARD, VerifyBy::Store)?;
        let header = shared.store.header(&stripe)?;
        Ok::<_, StoreError>((Arc::new(header), read))
    });
    let Ok(Ok((header, read))) = read.await else { return SendResult::Refused };
    repair.throttle.pace_transfer(shard_cost(read.data.len()), repair.own_record.is_leaving()).await;
    // `place` adds the target to this set if it does not answer.
    let slow = SlowNodes::default();
    let to_place = ShardToPlace { header: &header, index, shard: &read.data, tree: &read.tree, is_precaution: false };
    if !place(repair, view, &slow, to_place, to).await {
        return if slow.contains(&to) { SendResult::NoAnswer } else { SendResult::Refused };
    }
    // Of two copies, only the one that is first in the preference list counts against the vault's quota. Record now
    // that the local one is free, since repair's next pass over the stripes may be hours away.
    let first_of_both =
        view.ring.stripe_preference_list(&stripe, header.scheme).iter().find(|node| [to, view.me].contains(node));
    if first_of_both == Some(to) {
        repair.vaults.shares.uncharged.lock().add((&header.vault).into(), header.shard_len.into());
    }
    repair.ctx.metrics.rebalanced_shards.inc();
    tracing::debug!(stripe = %stripe.short(), index, to = %to.short(), "a surplus shard was sent");
    SendResult::Stored
}

/// Trashes a local shard once `home` has proved its own copy by passing several audits. Returns whether it did.
pub(crate) async fn trash_after_proof(
    repair: &Arc<Repair>,
    view: &View,
    stripe: StripeId,
    index: usize,
    home: NodeId,
) -> bool {
    let copy = repair.store.shards_of(&stripe).into_iter().find(|held| held.index == index);
    let is_trashed = proves_reliably(repair, view, stripe, home, index).await && trash(repair, stripe, index).await;
    // The copy is gone, so it no longer counts among the bytes that are exempt from the quota.
    if is_trashed && let Some(copy) = copy {
        repair.vaults.shares.uncharged.lock().remove_extra_copy(&copy);
    }
    is_trashed
}

/// Trashes a local shard that its stripe can do without. Returns whether it did.
pub(in crate::repair) async fn trash(repair: &Arc<Repair>, stripe: StripeId, index: usize) -> bool {
    let shared = repair.clone();
    let trash = move || shared.store.trash(ShardKey { stripe, index }, shared.ctx.running_ms());
    let trashed = repair.ctx.executor.run(trash).await;
    match trashed {
        Ok(Ok(())) => {
            tracing::debug!(stripe = %stripe.short(), index, "a surplus copy is trashed");
            return true;
        }
        Ok(Err(error)) => tracing::error!(%error, "a surplus copy cannot be trashed"),
        Err(error) => tracing::error!(%error, "a surplus copy cannot be trashed"),
    }
    false
}
