//! Keeps several holders from rebuilding the same large shard.
//!
//! Any holder of a stripe with large shards may repair it, so that the fastest link does the work. Before it fetches,
//! a node asks the shard's new holder, the *target*, to reserve the shard for it. The target lets one node go ahead. A
//! second node *yields*, and turns to other stripes. When it comes back to this one, it starts too if it expects to be
//! much faster, or if it has waited for too long. If it finishes sooner, it has *overtaken* the first. The rules are in
//! `policy::sharing`.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::id::NodeId;
use potluck_proto::stripe::SignedHeader;
use potluck_proto::wire::{self, reply, request};
use tokio::sync::{AcquireError, SemaphorePermit};
use tokio::time::{Instant, sleep};

use super::{StripeRepair, delivers_intact};
use crate::metrics::label::AuditResult;
use crate::repair::challenge::{CALL_TIMEOUT, challenge_with_header};
use crate::repair::policy::sharing::{self, IfReserved, RebuildOffer, SharedRepair};

/// How often a node asks whether another one is done with a shard.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Which node is to rebuild a shard.
enum Turn {
    /// This node may go ahead.
    Ours,
    /// Another holder is rebuilding the shard.
    Theirs,
    /// Another holder has done it, and the target has proved that.
    Done,
}

/// A missing shard, and the node that is to receive it.
#[derive(Clone, Copy)]
pub(super) struct ShardTarget {
    index: usize,
    pub(super) target: NodeId,
}

/// How the wait for this node's turn has ended.
pub(super) struct AwaitedTurn<'a> {
    /// How many shards other holders have rebuilt meanwhile.
    pub(super) rebuilt_by_others: usize,
    pub(super) result: TurnResult<'a>,
}

/// Whether this node is to rebuild anything.
pub(super) enum TurnResult<'a> {
    Granted(RepairPermits<'a>),
    /// No shard is left for this node.
    NothingLeft,
    /// Another holder has the reservation, and this node does not wait for it.
    Yielded,
}

/// What a repair holds once its turn has come. The permits are guards that free their slots when dropped, so they need
/// not be unwrapped.
pub(super) struct RepairPermits<'a> {
    /// For holding the stripe's shards in memory.
    pub(super) memory: Result<SemaphorePermit<'a>, AcquireError>,
    /// For fetching them.
    pub(super) fetch: Result<SemaphorePermit<'a>, AcquireError>,
    /// The shard for which this node has got its turn.
    pub(super) reserved_shard: ShardTarget,
}

