//! The unattended maintenance that the agent runs after each scheduled backup.
//!
//! In order, a run repairs trees that refer to lost data, searches new backups for *large losses* (mass deletions or
//! rewrites), records its settings in the vault, verifies a sample of the data, snapshots the live files, applies
//! retention, and prunes. Each step has a submodule. An agent whose key may delete does this for all of the member's
//! computers. It forgets only scheduled backups, and never accepts a data loss on the user's behalf.

mod live_snapshot;
mod loss_detection;
mod policy;
mod recording;
mod retention;
mod sampling;
mod space;
mod state;
mod tree_repair;
mod versions;

use potluck_proto::time_units::DAY_MS;

pub use self::state::MaintenanceState;
pub(crate) use self::state::PendingRetention;
use super::{Observer, TaskError};
#[doc(inline)]
pub use crate::computers::RetentionPeriods;
use crate::session::{ClockStatus, Session};

/// Slightly less than a day and a week, so that a run that starts a little early does not skip a step.
const DAILY_MS: u64 = DAY_MS * 5 / 6;
const WEEKLY_MS: u64 = 6 * DAY_MS + DAILY_MS;

/// When space is short, the days between the warning and the early removal of the backups of deleted files.
pub(crate) const WARNING_DAYS: u64 = 3;

/// The step names that are passed to [`Observer::working_on`].
const CHECKING: &str = "checking";
const PRUNING: &str = "pruning";

/// The inputs of one automatic maintenance run.
pub struct AutoMaintenance<'a> {
    /// The vault, with a key that may delete if there is one.
    pub session: &'a Session,
    /// The ids of the snapshots that this run's backups have made.
    pub new_snapshots: &'a [String],
    /// The start of the run, in milliseconds since 1970.
    pub started_ms: u64,
    /// The retention periods. With `None`, nothing is deleted.
    pub retention: Option<RetentionPeriods>,
    /// Receives progress reports.
    pub observer: &'a dyn Observer,
}

impl AutoMaintenance<'_> {
    /// Runs the steps that are due after a successful backup. Returns sentences for the log.
    pub async fn run(&self, saved_state: &mut MaintenanceState) -> Vec<String> {
        self.run_after(true, saved_state).await
    }

    /// Like `run`, but also for a failed backup. After a failure, old snapshots may hold the only copy of a file, so
    /// none is forgotten.
    pub async fn run_after(&self, backup_succeeded: bool, saved_state: &mut MaintenanceState) -> Vec<String> {
        // If this computer's clock is wrong, the steps use the time by the nodes' clocks.
        let clock = self.session.connection().check_clock().await;
        saved_state.corrected_time_ms = match clock {
            ClockStatus::Wrong(ahead_ms) => Some(self.started_ms.saturating_add_signed(ahead_ms.saturating_neg())),
            ClockStatus::Correct | ClockStatus::Uncertain => None,
        };
        Self { started_ms: saved_state.corrected_time_ms.unwrap_or(self.started_ms), ..*self }
            .run_steps(clock, backup_succeeded, saved_state)
            .await
    }

    /// Runs each step that is due. A failed step is logged, and the later ones still run.
    async fn run_steps(
        &self,
        clock: ClockStatus,
        backup_succeeded: bool,
        saved_state: &mut MaintenanceState,
    ) -> Vec<String> {
        saved_state.begin(self.started_ms);
        let repair = Box::pin(self.repair_trees(saved_state)).await;
        // Retention needs the list of damaged snapshots, which the repair produces.
        let may_apply_retention = backup_succeeded && repair.is_ok();
        let (repair_summary, repaired) = match repair {
            Ok(repaired) => (Ok(repaired.as_ref().and_then(|repaired| self.describe_repair(repaired))), repaired),
            Err(why) => (Err(why), None),
        };
        // Each result is a sentence for the log, if there is one, or an error. The text introduces the error.
        let mut results = vec![("Lost data was not mended", repair_summary)];
        let repaired = repaired.as_ref();

        results
            .push(("The backup was not compared with the last", Box::pin(self.detect_own_losses(saved_state)).await));
        if self.session.may_remove().is_ok() {
            results.push((
                "This computer's record was not updated",
                Box::pin(self.record(clock, backup_succeeded, saved_state)).await,
            ));
            // A possibly wrong time must not start the 90 days for which a deleted file is kept.
            if clock != ClockStatus::Uncertain {
                results.push((
                    "Another computer's backup was not compared",
                    Box::pin(self.detect_losses_of_others(saved_state)).await,
                ));
            }
        }
        if self.is_due(saved_state.sampled_ms, WEEKLY_MS) && self.is_due(saved_state.sample_attempted_ms, DAILY_MS) {
            saved_state.sample_attempted_ms = self.started_ms;
            results.push(("No sample was read back", Box::pin(self.verify_sample(saved_state, repaired)).await));
        }

        let may_delete = self.retention.is_some() && self.session.may_remove().is_ok();
        if may_delete && self.is_due(saved_state.live_snapshot_ms, DAILY_MS) {
            let taken = Box::pin(self.snapshot_live_files(saved_state)).await;
            results.push(("No snapshot of the live files was taken", taken));
        }
        // Delete nothing while the last sample shows damage: old snapshots may then have the only good data.
        if let Some(keep) = self.retention
            && may_delete
            && saved_state.damaged_sample_seed.is_none()
        {
            let is_crowded = Box::pin(self.is_low_on_space(saved_state)).await;
            if may_apply_retention
                && saved_state.corrected_time_ms.is_none()
                && self.is_due(saved_state.retention_applied_ms, DAILY_MS)
            {
                let mut failure = None;
                let retention = match clock {
                    ClockStatus::Correct => {
                        Box::pin(self.apply_retention(keep, saved_state, is_crowded, repaired, &mut failure)).await
                    }
                    _ => Err(TaskError::ClockUncertain),
                };
                results.push(("Nothing was thinned out", retention));
                results.extend(failure.map(|why| ("Another computer's backups were not thinned out", Err(why))));
            }
            results.push(("No space was freed", Box::pin(self.prune(saved_state, is_crowded, repaired)).await));
        }

        let all_succeeded = results.iter().all(|(_, result)| result.is_ok());
        // A sample that is still due counts as a failure, even if its attempt gave no error.
        saved_state.record_result(all_succeeded && !self.is_due(saved_state.sampled_ms, WEEKLY_MS), self.started_ms);
        if all_succeeded {
            saved_state.last_progress_ms = None;
        }
        let sentences = results
            .into_iter()
            .map(|(failure_prefix, result)| result.unwrap_or_else(|why| Some(format!("{failure_prefix}: {why}."))));
        sentences.flatten().collect()
    }

    fn is_due(&self, last_ms: u64, interval_ms: u64) -> bool {
        self.started_ms.abs_diff(last_ms) >= interval_ms
    }
}
