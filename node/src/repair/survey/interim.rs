//! Keeps repair's published progress (its *figures*) current between two passes over all local stripes.
//!
//! With a low rate limit, a single repair or move takes minutes. While the repair task (`Survey`) waits for one, it
//! goes on *assessing* the stripes that are reported to have lost a shard, by asking their holders.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep_until};

use super::Survey;
use crate::repair::policy::agenda::AssessmentCause;

/// The shortest time between two updates of the figures.
const MIN_UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two updates for each stripe that lacks shards, if the total is longer than that minimum.
const UPDATE_INTERVAL_PER_STRIPE: Duration = Duration::from_micros(100);

impl Survey<'_> {
    /// Waits for `work`, and assesses the losses that are reported meanwhile.
    pub(super) async fn while_watching_alerts<T>(&mut self, work: impl Future<Output = T>) -> T {
        let repair = self.repair;
        let mut work = pin!(work);
        loop {
            let next_update = self.next_update;
            let loss = async {
                repair.alerts.wait_for_loss().await;
                sleep_until(next_update).await;
            };
            tokio::select! {
                biased;
                done = &mut work => return done,
                () = loss => {}
            }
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
            for (stripes, cause) in
                [(lost, AssessmentCause::Loss), (self.ledger.unsettled(&view), AssessmentCause::Change)]
            {
                let batch = self.assess(&stripes, cause).await;
                // With the cause `Repair`, this moves nothing. It only marks misplaced shards for the next pass.
                self.ledger.moves(&self.repair.situation(), &batch, AssessmentCause::Repair, false);
            }
            self.publish(false);
        })
    }

    /// Publishes the work that is left, unless that was done a moment ago.
    pub(super) fn publish_if_due(&mut self) {
        if Instant::now() >= self.next_update {
            self.publish(true);
        }
    }

    /// Publishes the work that is left. `are_interim` marks figures that assessments which are due may still change.
    pub(super) fn publish(&mut self, are_interim: bool) {
        let progress = self.ledger.progress(&self.repair.situation(), self.repair.store.usage().shards, are_interim);
        self.repair.progress.send_replace(Some(Arc::new(progress)));
        let short = u32::try_from(self.ledger.short_count()).unwrap_or(u32::MAX);
        self.next_update = Instant::now() + MIN_UPDATE_INTERVAL.max(UPDATE_INTERVAL_PER_STRIPE * short);
    }
}
