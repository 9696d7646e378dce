//! What follows a backup when nobody looks: a look for losses, a sample, thinning and a prune.
//!
//! It forgets only snapshots like those that its runs have made, and never gives up a loss.

mod losses;
mod thinning;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use self::thinning::{Thinning, VANISHED_MS};
use super::prune::{Prune, PruneOptions};
use super::{Observer, TaskError, check};
use crate::exit::ExitCode;
use crate::human;
use crate::session::{Choices, Draft, ListedSnapshot, OwnClock, Portion, Progress, Quota, Session, State, Writer};
use crate::vault::gaps::is_within;
use crate::vault::snapshot::{PRESENT_FILES, Snapshot};

const DAY_MS: u64 = 86_400_000;

/// A little less than a day and a week, so that a run which comes early does not skip its turn.
const DAILY_MS: u64 = DAY_MS * 5 / 6;
const WEEKLY_MS: u64 = 6 * DAY_MS + DAILY_MS;

/// Most large losses that are remembered, and most backups that one run compares.
const LOSSES: usize = 90;
const COMPARED: usize = 5;

/// The days between the warning that vanished files will go early, and the first that does.
pub(crate) const WARNING_DAYS: u64 = 3;

/// The days from which the usual growth is taken.
const GROWTH_DAYS: usize = 7;

/// The growth of so many days, and of the vault's delay, must fit. Otherwise room is short.
const PLANNED_DAYS: u64 = 7 + WARNING_DAYS;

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
    /// The large losses of the last 90 days.
    pub(crate) shrunk: Vec<Shrunk>,
    /// The time of the last backup that was searched for one.
    compared_ms: u64,
    /// The series that are thinned, each by the id of its last snapshot.
    series: Vec<String>,
    /// Since when room is short while vanished files take some, and when the member heard of that.
    pub(crate) crowded_ms: Option<u64>,
    warned_ms: Option<u64>,
    /// The vault's bytes on the nodes on each of the last days, with the time.
    sizes: Vec<(u64, u64)>,
    /// The time of the last run by the other machines' clocks, if this machine's clock was wrong.
    pub(crate) true_ms: Option<u64>,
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
    /// Its id. Older versions did not note it.
    #[serde(default)]
    before: Option<String>,
    pub(crate) files: u64,
}

/// For example "3 files were".
fn were(files: u64) -> String {
    potluck_proto::human::many(files, "file was", "files were")
}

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

impl Chores {
    /// Why they need a person, if they do.
    #[must_use]
    pub fn trouble(&self) -> Option<&'static str> {
        let damaged = self.damaged.map(|_| "Some data came back damaged: run 'potluck check --read-data'.");
        let clock = "This computer's clock differs from the other machines' by more than a day. Until it is set, no old backup is thinned out.";
        damaged
            .or(self.true_ms.map(|_| clock))
            .or((self.failed.1 >= STUCK_DAYS).then_some("Thinning or checking has failed for two weeks."))
    }

    /// The last large loss, if it was found within so many days: when that was, and how its files come back.
    #[must_use]
    pub fn last_loss(&self, days: u64, now_ms: u64) -> Option<(u64, String)> {
        let found_ms = self.shrunk.last()?.found_ms;
        // One run may have compared several backups.
        let all = || self.shrunk.iter().filter(|it| it.found_ms == found_ms);
        let first = all().min_by_key(|it| it.before_ms)?;
        let commands = first.before.as_deref().map(human::short).map(|id| {
            format!(" 'potluck diff {id} latest' lists them, and 'potluck restore {id} --target FOLDER' gets them.")
        });
        let is_recent = |found_ms: u64| self.true_ms.unwrap_or(now_ms).abs_diff(found_ms) < days * DAY_MS;
        // After an earlier loss, that backup may itself hold scrambled files.
        let earlier = || self.shrunk.iter().filter(|it| it.found_ms != found_ms && is_recent(it.found_ms));
        let oldest = earlier().min_by_key(|it| it.before_ms).map(|oldest| {
            let id = oldest.before.as_deref().map(|id| format!(" ({})", human::short(id))).unwrap_or_default();
            let (files, date) = (were(earlier().map(|it| it.files).sum()), human::date(oldest.before_ms));
            format!(" Earlier, {files} deleted or rewritten too. The last backup before that is of {date}{id}.")
        });
        let text = format!(
            "{} deleted or rewritten since {}. If that was not meant, put them back from that day's backup. It stays \
             for at least 90 days.{}{}",
            were(all().map(|it| it.files).sum()),
            human::date(first.before_ms),
            commands.unwrap_or_default(),
            oldest.unwrap_or_default()
        );
        is_recent(found_ms).then_some((found_ms, text))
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

    fn note_size(&mut self, bytes: u64, now_ms: u64) {
        if self.sizes.last().is_none_or(|(ms, _)| now_ms.abs_diff(*ms) >= DAILY_MS) {
            self.sizes.drain(..self.sizes.len().saturating_sub(GROWTH_DAYS));
            self.sizes.push((now_ms, bytes));
        }
    }

    /// By how many bytes on the nodes the vault grows on a usual day. A single large day does not count.
    fn daily_growth(&self) -> u64 {
        let per_day =
            |two: &[(u64, u64)]| two[1].1.saturating_sub(two[0].1) / (two[1].0.abs_diff(two[0].0) / DAY_MS).max(1);
        let mut days = Vec::from_iter(self.sizes.windows(2).map(per_day));
        days.resize(GROWTH_DAYS, 0);
        days.sort_unstable();
        days[GROWTH_DAYS / 2]
    }

    /// Notes that the member has heard that vanished files will go early.
    pub fn note_warning(&mut self, now_ms: u64) {
        self.warned_ms = self.crowded_ms.and(self.warned_ms.or(Some(now_ms)));
    }

    /// Notes whether a run's chores have all gone well.
    pub fn note(&mut self, went_well: bool, now_ms: u64) {
        let (day, (last, days)) = (now_ms / DAY_MS, self.failed);
        self.failed = if went_well { (0, 0) } else { (day, days.saturating_add((day != last).into())) };
    }
}

