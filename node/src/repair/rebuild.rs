//! Executes repair plans: fetches k shards of a stripe (the *sources*), rebuilds the missing ones, and places them on
//! their target nodes. The submodule `surplus` moves existing shards.
//!
//! No peer is trusted. Each rebuilt shard is checked against the header, and after a mismatch so are its sources. A
//! shard counts as placed only after the new holder has passed a *challenge*, an audit that proves that it has it.
//!
//! The repair task sends an order for each stripe. *Slots* are semaphore permits that limit concurrency; a stripe takes
//! one or two, by its size and the links' speed. All transfers keep to the *budget*, the rate limit for background
//! work.
//!
//! Several holders may try to repair a stripe with large shards. So before it fetches, this node waits for its turn,
//! and it gives up if a faster holder overtakes it. The submodule `turn` has that protocol.

mod placing;
mod sources;
mod surplus;
mod turn;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::OptionFuture;
use futures_util::stream::{self, StreamExt};
use potluck_net::{CallError, frame_timeout};
use potluck_proto::coding::block_tree;
use potluck_proto::coding::block_tree::BlockTree;
use potluck_proto::coding::codec::{Codec, CodecError};
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::stripe::SignedHeader;
use potluck_proto::sync::Mutex;
use potluck_proto::wire::{self, reply, request};
use potluck_sys::buffers::{BufferPool, PooledBuffer};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;

use self::sources::download;
pub(super) use self::surplus::trash;
pub(crate) use self::surplus::{SendResult, send_local_shard, trash_after_proof};
use self::turn::{AwaitedTurn, RepairPermits, TurnResult};
use super::Repair;
use super::challenge::{CALL_TIMEOUT, ask_to_check, challenge, mark_complete};
use super::policy::ledger::RepairOutcome;
use super::policy::links::{CONCURRENT_FETCHES, MAX_SLOTS_PER_STRIPE};
use super::policy::moves::AssessedBatch;
use super::policy::plan::{RepairPlan, RepairStep, StripeCondition};
use super::policy::sharing::IfReserved;
use crate::context::Subsystem;
use crate::membership::View;
use crate::metrics::label::AuditResult;
use crate::store::ShardKey;

/// The number of slots for fetching stripes, and likewise for placing them. That is enough for two stripes of 16 MiB at
/// once, or four small ones. Small stripes need more concurrency because with k = 2 each uses only one link.
const TRANSFER_SLOTS: usize = (CONCURRENT_FETCHES * MAX_SLOTS_PER_STRIPE) as usize;

/// The number of slots for stripes in memory, which lets some be placed while others are fetched. Since a stripe takes
/// at least one slot, this is also the most stripes that are repaired at once.
pub(super) const MAX_CONCURRENT_STRIPES: usize = 2 * TRANSFER_SLOTS;

/// Bytes of idle buffers kept for rebuilt shards.
const POOL_LIMIT: usize = 16 << 20;

static POOL: LazyLock<BufferPool> = LazyLock::new(|| BufferPool::new(POOL_LIMIT));

/// The byte range with which the store reads a whole shard. To the store, an empty range means everything.
const WHOLE_SHARD: std::ops::Range<u64> = 0..0;

/// Returns the timeout for fetching or placing a shard of this size. Repair yields to other traffic, so it may be slow.
pub(super) fn transfer_timeout(bytes: usize) -> Duration {
    let time_for_payload = frame_timeout(bytes) - frame_timeout(0);
    CALL_TIMEOUT + time_for_payload
}

/// How long a node counts as slow. That is several transfer timeouts, so that trying it again costs little.
const SLOW_NODE_EXPIRY: Duration = Duration::from_secs(600);

/// The members that have recently failed to answer, and when. They are tried last, so that one cannot hold up every
/// stripe.
#[derive(Default)]
struct SlowNodes(Mutex<BTreeMap<NodeId, Instant>>);

impl SlowNodes {
    /// Adds `node` if the error is a timeout or the node is unreachable.
    fn add_if_unresponsive(&self, node: NodeId, error: &CallError) {
        if matches!(error, CallError::Deadline | CallError::Unreachable { .. }) {
            self.add(node);
        }
    }

