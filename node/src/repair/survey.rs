//! The survey: the task that drives repair. It gathers the facts that the *ledger* (repair's state, in
//! `policy::ledger`) asks for, and executes the ledger's decisions. It alternates between these kinds of work:
//!
//! - A *pass* visits all local stripes, and puts those that may need work on the ledger's `agenda`.
//! - An *assessment* asks peers which shards of those stripes they hold, and queues the repairs. Its `AssessmentCause`
//!   decides whom it asks. Afterwards misplaced shards are moved to their homes.
//! - A round of queued repairs takes a few seconds, so reports of lost shards are handled soon however long the queue
//!   is.
//! - A *catch-up* assesses, between two passes, the stripes that lack shards and whose holders have reported a change.
//! - *Shedding* hands over the shards that exceed this node's capacity.
//!
//! Everything is idempotent: work that is cut short or runs twice does no harm.

mod interim;
mod pass;
mod rebalance;
mod rounds;
mod shedding;

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use potluck_proto::id::{NodeId, StripeId};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use self::pass::CompletedPass;
pub(crate) use self::pass::describe_from_inventory;
use self::rounds::RunningRepairs;
use self::shedding::Shedding;
use super::policy::agenda::{ASSESSMENT_BATCH, AssessmentCause};
use super::policy::census::live_indices;
use super::policy::context::RepairContext;
use super::policy::ledger::RepairLedger;
use super::policy::moves::AssessedBatch;
pub use super::policy::moves::STEADY_AFTER;
use super::{Repair, failed_claims, notify, poll, rebuild};
use crate::membership::View;
use crate::metrics::label::Loop;

/// How long changes of the membership (the `View`) are batched before the pass that they trigger.
const VIEW_BATCH_DELAY: Duration = Duration::from_millis(500);

/// How long alerts of other nodes' repairs are batched before an assessment.
const MOVE_BATCH_DELAY: Duration = Duration::from_secs(10);

/// The names under which this task appears in the metrics of background loops.
const LOOPS: [Loop; 3] = [Loop::Survey, Loop::Repair, Loop::Rebalance];

/// The next thing that the survey does.
enum SurveyWork {
    /// Visit all stripes.
    Pass,
    /// Assess reported changes between two passes, and publish repair's progress for the node's status.
    CatchUp,
    /// Assess the stripes that are due.
    Agenda,
    /// Run one round of queued repairs.
    Repair,
    /// Go on handing over shards that exceed the capacity.
    Shed,
}

/// When the next pass and the next catch-up are due.
struct Schedule {
    next_pass: Instant,
    /// A pass that a caller requests does not start before this time.
    earliest_requested_pass: Instant,
    catch_up_due: Option<Instant>,
    /// The view with which the next change of the membership is compared.
    view: Arc<View>,
}

impl Schedule {
    fn pass_no_later_than(&mut self, time: Instant) {
        self.next_pass = self.next_pass.min(time);
    }

    fn catch_up_no_later_than(&mut self, time: Instant) {
        self.catch_up_due = Some(self.catch_up_due.map_or(time, |due| due.min(time)));
    }
}

/// The state of the survey task.
struct Survey<'a> {
    repair: &'a Arc<Repair>,
    ledger: RepairLedger,
    shedding: Shedding,
    running: RunningRepairs,
    /// When the last round of repairs ended.
    last_repair_round_at: Instant,
    /// Progress is not published again between passes before this time.
    next_publish_at: Instant,
    last_pass: Option<CompletedPass>,
    /// Some shard has been placed or moved since the last pass began.
    has_moved_shards: bool,
}

/// Surveys and repairs until `stop` is set.
pub(crate) async fn run(repair: Arc<Repair>, mut stop: watch::Receiver<bool>) {
    let ledger = RepairLedger::new(repair.membership.view());
    let now = Instant::now();
    let (running, orders) = RunningRepairs::new();
    let mut survey = Survey {
        repair: &repair,
        ledger,
        shedding: Shedding::default(),
        running,
        last_repair_round_at: now,
        next_publish_at: now,
        last_pass: None,
        has_moved_shards: false,
    };
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = survey.run() => {}
        () = rebuild::run_orders(&repair, orders) => {}
    }
}

