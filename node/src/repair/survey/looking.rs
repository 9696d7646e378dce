//! A look at some stripes: who holds what of each, how it stands, and what it needs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::short::Reason;
use tokio::time::Instant;

use super::memory::{Lacking, Memory};
use crate::core::Core;
use crate::membership::View;
use crate::repair::challenge;
use crate::repair::holdings::{Holdings, ask_about, ask_evicted, likely, suppose};
use crate::repair::inventory::Judgement;
use crate::repair::patience::{self, Seen, Urgency};
use crate::repair::plan::{Condition, Plan, StripeFacts, holders, plan};
use crate::repair::reason::{Known, Lack, reason};
use crate::repair::tally::Tally;

/// The longest time until a stripe that lacks shards is asked about again.
const LACKING_LOOK: Duration = Duration::from_secs(3600);

/// Stripes that are remembered as seen whole, and as on their way: further ones are only looked at later.
const REMEMBERED: usize = 65_536;

/// What a round has found so far.
#[derive(Default)]
pub(super) struct Found {
    pub(super) tally: Tally,
    /// Stripes that lack shards.
    pub(super) lacking: BTreeSet<StripeId>,
    /// Stripes that were never looked at, and of which those who should have the shards do not have all: somebody else may.
    pub(super) unclear: Vec<StripeId>,
}

/// Why stripes are looked at.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    /// To queue those whose time for repair has come; where a shard is known to be gone (`alerted`), that is now.
    Survey { alerted: bool },
    /// The same, by what is remembered: only those who may hold something else now are asked.
    News,
    /// To repair them: their time has come.
    Repair,
}

/// What a look at some stripes has shown.
pub(super) struct Looked {
    pub(super) view: Arc<View>,
    /// Who answered, or did not have to, and is not excluded.
    pub(super) up: BTreeSet<NodeId>,
    pub(super) holdings: BTreeMap<StripeId, Holdings>,
    /// For [`Purpose::Repair`]: what to do.
    pub(super) plans: Vec<(StripeId, Plan)>,
}

