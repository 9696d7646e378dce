//! What follows a good backup when nobody looks: a snapshot of the present files, thinning, a prune and a sample.
//!
//! It forgets only snapshots like those that this run has made, and never gives up a loss.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use potluck_proto::id::DeviceId;
use serde::{Deserialize, Serialize};

use super::forget::{GroupBy, sorted_out};
use super::prune::{Prune, PruneOptions};
use super::retention::Policy;
use super::{Observer, TaskError, check};
use crate::exit::ExitCode;
use crate::human;
use crate::session::{Draft, ListedSnapshot, Portion, Progress, Session};
use crate::vault::snapshot::{PRESENT_FILES, Snapshot};

const DAY_MS: u64 = 86_400_000;

/// A little less than a day and a week, so that a run which comes early does not skip its turn.
const DAILY_MS: u64 = DAY_MS * 5 / 6;
const WEEKLY_MS: u64 = 6 * DAY_MS + DAILY_MS;

/// Snapshots stay at least so long, and at most one in so many goes in a day. A wrong rule then shows before it has
/// taken much, and thinning never looks like a thief's work.
const YOUNG_MS: u64 = 2 * DAY_MS;
const GENTLY: usize = 5;

/// If a backup lacks a quarter of the files, and at least so many, the one before it is spared for this time. So many
/// are spared at most.
const MANY_FILES: u64 = 100;
const SPARED_MS: u64 = 90 * DAY_MS;
const SPARED: usize = 90;

/// A prune is worth it if it frees one byte in so many. Absent nodes hide waste, so there is one each month anyway.
const WORTH: u64 = 10;
const PRUNE_MS: u64 = 30 * DAY_MS;

/// About so many bytes of shards are read back each week.
const SAMPLE_BYTES: f64 = 200e6;

/// Chores that have failed on so many days in a row need a person.
const STUCK_DAYS: u32 = 14;

/// Chores that are unfinished, and have made no progress for so long, are a concern.
const STALLED_MS: u64 = 3 * DAY_MS;

/// What [`Observer::working_on`] hears.
const CHECKING: &str = "checking";
const PRUNING: &str = "pruning";

/// How many days, weeks and months keep a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each counts what it is named for")]
pub struct Keep {
    pub days: u16,
    pub weeks: u16,
    pub months: u16,
    pub years: u16,
}

impl Default for Keep {
    fn default() -> Self {
        Self { days: 7, weeks: 4, months: 12, years: 999 }
    }
}

/// When each chore was last done, in milliseconds since 1970. The caller keeps this between runs.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Chores {
    /// Thinning.
    pub thinned_ms: u64,
    /// The last prune.
    pub pruned_ms: u64,
    /// The last sample that was sound.
    pub sampled_ms: u64,
    /// The recent backups that had far fewer files than the one before.
    pub(crate) shrunk: Vec<Shrunk>,
    /// The last try of a sample.
    tried_ms: u64,
    /// When a prune was first weighed.
    first_ms: Option<u64>,
    /// When a prune was last weighed, and the vault's bytes on the nodes then.
    weighed: (u64, u64),
    /// The last day on which a chore failed, and the number of such days in a row.
    failed: (u64, u32),
    /// The seed of a sample that showed damage. The same sample is read until it is sound.
    damaged: Option<u64>,
    /// While chores are unfinished: when they began, or last made progress.
    advanced_ms: Option<u64>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Shrunk {
    pub(crate) found_ms: u64,
    /// The time of the snapshot that still has the files.
    pub(crate) before_ms: u64,
    pub(crate) files: u64,
}

/// Snapshots of one kind are a series.
fn kind(
    ListedSnapshot { by, snapshot, .. }: &ListedSnapshot,
) -> (Option<DeviceId>, Option<DeviceId>, Vec<Bytes>, Vec<String>) {
    (*by, snapshot.device, snapshot.paths.clone(), snapshot.tags.clone())
}

/// One run's housekeeping.
pub struct Housekeeping<'a> {
    /// The vault, with a key that may delete if there is one.
    pub session: &'a Session,
    /// The snapshots that this run's backups have made. All of those must have gone well.
    pub made: &'a [String],
    /// When the run began.
    pub begun_ms: u64,
    /// Without it, nothing is deleted.
    pub keep: Option<Keep>,
    /// Hears of long waits.
    pub observer: &'a dyn Observer,
}

