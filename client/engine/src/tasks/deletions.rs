//! Detects a large deletion or mass rewrite, as by a thief or ransomware, in a vault's commit history.
//!
//! Health checks use it to raise an alarm, and `undelete` and `theft` to decide what to undo. It compares the trees of
//! sampled commits and uses the times that the nodes recorded, so it relies on nothing that the committing device says.
//! A file is *lost* if it was deleted or rewritten.
//!
//! [`LargeDeletion::find`] first looks for *sudden* losses, between samples that follow each other or lie within a day.
//! Without one, it checks whether half of the files were lost slowly, over the whole period.
//!
//! Files are compared by content, so a moved file is not lost. `loss_rule` says how many lost files are a large loss,
//! and gives more weight to *precious* ones: photos, videos and documents.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::id::Digest;
use potluck_proto::records::vault_policy::DEFAULT_GRACE_PERIOD;
use potluck_proto::time_units::DAY_MS;
use serde::Serialize;

use crate::known_paths::is_photo_or_document;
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

/// A larger vault is treated as having 10,000 files. A count that has stopped at 5,000 is then still half of the vault,
/// and so a large loss.
const MAX_ASSUMED_VAULT_FILES: u64 = 2 * MAX_COUNTED_FILES as u64;

/// The maximum number of different contents that a comparison remembers. Beyond it, added files are ignored, so a moved
/// file may count as lost.
const MAX_TRACKED_CONTENTS: usize = 20 * MAX_COUNTED_FILES;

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
    /// Many files were rewritten, or no snapshot is left. An owner rarely does either. So after a theft, changed files
    /// are reverted to the state before the first suspicious deletion.
    #[serde(skip)]
    pub(super) is_suspicious: bool,
    /// Many files were rewritten, as by ransomware.
    #[serde(skip)]
    is_rewrite: bool,
}

/// The result of comparing two states. `deletion` may be small or even empty.
struct MeasuredLoss {
    deletion: LargeDeletion,
    /// The loss is large enough to report.
    is_large: bool,
}

/// One sampled state of the vault, with the identities of its complete snapshots.
#[derive(Clone)]
struct SampledState {
    state: State,
    complete_snapshots: BTreeSet<SnapshotIdentity>,
}

impl SampledState {
    async fn of(session: &Session, state: State) -> Result<Self, SessionError> {
        Ok(Self { complete_snapshots: session.snapshot_list().complete_snapshots(&state).await?, state })
    }
}

impl LargeDeletion {
    /// Returns the large deletions that have not been undone, earliest first. Searches the deletion grace period or the
    /// last 30 days, whichever is longer.
    pub async fn find(
        session: &Session,
        commit_log: &CommitLog,
        current_state: &State,
    ) -> Result<Vec<Self>, SessionError> {
        let samples = load_samples(session, commit_log, current_state).await?;
        let mut deletions = find_sudden_losses(session, commit_log, &samples).await?;

        // Files may also have been rewritten slowly, so compare the first state with the current one.
        let first = &samples[0];
        let total_loss = MeasuredLoss::between(session, first, &samples[samples.len() - 1]).await?.deletion;
        let is_half_lost = 2 * total_loss.files >= first.state.file_count.min(MAX_ASSUMED_VAULT_FILES);
        if deletions.is_empty() && total_loss.files >= MIN_LOST_FILES && is_half_lost {
            // A slow change may be ordinary work, so it does not count as suspicious.
            return Ok(vec![Self { is_suspicious: false, ..total_loss }]);
        }

        deletions.dedup_by(|later, earlier| later.is_remainder_of(earlier));
        Ok(deletions)
    }

    /// Returns whether this loss is only the rest of an `earlier` one: within a day, no larger, and no more suspicious.
    fn is_remainder_of(&self, earlier: &Self) -> bool {
        let is_within_day = self.since_ms < earlier.since_ms.saturating_add(DAY_MS);
        let is_no_larger = self.files <= earlier.files && self.snapshots <= earlier.snapshots;
        let is_more_suspicious = self.is_suspicious && !earlier.is_suspicious;
        is_within_day && is_no_larger && !is_more_suspicious
    }

