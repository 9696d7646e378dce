//! Audits: the holders of a stripe's other shards are challenged to prove a kibibyte that they cannot foresee.
//!
//! Every shard has its turn twice a week, at a time that its stripe's id gives, and is challenged by one of the other
//! holders, the next one in each cycle. So what audits cost grows with what there is, not with the number of nodes, and is the same
//! at any hour.
//!
//! A new stripe is proved by one of its holders, who then marks it as complete; the others take that over.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::id::{NodeId, StripeId};
use rand::RngExt;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{challenge, holdings};
use crate::core::Core;
use crate::membership::View;
use crate::metrics::label::{AuditResult, Loop};

/// Time in which each shard is challenged once. No whole number of days: whoever is switched off each night would never have some of his
/// shards challenged. So there are four turns, each at another time of day, in the two weeks after which each shard shall have been.
pub const CYCLE: Duration = Duration::from_secs(85 * 3600);

/// Time between two rounds.
pub const INTERVAL: Duration = Duration::from_secs(30);

/// Most stripes whose turn comes in one round: those of a node with tens of millions have it more seldom.
const DUE: usize = 1024;

/// New stripes proved in one round.
const PROVED: usize = 16;

/// Stripes looked at for each that is proved.
const LOOKED_AT: usize = 16;

/// Further challenges of a round to peers that have failed some: so they are soon excluded, or cleared.
pub(crate) const DOUBTED: usize = 4;

/// About so many nodes of a cluster do that in one round: a disk bears no more.
const DOUBTERS: usize = 32;

/// Time between two writes of the scores to disk.
const WRITE_INTERVAL: Duration = Duration::from_secs(3600);

/// One round of so many in which the first holder is not relied on to prove a new stripe.
const DISTRUST: u32 = 16;

/// Challenges co-holders until `stop` is set.
pub async fn run(core: Arc<Core>, mut stop: watch::Receiver<bool>) {
    core.metrics.loop_started(Loop::Audit, core.uptime());
    let mut rng = core.rng();
    let (mut last_ms, mut written) = ((core.clock)(), Instant::now());
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = tokio::time::sleep(INTERVAL) => {}
        }
        let (began, now_ms) = (Instant::now(), (core.clock)());
        let due = due(&core, std::mem::replace(&mut last_ms, now_ms), now_ms);
        let new = new_stripes(&core, StripeId(rng.random()));
        let view = core.membership.view();
        let members = view.table.members().map(|record| record.node()).filter(|node| *node != view.me);
        core.scores.saw(members.map(|node| (node, view.is_up(&node))), core.running_ms());
        let (doubted, mut failing) = (core.scores.doubted(), core.scores.failing());
        let (others, mut left) = (view.others_up().count().max(1), DOUBTED);
        if !rng.random_bool(f64::min(DOUBTERS as f64 / others as f64, 1.0)) {
            failing.clear();
        }
        let from_doubted = if failing.is_empty() { 0 } else { LOOKED_AT * DOUBTED };
        let sample = some_stripes(&core, StripeId(rng.random()), from_doubted);
        let stripes: BTreeSet<StripeId> = due.iter().chain(&new).copied().chain(sample).collect();
        let stripes: Vec<StripeId> = stripes.into_iter().collect();
        for stripes in stripes.chunks(DUE) {
            let schemes = stripes
                .iter()
                .filter(|stripe| new.contains(stripe) || due.contains(stripe))
                .filter_map(|stripe| Some((*stripe, core.store.held(stripe).first()?.scheme)));
            let trusted = |node: &NodeId| !doubted.contains_key(node);
            let holders = |(stripe, scheme)| (stripe, holdings::likely_if(&view, &stripe, scheme, trusted));
            let likely: BTreeMap<StripeId, BTreeSet<NodeId>> = schemes.map(holders).collect();
            // Of the sample only what doubted peers hold is of interest.
            let wanted = |node: &NodeId, stripe: &StripeId| {
                failing.contains(node) || likely.get(stripe).is_some_and(|nodes| nodes.contains(node))
            };
            let (holdings, _) = holdings::ask_about(&core, &view, stripes, wanted).await;
            for (stripe, holding) in holdings {
                let others: Vec<(NodeId, usize)> = holding
                    .live
                    .iter()
                    .filter(|(node, _)| **node != view.me)
                    .flat_map(|(node, held)| held.iter().map(|index| (*node, *index)))
                    .collect();
                if let Some((node, index)) = others.iter().find(|(node, _)| failing.contains(node))
                    && left > 0
                {
                    left -= 1;
                    challenge::challenge(&core, &view, stripe, *node, *index).await;
                }
                if new.contains(&stripe) {
                    let first = holding.live.keys().next() == Some(&view.me);
                    if holding.complete {
                        challenge::mark_complete(&core, stripe).await;
                    } else if first || rng.random_ratio(1, DISTRUST) {
                        let mine = holding.live.get(&view.me).cloned().unwrap_or_default();
                        prove(&core, &view, stripe, holding.scheme.k(), mine, &others).await;
                    }
                } else if let (true, Some((node, index))) =
                    (due.contains(&stripe), turn(&holding.live, view.me, cycle(now_ms)))
                {
                    challenge::challenge(&core, &view, stripe, node, index).await;
                }
            }
        }
        if written.elapsed() >= WRITE_INTERVAL {
            written = Instant::now();
            let shared = core.clone();
            match core.executor.run(move || shared.scores.write(&shared.identity.folder)).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::error!(%error, "what is thought of the peers cannot be written to disk"),
                Err(error) => tracing::error!(%error, "what is thought of the peers cannot be written to disk"),
            }
        }
        core.metrics.loop_ran(Loop::Audit, began.elapsed(), core.uptime());
    }
}

