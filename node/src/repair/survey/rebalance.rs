//! Rebalancing: sends misplaced shards to their homes, and trashes the local copy once the home passes an audit of it.
//!
//! The repair task (`Survey`) calls this after each *assessment*, in which it asks peers which shards of a batch of
//! stripes they hold. A shard is sent after one assessment, and trashed after a later one. A *pass* visits all local
//! stripes, and schedules the assessments.
//!
//! The *ledger* is repair's state, and plans the moves. Each move is a `ShardMove`: `Send` a shard to its home, or
//! `Release` the local copy. Moves are slow, so they run inside `while_watching_alerts`, which keeps handling reported
//! losses.

use std::collections::BTreeSet;

use potluck_proto::id::{NodeId, StripeId};

use super::Survey;
use crate::repair::policy::agenda::AssessmentCause;
use crate::repair::policy::census::{NodesByStripe, has};
use crate::repair::policy::moves::AssessedBatch;
use crate::repair::policy::plan::ShardMove;
use crate::repair::rebuild::{self, SendResult};
use crate::repair::{challenge, departure, notify};

impl Survey<'_> {
    /// Moves the misplaced shards of an assessed batch, or all its shards if this node is leaving.
    pub(super) async fn rebalance(&mut self, batch: &AssessedBatch, cause: AssessmentCause) {
        let repair = self.repair;
        // A node that is cut off from most others may misjudge where shards belong.
        if !batch.view.has_majority() {
            return;
        }
        let changed_nodes = if repair.own_record.is_leaving() {
            self.while_watching_alerts(departure::hand_over_all(repair, batch)).await
        } else {
            let moves = self.ledger.plan_moves(&repair.repair_context(), batch, cause, repair.store.is_full());
            self.move_all(batch, moves).await
        };
        self.has_moved_shards |= changed_nodes.values().any(|changed| !changed.is_empty());
        notify::announce_moves(repair, &mut self.ledger, batch, changed_nodes).await;
    }

    /// Executes `moves`, each given with its stripe and shard index. Returns, for each stripe, the nodes whose shards
    /// have changed.
    async fn move_all(&mut self, batch: &AssessedBatch, moves: Vec<(StripeId, usize, ShardMove)>) -> NodesByStripe {
        let repair = self.repair;
        let view = &batch.view;
        let was_full = self.repair.store.is_full();
        repair
            .ctx
            .metrics
            .moving_shards
            .set(moves.iter().filter(|(.., shard_move)| shard_move.is_send()).count() as i64);
        let mut changed_nodes = NodesByStripe::new();
        // A home that does not answer, or fails its proof, is skipped for the rest of the batch.
        let mut skipped_homes = BTreeSet::new();
        for (stripe, index, shard_move) in moves {
            let home = shard_move.home();
            // A full node drops a copy without waiting until the home has been up for `STEADY_AFTER`. Once the node has
            // space, such moves must be planned again.
            let is_outdated = was_full && !repair.store.is_full();
            // This call may run a whole round of repairs, so that the moves do not hold them up.
            let has_urgent_work = self.repair_and_check_for_urgent_work().await;
            let must_postpone = has_urgent_work || is_outdated || skipped_homes.contains(&home);
            match shard_move {
                // The recheck brings the stripe back in the next pass.
                _ if must_postpone => self.ledger.locations.mark_for_recheck(stripe, [home]),
                ShardMove::Send { .. } => match self.send_home(batch, stripe, index, home).await {
                    SendResult::Stored => _ = changed_nodes.entry(stripe).or_default().insert(home),
                    SendResult::NoAnswer => {
                        self.ledger.locations.mark_for_recheck(stripe, [home]);
                        skipped_homes.insert(home);
                    }
                    SendResult::Refused => {}
                },
                ShardMove::Release { .. } => {
                    let is_trashed =
                        self.while_watching_alerts(rebuild::trash_after_proof(repair, view, stripe, index, home)).await;
                    if is_trashed {
                        changed_nodes.entry(stripe).or_default().extend([view.me, home]);
                    } else {
                        skipped_homes.insert(home);
                    }
                }
            }
            repair.ctx.metrics.moving_shards.sub(shard_move.is_send().into());
        }
        changed_nodes
    }

    /// Sends a shard to its home, unless the home proves that it has the shard already.
    async fn send_home(&mut self, batch: &AssessedBatch, stripe: StripeId, index: usize, home: NodeId) -> SendResult {
        let repair = self.repair;
        let view = &batch.view;
        // The home may have reported the shard, but not been believed because of an earlier failed audit.
        let was_disbelieved = has(&batch.stripes[&stripe].uncounted, &home, index);
        if was_disbelieved && challenge::proves_reliably(repair, view, stripe, home, index).await {
            return SendResult::Stored;
        }
        self.while_watching_alerts(rebuild::send_local_shard(repair, view, stripe, index, home)).await
    }
}
