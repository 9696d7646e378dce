//! Compares a moved file with the version under its former path, so that damage cannot enter under a new name.

use std::time::Duration;

use super::evidence::{WriteTrace, is_mostly_same};
use super::{Compared, Finding, Rechecks, StoredChunk};
use crate::archive::backup::stat::is_unmodified;
use crate::archive::walk::Found;
use crate::session::Reader;
use crate::vault::entry::Entry;

impl Rechecks<'_> {
    /// Compares a file with `former`, an entry with the same inode, size and time. Returns `None` if the file should be
    /// treated as a new one.
    pub(in crate::archive::backup) async fn examine_moved(
        &mut self,
        reader: &Reader,
        found: &Found,
        former: &Entry,
    ) -> Option<Finding> {
        if self.is_costly(found) {
            return None;
        }
        let compared = self.compare(reader, found, former, 0, Duration::MAX).await?;
        if !is_unmodified(found.place(), &found.metadata) {
            return None;
        }
        let finding = match &compared {
            Compared::SameUntil(end) => return (*end == former.size).then_some(Finding::Same),
            Compared::BadSector(_) => Finding::Damaged,
            Compared::Differs { offset, local } => {
                let Ok(stored) = StoredChunk::read(reader, former, *offset, local.len()).await else {
                    return Some(Finding::Altered);
                };
                // A file on another disk can have the same metadata by chance.
                if *offset == 0 && !is_mostly_same(stored.chunk(), local) {
                    return None;
                }
                let trace = match self.write_trace(found, former) {
                    // Renaming a file sets its change time, as a write does.
                    WriteTrace::Likely if self.had_rested(former) => WriteTrace::Unknown,
                    trace => trace,
                };
                Self::weigh_difference(trace, found, former, &stored, local)
            }
        };
        if finding == Finding::Damaged {
            self.note_damage(found, former, &compared);
        }
        Some(finding)
    }
}
