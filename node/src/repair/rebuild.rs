//! Executes repair plans: fetches k shards, rebuilds the missing ones, and places them. It also moves surplus shards.
//!
//! No peer is trusted. Each rebuilt shard is checked against the header, and after a mismatch so are its sources, the
//! *siblings*. A shard counts as placed, and a copy is dropped, only after the new holder has passed a challenge.
//!
//! The repair task sends an order for each stripe, after an *assessment* in which it has asked peers about a batch of
//! stripes. *Slots* are semaphore permits that limit concurrency; a stripe takes one or two, by its size and the links'
//! speed. The *budget* is the rate limit for background work, and `urgent` marks a stripe that is at risk or
//! unreadable.

mod sources;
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
use potluck_proto::wire::{self, Code, reply, request};
use potluck_sys::buffers::{BufferPool, PooledBuffer};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;

use self::sources::download;
use self::turn::Slots;
use super::Repair;
use super::challenge::{CALL_TIMEOUT, ask_to_check, challenge, challenge_with_header, mark_complete, proves_reliably};
use super::policy::ledger::RepairOutcome;
use super::policy::links::{MAX_SLOTS, SourceLinks};
use super::policy::moves::AssessedBatch;
use super::policy::plan::{RepairPlan, RepairStep, StripeCondition};
use super::policy::refusals::RefusalReason;
use crate::context::Subsystem;
use crate::membership::View;
use crate::metrics::label::AuditResult;
use crate::store::{ShardKey, StoreError, VaultTag, VerifyBy};
use crate::throttle::cost::shard_cost;

/// The slots for stripes that are being fetched, and as many for those being placed. They suffice for two stripes of 16
/// MiB, or four small ones. With k = 2 a stripe comes over only one link, so two stripes would leave links idle.
const TRANSFER_SLOTS: usize = 2 * MAX_SLOTS as usize;

/// The maximum number of shards being placed on one node. With more, its first proof would queue behind them and time
/// out.
const MAX_PLACEMENTS_PER_TARGET: usize = 2;

/// The slots for stripes in memory, which is also the most stripes that are repaired at once. Some are placed while
/// others are fetched.
pub(super) const STRIPES_AT_ONCE: usize = 2 * TRANSFER_SLOTS;

/// Bytes of idle buffers kept for rebuilt shards.
const POOL_LIMIT: usize = 16 << 20;

static POOL: LazyLock<BufferPool> = LazyLock::new(|| BufferPool::new(POOL_LIMIT));

/// Returns the timeout for fetching or placing a shard of this size. Repair yields to other traffic, so it may be slow.
pub(super) fn transfer_timeout(bytes: usize) -> Duration {
    CALL_TIMEOUT + frame_timeout(bytes) - frame_timeout(0)
}

/// Nodes that failed to answer during one batch of repairs. They are tried last, so that one cannot hold up every
/// stripe.
#[derive(Default)]
struct SlowNodes(Mutex<BTreeSet<NodeId>>);

impl SlowNodes {
    /// Adds `node` if the error is a timeout or the node is unreachable.
    fn note(&self, node: NodeId, error: &CallError) {
        if matches!(error, CallError::Deadline | CallError::Unreachable { .. }) {
            self.add(node);
        }
    }

    fn add(&self, node: NodeId) {
        self.0.lock().insert(node);
    }

    fn contains(&self, node: &NodeId) -> bool {
        self.0.lock().contains(node)
    }
}

/// The plans of one assessment, and the slow nodes that their repairs encounter.
pub(super) struct RepairBatch {
    pub(super) assessed: AssessedBatch,
    slow: SlowNodes,
}

impl RepairBatch {
    pub(super) fn new(assessed: AssessedBatch) -> Self {
        Self { assessed, slow: SlowNodes::default() }
    }
}

/// Asks for the repair of one stripe of a batch.
pub(super) struct RepairOrder {
    pub(super) batch: Arc<RepairBatch>,
    pub(super) stripe: StripeId,
    pub(super) plan: RepairPlan,
    pub(super) done: oneshot::Sender<RepairResult>,
}

/// The outcome of a `RepairOrder`.
pub(super) struct RepairResult {
    pub(super) batch: Arc<RepairBatch>,
    pub(super) stripe: StripeId,
    pub(super) outcome: RepairOutcome,
    /// The nodes that have gained shards.
    pub(super) changed: BTreeSet<NodeId>,
}

