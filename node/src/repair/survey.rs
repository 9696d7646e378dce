//! The loop that drives repair: it asks what the [`Ledger`] wants to know, and carries out what it decides.
//!
//! Repairs go in short steps, so news is heard soon however long the queue is. Everything is idempotent: a step that is
//! cut short or run twice does no harm.

mod meanwhile;
mod pass;
mod rebalance;
mod shedding;
mod steps;

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use potluck_proto::id::StripeId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use self::pass::{Passed, inventoried};
use self::shedding::Shedding;
use self::steps::RunningRepairs;
use super::{Repair, notify, poll, rebuild, retrial};
use crate::metrics::label::Loop;
use crate::policy::agenda::{BATCH, Cause};
use crate::policy::census::live_indices;
use crate::policy::ledger::Ledger;
use crate::policy::moves::Assessed;
pub use crate::policy::moves::STEADY_AFTER;
use crate::policy::situation::Situation;

/// How long changes of the view are gathered before the pass that they call for.
const GATHER: Duration = Duration::from_millis(500);

/// How long the notices of others' repairs are gathered before a look takes them in.
const MOVES_GATHERED: Duration = Duration::from_secs(10);

const LOOPS: [Loop; 3] = [Loop::Survey, Loop::Repair, Loop::Rebalance];

enum Work {
    Pass,
    CatchUp,
    Agenda,
    Repair,
    Shed,
}

struct Survey<'a> {
    repair: &'a Arc<Repair>,
    ledger: Ledger,
    shedding: Shedding,
    running: RunningRepairs,
    /// When the survey last turned from repair to other work.
    repaired: Instant,
    /// No figures are published out of turn before this time.
    next_update: Instant,
    passed: Option<Passed>,
    /// Some shard has been placed or moved since the last pass began.
    has_moved: bool,
}

/// Surveys and repairs until `stop` is set.
pub async fn run(repair: Arc<Repair>, mut stop: watch::Receiver<bool>) {
    let ledger = Ledger::new(repair.membership.view());
    let now = Instant::now();
    let (running, ordered) = RunningRepairs::new();
    let mut survey = Survey {
        repair: &repair,
        ledger,
        shedding: Shedding::default(),
        running,
        repaired: now,
        next_update: now,
        passed: None,
        has_moved: false,
    };
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = survey.run() => {}
        () = rebuild::carry_out(&repair, ordered) => {}
    }
}

impl<'a> Survey<'a> {
    async fn run(&mut self) {
        let repair = self.repair;
        LOOPS.into_iter().for_each(|which| repair.ctx.metrics.loop_started(which, repair.ctx.uptime()));
        let mut views = repair.membership.watch();
        let mut view = repair.membership.view();
        let mut next_pass = Instant::now() + GATHER;
        let mut soonest_pass = next_pass;
        let mut catch_up_due = None;
        loop {
            if self.has_moved && self.ledger.wants_more() {
                next_pass = next_pass.min(Instant::now() + GATHER);
            }
            let work = tokio::select! {
                biased;
                () = sleep_until(next_pass) => Work::Pass,
                _ = views.changed() => {
                    let at = repair.situation();
                    if self.ledger.is_pressing(&at, &view) {
                        next_pass = next_pass.min(at.now + GATHER);
                    } else if view.up != at.view.up {
                        catch_up_due = self.sooner(catch_up_due, GATHER);
                    }
                    view = at.view;
                    continue;
                }
                () = repair.alerts.pass_wanted.notified() => {
                    next_pass = next_pass.min(soonest_pass);
                    continue;
                }
                () = repair.alerts.move_reported.notified(), if self.ledger.has_short() => {
                    catch_up_due = self.sooner(catch_up_due, MOVES_GATHERED);
                    continue;
                }
                () = sleep_until(catch_up_due.unwrap_or(next_pass)) => Work::CatchUp,
                () = sleep_until(self.ledger.agenda.next().unwrap_or(next_pass)) => Work::Agenda,
                () = repair.alerts.wait() => Work::Agenda,
                () = std::future::ready(()), if self.has_repairs() => Work::Repair,
                () = std::future::ready(()), if self.shedding.is_cut_short => Work::Shed,
            };
            let began = Instant::now();
            match work {
                Work::Pass => {
                    (view, catch_up_due, self.has_moved) = (repair.membership.view(), None, false);
                    self.pass().await;
                    repair.ctx.metrics.surveyed(repair.ctx.uptime());
                    soonest_pass = Instant::now() + self.pause();
                    next_pass = Instant::now() + repair.ctx.config.survey_interval.max(self.pause());
                }
                Work::CatchUp => {
                    catch_up_due = None;
                    self.catch_up().await;
                }
                Work::Agenda => self.work_agenda().await,
                Work::Repair => self.repair_step().await,
                Work::Shed => self.shed(next_pass.saturating_duration_since(began)).await,
            }
            LOOPS
                .into_iter()
                .for_each(|which| repair.ctx.metrics.loop_ran(which, began.elapsed(), repair.ctx.uptime()));
        }
    }

