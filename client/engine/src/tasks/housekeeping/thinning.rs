//! Decides which old snapshots go.
//!
//! The calendar's rule proposes them. One stays all the same while it has the last version of a file that vanished less
//! than 90 days ago, or the last quiet version of a file that is still in doubt.

use std::collections::BTreeSet;

use bytes::Bytes;
use potluck_proto::id::DeviceId;

use super::losses::has_vanished;
use super::{DAY_MS, Keep};
use crate::session::{Choices, ListedSnapshot, Reader, Session, SessionError, State};
use crate::tasks::TaskError;
use crate::tasks::forget::{GroupBy, sorted_out};
use crate::tasks::retention::Policy;
use crate::vault::attributes::Attributes;
use crate::vault::snapshot::PRESENT_FILES;

/// How long a vanished file stays. The further day is for a clock that is a little wrong.
pub(super) const VANISHED_MS: u64 = 91 * DAY_MS;

/// Snapshots stay at least so long, and at most one in so many goes in a day. A wrong rule then shows before it has
/// taken much, and thinning never looks like a thief's work.
const YOUNG_MS: u64 = 2 * DAY_MS;
const GENTLY: usize = 5;

/// Snapshots of one kind are a series.
fn kind(
    ListedSnapshot { by, snapshot, .. }: &ListedSnapshot,
) -> (Option<DeviceId>, Option<DeviceId>, &[Bytes], &[String]) {
    (*by, snapshot.device, &snapshot.paths, &snapshot.tags)
}

pub(super) struct Thinning<'a> {
    pub(super) session: &'a Session,
    pub(super) state: &'a State,
    pub(super) keep: Keep,
    /// The times of the snapshots that a notice has promised.
    pub(super) promised: Vec<u64>,
    /// Room is short, and the member knows that vanished files go early.
    pub(super) needs_room: bool,
}

/// The result of [`Thinning::plan`].
#[derive(Default)]
pub(super) struct Thinned {
    pub(super) gone: Vec<Bytes>,
    /// Some snapshot has nothing but vanished files to keep it.
    pub(super) has_vanished_files: bool,
}

impl Thinning<'_> {
    /// Only snapshots like those that this run has `made` go, and those of the present files.
    pub(super) async fn plan(&self, all: &[ListedSnapshot], made: &[String]) -> Result<Thinned, TaskError> {
        let (now_ms, present) = (self.session.now_ms(), [Bytes::from(PRESENT_FILES)]);
        let mut kinds = BTreeSet::from_iter(all.iter().filter(|kept| made.contains(&kept.id)).map(kind));
        kinds.insert((None, Some(self.session.device()), &present, &[]));
        let own = Vec::from_iter(all.iter().filter(|kept| kept.snapshot.complete && kinds.contains(&kind(kept))));
        let Keep { days, weeks, months, years } = self.keep;
        let [keep_daily, keep_weekly, keep_monthly, keep_yearly] =
            [days, weeks, months, years].map(|count| Some(count.into()));
        let policy =
            Policy { keep_last: Some(1), keep_daily, keep_weekly, keep_monthly, keep_yearly, ..Policy::default() };
        let (sorted, _) = sorted_out(&own, &policy, &[GroupBy::Host, GroupBy::Paths, GroupBy::Tags], now_ms)?;
        let proposed = BTreeSet::from_iter(sorted.iter().filter(|(_, why)| why.is_empty()).map(|(kept, _)| &kept.key));
        let (choices, mut thinned) = (Choices::of(self.session.folder()), Thinned::default());
        for (at, kept) in own.iter().enumerate().filter(|(_, kept)| proposed.contains(&kept.key)) {
            let mut later = own[at + 1..].iter().filter(|it| kind(it) == kind(kept) && !it.snapshot.is_ahead(now_ms));
            let Some(next) = later.next().filter(|_| thinned.gone.len() < own.len() / GENTLY) else { continue };
            if now_ms.saturating_sub(kept.snapshot.time_ms) <= YOUNG_MS
                || self.promised.contains(&kept.snapshot.time_ms)
                || self.has_last_quiet_version(kept, next, later.next_back().unwrap_or(next)).await?
            {
                continue;
            }
            if now_ms.saturating_sub(next.snapshot.made_ms(now_ms)) < VANISHED_MS
                && self.has_last_version(kept, next, &choices).await?
            {
                thinned.has_vanished_files = true;
                if !self.needs_room {
                    continue;
                }
            }
            thinned.gone.push(kept.key.clone());
        }
        Ok(thinned)
    }

    fn reader(&self, kept: &ListedSnapshot) -> Reader {
        self.session.reader(&self.state.at(&kept.snapshot)).with_catalog()
    }

    async fn has_last_version(
        &self,
        kept: &ListedSnapshot,
        next: &ListedSnapshot,
        choices: &Choices,
    ) -> Result<bool, SessionError> {
        let (older, newer) = (self.reader(kept), self.reader(next));
        let mut differences = older.differences(&newer);
        while let Some(difference) = differences.next().await? {
            let rotates = kept.snapshot.is_of_present_files() && choices.rotates(&difference.key);
            if !rotates && has_vanished(self.session, (&older, &newer), &difference).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn has_last_quiet_version(
        &self,
        kept: &ListedSnapshot,
        next: &ListedSnapshot,
        newest: &ListedSnapshot,
    ) -> Result<bool, SessionError> {
        if self.session.recorded_gaps(self.state, &next.snapshot).await?.is_none() {
            return Ok(false);
        }
        let (older, newer, newest) = (self.reader(kept), self.reader(next), self.reader(newest));
        let mut differences = older.differences(&newer);
        while let Some(difference) = differences.next().await? {
            if let (Some(old), Some(new)) = (&difference.left, &difference.right)
                && (Attributes::doubt(old), Attributes::doubt(new)) == (None, Some(true))
                && newest.get(&difference.key).await?.is_some_and(|last| Attributes::doubt(&last).is_some())
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