impl<'a> Survey<'a> {
    /// Waits for the most important work that is due and does it, forever.
    async fn run(&mut self) {
        let repair = self.repair;
        for background_loop in LOOPS {
            repair.ctx.metrics.loop_started(background_loop, repair.ctx.uptime());
        }
        let mut views = repair.membership.watch();
        let view = repair.membership.view();
        let first_pass = Instant::now() + VIEW_BATCH_DELAY;
        let mut schedule =
            Schedule { next_pass: first_pass, earliest_requested_pass: first_pass, catch_up_due: None, view };
        loop {
            // The ledger tracks only a bounded window of the stripes that need work. Once those are done, a pass
            // refills it.
            if self.has_moved_shards && self.ledger.can_refill_window() {
                schedule.pass_no_later_than(Instant::now() + VIEW_BATCH_DELAY);
            }
            let next_pass = schedule.next_pass;
            let work = tokio::select! {
                biased;
                () = sleep_until(next_pass) => SurveyWork::Pass,
                _ = views.changed() => {
                    self.on_view_change(&mut schedule);
                    continue;
                }
                () = repair.alerts.survey_wanted.notified() => {
                    schedule.pass_no_later_than(schedule.earliest_requested_pass);
                    continue;
                }
                () = repair.alerts.move_reported.notified(), if self.ledger.has_short_stripes() => {
                    schedule.catch_up_no_later_than(self.catch_up_time(MOVE_BATCH_DELAY));
                    continue;
                }
                () = sleep_until(schedule.catch_up_due.unwrap_or(next_pass)) => SurveyWork::CatchUp,
                () = sleep_until(self.ledger.agenda.next().unwrap_or(next_pass)) => SurveyWork::Agenda,
                () = repair.alerts.wait_for_loss() => SurveyWork::Agenda,
                () = std::future::ready(()), if self.has_repairs() => SurveyWork::Repair,
                () = std::future::ready(()), if self.shedding.has_work_left => SurveyWork::Shed,
            };
            self.perform(work, &mut schedule).await;
        }
    }

    /// Schedules a pass or a catch-up, if the change of the membership calls for one.
    fn on_view_change(&self, schedule: &mut Schedule) {
        let context = self.repair.repair_context();
        if self.ledger.needs_immediate_pass(&context, &schedule.view) {
            schedule.pass_no_later_than(context.now + VIEW_BATCH_DELAY);
        } else if schedule.view.up != context.view.up {
            schedule.catch_up_no_later_than(self.catch_up_time(VIEW_BATCH_DELAY));
        }
        schedule.view = context.view;
    }

    /// Does one piece of work, and updates the schedule and the metrics.
    async fn perform(&mut self, work: SurveyWork, schedule: &mut Schedule) {
        let repair = self.repair;
        let began = Instant::now();
        match work {
            SurveyWork::Pass => {
                schedule.view = repair.membership.view();
                schedule.catch_up_due = None;
                self.has_moved_shards = false;
                self.pass().await;
                repair.ctx.metrics.surveyed(repair.ctx.uptime());
                schedule.earliest_requested_pass = Instant::now() + self.min_pause();
                schedule.next_pass = Instant::now() + repair.ctx.config.survey_interval.max(self.min_pause());
            }
            SurveyWork::CatchUp => {
                schedule.catch_up_due = None;
                self.catch_up().await;
            }
            SurveyWork::Agenda => self.assess_due_stripes().await,
            SurveyWork::Repair => self.repair_round().await,
            SurveyWork::Shed => self.shed(schedule.next_pass.saturating_duration_since(began)).await,
        }
        for background_loop in LOOPS {
            repair.ctx.metrics.loop_ran(background_loop, began.elapsed(), repair.ctx.uptime());
        }
    }

    /// Returns the time for a catch-up after `delay`. It is not before progress may be published again.
    fn catch_up_time(&self, delay: Duration) -> Instant {
        self.next_publish_at.max(Instant::now() + delay)
    }

