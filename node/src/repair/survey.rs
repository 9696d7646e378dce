//! The survey: who holds what of my stripes, and what follows from it: repair, and sending surplus shards home.
//!
//! A round asks, in batches, about those of the stripes held here of which it is not known how they stand, and only the nodes that may
//! hold something else than is remembered ([`super::inventory`]). It plans each ([`super::plan`]), and queues what is this node's turn ([`super::queue`]). Between rounds a few stripes
//! at a time are taken from there, looked at once more, and given to `rebuild`: however long the queue, news are heard soon, and what
//! others have repaired is left alone. Everything is idempotent: a round cut short or run twice does no harm.

mod looking;
mod memory;
mod shedding;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::id::{NodeId, StripeId};
use tokio::sync::watch;
use tokio::time::Instant;

use self::looking::{Found, Looked, Purpose, plan_all};
use self::memory::{Lacking, Memory};
use super::challenge;
use super::departure::{self, Told};
use super::holdings::Holdings;
use super::holdings::live_indices;
use super::plan::{Condition, Surplus, surplus};
use super::rebuild::{self, Sent};
use super::scores::Trust;
use super::telling;
use crate::core::Core;
use crate::membership::View;
use crate::metrics::label::Loop;

/// Stripes asked for in one batch: bounds the memory of a round whatever the node holds.
const BATCH: usize = 1024;

/// Most stripes that a round asks about; the others have their turn in the next.
const ASKED_A_ROUND: usize = 16 * BATCH;

/// How long a home must have been up before another copy of its shard is dropped, if `lost_after` is not shorter.
pub const STEADY_AFTER: Duration = Duration::from_secs(86_400);

/// What takes no longer than this within the background budget is repaired without another look around, in seconds.
const REPAIR_STEP: u64 = 4;

/// Changes of the ring or of who is up are gathered for so long before a survey.
const GATHER: Duration = Duration::from_millis(500);

/// Why a round begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wake {
    /// It is time to look at everything.
    Everything,
    /// What was on its way should have arrived.
    Arriving,
    /// A shard is known to be gone.
    Alert,
    /// There is something to repair.
    Queue,
}

/// Surveys and repairs until `stop` is set.
pub async fn run(core: Arc<Core>, mut stop: watch::Receiver<bool>) {
    let mut memory = Memory::new(core.membership.view().me);
    let mut changes = core.membership.watch();
    core.metrics.loop_started(Loop::Survey, core.uptime());
    core.metrics.loop_started(Loop::Repair, core.uptime());
    core.metrics.loop_started(Loop::Rebalance, core.uptime());
    let mut next = Instant::now() + GATHER;
    loop {
        let look_again = memory.look_again.filter(|at| *at < next);
        let wake = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = tokio::time::sleep_until(look_again.unwrap_or(next)) => {
                if look_again.is_some() { Wake::Arriving } else { Wake::Everything }
            }
            () = core.alerts.wait() => Wake::Alert,
            _ = changes.changed() => {
                next = next.min(Instant::now() + GATHER);
                continue;
            }
            () = std::future::ready(()), if !memory.queue.is_empty() => Wake::Queue,
        };
        let began = Instant::now();
        let round = async {
            match wake {
                Wake::Everything => everything(&core, &mut memory).await,
                Wake::Arriving => arriving(&core, &mut memory).await,
                Wake::Alert => alerts(&core, &mut memory, &mut Found::default()).await,
                Wake::Queue => repair(&core, &mut memory).await,
            }
        };
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = round => {}
        }
        for which in [Loop::Survey, Loop::Repair, Loop::Rebalance] {
            core.metrics.loop_ran(which, began.elapsed(), core.uptime());
        }
        if wake == Wake::Everything {
            core.metrics.surveyed(core.uptime());
            next = Instant::now() + core.config.survey_interval;
        }
    }
}