/// Challenges as many siblings as are needed to know that the stripe was whole once, and marks it.
async fn prove(
    core: &Arc<Core>,
    view: &View,
    stripe: StripeId,
    k: usize,
    mut proved: BTreeSet<usize>,
    others: &[(NodeId, usize)],
) {
    for (node, index) in others {
        if proved.len() >= k {
            break;
        }
        if !proved.contains(index)
            && challenge::challenge(core, view, stripe, *node, *index).await == AuditResult::Passed
        {
            proved.insert(*index);
        }
    }
    if proved.len() >= k {
        challenge::mark_complete(core, stripe).await;
    }
}

/// So many of the stripes held here, from behind this one on, and behind the last from the beginning again.
fn some_stripes(core: &Core, after: StripeId, count: usize) -> BTreeSet<StripeId> {
    let mut stripes = core.store.stripes(Some(after), count);
    stripes.extend(core.store.stripes(None, count - stripes.len()));
    stripes.into_iter().collect()
}

/// Some stripes that are not known to be complete, from a place in the order of ids on.
fn new_stripes(core: &Core, from: StripeId) -> BTreeSet<StripeId> {
    let stripes = some_stripes(core, from, PROVED * LOOKED_AT).into_iter();
    stripes.filter(|stripe| !core.store.held(stripe).iter().any(|held| held.complete)).take(PROVED).collect()
}

/// The stripes whose turn came between two times of day.
fn due(core: &Core, last_ms: u64, now_ms: u64) -> BTreeSet<StripeId> {
    let mut due = BTreeSet::new();
    for places in places(last_ms, now_ms).into_iter().filter(|places| !places.is_empty()) {
        let mut from = [0; 32];
        from[..8].copy_from_slice(&places.start.to_be_bytes());
        let stripes = core.store.stripes(Some(StripeId(from)), DUE).into_iter();
        due.extend(stripes.take_while(|stripe| place_of(stripe) < places.end));
    }
    due
}

/// Which cycle it is.
fn cycle(now_ms: u64) -> usize {
    (u128::from(now_ms) / CYCLE.as_millis()) as usize
}

/// A stripe's place in the cycle.
fn place_of(stripe: &StripeId) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = stripe.0;
    u64::from_be_bytes([a, b, c, d, e, f, g, h])
}

