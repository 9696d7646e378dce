//! Finds the *large losses* in a computer's backups, and describes them for the user.
//!
//! A large loss means that many files were deleted or rewritten between two backups. This file chooses the pairs of
//! backups and sums up the results; `comparison` compares one pair. Nothing here changes the vault.
//!
//! Each file of a new backup is compared with its *baseline*: the last earlier backup that *covered* the file, which
//! means that it included the file's path and did not exclude it. So one new backup may have several baselines. A loss
//! refers to the baseline that still has the files, and protects that backup from retention for 90 days.
//!
//! A loss that was found once is *noted*: stored in the vault, in a record that no guest can write.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use potluck_proto::id::DeviceId;
use potluck_proto::time_units::DAY_MS;

use super::DELETED_FILE_RETENTION_MS;
use super::baselines::{baselines_before_exclusions, baselines_by_paths, has_folder, reopened_folders};
use super::comparison::{
    BackupFolder, BackupPair, LossScope, OutdatedVersions, count_files_in_large_losses,
    count_large_loss_in_moved_folder,
};
use super::coverage::Coverage;
use super::facts::{read_setup, signer_of, stable_backup_id};
use super::notes::{ComputerNotes, LargeLoss};
use crate::human;
use crate::session::{ListedSnapshot, Session, SessionError, State, is_loss};
use crate::vault::path;

/// The maximum number of backups that [`recent_losses`] compares.
const MAX_COMPARED_BACKUPS: usize = 30;

/// Formats the total number of lost files as the start of a sentence, for example "3 files were".
pub(crate) fn count_files_with_verb<'a>(losses: impl IntoIterator<Item = &'a LargeLoss>) -> String {
    let files = losses.into_iter().map(|loss| loss.files).fold(0, u64::saturating_add);
    potluck_proto::human::pluralize(files, "file was", "files were")
}

/// The description of a large loss for the user.
pub(crate) struct LossDescription {
    pub(crate) found_ms: u64,
    /// What was lost, as a part of a sentence.
    pub(crate) text: String,
    /// How to restore it.
    pub(crate) advice: String,
}

impl LargeLoss {
    /// Describes the last of one computer's losses, if it was found within this many days.
    pub(crate) fn describe(losses: &[Self], days: u64, now_ms: u64) -> Option<LossDescription> {
        let recent_losses = losses.iter().filter(|loss| now_ms.abs_diff(loss.found_ms) < days * DAY_MS);
        let found_ms = recent_losses.clone().map(|loss| loss.found_ms).max()?;
        // One run may have compared several backups, and so found several losses at the same time.
        let (latest_losses, earlier_losses): (Vec<_>, Vec<_>) =
            recent_losses.partition(|loss| loss.found_ms == found_ms);
        let with_oldest_baseline = *latest_losses.iter().min_by_key(|loss| loss.baseline_ms)?;
        let text = format!(
            "{} deleted or rewritten since {}",
            count_files_with_verb(latest_losses),
            human::date(with_oldest_baseline.baseline_ms)
        );
        let mut advice =
            String::from("If that was not meant, put them back from that day's backup. It stays for at least 90 days.");
        if let Some(id) = with_oldest_baseline.baseline_id.as_deref().map(human::short_id) {
            advice += &format!(" 'potluck restore {id} --target FOLDER' gets them.");
        }
        // After an earlier loss, that backup may itself contain files that ransomware has encrypted.
        if let Some(oldest) = earlier_losses.iter().copied().min_by_key(|loss| loss.baseline_ms) {
            let id = oldest.baseline_id.as_deref().map(|id| format!(" ({})", human::short_id(id))).unwrap_or_default();
            let files = count_files_with_verb(earlier_losses);
            let date = human::date(oldest.baseline_ms);
            advice +=
                &format!(" Earlier, {files} deleted or rewritten too. The last backup before that is of {date}{id}.");
        }
        Some(LossDescription { found_ms, text, advice })
    }

    /// Returns whether one of the `known` losses refers to the same earlier backup.
    pub(crate) fn is_among(&self, known: &[Self]) -> bool {
        known.iter().any(|known| known.baseline_ms == self.baseline_ms)
    }
}

