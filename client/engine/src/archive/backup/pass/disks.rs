//! Tells whether the disk at a mount point is the one that the nightly backup had there.
//!
//! Its identity decides, and the files where it has none. Another disk counts as absent until the member confirms it.
//! A disk with most of the old files is backed up, but may be a stale clone, so what it lacks stays.

use std::collections::HashSet;
use std::path::PathBuf;

use bytes::Bytes;
use potluck_proto::id::Digest;

use super::Pass;
use crate::archive::backup::parent::{ParentScan, is_fleeting, is_older, place_of, was_mounted};
use crate::archive::error::FileError;
use crate::archive::walk::{Found, Walk};
use crate::known_paths::comes_and_goes;
use crate::local::disks;
use crate::loss_rule::FEW;
use crate::os::{FileMetadata, names};
use crate::session::{Reader, SessionError};
use crate::vault::attributes::Provenance;
use crate::vault::entry::{Entry, Kind};
use crate::vault::gaps::{Gap, GapKind};
use crate::vault::path;

/// So many files with their old names and sizes show that a disk without an identity is the same.
const PROOF: u64 = 32;

/// Most paths of such a disk that are searched for files that have moved.
const SAMPLE: usize = 10_000;

/// Bytes of the hash of an identity that are stored.
const IDENTITY_LEN: usize = 16;

/// Accepting a gap of these kinds confirms the disk.
const UNCONFIRMED: [GapKind; 2] = [GapKind::Exchanged, GapKind::Cloned];

/// What a disk has of the files that the last backup had at its mount point.
#[derive(Debug, Default)]
struct FileCensus {
    stored: u64,
    with_same_name: u64,
    with_same_size: u64,
    older: u64,
}

impl FileCensus {
    /// It stops once it has found `enough` with their sizes.
    async fn take(reader: &Reader, folder: &[u8], enough: u64) -> Result<Self, SessionError> {
        let mut census = Self::default();
        let mut scan = reader.scan(Bytes::copy_from_slice(folder));
        while census.with_same_size < enough
            && let Some((key, entry)) = scan.next().await?
        {
            tokio::task::consume_budget().await;
            if entry.kind != Kind::File || is_fleeting(&key) || comes_and_goes(&key, folder) {
                continue;
            }
            census.stored += 1;
            let Ok(local) = place_of(&key).symlink_metadata() else { continue };
            census.with_same_name += 1;
            census.with_same_size += u64::from(local.len() == entry.size);
            census.older += u64::from(is_older(&local, &entry));
        }
        Ok(census)
    }

    /// `None` if the disk can take the old one's place unasked.
    fn gap(&self, has_other_identity: bool) -> Option<GapKind> {
        if !has_other_identity {
            let is_strange = self.with_same_size < PROOF && self.stored >= FEW && 4 * self.with_same_name < self.stored;
            is_strange.then_some(GapKind::Exchanged)
        } else if 2 * self.with_same_size < self.stored {
            Some(GapKind::Exchanged)
        } else {
            (self.with_same_name < self.stored || self.older > 0).then_some(GapKind::Cloned)
        }
    }
}

/// Whether a sample of a disk has so many of the stored files at any path, as after a folder was renamed.
async fn has_files_elsewhere(reader: &Reader, point: &Found, mut wanted: u64) -> Result<bool, SessionError> {
    let sample = Walk::for_copy(&point.path, &[]).take(SAMPLE).flatten().filter(|it| it.size() > 0);
    let mut sample =
        HashSet::<_>::from_iter(sample.map(|it| (it.size(), it.metadata.mtime_ns(), path::name(&it.key).to_vec())));
    let mut scan = reader.scan(point.key.clone().into());
    while wanted > 0
        && let Some((key, entry)) = scan.next().await?
    {
        wanted -= u64::from(sample.remove(&(entry.size, entry.mtime_ns, path::name(&key).to_vec())));
    }
    Ok(wanted == 0)
}

