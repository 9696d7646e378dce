//! Detects a large deletion or mass rewrite, as by a thief or ransomware, in a vault's commit history.
//!
//! Health checks use it to raise an alarm, and `undelete` and `theft` to decide what to undo. It compares the trees of
//! sampled commits and uses the times that the nodes recorded, so it relies on nothing that the committing device says.
//! A *step* is the change from one sampled state to a later one.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::records::vault_policy::DEFAULT_DELAY;
use potluck_proto::time_units::DAY_MS;
use serde::Serialize;

use crate::known_paths::is_precious;
use crate::local::choices::UserChoices;
use crate::local::erasures::Erasures;
use crate::loss_rule::{LossCounts, MIN_LOST_FILES, RewrittenPictures, is_ignored};
use crate::session::{CommitLog, PastCommit, Session, SessionError, State};
use crate::vault::snapshot::SnapshotIdentity;
use crate::vault::tree::Difference;
use crate::{dates, human};

/// The sample has the last commit of each day, plus this many of the newest and of the longest-lived commits.
const EXTRA_SAMPLES: usize = 8;

/// Counting stops at this many lost files, which is a large loss in any vault.
const MAX_COUNTED_FILES: usize = 5000;

/// The snapshots and files that a vault had at an earlier time and no longer has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(Default))]
pub struct LargeDeletion {
    /// The time of the last state that had them, in milliseconds since 1970.
    pub since_ms: u64,
    /// The number of deleted snapshots.
    pub(crate) snapshots: u64,
    /// The number of live files that were deleted or rewritten. The count stops at 5,000.
    pub files: u64,
    /// The loss is large enough to report.
    #[serde(skip)]
    is_large: bool,
    /// Many files were rewritten, or no snapshot is left. An owner rarely does either.
    #[serde(skip)]
    pub(super) is_suspicious: bool,
    /// Many files were rewritten, as by ransomware.
    #[serde(skip)]
    is_rewrite: bool,
}

/// A sampled vault state, with the identities of its complete snapshots.
#[derive(Clone)]
struct Sample {
    state: State,
    complete: BTreeSet<SnapshotIdentity>,
}

impl Sample {
    async fn of(session: &Session, state: State) -> Result<Self, SessionError> {
        Ok(Self { complete: session.snapshot_list().complete_snapshots(&state).await?, state })
    }
}

impl LargeDeletion {
    /// Returns the large deletions that have not been undone, earliest first. Searches the deletion grace period or the
    /// last 30 days, whichever is longer.
    pub async fn find(session: &Session, past: &CommitLog, now: &State) -> Result<Vec<Self>, SessionError> {
        let delay = session.access().lock_status().grace_period;
        let from_ms = session.now_ms().saturating_sub(delay.max(DEFAULT_DELAY).as_millis() as u64);
        // Skip pruned states if the vault has a grace period. They can then only have been pruned early by the owner,
        // with the recovery phrase.
        let mut all = Vec::from_iter(past.moments().iter().filter(|it| delay.is_zero() || !it.is_pruned));
        // Keep the last commit before the searched period as its starting point.
        all.drain(..all.partition_point(|it| it.time_ms < from_ms).saturating_sub(1));
        let loads = Vec::from_iter(sampled_times(&all).into_iter().map(|time_ms| past.at(time_ms)));
        let mut states = Vec::from_iter(futures_util::future::join_all(loads).await.into_iter().flatten());
        let mut last = now.clone();
        last.committed_ms = all.last().map_or(0, |moment| moment.time_ms);
        states.push(last);
        let mut samples = Vec::new();
        for state in states {
            samples.push(Sample::of(session, state).await?);
        }

        let first = &samples[0];
        let now = &samples[samples.len() - 1];
        let mut found = BTreeMap::new();
        for (at, before) in samples.iter().enumerate() {
            // Retention forgets a few snapshots each day. So compare only with the next sample, and with the last one
            // within a day.
            let end_ms = before.state.committed_ms.saturating_add(DAY_MS);
            let day = samples[at..].iter().skip(2).rfind(|it| it.state.committed_ms <= end_ms);
            for after in samples.get(at + 1).into_iter().chain(day) {
                let step = Self::between(session, before, after).await?;
                // Report a large step only if it has not been undone since.
                if step.is_large && Self::between(session, before, now).await?.is_large {
                    let loss =
                        Self::between(session, &last_intact_state(session, past, before.clone()).await?, now).await?;
                    let new = Self { is_suspicious: false, is_rewrite: false, ..loss };
                    let known = found.entry(loss.since_ms).or_insert(new);
                    known.is_suspicious |= step.is_suspicious;
                    known.is_rewrite |= step.is_rewrite;
                }
            }
        }

        // Files may also have been rewritten slowly.
        let slow = Self::between(session, first, now).await?;
        if found.is_empty()
            && slow.files >= MIN_LOST_FILES
            // At least half of the files are gone or rewritten.
            && 2 * slow.files >= first.state.files.min(2 * MAX_COUNTED_FILES as u64)
        {
            return Ok(vec![Self { is_suspicious: false, ..slow }]);
        }

        // Drop a later loss that is only the remainder of an earlier one: within a day, no larger, and no more
        // suspicious.
        let mut found = Vec::from_iter(found.into_values());
        found.dedup_by(|later, earlier| {
            let is_remainder = later.since_ms < earlier.since_ms.saturating_add(DAY_MS)
                && (earlier.is_suspicious || !later.is_suspicious);
            is_remainder && later.files <= earlier.files && later.snapshots <= earlier.snapshots
        });
        Ok(found)
    }