/// Executes orders as they arrive, a few at once, within the budget. It runs concurrently with the task that sends
/// them, so that the links stay busy during an assessment.
pub(super) async fn run_orders(repair: &Arc<Repair>, mut orders: mpsc::Receiver<RepairOrder>) {
    let memory = &Semaphore::new(STRIPES_AT_ONCE);
    let fetches = &Semaphore::new(TRANSFER_SLOTS);
    let places = &Semaphore::new(TRANSFER_SLOTS);
    let targets = &Mutex::default();
    let links = &Mutex::new(SourceLinks::new(Instant::now()));
    let carry_out_one = |RepairOrder { batch, stripe, plan, done }| async move {
        let RepairBatch { assessed: found, slow } = &*batch;
        let round =
            StripeRepair { repair, view: &found.view, batch: found, slow, links, memory, fetches, places, targets };
        let mut changed = BTreeSet::new();
        let outcome = round.repair_stripe(stripe, plan, &mut changed).await;
        // The survey stops listening only when the node stops.
        let _ = done.send(RepairResult { batch, stripe, outcome, changed });
    };
    stream::poll_fn(|context| orders.poll_recv(context)).for_each_concurrent(STRIPES_AT_ONCE, carry_out_one).await;
}

/// The context of one stripe's repair: its batch, and the limits that all repairs share.
struct StripeRepair<'a> {
    repair: &'a Arc<Repair>,
    view: &'a View,
    batch: &'a AssessedBatch,
    slow: &'a SlowNodes,
    links: &'a Mutex<SourceLinks>,
    /// Slots to hold a stripe's shards, to fetch them, and to place one.
    memory: &'a Semaphore,
    fetches: &'a Semaphore,
    places: &'a Semaphore,
    /// Permits to place a shard, for each member that has been a target.
    targets: &'a Mutex<BTreeMap<NodeId, Arc<Semaphore>>>,
}