    /// Informs the ledger of the current membership, of moved shards, and of nodes that have lost shards.
    async fn update_ledger(&mut self) -> RepairContext<'a> {
        let repair = self.repair;
        let context = self.repair.repair_context();
        self.register_inventory_holders(&context);
        let returned_nodes = self.ledger.apply_view(&context, repair.alerts.take_moves());
        self.poll_lineages(&context, returned_nodes).await;
        context
    }

    /// Registers all holders that occur in the inventory with the ledger's cache of shard locations. Also tells the
    /// ledger which nodes have not reported their shards to the inventory.
    fn register_inventory_holders(&mut self, context: &RepairContext<'_>) {
        let repair = self.repair;
        for node in repair.inventory.holders() {
            let generation = context.view.table.record(&node).map(|record| record.generation);
            let absent_since = || repair.scores.away_since(&node, generation, context.now);
            self.ledger.locations.register(node, absent_since);
        }
        self.ledger.set_unreported(repair.inventory.unreported_nodes(&context.view));
    }

    /// Records the *lineage* of this node and of the `returned_nodes`: an id of their store, which changes if they have
    /// lost shards.
    async fn poll_lineages(&mut self, context: &RepairContext<'_>, mut returned_nodes: Vec<NodeId>) {
        let repair = self.repair;
        returned_nodes.retain(|node| *node != context.view.me);
        self.ledger.record_lineage(context, context.view.me, &repair.store.lineage());
        // Every reply has the lineage, so no stripe needs to be named.
        let empty_queries = returned_nodes.into_iter().map(|node| (node, Vec::new()));
        let mut replies = poll::ask_each(repair, &context.view, empty_queries);
        while let Some((node, _, reply)) = replies.next().await {
            if let Some(reply) = reply {
                self.ledger.record_lineage(context, node, &reply.lineage);
            }
        }
    }

    /// Assesses all stripes that are due. Each batch is followed by a round of repairs, and by the moves of its shards.
    async fn assess_due_stripes(&mut self) {
        self.take_alerts().await;
        while let Some((cause, stripes)) = self.ledger.agenda.take(Instant::now()) {
            // If a node has gone down, postpone routine checks and their moves, so that the next pass can begin.
            if cause == AssessmentCause::Verify && self.ledger.has_node_gone_down(&self.repair.membership.view()) {
                let later = Instant::now() + self.repair.ctx.config.survey_interval;
                for stripe in stripes {
                    self.ledger.agenda.add(stripe, later, cause);
                }
                return;
            }
            let batch = self.assess(&stripes, cause).await;
            self.publish_progress_if_due();
            self.repair_round().await;
            self.rebalance(&batch, cause).await;
            // Two batches of alerts never run back to back, or a stream of them would keep the pass from ending.
            if cause != AssessmentCause::Loss {
                self.take_alerts().await;
            }
        }
    }

    /// Puts the stripes that have lost a shard on the agenda. If no live shard is left here, it alerts the holders
    /// instead.
    async fn take_alerts(&mut self) {
        let repair = self.repair;
        let now = Instant::now();
        let has_live_shard = |stripe: &StripeId| live_indices(&repair.store.shards_of(stripe)).next().is_some();
        let (stored_here, gone_here): (Vec<_>, Vec<_>) =
            repair.alerts.take_losses().into_iter().partition(has_live_shard);
        for stripe in stored_here {
            self.ledger.agenda.add(stripe, now, AssessmentCause::Loss);
        }
        for batch in gone_here.chunks(ASSESSMENT_BATCH) {
            notify::announce_losses(repair, &self.ledger, batch).await;
        }
    }

    /// Asks peers which shards of a batch of stripes they hold, and lets the ledger plan the repairs.
    async fn assess(&mut self, stripes: &[StripeId], cause: AssessmentCause) -> AssessedBatch {
        let repair = self.repair;
        let ledger = &mut self.ledger;
        let context = repair.repair_context();
        ledger.apply_view(&context, repair.alerts.take_moves());
        // Skip the stripes that garbage collection has given up.
        let is_wanted =
            |stripe: &&StripeId| !repair.vaults.live_sets.is_abandoned(stripe, &repair.store.shards_of(stripe));
        let wanted: Vec<_> = stripes.iter().filter(is_wanted).copied().collect();
        cache_unknown_stripes(repair, ledger, &context, &wanted);
        let mut answers = poll::take_census(repair, &context.view, &wanted, |stripe, scheme| {
            ledger.nodes_to_ask(&context, stripe, scheme, cause)
        })
        .await;
        // A search for missing shards goes on to all nodes if the likely ones have too few.
        if cause.searches() {
            let short_stripes = poll::stripes_with_too_few_shards(repair, &answers, |stripe, scheme| {
                ledger.enough_shards(stripe, scheme)
            });
            poll::ask_all_nodes(repair, &context.view, &mut answers, &short_stripes).await;
        }
        // The nodes that were not asked are assumed to have what the ledger's cache of shard locations says.
        ledger.fill_in_remembered(&context, &mut answers);
        // Shards that have failed an audit do not count, until their holder delivers them intact. That download is
        // worth the traffic only if it may save a rebuild.
        let failed_claims = if cause == AssessmentCause::Repair {
            failed_claims::FailedClaims::Retry
        } else {
            failed_claims::FailedClaims::Ignore
        };
        failed_claims::drop_failed_claims(repair, &context.view, &mut answers, failed_claims).await;
        poll::ask_evicted(repair, &context.view, &mut answers).await;
        // The polls took time, so read the clock again, but keep the membership by which the nodes were asked.
        let context = RepairContext { view: context.view, ..repair.repair_context() };
        ledger.assess(&context, cause, answers)
    }

    /// Marks a batch's misplaced shards, so that the next pass assesses them again. It moves nothing.
    fn mark_misplaced(&mut self, batch: &AssessedBatch) {
        // With the cause `Repair`, the ledger only marks the shards, and returns no moves.
        let is_store_full = false;
        self.ledger.plan_moves(&self.repair.repair_context(), batch, AssessmentCause::Repair, is_store_full);
    }
}

/// Starts the ledger's cache with the inventory's holders, for those `stripes` that it does not know yet.
fn cache_unknown_stripes(
    repair: &Repair,
    ledger: &mut RepairLedger,
    context: &RepairContext<'_>,
    stripes: &[StripeId],
) {
    for stripe in stripes {
        let is_cached = ledger.locations.contains(stripe);
        if !is_cached
            && let Some(entry) =
                describe_from_inventory(repair, &context.view, *stripe, &repair.store.shards_of(stripe))
        {
            // This argument affects only the return value, which is not needed here.
            let is_store_full = false;
            ledger.cache_from_inventory(context, entry, is_store_full);
        }
    }
}