    /// Returns whether a detected mass rewrite has changed the files that the vault had at `since_ms`.
    pub(crate) async fn has_mass_rewrite_since(
        session: &Session,
        past: &CommitLog,
        since_ms: u64,
    ) -> Result<bool, SessionError> {
        let Some(first_ms) = past.begins_ms() else { return Ok(false) };
        let then = Sample { state: past.at(since_ms.max(first_ms)).await?, complete: BTreeSet::new() };
        let now = Sample { state: session.state().await?, complete: BTreeSet::new() };
        // Ordinary edits also add up over a long time, so the history must show a rewrite too.
        Ok(Self::between(session, &then, &now).await?.is_rewrite
            && Self::find(session, past, &now.state).await?.iter().any(|found| found.is_rewrite))
    }

    /// Measures what was lost between two states, and classifies the loss.
    async fn between(session: &Session, before: &Sample, after: &Sample) -> Result<Self, SessionError> {
        let old = &before.complete;
        let new = &after.complete;
        let before = &before.state;
        let after = &after.state;
        let erasures = Erasures::of(session.folder());
        // A snapshot that `--erase` has rewritten on this computer is not deleted.
        let snapshots = old.difference(new).filter(|gone| !erasures.has_replaced(gone)).count() as u64;

        let mut lost = LostFiles::between(session, before, after, PictureRewrites::Count).await?;
        let had = before.files.saturating_sub(lost.ignored).min(2 * MAX_COUNTED_FILES as u64);
        if lost.loss.is_large(had) {
            let [older, newer] = [before, after].map(|state| session.reader(state));
            // A photo manager that only adds tags rewrites many pictures without destroying them.
            if Box::pin(lost.pictures.have_only_new_tags(&older, &newer)).await? {
                lost = LostFiles::between(session, before, after, PictureRewrites::Ignore).await?;
            }
        }
        let files = if after.files == 0 {
            (lost.loss.files + lost.ignored).min(MAX_COUNTED_FILES as u64)
        } else {
            lost.loss.files
        };
        let is_rewrite = lost.rewritten.is_large(had);
        let are_all_gone = (snapshots > 0 && new.is_empty()) || (files > 0 && after.files == 0);
        let is_large = are_all_gone || (snapshots > 1 && 2 * snapshots >= old.len() as u64) || lost.loss.is_large(had);
        Ok(Self {
            since_ms: before.committed_ms,
            snapshots,
            files,
            is_large,
            is_suspicious: is_rewrite || (snapshots > 0 && new.is_empty()),
            is_rewrite,
        })
    }

    /// Describes the loss for the user, with the command that undoes it.
    #[must_use]
    pub fn text(&self) -> String {
        format!("{}. If that was not meant: potluck undelete --since {}", self.extent(), dates::exact(self.since_ms))
    }

    /// Describes what was lost and since when, as a sentence fragment.
    pub(crate) fn extent(&self) -> String {
        let more = if self.files >= MAX_COUNTED_FILES as u64 { " or more" } else { "" };
        let snapshots = (self.snapshots > 0).then(|| format!("{} deleted", human::count(self.snapshots, "snapshot")));
        let files =
            (self.files > 0).then(|| format!("{}{more} deleted or rewritten", human::count(self.files, "file")));
        format!(
            "{} since {}",
            Vec::from_iter(snapshots.into_iter().chain(files)).join(" and "),
            human::date(self.since_ms),
        )
    }
}

