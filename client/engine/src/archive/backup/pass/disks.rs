//! Checks that the disk at a mount point is the same one that the last scheduled backup found there.
//!
//! The disk's identity (such as its UUID) decides. If none was recorded, the disk's files are compared with the
//! backup's. A different disk causes one of two kinds of gap (a record of what the snapshot lacks), until the user
//! confirms the disk by accepting the gap:
//!
//! - `DiskReplaced`: it lacks most of the old files. It is not read, and the snapshot keeps the old disk's files.
//! - `Cloned`: it has most of them, so it may be an outdated clone. It is read, and the files that it lacks are kept.
//!
//! The *parent* is the last snapshot of the same paths. A mount point's entry stores the identity in
//! `Provenance::disk`.

use std::collections::HashSet;

use bytes::Bytes;
use potluck_proto::id::Digest;

use super::BackupPass;
use super::gaps::{GapRecorder, StandIn};
use crate::archive::backup::Backup;
use crate::archive::backup::parent_scan::{ParentScan, is_older, is_transient, local_path_of, was_mount_point};
use crate::archive::error::FileError;
use crate::archive::walk::{Walk, WalkEntry};
use crate::known_paths::is_expendable;
use crate::local::disks;
use crate::loss_rule::MIN_LOST_FILES;
use crate::os::{FileMetadata, names};
use crate::session::{Reader, SessionError};
use crate::vault::attributes::Provenance;
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::gaps::{Gap, GapKind};
use crate::vault::path;

/// This many files with their old names and sizes prove that a disk without an identity is the same.
const MATCHES_FOR_PROOF: u64 = 32;

/// A disk without a recorded identity is a different one if it has less than a quarter of the stored files.
const MIN_MATCH_DIVISOR: u64 = 4;

/// What the backup does with the disk at a mount point.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DiskAction {
    Read,
    Skip,
}

/// The maximum number of paths on a disk that are searched for moved files.
const MAX_SAMPLED_PATHS: usize = 10_000;

/// The number of bytes of an identity's hash that are stored.
const IDENTITY_LEN: usize = 16;

/// Accepting a gap of these kinds confirms the disk.
const UNCONFIRMED_DISK_GAPS: [GapKind; 2] = [GapKind::DiskReplaced, GapKind::Cloned];

/// Counts how many of the files that the last backup had below a mount point are on the current disk.
#[derive(Debug, Default)]
struct FileCensus {
    /// The files in the backup.
    stored: u64,
    /// Those of them that exist on the disk.
    with_same_name: u64,
    /// Those that also have their old size.
    with_same_size: u64,
    /// The files that are older on the disk than in the backup.
    older: u64,
}

impl FileCensus {
    /// Counts the files below `folder`, and stops once `max_matches` of them have matched in size.
    async fn count(reader: &Reader, folder: &[u8], max_matches: u64) -> Result<Self, SessionError> {
        let mut census = Self::default();
        let mut scan = reader.scan(Bytes::copy_from_slice(folder));
        while census.with_same_size < max_matches
            && let Some((key, entry)) = scan.next().await?
        {
            tokio::task::consume_budget().await;
            // Locks, journals, caches and the like come and go, so they say nothing about the disk.
            if entry.kind != EntryKind::File || is_transient(&key) || is_expendable(&key, folder) {
                continue;
            }
            census.stored += 1;
            let Ok(local) = local_path_of(&key).symlink_metadata() else { continue };
            census.with_same_name += 1;
            census.with_same_size += u64::from(local.len() == entry.size);
            census.older += u64::from(is_older(&local, &entry));
        }
        Ok(census)
    }

    /// Returns the gap for a disk that lacks the recorded identity, or `None` if it is a complete and current clone.
    /// The disk is known to be another one, so its files only decide whether it is a clone.
    fn gap_for_other_identity(&self) -> Option<GapKind> {
        let has_half_of_files = 2 * self.with_same_size >= self.stored;
        if !has_half_of_files {
            return Some(GapKind::DiskReplaced);
        }
        let is_outdated = self.with_same_name < self.stored || self.older > 0;
        is_outdated.then_some(GapKind::Cloned)
    }

    /// Returns the gap for a disk if no identity was recorded, or `None` if its files suggest that it is the same one.
    ///
    /// The files are the only evidence here, so the disk counts as replaced only if over three quarters of them are
    /// missing. A disk with very few stored files never does: it may hold a dump that has a new name each day.
    fn gap_without_identity(&self) -> Option<GapKind> {
        let is_proven_same = self.with_same_size >= MATCHES_FOR_PROOF;
        let lacks_most_files = self.stored >= MIN_LOST_FILES && MIN_MATCH_DIVISOR * self.with_same_name < self.stored;
        (!is_proven_same && lacks_most_files).then_some(GapKind::DiskReplaced)
    }
}