    fn add(&self, node: NodeId) {
        self.0.lock().insert(node, Instant::now());
    }

    fn contains(&self, node: &NodeId) -> bool {
        self.0.lock().get(node).is_some_and(|failed_at| failed_at.elapsed() < SLOW_NODE_EXPIRY)
    }
}

/// Asks for the repair of one stripe of a batch.
pub(super) struct RepairOrder {
    pub(super) batch: Arc<AssessedBatch>,
    pub(super) stripe: StripeId,
    pub(super) plan: RepairPlan,
    pub(super) if_reserved: IfReserved,
    /// Is dropped once the repair needs no fetch slot, because it has its sources or waits for another holder.
    pub(super) fetching: oneshot::Sender<()>,
    pub(super) done: oneshot::Sender<RepairResult>,
}

/// The outcome of a `RepairOrder`.
pub(super) struct RepairResult {
    pub(super) batch: Arc<AssessedBatch>,
    pub(super) stripe: StripeId,
    pub(super) outcome: RepairOutcome,
    /// The nodes that have gained shards.
    pub(super) changed_nodes: BTreeSet<NodeId>,
}

/// Executes orders as they arrive, a few at once, within the budget. It runs concurrently with the task that sends
/// them, so that the links stay busy during an assessment.
pub(super) async fn run_orders(repair: &Arc<Repair>, mut orders: mpsc::Receiver<RepairOrder>) {
    let memory_slots = &Semaphore::new(MAX_CONCURRENT_STRIPES);
    let fetch_slots = &Semaphore::new(TRANSFER_SLOTS);
    let placement_slots = &Semaphore::new(TRANSFER_SLOTS);
    let permits_by_target = &Mutex::default();
    let slow_nodes = &SlowNodes::default();
    let carry_out_one = |RepairOrder { batch, stripe, plan, if_reserved, fetching, done }| async move {
        let assessed: &AssessedBatch = &batch;
        let stripe_repair = StripeRepair {
            repair,
            view: &assessed.view,
            batch: assessed,
            slow_nodes,
            if_reserved,
            fetching: Mutex::new(Some(fetching)),
            memory_slots,
            fetch_slots,
            placement_slots,
            permits_by_target,
        };
        let mut changed_nodes = BTreeSet::new();
        let outcome = stripe_repair.repair_stripe(stripe, plan, &mut changed_nodes).await;
        // The survey stops listening only when the node stops.
        let _ = done.send(RepairResult { batch, stripe, outcome, changed_nodes });
    };
    stream::poll_fn(|context| orders.poll_recv(context))
        .for_each_concurrent(MAX_CONCURRENT_STRIPES, carry_out_one)
        .await;
}

/// The context of one stripe's repair: its batch, and the limits that all repairs share.
struct StripeRepair<'a> {
    repair: &'a Arc<Repair>,
    view: &'a View,
    batch: &'a AssessedBatch,
    slow_nodes: &'a SlowNodes,
    if_reserved: IfReserved,
    /// See `RepairOrder::fetching`.
    fetching: Mutex<Option<oneshot::Sender<()>>>,
    /// Slots to hold a stripe's shards, to fetch them, and to place one.
    memory_slots: &'a Semaphore,
    fetch_slots: &'a Semaphore,
    placement_slots: &'a Semaphore,
    /// Permits to place a shard, for each member that has been a target.
    permits_by_target: &'a Mutex<BTreeMap<NodeId, Arc<Semaphore>>>,
}

