//! Stores rebuilt shards on their *targets*, the nodes that the repair plan has chosen for them.
//!
//! A shard counts as placed only after its target has passed a *challenge*, an audit that proves that it has the shard.
//! A target's refusal is remembered, so that other repairs do not send it shards in vain.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::coding::block_tree::BlockTree;
use potluck_proto::id::NodeId;
use potluck_proto::stripe::SignedHeader;
use potluck_proto::wire::{self, Code, reply, request};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use super::{RebuiltShard, SlowNodes, StripeRepair, TRANSFER_SLOTS, transfer_timeout};
use crate::membership::View;
use crate::metrics::label::AuditResult;
use crate::repair::Repair;
use crate::repair::challenge::challenge_with_header;
use crate::repair::policy::ledger::RepairOutcome;
use crate::repair::policy::refusals::RefusalReason;
use crate::store::VaultTag;
use crate::throttle::cost::shard_cost;

/// The maximum number of shards being placed on one node. With more, its first proof would queue behind them and time
/// out.
const MAX_PLACEMENTS_PER_TARGET: usize = 2;

/// How long after its start a placement gives a first measurement of the uplink. A slow node must not learn its rate
/// only when the shard has arrived, a minute later.
const FIRST_MEASUREMENT_AFTER: Duration = Duration::from_secs(2);

/// Counts a rebuilt shard in the uplink's backlog until it is dropped.
struct PendingUpload<'a> {
    repair: &'a Repair,
    bytes: u64,
}

impl<'a> PendingUpload<'a> {
    fn new(repair: &'a Repair, shard_len: u32) -> Self {
        let bytes = shard_len.into();
        repair.links.lock().uplink.pending_bytes += bytes;
        Self { repair, bytes }
    }
}

impl Drop for PendingUpload<'_> {
    fn drop(&mut self) {
        self.repair.links.lock().uplink.pending_bytes -= self.bytes;
    }
}

impl StripeRepair<'_> {
    /// Places each rebuilt shard on the first of its targets in `to_rebuild` that takes it, and adds those nodes to
    /// `changed_nodes`. `shards` and `to_rebuild` must be in the same order. `ordered_at` is the start of the repair,
    /// for the log.
    pub(super) async fn place_all(
        &self,
        header: &Arc<SignedHeader>,
        shards: Vec<RebuiltShard>,
        to_rebuild: Vec<(usize, Vec<NodeId>)>,
        is_urgent: bool,
        ordered_at: Instant,
        changed_nodes: &mut BTreeSet<NodeId>,
    ) -> RepairOutcome {
        let repair = self.repair;
        let view = self.view;
        let stripe = header.id();
        let mut outcome = RepairOutcome::Repaired;
        let mut used_targets = BTreeSet::new();
        let is_precaution = self.batch.placement(&repair.repair_context(), &stripe).is_precaution();
        'shards: for (RebuiltShard { index, bytes: shard, tree }, (_, targets)) in shards.into_iter().zip(to_rebuild) {
            let _pending = PendingUpload::new(repair, header.shard_len);
            for target in targets {
                if used_targets.contains(&target) || is_refusing(repair, header, target) {
                    continue;
                }
                // The first permit limits the placements on this target, and the second those on all targets. Both are
                // held until the target has proved the shard.
                let _target_permit = self.permits_of(target).acquire_owned().await;
                let _placement_permit = self.placement_slots.acquire_many(self.slots_to_place(header)).await;
                let to_place = ShardToPlace { header, index, shard: &shard, tree: &tree, is_precaution };
                if !self.send_paced(to_place, target, is_urgent).await {
                    continue;
                }
                // Even without a proof the target may have this shard, so it gets no other.
                used_targets.insert(target);
                changed_nodes.insert(target);
                let is_proved = target == view.me
                    || challenge_with_header(repair, view, header, target, index).await == AuditResult::Passed;
                if is_proved {
                    repair.ctx.metrics.repaired_shards.inc();
                    repair.ctx.metrics.repaired_bytes.inc_by(shard.len() as u64);
                    let took_ms = ordered_at.elapsed().as_millis() as u64;
                    let by = view.me.short();
                    let on = target.short();
                    tracing::debug!(stripe = %stripe.short(), index, %by, %on, took_ms, "a shard was rebuilt");
                    continue 'shards;
                }
            }
            // No target has both taken and proved this shard.
            outcome = RepairOutcome::Incomplete;
        }
        outcome
    }

    /// Returns how many permits of `placement_slots` a placement takes. A large shard on a slow or unmeasured uplink
    /// takes all of them, since two such shards at once would both miss their deadline.
    fn slots_to_place(&self, header: &SignedHeader) -> u32 {
        let allowed = transfer_timeout(header.shard_len as usize);
        let can_share = self.repair.links.lock().uplink.can_share(header.shard_len, allowed);
        let is_large = self.is_shared_repair(header);
        if is_large && !can_share { TRANSFER_SLOTS as u32 } else { self.slots_needed(header) }
    }

    /// Sends a shard within the rate limit for background work, and returns whether `target` has accepted it. Records
    /// how long that took, which decides how many stripes are repaired at once.
    async fn send_paced(&self, to_place: ShardToPlace<'_>, target: NodeId, is_urgent: bool) -> bool {
        let shard_len = to_place.shard.len();
        // A refused shard counts against the limit too, since it was sent.
        self.repair.throttle.pace_transfer(shard_cost(shard_len), is_urgent).await;
        let sent_at = Instant::now();
        // Only a large shard that goes to another node saturates the uplink, and so shows its rate.
        let is_large = self.is_shared_repair(to_place.header);
        let fills_uplink = is_large && target != self.view.me;
        let placing = place(self.repair, self.view, self.slow_nodes, to_place, target);
        let is_accepted = if fills_uplink { measure_uplink(self.repair, placing).await } else { placing.await };
        self.repair.links.lock().record_transfer(sent_at.elapsed(), transfer_timeout(shard_len), Instant::now());
        is_accepted
    }

    /// Returns the semaphore that limits concurrent placements on `target`.
    fn permits_of(&self, target: NodeId) -> Arc<Semaphore> {
        self.permits_by_target
            .lock()
            .entry(target)
            .or_insert_with(|| Arc::new(Semaphore::new(MAX_PLACEMENTS_PER_TARGET)))
            .clone()
    }
}