/// Looks at every stripe held here, and asks about those of which it is not known how they stand.
async fn everything(core: &Arc<Core>, memory: &mut Memory) {
    let (view, now) = (core.membership.view(), Instant::now());
    let up = view.up.keys().copied().collect();
    memory.follow(core, &view, now).await;
    let mut found = Found::default();
    memory.newcomers.begin(&view.ring);
    let (mut asked, mut held) = (BTreeMap::<Purpose, Vec<StripeId>>::new(), 0);
    let (mut seen, mut room) = (0, ASKED_A_ROUND);
    // From where the last round had no more room to the end, then from the beginning to there.
    let resume = memory.resume.take();
    let parts = resume.map_or(vec![(None, None)], |at| vec![(Some(at), None), (None, Some(at))]);
    for (mut after, until) in parts {
        loop {
            let mut stripes = core.store.stripes(after, BATCH);
            let Some(last) = stripes.last().copied() else { break };
            after = Some(last);
            stripes.retain(|stripe| until.is_none_or(|until| *stripe <= until) && !core.sweeps.has_condemned(stripe));
            held += stripes.len();
            for stripe in stripes {
                seen += usize::from(room > 0);
                let is_news = memory.is_news(&view, &stripe);
                let known = memory.standing(core, &stripe, now);
                let relied_on =
                    || known.is_some_and(|known| known.first == view.me) || keeps_for_another(core, &view, &stripe);
                let turn = core.leaving() || memory.refresh.has(&stripe, relied_on);
                let purpose = if turn || known.is_none() {
                    Some(memory.question(&view, &stripe, turn))
                } else {
                    is_news.then_some(Purpose::News)
                };
                if let Some(purpose) = purpose.filter(|_| room > 0) {
                    room -= 1;
                    memory.resume = Some(stripe).filter(|_| room == 0);
                    let batch = asked.entry(purpose).or_default();
                    batch.push(stripe);
                    if batch.len() >= BATCH {
                        look(core, memory, &std::mem::take(batch), purpose, &mut found).await;
                    }
                    continue;
                }
                match known {
                    Some(known) if known.first == view.me => {
                        found.tally.count(known.condition, known.spare);
                        if known.condition == Condition::Waiting {
                            let lack = memory.inventory.waits(&stripe, core.config.repair_lazy_after, now);
                            lack.iter().for_each(|lack| found.tally.lacks(lack));
                        }
                    }
                    Some(_) => {}
                    None => found.tally.unknown += 1,
                }
                if memory.lacking.contains_key(&stripe) {
                    found.lacking.insert(stripe);
                }
            }
            if until.is_some_and(|until| last >= until) {
                break;
            }
            tokio::task::yield_now().await;
        }
    }
    for (purpose, stripes) in asked {
        look(core, memory, &stripes, purpose, &mut found).await;
    }
    for stripes in std::mem::take(&mut found.unclear).chunks(BATCH) {
        look(core, memory, stripes, Purpose::Survey { alerted: false }, &mut found).await;
    }
    send_home(core, memory, &mut found).await;
    // Without a majority nothing was sent home.
    memory.newcomers.end(seen, held, view.majority());
    memory.lacking.retain(|stripe, _| found.lacking.contains(stripe));
    if memory.inventory.len() > held + held / 8 + BATCH {
        memory.inventory.retain(|stripe| !core.store.held(stripe).is_empty());
    }
    let mut tally = found.tally;
    tally.malformed = memory.malformed.len() as u64;
    core.metrics.repair_queue.set(memory.first_for(view.me));
    tally.repair_bytes = memory.lacking.values().map(|lacking| lacking.bytes).sum();
    memory.lacking.values().filter_map(|lacking| lacking.lack.as_ref()).for_each(|lack| tally.lacks(lack));
    tally.is_stuck = memory.shedding.is_stuck();
    core.set_tally(tally, up);
    shedding::shed(core, memory).await;
    departure::finish(core).await;
}

/// Whether this node is no home of a stripe: nobody else sees to it that what it holds goes to where it belongs.
fn keeps_for_another(core: &Core, view: &View, stripe: &StripeId) -> bool {
    let scheme = core.store.held(stripe).first().map(|held| held.scheme);
    scheme.is_some_and(|scheme| !view.ring.walk_stripe(stripe, scheme).take(scheme.n()).contains(&view.me))
}

/// Looks at the stripes of which a shard is known to be gone, and tells their other holders.
async fn alerts(core: &Arc<Core>, memory: &mut Memory, found: &mut Found) {
    let stripes: Vec<StripeId> = core.alerts.take().into_iter().collect();
    for batch in stripes.chunks(BATCH) {
        let (gone, mine): (Vec<StripeId>, Vec<StripeId>) =
            batch.iter().partition(|stripe| live_indices(&core.store.held(stripe)).next().is_none());
        telling::lost(core, &memory.inventory, &gone).await;
        look(core, memory, &mine, Purpose::Survey { alerted: true }, found).await;
    }
}

