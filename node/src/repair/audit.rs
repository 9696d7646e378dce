//! The audit task, which challenges the other holders of local stripes to prove that they still have their shards.
//!
//! The task runs one *round* of audits every `INTERVAL`. Each shard is due twice a week, at a time derived from its
//! stripe's id, and the other holders take turns to challenge it. A large node challenges only a random sample of the
//! due shards, so its cost does not grow with its data.
//!
//! A stripe is *complete* once k of its shards are known to exist, and *new* until it is marked so here. One holder of
//! a new stripe challenges the others and sets the flag. They copy the flag from it.

use std::collections::BTreeSet;
use std::sync::Arc;

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::stripe::Scheme;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use tokio::sync::watch;
use tokio::time::Instant;

use super::policy::agenda::ASSESSMENT_BATCH;
use super::policy::audit_schedule::{
    AUDITS_PER_ROUND, INTERVAL, SUSPECT_AUDITS_PER_ROUND, challenge_target, cycle, due_positions, position_of,
};
use super::policy::census::shards;
use super::{Repair, challenge, poll};
use crate::context::Subsystem;
use crate::membership::View;
use crate::metrics::label::{AuditResult, Loop};
use crate::throttle::disk_hours;

/// The maximum number of due stripes that a round samples from. A node with 8 TB has a third as many.
const MAX_DUE_STRIPES: usize = 4096;

/// The maximum number of new stripes that are proved in one round.
const NEW_STRIPES_PER_ROUND: usize = 16;

/// The number of stripes that are scanned for each one that is needed.
const SCAN_FACTOR: usize = 16;

/// About this many nodes send extra challenges to a failing peer in a round. Its disk can take no more.
const MAX_CHALLENGERS: usize = 32;

/// In one of this many rounds, a node proves a new stripe itself instead of relying on the first holder.
const RECHECK_ONE_IN: u32 = 16;

/// Challenges co-holders until `stop` is set.
pub(crate) async fn run(repair: Arc<Repair>, mut stop: watch::Receiver<bool>) {
    repair.ctx.metrics.loop_started(Loop::Audit, repair.ctx.uptime());
    let mut rng = repair.ctx.rng();
    let mut last_ms = disk_hours::working_ms(repair.ctx.now_ms());
    let mut saved_at = Instant::now();
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = tokio::time::sleep(INTERVAL) => {}
        }
        let began = Instant::now();
        let now_ms = disk_hours::working_ms(repair.ctx.now_ms());
        let due = due(&repair, std::mem::replace(&mut last_ms, now_ms), now_ms, &mut rng);
        let new = new_stripes(&repair, StripeId(rng.random()));
        let view = repair.membership.view();
        let members = view.table.members_ignoring_votes().filter(|node| *node != view.me);
        repair.scores.sample_uptime(members.map(|node| (node, view.is_up(&node))), repair.ctx.running_ms());
        // Failing peers have failed too many audits, and get extra ones. Doubted peers also include those that have
        // lost disks or are seldom up.
        let doubted = repair.scores.distrusted();
        let mut failing = repair.scores.failing();
        let others = view.others_up().count().max(1);
        let mut extra_audits_left = SUSPECT_AUDITS_PER_ROUND;
        if !rng.random_bool(f64::min(MAX_CHALLENGERS as f64 / others as f64, 1.0)) {
            failing.clear();
        }
        let sample_size = if failing.is_empty() { 0 } else { SCAN_FACTOR * SUSPECT_AUDITS_PER_ROUND };
        let sample = some_stripes(&repair, StripeId(rng.random()), sample_size);
        let stripes: BTreeSet<StripeId> = due.iter().chain(&new).copied().chain(sample).collect();
        let stripes: Vec<StripeId> = stripes.into_iter().collect();
        for stripes in stripes.chunks(ASSESSMENT_BATCH) {
            let situation = repair.situation();
            let nodes_to_ask = |stripe: &StripeId, scheme: Scheme| {
                if new.contains(stripe) || due.contains(stripe) {
                    &situation.first_preferred(stripe, scheme, scheme.n(), |node| !doubted.contains_key(node))
                        | &failing
                } else {
                    // The sample only serves to find shards of the failing peers.
                    failing.clone()
                }
            };
            for (stripe, census) in poll::ask(&repair, &view, stripes, nodes_to_ask).await.stripes {
                let others: Vec<_> = shards(&census.live).filter(|(node, _)| *node != view.me).collect();
                if let Some((node, index)) = others.iter().find(|(node, _)| failing.contains(node))
                    && extra_audits_left > 0
                {
                    extra_audits_left -= 1;
                    challenge::challenge(&repair, &view, stripe, *node, *index).await;
                }
                if new.contains(&stripe) {
                    let first = census.live.keys().next() == Some(&view.me);
                    // No upload with fewer shards is acknowledged.
                    let is_enough = census.live.len() >= census.scheme.degraded_minimum();
                    // A stripe also counts as complete if the inventory lists it. That is no proof, so the first holder
                    // still asks for one.
                    if census.complete && !(first && is_enough && repair.inventory.lists(census.vault, &stripe)) {
                        challenge::mark_complete(&repair, stripe).await;
                    } else if is_enough && (first || rng.random_ratio(1, RECHECK_ONE_IN)) {
                        let mine = census.live.get(&view.me).cloned().unwrap_or_default();
                        prove(&repair, &view, stripe, census.scheme.k(), mine, &others).await;
                    }
                } else if due.contains(&stripe)
                    && let Some((node, index)) = challenge_target(&census.live, view.me, cycle(now_ms))
                {
                    challenge::challenge(&repair, &view, stripe, node, index).await;
                }
            }
        }
        if disk_hours::is_time_to_save(repair.ctx.now_ms(), saved_at.elapsed()) {
            saved_at = Instant::now();
            if let Err(error) =
                repair.blocking(move |repair| repair.scores.write(&repair.ctx.identity.folder)).await.flatten()
            {
                tracing::error!(%error, "the peers' scores cannot be written to disk");
            }
        }
        repair.ctx.metrics.loop_ran(Loop::Audit, began.elapsed(), repair.ctx.uptime());
    }
}