impl Pass<'_> {
    /// Fills a folder's provenance in. Returns false if another disk is mounted there, which is not to be read.
    pub(super) async fn admits_disk(
        &mut self,
        parent: &mut ParentScan<'_>,
        found: &mut Found,
        old: Option<&Entry>,
    ) -> Result<bool, SessionError> {
        let source = self.backup.source;
        if !source.filter.disks.is_lasting_at(&found.path) {
            return Ok(true);
        }
        let hashed = |identity: &String| Bytes::copy_from_slice(&Digest::of(identity.as_bytes()).0[..IDENTITY_LEN]);
        found.provenance.disk = source.filter.disks.identity_at(&found.path).as_ref().map(hashed);
        // A person's own command or script may well back up one card after another at one path.
        if self.backup.setup.is_none() || !source.awaits_disk(&found.path) {
            return Ok(true);
        }
        let last = match old {
            Some(old) => Some((parent.reader, old.clone())),
            None => self.related.newest(&found.key, false).await,
        };
        let Some((reader, entry)) = last else { return Ok(true) };
        let known = Provenance::of(&entry).disk.or_else(|| {
            // Version 0.5.0 has noted the identity only on the computer.
            let noted = disks::known_disks(self.backup.session.folder()).0;
            let is_there = |folder: &PathBuf| was_mounted(&entry) && source.roots.contains(folder);
            let (_, disk) =
                noted.iter().find(|(folder, disk)| is_there(folder) && found.path.join(&disk.inside) == **folder)?;
            disk.ids.first().map(hashed)
        });
        if known.is_some() && known == found.provenance.disk {
            return Ok(true);
        }
        let census = FileCensus::take(reader, &found.key, if known.is_some() { u64::MAX } else { PROOF }).await?;
        let is_confirmed = |kind| self.choices.judge(Gap::new(kind, &names::stored(&found.path), 0, false)).accepted;
        let Some(kind) = census.gap(known.is_some()).filter(|_| !UNCONFIRMED.into_iter().any(is_confirmed)) else {
            return Ok(true);
        };
        if known.is_none() && has_files_elsewhere(reader, found, census.stored.div_ceil(4).min(PROOF)).await? {
            return Ok(true);
        }
        // Only the parent's files are in the draft already, so after a change of the list a clone waits for one run.
        let is_read = kind == GapKind::Cloned && old.is_some();
        if is_read {
            found.provenance.disk = known;
            parent.cloned.add(&found.path);
            self.gap(kind, &found.path, 0, true);
        } else {
            parent.missing.add(&found.path);
            self.stats.lacks_root = true;
            self.lacks(kind, &found.path, None);
        }
        let reason = "another disk is mounted there, so the earlier disk's files stay: see 'potluck gaps'";
        self.leave_out(&found.path, FileError::Unsupported(reason.into()));
        Ok(is_read)
    }

    /// After a complete nightly backup, the disks that it has read are the known ones.
    pub(in crate::archive::backup) fn note_disks(&self) -> std::io::Result<()> {
        let source = self.backup.source;
        let vault = self.backup.session.folder();
        let own = potluck_sys::os::canonical(vault.of_computer())?;
        let gaps = self.stats.gaps.all().iter().filter(|it| it.kind == GapKind::Disk || UNCONFIRMED.contains(&it.kind));
        disks::change_known_disks(&vault, |known| {
            for folder in source.roots.iter().chain(&source.filter.nested) {
                let name = String::from_utf8_lossy(&names::stored(folder)).into_owned();
                if known.0.contains_key(folder) && !gaps.clone().any(|gap| gap.touches(&name)) {
                    known.note(folder, &own, false, &source.filter.disks);
                }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_an_identity_only_a_disk_that_lacks_nearly_everything_is_another() {
        let census = |stored, found| FileCensus { stored, with_same_name: found, with_same_size: found, older: 0 };
        let [exchanged, cloned] = UNCONFIRMED.map(Some);
        assert_eq!([0, 10, 29, 30].map(|found| census(30, found).gap(true)), [exchanged, exchanged, cloned, None]);
        assert_eq!([0, 10, 29, 30].map(|found| census(30, found).gap(false)), [exchanged, None, None, None]);
        assert_eq!(census(1, 0).gap(false), None, "a dump has a new name each day");
        assert_eq!(census(5000, PROOF).gap(false), None, "the first folder was deleted");
    }
}