impl StripeRepair<'_> {
    /// Executes one plan. Adds the nodes that gain shards to `changed_nodes`.
    async fn repair_stripe(
        &self,
        stripe: StripeId,
        plan: RepairPlan,
        changed_nodes: &mut BTreeSet<NodeId>,
    ) -> RepairOutcome {
        let ordered_at = Instant::now();
        let mut has_revived_all = true;
        let mut to_rebuild = Vec::new();
        for step in plan.steps {
            match step {
                RepairStep::Revive { node, index } => {
                    if revive(self.repair, self.view, stripe, node, index).await {
                        changed_nodes.insert(node);
                    } else {
                        has_revived_all = false;
                    }
                }
                RepairStep::Rebuild { index, targets } => to_rebuild.push((index, targets)),
            }
        }
        let outcome = if to_rebuild.is_empty() {
            RepairOutcome::Repaired
        } else {
            self.rebuild_missing(stripe, plan.condition, to_rebuild, ordered_at, changed_nodes).await
        };
        if outcome == RepairOutcome::Repaired && !has_revived_all { RepairOutcome::Incomplete } else { outcome }
    }

    /// Waits for this node's turn, and then rebuilds and places the shards in `to_rebuild`, each given as its index and
    /// its possible targets. `ordered_at` is only for the log.
    async fn rebuild_missing(
        &self,
        stripe: StripeId,
        condition: StripeCondition,
        mut to_rebuild: Vec<(usize, Vec<NodeId>)>,
        ordered_at: Instant,
        changed_nodes: &mut BTreeSet<NodeId>,
    ) -> RepairOutcome {
        let repair = self.repair;
        let shared = repair.clone();
        let Ok(Ok(header)) = repair.ctx.executor.run(move || shared.store.header(&stripe)).await else {
            return RepairOutcome::Incomplete;
        };
        let header = Arc::new(header);

        let missing_at_start = to_rebuild.len();
        let AwaitedTurn { rebuilt_by_others, result } = self.await_turn(&header, &mut to_rebuild, changed_nodes).await;
        let still_missing = missing_at_start - rebuilt_by_others;
        // `await_turn` has also removed the shards that no node would take, and those stay missing.
        let has_unplaceable_shard = to_rebuild.len() < still_missing;
        let outcome_on_success =
            if has_unplaceable_shard { RepairOutcome::Incomplete } else { RepairOutcome::Repaired };
        let RepairPermits { memory: _memory_permit, fetch: fetch_permit, reserved_shard } = match result {
            TurnResult::Granted(permits) => permits,
            TurnResult::NothingLeft => return outcome_on_success,
            TurnResult::Yielded => return RepairOutcome::Yielded,
        };

        let turn_began_at = Instant::now();
        let is_urgent = matches!(condition, StripeCondition::AtRisk | StripeCondition::Unreadable);
        let rebuild_and_place = async {
            let wanted: Vec<usize> = to_rebuild.iter().map(|(index, _)| *index).collect();
            let shards = match self.fetch_and_rebuild(&header, &wanted, is_urgent).await {
                Ok(shards) => shards,
                Err(outcome) => return outcome,
            };
            drop(fetch_permit);
            self.end_fetching();
            let placing = self.place_all(&header, shards, to_rebuild, is_urgent, ordered_at, changed_nodes);
            // The rebuilt shards match the header, which proves that k shards exist, so set the flag `complete` that
            // records this. An apparently abandoned upload does not get it, since k shards do not prove that it was
            // acknowledged.
            let is_abandoned = condition == StripeCondition::Unconfirmed;
            let marking = OptionFuture::from((!is_abandoned).then(|| mark_complete(repair, stripe)));
            let (outcome, _) = tokio::join!(placing, marking);
            outcome
        };
        // Stop if a faster holder places the shard first. With several missing shards, this node's own placement of the
        // first one would look the same.
        let may_be_overtaken = still_missing == 1 && self.is_shared_repair(&header);
        let outcome = tokio::select! {
            biased;
            outcome = rebuild_and_place => {
                if outcome == RepairOutcome::Repaired && self.is_shared_repair(&header) {
                    repair.links.lock().record_repair(header.shard_len, turn_began_at.elapsed());
                }
                outcome
            }
            () = self.wait_until_overtaken(&header, reserved_shard), if may_be_overtaken => {
                tracing::debug!(stripe = %stripe.short(), by = %self.view.me.short(), "a repair was overtaken");
                changed_nodes.insert(reserved_shard.target);
                RepairOutcome::Repaired
            }
        };
        if outcome == RepairOutcome::Repaired { outcome_on_success } else { outcome }
    }

    /// Tells the survey that it may order the next repair.
    fn end_fetching(&self) {
        drop(self.fetching.lock().take());
    }

    /// Returns how many slots a stripe of this size takes.
    fn slots_needed(&self, header: &SignedHeader) -> u32 {
        self.repair.links.lock().slots(header.data_len.into())
    }

    /// Fetches k shards and rebuilds the `wanted` ones, verified against the header. Fails with the stripe's outcome.
    async fn fetch_and_rebuild(
        &self,
        header: &Arc<SignedHeader>,
        wanted: &[usize],
        is_urgent: bool,
    ) -> Result<Vec<RebuiltShard>, RepairOutcome> {
        let repair = self.repair;
        let view = self.view;
        let stripe = header.id();
        let mut bad_sources = BTreeSet::new();
        loop {
            let fetch_began_at = Instant::now();
            let source_shards = self.fetch(header, &bad_sources, is_urgent).await;
            self.repair.links.lock().record_transfer(
                fetch_began_at.elapsed(),
                transfer_timeout(header.shard_len as usize),
                Instant::now(),
            );
            let source_shards = Arc::new(source_shards.ok_or(RepairOutcome::Incomplete)?);
            match rebuild(repair, header, &source_shards, wanted).await {
                Ok(Some(shards)) => return Ok(shards),
                Ok(None) => {}
                Err(error) => {
                    tracing::error!(%stripe, %error, "a stripe cannot be rebuilt");
                    return Err(RepairOutcome::Incomplete);
                }
            }
            let corrupt_sources = corrupt_sources(repair, header, &source_shards).await;
            if corrupt_sources.is_empty() {
                tracing::error!(%stripe, "malformed: its shards match their hashes, but the rebuilt ones do not match the header");
                return Err(RepairOutcome::Malformed);
            }
            for (node, index) in corrupt_sources {
                tracing::warn!(from = %node.short(), %stripe, index, "a node gave wrong bytes");
                if node != view.me {
                    repair.scores.record_audit(node, false);
                    repair.failed_audits.add(stripe, node, index);
                }
                ask_to_check(repair, view, stripe, node, index).await;
                bad_sources.insert((node, index));
            }
        }
    }
}