impl Chores {
    /// Why they need a person, if they do.
    #[must_use]
    pub fn trouble(&self) -> Option<&'static str> {
        let damaged = self.damaged.map(|_| "Some data came back damaged: run 'potluck check --read-data'.");
        damaged.or((self.failed.1 >= STUCK_DAYS).then_some("Thinning or checking has failed for two weeks."))
    }

    /// Notes that a run's chores begin. Save this at once: a run that is killed then counts as unfinished.
    pub fn begin(&mut self, now_ms: u64) {
        self.advanced_ms.get_or_insert(now_ms);
    }

    /// Notes that a run has shown progress in the step with this name, even if it was killed later.
    pub fn note_progress(&mut self, step: &str, now_ms: u64) {
        if [CHECKING, PRUNING].contains(&step) {
            self.advanced_ms = self.advanced_ms.map(|_| now_ms);
        }
    }

    /// For how many milliseconds they have been unfinished without progress, if that is too long.
    pub(crate) fn stalled_ms(&self, now_ms: u64) -> Option<u64> {
        Some(now_ms.saturating_sub(self.advanced_ms?)).filter(|ms| *ms >= STALLED_MS)
    }

    /// Notes whether a run's chores have all gone well.
    pub fn note(&mut self, went_well: bool, now_ms: u64) {
        let (day, (last, days)) = (now_ms / DAY_MS, self.failed);
        self.failed = if went_well { (0, 0) } else { (day, days.saturating_add((day != last).into())) };
    }
}