/// Returns the large losses of the computer with these devices in the 90 days before its last backup, oldest first.
///
/// It takes the losses that are noted in the vault, and also compares the last 30 readable backups itself. Each loss
/// refers to a snapshot in `snapshots`, which must be sorted by time.
pub(crate) async fn recent_losses(
    session: &Session,
    state: &State,
    snapshots: &[ListedSnapshot],
    devices: &BTreeSet<DeviceId>,
) -> Result<Vec<LargeLoss>, SessionError> {
    let now_ms = session.now_ms();
    let backups = complete_backups(snapshots, devices, now_ms);
    let last_ms = backups.last().map_or(0, |last| last.snapshot.made_ms(now_ms));
    let mut losses = ComputerNotes::read_available(session, state).await?.losses(devices);
    // Look up the current id of each noted loss's baseline, and drop the losses whose baseline is gone or no longer
    // protected.
    losses.retain_mut(|loss| {
        loss.baseline_id = backups.iter().rfind(|listed| loss.has_baseline(listed)).map(|listed| listed.id.clone());
        loss.baseline_id.is_some() && loss.is_within_protection_period(last_ms)
    });

    // Compare the recent backups, to find the losses that nobody has noted.
    for index in backups.len().saturating_sub(MAX_COMPARED_BACKUPS)..backups.len() {
        let made_ms = backups[index].snapshot.made_ms(now_ms);
        if last_ms.saturating_sub(made_ms) >= DELETED_FILE_RETENTION_MS {
            continue;
        }
        let mut found =
            match Box::pin(find_large_losses(session, state, &backups[..index], backups[index], made_ms)).await {
                Err(error) if is_loss(&error) => {
                    // The cluster has lost data of one of these backups. The other backups can still be compared.
                    tracing::warn!(%error, "a backup cannot be compared with the one before");
                    continue;
                }
                found => found?,
            };
        found.retain(|loss| !loss.is_among(&losses));
        losses.append(&mut found);
    }
    losses.sort_by_key(|loss| loss.baseline_ms);
    Ok(losses)
}

/// Returns the complete backups that these devices have signed, except those that are dated in the future.
pub(crate) fn complete_backups<'a>(
    snapshots: &'a [ListedSnapshot],
    devices: &BTreeSet<DeviceId>,
    now_ms: u64,
) -> Vec<&'a ListedSnapshot> {
    let signed = snapshots.iter().filter(|listed| signer_of(listed).is_some_and(|signer| devices.contains(&signer)));
    let complete = signed.filter(|listed| {
        listed.snapshot.complete && !listed.snapshot.is_of_live_files() && !listed.snapshot.is_dated_in_future(now_ms)
    });
    without_superseded_versions(&Vec::from_iter(complete))
}

/// Keeps only the last version of each backup in a list that is sorted by time.
///
/// `--erase` rewrites a backup without a path. Undoing that brings the original back, so that the backup exists in two
/// versions, and the one without the path must not look like a loss. All of a guest's backups are kept, because a thief
/// can give a backup any time.
pub(crate) fn without_superseded_versions<'a>(sorted: &[&'a ListedSnapshot]) -> Vec<&'a ListedSnapshot> {
    let are_versions_of_one_backup = |left: &&ListedSnapshot, right: &&ListedSnapshot| {
        let are_both_by_owner = left.guest.is_none() && right.guest.is_none();
        are_both_by_owner && stable_backup_id(left) == stable_backup_id(right)
    };
    let versions = sorted.chunk_by(are_versions_of_one_backup);
    versions.filter_map(|versions| versions.last().copied()).collect()
}

