//! The audit task, which challenges the other holders of local stripes to prove that they still have their shards.
//!
//! The task runs one round of audits every `ROUND_INTERVAL`. A round asks the peers which shards they hold (a
//! `Census`), and then makes three kinds of audit:
//!
//! - Scheduled audits. The rounds sweep through all stripe ids once per cycle, which is about twice a week, and a
//!   stripe is *due* when the sweep passes its id. A large node audits only a random sample of the due stripes, so its
//!   cost does not grow with its data.
//! - Extra audits of *failing* peers, which have failed too many audits.
//! - Proofs of *new* stripes, which are not yet known to have had k shards. The *first holder*, the one with the lowest
//!   id, challenges the others, and then sets the flag `complete` on its own shards. The other holders see that flag
//!   in their census, as `was_ever_readable`, and copy it.
//!
//! The task also samples the peers' uptimes in each round, and saves their scores to disk from time to time.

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
    AUDITS_PER_ROUND, FAILING_PEER_AUDITS_PER_ROUND, ROUND_INTERVAL, challenge_target, cycle_number, due_positions,
    position_of,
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
    // The schedule's clock runs only in the one hour in five that is for routine disk work, so that an idle disk can
    // sleep. `last_ms` and `now_ms` are readings of that clock.
    let mut last_ms = disk_hours::working_ms(repair.ctx.now_ms());
    let mut saved_at = Instant::now();
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = tokio::time::sleep(ROUND_INTERVAL) => {}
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

/// Runs one round, which covers the time from `last_ms` to `now_ms` on the schedule's clock.
async fn run_round(repair: &Arc<Repair>, last_ms: u64, now_ms: u64, rng: &mut StdRng) {
    let due_stripes = sample_due_stripes(repair, last_ms, now_ms, rng);
    let new_stripes = new_stripes(repair, StripeId(rng.random()));
    let view = repair.membership.view();
    record_peer_uptimes(repair, &view);
    let distrusted = repair.scores.distrusted();
    let failing_peers = failing_peers_to_audit(repair, &view, rng);
    // One census serves all three kinds of audit.
    let mut stripes = stripes_to_find_failing_shards(repair, &failing_peers, rng);
    stripes.extend(due_stripes.iter().chain(&new_stripes));
    let mut extra_audits = ExtraAudits { failing_peers, remaining_count: FAILING_PEER_AUDITS_PER_ROUND };

    for batch in Vec::from_iter(stripes).chunks(ASSESSMENT_BATCH) {
        let context = repair.repair_context();
        let nodes_to_ask = |stripe: &StripeId, scheme: Scheme| {
            let mut nodes = extra_audits.failing_peers.clone();
            if new_stripes.contains(stripe) || due_stripes.contains(stripe) {
                // Ask along the preference list until it has given n trusted nodes. The `distrusted` peers fail audits,
                // lose disks or are seldom up. Repair avoids them, so their shards are probably on later nodes.
                let is_trusted = |node: &NodeId| !distrusted.contains_key(node);
                nodes.extend(context.first_preferred(stripe, scheme, scheme.n(), is_trusted));
            }
            nodes
        };
        let answers = poll::take_census(repair, &view, batch, nodes_to_ask).await;
        for (stripe, census) in answers.stripes {
            let peer_shards: Vec<_> = shards(&census.live).filter(|(node, _)| *node != view.me).collect();
            extra_audits.audit_stripe(repair, &view, stripe, &peer_shards).await;
            if new_stripes.contains(&stripe) {
                audit_new_stripe(repair, &view, stripe, &census, &peer_shards, rng).await;
            } else if due_stripes.contains(&stripe)
                && let Some((node, index)) = challenge_target(&census.live, view.me, cycle_number(now_ms))
            {
                challenge::challenge(repair, &view, stripe, node, index).await;
            }
        }
    }
}

/// Records which peers are up now, for the uptime in their scores. That includes the peers that were voted lost.
fn record_peer_uptimes(repair: &Repair, view: &View) {
    let peers = view.table.members_including_voted_lost().filter(|node| *node != view.me);
    repair.scores.sample_uptime(peers.map(|node| (node, view.is_up(&node))), repair.ctx.running_ms());
}