impl StripeRepair<'_> {
    /// Waits until it is this node's turn to rebuild the first of `missing_shards`, each given as its index
    /// and its possible targets.
    ///
    /// While it waits, two kinds of shard are removed from `missing_shards`: those that no node would take, and those
    /// that other holders have rebuilt. The nodes that have received the latter are added to `changed_nodes`.
    pub(super) async fn await_turn(
        &self,
        header: &SignedHeader,
        missing_shards: &mut Vec<(usize, Vec<NodeId>)>,
        changed_nodes: &mut BTreeSet<NodeId>,
    ) -> AwaitedTurn<'_> {
        let mut rebuilt_by_others = 0;
        let mut waiting_since = None;
        loop {
            let memory = self.memory_slots.acquire_many(self.slots_needed(header)).await;
            let fetch = self.fetch_slots.acquire_many(self.slots_needed(header)).await;
            // Targets may have refused shards of other stripes meanwhile, so choose again. That removes the shards
            // which are left without a target.
            let is_slow = |node: &NodeId| self.slow_nodes.contains(node);
            self.batch.placement(&self.repair.repair_context(), &header.id()).choose_targets(missing_shards, is_slow);
            let Some((index, targets)) = missing_shards.first() else {
                return AwaitedTurn { rebuilt_by_others, result: TurnResult::NothingLeft };
            };
            let target = targets[0];
            let shard = ShardTarget { index: *index, target };
            let pause = match self.whose_turn(header, shard, self.if_reserved, waiting_since).await {
                Turn::Ours => {
                    let result = TurnResult::Granted(RepairPermits { memory, fetch, reserved_shard: shard });
                    return AwaitedTurn { rebuilt_by_others, result };
                }
                Turn::Theirs if self.if_reserved == IfReserved::Yield => {
                    return AwaitedTurn { rebuilt_by_others, result: TurnResult::Yielded };
                }
                Turn::Theirs => POLL_INTERVAL,
                Turn::Done => {
                    changed_nodes.insert(target);
                    missing_shards.remove(0);
                    for (_, targets) in missing_shards.iter_mut() {
                        targets.retain(|node| *node != target);
                    }
                    rebuilt_by_others += 1;
                    if missing_shards.is_empty() {
                        return AwaitedTurn { rebuilt_by_others, result: TurnResult::NothingLeft };
                    }
                    // That holder is probably placing the other shards now. Give it time for that, and restart the
                    // waiting time.
                    waiting_since = None;
                    self.repair.links.lock().repair_time(header.shard_len)
                }
            };
            // Let other stripes use the permits during the pause.
            drop((memory, fetch));
            self.end_fetching();
            waiting_since.get_or_insert_with(Instant::now);
            sleep(pause).await;
        }
    }

    /// Returns whether all holders of this stripe compete for its repair.
    pub(super) fn is_shared_repair(&self, header: &SignedHeader) -> bool {
        sharing::is_large(header.shard_len)
    }

    /// Returns once a faster holder has brought a shard to its target, so that a slow link is free for other work. It
    /// polls the target by repeating the request for a reservation.
    pub(super) async fn wait_until_overtaken(&self, header: &SignedHeader, shard: ShardTarget) {
        loop {
            sleep(5 * POLL_INTERVAL).await;
            if matches!(self.whose_turn(header, shard, IfReserved::Yield, None).await, Turn::Done) {
                return;
            }
        }
    }

    /// Asks the target whose turn it is. `waiting_since` is when this node began to wait for another holder. If the
    /// answer is unclear or the wait too long, the turn is this node's, so a false answer can delay a repair but not
    /// prevent it.
    async fn whose_turn(
        &self,
        header: &SignedHeader,
        ShardTarget { index, target }: ShardTarget,
        if_reserved: IfReserved,
        waiting_since: Option<Instant>,
    ) -> Turn {
        let me = self.view.me;
        let census = self.batch.stripes.get(&header.id());
        // Small shards need no reservation.
        let Some(shared) = census.and_then(|census| SharedRepair::of(census, me)) else { return Turn::Ours };
        let estimate = self.repair.links.lock().expected_time(&shared, Instant::now());
        let offer = RebuildOffer { node: me, estimate, if_reserved };
        let Some(reply) = self.reserve_at_target(header, index, target, offer).await else { return Turn::Ours };
        let was_being_rebuilt = waiting_since.is_some();
        let claims_shard = reply.is_held;
        if claims_shard && self.is_proved(header, index, target, was_being_rebuilt).await {
            return Turn::Done;
        }
        let is_overdue =
            waiting_since.is_some_and(|since| since.elapsed() >= 2 * sharing::overtake_threshold(estimate));
        if is_overdue {
            // An honest target would have let this node overtake long ago. Marking it slow makes repair prefer other
            // targets, and stop asking it for reservations.
            self.slow_nodes.add(target);
        }
        let is_reserved_by_other = reply.is_awaited;
        if is_reserved_by_other && !is_overdue { Turn::Theirs } else { Turn::Ours }
    }

    /// Asks the target to reserve the shard for this node. Returns `None` if the target is slow or does not answer.
    async fn reserve_at_target(
        &self,
        header: &SignedHeader,
        index: usize,
        target: NodeId,
        offer: RebuildOffer,
    ) -> Option<wire::RebuildingReply> {
        let repair = self.repair;
        let stripe = header.id();
        if self.slow_nodes.contains(&target) {
            return None;
        }
        if target == self.view.me {
            return Some(repair.assign_rebuild((stripe, index), offer));
        }
        let call = request::Kind::Rebuilding(wire::Rebuilding {
            stripe: Bytes::copy_from_slice(stripe.as_bytes()),
            index: index as u32,
            takes_ms: u32::try_from(offer.estimate.as_millis()).unwrap_or(u32::MAX),
            yields: offer.if_reserved == IfReserved::Yield,
        });
        let answer = repair.ctx.endpoint.call(&self.view.peer(&target)?, call, Vec::new(), CALL_TIMEOUT).await;
        let (reply::Kind::Rebuilding(reply), _) =
            answer.inspect_err(|error| self.slow_nodes.add_if_unresponsive(target, error)).ok()?
        else {
            return None;
        };
        Some(reply)
    }

    /// Returns whether the target proves that it has the shard, normally by passing an audit (a challenge).
    ///
    /// A node that has failed an audit of this stripe could pass the next one by luck. So it must send the whole shard,
    /// which is worth the traffic only if another holder was rebuilding it.
    async fn is_proved(&self, header: &SignedHeader, index: usize, target: NodeId, was_being_rebuilt: bool) -> bool {
        let repair = self.repair;
        let view = self.view;
        let stripe = header.id();
        let has_no_failed_audit = repair.failed_audits.of(&stripe).iter().all(|(node, _)| *node != target);
        // This node does not challenge itself. It believes its own store, unless that has failed an audit.
        if target == view.me {
            return has_no_failed_audit;
        }
        let passes_challenge =
            async || challenge_with_header(repair, view, header, target, index).await == AuditResult::Passed;
        if has_no_failed_audit {
            return passes_challenge().await;
        }
        was_being_rebuilt && passes_challenge().await && delivers_intact(repair, view, stripe, target, index).await
    }
}