    /// Returns whether a detected mass rewrite has changed the files that the vault had at `since_ms`.
    pub(crate) async fn has_mass_rewrite_since(
        session: &Session,
        commit_log: &CommitLog,
        since_ms: u64,
    ) -> Result<bool, SessionError> {
        let Some(first_ms) = commit_log.begins_ms() else { return Ok(false) };
        let then = SampledState {
            state: commit_log.state_at(since_ms.max(first_ms)).await?,
            complete_snapshots: BTreeSet::new(),
        };
        let now = SampledState { state: session.state().await?, complete_snapshots: BTreeSet::new() };
        // Ordinary edits also add up over a long time, so the history must show a rewrite too.
        Ok(MeasuredLoss::between(session, &then, &now).await?.deletion.is_rewrite
            && Self::find(session, commit_log, &now.state).await?.iter().any(|found| found.is_rewrite))
    }

    /// Describes the loss for the user, with the command that undoes it.
    #[must_use]
    pub fn text(&self) -> String {
        format!(
            "{}. If that was not meant: potluck undelete --since {}",
            self.summary(),
            dates::format_exact(self.since_ms)
        )
    }

    /// Describes what was lost and since when, as a sentence fragment.
    pub(crate) fn summary(&self) -> String {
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

impl MeasuredLoss {
    /// Measures what was lost between two states, and classifies the loss.
    async fn between(session: &Session, before: &SampledState, after: &SampledState) -> Result<Self, SessionError> {
        let deleted_snapshot_count = count_deleted_snapshots(session, before, after);
        let are_all_snapshots_gone = deleted_snapshot_count > 0 && after.complete_snapshots.is_empty();
        let are_most_snapshots_gone =
            deleted_snapshot_count > 1 && 2 * deleted_snapshot_count >= before.complete_snapshots.len() as u64;

        let (lost, former_file_count) = find_lost_files(session, &before.state, &after.state).await?;
        // If no file is left at all, even the normally ignored ones count.
        let is_vault_empty = after.state.file_count == 0;
        let lost_file_count = if is_vault_empty {
            (lost.loss.files + lost.ignored_count).min(MAX_COUNTED_FILES as u64)
        } else {
            lost.loss.files
        };
        let are_all_files_gone = lost_file_count > 0 && is_vault_empty;
        let is_rewrite = lost.rewritten.is_large(former_file_count);

        Ok(Self {
            deletion: LargeDeletion {
                since_ms: before.state.committed_ms,
                snapshots: deleted_snapshot_count,
                files: lost_file_count,
                is_suspicious: is_rewrite || are_all_snapshots_gone,
                is_rewrite,
            },
            is_large: are_all_snapshots_gone
                || are_most_snapshots_gone
                || are_all_files_gone
                || lost.loss.is_large(former_file_count),
        })
    }
}

/// Counts the complete snapshots that `after` lacks. One that `--erase` has rewritten on this computer is not deleted.
fn count_deleted_snapshots(session: &Session, before: &SampledState, after: &SampledState) -> u64 {
    let erasures = Erasures::of(session.folder());
    let missing = before.complete_snapshots.difference(&after.complete_snapshots);
    missing.filter(|identity| !erasures.has_replaced(identity)).count() as u64
}

/// Returns the lost files, and the number of former files against which the size of that loss is judged.
async fn find_lost_files(session: &Session, before: &State, after: &State) -> Result<(LostFiles, u64), SessionError> {
    let mut lost = LostFiles::between(session, before, after, PictureRewrites::Count).await?;
    let former_file_count = before.file_count.saturating_sub(lost.ignored_count).min(MAX_ASSUMED_VAULT_FILES);
    if lost.loss.is_large(former_file_count) {
        let [older, newer] = [before, after].map(|state| session.reader(state));
        // A photo manager that only adds tags rewrites many pictures without destroying them.
        if Box::pin(lost.pictures.have_only_new_tags(&older, &newer)).await? {
            lost = LostFiles::between(session, before, after, PictureRewrites::Ignore).await?;
        }
    }
    Ok((lost, former_file_count))
}

/// Loads a sample of the states in the searched period, oldest first. The last one is always `current_state`.
async fn load_samples(
    session: &Session,
    commit_log: &CommitLog,
    current_state: &State,
) -> Result<Vec<SampledState>, SessionError> {
    let grace_period = session.access().lock_status().grace_period;
    let from_ms = session.now_ms().saturating_sub(grace_period.max(DEFAULT_GRACE_PERIOD).as_millis() as u64);
    // In a vault with a grace period, skip the states that are already pruned. Only the owner can cause that, by ending
    // the period with the recovery phrase, so their loss was intended.
    let mut commits =
        Vec::from_iter(commit_log.commits().iter().filter(|commit| grace_period.is_zero() || !commit.is_pruned));
    // Keep the last commit before the searched period as its starting point.
    commits.drain(..commits.partition_point(|commit| commit.time_ms < from_ms).saturating_sub(1));

    let loads = Vec::from_iter(sampled_times(&commits).into_iter().map(|time_ms| commit_log.state_at(time_ms)));
    let mut states = Vec::from_iter(futures_util::future::join_all(loads).await.into_iter().flatten());
    let mut last_state = current_state.clone();
    // Date the current state by the nodes' record of the last commit, like all other samples.
    last_state.committed_ms = commits.last().map_or(0, |commit| commit.time_ms);
    states.push(last_state);
    let mut samples = Vec::new();
    for state in states {
        samples.push(SampledState::of(session, state).await?);
    }
    Ok(samples)
}

/// Returns the large losses that happened suddenly and have not been undone since, earliest first.
async fn find_sudden_losses(
    session: &Session,
    commit_log: &CommitLog,
    samples: &[SampledState],
) -> Result<Vec<LargeDeletion>, SessionError> {
    let current = &samples[samples.len() - 1];
    let mut deletions_by_time = BTreeMap::new();
    for (index, before) in samples.iter().enumerate() {
        for after in samples_to_compare(before, &samples[index + 1..]) {
            let sudden_loss = MeasuredLoss::between(session, before, after).await?;
            if !sudden_loss.is_large {
                continue;
            }
            let was_undone = !MeasuredLoss::between(session, before, current).await?.is_large;
            if was_undone {
                continue;
            }
            // Report all that was lost from the last intact state until now. But only the sudden losses decide how
            // suspicious that is, since ordinary edits add up over time.
            let last_intact = last_intact_state(session, commit_log, before.clone()).await?;
            let loss_until_now = MeasuredLoss::between(session, &last_intact, current).await?.deletion;
            let deletion = deletions_by_time.entry(loss_until_now.since_ms).or_insert(LargeDeletion {
                is_suspicious: false,
                is_rewrite: false,
                ..loss_until_now
            });
            deletion.is_suspicious |= sudden_loss.deletion.is_suspicious;
            deletion.is_rewrite |= sudden_loss.deletion.is_rewrite;
        }
    }
    Ok(deletions_by_time.into_values().collect())
}

/// Returns the later samples with which `before` is compared: the next one, and the last one within a day. Over a
/// longer time, the few snapshots that retention forgets each day would add up to a large loss.
fn samples_to_compare<'s>(before: &SampledState, later_samples: &'s [SampledState]) -> Vec<&'s SampledState> {
    let Some((next, after_next)) = later_samples.split_first() else { return Vec::new() };
    let day_end_ms = before.state.committed_ms.saturating_add(DAY_MS);
    let mut samples = vec![next];
    samples.extend(after_next.iter().rfind(|sample| sample.state.committed_ms <= day_end_ms));
    samples
}

