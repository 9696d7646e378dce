//! Hands what this node holds beyond what it offers to others, a part in each round: see [`crate::repair::excess`].
//!
//! Each shard is proved by whoever has it then, before the copy here goes to the trash. This node counts as full meanwhile and says of no stripe
//! that it is its home ([`crate::service`]), so others neither send it back nor rely on it.

use std::time::Duration;

use potluck_proto::id::{NodeId, StripeId};
use tokio::time::Instant;

use super::Survey;
use crate::repair::agenda::{BATCH, Cause};
use crate::repair::census::{NodesByStripe, live_indices};
use crate::repair::excess::Relief;
use crate::repair::{departure, notify, rebuild, refusals};

/// How long a round hands shards on before it gives way to the next survey: counts older than ten minutes say little.
const SHED_TIME: Duration = Duration::from_secs(240);

/// Fewest stripes that are looked at together, so that there is some choice of what does least harm.
const LOOKED_AT_LEAST: usize = 32;

/// How far this has come.
#[derive(Debug, Default)]
pub(super) struct Shedding {
    /// The last stripe that was looked at.
    after: Option<StripeId>,
    /// Whether anything went since all stripes were begun with.
    has_moved: bool,
    /// How often in a row nothing could go of all that is here, and until when it is left alone then.
    failures: u32,
    retry: Option<Instant>,
}

impl Shedding {
    /// Somebody has come, or has room.
    pub(super) fn retry_now(&mut self) {
        self.retry = None;
    }

    /// Whether nobody takes what is too much.
    pub(super) fn is_stuck(&self) -> bool {
        self.failures > 0
    }

    /// All stripes were looked at.
    fn lap(&mut self, now: Instant, interval: Duration) {
        self.failures = if self.has_moved { 0 } else { self.failures + 1 };
        self.retry = (self.failures > 0).then(|| now + refusals::pause(interval, self.failures));
        (self.after, self.has_moved) = (None, false);
    }
}

impl Survey<'_> {
    /// Hands on what is too much here, as far as there is time.
    pub(super) async fn shed(&mut self) {
        let (core, began) = (self.core, Instant::now());
        if core.excess() == 0 {
            self.shedding = Shedding::default();
            return;
        }
        let view = core.membership.view();
        // What the ring moves goes to where it belongs, and what is lost is rebuilt first.
        let waits = core.leaving() || !view.majority() || !self.ledger.is_settled(&view);
        if waits || self.shedding.retry.is_some_and(|retry| began < retry) {
            return;
        }
        while core.excess() > 0 && began.elapsed() < SHED_TIME {
            let usage = core.store.usage();
            let enough = core.excess() / (usage.live / usage.shards.max(1)).max(1);
            let stripes = core.store.stripes(self.shedding.after, (2 * enough as usize).clamp(LOOKED_AT_LEAST, BATCH));
            let Some(last) = stripes.last().copied() else {
                self.shedding.lap(Instant::now(), core.config.survey_interval);
                return;
            };
            let is_live = |stripe: &StripeId| live_indices(&core.store.held(stripe)).next().is_some();
            let here: Vec<StripeId> = stripes.into_iter().filter(is_live).collect();
            if !self.hand_on(&here, began).await {
                return;
            }
            self.shedding.after = Some(last);
        }
    }

    /// Hands on shards of these stripes, those first that do least harm; false if something else comes first now.
    async fn hand_on(&mut self, stripes: &[StripeId], began: Instant) -> bool {
        let found = self.look(stripes, Cause::Verify).await;
        let (core, view, at) = (self.core, &found.view, self.core.situation());
        let mut reliefs: Vec<_> =
            found.stripes.keys().flat_map(|stripe| found.placement(&at, stripe).reliefs()).collect();
        reliefs.sort_unstable();
        let (mut moved, mut goes_on) = (NodesByStripe::new(), true);
        for (relief, stripe, index) in reliefs {
            if core.excess() == 0 {
                break;
            }
            if self.yield_to_repair().await || began.elapsed() >= SHED_TIME {
                goes_on = false;
                break;
            }
            let keeper = match relief {
                Relief::Drop { keeper } => Some(keeper),
                Relief::Pass { targets } | Relief::Move { targets } => {
                    departure::offer(core, &mut self.ledger, view, stripe, index, targets).await
                }
            };
            // A node that leaves in this moment would hand it back.
            let stays = |node: &NodeId| core.membership.view().ring.contains(node);
            if let Some(keeper) = keeper.filter(stays) {
                moved.entry(stripe).or_default().insert(keeper);
                if rebuild::hand_over(core, view, stripe, index, keeper).await {
                    moved.entry(stripe).or_default().insert(view.me);
                    (self.shedding.has_moved, self.shedding.failures) = (true, 0);
                }
            }
        }
        notify::moved(core, &mut self.ledger, &found, moved).await;
        goes_on
    }
}
