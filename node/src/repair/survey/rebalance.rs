//! Rebalancing: sends misplaced shards to their homes, and trashes the local copy once the home has proved its own.
//!
//! The repair task (`Survey`) calls this after each *assessment*, in which it asks peers which shards of a batch of
//! stripes they hold. A shard is sent after one assessment, and trashed after a later one. A *pass* visits all local
//! stripes, and schedules the assessments.

use std::collections::BTreeSet;

use potluck_proto::id::StripeId;

use super::Survey;
use crate::repair::policy::agenda::AssessmentCause;
use crate::repair::policy::census::{NodesByStripe, has};
use crate::repair::policy::moves::AssessedBatch;
use crate::repair::policy::plan::Surplus;
use crate::repair::rebuild::{self, SendResult};
use crate::repair::{challenge, departure, notify};

impl Survey<'_> {
    /// Moves the misplaced shards of an assessed batch, or all its shards if this node is leaving.
    pub(super) async fn rebalance(&mut self, batch: &AssessedBatch, cause: AssessmentCause) {
        let repair = self.repair;
        if !batch.view.has_majority() {
            return;
        }
        let moved = if repair.record.is_leaving() {
            self.while_watching_alerts(departure::hand_over_all(repair, batch)).await
        } else {
            let moves = self.ledger.moves(&repair.situation(), batch, cause, repair.store.is_full());
            self.move_all(batch, moves).await
        };
        self.has_moved |= moved.values().any(|changed| !changed.is_empty());
        notify::moved(repair, &mut self.ledger, batch, moved).await;
    }

    /// Executes `moves`, each a stripe, a shard's index and its move. Returns the nodes whose shards have changed.
    async fn move_all(&mut self, batch: &AssessedBatch, moves: Vec<(StripeId, usize, Surplus)>) -> NodesByStripe {
        let repair = self.repair;
        let view = &batch.view;
        let was_full = self.repair.store.is_full();
        repair.ctx.metrics.moving_shards.set(moves.iter().filter(|(.., action)| action.is_send()).count() as i64);
        // A home that does not answer, or fails its proof, is skipped for the rest of the batch.
        let mut moved = NodesByStripe::new();
        let mut skipped = BTreeSet::new();
        for (stripe, index, action) in moves {
            let home = action.home();
            // Moves that were chosen for a full disk drop copies sooner, so they no longer apply once it has space.
            let is_outdated = was_full && !repair.store.is_full();
            if self.yield_to_repair().await || is_outdated || skipped.contains(&home) {
                // The recheck brings the stripe back in the next pass.
                self.ledger.locations.mark_for_recheck(stripe, [home]);
            } else if action.is_send() {
                // The home's claim is ignored if it has failed an audit. If it now proves the shard, nothing needs to
                // be sent.
                let claims_it = has(&batch.stripes[&stripe].evicted, &home, index);
                let has_it = claims_it && challenge::proves_reliably(repair, view, stripe, home, index).await;
                let send = rebuild::send(repair, view, stripe, index, home);
                match if has_it { SendResult::Taken } else { self.while_watching_alerts(send).await } {
                    SendResult::Taken => _ = moved.entry(stripe).or_default().insert(home),
                    SendResult::NoAnswer => {
                        self.ledger.locations.mark_for_recheck(stripe, [home]);
                        skipped.insert(home);
                    }
                    SendResult::Refused => {}
                }
            } else if self.while_watching_alerts(rebuild::hand_over(repair, view, stripe, index, home)).await {
                moved.entry(stripe).or_default().extend([view.me, home]);
            } else {
                skipped.insert(home);
            }
            repair.ctx.metrics.moving_shards.sub(action.is_send().into());
        }
        moved
    }
}