/// Returns whether a sample of the disk has `needed_matches` of the stored files under any path, as after renaming a
/// folder. Files match by their size, modification time and name.
async fn has_files_elsewhere(
    reader: &Reader,
    mount_point: &WalkEntry,
    mut needed_matches: u64,
) -> Result<bool, SessionError> {
    let mut sample = HashSet::new();
    let unfiltered_walk = Walk::for_put(&mount_point.path, &[]);
    for file in unfiltered_walk.take(MAX_SAMPLED_PATHS).flatten() {
        if file.size() > 0 {
            sample.insert((file.size(), file.metadata.mtime_ns(), path::name(&file.key).to_vec()));
        }
    }
    let mut scan = reader.scan(mount_point.key.clone().into());
    while needed_matches > 0
        && let Some((key, entry)) = scan.next().await?
    {
        if sample.remove(&(entry.size, entry.mtime_ns, path::name(&key).to_vec())) {
            needed_matches -= 1;
        }
    }
    Ok(needed_matches == 0)
}

/// Returns the form in which a snapshot stores a disk's identity.
fn hash_identity(identity: &str) -> Bytes {
    Bytes::copy_from_slice(&Digest::of(identity.as_bytes()).0[..IDENTITY_LEN])
}

/// Returns the identity of the disk that was at `mount_point` when its `stored_entry` was backed up.
fn recorded_identity(backup: &Backup<'_>, mount_point: &WalkEntry, stored_entry: &Entry) -> Option<Bytes> {
    if let Some(identity) = Provenance::of(stored_entry).disk {
        return Some(identity);
    }
    // Version 0.5.0 recorded the identity only on the computer, for each backed-up folder.
    let disks_by_folder = disks::known_disks(backup.session.folder()).0;
    for (folder, disk) in &disks_by_folder {
        let is_on_this_mount = mount_point.path.join(&disk.path_on_disk) == *folder;
        if was_mount_point(stored_entry) && backup.source.roots.contains(folder) && is_on_this_mount {
            return disk.ids.first().map(|identity| hash_identity(identity));
        }
    }
    None
}

/// Checks the disk at a folder, if one is mounted there, and records its identity for the folder's new entry.
/// `old_entry` is the folder's entry in the `parent`.
pub(super) async fn check_disk_identity(
    pass: &mut BackupPass<'_>,
    parent: &mut ParentScan<'_>,
    folder: &mut WalkEntry,
    old_entry: Option<&Entry>,
) -> Result<DiskAction, SessionError> {
    let source = pass.backup.source;
    // Only the mount point of a real disk or a network share is checked, not that of a file system in memory.
    if !source.filter.disks.is_persistent_at(&folder.path) {
        return Ok(DiskAction::Read);
    }
    folder.provenance.disk = source.filter.disks.identity_at(&folder.path).map(|identity| hash_identity(&identity));
    // Only scheduled backups check. A user or a script may well back up one memory card after another at one path.
    // Nor is there anything to compare if the user has declared the old disk gone for good.
    if !pass.backup.is_scheduled() || !source.disk_may_return(&folder.path) {
        return Ok(DiskAction::Read);
    }

    // If the parent lacks the folder, a snapshot of other paths may have it.
    let last_version = match old_entry {
        Some(entry) => Some((parent.reader, entry.clone())),
        None => pass.related.newest_version(&folder.key).await,
    };
    let Some((reader, stored_entry)) = last_version else { return Ok(DiskAction::Read) };
    let old_identity = recorded_identity(pass.backup, folder, &stored_entry);
    let gap_kind = match &old_identity {
        Some(identity) => judge_by_identity(&pass.recorder, reader, folder, identity).await?,
        None => judge_by_files(&pass.recorder, reader, folder).await?,
    };
    let Some(gap_kind) = gap_kind else { return Ok(DiskAction::Read) };

    // A clone is read only if the parent has this folder, because the files that the clone lacks are kept from the
    // parent. Otherwise this backup skips the clone, and copies the old disk's entries from the other snapshot. The
    // next backup then finds them in its parent, and reads the clone.
    let is_in_parent = old_entry.is_some();
    let action = if gap_kind == GapKind::Cloned && is_in_parent {
        // Keep the old identity, so that the next backup detects the clone again.
        folder.provenance.disk = old_identity;
        record_clone(pass, parent, folder);
        DiskAction::Read
    } else {
        record_skipped_disk(pass, parent, folder, gap_kind);
        DiskAction::Skip
    };
    let reason = "another disk is mounted there, so the earlier disk's files stay: see 'potluck gaps'";
    pass.recorder.report_left_out(&folder.path, FileError::Unsupported(reason.into()));
    Ok(action)
}