/// Compares a `new` backup with its baselines among the `earlier` backups, and returns at most one large loss for each
/// baseline. `found_ms` is recorded in each loss as the time when it was found.
pub(crate) async fn find_large_losses(
    session: &Session,
    state: &State,
    earlier: &[&ListedSnapshot],
    new: &ListedSnapshot,
    found_ms: u64,
) -> Result<Vec<LargeLoss>, SessionError> {
    let Some(&last_backup) = earlier.last() else { return Ok(Vec::new()) };
    // A folder whose disk has a new mount point is compared separately, with its former path.
    let former_paths = if last_backup.snapshot.paths == new.snapshot.paths {
        BTreeMap::new()
    } else {
        Box::pin(moved_folders(session, state, last_backup, new)).await?
    };
    // Folders that have the same baselines are compared together, in one pass over each pair of trees.
    let mut folders_by_baselines = BTreeMap::<Vec<usize>, Vec<Bytes>>::new();
    for folder in &new.snapshot.paths {
        let is_absolute_path = folder.starts_with(b"/");
        let has_moved = former_paths.contains_key(folder);
        if is_absolute_path && !has_moved {
            let baseline_indexes = baselines_by_paths(earlier, folder);
            folders_by_baselines.entry(baseline_indexes).or_default().push(folder.clone());
        }
    }

    let state = state.with_catalog();
    let new_coverage = Coverage::of(&new.snapshot, session.reader(&state.at(&new.snapshot)));
    let mut finder = LossFinder { session, state: &state, earlier, new, new_coverage, found_ms, losses: Vec::new() };
    for (mut baselines, folders) in folders_by_baselines {
        finder.add_baselines_before_exclusions(&mut baselines, &folders).await?;
        finder.compare_with_baselines(baselines, &folders).await?;
    }
    for (path, former_path) in former_paths {
        finder.compare_moved_folder(last_backup, former_path, path).await?;
    }
    finder.losses.sort_by_key(|loss| loss.baseline_ms);
    Ok(finder.losses)
}

/// Compares one new backup with its baselines, and collects the losses. Baselines are given as indexes into `earlier`,
/// the newest first.
struct LossFinder<'a> {
    session: &'a Session,
    state: &'a State,
    earlier: &'a [&'a ListedSnapshot],
    new: &'a ListedSnapshot,
    /// The paths that the new backup covers.
    new_coverage: Coverage,
    found_ms: u64,
    losses: Vec<LargeLoss>,
}