/// The places whose turn comes from one time of day to another. A clock that was set, or a machine that slept, makes no more
/// than one round's.
fn places(last_ms: u64, now_ms: u64) -> [Range<u64>; 2] {
    let longest = 2 * INTERVAL.as_millis() as u64;
    let last_ms = last_ms.clamp(now_ms.saturating_sub(longest), now_ms);
    let place = |ms: u64| {
        let (cycle, within) = (CYCLE.as_millis(), u128::from(ms) % CYCLE.as_millis());
        // Below 2^64, as `within` is below `cycle`.
        ((within << 64) / cycle) as u64
    };
    let (from, to) = (place(last_ms), place(now_ms));
    if from <= to { [from..to, 0..0] } else { [from..u64::MAX, 0..to] }
}

/// Whom to challenge of a stripe's holders: each is challenged by one other, in each cycle by another one.
fn turn(live: &BTreeMap<NodeId, BTreeSet<usize>>, me: NodeId, cycle: usize) -> Option<(NodeId, usize)> {
    let own = live.keys().position(|node| *node == me)?;
    let others = live.len().checked_sub(1).filter(|others| *others > 0)?;
    let (node, held) = live.iter().nth((own + 1 + cycle % others) % live.len())?;
    let index = held.iter().nth(cycle / others % held.len().max(1))?;
    Some((*node, *index))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_place_has_its_turn_once_in_a_cycle() {
        let cycle = CYCLE.as_millis() as u64;
        let (mut now, mut next) = (5 * cycle, 0);
        while now < 6 * cycle {
            let last = now;
            now = (now + INTERVAL.as_millis() as u64 + now % 977).min(6 * cycle);
            for places in places(last, now) {
                if !places.is_empty() {
                    assert_eq!(places.start, next);
                    next = places.end;
                }
            }
        }
        assert_eq!(next, u64::MAX, "to the end, and from the beginning on");
        // A turn that comes while a machine is off at night comes by day next time.
        let hours: BTreeSet<u64> = (0..4).map(|turn| turn * cycle / 3_600_000 % 24).collect();
        assert_eq!(hours, BTreeSet::from([0, 13, 2, 15]));
        // A clock that was set by years makes no storm.
        let storm: u64 = places(cycle, 500 * cycle).iter().map(|places| places.end - places.start).sum();
        assert!(storm < u64::MAX / 5_000);
        assert_eq!(places(9 * cycle, 3 * cycle + 5).iter().map(|places| places.end - places.start).sum::<u64>(), 0);
    }

    #[test]
    fn who_is_off_for_ten_hours_a_day_has_each_shard_challenged_within_two_weeks() {
        const HOUR: u64 = 3600;
        for (place, sleeps) in (0..CYCLE.as_secs() / HOUR).flat_map(|place| (0..24).map(move |sleeps| (place, sleeps)))
        {
            let turns = (0..20).map(|cycle| cycle * CYCLE.as_secs() / HOUR + place);
            let heard: Vec<u64> = turns.filter(|hour| (hour + 24 - sleeps) % 24 >= 10).collect();
            assert!(heard[0] <= 14 * 24 && heard.windows(2).all(|two| two[1] - two[0] <= 14 * 24), "{place} {sleeps}");
        }
    }

    #[test]
    fn each_holder_is_challenged_by_one_other_and_in_time_by_all() {
        let live: BTreeMap<NodeId, BTreeSet<usize>> =
            (0..8).map(|number| (NodeId([number; 32]), BTreeSet::from([usize::from(number)]))).collect();
        let mut pairs = BTreeSet::new();
        for cycle in 0..7 {
            let challenged: BTreeSet<NodeId> =
                live.keys().map(|me| turn(&live, *me, cycle).unwrap()).map(|(node, _)| node).collect();
            assert_eq!(challenged.len(), 8);
            pairs.extend(live.keys().map(|me| (*me, turn(&live, *me, cycle).unwrap())));
        }
        assert!(pairs.len() == 56 && pairs.iter().all(|(me, (node, _))| me != node));
        assert_eq!(turn(&live, NodeId([99; 32]), 0), None);
    }
}