/// A rebuilt shard that matches the header, with its hash tree.
struct RebuiltShard {
    index: usize,
    bytes: Bytes,
    tree: BlockTree,
}

/// An unverified shard and its source.
struct SourceShard {
    node: NodeId,
    index: usize,
    bytes: Bytes,
}

/// Rebuilds the wanted shards; `None` if one does not match the header.
///
/// A match proves the sources too: each of the k contributes to every other shard, so one wrong source gives a wrong
/// result. Only crafted errors could cancel out, and then the result is still right.
async fn rebuild(
    repair: &Arc<Repair>,
    header: &Arc<SignedHeader>,
    source_shards: &Arc<Vec<SourceShard>>,
    wanted: &[usize],
) -> Result<Option<Vec<RebuiltShard>>, Box<dyn std::error::Error + Send + Sync>> {
    let header = header.clone();
    let source_shards = source_shards.clone();
    let wanted = wanted.to_vec();
    let rebuilt = repair.ctx.executor.run(move || {
        let present: Vec<(usize, &[u8])> =
            source_shards.iter().map(|source| (source.index, &source.bytes[..])).collect();
        let mut shards: Vec<PooledBuffer> = wanted.iter().map(|_| POOL.take(header.shard_len as usize)).collect();
        let mut buffers: Vec<&mut [u8]> = shards.iter_mut().map(|shard| &mut shard[..]).collect();
        Codec::new(header.scheme).rebuild_into(&present, &wanted, &mut buffers)?;
        let checked = wanted.iter().zip(shards).map(|(&index, shard)| {
            let (root, tree) = block_tree::hash_shard(&shard);
            (root == header.shards[index]).then_some(RebuiltShard { index, bytes: shard.freeze(), tree })
        });
        Ok::<_, CodecError>(checked.collect())
    });
    Ok(rebuilt.await??)
}

