//! Checks that the disk at a mount point is the same one that the last scheduled backup found there.
//!
//! The disk's identity (such as its UUID) decides. If none was recorded, the disk's files are compared with the
//! backup's. A different disk causes one of two gaps, until the user confirms it by accepting the gap:
//!
//! - `Exchanged`: it lacks most of the old files. It is not read, and the snapshot keeps the old disk's files.
//! - `Cloned`: it has most of them, so it may be an outdated clone. It is read, and the files that it lacks are kept.

use std::collections::HashSet;
use std::path::PathBuf;

use bytes::Bytes;
use potluck_proto::id::Digest;

use super::BackupPass;
use crate::archive::backup::parent::{ParentScan, is_older, is_transient, local_path_of, was_mount_point};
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

/// The maximum number of paths on such a disk that are searched for moved files.
const MAX_SAMPLED_PATHS: usize = 10_000;

/// The number of bytes of an identity's hash that are stored.
const IDENTITY_LEN: usize = 16;

/// Accepting a gap of these kinds confirms the disk.
const UNCONFIRMED_DISK_GAPS: [GapKind; 2] = [GapKind::Exchanged, GapKind::Cloned];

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
    /// Counts the files below `folder`, and stops once `enough` of them have matched in size.
    async fn take(reader: &Reader, folder: &[u8], enough: u64) -> Result<Self, SessionError> {
        let mut census = Self::default();
        let mut scan = reader.scan(Bytes::copy_from_slice(folder));
        while census.with_same_size < enough
            && let Some((key, entry)) = scan.next().await?
        {
            tokio::task::consume_budget().await;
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

    /// Returns the gap that the disk causes, or `None` if it can be accepted without asking the user.
    /// `has_other_identity` means that the backup has recorded an identity, and this disk does not have it.
    fn gap(&self, has_other_identity: bool) -> Option<GapKind> {
        if !has_other_identity {
            let is_different = self.with_same_size < MATCHES_FOR_PROOF
                && self.stored >= MIN_LOST_FILES
                && 4 * self.with_same_name < self.stored;
            is_different.then_some(GapKind::Exchanged)
        } else if 2 * self.with_same_size < self.stored {
            Some(GapKind::Exchanged)
        } else {
            (self.with_same_name < self.stored || self.older > 0).then_some(GapKind::Cloned)
        }
    }
}

/// Returns whether a sample of the disk has `wanted` of the stored files under any path, as after renaming a folder.
async fn has_files_elsewhere(reader: &Reader, mount_point: &WalkEntry, mut wanted: u64) -> Result<bool, SessionError> {
    let sample = Walk::for_copy(&mount_point.path, &[]).take(MAX_SAMPLED_PATHS).flatten().filter(|it| it.size() > 0);
    let mut sample =
        HashSet::<_>::from_iter(sample.map(|it| (it.size(), it.metadata.mtime_ns(), path::name(&it.key).to_vec())));
    let mut scan = reader.scan(mount_point.key.clone().into());
    while wanted > 0
        && let Some((key, entry)) = scan.next().await?
    {
        wanted -= u64::from(sample.remove(&(entry.size, entry.mtime_ns, path::name(&key).to_vec())));
    }
    Ok(wanted == 0)
}

impl BackupPass<'_> {
    /// Records the identity of the disk at the folder `found` in its provenance, which the new entry stores. `old` is
    /// the folder's entry in the `parent`, the last snapshot of the same paths. Returns false if a different disk is
    /// mounted there, which must not be read.
    pub(super) async fn check_disk_identity(
        &mut self,
        parent: &mut ParentScan<'_>,
        found: &mut WalkEntry,
        old: Option<&Entry>,
    ) -> Result<bool, SessionError> {
        let source = self.backup.source;
        if !source.filter.disks.is_persistent_at(&found.path) {
            return Ok(true);
        }
        let hashed = |identity: &String| Bytes::copy_from_slice(&Digest::of(identity.as_bytes()).0[..IDENTITY_LEN]);
        found.provenance.disk = source.filter.disks.identity_at(&found.path).as_ref().map(hashed);
        // Only scheduled backups check. A user or a script may well back up one memory card after another at one path.
        if self.backup.setup.is_none() || !source.expects_disk(&found.path) {
            return Ok(true);
        }

        let last = match old {
            Some(old) => Some((parent.reader, old.clone())),
            None => self.related.newest(&found.key, false).await,
        };
        let Some((reader, entry)) = last else { return Ok(true) };
        let known = Provenance::of(&entry).disk.or_else(|| {
            // Version 0.5.0 recorded the identity only on the computer, and not in the snapshot.
            let recorded = disks::known_disks(self.backup.session.folder()).0;
            let is_there = |folder: &PathBuf| was_mount_point(&entry) && source.roots.contains(folder);
            let (_, disk) =
                recorded.iter().find(|(folder, disk)| is_there(folder) && found.path.join(&disk.inside) == **folder)?;
            disk.ids.first().map(hashed)
        });
        if known.is_some() && known == found.provenance.disk {
            return Ok(true);
        }

        let census =
            FileCensus::take(reader, &found.key, if known.is_some() { u64::MAX } else { MATCHES_FOR_PROOF }).await?;
        let is_confirmed =
            |kind| self.recorder.choices.apply_to_gap(Gap::new(kind, &names::stored(&found.path), 0, false)).accepted;
        let Some(kind) = census.gap(known.is_some()).filter(|_| !UNCONFIRMED_DISK_GAPS.into_iter().any(is_confirmed))
        else {
            return Ok(true);
        };
        if known.is_none()
            && has_files_elsewhere(reader, found, census.stored.div_ceil(4).min(MATCHES_FOR_PROOF)).await?
        {
            return Ok(true);
        }

        // A clone is read only if the parent has this folder, because only the parent's files can be kept beside it.
        // Otherwise this backup takes over the old disk's files, and the next one reads the clone.
        let is_read = kind == GapKind::Cloned && old.is_some();
        if is_read {
            // Keep the old identity, so that the next backup detects the clone again.
            found.provenance.disk = known;
            parent.cloned.add(&found.path);
            self.recorder.record_gap(kind, &found.path, 0, true);
        } else {
            parent.missing.add(&found.path);
            self.recorder.stats.lacks_root = true;
            self.recorder.record_unread(kind, &found.path, None);
        }
        let reason = "another disk is mounted there, so the earlier disk's files stay: see 'potluck gaps'";
        self.recorder.leave_out(&found.path, FileError::Unsupported(reason.into()));
        Ok(is_read)
    }

    /// Records the disks that a complete scheduled backup has read as this computer's known disks.
    pub(in crate::archive::backup) fn record_known_disks(&self) -> std::io::Result<()> {
        let source = self.backup.source;
        let vault = self.backup.session.folder();
        let own = potluck_sys::os::canonical(vault.shared_dir())?;
        let gaps = self
            .recorder
            .stats
            .gaps
            .all()
            .iter()
            .filter(|it| it.kind == GapKind::Disk || UNCONFIRMED_DISK_GAPS.contains(&it.kind));
        disks::change_known_disks(vault, |known| {
            for folder in source.roots.iter().chain(&source.filter.nested) {
                let name = String::from_utf8_lossy(&names::stored(folder)).into_owned();
                if known.0.contains_key(folder) && !gaps.clone().any(|gap| gap.touches(&name)) {
                    known.record(folder, &own, false, &source.filter.disks);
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
        assert_eq!([0, 10, 29, 30].map(|found| census(30, found).gap(true)), [exchanged, exchanged, cloned, None]);
        assert_eq!([0, 10, 29, 30].map(|found| census(30, found).gap(false)), [exchanged, None, None, None]);
        assert_eq!(census(1, 0).gap(false), None, "a dump has a new name each day");
        assert_eq!(census(5000, MATCHES_FOR_PROOF).gap(false), None, "the first folder was deleted");
    }
}
