//! *Shedding*: hands shards to other nodes when this node holds more than its capacity, because that was lowered.
//!
//! The repair task (`Survey`) moves some shards after each of its periodic *passes* over the local stripes, as
//! `policy::excess` decides. Shedding goes through the stripes in batches, and one *lap* covers them all. The new
//! holder must pass an audit of each shard before the local copy goes to the trash. Meanwhile this node tells its peers
//! that it is full and not a home, so they neither send shards back nor rely on its copies.

use std::time::Duration;

use potluck_proto::id::{NodeId, StripeId};
use tokio::time::Instant;

use super::Survey;
use crate::repair::policy::agenda::{ASSESSMENT_BATCH, AssessmentCause};
use crate::repair::policy::census::{NodesByStripe, live_indices};
use crate::repair::policy::excess::ShedAction;
use crate::repair::policy::refusals;
use crate::repair::{departure, notify, rebuild};

/// How long shedding runs before it yields to the next pass, whose stripe counts must not get older than ten minutes.
const MAX_SHED_TIME: Duration = Duration::from_secs(240);

/// Smallest batch, so that there is some choice of the least harmful move.
const MIN_BATCH: usize = 32;

/// The progress of shedding.
#[derive(Debug, Default)]
pub(super) struct Shedding {
    /// The last stripe of the previous batch.
    resume_after: Option<StripeId>,
    /// Whether any shard has moved in this lap over all stripes.
    has_moved: bool,
    /// The number of consecutive laps that moved nothing.
    fruitless_laps: u32,
    /// The end of the pause after such a lap.
    retry_at: Option<Instant>,
    /// Whether shedding has run out of time, and should continue when the task is idle.
    pub(crate) has_work_left: bool,
}

impl Shedding {
    /// Ends the pause, because a node has come up or gained free space.
    pub(super) fn retry_now(&mut self) {
        self.retry_at = None;
    }

    /// Returns whether no node takes the excess.
    pub(super) fn is_stuck(&self) -> bool {
        self.fruitless_laps > 0
    }

    /// Ends a lap. If it has moved nothing, starts a pause that begins at `interval` and doubles each time.
    fn end_lap(&mut self, now: Instant, interval: Duration) {
        self.fruitless_laps = if self.has_moved { 0 } else { self.fruitless_laps + 1 };
        self.retry_at = (self.fruitless_laps > 0).then(|| now + refusals::backoff(interval, self.fruitless_laps));
        self.resume_after = None;
        self.has_moved = false;
    }
}

impl Survey<'_> {
    /// Hands over excess shards for `time`, but for at most `MAX_SHED_TIME`.
    pub(super) async fn shed(&mut self, time: Duration) {
        let deadline = Instant::now() + time.min(MAX_SHED_TIME);
        self.shed_until(deadline).await;
        // A call without any time has not tried, and must not be repeated at once.
        self.shedding.has_work_left = !time.is_zero() && Instant::now() >= deadline;
    }

    async fn shed_until(&mut self, deadline: Instant) {
        let repair = self.repair;
        let began = Instant::now();
        if repair.own_record.excess_bytes() == 0 {
            self.shedding = Shedding::default();
            return;
        }
        let view = repair.membership.view();
        // A departure, rebalancing and repair come first. A node that is cut off from most others moves nothing.
        let must_wait = repair.own_record.is_leaving() || !view.has_majority() || !self.ledger.is_rebalanced(&view);
        if must_wait || self.shedding.retry_at.is_some_and(|retry_at| began < retry_at) {
            return;
        }
        while repair.own_record.excess_bytes() > 0 && Instant::now() < deadline {
            let usage = repair.store.usage();
            // The excess as a number of shards of average size. A batch has twice as many stripes, to give a choice.
            let average_shard_len = (usage.live / usage.shards.max(1)).max(1);
            let excess_shards = repair.own_record.excess_bytes() / average_shard_len;
            let batch_size = (2 * excess_shards as usize).clamp(MIN_BATCH, ASSESSMENT_BATCH);
            let stripes = repair.store.stripes(self.shedding.resume_after, batch_size);
            let Some(last) = stripes.last().copied() else {
                self.shedding.end_lap(Instant::now(), repair.ctx.config.survey_interval);
                return;
            };
            let is_live = |stripe: &StripeId| live_indices(&repair.store.shards_of(stripe)).next().is_some();
            let live_stripes: Vec<StripeId> = stripes.into_iter().filter(is_live).collect();
            if !self.shed_batch(&live_stripes, deadline).await {
                return;
            }
            self.shedding.resume_after = Some(last);
        }
    }

    /// Sheds shards of these stripes, least harmful first. Returns false if it had to yield to other work.
    async fn shed_batch(&mut self, stripes: &[StripeId], deadline: Instant) -> bool {
        // Ask all holders what they have, and rank the possible moves. `ShedAction` sorts the least harmful first.
        let batch = self.assess(stripes, AssessmentCause::Verify).await;
        let repair = self.repair;
        let view = &batch.view;
        let context = self.repair.repair_context();
        let mut actions: Vec<_> =
            batch.stripes.keys().flat_map(|stripe| batch.placement(&context, stripe).shed_actions()).collect();
        actions.sort_unstable();
        let mut changed_nodes = NodesByStripe::new();
        let mut is_finished = true;
        for (action, stripe, index) in actions {
            if repair.own_record.excess_bytes() == 0 {
                break;
            }
            if self.repair_and_check_for_urgent_work().await || Instant::now() >= deadline {
                is_finished = false;
                break;
            }
            // Find a node with another copy: one that has it already, or the first target that accepts it.
            let keeper = match action {
                ShedAction::Drop { keeper } => Some(keeper),
                ShedAction::SendFromFallback { targets } | ShedAction::SendFromHome { targets } => {
                    self.while_watching_alerts(departure::offer(repair, view, stripe, index, targets)).await
                }
            };
            // A node that has just begun to leave would hand the shard back.
            let is_staying = |node: &NodeId| repair.membership.view().ring.contains(node);
            if let Some(keeper) = keeper.filter(is_staying) {
                changed_nodes.entry(stripe).or_default().insert(keeper);
                if rebuild::trash_after_proof(repair, view, stripe, index, keeper).await {
                    changed_nodes.entry(stripe).or_default().insert(view.me);
                    self.shedding.has_moved = true;
                    self.shedding.fruitless_laps = 0;
                }
            }
        }
        notify::announce_moves(repair, &mut self.ledger, &batch, changed_nodes).await;
        is_finished
    }
}
