//! Keeps repair's published progress (its *figures*) current between two passes over all local stripes.
//!
//! With a low rate limit, a single repair or move takes minutes. While the repair task (`Survey`) waits for one, it
//! goes on *assessing* the stripes that are reported to have lost a shard, by asking their holders.
//!
//! The *ledger* is repair's state. Its *agenda* has the stripes that are due for an assessment, and *alerts* report
//! losses from the rest of the node.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep_until};

use super::Survey;
use crate::repair::policy::agenda::AssessmentCause;

/// The shortest time between two updates of the figures.
const MIN_UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// Computing the figures visits each stripe that lacks shards. So the interval is at least this long for each of them.
const UPDATE_INTERVAL_PER_STRIPE: Duration = Duration::from_micros(100);

/// Whether published figures are final.
#[derive(PartialEq, Eq)]
pub(super) enum Figures {
    /// Assessments that are due may still change them.
    Interim,
    /// All reported changes have been assessed.
    Settled,
}

impl Survey<'_> {
    /// Waits for `work`, and assesses the losses that are reported meanwhile.
    pub(super) async fn while_watching_alerts<T>(&mut self, work: impl Future<Output = T>) -> T {
        let repair = self.repair;
        let mut work = pin!(work);
        loop {
            let next_update = self.next_publish_at;
            let loss = async {
                repair.alerts.wait_for_loss().await;
                sleep_until(next_update).await;
            };
            tokio::select! {
                biased;
                done = &mut work => return done,
                () = loss => {}
            }
            // Keep polling `work` during the catch-up, and never cancel the catch-up: it has taken alerts that would be
            // lost.
            let mut catching_up = self.catch_up();
            tokio::select! {
                biased;
                () = &mut catching_up => {}
                done = &mut work => {
                    catching_up.await;
                    return done;
                }
            }
        }
    }

    /// Assesses the stripes that have lost a shard, or that others have repaired. It repairs and moves nothing.
    pub(super) fn catch_up(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let view = self.update_ledger().await.view;
            self.take_alerts().await;
            let lost = self.ledger.agenda.take_for(AssessmentCause::Loss, Instant::now());
            let changed = self.ledger.stripes_to_recheck(&view);
            for (stripes, cause) in [(lost, AssessmentCause::Loss), (changed, AssessmentCause::Change)] {
                let batch = self.assess(&stripes, cause).await;
                // Leave the moves of misplaced shards to the next pass.
                self.mark_misplaced(&batch);
            }
            self.publish_progress(Figures::Settled);
        })
    }

    /// Publishes the work that is left, unless that was done a moment ago.
    pub(super) fn publish_progress_if_due(&mut self) {
        if Instant::now() >= self.next_publish_at {
            self.publish_progress(Figures::Interim);
        }
    }

    /// Publishes the work that is left.
    pub(super) fn publish_progress(&mut self, figures: Figures) {
        let is_interim = figures == Figures::Interim;
        let progress =
            self.ledger.progress(&self.repair.repair_context(), self.repair.store.usage().shards, is_interim);
        self.repair.progress.send_replace(Some(Arc::new(progress)));
        let stripe_count = u32::try_from(self.ledger.short_count()).unwrap_or(u32::MAX);
        self.next_publish_at = Instant::now() + MIN_UPDATE_INTERVAL.max(UPDATE_INTERVAL_PER_STRIPE * stripe_count);
    }
}
