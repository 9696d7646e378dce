//! Audits: challenges the holders of a stripe's other shards to prove a random kibibyte.
//!
//! Each shard is due twice a week, at a time derived from its stripe's id. The other holders take turns to challenge
//! it. A large node challenges only a random sample of the due shards, so its cost does not grow with its data.
//!
//! One holder proves a new stripe and marks it complete. The others copy the mark.

use std::collections::BTreeSet;
use std::sync::Arc;

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::stripe::Scheme;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Repair, challenge, poll};
use crate::context::Subsystem;
use crate::membership::View;
use crate::metrics::label::{AuditResult, Loop};
use crate::policy::agenda::BATCH;
use crate::policy::audit_schedule::{AUDITED, DOUBTED, INTERVAL, cycle, place_of, places, turn};
use crate::policy::census::shards;
use crate::policy::shift;

/// Most due stripes that a round picks from. A node with 8 TB has a third as many.
const DUE: usize = 4096;

/// New stripes proved in one round.
const PROVED: usize = 16;

/// Stripes scanned for each one proved.
const LOOKED_AT: usize = 16;

/// About this many nodes send extra challenges to a failing peer per round. Its disk can take no more.
const DOUBTERS: usize = 32;

/// In one of this many rounds, a node proves a new stripe itself instead of relying on the first holder.
const DISTRUST: u32 = 16;

/// Challenges co-holders until `stop` is set.
pub async fn run(repair: Arc<Repair>, mut stop: watch::Receiver<bool>) {
    repair.ctx.metrics.loop_started(Loop::Audit, repair.ctx.uptime());
    let mut rng = repair.ctx.rng();
    let mut last_ms = shift::working_ms(repair.ctx.now_ms());
    let mut written = Instant::now();
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = tokio::time::sleep(INTERVAL) => {}
        }
        let began = Instant::now();
        let now_ms = shift::working_ms(repair.ctx.now_ms());
        let due = due(&repair, std::mem::replace(&mut last_ms, now_ms), now_ms, &mut rng);
        let new = new_stripes(&repair, StripeId(rng.random()));
        let view = repair.membership.view();
        let members = view.table.electors().filter(|node| *node != view.me);
        repair.scores.saw(members.map(|node| (node, view.is_up(&node))), repair.ctx.running_ms());
        let doubted = repair.scores.doubted();
        let mut failing = repair.scores.failing();
        let others = view.others_up().count().max(1);
        let mut left = DOUBTED;
        if !rng.random_bool(f64::min(DOUBTERS as f64 / others as f64, 1.0)) {
            failing.clear();
        }
        let from_doubted = if failing.is_empty() { 0 } else { LOOKED_AT * DOUBTED };
        let sample = some_stripes(&repair, StripeId(rng.random()), from_doubted);
        let stripes: BTreeSet<StripeId> = due.iter().chain(&new).copied().chain(sample).collect();
        let stripes: Vec<StripeId> = stripes.into_iter().collect();
        for stripes in stripes.chunks(BATCH) {
            let at = repair.situation();
            let whom = |stripe: &StripeId, scheme: Scheme| match new.contains(stripe) || due.contains(stripe) {
                true => &at.along_walk(stripe, scheme, scheme.n(), |node| !doubted.contains_key(node)) | &failing,
                // The sample only serves to find shards of the failing peers.
                false => failing.clone(),
            };
            for (stripe, census) in poll::ask(&repair, &view, stripes, whom).await.stripes {
                let others: Vec<_> = shards(&census.live).filter(|(node, _)| *node != view.me).collect();
                if let Some((node, index)) = others.iter().find(|(node, _)| failing.contains(node))
                    && left > 0
                {
                    left -= 1;
                    challenge::challenge(&repair, &view, stripe, *node, *index).await;
                }
                if new.contains(&stripe) {
                    let first = census.live.keys().next() == Some(&view.me);
                    // No put with fewer shards is acknowledged.
                    let is_enough = census.live.len() >= census.scheme.degraded_minimum();
                    // The inventory tells of an acknowledgement, which is no proof.
                    if census.complete && !(first && is_enough && repair.inventory.lists(census.vault, &stripe)) {
                        challenge::mark_complete(&repair, stripe).await;
                    } else if is_enough && (first || rng.random_ratio(1, DISTRUST)) {
                        let mine = census.live.get(&view.me).cloned().unwrap_or_default();
                        prove(&repair, &view, stripe, census.scheme.k(), mine, &others).await;
                    }
                } else if let (true, Some((node, index))) =
                    (due.contains(&stripe), turn(&census.live, view.me, cycle(now_ms)))
                {
                    challenge::challenge(&repair, &view, stripe, node, index).await;
                }
            }
        }
        if shift::is_time_to_save(repair.ctx.now_ms(), written.elapsed()) {
            written = Instant::now();
            if let Err(error) =
                repair.blocking(move |repair| repair.scores.write(&repair.ctx.identity.folder)).await.flatten()
            {
                tracing::error!(%error, "the peers' scores cannot be written to disk");
            }
        }
        repair.ctx.metrics.loop_ran(Loop::Audit, began.elapsed(), repair.ctx.uptime());
    }
}

/// Challenges holders until k shards are proved, then marks the stripe complete.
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

/// Up to `count` local stripes after `after`, wrapping around at the end.
fn some_stripes(repair: &Repair, after: StripeId, count: usize) -> BTreeSet<StripeId> {
    let mut stripes = repair.store.stripes(Some(after), count);
    stripes.extend(repair.store.stripes(None, count - stripes.len()));
    stripes.into_iter().collect()
}

/// Some stripes after `from` that are not marked complete.
fn new_stripes(repair: &Repair, from: StripeId) -> BTreeSet<StripeId> {
    let stripes = some_stripes(repair, from, PROVED * LOOKED_AT).into_iter();
    stripes.filter(|stripe| !repair.store.held(stripe).iter().any(|held| held.complete)).take(PROVED).collect()
}

/// The stripes that fell due between two wall-clock times, or a sample of them that no peer can foresee.
fn due(repair: &Repair, last_ms: u64, now_ms: u64, rng: &mut StdRng) -> BTreeSet<StripeId> {
    let mut due = Vec::new();
    for places in places(last_ms, now_ms).into_iter().filter(|places| !places.is_empty()) {
        let mut from = [0; 32];
        from[..8].copy_from_slice(&places.start.to_be_bytes());
        let stripes = repair.store.stripes(Some(StripeId(from)), DUE).into_iter();
        due.extend(stripes.take_while(|stripe| place_of(stripe) < places.end));
    }
    if due.len() > AUDITED {
        due.shuffle(rng);
    }
    due.into_iter().take(AUDITED).collect()
}
