//! What follows a backup when nobody looks: mending, a look for losses, a sample, thinning and a prune.
//!
//! An agent that may prune does this for all of the member's computers. It forgets only snapshots like those that a
//! schedule has made, and never gives up a loss.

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

pub use self::chores::{Adoption, Chores};
use super::{Observer, TaskError};
use crate::computers::DAY_MS;
#[doc(inline)]
pub use crate::computers::Keep;
use crate::session::{OwnClock, Session};

/// A little less than a day and a week, so that a run which comes early does not skip its turn.
const DAILY_MS: u64 = DAY_MS * 5 / 6;
const WEEKLY_MS: u64 = 6 * DAY_MS + DAILY_MS;

/// The days between the warning that vanished files will go early, and the first that does.
pub(crate) const WARNING_DAYS: u64 = 3;

/// What [`Observer::working_on`] hears.
const CHECKING: &str = "checking";
const PRUNING: &str = "pruning";

/// One run's housekeeping.
pub struct Housekeeping<'a> {
    /// The vault, with a key that may delete if there is one.
    pub session: &'a Session,
    /// The snapshots that this run's backups have made.
    pub made: &'a [String],
    /// When the run began.
    pub begun_ms: u64,
    /// Without it, nothing is deleted.
    pub keep: Option<Keep>,
    /// Hears of long waits.
    pub observer: &'a dyn Observer,
}

impl Housekeeping<'_> {
    /// Does the chores that are due after backups that have all gone well, and returns a sentence for each.
    pub async fn run(&self, chores: &mut Chores) -> Vec<String> {
        self.run_after(true, chores).await
    }

    /// The same after any backup. Unless that `is_good`, the old snapshots may be the only copy, and all stay.
    pub async fn run_after(&self, is_good: bool, chores: &mut Chores) -> Vec<String> {
        let clock = self.session.connection().check_clock().await;
        chores.true_ms = match clock {
            OwnClock::Wrong(ahead_ms) => Some(self.begun_ms.saturating_add_signed(ahead_ms.saturating_neg())),
            OwnClock::Right | OwnClock::InDoubt => None,
        };
        Self { begun_ms: chores.true_ms.unwrap_or(self.begun_ms), ..*self }.run_by(clock, is_good, chores).await
    }

    async fn run_by(&self, clock: OwnClock, is_good: bool, chores: &mut Chores) -> Vec<String> {
        chores.begin(self.begun_ms);
        let mending = Box::pin(self.mend(chores)).await;
        // Thinning must know which snapshots are damaged.
        let may_thin = is_good && mending.is_ok();
        let (told, mended) = match mending {
            Ok(mended) => (Ok(mended.as_ref().and_then(|mended| self.tell_mended(mended))), mended),
            Err(why) => (Err(why), None),
        };
        let mut results = vec![("Lost data was not mended", told)];
        let mended = mended.as_ref();
        results.push(("The backup was not compared with the last", Box::pin(self.compare(chores)).await));
        if self.session.may_remove().is_ok() {
            results
                .push(("This computer's record was not updated", Box::pin(self.record(clock, is_good, chores)).await));
            // A time that may be wrong must not start the 90 days of a vanished file.
            if clock != OwnClock::InDoubt {
                results.push(("Another computer's backup was not compared", Box::pin(self.watch_others(chores)).await));
            }
        }
        if self.is_due(chores.sampled_ms, WEEKLY_MS) && self.is_due(chores.tried_ms, DAILY_MS) {
            chores.tried_ms = self.begun_ms;
            results.push(("No sample was read back", Box::pin(self.sample(chores, mended)).await));
        }
        let keeps_house = self.keep.is_some() && self.session.may_remove().is_ok();
        if keeps_house && self.is_due(chores.live_snapshot_ms, DAILY_MS) {
            let taken = Box::pin(self.snapshot_live_files(chores)).await;
            results.push(("No snapshot of the live files was taken", taken));
        }
        // While new data may be damaged, old snapshots are worth more than their space.
        if let Some(keep) = self.keep
            && keeps_house
            && chores.damaged.is_none()
        {
            let is_crowded = Box::pin(self.is_crowded(chores)).await;
            if may_thin && chores.true_ms.is_none() && self.is_due(chores.thinned_ms, DAILY_MS) {
                let mut failure = None;
                let thinned = match clock {
                    OwnClock::Right => Box::pin(self.thin(keep, chores, is_crowded, mended, &mut failure)).await,
                    _ => Err(TaskError::ClockInDoubt),
                };
                results.push(("Nothing was thinned out", thinned));
                results.extend(failure.map(|why| ("Another computer's backups were not thinned out", Err(why))));
            }
            results.push(("No space was freed", Box::pin(self.prune(chores, is_crowded, mended)).await));
        }
        let are_finished = results.iter().all(|(_, result)| result.is_ok());
        chores.note(are_finished && !self.is_due(chores.sampled_ms, WEEKLY_MS), self.begun_ms);
        chores.advanced_ms.take_if(|_| are_finished);
        let sentences =
            results.into_iter().map(|(what, result)| result.unwrap_or_else(|why| Some(format!("{what}: {why}."))));
        sentences.flatten().collect()
    }

    fn is_due(&self, last_ms: u64, interval_ms: u64) -> bool {
        self.begun_ms.abs_diff(last_ms) >= interval_ms
    }
}
