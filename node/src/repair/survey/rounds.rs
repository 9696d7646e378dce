//! Takes stripes from the repair queue, sends orders for them to `rebuild`, and records the results.
//!
//! The repair task (`Survey`) does this in *rounds* of a few seconds' work. Each round begins with an *assessment*,
//! which asks the holders whether the stripes still need repair. That overlaps with the last transfers of the previous
//! round, so the links never wait for an assessment or for one slow stripe. The *ledger* is repair's state, and the
//! *budget* is the rate limit for background work.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use potluck_proto::id::StripeId;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::Survey;
use crate::repair::policy::agenda::AssessmentCause;
use crate::repair::policy::census::repair_cost;
use crate::repair::policy::ledger::RepairOutcome;
use crate::repair::policy::plan::RepairStep;
use crate::repair::policy::queue::{BatchLimit, MAX_BATCH, QueuedRepair};
use crate::repair::policy::sharing::IfReserved;
use crate::repair::rebuild::{MAX_CONCURRENT_STRIPES, RepairOrder, RepairResult};
use crate::repair::{Repair, notify};

/// One round repairs as much as the background budget and the uplink allow in this time, and at least one stripe.
const ROUND_DURATION: Duration = Duration::from_secs(4);

/// No round begins while the running repairs will occupy the uplink for longer than this. Otherwise a slow node would
/// reserve stripes that others could repair sooner.
const MAX_UPLINK_BACKLOG: Duration = Duration::from_secs(45);

/// The repairs that have been ordered, and whose results are not recorded yet.
pub(super) struct RunningRepairs {
    orders: mpsc::Sender<RepairOrder>,
    in_flight: InFlight,
    measurement: SpeedMeasurement,
}

/// The stripes of the running repairs, and the channels that report their progress.
#[derive(Default)]
struct InFlight {
    stripes: BTreeMap<StripeId, QueuedRepair>,
    /// One for each repair that has yet to fetch its sources.
    fetches: FuturesUnordered<oneshot::Receiver<()>>,
    results: FuturesUnordered<oneshot::Receiver<RepairResult>>,
}

/// A repair that has ended, with its entry from the queue.
struct FinishedRepair {
    queued: QueuedRepair,
    result: RepairResult,
}

/// The round that has just been ordered.
#[derive(Clone, Copy)]
struct Round {
    stripe_count: usize,
    /// Whether stripes are left in the queue.
    has_successor: bool,
}

impl InFlight {
    /// Waits until the next round may begin, or until all repairs have ended if there is none. Returns the ended ones.
    async fn wait_for_next_round(&mut self, repair: &Repair, mut round: Round) -> Vec<FinishedRepair> {
        let mut finished = Vec::new();
        while !self.results.is_empty() {
            let may_begin_next_round = round.has_successor && self.has_capacity(repair, round);
            let result = if may_begin_next_round {
                // Collect only the results that are ready.
                let Some(result) = self.results.next().now_or_never() else { break };
                result
            } else {
                // Wait for a result. A finished fetch may free capacity, so check again after each.
                tokio::select! {
                    biased;
                    Some(_) = self.fetches.next() => continue,
                    result = self.results.next() => result,
                }
            };
            if let Some(Ok(result)) = result
                && let Some(queued) = self.stripes.remove(&result.stripe)
            {
                // A stripe that was yielded to another holder goes back into the queue.
                round.has_successor |= result.outcome == RepairOutcome::Yielded;
                finished.push(FinishedRepair { queued, result });
            }
        }
        finished
    }