/// Looks again at the stripes that may have been on their way.
async fn arriving(core: &Arc<Core>, memory: &mut Memory) {
    memory.look_again = None;
    let stripes: Vec<StripeId> = std::mem::take(&mut memory.arriving).into_iter().collect();
    for batch in stripes.chunks(BATCH) {
        look(core, memory, batch, Purpose::News, &mut Found::default()).await;
    }
    // What those who should have it do not have others may: whoever was full when it came.
    let lacking: Vec<StripeId> = stripes.into_iter().filter(|stripe| memory.lacking.contains_key(stripe)).collect();
    for batch in lacking.chunks(BATCH) {
        look(core, memory, batch, Purpose::Survey { alerted: false }, &mut Found::default()).await;
    }
}

/// Looks at a batch of stripes: queues those whose repair is this node's turn, does the most urgent part of that, and moves
/// what is not at home.
async fn look(core: &Arc<Core>, memory: &mut Memory, stripes: &[StripeId], purpose: Purpose, found: &mut Found) {
    let Looked { view, up, mut holdings, .. } = plan_all(core, memory, stripes, purpose, found).await;
    repair(core, memory).await;
    if view.majority() {
        // Who leaves has asked them all.
        if purpose == Purpose::News && !core.leaving() {
            let sends = |what: &(usize, Surplus)| matches!(what.1, Surplus::Send { .. });
            holdings.retain(|stripe, holding| {
                let to_send = misplaced(&view, &up, stripe, holding).iter().any(sends);
                if to_send {
                    memory.to_send.insert(*stripe);
                }
                !to_send
            });
        }
        rebalance(core, memory, &view, &up, &holdings).await;
    }
}

/// Sends home what others should have. Of each node one shard is remembered, and it may have others too: so all who have the stripe are asked
/// first. Else two homes would get the same shard in turn, again and again.
async fn send_home(core: &Arc<Core>, memory: &mut Memory, found: &mut Found) {
    let stripes: Vec<StripeId> = std::mem::take(&mut memory.to_send).into_iter().collect();
    for batch in stripes.chunks(BATCH) {
        if core.alerts.is_any() {
            // Else one in each round would keep all at home.
            let mut alerted = Found::default();
            alerts(core, memory, &mut alerted).await;
            found.lacking.append(&mut alerted.lacking);
        }
        let view = core.membership.view();
        if memory.misses_anybody(&view) {
            memory.to_send.extend(batch);
            continue;
        }
        batch.iter().for_each(|stripe| memory.doubt_all(&view, stripe));
        let mut again = Found::default();
        let Looked { view, up, holdings, .. } = plan_all(core, memory, batch, Purpose::News, &mut again).await;
        found.lacking.append(&mut again.lacking);
        if view.majority() {
            rebalance(core, memory, &view, &up, &holdings).await;
        }
    }
}

/// What this node holds of a stripe and should not, and what to do with it.
fn misplaced(view: &View, up: &BTreeSet<NodeId>, stripe: &StripeId, holding: &Holdings) -> Vec<(usize, Surplus)> {
    let walk: Vec<NodeId> = view.ring.walk_stripe(stripe, holding.scheme).iter().collect();
    surplus(&holding.facts(&walk, up), view.me)
}

/// Repairs the stripes that can wait least, after another look at them: others may have done it meanwhile.
async fn repair(core: &Arc<Core>, memory: &mut Memory) {
    let stripes = memory.queue.take(core.config.background_budget * REPAIR_STEP);
    if stripes.is_empty() {
        return;
    }
    let Looked { view, holdings, plans, .. } =
        plan_all(core, memory, &stripes, Purpose::Repair, &mut Found::default()).await;
    for lacking in plans.iter().filter_map(|(stripe, _)| memory.lacking.get(stripe)) {
        core.metrics.repair_wait_seconds.observe(lacking.since.elapsed().as_secs_f64());
    }
    let mut moved = BTreeMap::new();
    let interval = core.config.survey_interval;
    for (stripe, outcome, changed) in rebuild::carry_out(core, &view, &holdings, plans).await {
        match outcome {
            rebuild::Outcome::Whole => {
                if let Some(lacking) = memory.lacking.remove(&stripe) {
                    core.metrics.repair_seconds.observe(lacking.since.elapsed().as_secs_f64());
                }
            }
            rebuild::Outcome::Partly => {
                let failed = |lacking: &mut Lacking| lacking.failed(changed.is_empty(), interval, Instant::now());
                memory.lacking.entry(stripe).and_modify(failed);
            }
            rebuild::Outcome::Malformed => {
                memory.malformed.insert(stripe);
                memory.lacking.entry(stripe).and_modify(|lacking| lacking.look = Instant::now());
            }
        }
        moved.insert(stripe, changed);
    }
    core.metrics.repair_queue.set(memory.first_for(view.me));
    telling::moved(core, &mut memory.inventory, &view, &holdings, moved).await;
}