impl Housekeeping<'_> {
    /// Does the chores that are due after backups that have all gone well, and returns a sentence for each.
    pub async fn run(&self, chores: &mut Chores) -> Vec<String> {
        self.run_after(true, chores).await
    }

    /// The same after any backup. Unless that `is_good`, the old snapshots may be the only copy, and all stay.
    pub async fn run_after(&self, is_good: bool, chores: &mut Chores) -> Vec<String> {
        let clock = self.session.check_clock().await;
        chores.true_ms = match clock {
            OwnClock::Wrong(ahead_ms) => Some(self.begun_ms.saturating_add_signed(ahead_ms.saturating_neg())),
            OwnClock::Right | OwnClock::InDoubt => None,
        };
        Self { begun_ms: chores.true_ms.unwrap_or(self.begun_ms), ..*self }.run_by(clock, is_good, chores).await
    }

    async fn run_by(&self, clock: OwnClock, is_good: bool, chores: &mut Chores) -> Vec<String> {
        chores.begin(self.begun_ms);
        let mut results = vec![("The backup was not compared with the last", Box::pin(self.compare(chores)).await)];
        if self.is_due(chores.sampled_ms, WEEKLY_MS) && self.is_due(chores.tried_ms, DAILY_MS) {
            chores.tried_ms = self.begun_ms;
            results.push(("No sample was read back", Box::pin(self.sample(chores)).await));
        }
        // While new data may be damaged, old snapshots are worth more than their space.
        if let Some(keep) = self.keep.filter(|_| self.session.may_remove().is_ok() && chores.damaged.is_none()) {
            let is_crowded = Box::pin(self.is_crowded(chores)).await;
            if is_good && chores.true_ms.is_none() && self.is_due(chores.thinned_ms, DAILY_MS) {
                let thinned = match clock {
                    OwnClock::Right => Box::pin(self.thin(keep, chores, is_crowded)).await,
                    _ => Err(TaskError::ClockInDoubt),
                };
                results.push(("Nothing was thinned out", thinned));
            }
            results.push(("No space was freed", Box::pin(self.prune(chores, is_crowded)).await));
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
        let (session, state, now_ms) = (self.session, self.session.state().await?, self.begun_ms);
        chores.shrunk.retain(|it| now_ms < it.found_ms.saturating_add(VANISHED_MS));
        let all = session.snapshots(&state).await?;
        let Some(last) = all.iter().rfind(|kept| self.made.contains(&kept.id) && kept.snapshot.complete) else {
            return Ok(None);
        };
        session.exchange_last_backups(Some(now_ms)).await;
        let is_like = |kept: &&ListedSnapshot| {
            let (own, other) = (&last.snapshot, &kept.snapshot);
            other.complete && kept.by == last.by && other.is_of_same_machine(own)
        };
        // One that a fast clock has dated is not the newest.
        let is_in_order = |kept: &&ListedSnapshot| self.made.contains(&kept.id) || !kept.snapshot.is_ahead(now_ms);
        let mut own = Vec::from_iter(all.iter().filter(is_like).filter(is_in_order));
        own.sort_by_key(|kept| (self.made.contains(&kept.id), kept.snapshot.made_ms(now_ms)));
        // A backup that a person has started, or whose run was killed, has not been compared yet.
        let is_new = |kept: &ListedSnapshot| {
            self.made.contains(&kept.id) || (1..kept.snapshot.made_ms(now_ms)).contains(&chores.compared_ms)
        };
        let new = Vec::from_iter((0..own.len()).filter(|at| is_new(own[*at])).rev().take(COMPARED));
        let mut lost = 0;
        for at in new.into_iter().rev() {
            for (kept, files) in self.losses(&state, &own[..at], own[at]).await? {
                let (before_ms, before) = (kept.snapshot.time_ms, Some(kept.id.clone()));
                if chores.shrunk.iter().all(|known| known.before_ms != before_ms) {
                    chores.shrunk.push(Shrunk { found_ms: now_ms, before_ms, before, files });
                    lost += files;
                }
            }
        }
        chores.shrunk.drain(..chores.shrunk.len().saturating_sub(LOSSES));
        chores.compared_ms = last.snapshot.made_ms(now_ms).min(session.now_ms());
        Ok((lost > 0).then(|| format!("Since the backup before, {} deleted or rewritten.", were(lost))))
    }

    /// The large losses of a backup, each with the snapshot that still has the files. Each folder is
    /// compared with the last of the `earlier` snapshots that had it.
    async fn losses<'k>(
        &self,
        state: &State,
        earlier: &[&'k ListedSnapshot],
        new: &ListedSnapshot,
    ) -> Result<Vec<(&'k ListedSnapshot, u64)>, TaskError> {
        let mut groups = BTreeMap::<_, Vec<Bytes>>::new();
        for folder in new.snapshot.paths.iter().filter(|path| path.starts_with(b"/")) {
            let covers = |path: &Bytes| is_within(&String::from_utf8_lossy(folder), &String::from_utf8_lossy(path));
            let mut having = (0..earlier.len()).rev().filter(|at| earlier[*at].snapshot.paths.iter().any(covers));
            if let Some(older) = having.next() {
                groups.entry((older, having.next())).or_default().push(folder.clone());
            }
        }
        let (reader, mut losses) =
            (|kept: &ListedSnapshot| self.session.reader(&state.at(&kept.snapshot)).with_catalog(), Vec::new());
        for ((older, before), folders) in groups {
            let row = (before.map(|at| reader(earlier[at])), reader(earlier[older]), reader(new));
            let middle = &earlier[older].snapshot;
            let stand_ins = losses::StandIns::of(&self.session.gaps(state, middle).await, middle.time_ms);
            let files =
                losses::large_loss(self.session, (row.0.as_ref(), &row.1, &row.2), &stand_ins, &folders).await?;
            losses.extend((files > 0).then_some((earlier[older], files)));
        }
        Ok(losses)
    }

    /// Whether the usual growth would use up the room before space that is freed today comes back.
    async fn is_crowded(&self, chores: &mut Chores) -> bool {
        let (session, scheme) = (self.session, self.session.scheme());
        if let Some(bytes) = session.on_nodes().await {
            chores.note_size(bytes, self.begun_ms);
        }
        let days = session.guard().delay.as_millis() as u64 / DAY_MS + PLANNED_DAYS;
        let in_files = |bytes| Quota { limit: bytes, used: 0 }.room(scheme);
        let growth = in_files(chores.daily_growth().saturating_mul(days));
        let waiting = session.follow_sweep(0).await.iter().map(|it| it.waiting).fold(0, u64::saturating_add);
        match session.quota().await {
            Some(quota) => {
                let soon = Quota { used: quota.used.saturating_sub(waiting), ..quota };
                soon.room(scheme) < growth.max(2 * quota.reserve(scheme))
            }
            None => session.room_for_puts(None).saturating_add(in_files(waiting)) < growth,
        }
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
    async fn thin(&self, keep: Keep, chores: &mut Chores, is_crowded: bool) -> Result<Option<String>, TaskError> {
        let (session, mut writer) = (self.session, self.session.writer().await?);
        let state = writer.settle().await?.clone();
        let all = session.snapshots(&state).await?;
        let needs_room = is_crowded && chores.warned_ms.is_some_and(|ms| ms + WARNING_DAYS * DAY_MS <= self.begun_ms);
        let promised = chores.shrunk.iter().map(|it| it.before_ms).collect();
        chores.series = thinning::series(&all, self.made, &chores.series);
        let thinning = Thinning { session, state: &state.with_catalog(), keep, promised, needs_room };
        let thinned = thinning.plan(&all, &chores.series, self.made).await?;
        let is_at_stake = is_crowded && (thinned.has_vanished_files || chores.crowded_ms.is_some());
        chores.crowded_ms = is_at_stake.then(|| chores.crowded_ms.unwrap_or(self.begun_ms));
        chores.warned_ms.take_if(|_| !is_at_stake);
        let count = human::count(thinned.gone.len() as u64, "old backup");
        let early =
            if needs_room && thinned.has_vanished_files { ", some with deleted files, as room is short" } else { "" };
        let mut said = Vec::from_iter((!thinned.gone.is_empty()).then(|| format!("Thinned out {count}{early}.")));
        if self.keep_present_files(&mut writer, &state, &all).await? {
            said.push("Took a snapshot of the present files.".into());
        }
        if !said.is_empty() {
            writer.forget(thinned.gone).await?;
            writer.commit().await?;
        }
        chores.thinned_ms = self.begun_ms;
        Ok((!said.is_empty()).then(|| said.join(" ")))
    }

    /// Returns false if nothing has changed since the last such snapshot. Rotating folders are left out.
    async fn keep_present_files(
        &self,
        writer: &mut Writer,
        state: &State,
        all: &[ListedSnapshot],
    ) -> Result<bool, TaskError> {
        let (session, choices) = (self.session, Choices::of(self.session.folder()));
        let last = all.iter().rfind(|kept| kept.snapshot.is_of_present_files() && kept.by.is_none());
        let before = session.reader(&state.at(last.map_or(&Snapshot::default(), |kept| &kept.snapshot)));
        let (present, mut has_changed) = (session.reader(state), false);
        let mut differences = before.differences(&present);
        while state.files > 0
            && !has_changed
            && let Some(difference) = differences.next().await?
        {
            has_changed = !choices.rotates(&difference.key);
        }
        if !has_changed {
            return Ok(false);
        }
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
        let mut draft = Draft::after(Some(&about));
        for folder in choices.rotating.iter().filter(|folder| !folder.is_empty()) {
            let mut scan = present.scan(folder.clone().into());
            while let Some((key, _)) = scan.next().await? {
                writer.draw(&mut draft, key, None).await?;
            }
        }
        writer.keep(&mut draft, about, None).await?;
        Ok(true)
    }

    /// There is a plan each week, after the vault has grown by half, and each day while room is short. A prune that is
    /// interrupted stays due.
    async fn prune(&self, chores: &mut Chores, is_crowded: bool) -> Result<Option<String>, TaskError> {
        let (session, (weighed_ms, weight)) = (self.session, chores.weighed);
        let waiting = session.follow_sweep(0).await.iter().map(|it| it.waiting).fold(0, u64::saturating_add);
        let bytes = session.on_nodes().await.unwrap_or(0).saturating_sub(waiting);
        if !self.is_due(weighed_ms, if is_crowded || bytes / 3 > weight / 2 { DAILY_MS } else { WEEKLY_MS }) {
            return Ok(None);
        }
        let prune = Prune::plan(session, &PruneOptions::default(), self.observer).await?.accept().await?;
        let (needed, freed) = (prune.planned().on_nodes, prune.planned().freed);
        let waste = bytes.saturating_sub(needed).saturating_add(freed);
        let is_worth_it = waste > bytes / if is_crowded { 10 * WORTH } else { WORTH }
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
        let back_ms =
            Some(session.guard().delay.as_millis() as u64).filter(|ms| *ms > 0).map(|ms| session.now_ms() + ms);
        let back = back_ms.map(|ms| format!(" That room returns on {}.", human::date(ms))).unwrap_or_default();
        Ok(is_worth_it.then(|| format!("Released about {} that no backup needs any more.{back}", human::size(waste))))
    }
}
