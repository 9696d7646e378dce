//! Hands what this node holds beyond what it offers to others, a part in each round: see [`crate::repair::excess`].
//!
//! Each shard is proved by whoever has it then, before the copy here goes to the trash. This node counts as full meanwhile and says of no stripe
//! that it is its home ([`crate::service`]), so others neither send it back nor rely on it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::id::{NodeId, StripeId};
use tokio::time::Instant;

use super::looking::{Found, Looked, Purpose, plan_all};
use super::memory::Memory;
use super::{BATCH, REPAIR_STEP, repair};
use crate::core::Core;
use crate::membership::View;
use crate::repair::excess::{Relief, relief};
use crate::repair::holdings::Holdings;
use crate::repair::holdings::live_indices;
use crate::repair::plan::StripeFacts;
use crate::repair::rebuild::{self, Sent};
use crate::repair::scores::Trust;
use crate::repair::{refusals, telling};

/// How long a round hands shards on before it gives way to the next survey: counts older than ten minutes say little.
const SHED_TIME: Duration = Duration::from_secs(240);

/// Nodes that one shard is offered to.
const TRIES: usize = 3;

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
    pub(super) fn hope(&mut self) {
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

/// Hands on what is too much here, as far as there is time.
pub(super) async fn shed(core: &Arc<Core>, memory: &mut Memory) {
    let began = Instant::now();
    if core.excess() == 0 {
        memory.shedding = Shedding::default();
        return;
    }
    let view = core.membership.view();
    // What the ring moves goes to where it belongs, and what is lost is rebuilt first.
    let waits = core.leaving() || !view.majority() || !memory.newcomers.knows(&view.ring) || !memory.queue.is_empty();
    if waits || memory.shedding.retry.is_some_and(|retry| began < retry) {
        return;
    }
    while core.excess() > 0 && began.elapsed() < SHED_TIME {
        let usage = core.store.usage();
        let enough = core.excess() / (usage.live / usage.shards.max(1)).max(1);
        let stripes = core.store.stripes(memory.shedding.after, (2 * enough as usize).clamp(LOOKED_AT_LEAST, BATCH));
        let Some(last) = stripes.last().copied() else {
            memory.shedding.lap(Instant::now(), core.config.survey_interval);
            return;
        };
        let is_live = |stripe: &StripeId| live_indices(&core.store.held(stripe)).next().is_some();
        let here: Vec<StripeId> = stripes.into_iter().filter(is_live).collect();
        if !hand_on(core, memory, &here, began).await {
            return;
        }
        memory.shedding.after = Some(last);
    }
}

/// Hands on shards of these stripes, those first that do least harm; false if something else comes first now.
async fn hand_on(core: &Arc<Core>, memory: &mut Memory, stripes: &[StripeId], began: Instant) -> bool {
    let view = core.membership.view();
    // One shard of each node is remembered, and it may have others too.
    stripes.iter().for_each(|stripe| memory.doubt_all(&view, stripe));
    let Looked { view, up, holdings, .. } = plan_all(core, memory, stripes, Purpose::News, &mut Found::default()).await;
    let mut reliefs: Vec<(Relief, StripeId, usize)> =
        holdings.iter().flat_map(|(stripe, holding)| reliefs(core, &view, &up, stripe, holding)).collect();
    reliefs.sort_unstable();
    let (mut moved, mut repaired, mut goes_on) = (BTreeMap::<StripeId, BTreeSet<NodeId>>::new(), Instant::now(), true);
    for (relief, stripe, index) in reliefs {
        if core.excess() == 0 {
            break;
        }
        if repaired.elapsed() >= Duration::from_secs(REPAIR_STEP) {
            repair(core, memory).await;
            repaired = Instant::now();
        }
        let has_news = core.alerts.is_any() || memory.misses_anybody(&core.membership.view());
        if has_news || began.elapsed() >= SHED_TIME {
            goes_on = false;
            break;
        }
        let keeper = match relief {
            Relief::Drop { keeper } => Some(keeper),
            Relief::Pass { targets } | Relief::Move { targets } => send(core, &view, stripe, index, targets).await,
        };
        // A node that leaves in this moment would hand it back.
        let stays = |node: &NodeId| core.membership.view().ring.contains(node);
        if let Some(keeper) = keeper.filter(stays) {
            moved.entry(stripe).or_default().insert(keeper);
            if rebuild::hand_over(core, &view, stripe, index, keeper).await {
                moved.entry(stripe).or_default().insert(view.me);
                (memory.shedding.has_moved, memory.shedding.failures) = (true, 0);
            }
        }
    }
    telling::moved(core, &mut memory.inventory, &view, &holdings, moved).await;
    goes_on
}

/// What may go of a stripe.
fn reliefs(
    core: &Core,
    view: &View,
    up: &BTreeSet<NodeId>,
    stripe: &StripeId,
    holding: &Holdings,
) -> Vec<(Relief, StripeId, usize)> {
    // As if this node were not there: so zones get no more than they should.
    let present = view.ring.present(|node| *node != view.me && up.contains(node));
    let on_ring = view.ring.walk_stripe(stripe, holding.scheme);
    let refusing = core.refusals.of(holding.vault, holding.len, Instant::now());
    let takes =
        |node: &NodeId| view.table.takes_shards(node) && !refusing.has(node) && core.scores.trust(node) == Trust::Full;
    let (walk, takers): (Vec<NodeId>, Vec<NodeId>) =
        (on_ring.iter().collect(), on_ring.among(&present).iter().filter(takes).collect());
    let facts = StripeFacts { stand_ins: &takers, ..holding.facts(&walk, up) };
    let zone = |node: &NodeId| view.table.record(node).map_or("", |record| record.cert.zone());
    let mine = holding.live.get(&view.me).into_iter().flatten().copied();
    mine.filter_map(|index| Some((relief(&facts, view.me, index, zone)?, *stripe, index))).collect()
}

/// Sends a shard to the first of these nodes that takes it; which that was.
async fn send(core: &Arc<Core>, view: &View, stripe: StripeId, index: usize, targets: Vec<NodeId>) -> Option<NodeId> {
    for target in targets.into_iter().take(TRIES) {
        if rebuild::send(core, view, stripe, index, target).await == Sent::Taken {
            return Some(target);
        }
    }
    None
}