    /// The time of a catching up that is wanted `within` so long, unless one is `due` earlier.
    fn sooner(&self, due: Option<Instant>, within: Duration) -> Option<Instant> {
        due.into_iter().chain([self.next_update.max(Instant::now() + within)]).min()
    }

    /// Tells the ledger which nodes are up and which shards have moved, and asks returned nodes for their lineage.
    async fn follow(&mut self) -> Situation<'a> {
        let repair = self.repair;
        let at = self.repair.situation();
        for node in repair.inventory.holders() {
            let generation = at.view.table.record(&node).map(|record| record.generation);
            self.ledger.locations.meet(node, || repair.scores.away_since(&node, generation, at.now));
        }
        self.ledger.set_unheard(repair.inventory.unheard(&at.view));
        let mut back = self.ledger.follow(&at, repair.alerts.take_moved());
        back.retain(|node| *node != at.view.me);
        self.ledger.heard(&at, at.view.me, &repair.store.lineage());
        let mut replies = poll::ask_each(repair, &at.view, back.into_iter().map(|node| (node, Vec::new())));
        while let Some((node, _, reply)) = replies.next().await {
            reply.iter().for_each(|reply| self.ledger.heard(&at, node, &reply.lineage));
        }
        drop(replies);
        at
    }

    /// Looks at all stripes that are due, with a repair step and the moves after each batch.
    async fn work_agenda(&mut self) {
        self.take_alerts().await;
        while let Some((cause, stripes)) = self.ledger.agenda.take(Instant::now()) {
            if cause == Cause::Verify && self.ledger.misses_anybody(&self.repair.membership.view()) {
                let later = Instant::now() + self.repair.ctx.config.survey_interval;
                stripes.into_iter().for_each(|stripe| self.ledger.agenda.add(stripe, later, cause));
                return;
            }
            let found = self.look(&stripes, cause).await;
            self.publish_if_due();
            self.repair_step().await;
            self.rebalance(&found, cause).await;
            // Alerts do not follow each other, or a stream of them would keep the pass from ending.
            if cause != Cause::Loss {
                self.take_alerts().await;
            }
        }
    }

    /// Puts the stripes that have lost a shard on the agenda. If this node has no other, it alerts the holders instead.
    async fn take_alerts(&mut self) {
        let repair = self.repair;
        let now = Instant::now();
        let is_held = |stripe: &StripeId| live_indices(&repair.store.held(stripe)).next().is_some();
        let (held, gone): (Vec<_>, Vec<_>) = repair.alerts.take().into_iter().partition(is_held);
        held.into_iter().for_each(|stripe| self.ledger.agenda.add(stripe, now, Cause::Loss));
        for batch in gone.chunks(BATCH) {
            notify::lost(repair, &self.ledger, batch).await;
        }
    }

    /// Asks about a batch of stripes and lets the ledger judge the answers.
    async fn look(&mut self, stripes: &[StripeId], cause: Cause) -> Assessed {
        let repair = self.repair;
        let ledger = &mut self.ledger;
        let at = repair.situation();
        ledger.follow(&at, repair.alerts.take_moved());
        let is_wanted = |stripe: &&StripeId| !repair.vaults.live_sets.is_given_up(stripe, &repair.store.held(stripe));
        let wanted: Vec<_> = stripes.iter().filter(is_wanted).copied().collect();
        for stripe in &wanted {
            if ledger.locations.scheme(stripe).is_none()
                && let Some(known) = inventoried(repair, &at.view, *stripe, &repair.store.held(stripe))
            {
                ledger.remember(&at, known, false);
            }
        }
        let mut answers =
            poll::ask(repair, &at.view, &wanted, |stripe, scheme| ledger.whom(&at, stripe, scheme, cause)).await;
        if cause.searches() {
            let short = poll::short_of(repair, &answers, |stripe, scheme| ledger.enough(stripe, scheme));
            poll::ask_everybody(repair, &at.view, &mut answers, &short).await;
        }
        ledger.complete(&at, &mut answers);
        retrial::discount(repair, &at.view, &mut answers, cause == Cause::Repair).await;
        poll::ask_evicted(repair, &at.view, &mut answers).await;
        ledger.assess(&Situation { view: at.view, ..repair.situation() }, cause, answers)
    }
}
