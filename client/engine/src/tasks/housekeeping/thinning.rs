//! Decides which old snapshots go.
//!
//! The calendar's rule proposes them. One stays all the same while it has the last version of a file that vanished less
//! than 90 days ago, or the last quiet version of a file whose last version is in doubt.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use potluck_proto::id::DeviceId;

use super::losses::has_vanished;
use super::{DAY_MS, Keep};
use crate::session::{Choices, ListedSnapshot, Reader, Session, SessionError, State};
use crate::tasks::TaskError;
use crate::tasks::forget::{GroupBy, sorted_out};
use crate::tasks::retention::Policy;
use crate::vault::attributes::Attributes;
use crate::vault::gaps::GapKind;
use crate::vault::snapshot::PRESENT_FILES;

/// How long a vanished file stays. The further day is for a clock that is a little wrong.
pub(super) const VANISHED_MS: u64 = 91 * DAY_MS;

/// Snapshots stay at least so long, and at most one in so many goes in a day. A wrong rule then shows before it has
/// taken much, and thinning never looks like a thief's work.
const YOUNG_MS: u64 = 2 * DAY_MS;
const GENTLY: usize = 5;

/// Most series that are remembered besides the present ones.
const FORMER_SERIES: usize = 32;

/// Snapshots of one kind are a series.
fn kind(
    ListedSnapshot { by, snapshot, .. }: &ListedSnapshot,
) -> (Option<DeviceId>, Option<DeviceId>, &[Bytes], &[String]) {
    (*by, snapshot.device, &snapshot.paths, &snapshot.tags)
}

/// The id of the last snapshot of each series that the agent has `made`, in this run or an `earlier` one. A series ends
/// when the list of folders changes, and its vanished files must still go after their 90 days.
pub(super) fn series(all: &[ListedSnapshot], made: &[String], earlier: &[String]) -> Vec<String> {
    let mut kinds = BTreeSet::new();
    let listed = made.iter().chain(earlier).filter_map(|id| all.iter().find(|kept| kept.id == *id));
    let each = listed.filter(|kept| kinds.insert(kind(kept)));
    each.take(made.len() + FORMER_SERIES).map(|kept| kept.id.clone()).collect()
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
    /// Only snapshots of these [`series`] go, and those of the present files. This run has `made` some of them.
    pub(super) async fn plan(
        &self,
        all: &[ListedSnapshot],
        series: &[String],
        made: &[String],
    ) -> Result<Thinned, TaskError> {
        let (now_ms, present) = (self.session.now_ms(), [Bytes::from(PRESENT_FILES)]);
        // Later backups of a former list of folders are a person's own.
        let end_ms = |last: &ListedSnapshot| if made.contains(&last.id) { u64::MAX } else { last.snapshot.time_ms };
        let lasts = all.iter().filter(|kept| series.contains(&kept.id));
        let mut ends = BTreeMap::from_iter(lasts.map(|last| (kind(last), end_ms(last))));
        ends.insert((None, Some(self.session.device()), &present, &[]), u64::MAX);
        let is_own = |kept| ends.get(&kind(kept)).is_some_and(|end_ms| kept.snapshot.time_ms <= *end_ms);
        let own = Vec::from_iter(all.iter().filter(|kept| kept.snapshot.complete && is_own(kept)));
        let Keep { days, weeks, months, years } = self.keep;
        let [keep_daily, keep_weekly, keep_monthly, keep_yearly] =
            [days, weeks, months, years].map(|count| Some(count.into()));
        let policy =
            Policy { keep_last: Some(1), keep_daily, keep_weekly, keep_monthly, keep_yearly, ..Policy::default() };
        let (sorted, _) = sorted_out(&own, &policy, &[GroupBy::Host, GroupBy::Paths, GroupBy::Tags], now_ms)?;
        let proposed = BTreeSet::from_iter(sorted.iter().filter(|(_, why)| why.is_empty()).map(|(kept, _)| &kept.key));
        let (choices, mut thinned) = (Choices::of(self.session.folder()), Thinned::default());
        for (at, kept) in own.iter().enumerate().filter(|(_, kept)| proposed.contains(&kept.key)) {
            let follows = |it: &&ListedSnapshot| kind(it) == kind(kept) && !it.snapshot.is_ahead(now_ms);
            let later = Vec::from_iter(own[at + 1..].iter().copied().filter(follows));
            let Some(next) = later.first().filter(|_| thinned.gone.len() < own.len() / GENTLY) else { continue };
            if now_ms.saturating_sub(kept.snapshot.time_ms) <= YOUNG_MS
                || self.promised.contains(&kept.snapshot.time_ms)
                || self.has_last_quiet_version(kept, next, &later).await?
            {
                continue;
            }
            if self.is_recent(next) && self.has_last_version(kept, next, &choices).await? {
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
        self.session.reader(&self.state.at(&kept.snapshot))
    }

    /// Whether the files that this snapshot is the first to lack must still be kept.
    fn is_recent(&self, kept: &ListedSnapshot) -> bool {
        let now_ms = self.session.now_ms();
        now_ms.saturating_sub(kept.snapshot.made_ms(now_ms)) < VANISHED_MS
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
        later: &[&ListedSnapshot],
    ) -> Result<bool, SessionError> {
        let gaps = self.session.recorded_gaps(self.state, &next.snapshot).await?.unwrap_or_default();
        // A version in doubt may also stand in for a file that was not read.
        if gaps.all().iter().all(|gap| gap.kind != GapKind::Changed && gap.stand_ins == 0) {
            return Ok(false);
        }
        let (older, newer) = (self.reader(kept), self.reader(next));
        let mut differences = older.differences(&newer);
        while let Some(difference) = differences.next().await? {
            if let (Some(old), Some(new)) = (&difference.left, &difference.right)
                && (Attributes::doubt(old), Attributes::doubt(new)) == (None, Some(true))
                && self.ends_in_doubt(&difference.key, later).await?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether a file's last version in a series is in doubt, and is still there or has vanished recently.
    async fn ends_in_doubt(&self, key: &[u8], series: &[&ListedSnapshot]) -> Result<bool, SessionError> {
        for kept in series.iter().rev() {
            match self.reader(kept).get(key).await? {
                Some(last) => return Ok(Attributes::doubt(&last).is_some()),
                None if self.is_recent(kept) => {}
                None => break,
            }
        }
        Ok(false)
    }
}