/// Awaits a placement, and returns whether it was accepted. Records what the uplink has carried meanwhile.
async fn measure_uplink(repair: &Repair, placing: impl Future<Output = bool>) -> bool {
    let began = Instant::now();
    let delivered_before = repair.ctx.endpoint.delivered();
    let record = || {
        let bytes = repair.ctx.endpoint.delivered().saturating_sub(delivered_before);
        repair.links.lock().uplink.record(bytes, began.elapsed());
    };
    let mut placing = pin!(placing);
    let is_accepted = match timeout(FIRST_MEASUREMENT_AFTER, &mut placing).await {
        Ok(is_accepted) => is_accepted,
        Err(_elapsed) => {
            record();
            placing.await
        }
    };
    if is_accepted {
        record();
    }
    is_accepted
}

/// Returns whether `target` has recently refused a shard of this size or vault.
fn is_refusing(repair: &Repair, header: &SignedHeader, target: NodeId) -> bool {
    repair.refusals.refusing_nodes(VaultTag::from(&header.vault), header.shard_len, Instant::now()).contains(&target)
}

/// A shard that is to be placed.
pub(super) struct ShardToPlace<'a> {
    pub(super) header: &'a Arc<SignedHeader>,
    pub(super) index: usize,
    pub(super) shard: &'a Bytes,
    pub(super) tree: &'a BlockTree,
    /// The shard replaces one on a node that is only down, so the target may refuse it if space is tight.
    pub(super) is_precaution: bool,
}

/// Stores a shard on `target`, which may be this node. Returns whether it is verified and on disk there.
pub(super) async fn place(
    repair: &Arc<Repair>,
    view: &View,
    slow: &SlowNodes,
    to_place: ShardToPlace<'_>,
    target: NodeId,
) -> bool {
    let ShardToPlace { header, index, shard, tree, is_precaution } = to_place;
    let record_refusal = |reason| repair.refusals.add(target, reason, &view.table, Instant::now());
    let no_space = RefusalReason::NoSpace { len: header.shard_len };
    // Live sets are numbered, and only one that is newer than the upload may trash a shard. So the target gets the
    // highest number that a writer has sent with the stripe. If that is 7, live set 8 is the first that applies.
    let live_set = repair.vaults.live_sets.max_protected_through(&header.id());
    if target == view.me {
        let shared = repair.clone();
        let header = header.clone();
        let shard = shard.clone();
        let tree = tree.clone();
        let put = repair.ctx.executor.run(move || shared.store.put(&header, index, &shard, &tree, live_set)).await;
        return match put {
            Ok(Ok(_)) => true,
            Ok(Err(error)) => {
                tracing::debug!(%error, "a rebuilt shard cannot be kept here");
                record_refusal(no_space);
                false
            }
            Err(_) => false,
        };
    }
    let Some(peer) = view.peer(&target) else { return false };
    let call = request::Kind::PutShard(wire::PutShard {
        header: header.bytes().clone(),
        index: index as u32,
        live_set,
        is_precaution,
        ..Default::default()
    });
    match repair.ctx.endpoint.call(&peer, call, vec![shard.clone()], transfer_timeout(shard.len())).await {
        Ok((reply::Kind::PutShard(_), _)) => {
            repair.refusals.record_accepted(target, &header.vault);
            true
        }
        Ok(_) => false,
        Err(error) => {
            slow.add_if_unresponsive(target, &error);
            tracing::debug!(on = %target.short(), %error, "a shard could not be placed");
            match error.code() {
                Some(Code::VaultEnded) => {
                    repair.refusals.add_deleted(target, header.vault, &view.table, Instant::now())
                }
                Some(Code::Quota) => record_refusal(RefusalReason::Quota { vault: header.vault }),
                // A failing disk counts as full.
                Some(Code::Full | Code::Internal) => record_refusal(no_space),
                _ => {}
            }
            false
        }
    }
}