    /// Returns whether the running repairs leave capacity for another round like this one.
    fn has_capacity(&self, repair: &Repair, round: Round) -> bool {
        // Fewer than two rounds' worth of fetches may be pending. The next stripes are chosen as late as possible,
        // because the choice depends on which sources are busy.
        let is_fetching_done_soon = self.fetches.len() < 2 * round.stripe_count.max(1);
        // On a low budget one stripe takes minutes, and a more urgent one must not wait behind many.
        let bytes: u64 = self.stripes.values().map(|queued| queued.bytes).sum();
        let is_within_budget = self.stripes.len() <= 1 || bytes < round_limit(repair).bytes.saturating_mul(2);
        let upload_bytes = self.stripes.values().map(QueuedRepair::upload_bytes).sum();
        let is_within_backlog = repair.links.lock().uplink.send_time(upload_bytes) <= MAX_UPLINK_BACKLOG;
        self.stripes.len() <= MAX_CONCURRENT_STRIPES && is_fetching_done_soon && is_within_budget && is_within_backlog
    }
}

fn round_limit(repair: &Repair) -> BatchLimit {
    BatchLimit { bytes: repair.ctx.config.background_budget * ROUND_DURATION.as_secs(), send_time: ROUND_DURATION }
}

/// The start of the period over which repair's speed is measured.
struct SpeedMeasurement {
    began_at: Instant,
    /// How often the user had paused background work by then.
    pause_count: u64,
}

impl RunningRepairs {
    /// Returns an empty set, and the receiver of its orders. The channel holds all repairs that can be running.
    pub(super) fn new() -> (Self, mpsc::Receiver<RepairOrder>) {
        let (orders, order_receiver) = mpsc::channel(MAX_BATCH + MAX_CONCURRENT_STRIPES);
        let measurement = SpeedMeasurement { began_at: Instant::now(), pause_count: 0 };
        (Self { orders, in_flight: InFlight::default(), measurement }, order_receiver)
    }

    fn measure_from_now(&mut self, repair: &Repair) {
        self.measurement = SpeedMeasurement { began_at: Instant::now(), pause_count: repair.throttle.pause_count() };
    }

    /// Records that repairs have moved `bytes` in the current measurement. A failure or a pause by the user says
    /// nothing about the speed of the links, and is ignored.
    fn record_speed(&self, repair: &Repair, bytes: u64) {
        if bytes > 0 && repair.throttle.pause_count() == self.measurement.pause_count {
            repair.speed.lock().add(bytes, self.measurement.began_at.elapsed());
        }
    }
}