/// Chooses the commit times whose states are compared: the first, the last of each day, the newest, and those that
/// lasted longest.
fn sampled_times(commits: &[&PastCommit]) -> BTreeSet<u64> {
    // Each state lasts from its commit until the next one.
    let mut lifetimes = Vec::from_iter(commits.windows(2).map(|pair| pair[0].time_ms..pair[1].time_ms));
    let mut times = BTreeSet::from_iter(lifetimes.first().map(|lifetime| lifetime.start));
    let newest = lifetimes.iter().rev().take(EXTRA_SAMPLES);
    let last_of_each_day = lifetimes.iter().filter(|lifetime| lifetime.start / DAY_MS != lifetime.end / DAY_MS);
    times.extend(newest.chain(last_of_each_day).map(|lifetime| lifetime.start));

    lifetimes.sort_by_key(|lifetime| lifetime.end - lifetime.start);
    let longest_lived = lifetimes.iter().rev().take(EXTRA_SAMPLES);
    times.extend(longest_lived.map(|lifetime| lifetime.start));
    times
}

/// Finds, by binary search, the last state that still has everything in the sample `intact`. An unreadable state counts
/// as not intact.
async fn last_intact_state(
    session: &Session,
    commit_log: &CommitLog,
    mut intact: SampledState,
) -> Result<SampledState, SessionError> {
    let commits = commit_log.commits();
    let mut low = commits.partition_point(|commit| commit.time_ms <= intact.state.committed_ms);
    let mut high = commits.len();
    while low < high {
        let middle = low + (high - low) / 2;
        let Ok(state) = commit_log.state_at(commits[middle].time_ms).await else {
            high = middle;
            continue;
        };
        let sample = SampledState::of(session, state).await?;
        let loss = MeasuredLoss::between(session, &intact, &sample).await?.deletion;
        if loss.snapshots == 0 && loss.files == 0 {
            intact = sample;
            low = middle + 1;
        } else {
            high = middle;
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
    ignored_count: u64,
    /// A sample of the rewritten pictures, to check whether only their tags were edited.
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
        let mut lost = Self::default();
        if before.file_count == 0 {
            return Ok(lost);
        }
        let [before, after] = [before, after].map(|state| session.reader(state));
        let choices = UserChoices::of(session.folder());
        let mut differences = before.differences(&after);
        let mut balances = ContentBalances::default();
        let mut unreadable_count = 0_u64;
        while balances.lost_file_count < MAX_COUNTED_FILES as u64 {
            let difference = match differences.next().await {
                Ok(Some(difference)) => difference,
                Ok(None) => break,
                // Offline nodes may have this part, so it must not count as lost.
                Err(error @ SessionError::Read(_)) if !session.cluster().down_or_failed_nodes().is_empty() => {
                    return Err(error);
                }
                Err(error) => {
                    unreadable_count = unreadable_count.saturating_add(differences.skip().ok_or(error)?.entries);
                    continue;
                }
            };
            let is_folder = difference.key.ends_with(b"/");
            if !is_folder && !choices.is_in_rotating_folder(&difference.key) {
                lost.add_changed_file(session, difference, picture_rewrites, &mut balances);
            }
        }

        let with_unreadable =
            |file_count: u64| unreadable_count.saturating_add(file_count).min(MAX_COUNTED_FILES as u64);
        lost.loss.precious = balances.lost_precious_count();
        lost.loss.files = with_unreadable(balances.lost_file_count);
        // A rewritten file is not lost if its old content still exists elsewhere.
        lost.rewritten.files = with_unreadable(lost.rewritten.files.min(balances.lost_file_count));
        lost.rewritten.precious = lost.rewritten.precious.min(lost.loss.precious);
        Ok(lost)
    }

    /// Counts one file that was added, deleted or changed.
    fn add_changed_file(
        &mut self,
        session: &Session,
        difference: Difference,
        picture_rewrites: PictureRewrites,
        balances: &mut ContentBalances,
    ) {
        let root_folder = b"";
        if is_ignored(&difference, root_folder) {
            self.ignored_count += u64::from(difference.left.is_some());
            return;
        }
        let Difference { key, left: old, right: new } = difference;
        if let (Some(old), Some(new)) = (&old, &new)
            && !session.snapshot_list().same_content(old, new)
        {
            // `add` returns whether the file is a picture of about its old size.
            let is_similar_picture = self.pictures.add(&key, old, new);
            if is_similar_picture && picture_rewrites == PictureRewrites::Ignore {
                return;
            }
            self.rewritten.files += 1;
            self.rewritten.precious += u64::from(is_photo_or_document(&key));
        }
        let has_capacity = balances.by_content.len() < MAX_TRACKED_CONTENTS;
        if let Some(old) = old {
            balances.add_old_file(session.snapshot_list().content_id(&old), &key);
        }
        if let Some(new) = new
            && has_capacity
        {
            balances.add_new_file(session.snapshot_list().content_id(&new));
        }
    }
}

/// Counts lost files by content, so that a file which appears under another name cancels its own deletion.
#[derive(Default)]
struct ContentBalances {
    by_content: BTreeMap<Digest, ContentBalance>,
    /// The sum of `ContentBalance::surplus` over the contents that have lost files.
    lost_file_count: u64,
}

#[derive(Default)]
struct ContentBalance {
    /// How many more files had this content before than after.
    surplus: i64,
    /// One of the earlier files was precious.
    was_precious: bool,
}

impl ContentBalances {
    fn add_old_file(&mut self, content_id: Digest, key: &[u8]) {
        let balance = self.by_content.entry(content_id).or_default();
        balance.surplus += 1;
        balance.was_precious |= is_photo_or_document(key);
        if balance.surplus > 0 {
            self.lost_file_count += 1;
        }
    }

    fn add_new_file(&mut self, content_id: Digest) {
        let balance = self.by_content.entry(content_id).or_default();
        if balance.surplus > 0 {
            self.lost_file_count -= 1;
        }
        balance.surplus -= 1;
    }

    fn lost_precious_count(&self) -> u64 {
        self.by_content
            .values()
            .filter(|balance| balance.was_precious)
            .map(|balance| balance.surplus.max(0) as u64)
            .sum()
    }
}
