//! Publishes the node's margin: after each pass, and also during one.
//!
//! Repairs and moves can take hours, and on a low budget a single one takes minutes. So the node goes on looking at
//! new and doubtful stripes while it waits for them.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use potluck_proto::id::StripeId;
use tokio::time::{Instant, sleep_until};

use super::{GATHER, Survey};
use crate::monitoring::overview::Counted;
use crate::repair::decide::agenda::{BATCH, Cause};
use crate::repair::decide::ledger::{Ledger, Margin};
use crate::store::ShardState;

/// The pause between two counts out of turn, for each shard held. It keeps their cost to a small part of one core.
const PAUSE_A_SHARD: Duration = Duration::from_micros(50);

/// The shortest pause between a pass and one that a caller wants.
const SHORTEST_PAUSE: Duration = Duration::from_secs(1);

/// During a pass the margin is counted this often, and whenever a node has come or gone.
const RECOUNT: Duration = Duration::from_secs(60);

/// Most stripes looked at before one count out of turn.
const CAUGHT_UP: usize = 4 * BATCH;

impl Survey<'_> {
    /// The pause between two counts out of turn.
    pub(super) fn pause(&self) -> Duration {
        (PAUSE_A_SHARD * u32::try_from(self.core.store.usage().shards).unwrap_or(u32::MAX)).max(SHORTEST_PAUSE)
    }

    /// Counts between two pieces of work, if the last count is old or nodes have come or gone. After a `loss` the
    /// next caller gets a new count.
    pub(super) async fn recount_if_due(&mut self, loss: bool) {
        let Some(last) = self.core.overview.counted.borrow().clone() else { return self.recount(true).await };
        last.has_lost_since.fetch_or(loss, Ordering::Relaxed);
        let is_outdated = last.predates(&self.core.membership.view()) && Instant::now() >= self.next_count;
        if is_outdated || last.at.elapsed() >= RECOUNT.max(self.pause()) {
            self.recount(true).await;
        }
    }

    /// Waits for `work`, and keeps the count current meanwhile.
    pub(super) async fn counting<T>(&mut self, work: impl Future<Output = T>) -> T {
        let (core, mut work) = (self.core, pin!(work));
        let mut views = core.membership.watch();
        loop {
            let (last, now) = (core.overview.counted.borrow().clone(), Instant::now());
            let due = match last {
                _ if self.is_count_wanted => self.next_count,
                Some(last) if !last.predates(&core.membership.view()) => last.at + RECOUNT.max(self.pause()),
                _ => self.next_count.max(now + GATHER),
            };
            let is_wanted = tokio::select! {
                biased;
                done = &mut work => return done,
                () = sleep_until(due) => false,
                () = core.overview.count_wanted.notified() => true,
                () = core.alerts.wait() => true,
                _ = views.changed() => continue,
            };
            self.is_count_wanted = is_wanted;
            if !is_wanted {
                let mut catching_up = self.catch_up();
                tokio::select! {
                    biased;
                    () = &mut catching_up => {}
                    done = &mut work => {
                        catching_up.await;
                        return done;
                    }
                }
            }
        }
    }

    /// Looks at the stripes that memory cannot weigh, and counts. It repairs and moves nothing.
    pub(super) fn catch_up(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let (core, view) = (self.core, self.follow().await.view);
            self.take_alerts().await;
            let lost = self.ledger.agenda.take_for(Cause::Loss, Instant::now());
            self.glance(&lost, Cause::Loss).await;
            let (mut after, mut unsettled) = (None, Vec::new());
            while unsettled.len() < CAUGHT_UP {
                let stripes = core.store.stripes(after, BATCH);
                let Some(last) = stripes.last() else { break };
                after = Some(*last);
                let is_open = |it: &StripeId| self.ledger.is_unsettled(&view, it) && !core.sweeps.has_condemned(it);
                unsettled.extend(stripes.into_iter().filter(is_open));
                tokio::task::yield_now().await;
            }
            self.glance(&unsettled, Cause::Change).await;
            // A first look leaves it to a search if shards are not where they should be.
            unsettled.retain(|stripe| self.ledger.locations.scheme(stripe).is_none());
            self.glance(&unsettled, Cause::Search).await;
            self.look_at_acknowledged().await;
            self.recount(false).await;
        })
    }

    /// Looks again at the stripes that seemed short, perhaps while their put was running, and are now acknowledged.
    pub(super) async fn look_at_acknowledged(&mut self) {
        let mut arrivals = self.core.overview.arrivals.all();
        arrivals.retain(|stripe, arrival| arrival.needs_look && self.ledger.is_short(stripe));
        self.glance(&arrivals.keys().copied().collect::<Vec<_>>(), Cause::Search).await;
        self.core.overview.arrivals.looked_at(&arrivals);
    }

    /// Looks at stripes, and leaves their moves to the next pass.
    async fn glance(&mut self, stripes: &[StripeId], cause: Cause) {
        for batch in stripes.chunks(BATCH) {
            let found = self.look(batch, cause).await;
            self.ledger.moves(&self.core.situation(), &found, Cause::Repair, false);
        }
    }

    /// Publishes a count from memory. One that `is_interim` comes before looks that are due.
    pub(super) async fn recount(&mut self, is_interim: bool) {
        let core = self.core;
        let (at, shards) = (core.situation(), core.store.usage().shards);
        let mut margin = Margin::new(&at.view);
        margin.is_changing = !self.ledger.follow(&at, BTreeMap::new()).is_empty();
        // An arrival stays in charge of its stripe until the ledger knows better.
        let is_covered = |ledger: &Ledger, stripe: &StripeId, needs_look: bool| {
            ledger.locations.scheme(stripe).is_some() && !(needs_look && ledger.is_short(stripe))
        };
        let mut covered = core.overview.arrivals.all();
        let mut stripes = core.store.stripes(None, BATCH);
        loop {
            for stripe in stripes.iter().filter(|stripe| !core.sweeps.has_condemned(stripe)) {
                let held = core.held(stripe);
                let Some(live) = held.iter().find(|held| held.state == ShardState::Live) else { continue };
                let needs_look = core.overview.arrivals.needs_look(stripe);
                if needs_look.is_some_and(|needs_look| !is_covered(&self.ledger, stripe, needs_look)) {
                    covered.remove(stripe);
                } else if !core.sweeps.is_waiting(stripe, &held) {
                    self.ledger.note_live(&at, *stripe);
                    // What only a delay keeps is deleted. A recode leaves its weak copies so, for weeks.
                    self.ledger.weigh(&at, stripe, live, core.endings.is_ending(&held), &mut margin);
                }
            }
            let Some(last) = stripes.get(BATCH - 1) else { break };
            stripes = core.store.stripes(Some(*last), BATCH);
            tokio::task::yield_now().await;
        }
        let (repair_bytes, has_lost_since) = (self.ledger.repair_bytes(), false.into());
        let counted = Counted { margin, repair_bytes, has_lost_since, is_interim, shards, view: at.view, at: at.now };
        // A reader takes the arrivals first, so it finds each stripe in one of the two.
        core.overview.counted.send_modify(|last| {
            core.overview.arrivals.counted(&covered);
            *last = Some(Arc::new(counted));
        });
        self.next_count = Instant::now() + self.pause();
    }
}
