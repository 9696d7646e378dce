//! Compares a renamed or moved file with the stored version under its former path.
//!
//! Otherwise a file that has been corrupted on disk would be stored as a new file, and its intact version would count
//! as deleted.
//!
//! If the file differs, the question is whether a program wrote to it or the disk corrupted it. A new change time
//! (ctime) is a sign of a write, and the kind of difference can be a sign of corruption. A `Damaged` file is not
//! stored, and the snapshot keeps the stored version. An `Altered` file may be either, so both versions are kept.

use super::compare::{ChunkComparison, CompareExtent, StoredChunk, compare};
use super::evidence::{WriteEvidence, is_mostly_same};
use super::{RecheckResult, Rechecker};
use crate::archive::backup::stat::is_unmodified;
use crate::archive::walk::WalkEntry;
use crate::session::Reader;
use crate::vault::entry::Entry;

impl Rechecker<'_> {
    /// Compares a file with `former_entry`, an entry with the same inode, size and time. Returns `None` if the file
    /// should be treated as a new one.
    pub(in crate::archive::backup) async fn recheck_moved(
        &mut self,
        reader: &Reader,
        file: &WalkEntry,
        former_entry: &Entry,
    ) -> Option<RecheckResult> {
        // The comparison would download a cloud file, or hash the large holes of a sparse one.
        if self.is_costly_to_compare(file) {
            return None;
        }
        let comparison = compare(self.backup, reader, file, former_entry, CompareExtent::WholeFile).await?;
        let is_unchanged_since_walk = is_unmodified(file.read_path(), &file.metadata);
        if !is_unchanged_since_walk {
            return None;
        }
        let result = match &comparison {
            ChunkComparison::SameUntil(end) if *end == former_entry.size => return Some(RecheckResult::Same),
            // The comparison ended before the end of the file, so it proves nothing.
            ChunkComparison::SameUntil(_) => return None,
            ChunkComparison::BadSector(_) => RecheckResult::Damaged,
            ChunkComparison::Differs { offset, local } => {
                let Ok(stored) = StoredChunk::read(reader, former_entry, *offset, local.len()).await else {
                    // Without the stored bytes, the difference cannot be classified.
                    return Some(RecheckResult::Altered);
                };
                // A file on another disk can have the same metadata by chance. If even the first chunk is mostly
                // different, this is such a file.
                if *offset == 0 && !is_mostly_same(stored.chunk(), local) {
                    return None;
                }
                let evidence = self.write_evidence_after_rename(file, former_entry);
                Self::classify_chunk(evidence, file, former_entry, &stored, local)
            }
        };
        if result == RecheckResult::Damaged {
            self.record_damage(file, former_entry, &comparison);
        }
        Some(result)
    }

    /// Returns what the metadata of a renamed file reveals about writes since it was stored.
    fn write_evidence_after_rename(&self, file: &WalkEntry, former_entry: &Entry) -> WriteEvidence {
        let evidence = self.write_evidence(file, former_entry);
        // A write seems likely for one of two reasons: the change time is new, or the file was stored while a write
        // may still have been under way. The rename itself explains a new change time, so that alone proves nothing.
        let was_stored_long_after_last_write = self.was_settled(former_entry);
        if evidence == WriteEvidence::Likely && was_stored_long_after_last_write {
            WriteEvidence::Unknown
        } else {
            evidence
        }
    }
}
