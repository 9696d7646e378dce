//! The audit task, which challenges the other holders of local stripes to prove that they still have their shards.
//!
//! The task runs one *round* of audits every `INTERVAL`. Each shard is due twice a week, at a time derived from its
//! stripe's id, and the other holders take turns to challenge it. A large node challenges only a random sample of the
//! due shards, so its cost does not grow with its data.
//!
//! A round has three kinds of audit:
//!
//! - The regular challenges of the due stripes.
//! - Extra challenges of *failing* peers, which have failed too many audits.
//! - Proofs of new stripes. A stripe is *complete* once k of its shards are known to exist, and *new* until it is
//!   marked so here. The holder with the lowest id challenges the others and sets the flag. They copy the flag from it.
//!
//! Each audit begins with a *census* of the stripe: the peers' answers on which shards they hold.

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
use super::policy::census::{Census, shards};
use super::{Repair, challenge, poll};
use crate::context::Subsystem;
use crate::membership::View;
use crate::metrics::label::{AuditResult, Loop};
use crate::throttle::disk_hours;

/// The maximum number of due stripes that a round samples from. On a node with 8 TB, about 1,400 are due in a round.
const MAX_DUE_STRIPES: usize = 4096;

/// The maximum number of new stripes that are proved in one round.
const NEW_STRIPES_PER_ROUND: usize = 16;

/// To find one new stripe, or one with a shard on a failing peer, this many stripes are scanned.
const SCAN_FACTOR: usize = 16;

/// About this many nodes send extra challenges to a failing peer in a round. Its disk can take no more.
const MAX_CHALLENGERS: usize = 32;

/// In one of this many rounds, a node proves a new stripe itself instead of relying on the first holder.
const RECHECK_ONE_IN: u32 = 16;