impl Survey<'_> {
    pub(super) fn has_repairs(&self) -> bool {
        !self.running.in_flight.results.is_empty() || !self.ledger.queue.is_empty()
    }

    /// Repairs the most urgent stripes. If more are queued, it returns before the last ones are done.
    pub(super) async fn repair_round(&mut self) {
        // An assessment may have queued a stripe again while it is being repaired.
        for stripe in self.running.in_flight.stripes.keys() {
            self.ledger.queue.remove(stripe);
        }
        let due = self.ledger.queue.take(round_limit(self.repair), &self.repair.links.lock(), Instant::now());
        let stripe_count = due.len();
        if stripe_count > 0 {
            self.order_repairs(due).await;
        }
        if stripe_count > 0 || self.has_repairs() {
            self.record_results(Round { stripe_count, has_successor: !self.ledger.queue.is_empty() }).await;
        }
        self.last_repair_round_at = Instant::now();
    }

    /// Assesses these stripes a last time, and orders the repairs that they still need.
    async fn order_repairs(&mut self, due: Vec<QueuedRepair>) {
        let repair = self.repair;
        if self.running.in_flight.results.is_empty() {
            self.running.measure_from_now(repair);
        }
        let stripes = Vec::from_iter(due.iter().map(|queued| queued.stripe));
        let batch = Arc::new(self.assess(&stripes, AssessmentCause::Repair).await);
        // Shards that are not on their homes are left to the next pass over all stripes.
        self.mark_misplaced(&batch);
        // Keep the queue's order. It differs between nodes, so they seldom want the same stripe at once.
        let mut plans = BTreeMap::from_iter(batch.plans.clone());
        for queued in due {
            let stripe = queued.stripe;
            let Some(plan) = plans.remove(&stripe) else { continue };
            // A stripe is queued with `Yield`, and comes back with `Compete` after it was yielded to another holder.
            let is_first_order = queued.if_reserved == IfReserved::Yield;
            if is_first_order && let Some(waited) = self.ledger.shortage_duration(&stripe, Instant::now()) {
                repair.ctx.metrics.repair_wait_seconds.observe(waited.as_secs_f64());
            }
            let (fetching, fetched) = oneshot::channel();
            let (done, result) = oneshot::channel();
            let if_reserved = queued.if_reserved;
            let order = RepairOrder { batch: batch.clone(), stripe, plan, if_reserved, fetching, done };
            // The channel closes only when the node stops.
            if self.running.orders.send(order).await.is_ok() {
                let in_flight = &mut self.running.in_flight;
                in_flight.stripes.insert(stripe, queued);
                in_flight.fetches.push(fetched);
                in_flight.results.push(result);
            }
        }
    }

    /// Waits until the next round may begin. Reports the finished repairs to the ledger and to peers.
    async fn record_results(&mut self, round: Round) {
        let repair = self.repair;
        let mut in_flight = std::mem::take(&mut self.running.in_flight);
        // Reports of lost shards are still handled during the wait.
        let ended = self.while_watching_alerts(in_flight.wait_for_next_round(repair, round)).await;
        self.running.in_flight = in_flight;
        let mut bytes = 0;
        let mut finished = Vec::new();
        for FinishedRepair { queued, result } in ended {
            bytes += self.record_result(&result);
            if result.outcome == RepairOutcome::Yielded {
                self.ledger.queue.put_back(queued);
            }
            finished.push(result);
        }
        // The gauge has the stripes that lack shards and that this node is responsible for.
        repair.ctx.metrics.repair_queue.set(self.ledger.led_short_stripe_count() as i64);
        let changes =
            Vec::from_iter(finished.iter().map(|result| (&*result.batch, result.stripe, result.changed_nodes.clone())));
        notify::announce_moves_of_batches(repair, &mut self.ledger, changes).await;
        self.publish_progress_if_due();
        self.running.record_speed(repair, bytes);
        if finished.iter().any(|result| result.outcome != RepairOutcome::Yielded) {
            self.running.measure_from_now(repair);
        }
    }

    /// Records one result in the ledger. Returns the bytes that the repair has moved, as the budget counts them.
    fn record_result(&mut self, result: &RepairResult) -> u64 {
        let &RepairResult { ref batch, stripe, outcome, ref changed_nodes } = result;
        if let (RepairOutcome::Repaired, Some(took)) = (outcome, self.ledger.shortage_duration(&stripe, Instant::now()))
        {
            self.repair.ctx.metrics.repair_seconds.observe(took.as_secs_f64());
        }
        self.ledger.record_outcome(&self.repair.repair_context(), stripe, outcome, !changed_nodes.is_empty());
        self.has_moved_shards |= !changed_nodes.is_empty();
        if outcome != RepairOutcome::Repaired {
            return 0;
        }
        let Some((_, plan)) = batch.plans.iter().find(|(planned, _)| *planned == stripe) else { return 0 };
        // Taking shards out of the trash moves no bytes.
        let has_rebuilt = plan.steps.iter().any(|step| matches!(step, RepairStep::Rebuild { .. }));
        if has_rebuilt { repair_cost(&batch.stripes[&stripe], plan.steps.len()) } else { 0 }
    }

    /// Runs a round of repairs now and then. Rebalancing calls this between its moves, which can take hours in total.
    /// Returns whether it should stop, because a shard was lost or a node has gone down.
    pub(super) async fn repair_and_check_for_urgent_work(&mut self) -> bool {
        if self.last_repair_round_at.elapsed() >= ROUND_DURATION {
            self.repair_round().await;
        }
        self.publish_progress_if_due();
        self.repair.alerts.has_losses() || self.ledger.has_node_gone_down(&self.repair.membership.view())
    }
}