/// Records the gap for a clone that is read, and keeps the stored files that the clone lacks.
fn record_clone(pass: &mut BackupPass<'_>, parent: &mut ParentScan<'_>, mount_point: &WalkEntry) {
    parent.possible_clones.add(&mount_point.path);
    let missing_bytes = 0;
    pass.recorder.record_gap(GapKind::Cloned, &mount_point.path, missing_bytes, StandIn::Kept);
}

/// Keeps all stored files of a disk that is not read. The gap is only queued, because its size is that of those
/// files, which are looked up later.
fn record_skipped_disk(
    pass: &mut BackupPass<'_>,
    parent: &mut ParentScan<'_>,
    mount_point: &WalkEntry,
    gap_kind: GapKind,
) {
    parent.absent_paths.add(&mount_point.path);
    pass.recorder.stats.lacks_named_path_or_disk = true;
    let file_size = None;
    pass.recorder.queue_gap(gap_kind, &mount_point.path, file_size);
}

/// Returns whether the user has confirmed the disk that is now at `mount_point`.
fn is_confirmed(recorder: &GapRecorder<'_>, mount_point: &WalkEntry) -> bool {
    UNCONFIRMED_DISK_GAPS.into_iter().any(|kind| recorder.is_accepted(kind, &mount_point.path))
}

/// Returns the gap that the disk at `mount_point` causes, if any. The snapshot that `reader` reads has recorded
/// `old_identity` there.
async fn judge_by_identity(
    recorder: &GapRecorder<'_>,
    reader: &Reader,
    mount_point: &WalkEntry,
    old_identity: &Bytes,
) -> Result<Option<GapKind>, SessionError> {
    if mount_point.provenance.disk.as_ref() == Some(old_identity) {
        return Ok(None);
    }
    let all_files = u64::MAX;
    let census = FileCensus::count(reader, &mount_point.key, all_files).await?;
    if is_confirmed(recorder, mount_point) { Ok(None) } else { Ok(census.gap_for_other_identity()) }
}

/// Returns the gap that the disk at `mount_point` causes, if any. The snapshot that `reader` reads has recorded no
/// identity there.
async fn judge_by_files(
    recorder: &GapRecorder<'_>,
    reader: &Reader,
    mount_point: &WalkEntry,
) -> Result<Option<GapKind>, SessionError> {
    let census = FileCensus::count(reader, &mount_point.key, MATCHES_FOR_PROOF).await?;
    let Some(gap_kind) = census.gap_without_identity() else { return Ok(None) };
    let needed_matches = census.stored.div_ceil(MIN_MATCH_DIVISOR).min(MATCHES_FOR_PROOF);
    if is_confirmed(recorder, mount_point) || has_files_elsewhere(reader, mount_point, needed_matches).await? {
        return Ok(None);
    }
    Ok(Some(gap_kind))
}

impl BackupPass<'_> {
    /// Updates this computer's record of which disk holds each backed-up folder, after a complete scheduled backup. A
    /// folder whose disk is absent or unconfirmed keeps its old record.
    pub(in crate::archive::backup) fn record_known_disks(&self) -> std::io::Result<()> {
        let source = self.backup.source;
        let vault = self.backup.session.folder();
        let potluck_dir = potluck_sys::os::canonical(vault.shared_dir())?;
        let is_disk_gap = |gap: &Gap| gap.kind == GapKind::DiskMissing || UNCONFIRMED_DISK_GAPS.contains(&gap.kind);
        let gaps = self.recorder.stats.gaps.all();
        disks::change_known_disks(vault, |known_disks| {
            for folder in source.roots.iter().chain(&source.filter.nested_named_paths) {
                let stored_path = String::from_utf8_lossy(&names::stored(folder)).into_owned();
                let has_disk_gap = gaps.iter().any(|gap| is_disk_gap(gap) && gap.touches(&stored_path));
                if known_disks.0.contains_key(folder) && !has_disk_gap {
                    // A backup does not claim that several disks are used in rotation for this folder.
                    let disks_take_turns = false;
                    known_disks.record(folder, &potluck_dir, disks_take_turns, &source.filter.disks);
                }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_without_an_identity_is_different_only_if_it_lacks_nearly_all_files() {
        let census = |stored, found| FileCensus { stored, with_same_name: found, with_same_size: found, older: 0 };
        let [exchanged, cloned] = UNCONFIRMED_DISK_GAPS.map(Some);
        assert_eq!(
            [0, 10, 29, 30].map(|found| census(30, found).gap_for_other_identity()),
            [exchanged, exchanged, cloned, None]
        );
        assert_eq!(
            [0, 10, 29, 30].map(|found| census(30, found).gap_without_identity()),
            [exchanged, None, None, None]
        );
        assert_eq!(census(1, 0).gap_without_identity(), None, "a dump has a new name each day");
        assert_eq!(census(5000, MATCHES_FOR_PROOF).gap_without_identity(), None, "the first folder was deleted");
    }
}