/// One round's extra audits of failing peers.
struct ExtraAudits {
    failing_peers: BTreeSet<NodeId>,
    remaining_count: usize,
}

impl ExtraAudits {
    /// Challenges the first failing peer among a stripe's holders, unless the round's extra audits are used up.
    async fn audit_stripe(
        &mut self,
        repair: &Arc<Repair>,
        view: &View,
        stripe: StripeId,
        peer_shards: &[(NodeId, usize)],
    ) {
        if let Some((node, index)) = peer_shards.iter().find(|(node, _)| self.failing_peers.contains(node))
            && self.remaining_count > 0
        {
            self.remaining_count -= 1;
            challenge::challenge(repair, view, stripe, *node, *index).await;
        }
    }
}

/// Returns random local stripes, enough that some probably have a shard on one of the `failing_peers`.
fn stripes_to_find_failing_shards(
    repair: &Repair,
    failing_peers: &BTreeSet<NodeId>,
    rng: &mut StdRng,
) -> BTreeSet<StripeId> {
    let stripe_count = if failing_peers.is_empty() { 0 } else { SCAN_FACTOR * FAILING_PEER_AUDITS_PER_ROUND };
    stripes_after(repair, StripeId(rng.random()), stripe_count)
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
    match decide_on_new_stripe(repair, view, &stripe, census, rng) {
        NewStripeAction::TrustPeer => challenge::mark_complete(repair, stripe).await,
        NewStripeAction::Prove => {
            let local_indices = census.live.get(&view.me).cloned().unwrap_or_default();
            prove_complete(repair, view, stripe, census.scheme.k(), local_indices, peer_shards).await;
        }
        NewStripeAction::Wait => {}
    }
}

/// What this node does about a stripe that it has not yet marked complete.
enum NewStripeAction {
    /// Mark it complete, because the census says that it is.
    TrustPeer,
    /// Challenge its holders.
    Prove,
    /// Leave it to the first holder, or to a later round.
    Wait,
}

/// Decides whether this node proves a new stripe, takes a peer's word for it, or waits.
fn decide_on_new_stripe(
    repair: &Repair,
    view: &View,
    stripe: &StripeId,
    census: &Census,
    rng: &mut StdRng,
) -> NewStripeAction {
    let is_first_holder = census.live.keys().next() == Some(&view.me);
    let min_holders_of_successful_upload = census.scheme.degraded_minimum();
    let has_enough_holders = census.live.len() >= min_holders_of_successful_upload;
    if census.was_ever_readable {
        // The inventory's listing also sets `was_ever_readable`, although nobody may have proved the shards. So the
        // first holder still proves a listed stripe. The other holders leave that to it.
        let needs_proof = is_first_holder && has_enough_holders && repair.inventory.is_listed(census.vault, stripe);
        return if needs_proof { NewStripeAction::Prove } else { NewStripeAction::TrustPeer };
    }
    if has_enough_holders && (is_first_holder || rng.random_ratio(1, RECHECK_ONE_IN)) {
        NewStripeAction::Prove
    } else {
        NewStripeAction::Wait
    }
}

/// Challenges the holders of `peer_shards` until k distinct shards are proved, and then marks the stripe complete.
/// `proved_indices` starts with the indices of the local shards.
async fn prove_complete(
    repair: &Arc<Repair>,
    view: &View,
    stripe: StripeId,
    k: usize,
    mut proved_indices: BTreeSet<usize>,
    peer_shards: &[(NodeId, usize)],
) {
    for (node, index) in peer_shards {
        if proved_indices.len() >= k {
            break;
        }
        if !proved_indices.contains(index)
            && challenge::challenge(repair, view, stripe, *node, *index).await == AuditResult::Passed
        {
            proved_indices.insert(*index);
        }
    }
    if proved_indices.len() >= k {
        challenge::mark_complete(repair, stripe).await;
    }
}

/// Returns up to `count` local stripes after `after`, wrapping around at the end. The set removes any repeats.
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
