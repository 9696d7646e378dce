//! Finds the *large losses* in a computer's backups, and describes them for the user.
//!
//! A large loss means that many files were deleted or rewritten between two backups. This file chooses the pairs of
//! backups and sums up the results; `comparison` compares one pair. Nothing here changes the vault.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use potluck_proto::id::DeviceId;
use potluck_proto::time_units::DAY_MS;

use super::DELETED_FILE_RETENTION_MS;
use super::baselines::{baselines_before_exclusions, baselines_by_paths, has_folder, reopened_folders};
use super::comparison::{BackupPair, LossScope, OutdatedVersions, large_loss, large_loss_in_move};
use super::coverage::Coverage;
use super::facts::{lineage_of, read_setup, signer_of};
use super::notes::{ComputerNotes, LargeLoss};
use crate::human;
use crate::session::{ListedSnapshot, Session, SessionError, State, is_loss};
use crate::vault::path;

/// The maximum number of backups that [`recent_losses`] compares.
const MAX_COMPARED_BACKUPS: usize = 30;

/// Formats the total number of lost files as the start of a sentence, for example "3 files were".
pub(crate) fn files_were<'a>(losses: impl IntoIterator<Item = &'a LargeLoss>) -> String {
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
        let recent = losses.iter().filter(|it| now_ms.abs_diff(it.found_ms) < days * DAY_MS);
        let found_ms = recent.clone().map(|it| it.found_ms).max()?;
        // One run may have compared several backups.
        let (last, earlier): (Vec<_>, Vec<_>) = recent.partition(|it| it.found_ms == found_ms);
        let first = *last.iter().min_by_key(|it| it.before_ms)?;
        let text = format!("{} deleted or rewritten since {}", files_were(last), human::date(first.before_ms));
        let mut advice =
            String::from("If that was not meant, put them back from that day's backup. It stays for at least 90 days.");
        if let Some(id) = first.before.as_deref().map(human::short) {
            advice += &format!(" 'potluck restore {id} --target FOLDER' gets them.");
        }
        // After an earlier loss, that backup may itself contain files that ransomware has encrypted.
        if let Some(oldest) = earlier.iter().copied().min_by_key(|it| it.before_ms) {
            let id = oldest.before.as_deref().map(|id| format!(" ({})", human::short(id))).unwrap_or_default();
            let files = files_were(earlier);
            let date = human::date(oldest.before_ms);
            advice +=
                &format!(" Earlier, {files} deleted or rewritten too. The last backup before that is of {date}{id}.");
        }
        Some(LossDescription { found_ms, text, advice })
    }

    /// Returns whether one of the `known` losses refers to the same earlier backup.
    pub(crate) fn is_among(&self, known: &[Self]) -> bool {
        known.iter().any(|known| known.before_ms == self.before_ms)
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
    let mut losses = ComputerNotes::readable(session, state).await?.losses(devices);
    losses.retain_mut(|loss| {
        loss.before = backups.iter().rfind(|listed| loss.follows(listed)).map(|listed| listed.id.clone());
        loss.before.is_some() && loss.is_protected(last_ms)
    });

    for at in backups.len().saturating_sub(MAX_COMPARED_BACKUPS)..backups.len() {
        let made_ms = backups[at].snapshot.made_ms(now_ms);
        if last_ms.saturating_sub(made_ms) >= DELETED_FILE_RETENTION_MS {
            continue;
        }
        let mut found = match Box::pin(losses_of(session, state, &backups[..at], backups[at], made_ms)).await {
            Err(error) if is_loss(&error) => {
                tracing::warn!(%error, "a backup cannot be compared with the one before");
                continue;
            }
            found => found?,
        };
        found.retain(|loss| !loss.is_among(&losses));
        losses.append(&mut found);
    }
    losses.sort_by_key(|loss| loss.before_ms);
    Ok(losses)
}

/// Returns the complete backups that these devices have signed, except those that are dated in the future.
pub(crate) fn complete_backups<'a>(
    snapshots: &'a [ListedSnapshot],
    devices: &BTreeSet<DeviceId>,
    now_ms: u64,
) -> Vec<&'a ListedSnapshot> {
    let signed = snapshots.iter().filter(|it| signer_of(it).is_some_and(|signer| devices.contains(&signer)));
    let complete =
        signed.filter(|it| it.snapshot.complete && !it.snapshot.is_of_live_files() && !it.snapshot.is_ahead(now_ms));
    fullest_versions(&Vec::from_iter(complete))
}

/// Keeps only the last version of each backup in a `sorted` list. A backup has several versions after an `--erase` was
/// undone, and the partly erased one must not look like a loss. All of a guest's backups are kept, because a thief can
/// give a backup any time.
pub(crate) fn fullest_versions<'a>(sorted: &[&'a ListedSnapshot]) -> Vec<&'a ListedSnapshot> {
    let versions = sorted.chunk_by(|one, other| one.by.or(other.by).is_none() && lineage_of(one) == lineage_of(other));
    versions.filter_map(|versions| versions.last().copied()).collect()
}