impl Housekeeping<'_> {
    /// Does the chores that are due, and returns a sentence for each.
    pub async fn run(&self, chores: &mut Chores) -> Vec<String> {
        chores.begin(self.begun_ms);
        let mut results = vec![("The backup was not compared with the last", Box::pin(self.compare(chores)).await)];
        if self.is_due(chores.sampled_ms, WEEKLY_MS) && self.is_due(chores.tried_ms, DAILY_MS) {
            chores.tried_ms = self.begun_ms;
            results.push(("No sample was read back", Box::pin(self.sample(chores)).await));
        }
        // While new data may be damaged, old snapshots are worth more than their space.
        if let Some(keep) = self.keep.filter(|_| self.session.may_remove().is_ok() && chores.damaged.is_none()) {
            if self.is_due(chores.thinned_ms, DAILY_MS) {
                results.push(("Nothing was thinned out", Box::pin(self.thin(keep, chores)).await));
            }
            results.push(("No space was freed", Box::pin(self.prune(chores)).await));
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

    async fn compare(&self, chores: &mut Chores) -> Result<Option<String>, TaskError> {
        chores.shrunk.retain(|it| !self.is_due(it.found_ms, SPARED_MS));
        let all = self.session.snapshots(&self.session.state().await?).await?;
        let count = |kept: &ListedSnapshot| kept.snapshot.files.as_ref().map_or(0, |root| root.count);
        let mut said = None;
        for (at, new) in all.iter().enumerate().filter(|(_, kept)| self.made.contains(&kept.id)) {
            let Some(old) = all[..at].iter().rfind(|old| old.snapshot.complete && kind(old) == kind(new)) else {
                continue;
            };
            let files = count(old).saturating_sub(count(new));
            if files >= MANY_FILES.max(count(old) / 4) && chores.shrunk.len() < SPARED {
                chores.shrunk.push(Shrunk { found_ms: self.begun_ms, before_ms: old.snapshot.time_ms, files });
                said = Some(format!("It has {} fewer than the one before.", human::count(files, "file")));
            }
        }
        Ok(said)
    }

    async fn sample(&self, chores: &mut Chores) -> Result<Option<String>, TaskError> {
        let (session, seed) = (self.session, chores.damaged.unwrap_or(self.begun_ms));
        let part = session.on_nodes().await.map_or(0.001, |bytes| (SAMPLE_BYTES / bytes as f64).min(1.0));
        let progress = Arc::default();
        let _shown = self.observer.working_on(CHECKING, &progress, session);
        let checked = session.sample(&session.state().await?, Portion::random(part, seed), &progress).await?;
        let is_unread = !checked.wrong.is_empty()
            || !checked.losses.all.is_empty()
            || checked.lacking.iter().any(|it| it.spare().is_none());
        Ok(Some(match check::severity(&checked) {
            ExitCode::Damaged => {
                chores.damaged = Some(seed);
                "A sample came back damaged: 'potluck check --read-data' names the files.".into()
            }
            _ if is_unread => "A part of the sample is on machines that are away.".into(),
            _ => {
                (chores.sampled_ms, chores.damaged) = (self.begun_ms, None);
                "Read a sample back: it is sound.".into()
            }
        }))
    }

    /// Also takes a snapshot of the present files, if they have changed.
    async fn thin(&self, keep: Keep, chores: &mut Chores) -> Result<Option<String>, TaskError> {
        let (session, mut writer) = (self.session, self.session.writer().await?);
        let state = writer.settle().await?.clone();
        let all = session.snapshots(&state).await?;
        let gone = self.to_forget(&all, keep, &chores.shrunk)?;
        let mut said = Vec::from_iter(
            (!gone.is_empty()).then(|| format!("Thinned out {}.", human::count(gone.len() as u64, "old backup"))),
        );
        let last = all.iter().rfind(|kept| kept.snapshot.is_of_present_files() && kept.by.is_none());
        let before = session.reader(&state.at(last.map_or(&Snapshot::default(), |kept| &kept.snapshot)));
        if state.files > 0 && before.differences(&session.reader(&state)).next().await?.is_some() {
            // It is dated before the backup, because a released program takes the newest snapshot for "latest".
            let about = Snapshot {
                files: state.root.clone(),
                time_ms: self.begun_ms.saturating_sub(1),
                host: session.host().into(),
                device: Some(session.device()),
                paths: vec![PRESENT_FILES.into()],
                complete: true,
                ..Snapshot::default()
            };
            writer.keep(&mut Draft::after(Some(&about)), about, None).await?;
            said.push("Took a snapshot of the present files.".into());
        }
        if !said.is_empty() {
            writer.forget(gone).await?;
            writer.commit().await?;
        }
        chores.thinned_ms = self.begun_ms;
        Ok((!said.is_empty()).then(|| said.join(" ")))
    }

    fn to_forget(&self, all: &[ListedSnapshot], keep: Keep, spared: &[Shrunk]) -> Result<Vec<Bytes>, TaskError> {
        let mut kinds = BTreeSet::from_iter(all.iter().filter(|kept| self.made.contains(&kept.id)).map(kind));
        kinds.insert((None, Some(self.session.device()), vec![PRESENT_FILES.into()], Vec::new()));
        let own = Vec::from_iter(all.iter().filter(|kept| kept.snapshot.complete && kinds.contains(&kind(kept))));
        let [keep_daily, keep_weekly, keep_monthly, keep_yearly] =
            [keep.days, keep.weeks, keep.months, keep.years].map(|count| Some(count.into()));
        let policy =
            Policy { keep_last: Some(1), keep_daily, keep_weekly, keep_monthly, keep_yearly, ..Policy::default() };
        let (mut sorted, _) =
            sorted_out(&own, &policy, &[GroupBy::Host, GroupBy::Paths, GroupBy::Tags], self.session.now_ms())?;
        sorted.retain(|(kept, why)| why.is_empty() && kept.snapshot.time_ms.saturating_add(YOUNG_MS) < self.begun_ms);
        sorted.retain(|(kept, _)| spared.iter().all(|it| it.before_ms != kept.snapshot.time_ms));
        sorted.sort_by_key(|(kept, _)| kept.snapshot.time_ms);
        Ok(sorted.into_iter().take(own.len() / GENTLY).map(|(kept, _)| kept.key.clone()).collect())
    }

    /// There is a plan each week, and after the vault has grown by half. A prune that is interrupted stays due.
    async fn prune(&self, chores: &mut Chores) -> Result<Option<String>, TaskError> {
        let (session, (weighed_ms, weight)) = (self.session, chores.weighed);
        let waiting = session.follow_sweep(0).await.iter().map(|it| it.waiting).fold(0, u64::saturating_add);
        let bytes = session.on_nodes().await.unwrap_or(0).saturating_sub(waiting);
        if !self.is_due(weighed_ms, if bytes / 3 > weight / 2 { DAILY_MS } else { WEEKLY_MS }) {
            return Ok(None);
        }
        let prune = Prune::plan(session, &PruneOptions::default(), self.observer).await?.accept().await?;
        let (needed, freed) = (prune.planned().on_nodes, prune.planned().freed);
        let waste = bytes.saturating_sub(needed).saturating_add(freed);
        let is_worth_it = waste > bytes / WORTH
            || self.is_due(chores.pruned_ms.max(*chores.first_ms.get_or_insert(self.begun_ms)), PRUNE_MS);
        if is_worth_it {
            let progress = Arc::<Progress>::default();
            let _shown = self.observer.working_on(PRUNING, &progress, session);
            let pruned = prune.run(&progress, self.observer).await;
            if progress.bytes_sent.load(Ordering::Relaxed) > 0 {
                chores.note_progress(PRUNING, session.now_ms());
            }
            pruned?;
            chores.pruned_ms = self.begun_ms;
        }
        chores.weighed = (self.begun_ms, needed);
        Ok(is_worth_it.then(|| format!("Released about {} that no backup needs any more.", human::size(waste))))
    }
}