impl LossFinder<'_> {
    /// Adds the baselines of the files that the newest baseline excluded, but that the new backup includes again. For
    /// example, if Tuesday's backup excludes `/a/x` and Wednesday's includes it again, its baseline is Monday's backup.
    async fn add_baselines_before_exclusions(
        &mut self,
        baselines: &mut Vec<usize>,
        folders: &[Bytes],
    ) -> Result<(), SessionError> {
        let Some(&newest_index) = baselines.first() else { return Ok(()) };
        let Self { session, state, earlier, new, .. } = *self;
        let open_reader = |listed: &ListedSnapshot| session.reader(&state.at(&listed.snapshot));
        let no_longer_excluded =
            reopened_folders(&open_reader(earlier[newest_index]), &open_reader(new), folders).await?;
        let before_newest = &earlier[..newest_index];
        let older_baselines =
            baselines_before_exclusions(before_newest, open_reader, &no_longer_excluded, &mut self.new_coverage)
                .await?;
        baselines.extend(older_baselines);
        baselines.sort_by_key(|index| std::cmp::Reverse(*index));
        baselines.dedup();
        Ok(())
    }

    /// Compares these folders of the new backup with each baseline. A file counts only against the newest baseline that
    /// covers it.
    async fn compare_with_baselines(&mut self, baselines: Vec<usize>, folders: &[Bytes]) -> Result<(), SessionError> {
        let Self { session, state, earlier, new, .. } = *self;
        let open_reader = |listed: &ListedSnapshot| session.reader(&state.at(&listed.snapshot));
        let mut newer_baseline_coverages = Vec::new();
        for index in baselines {
            let baseline = earlier[index];
            // For lack of space, the baseline may have kept an old version of a file that had changed. Such a file
            // seems to have been unchanged, although it is in regular use.
            let outdated = OutdatedVersions::from_gaps(
                &session.snapshot_list().gaps(state, &baseline.snapshot).await,
                baseline.snapshot.time_ms,
            );
            // The backup before the baseline shows which files change all the time, and so are not lost.
            for (index_before_baseline, folders) in group_by_backup_before(&earlier[..index], baseline, folders) {
                let pair = BackupPair {
                    before_older: index_before_baseline.map(|index| open_reader(earlier[index])),
                    older: open_reader(baseline),
                    newer: open_reader(new),
                    newer_ms: new.snapshot.made_ms(session.now_ms()),
                };
                let scope = LossScope {
                    folders: &folders,
                    coverage: &mut self.new_coverage,
                    intermediate_coverages: &mut newer_baseline_coverages,
                };
                let file_count = count_files_in_large_losses(session, &pair, &outdated, scope).await?;
                self.add_lost_files(baseline, file_count);
            }
            newer_baseline_coverages.push(Coverage::of(&baseline.snapshot, open_reader(baseline)));
        }
        Ok(())
    }

    /// Compares a folder whose disk has a new mount point with its former path in `baseline`.
    async fn compare_moved_folder(
        &mut self,
        baseline: &ListedSnapshot,
        former_path: Bytes,
        new_path: Bytes,
    ) -> Result<(), SessionError> {
        let (Ok(old_key), Ok(new_key)) = (path::dir(former_path), path::dir(new_path)) else { return Ok(()) };
        let older = BackupFolder { reader: self.session.reader(&self.state.at(&baseline.snapshot)), key: old_key };
        let newer = BackupFolder { reader: self.session.reader(&self.state.at(&self.new.snapshot)), key: new_key };
        let file_count = count_large_loss_in_moved_folder(self.session, older, newer, &mut self.new_coverage).await?;
        self.add_lost_files(baseline, file_count);
        Ok(())
    }

    /// Adds files to the loss that refers to this baseline, creating that loss if necessary.
    fn add_lost_files(&mut self, baseline: &ListedSnapshot, file_count: u64) {
        if let Some(loss) = self.losses.iter_mut().find(|loss| loss.has_baseline(baseline)) {
            loss.files += file_count;
        } else if file_count > 0 {
            self.losses.push(LargeLoss {
                found_ms: self.found_ms,
                baseline_ms: baseline.snapshot.time_ms,
                baseline_id: Some(baseline.id.clone()),
                files: file_count,
            });
        }
    }
}

/// Finds, for each folder, the backup that came before `baseline`, and groups the folders by that backup's index in
/// `earlier`. It is the last one that has the whole folder, or the same paths as `baseline`.
///
/// The index can differ between folders. If `/a` was backed up on Monday, `/b` on Tuesday, and the baseline has both,
/// then `/a` gets Monday's backup and `/b` gets Tuesday's.
fn group_by_backup_before(
    earlier: &[&ListedSnapshot],
    baseline: &ListedSnapshot,
    folders: &[Bytes],
) -> BTreeMap<Option<usize>, Vec<Bytes>> {
    let mut groups = BTreeMap::<_, Vec<Bytes>>::new();
    for folder in folders {
        let is_comparable =
            |listed: &&ListedSnapshot| has_folder(listed, folder) || listed.snapshot.paths == baseline.snapshot.paths;
        groups.entry(earlier.iter().rposition(is_comparable)).or_default().push(folder.clone());
    }
    groups
}

/// Returns the folders of a `new` backup whose disks the `last` one had at other mount points, with their former paths.
/// Each scheduled backup records which disk each of its folders is on.
async fn moved_folders(
    session: &Session,
    state: &State,
    last: &ListedSnapshot,
    new: &ListedSnapshot,
) -> Result<BTreeMap<Bytes, Bytes>, SessionError> {
    let old_disks = read_setup(session, state, last).await?.unwrap_or_default().disks;
    let new_disks = read_setup(session, state, new).await?.unwrap_or_default().disks;
    let mut former_paths = BTreeMap::new();
    for (path, disk) in &new_disks {
        let is_new_path = !old_disks.contains_key(path) && new.snapshot.paths.iter().any(|backed_up| backed_up == path);
        if is_new_path && let Some((former_path, _)) = old_disks.iter().find(|(_, old_disk)| old_disk.is_same_as(disk))
        {
            former_paths.insert(path.clone().into(), former_path.clone().into());
        }
    }
    Ok(former_paths)
}
