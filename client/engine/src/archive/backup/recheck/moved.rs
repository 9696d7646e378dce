//! Compares a renamed or moved file with the stored version under its former path.
//!
//! Otherwise a file that has been corrupted on disk would be stored as a new file, and its intact version would count
//! as deleted.

use std::time::Duration;

use super::evidence::{WriteEvidence, is_mostly_same};
use super::{ChunkComparison, RecheckResult, Rechecker, StoredChunk};
use crate::archive::backup::stat::is_unmodified;
use crate::archive::walk::WalkEntry;
use crate::session::Reader;
use crate::vault::entry::Entry;

impl Rechecker<'_> {
    /// Compares a file with `former`, an entry with the same inode, size and time. Returns `None` if the file should be
    /// treated as a new one.
    pub(in crate::archive::backup) async fn examine_moved(
        &mut self,
        reader: &Reader,
        found: &WalkEntry,
        former: &Entry,
    ) -> Option<RecheckResult> {
        if self.is_costly(found) {
            return None;
        }
        let compared = self.compare(reader, found, former, 0, Duration::MAX).await?;
        if !is_unmodified(found.read_path(), &found.metadata) {
            return None;
        }
        let finding = match &compared {
            ChunkComparison::SameUntil(end) => return (*end == former.size).then_some(RecheckResult::Same),
            ChunkComparison::BadSector(_) => RecheckResult::Damaged,
            ChunkComparison::Differs { offset, local } => {
                let Ok(stored) = StoredChunk::read(reader, former, *offset, local.len()).await else {
                    return Some(RecheckResult::Altered);
                };
                // A file on another disk can have the same metadata by chance. If even the first chunk is mostly
                // different, this is such a file.
                if *offset == 0 && !is_mostly_same(stored.chunk(), local) {
                    return None;
                }
                let trace = match self.write_trace(found, former) {
                    // A rename sets the change time as a write does, so a new one proves no write. The exception is a
                    // file that was stored right after a write, and so may not have settled yet.
                    WriteEvidence::Likely if self.was_settled(former) => WriteEvidence::Unknown,
                    trace => trace,
                };
                Self::classify_chunk(trace, found, former, &stored, local)
            }
        };
        if finding == RecheckResult::Damaged {
            self.record_damage(found, former, &compared);
        }
        Some(finding)
    }
}
