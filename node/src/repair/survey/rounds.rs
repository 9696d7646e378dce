//! Takes stripes from the repair queue, sends orders for them to `rebuild`, and records the results.
//!
//! The repair task (`Survey`) does this in *rounds* of a few seconds' work. Each round begins with an *assessment*,
//! which asks the holders whether the stripes still need repair. That overlaps with the last transfers of the previous
//! round, so the links never wait for an assessment or for one slow stripe. The *ledger* is repair's state, and the
//! *budget* is the rate limit for background work.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use potluck_proto::id::StripeId;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::Survey;
use crate::repair::policy::agenda::AssessmentCause;
use crate::repair::policy::census::repair_cost;
use crate::repair::policy::ledger::RepairOutcome;
use crate::repair::policy::plan::RepairStep;
use crate::repair::policy::queue::MAX_BATCH;
use crate::repair::rebuild::{MAX_CONCURRENT_STRIPES, RepairBatch, RepairOrder, RepairResult};
use crate::repair::{Repair, notify};

/// One round repairs as much as the background budget allows in this time.
const ROUND_DURATION: Duration = Duration::from_secs(4);

/// The repairs that have been ordered, and whose results are not recorded yet.
pub(super) struct RunningRepairs {
    orders: mpsc::Sender<RepairOrder>,
    stripes: BTreeSet<StripeId>,
    results: FuturesUnordered<oneshot::Receiver<RepairResult>>,
    measurement: SpeedMeasurement,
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
        (Self { orders, stripes: BTreeSet::new(), results: FuturesUnordered::new(), measurement }, order_receiver)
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
        !self.running.results.is_empty() || !self.ledger.queue.is_empty()
    }

    /// Repairs the most urgent stripes. If more are queued, it returns before the last ones are done.
    pub(super) async fn repair_round(&mut self) {
        // An assessment may have queued a stripe again while it is being repaired.
        for stripe in &self.running.stripes {
            self.ledger.queue.remove(stripe);
        }
        let budget_bytes = self.repair.ctx.config.background_budget * ROUND_DURATION.as_secs();
        let due_stripes = self.ledger.queue.take(budget_bytes);
        if !due_stripes.is_empty() {
            self.order_repairs(&due_stripes).await;
        }
        if !due_stripes.is_empty() || self.has_repairs() {
            self.record_results(self.max_overlapping_repairs(due_stripes.len())).await;
        }
        self.last_repair_round_at = Instant::now();
    }

    /// Returns how many repairs may go on running while the next round is assessed, after one of `round_size` stripes.
    fn max_overlapping_repairs(&self, round_size: usize) -> usize {
        if self.ledger.queue.is_empty() {
            return 0;
        }
        // On a low budget one stripe takes minutes, and a more urgent one must not wait behind many.
        let just_under_two_rounds = (2 * round_size).saturating_sub(1);
        MAX_CONCURRENT_STRIPES.min(just_under_two_rounds)
    }

    /// Assesses these stripes a last time, and orders the repairs that they still need.
    async fn order_repairs(&mut self, stripes: &[StripeId]) {
        let repair = self.repair;
        if self.running.results.is_empty() {
            self.running.measure_from_now(repair);
        }
        let batch = Arc::new(RepairBatch::new(self.assess(stripes, AssessmentCause::Repair).await));
        // Shards that are not on their homes are left to the next pass over all stripes.
        self.mark_misplaced(&batch.assessed);
        // Restore the queue's order. It differs between nodes, so they seldom want the same stripe at once.
        let mut plans = batch.assessed.plans.clone();
        plans.sort_by_key(|(stripe, _)| stripes.iter().position(|queued| queued == stripe));
        for (stripe, plan) in plans {
            if let Some(waited) = self.ledger.shortage_duration(&stripe, Instant::now()) {
                repair.ctx.metrics.repair_wait_seconds.observe(waited.as_secs_f64());
            }
            let (done, result) = oneshot::channel();
            // The channel closes only when the node stops.
            if self.running.orders.send(RepairOrder { batch: batch.clone(), stripe, plan, done }).await.is_ok() {
                self.running.stripes.insert(stripe);
                self.running.results.push(result);
            }
        }
    }

    /// Waits until only `max_still_running` repairs are running. Reports the finished ones to the ledger and to peers.
    async fn record_results(&mut self, max_still_running: usize) {
        let repair = self.repair;
        let mut results = std::mem::take(&mut self.running.results);
        let count = results.len().saturating_sub(max_still_running);
        // Reports of lost shards are still handled during the wait.
        let finished: Vec<_> = self.while_watching_alerts(results.by_ref().take(count).collect()).await;
        self.running.results = results;
        let finished = Vec::from_iter(finished.into_iter().flatten());
        let mut bytes = 0;
        for result in &finished {
            bytes += self.record_result(result);
        }
        // The gauge has the stripes that lack shards and that this node is responsible for.
        repair.ctx.metrics.repair_queue.set(self.ledger.led_short_stripe_count() as i64);
        let changes = Vec::from_iter(
            finished.iter().map(|result| (&result.batch.assessed, result.stripe, result.changed_nodes.clone())),
        );
        notify::announce_moves_of_batches(repair, &mut self.ledger, changes).await;
        self.publish_progress_if_due();
        self.running.record_speed(repair, bytes);
        if count > 0 {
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
        self.running.stripes.remove(&stripe);
        self.has_moved_shards |= !changed_nodes.is_empty();
        if outcome != RepairOutcome::Repaired {
            return 0;
        }
        let Some((_, plan)) = batch.assessed.plans.iter().find(|(planned, _)| *planned == stripe) else { return 0 };
        // Taking shards out of the trash moves no bytes.
        let has_rebuilt = plan.steps.iter().any(|step| matches!(step, RepairStep::Rebuild { .. }));
        if has_rebuilt { repair_cost(&batch.assessed.stripes[&stripe], plan.steps.len()) } else { 0 }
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