impl StripeRepair<'_> {
    /// Executes one plan. Adds the nodes that gain shards to `changed`.
    async fn repair_stripe(&self, stripe: StripeId, plan: RepairPlan, changed: &mut BTreeSet<NodeId>) -> RepairOutcome {
        let repair = self.repair;
        let view = self.view;
        let began = Instant::now();
        let mut outcome = RepairOutcome::Whole;
        let mut to_rebuild = Vec::new();
        let urgent = matches!(plan.condition, StripeCondition::AtRisk | StripeCondition::Unreadable);
        for step in plan.steps {
            match step {
                RepairStep::Revive { node, index } => {
                    if revive(repair, view, stripe, node, index).await {
                        changed.insert(node);
                    } else {
                        outcome = RepairOutcome::Partly;
                    }
                }
                RepairStep::Rebuild { index, targets } => to_rebuild.push((index, targets)),
            }
        }
        if to_rebuild.is_empty() {
            return outcome;
        }
        let shared = repair.clone();
        let header = match repair.ctx.executor.run(move || shared.store.header(&stripe)).await {
            Ok(Ok(header)) => Arc::new(header),
            _ => return RepairOutcome::Partly,
        };
        let missing_at_start = to_rebuild.len();
        // `done` counts the shards that other holders have placed while this node waited.
        let (done, slots) = self.await_turn(&header, &mut to_rebuild, changed).await;
        let still_missing = missing_at_start - done;
        if to_rebuild.len() < still_missing {
            outcome = RepairOutcome::Partly;
        }
        let Some(Slots { memory: _memory, fetch: turn, first }) = slots else { return outcome };
        let started = Instant::now();
        let is_confirmed = plan.condition != StripeCondition::Unconfirmed;
        let work = async {
            let wanted: Vec<usize> = to_rebuild.iter().map(|(index, _)| *index).collect();
            let shards = match self.fetch_and_rebuild(&header, &wanted, urgent).await {
                Ok(shards) => shards,
                Err(outcome) => return outcome,
            };
            drop(turn);
            // The rebuilt shards match the header, which proves that k shards exist. So mark the stripe complete.
            let place = self.place_all(&header, shards, to_rebuild, urgent, began, changed);
            // An apparently abandoned upload is not marked, since k shards do not prove that it was acknowledged.
            tokio::join!(place, OptionFuture::from(is_confirmed.then(|| mark_complete(repair, stripe)))).0
        };
        let placed = tokio::select! {
            biased;
            placed = work => {
                if placed == RepairOutcome::Whole && self.is_shared(&header) {
                    self.links.lock().record_repair(header.shard_len, started.elapsed());
                }
                placed
            }
            // Stop if a faster holder places the shard first. With several missing shards, this node's own placement of
            // the first one would look the same.
            () = self.overtaken(&header, first), if still_missing == 1 && self.is_shared(&header) => {
                changed.insert(first.1);
                RepairOutcome::Whole
            }
        };
        if placed == RepairOutcome::Whole { outcome } else { placed }
    }

    /// Returns how many slots a stripe of this size takes.
    fn slots(&self, header: &SignedHeader) -> u32 {
        self.links.lock().slots(header.data_len.into())
    }

    /// Returns the semaphore that limits concurrent placements on `target`.
    fn permits_of(&self, target: NodeId) -> Arc<Semaphore> {
        self.targets.lock().entry(target).or_insert_with(|| Arc::new(Semaphore::new(MAX_PLACEMENTS_PER_TARGET))).clone()
    }

    /// Fetches k shards and rebuilds the `wanted` ones, verified against the header. Fails with the stripe's outcome.
    async fn fetch_and_rebuild(
        &self,
        header: &Arc<SignedHeader>,
        wanted: &[usize],
        urgent: bool,
    ) -> Result<Vec<(usize, Bytes, BlockTree)>, RepairOutcome> {
        let repair = self.repair;
        let view = self.view;
        let stripe = header.id();
        let mut wrong = BTreeSet::new();
        loop {
            let asked = Instant::now();
            let siblings = self.fetch(header, &wrong, urgent).await;
            self.links.lock().record_transfer(
                asked.elapsed(),
                transfer_timeout(header.shard_len as usize),
                Instant::now(),
            );
            let siblings = Arc::new(siblings.ok_or(RepairOutcome::Partly)?);
            match rebuild(repair, header, &siblings, wanted).await {
                Ok(Some(shards)) => return Ok(shards),
                Ok(None) => {}
                Err(error) => {
                    tracing::error!(%stripe, %error, "a stripe cannot be rebuilt");
                    return Err(RepairOutcome::Partly);
                }
            }
            let corrupt_siblings = corrupt_siblings(repair, header, &siblings).await;
            if corrupt_siblings.is_empty() {
                tracing::error!(%stripe, "malformed: its shards match their hashes, but the rebuilt ones do not match the header");
                return Err(RepairOutcome::Malformed);
            }
            for (node, index) in corrupt_siblings {
                tracing::warn!(from = %node.short(), %stripe, index, "a node gave wrong bytes");
                if node != view.me {
                    repair.scores.record_audit(node, false);
                    repair.failed_audits.add(stripe, node, index);
                }
                ask_to_check(repair, view, stripe, node, index).await;
                wrong.insert((node, index));
            }
        }
    }

    /// Places each rebuilt shard on the first target that takes it. `began` is the start of the repair, for the log.
    async fn place_all(
        &self,
        header: &Arc<SignedHeader>,
        shards: Vec<(usize, Bytes, BlockTree)>,
        to_rebuild: Vec<(usize, Vec<NodeId>)>,
        urgent: bool,
        began: Instant,
        changed: &mut BTreeSet<NodeId>,
    ) -> RepairOutcome {
        let repair = self.repair;
        let view = self.view;
        let stripe = header.id();
        let mut outcome = RepairOutcome::Whole;
        let mut taken = BTreeSet::new();
        let vault = VaultTag::from(&header.vault);
        let is_precaution = self.batch.placement(&repair.situation(), &stripe).is_precaution();
        for ((index, shard, tree), (_, targets)) in shards.into_iter().zip(to_rebuild) {
            let mut placed = false;
            for target in targets {
                let refuses = || repair.refusals.of(vault, header.shard_len, Instant::now()).has(&target);
                if taken.contains(&target) || refuses() {
                    continue;
                }
                // The permits are held until the target has proved the shard.
                let _targets_turn = self.permits_of(target).acquire_owned().await;
                let _turn = self.places.acquire_many(self.slots(header)).await;
                // A refused shard costs budget too, since it was sent.
                repair.throttle.pace_transfer(shard_cost(shard.len()), urgent).await;
                let to_place = ShardToPlace { header, index, shard: &shard, tree: &tree, is_precaution };
                let sent = Instant::now();
                let is_taken = place(repair, view, self.slow, to_place, target).await;
                self.links.lock().record_transfer(sent.elapsed(), transfer_timeout(shard.len()), Instant::now());
                if !is_taken {
                    continue;
                }
                // Even without a proof the target may have this shard, so it gets no other.
                taken.insert(target);
                changed.insert(target);
                if target == view.me
                    || challenge_with_header(repair, view, header, target, index).await == AuditResult::Passed
                {
                    repair.ctx.metrics.repaired_shards.inc();
                    repair.ctx.metrics.repaired_bytes.inc_by(shard.len() as u64);
                    let took_ms = began.elapsed().as_millis() as u64;
                    tracing::debug!(stripe = %stripe.short(), index, on = %target.short(), took_ms, "a shard was rebuilt");
                    placed = true;
                    break;
                }
            }
            if !placed {
                outcome = RepairOutcome::Partly;
            }
        }
        outcome
    }
}