/// Returns whether a node delivers a whole shard with the right bytes. That costs less than rebuilding the shard.
pub(super) async fn delivers_intact(
    repair: &Arc<Repair>,
    view: &View,
    stripe: StripeId,
    node: NodeId,
    index: usize,
) -> bool {
    let Ok(Ok(header)) = repair.blocking(move |repair| repair.store.header(&stripe)).await else { return false };
    let is_urgent = false;
    let Some(bytes) = download(repair, view, &SlowNodes::default(), &header, (node, index), is_urgent).await else {
        repair.scores.record_unanswered(node, Instant::now());
        return false;
    };
    let is_intact = move || header.shards.get(index).is_some_and(|root| *blake3::hash(&bytes).as_bytes() == root.0);
    let Ok(is_intact) = repair.ctx.executor.run(is_intact).await else { return false };
    if !is_intact {
        // A holder that has not noticed the damage would keep its copy instead of accepting the rebuilt shard.
        repair.scores.record_audit(node, false);
        ask_to_check(repair, view, stripe, node, index).await;
    }
    is_intact
}

/// Returns the node and index of each source that does not match its hash in the header.
async fn corrupt_sources(
    repair: &Arc<Repair>,
    header: &Arc<SignedHeader>,
    source_shards: &Arc<Vec<SourceShard>>,
) -> Vec<(NodeId, usize)> {
    let header = header.clone();
    let source_shards = source_shards.clone();
    let checked = repair.ctx.executor.run(move || {
        let is_corrupt =
            |source: &&SourceShard| *blake3::hash(&source.bytes).as_bytes() != header.shards[source.index].0;
        source_shards.iter().filter(is_corrupt).map(|source| (source.node, source.index)).collect()
    });
    checked.await.unwrap_or_default()
}

/// Has a node take a shard out of its trash and prove it. Returns whether that worked.
async fn revive(repair: &Arc<Repair>, view: &View, stripe: StripeId, node: NodeId, index: usize) -> bool {
    take_from_trash(repair, view, stripe, node, index).await
        && (node == view.me || challenge(repair, view, stripe, node, index).await == AuditResult::Passed)
}

/// Asks a node to take a shard out of its trash. Returns whether it reports the shard as live.
pub(crate) async fn take_from_trash(
    repair: &Arc<Repair>,
    view: &View,
    stripe: StripeId,
    node: NodeId,
    index: usize,
) -> bool {
    if node == view.me {
        let shared = repair.clone();
        let revived = repair.ctx.executor.run(move || {
            // A garbage-collected stripe must not be revived. Check by its header, because after a start the set of
            // such stripes is rebuilt only gradually.
            let is_garbage_collected = shared.vaults.live_sets.condemns_local_shards(&shared.store.header(&stripe)?);
            if is_garbage_collected {
                Ok(false)
            } else {
                shared.store.revive(ShardKey { stripe, index }).map(|()| true)
            }
        });
        return matches!(revived.await, Ok(Ok(true)));
    }
    let Some(peer) = view.peer(&node) else { return false };
    let stripes = vec![Bytes::copy_from_slice(stripe.as_bytes())];
    // With `hold`, the peer revives the stripe's shards, and ignores live sets up to that number if they omit the
    // stripe. Such a live set may be older than the stripe's upload.
    let call = request::Kind::HaveShards(wire::HaveShards {
        stripes,
        hold: Some(repair.vaults.live_sets.max_protected_through(&stripe)),
    });
    let Ok((reply::Kind::HaveShards(reply), _)) = repair.ctx.endpoint.call(&peer, call, Vec::new(), CALL_TIMEOUT).await
    else {
        return false;
    };
    if !reply.holdings.first().is_some_and(|holding| holding.live.contains(&(index as u32))) {
        // The node may lack the space to record the revival. The next plan does without this copy.
        repair.failed_audits.add(stripe, node, index);
        return false;
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_node_counts_as_slow_until_its_latest_failure_expires() {
        let slow_nodes = SlowNodes::default();
        let node = NodeId([1; 32]);
        for _ in 0..2 {
            slow_nodes.add(node);
            tokio::time::advance(SLOW_NODE_EXPIRY * 3 / 4).await;
            assert!(slow_nodes.contains(&node));
        }
        tokio::time::advance(SLOW_NODE_EXPIRY / 2).await;
        assert!(!slow_nodes.contains(&node));
    }
}