/// Chooses the commit times whose states are compared: the first, the last of each day, the newest, and those that
/// lasted longest.
fn sampled_times(all: &[&PastCommit]) -> BTreeSet<u64> {
    let mut steps = Vec::from_iter(all.windows(2).map(|pair| (pair[0].time_ms, pair[1].time_ms)));
    let mut times = BTreeSet::from_iter(steps.iter().rev().take(EXTRA_SAMPLES).chain(steps.first()).map(|step| step.0));
    times.extend(steps.iter().filter(|(start_ms, end_ms)| start_ms / DAY_MS != end_ms / DAY_MS).map(|step| step.0));
    steps.sort_by_key(|(start_ms, end_ms)| end_ms - start_ms);
    times.extend(steps.iter().rev().take(EXTRA_SAMPLES).map(|step| step.0));
    times
}

/// Finds, by binary search, the last state that still has everything in the sample `intact`.
async fn last_intact_state(session: &Session, past: &CommitLog, mut intact: Sample) -> Result<Sample, SessionError> {
    let mut later = &past.moments()[past.moments().partition_point(|it| it.time_ms <= intact.state.committed_ms)..];
    while let (first, [middle, rest @ ..]) = later.split_at(later.len() / 2) {
        later = first;
        if let Ok(state) = past.at(middle.time_ms).await
            && let sample = Sample::of(session, state).await?
            && let LargeDeletion { snapshots: 0, files: 0, .. } =
                LargeDeletion::between(session, &intact, &sample).await?
        {
            (intact, later) = (sample, rest);
        }
    }
    Ok(intact)
}

/// Whether rewritten pictures count as lost files.
#[derive(Clone, Copy, PartialEq)]
enum PictureRewrites {
    Count,
    Ignore,
}

/// The live files that one state has and a later one lacks.
#[derive(Default)]
struct LostFiles {
    loss: LossCounts,
    /// The part of `loss` that was overwritten rather than deleted.
    rewritten: LossCounts,
    /// The number of changed or deleted files that never count as lost, such as caches.
    ignored: u64,
    pictures: RewrittenPictures,
}

impl LostFiles {
    /// Compares two states. Moved files are not lost, and neither are files in *rotating* folders, where another
    /// program expires its own backups. An unreadable part of the tree counts as rewritten.
    async fn between(
        session: &Session,
        before: &State,
        after: &State,
        picture_rewrites: PictureRewrites,
    ) -> Result<Self, SessionError> {
        let mut found = Self::default();
        if before.files == 0 {
            return Ok(found);
        }
        let [before, after] = [before, after].map(|state| session.reader(state));
        let choices = UserChoices::of(session.folder());
        let mut differences = before.differences(&after);
        // For each content id: how many more files had it before than after, and whether one of those was a photo,
        // video or document.
        let mut balance = BTreeMap::<_, (i64, bool)>::new();
        let mut unread = 0_u64;
        let mut lost = 0;
        while lost < MAX_COUNTED_FILES as i64 {
            let Difference { key, left, right } = match differences.next().await {
                Ok(None) => break,
                Ok(Some(it)) if it.key.ends_with(b"/") || choices.is_in_rotating_folder(&it.key) => continue,
                Ok(Some(it)) if is_ignored(&it, &[]) => {
                    found.ignored += u64::from(it.left.is_some());
                    continue;
                }
                Ok(Some(difference)) => difference,
                // Offline nodes may have this part, so it must not count as lost.
                Err(error @ SessionError::Read(_)) if !session.cluster().unresponsive_nodes().is_empty() => {
                    return Err(error);
                }
                Err(error) => {
                    unread = unread.saturating_add(differences.skip().ok_or(error)?.entries);
                    continue;
                }
            };
            if let (Some(old), Some(new)) = (&left, &right)
                && !session.snapshot_list().same_content(old, new)
            {
                if found.pictures.add(&key, old, new) && picture_rewrites == PictureRewrites::Ignore {
                    continue;
                }
                found.rewritten.files += 1;
                found.rewritten.precious += u64::from(is_precious(&key));
            }
            // The old entry adds to its content's balance, and the new one subtracts. `lost` sums the positive
            // balances.
            for (entry, step) in [(left, 1), (right.filter(|_| balance.len() < 20 * MAX_COUNTED_FILES), -1)] {
                let Some(entry) = entry else { continue };
                let (count, was_precious) = balance.entry(session.snapshot_list().content_id(&entry)).or_default();
                lost += (*count + step).max(0) - (*count).max(0);
                *count += step;
                *was_precious |= step > 0 && is_precious(&key);
            }
        }

        let with_unread = |files: u64| unread.saturating_add(files).min(MAX_COUNTED_FILES as u64);
        let precious = balance.into_values().filter(|(_, was_precious)| *was_precious);
        found.loss.precious = precious.map(|(count, _)| count.max(0) as u64).sum();
        found.loss.files = with_unread(lost as u64);
        found.rewritten.files = with_unread(found.rewritten.files.min(lost as u64));
        found.rewritten.precious = found.rewritten.precious.min(found.loss.precious);
        Ok(found)
    }
}