/// Sends surplus shards home, and trashes those that their home has proved to hold. Tells others who holds what now.
async fn rebalance(
    core: &Arc<Core>,
    memory: &mut Memory,
    view: &View,
    up: &BTreeSet<NodeId>,
    holdings: &BTreeMap<StripeId, Holdings>,
) {
    let mut moved: BTreeMap<StripeId, BTreeSet<NodeId>> = BTreeMap::new();
    let (mut told, mut moves) = (Told::default(), Vec::new());
    for (stripe, holding) in holdings {
        if core.leaving() {
            let walk: Vec<NodeId> = view.ring.walk_stripe(stripe, holding.scheme).iter().collect();
            let facts = holding.facts(&walk, up);
            let changed =
                departure::hand_on(core, &mut memory.inventory, view, &mut told, (*stripe, holding), &facts).await;
            moved.insert(*stripe, changed);
        } else {
            let misplaced = misplaced(view, up, stripe, holding).into_iter();
            moves.extend(misplaced.map(|(index, what)| (*stripe, holding, index, what)));
        }
    }
    // A home that has it in its trash has only to take it out, which repair asks it to; one without room would refuse it after it has come all the way.
    // And one that is suspect gets it where nobody else does, as from repair.
    moves.retain(|(_, holding, index, what)| match what {
        Surplus::Send { home } => {
            let in_trash = holding.trash.get(home).is_some_and(|trash| trash.contains(index));
            let refuses = || core.refusals.of(holding.vault, holding.len, Instant::now()).has(home);
            !in_trash && view.table.takes_shards(home) && core.scores.trust(home) == Trust::Full && !refuses()
        }
        Surplus::Hand { .. } => true,
    });
    let to_send = moves.iter().filter(|(.., what)| matches!(what, Surplus::Send { .. })).count();
    core.metrics.moving_shards.set(to_send as i64);
    // Who does not answer, or does not prove what it says it has, holds up nothing else now.
    let (mut unready, mut repaired) = (BTreeSet::new(), Instant::now());
    for (stripe, holding, index, what) in moves {
        // After somebody has joined this takes hours.
        if repaired.elapsed() >= Duration::from_secs(REPAIR_STEP) {
            repair(core, memory).await;
            repaired = Instant::now();
        }
        let has_news = core.alerts.is_any() || memory.misses_anybody(&core.membership.view());
        let inventory = &mut memory.inventory;
        match what {
            Surplus::Send { home } if has_news || unready.contains(&home) => {
                inventory.doubt(stripe, [home]);
                core.metrics.moving_shards.dec();
            }
            Surplus::Send { home } => {
                // Who did not prove it once may have it by now.
                let says_so = holding.evicted.get(&home).is_some_and(|held| held.contains(&index));
                let has_it = says_so && challenge::is_safe_with(core, view, stripe, home, index).await;
                let sent = if has_it { Sent::Taken } else { rebuild::send(core, view, stripe, index, home).await };
                match sent {
                    Sent::Taken => _ = moved.entry(stripe).or_default().insert(home),
                    // The next round tries again.
                    Sent::Unheard => {
                        inventory.doubt(stripe, [home]);
                        unready.insert(home);
                    }
                    Sent::Refused => {}
                }
                core.metrics.moving_shards.dec();
            }
            // Looked at again in the next round, not only when the stripe's turn comes.
            Surplus::Hand { home } if has_news || unready.contains(&home) => inventory.doubt(stripe, [home]),
            Surplus::Hand { home } => {
                let says_home = holding.homes.contains(&home);
                let long_up =
                    view.up.get(&home).is_some_and(|since| since.elapsed() >= STEADY_AFTER.min(core.config.lost_after));
                if !says_home || !(long_up || core.store.full()) {
                    continue;
                }
                if rebuild::hand_over(core, view, stripe, index, home).await {
                    moved.entry(stripe).or_default().extend([view.me, home]);
                } else {
                    unready.insert(home);
                }
            }
        }
    }
    telling::moved(core, &mut memory.inventory, view, holdings, moved).await;
}
