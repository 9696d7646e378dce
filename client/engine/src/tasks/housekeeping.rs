//! The unattended maintenance that the agent runs after each scheduled backup.
//!
//! In order, a run repairs trees that refer to lost data, searches new backups for large losses, records its settings
//! in the vault, verifies a sample of the data, snapshots the live files, applies retention, and prunes. Each step has
//! a submodule. An agent whose key may delete does this for all of the member's computers. It forgets only scheduled
//! backups, and never accepts a data loss on the user's behalf.

mod chores;
mod mending;
mod policy;
mod present_files;
mod recording;
mod room;
mod sampling;
mod thinning;
mod versions;
mod watching;

use potluck_proto::time_units::DAY_MS;

pub use self::chores::{Adoption, Chores};
use super::{Observer, TaskError};
#[doc(inline)]
pub use crate::computers::Keep;
use crate::session::{OwnClock, Session};

/// Slightly less than a day and a week, so that a run that starts a little early does not skip a step.
const DAILY_MS: u64 = DAY_MS * 5 / 6;
const WEEKLY_MS: u64 = 6 * DAY_MS + DAILY_MS;

/// When space is short, the days between the warning and the early removal of the backups of deleted files.
pub(crate) const WARNING_DAYS: u64 = 3;

/// The step names that are passed to [`Observer::working_on`].
const CHECKING: &str = "checking";
const PRUNING: &str = "pruning";

/// The inputs of one automatic maintenance run.
pub struct Housekeeping<'a> {
    /// The vault, with a key that may delete if there is one.
    pub session: &'a Session,
    /// The ids of the snapshots that this run's backups have made.
    pub made: &'a [String],
    /// The start of the run, in milliseconds since 1970.
    pub begun_ms: u64,
    /// The retention periods. With `None`, nothing is deleted.
    pub keep: Option<Keep>,
    /// Receives progress reports.
    pub observer: &'a dyn Observer,
}

impl Housekeeping<'_> {
    /// Runs the steps that are due after a successful backup. Returns sentences for the log.
    pub async fn run(&self, saved_state: &mut Chores) -> Vec<String> {
        self.run_after(true, saved_state).await
    }

    /// Like `run`, but also for a failed backup. After a failure, old snapshots may hold the only copy of a file, so
    /// none is forgotten.
    pub async fn run_after(&self, backup_succeeded: bool, saved_state: &mut Chores) -> Vec<String> {
        let clock = self.session.connection().check_clock().await;
        saved_state.true_ms = match clock {
            OwnClock::Wrong(ahead_ms) => Some(self.begun_ms.saturating_add_signed(ahead_ms.saturating_neg())),
            OwnClock::Right | OwnClock::InDoubt => None,
        };
        Self { begun_ms: saved_state.true_ms.unwrap_or(self.begun_ms), ..*self }
            .run_steps(clock, backup_succeeded, saved_state)
            .await
    }

    async fn run_steps(&self, clock: OwnClock, backup_succeeded: bool, saved_state: &mut Chores) -> Vec<String> {
        saved_state.begin(self.begun_ms);
        let repair = Box::pin(self.mend(saved_state)).await;
        // Retention needs the list of damaged snapshots, which the repair produces.
        let may_apply_retention = backup_succeeded && repair.is_ok();
        let (repair_summary, repaired) = match repair {
            Ok(repaired) => (Ok(repaired.as_ref().and_then(|repaired| self.tell_mended(repaired))), repaired),
            Err(why) => (Err(why), None),
        };
        let mut results = vec![("Lost data was not mended", repair_summary)];
        let repaired = repaired.as_ref();

        results.push(("The backup was not compared with the last", Box::pin(self.compare(saved_state)).await));
        if self.session.may_remove().is_ok() {
            results.push((
                "This computer's record was not updated",
                Box::pin(self.record(clock, backup_succeeded, saved_state)).await,
            ));
            // A possibly wrong time must not start the 90 days for which a deleted file is kept.
            if clock != OwnClock::InDoubt {
                results.push((
                    "Another computer's backup was not compared",
                    Box::pin(self.watch_others(saved_state)).await,
                ));
            }
        }
        if self.is_due(saved_state.sampled_ms, WEEKLY_MS) && self.is_due(saved_state.tried_ms, DAILY_MS) {
            saved_state.tried_ms = self.begun_ms;
            results.push(("No sample was read back", Box::pin(self.sample(saved_state, repaired)).await));
        }

        let may_delete = self.keep.is_some() && self.session.may_remove().is_ok();
        if may_delete && self.is_due(saved_state.live_snapshot_ms, DAILY_MS) {
            let taken = Box::pin(self.snapshot_live_files(saved_state)).await;
            results.push(("No snapshot of the live files was taken", taken));
        }
        // While new data may be damaged, old snapshots are worth more than their space.
        if let Some(keep) = self.keep
            && may_delete
            && saved_state.damaged.is_none()
        {
            let is_crowded = Box::pin(self.is_crowded(saved_state)).await;
            if may_apply_retention && saved_state.true_ms.is_none() && self.is_due(saved_state.thinned_ms, DAILY_MS) {
                let mut failure = None;
                let retention = match clock {
                    OwnClock::Right => Box::pin(self.thin(keep, saved_state, is_crowded, repaired, &mut failure)).await,
                    _ => Err(TaskError::ClockInDoubt),
                };
                results.push(("Nothing was thinned out", retention));
                results.extend(failure.map(|why| ("Another computer's backups were not thinned out", Err(why))));
            }
            results.push(("No space was freed", Box::pin(self.prune(saved_state, is_crowded, repaired)).await));
        }

        let all_succeeded = results.iter().all(|(_, result)| result.is_ok());
        saved_state.note(all_succeeded && !self.is_due(saved_state.sampled_ms, WEEKLY_MS), self.begun_ms);
        if all_succeeded {
            saved_state.advanced_ms = None;
        }
        let sentences = results
            .into_iter()
            .map(|(failure_prefix, result)| result.unwrap_or_else(|why| Some(format!("{failure_prefix}: {why}."))));
        sentences.flatten().collect()
    }

    fn is_due(&self, last_ms: u64, interval_ms: u64) -> bool {
        self.begun_ms.abs_diff(last_ms) >= interval_ms
    }
}