/// An unverified shard and its source.
struct Sibling {
    node: NodeId,
    index: usize,
    bytes: Bytes,
}

/// Rebuilds the wanted shards; `None` if one does not match the header.
///
/// A match proves the siblings too: each of the k contributes to every other shard, so one wrong sibling gives a wrong
/// result. Only crafted errors could cancel out, and then the result is still right.
async fn rebuild(
    repair: &Arc<Repair>,
    header: &Arc<SignedHeader>,
    siblings: &Arc<Vec<Sibling>>,
    wanted: &[usize],
) -> Result<Option<Vec<(usize, Bytes, BlockTree)>>, Box<dyn std::error::Error + Send + Sync>> {
    let header = header.clone();
    let siblings = siblings.clone();
    let wanted = wanted.to_vec();
    let rebuilt = repair.ctx.executor.run(move || {
        let present: Vec<(usize, &[u8])> = siblings.iter().map(|sibling| (sibling.index, &sibling.bytes[..])).collect();
        let mut shards: Vec<PooledBuffer> = wanted.iter().map(|_| POOL.take(header.shard_len as usize)).collect();
        let mut room: Vec<&mut [u8]> = shards.iter_mut().map(|shard| &mut shard[..]).collect();
        Codec::new(header.scheme).rebuild_into(&present, &wanted, &mut room)?;
        let checked = wanted.iter().zip(shards).map(|(&index, shard)| {
            let (root, tree) = block_tree::hash_shard(&shard);
            (root == header.shards[index]).then_some((index, shard.freeze(), tree))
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
    let Some(bytes) = download(repair, view, &SlowNodes::default(), &header, (node, index), false).await else {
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

/// Returns the node and index of each sibling that does not match its hash in the header.
async fn corrupt_siblings(
    repair: &Arc<Repair>,
    header: &Arc<SignedHeader>,
    siblings: &Arc<Vec<Sibling>>,
) -> Vec<(NodeId, usize)> {
    let header = header.clone();
    let siblings = siblings.clone();
    let checked = repair.ctx.executor.run(move || {
        let wrong = |sibling: &&Sibling| *blake3::hash(&sibling.bytes).as_bytes() != header.shards[sibling.index].0;
        siblings.iter().filter(wrong).map(|sibling| (sibling.node, sibling.index)).collect()
    });
    checked.await.unwrap_or_default()
}

/// A shard that is to be placed.
struct ShardToPlace<'a> {
    header: &'a Arc<SignedHeader>,
    index: usize,
    shard: &'a Bytes,
    tree: &'a BlockTree,
    /// The shard replaces one on a node that is only down, so the target may refuse it if space is tight.
    is_precaution: bool,
}

/// Stores a shard on `target`, which may be this node. Returns whether it is verified and on disk there.
async fn place(
    repair: &Arc<Repair>,
    view: &View,
    slow: &SlowNodes,
    to_place: ShardToPlace<'_>,
    target: NodeId,
) -> bool {
    let ShardToPlace { header, index, shard, tree, is_precaution } = to_place;
    let refused = |refused| repair.refusals.add(target, refused, &view.table, Instant::now());
    let no_space = RefusalReason::NoSpace { len: header.shard_len };
    // The receiver needs the newest live set number that a writer has sent with the stripe. Only a later live set can
    // trash the shard.
    let live_set = repair.vaults.live_sets.newest_named(&header.id());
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
                refused(no_space);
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
            repair.refusals.remove(target, &header.vault);
            true
        }
        Ok(_) => false,
        Err(error) => {
            slow.note(target, &error);
            tracing::debug!(on = %target.short(), %error, "a shard could not be placed");
            match error.code() {
                Some(Code::VaultEnded) => {
                    repair.refusals.add_deleted(target, header.vault, &view.table, Instant::now())
                }
                Some(Code::Quota) => refused(RefusalReason::Quota { vault: header.vault }),
                // A failing disk counts as full.
                Some(Code::Full | Code::Internal) => refused(no_space),
                _ => {}
            }
            false
        }
    }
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
            let is_condemned = shared.vaults.live_sets.condemns_held(&shared.store.header(&stripe)?);
            if is_condemned { Ok(false) } else { shared.store.revive(ShardKey { stripe, index }).map(|()| true) }
        });
        return matches!(revived.await, Ok(Ok(true)));
    }
    let Some(peer) = view.peer(&node) else { return false };
    let stripes = vec![Bytes::copy_from_slice(stripe.as_bytes())];
    // With `hold`, the peer revives the stripe's shards, and keeps them despite live sets up to that number.
    let call = request::Kind::HaveShards(wire::HaveShards {
        stripes,
        hold: Some(repair.vaults.live_sets.newest_named(&stripe)),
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

/// The result of sending a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SendResult {
    /// The node has it.
    Taken,
    /// The node refused it, or it cannot be read here.
    Refused,
    /// The node did not answer.
    NoAnswer,
}

/// Sends a local shard to another node.
pub(crate) async fn send(repair: &Arc<Repair>, view: &View, stripe: StripeId, index: usize, to: NodeId) -> SendResult {
    let shared = repair.clone();
    let read = repair.ctx.executor.run(move || {
        // The range `0..0` reads the whole shard.
        let read = shared.vaults.live_sets.read(ShardKey { stripe, index }, 0..0, VerifyBy::Store)?;
        let header = shared.store.header(&stripe)?;
        Ok::<_, StoreError>((Arc::new(header), read))
    });
    let Ok(Ok((header, read))) = read.await else { return SendResult::Refused };
    repair.throttle.pace_transfer(shard_cost(read.data.len()), repair.record.is_leaving()).await;
    let slow = SlowNodes::default();
    let to_place = ShardToPlace { header: &header, index, shard: &read.data, tree: &read.tree, is_precaution: false };
    if !place(repair, view, &slow, to_place, to).await {
        return if slow.contains(&to) { SendResult::NoAnswer } else { SendResult::Refused };
    }
    // Of two copies, only the one that is first in the preference list counts against the vault's quota. Record now
    // that the local one is free, since repair's next pass over the stripes may be hours away.
    if view.ring.stripe_preference_list(&stripe, header.scheme).iter().find(|node| [to, view.me].contains(node))
        == Some(to)
    {
        repair.vaults.shares.uncharged.lock().add((&header.vault).into(), header.shard_len.into());
    }
    repair.ctx.metrics.rebalanced_shards.inc();
    tracing::debug!(stripe = %stripe.short(), index, to = %to.short(), "a surplus shard was sent");
    SendResult::Taken
}

/// Trashes a local shard once `home` has proved its own copy. Returns whether it did.
pub(crate) async fn hand_over(repair: &Arc<Repair>, view: &View, stripe: StripeId, index: usize, home: NodeId) -> bool {
    let copy = repair.store.shards_of(&stripe).into_iter().find(|held| held.index == index);
    let is_trashed = proves_reliably(repair, view, stripe, home, index).await && trash(repair, stripe, index).await;
    if let Some(copy) = copy.filter(|_| is_trashed) {
        repair.vaults.shares.uncharged.lock().remove(&copy);
    }
    is_trashed
}

/// Trashes a local shard that its stripe can do without. Returns whether it did.
pub(super) async fn trash(repair: &Arc<Repair>, stripe: StripeId, index: usize) -> bool {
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