/// Challenges co-holders until `stop` is set.
pub(crate) async fn run(repair: Arc<Repair>, mut stop: watch::Receiver<bool>) {
    repair.ctx.metrics.loop_started(Loop::Audit, repair.ctx.uptime());
    let mut rng = repair.ctx.rng();
    // The schedule's clock runs only in the hours for background work, so that an idle disk can sleep.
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
        run_round(&repair, last_ms, now_ms, &mut rng).await;
        last_ms = now_ms;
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

/// Runs the audits that fell due between two times on the schedule's clock, and the extra ones.
async fn run_round(repair: &Arc<Repair>, last_ms: u64, now_ms: u64, rng: &mut StdRng) {
    let due_stripes = sample_due_stripes(repair, last_ms, now_ms, rng);
    let new_stripes = new_stripes(repair, StripeId(rng.random()));
    let view = repair.membership.view();
    let peers = view.table.members_ignoring_votes().filter(|node| *node != view.me);
    repair.scores.sample_uptime(peers.map(|node| (node, view.is_up(&node))), repair.ctx.running_ms());
    // Besides the failing peers, these include peers that have lost disks or are seldom up.
    let distrusted = repair.scores.distrusted();
    let failing = failing_peers_to_audit(repair, &view, rng);
    let mut extra_audits_left = SUSPECT_AUDITS_PER_ROUND;
    // This sample only serves to find shards of the failing peers.
    let sample_size = if failing.is_empty() { 0 } else { SCAN_FACTOR * SUSPECT_AUDITS_PER_ROUND };
    let sample = stripes_after(repair, StripeId(rng.random()), sample_size);
    let stripes: BTreeSet<StripeId> = due_stripes.iter().chain(&new_stripes).copied().chain(sample).collect();

    for batch in Vec::from_iter(stripes).chunks(ASSESSMENT_BATCH) {
        let context = repair.repair_context();
        let nodes_to_ask = |stripe: &StripeId, scheme: Scheme| {
            if new_stripes.contains(stripe) || due_stripes.contains(stripe) {
                let likely_holders =
                    context.first_preferred(stripe, scheme, scheme.n(), |node| !distrusted.contains_key(node));
                &likely_holders | &failing
            } else {
                failing.clone()
            }
        };
        for (stripe, census) in poll::take_census(repair, &view, batch, nodes_to_ask).await.stripes {
            let peer_shards: Vec<_> = shards(&census.live).filter(|(node, _)| *node != view.me).collect();
            if let Some((node, index)) = peer_shards.iter().find(|(node, _)| failing.contains(node))
                && extra_audits_left > 0
            {
                extra_audits_left -= 1;
                challenge::challenge(repair, &view, stripe, *node, *index).await;
            }
            if new_stripes.contains(&stripe) {
                audit_new_stripe(repair, &view, stripe, &census, &peer_shards, rng).await;
            } else if due_stripes.contains(&stripe)
                && let Some((node, index)) = challenge_target(&census.live, view.me, cycle(now_ms))
            {
                challenge::challenge(repair, &view, stripe, node, index).await;
            }
        }
    }
}

/// Returns the failing peers, or nothing if this node is not among their randomly chosen challengers in this round.
fn failing_peers_to_audit(repair: &Repair, view: &View, rng: &mut StdRng) -> BTreeSet<NodeId> {
    let failing = repair.scores.failing();
    let peer_count = view.others_up().count().max(1);
    let is_challenger = rng.random_bool(f64::min(MAX_CHALLENGERS as f64 / peer_count as f64, 1.0));
    if is_challenger { failing } else { BTreeSet::new() }
}

/// Marks a new stripe complete, either on a peer's word or after proving it. `peer_shards` has the holder and the index
/// of each shard on other nodes.
async fn audit_new_stripe(
    repair: &Arc<Repair>,
    view: &View,
    stripe: StripeId,
    census: &Census,
    peer_shards: &[(NodeId, usize)],
    rng: &mut StdRng,
) {
    let is_first_holder = census.live.keys().next() == Some(&view.me);
    // No upload with fewer holders is acknowledged.
    let has_enough_holders = census.live.len() >= census.scheme.degraded_minimum();
    // A census also calls a stripe complete if the inventory lists it. That is no proof, so the first holder still asks
    // for one.
    let must_prove_anyway =
        || is_first_holder && has_enough_holders && repair.inventory.is_listed(census.vault, &stripe);
    if census.complete && !must_prove_anyway() {
        challenge::mark_complete(repair, stripe).await;
    } else if has_enough_holders && (is_first_holder || rng.random_ratio(1, RECHECK_ONE_IN)) {
        let local_indices = census.live.get(&view.me).cloned().unwrap_or_default();
        prove_complete(repair, view, stripe, census.scheme.k(), local_indices, peer_shards).await;
    }
}

/// Challenges the holders of `peer_shards` until k distinct shards are proved, and then marks the stripe complete.
/// `proved` starts with the indices of the local shards.
async fn prove_complete(
    repair: &Arc<Repair>,
    view: &View,
    stripe: StripeId,
    k: usize,
    mut proved: BTreeSet<usize>,
    peer_shards: &[(NodeId, usize)],
) {
    for (node, index) in peer_shards {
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
fn stripes_after(repair: &Repair, after: StripeId, count: usize) -> BTreeSet<StripeId> {
    let mut stripes = repair.store.stripes(Some(after), count);
    stripes.extend(repair.store.stripes(None, count - stripes.len()));
    stripes.into_iter().collect()
}

/// Returns some stripes after `from` that are not marked complete.
fn new_stripes(repair: &Repair, from: StripeId) -> BTreeSet<StripeId> {
    let stripes = stripes_after(repair, from, NEW_STRIPES_PER_ROUND * SCAN_FACTOR).into_iter();
    stripes
        .filter(|stripe| !repair.store.shards_of(stripe).iter().any(|held| held.complete))
        .take(NEW_STRIPES_PER_ROUND)
        .collect()
}

/// Returns the stripes that fell due between two times, or a sample of them that no peer can predict.
fn sample_due_stripes(repair: &Repair, last_ms: u64, now_ms: u64, rng: &mut StdRng) -> BTreeSet<StripeId> {
    let mut due = Vec::new();
    for positions in due_positions(last_ms, now_ms).into_iter().filter(|positions| !positions.is_empty()) {
        // A position in the schedule is the first eight bytes of a stripe's id.
        let mut from = [0; 32];
        from[..8].copy_from_slice(&positions.start.to_be_bytes());
        let stripes = repair.store.stripes(Some(StripeId(from)), MAX_DUE_STRIPES).into_iter();
        due.extend(stripes.take_while(|stripe| position_of(stripe) < positions.end));
    }
    if due.len() > AUDITS_PER_ROUND {
        due.shuffle(rng);
    }
    due.into_iter().take(AUDITS_PER_ROUND).collect()
}
