//! Compares a renamed or moved file with the stored version under its former path.
//!
//! Otherwise a file that has been corrupted on disk would be stored as a new file, and its intact version would count
//! as deleted.
//!
//! A file that differs is `Damaged` if the evidence is against a write, and the snapshot then keeps the stored version.
//! It is `Altered` if the evidence is unclear, and then both versions are kept.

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
        if self.is_costly_to_compare(file) {
            return None;
        }
        let comparison = compare(self.backup, reader, file, former_entry, CompareExtent::WholeFile).await?;
        if !is_unmodified(file.read_path(), &file.metadata) {
            return None;
        }
        let result = match &comparison {
            ChunkComparison::SameUntil(end) => return (*end == former_entry.size).then_some(RecheckResult::Same),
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
                let evidence = match self.write_evidence(file, former_entry) {
                    // A rename sets the change time as a write does, so a new one proves no write. The exception is a
                    // file that was not *settled*: it was stored so soon after a write that more of that write may have
                    // followed.
                    WriteEvidence::Likely if self.was_settled(former_entry) => WriteEvidence::Unknown,
                    evidence => evidence,
                };
                Self::classify_chunk(evidence, file, former_entry, &stored, local)
            }
        };
        if result == RecheckResult::Damaged {
            self.record_damage(file, former_entry, &comparison);
        }
        Some(result)
    }
}