/// Returns the large losses of a `new` backup, dated `found_ms`. Each file is compared with its *baseline*: the last
/// `earlier` backup that included its path and did not exclude it.
pub(crate) async fn losses_of(
    session: &Session,
    state: &State,
    earlier: &[&ListedSnapshot],
    new: &ListedSnapshot,
    found_ms: u64,
) -> Result<Vec<LargeLoss>, SessionError> {
    let moves = match earlier.last() {
        Some(last) if last.snapshot.paths != new.snapshot.paths => {
            Box::pin(moved_folders(session, state, last, new)).await?
        }
        Some(_) => BTreeMap::new(),
        None => return Ok(Vec::new()),
    };

    // Group the folders that have the same baselines.
    let mut groups = BTreeMap::<_, Vec<Bytes>>::new();
    for folder in new.snapshot.paths.iter().filter(|path| path.starts_with(b"/") && !moves.contains_key(*path)) {
        groups.entry(baselines_by_paths(earlier, folder)).or_default().push(folder.clone());
    }
    let state = state.with_catalog();
    let reader = |listed: &ListedSnapshot| session.reader(&state.at(&listed.snapshot));
    let mut coverage = Coverage::of(&new.snapshot, reader(new));
    let mut losses = Vec::<LargeLoss>::new();
    // Adds lost files to the loss that refers to this older backup, so that there is one loss for each.
    let mut add = |older: &ListedSnapshot, files| match losses.iter_mut().find(|known| known.follows(older)) {
        Some(known) => known.files += files,
        _ if files == 0 => {}
        _ => losses.push(LargeLoss {
            found_ms,
            before_ms: older.snapshot.time_ms,
            before: Some(older.id.clone()),
            files,
        }),
    };

    for (mut baselines, folders) in groups {
        let Some(&last) = baselines.first() else { continue };
        let reopened = reopened_folders(&reader(earlier[last]), &reader(new), &folders).await?;
        baselines.extend(baselines_before_exclusions(&earlier[..last], reader, &reopened, &mut coverage).await?);
        baselines.sort_by_key(|index| std::cmp::Reverse(*index));
        baselines.dedup();
        let mut between = Vec::new();
        for index in baselines {
            let older = earlier[index];
            let stand_ins = OutdatedVersions::of(
                &session.snapshot_list().gaps(&state, &older.snapshot).await,
                older.snapshot.time_ms,
            );
            for (previous, folders) in by_previous_backup(&earlier[..index], older, &folders) {
                let pair = BackupPair {
                    previous: previous.map(|index| reader(earlier[index])),
                    older: reader(older),
                    newer: reader(new),
                    newer_ms: new.snapshot.made_ms(session.now_ms()),
                };
                let scope = LossScope { folders: &folders, coverage: &mut coverage, between: &mut between };
                add(older, large_loss(session, &pair, &stand_ins, scope).await?);
            }
            between.push(Coverage::of(&older.snapshot, reader(older)));
        }
    }

    // A folder whose disk has a new mount point is compared with its former path.
    for (folder, former) in moves {
        let (Some(older), Ok(old_key), Ok(new_key)) = (earlier.last(), path::dir(former), path::dir(folder)) else {
            continue;
        };
        let files =
            large_loss_in_move(session, (&reader(older), old_key), (&reader(new), new_key), &mut coverage).await?;
        add(older, files);
    }
    losses.sort_by_key(|loss| loss.before_ms);
    Ok(losses)
}

/// Groups folders by the index of their backup before `older`: the last `earlier` one that has the whole folder, or the
/// same paths as `older`.
fn by_previous_backup(
    earlier: &[&ListedSnapshot],
    older: &ListedSnapshot,
    folders: &[Bytes],
) -> BTreeMap<Option<usize>, Vec<Bytes>> {
    let mut groups = BTreeMap::<_, Vec<Bytes>>::new();
    for folder in folders {
        let has_as_much = |it: &&ListedSnapshot| has_folder(it, folder) || it.snapshot.paths == older.snapshot.paths;
        groups.entry(earlier.iter().rposition(has_as_much)).or_default().push(folder.clone());
    }
    groups
}

/// Returns the folders of a `new` backup whose disks the `last` one had at other mount points, with their former paths.
async fn moved_folders(
    session: &Session,
    state: &State,
    last: &ListedSnapshot,
    new: &ListedSnapshot,
) -> Result<BTreeMap<Bytes, Bytes>, SessionError> {
    let before = read_setup(session, state, last).await?.unwrap_or_default().disks;
    let now = read_setup(session, state, new).await?.unwrap_or_default().disks;
    let arrived =
        now.iter().filter(|(path, _)| !before.contains_key(*path) && new.snapshot.paths.iter().any(|it| it == *path));
    let with_former = arrived.filter_map(|(path, disk)| {
        let (former, _) = before.iter().find(|(_, other)| other.is_same_as(disk))?;
        Some((path.clone().into(), former.clone().into()))
    });
    Ok(with_former.collect())
}
