//! Publishes the node's margin: after each pass, and also during one, since repairs and moves can take hours.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::Survey;
use crate::overview::Counted;
use crate::repair::agenda::BATCH;
use crate::repair::census::NodesByStripe;
use crate::repair::ledger::Margin;
use crate::store::ShardState;

/// The pause between two counts out of turn, for each shard held. It keeps their cost to a small part of one core.
const PAUSE_A_SHARD: Duration = Duration::from_micros(50);

/// The shortest pause between a pass and one that a caller wants.
const SHORTEST_PAUSE: Duration = Duration::from_secs(1);

/// During a pass the margin is counted this often, and whenever a node has come or gone.
const RECOUNT: Duration = Duration::from_secs(60);

impl Survey<'_> {
    /// The pause between two counts out of turn.
    pub(super) fn pause(&self) -> Duration {
        (PAUSE_A_SHARD * u32::try_from(self.core.store.usage().shards).unwrap_or(u32::MAX)).max(SHORTEST_PAUSE)
    }

    /// Counts in the middle of other work, if the last count is old or nodes have come or gone. After a `loss` the
    /// next caller gets a new count.
    pub(super) async fn recount_if_due(&mut self, loss: bool) {
        let Some(last) = self.core.overview.counted.borrow().clone() else { return self.recount().await };
        last.has_lost_since.fetch_or(loss, Ordering::Relaxed);
        if last.at.elapsed() >= RECOUNT.max(self.pause()) {
            self.recount().await;
        } else if last.predates(&self.core.membership.view()) && Instant::now() >= self.next_count {
            let counted = self.count().await;
            // Only the last count says which departures may have hit the stripes that are still unseen.
            match counted.margin.has_unseen {
                true => self.next_count = Instant::now() + self.pause(),
                false => _ = self.core.overview.counted.send_replace(Some(counted)),
            }
        }
    }

    pub(super) async fn recount(&mut self) {
        let counted = self.count().await;
        self.core.overview.counted.send_replace(Some(counted));
    }

    async fn count(&mut self) -> Arc<Counted> {
        let core = self.core;
        let (at, shards, mut margin) = (core.situation(), core.store.usage().shards, Margin::default());
        margin.is_changing = !self.ledger.follow(&at, NodesByStripe::new()).is_empty();
        let mut stripes = core.store.stripes(None, BATCH);
        loop {
            for stripe in stripes.iter().filter(|stripe| !core.sweeps.has_condemned(stripe)) {
                let held = core.store.held(stripe);
                if let Some(live) = held.iter().find(|held| held.state == ShardState::Live) {
                    self.ledger.weigh(&at, stripe, live, core.endings.is_ending(&held), &mut margin);
                }
            }
            let Some(last) = stripes.get(BATCH - 1) else { break };
            stripes = core.store.stripes(Some(*last), BATCH);
            tokio::task::yield_now().await;
        }
        let (repair_bytes, has_lost_since) = (self.ledger.repair_bytes(), false.into());
        Arc::new(Counted { margin, repair_bytes, has_lost_since, shards, view: at.view, at: at.now })
    }
}