/// Challenges the `others`, each for its shard, until k distinct shards are proved, and then marks the stripe complete.
/// `proved` starts with the indices of the local shards.
async fn prove(
    repair: &Arc<Repair>,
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
            && challenge::challenge(repair, view, stripe, *node, *index).await == AuditResult::Passed
        {
            proved.insert(*index);
        }
    }
    if proved.len() >= k {
        challenge::mark_complete(repair, stripe).await;
    }
}

/// Returns up to `count` local stripes after `after`, wrapping around at the end.
fn some_stripes(repair: &Repair, after: StripeId, count: usize) -> BTreeSet<StripeId> {
    let mut stripes = repair.store.stripes(Some(after), count);
    stripes.extend(repair.store.stripes(None, count - stripes.len()));
    stripes.into_iter().collect()
}

/// Returns some stripes after `from` that are not marked complete.
fn new_stripes(repair: &Repair, from: StripeId) -> BTreeSet<StripeId> {
    let stripes = some_stripes(repair, from, NEW_STRIPES_PER_ROUND * SCAN_FACTOR).into_iter();
    stripes
        .filter(|stripe| !repair.store.shards_of(stripe).iter().any(|held| held.complete))
        .take(NEW_STRIPES_PER_ROUND)
        .collect()
}

/// Returns the stripes that fell due between two times, or a sample of them that no peer can predict.
fn due(repair: &Repair, last_ms: u64, now_ms: u64, rng: &mut StdRng) -> BTreeSet<StripeId> {
    let mut due = Vec::new();
    for places in due_positions(last_ms, now_ms).into_iter().filter(|places| !places.is_empty()) {
        // A position in the schedule is the first eight bytes of a stripe's id.
        let mut from = [0; 32];
        from[..8].copy_from_slice(&places.start.to_be_bytes());
        let stripes = repair.store.stripes(Some(StripeId(from)), MAX_DUE_STRIPES).into_iter();
        due.extend(stripes.take_while(|stripe| position_of(stripe) < places.end));
    }
    if due.len() > AUDITS_PER_ROUND {
        due.shuffle(rng);
    }
    due.into_iter().take(AUDITS_PER_ROUND).collect()
}
