//! Sends misplaced shards home, and trashes the copies whose home has proved its own.

use std::collections::BTreeSet;

use potluck_proto::id::StripeId;

use super::Survey;
use crate::policy::agenda::Cause;
use crate::policy::census::{NodesByStripe, has};
use crate::policy::moves::Assessed;
use crate::policy::plan::Surplus;
use crate::repair::rebuild::{self, Sent};
use crate::repair::{challenge, departure, notify};

impl Survey<'_> {
    pub(super) async fn rebalance(&mut self, found: &Assessed, cause: Cause) {
        let repair = self.repair;
        if !found.view.majority() {
            return;
        }
        let moved = if repair.record.is_leaving() {
            self.heeding(departure::hand_on(repair, found)).await
        } else {
            let moves = self.ledger.moves(&repair.situation(), found, cause, repair.store.full());
            self.move_all(found, moves).await
        };
        self.has_moved |= moved.values().any(|changed| !changed.is_empty());
        notify::moved(repair, &mut self.ledger, found, moved).await;
    }

    async fn move_all(&mut self, found: &Assessed, moves: Vec<(StripeId, usize, Surplus)>) -> NodesByStripe {
        let repair = self.repair;
        let view = &found.view;
        let was_full = self.repair.store.full();
        repair.ctx.metrics.moving_shards.set(moves.iter().filter(|(.., what)| what.is_send()).count() as i64);
        // A home that does not answer, or fails its proof, is skipped for the rest of the batch.
        let mut moved = NodesByStripe::new();
        let mut skipped = BTreeSet::new();
        for (stripe, index, what) in moves {
            // The moves were chosen for a full disk, which drops copies sooner.
            let home = what.home();
            let is_outdated = was_full && !repair.store.full();
            if self.yield_to_repair().await || is_outdated || skipped.contains(&home) {
                // The doubt brings the stripe back in the next pass.
                self.ledger.locations.doubt(stripe, [home]);
            } else if what.is_send() {
                // A home that once failed an audit may have the shard by now.
                let claims_it = has(&found.stripes[&stripe].evicted, &home, index);
                let has_it = claims_it && challenge::is_safe_with(repair, view, stripe, home, index).await;
                let send = rebuild::send(repair, view, stripe, index, home);
                match if has_it { Sent::Taken } else { self.heeding(send).await } {
                    Sent::Taken => _ = moved.entry(stripe).or_default().insert(home),
                    Sent::Unheard => {
                        self.ledger.locations.doubt(stripe, [home]);
                        skipped.insert(home);
                    }
                    Sent::Refused => {}
                }
            } else if self.heeding(rebuild::hand_over(repair, view, stripe, index, home)).await {
                moved.entry(stripe).or_default().extend([view.me, home]);
            } else {
                skipped.insert(home);
            }
            repair.ctx.metrics.moving_shards.sub(what.is_send().into());
        }
        moved
    }
}