/// Asks who holds what of a batch of stripes, and plans each.
pub(super) async fn plan_all(
    core: &Arc<Core>,
    memory: &mut Memory,
    stripes: &[StripeId],
    purpose: Purpose,
    found: &mut Found,
) -> Looked {
    let view = core.membership.view();
    // Whoever does not answer is as good as away for a plan, but until it is known to be away, what it may hold is not
    // rebuilt.
    let wanted = stripes.iter().filter(|stripe| !core.sweeps.has_condemned(stripe)).copied().collect::<Vec<_>>();
    let news: Option<BTreeMap<StripeId, BTreeSet<NodeId>>> = (purpose == Purpose::News)
        .then(|| wanted.iter().map(|stripe| (*stripe, memory.may_have_news(core, &view, stripe))).collect());
    // Who has come may have what is missing.
    let missing: BTreeSet<StripeId> =
        wanted.iter().filter(|stripe| memory.lacking.contains_key(stripe)).copied().collect();
    let come: BTreeSet<NodeId> = view.others_up().filter(|node| memory.newcomers.has(node)).collect();
    let asks = |node: &NodeId, stripe: &StripeId| {
        news.as_ref().is_none_or(|news| {
            (come.contains(node) && missing.contains(stripe))
                || news.get(stripe).is_some_and(|nodes| nodes.contains(node))
        })
    };
    let (mut holdings, lineages) = ask_about(core, &view, &wanted, asks).await;
    let excluded = core.scores.excluded();
    for (node, lineage) in lineages.iter().filter(|(node, _)| !excluded.contains(node)) {
        if let (Some(since), Some(lineage)) = (view.up.get(node), lineage)
            && memory.inventory.heard(*node, *since, lineage)
        {
            core.scores.lost(*node);
        }
    }
    for (stripe, holding) in &mut holdings {
        for (index, node) in memory.inventory.there(stripe).filter(|(_, node)| !asks(node, stripe)) {
            holding.live.entry(node).or_default().insert(index);
        }
    }
    // Before anything is rebuilt for what they did not prove, they may do so now.
    challenge::discount(core, &view, &mut holdings, &lineages, purpose == Purpose::Repair).await;
    holdings.values_mut().for_each(|holding| holding.discount(&excluded));
    ask_evicted(core, &view, &mut holdings).await;
    let answered: BTreeSet<NodeId> =
        lineages.iter().filter(|(_, lineage)| lineage.is_some()).map(|(node, _)| *node).collect();
    let silent_now: Vec<NodeId> =
        lineages.iter().filter(|(_, lineage)| lineage.is_none()).map(|(node, _)| *node).collect();
    // Who was not asked has what is remembered.
    let heard: BTreeSet<NodeId> =
        view.up.keys().filter(|node| lineages.get(node).is_none_or(Option::is_some)).copied().collect();
    // Who does not prove what he holds gets nothing either.
    let up = &heard - &excluded;
    let nap = core.config.repair_lazy_after;
    for (stripe, holding) in &mut holdings {
        let live: BTreeSet<usize> = holding.live.values().flatten().copied().collect();
        let asleep = memory.inventory.asleep(stripe, nap, Instant::now());
        for (index, node) in asleep.filter(|(index, _)| !live.contains(index)) {
            holding.asleep.entry(node).or_default().insert(index);
        }
    }
    let members = || view.table.members().map(|record| record.node());
    let silent = patience::silent(members(), view.up.keys().copied(), &heard, core.uptime());
    let away = members().any(|node| !view.is_up(&node));
    let (now, majority) = (Instant::now(), view.majority());
    let (present, doubted) = (view.ring.present(|node| up.contains(node)), core.scores.doubted());
    let mut plans = Vec::new();
    for (stripe, holding) in &holdings {
        let on_ring = view.ring.walk_stripe(stripe, holding.scheme);
        let (walk, mut stand_ins): (Vec<NodeId>, Vec<NodeId>) =
            (on_ring.iter().collect(), on_ring.among(&present).iter().collect());
        // What nobody takes would be rebuilt again and again.
        let refusing = core.refusals.of(holding.vault, holding.len, now);
        stand_ins.retain(|node| view.table.takes_shards(node) && !refusing.has(node));
        stand_ins.sort_by_key(|node| doubted.contains_key(node));
        let mut facts = StripeFacts { stand_ins: &stand_ins, ..holding.facts(&walk, &up) };
        facts.complete |= memory.arrived.contains(stripe);
        let plan = plan(&facts);
        // Others have run for longer since their vault has ended, and let go of it: nobody misses it.
        if plan.condition == Condition::Unreadable && core.endings.is_ending(&core.store.held(stripe)) {
            memory.lacking.remove(stripe);
            memory.queue.remove(stripe);
            continue;
        }
        let my_turn = plan.leaders.iter().position(|node| *node == view.me);
        let is_kept = matches!(plan.condition, Condition::Whole | Condition::Waiting);
        // Of an upload under way the rest will come. What homes may have that were not heard yet is supposed to be there.
        if purpose == Purpose::News && !is_kept && facts.complete && memory.inventory.scheme(stripe).is_none() {
            let homes = walk.iter().take(holding.scheme.n());
            let unheard = homes.filter(|home| !view.is_up(home) && !memory.inventory.has_heard(home)).count();
            if plan.reachable + unheard < holding.scheme.n() {
                found.unclear.push(*stripe);
                continue;
            }
        }
        let spare = plan.reachable.saturating_sub(holding.scheme.k());
        if my_turn == Some(0) {
            found.tally.count(plan.condition, spare);
        }
        if holding.complete {
            memory.arrived.remove(stripe);
        }
        let position = |node: &NodeId| walk.iter().position(|other| other == node).unwrap_or(usize::MAX);
        let coded = (holding.scheme, holding.len);
        memory.inventory.learn(*stripe, coded, &holders(&facts), &answered, position);
        // Who should have answered does not count as holding what he held only because nobody asks him again.
        let counts = |node: &NodeId| position(node) < holding.scheme.n() || memory.inventory.holds(node, stripe);
        let again: Vec<NodeId> = silent_now.iter().filter(|node| asks(node, stripe) && counts(node)).copied().collect();
        memory.inventory.doubt(*stripe, again);
        if purpose == (Purpose::Survey { alerted: true }) {
            memory.inventory.lacks(stripe);
        }
        suppose(core, &view, &mut memory.inventory, stripe, &walk[..walk.len().min(holding.scheme.n())]);
        let asleep = memory.inventory.waits(stripe, nap, now);
        if is_kept {
            let waits = my_turn == Some(0) && plan.condition == Condition::Waiting;
            asleep.filter(|_| waits).iter().for_each(|lack| found.tally.lacks(lack));
            memory.lacking.remove(stripe);
            memory.queue.remove(stripe);
            if !holding.complete && memory.arrived.len() < REMEMBERED {
                memory.arrived.insert(*stripe);
            }
            continue;
        }
        found.lacking.insert(*stripe);
        let before = memory.lacking.get(stripe).copied();
        let known = before.map(|lacking| lacking.since);
        if known.is_none() && plan.condition == Condition::Unreadable && my_turn == Some(0) {
            let (reachable, needed) = (plan.reachable, holding.scheme.k());
            tracing::warn!(stripe = %stripe, reachable, needed, "unreadable until more of its holders are back");
        }
        let (since, interval) = (known.unwrap_or(now), core.config.survey_interval);
        // The longer it lasts the less often: what changes is told, or seen by whoever comes and goes.
        let look = match before {
            Some(before) if purpose == Purpose::News && before.look > now => before.look,
            _ => now + (now.duration_since(since) / 2).clamp(interval / 2, LACKING_LOOK.max(interval)),
        };
        let first = plan.leaders.first().copied().unwrap_or(view.me);
        let judgement = Judgement { condition: plan.condition, first, spare };
        let mine = my_turn == Some(0) && !plan.steps.is_empty();
        let bytes = if mine { moving_cost(holding, plan.steps.len()) } else { 0 };
        let ready = before.and_then(|lacking| lacking.ready).filter(|_| !plan.steps.is_empty());
        let failures = before.map_or(0, |lacking| lacking.failures);
        let retry = before.and_then(|lacking| lacking.retry).filter(|until| now < *until);
        let mut lacking = Lacking { since, ready, look, judgement, bytes, failures, retry, lack: None };
        let malformed = memory.malformed.contains(stripe);
        let (missing, hindrance) = (plan.missing as u64 * u64::from(holding.len), plan.hindrance);
        // Until when it is left alone, if it could be repaired.
        let until = 'turn: {
            let Some(turn) = my_turn.filter(|_| !plan.steps.is_empty() && !malformed) else { break 'turn None };
            if retry.is_some() {
                lacking.look = lacking.look.min(retry.unwrap_or(look));
                break 'turn retry;
            }
            let alerted = match purpose {
                Purpose::Survey { alerted } => alerted,
                Purpose::News => false,
                Purpose::Repair => {
                    plans.push((*stripe, plan));
                    break 'turn None;
                }
            };
            let sleeping = holding.asleep.values().map(BTreeSet::len).sum();
            // This plan knows nothing of what was only just supposed; the next look does.
            if !alerted && memory.inventory.asleep(stripe, nap, now).count() > sleeping {
                break 'turn asleep.and_then(|lack| lack.until);
            }
            let uploading = !holding.complete && !memory.arrived.contains(stripe);
            // What is known to have been with one who is away is not missing; else it may be.
            let away = away && memory.inventory.is_unsure(stripe);
            let may_sleep = if away { holding.scheme.n() } else { sleeping };
            let seen = Seen {
                condition: plan.condition,
                away,
                nap: patience::nap(holding.scheme, plan.reachable, may_sleep),
                silent,
                uploading,
                alerted,
            };
            let wait = patience::wait(seen, core.config.repair_lazy_after);
            lacking.ready = (now.duration_since(since) >= wait).then(|| ready.unwrap_or(now));
            let due_at = match lacking.ready {
                Some(ready) => ready.checked_add(patience::takeover(turn, interval)),
                None => since.checked_add(wait),
            };
            if lacking.ready.is_some() && due_at.is_some_and(|at| at <= now) {
                let was_asleep =
                    |index: &usize, node: &NodeId| holding.asleep.get(node).is_some_and(|held| held.contains(index));
                let asleep = memory.inventory.asleep(stripe, nap, now).filter(|(index, node)| was_asleep(index, node));
                let back = asleep.map(|(_, node)| core.scores.presence(&node));
                let bytes = moving_cost(holding, plan.steps.len());
                memory.queue.insert(*stripe, Urgency::new(spare, turn, back), bytes);
                break 'turn None;
            }
            // Not after its time has come.
            lacking.look = lacking.look.min(due_at.map_or(look, |at| at.max(now + interval / 2)));
            if uploading && now.duration_since(since) < patience::UPLOAD_PATIENCE && memory.arriving.len() < REMEMBERED
            {
                memory.arriving.insert(*stripe);
                let holds: BTreeSet<NodeId> = holding.live.keys().copied().collect();
                memory.inventory.doubt(*stripe, &likely(&view, stripe, holding.scheme) - &holds);
                memory.look_again.get_or_insert(now + patience::UPLOAD_PATIENCE);
            }
            due_at
        };
        // An upload that died never had what it lacks, and nobody misses what is of a vault that has ended.
        let has_ended = refusing.over_quota && core.endings.is_ending(&core.store.held(stripe));
        if my_turn == Some(0) && judgement.condition != Condition::Unconfirmed && !has_ended {
            let waits = until.is_some_and(|until| until > now + patience::SILENCE_PATIENCE);
            let reason = reason(Known { hindrance, malformed, waits, over_quota: refusing.over_quota, majority });
            let until = until.or(asleep.and_then(|lack| lack.until)).filter(|_| reason == Reason::Away);
            lacking.lack = Some(Lack { reason, bytes: missing, until });
        }
        memory.lacking.insert(*stripe, lacking);
    }
    Looked { view, up, holdings, plans }
}

/// What it takes of the background budget to fetch k shards of a stripe and to place so many, in bytes.
fn moving_cost(holding: &Holdings, placed: usize) -> u64 {
    (patience::shard_cost(holding.len as usize) * (holding.scheme.k() + placed)) as u64
}
