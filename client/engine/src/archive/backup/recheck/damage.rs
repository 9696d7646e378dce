//! Tracks a local file that is known to be *damaged*, even after its mode, its time or its path has changed. Such a
//! file differs from its *intact* stored version although no program wrote to it, or has a bad sector.
//!
//! Without this, any change of metadata would let the damaged content replace the intact version in new snapshots.
//! Files are identified by their *keys*, which are their paths in the snapshot.

use std::time::Duration;

use potluck_proto::id::Digest;
use serde::{Deserialize, Serialize};

use super::{ChunkComparison, MAX_SUSPECTS, RecheckResult, Rechecker};
use crate::archive::walk::WalkEntry;
use crate::os::FileMetadata;
use crate::session::Reader;
use crate::vault::entry::Entry;

/// Where a local file differs from its intact stored version. The size and the time are those of that version.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct KnownDamage {
    size: u64,
    mtime_ns: i64,
    offset: u64,
    /// The hash of the damaged chunk at `offset`, or `None` if that chunk cannot be read.
    hash: Option<String>,
}

impl KnownDamage {
    fn of(intact: &Entry, compared: &ChunkComparison) -> Option<Self> {
        let (offset, hash) = match compared {
            ChunkComparison::SameUntil(_) => return None,
            ChunkComparison::BadSector(offset) => (*offset, None),
            ChunkComparison::Differs { offset, local } => (*offset, Some(Digest::of(local).to_string())),
        };
        Some(Self { size: intact.size, mtime_ns: intact.mtime_ns, offset, hash })
    }
}

impl Rechecker<'_> {
    /// Remembers the damage that a comparison has found.
    pub(super) fn record_damage(&mut self, found: &WalkEntry, intact: &Entry, compared: &ChunkComparison) {
        if self.record.damaged.len() < MAX_SUSPECTS
            && let Some(damage) = KnownDamage::of(intact, compared)
        {
            self.record.damaged.insert(String::from_utf8_lossy(&found.key).into(), damage);
        }
    }

    /// Returns the offset at which the file with the key `name` is known to differ from this version. It is 0 if the
    /// local record is gone, and only a gap of the previous snapshot shows the damage.
    pub(super) fn damaged_offset(&self, name: &str, intact: &Entry) -> Option<u64> {
        let recorded =
            self.record.damaged.get(name).filter(|it| it.size == intact.size && it.mtime_ns == intact.mtime_ns);
        recorded.map(|damage| damage.offset).or(self.damaged_in_parent.contains(name).then_some(0))
    }

    /// Compares a file that is known to be damaged at `offset`. Only a return to the intact content clears the damage.
    /// An edited file is `Altered`: it is stored, but the intact version is kept too, because the edit may still
    /// contain the damage.
    pub(super) async fn examine_damaged(
        &mut self,
        reader: &Reader,
        found: &WalkEntry,
        intact: &Entry,
        offset: u64,
    ) -> RecheckResult {
        if intact.size != found.size() {
            return RecheckResult::Altered;
        }
        // Compare only the damaged chunk first, and the whole file only if that chunk is intact again.
        let mut compared = self.compare(reader, found, intact, offset, Duration::ZERO).await;
        if matches!(compared, Some(ChunkComparison::SameUntil(_))) {
            compared = self.compare(reader, found, intact, 0, Duration::MAX).await;
        }
        if matches!(compared, Some(ChunkComparison::SameUntil(end)) if end == intact.size) {
            self.record.damaged.remove(&*String::from_utf8_lossy(&found.key));
            return RecheckResult::Same;
        }
        if let Some(compared) = &compared {
            self.record_damage(found, intact, compared);
        }
        if intact.mtime_ns == found.metadata.mtime_ns() { RecheckResult::Damaged } else { RecheckResult::Altered }
    }

    /// Returns the keys of the damaged files that have this file's size and time. It may be one of them after a move.
    pub(in crate::archive::backup) fn former_keys(&self, found: &WalkEntry) -> Vec<String> {
        let is_alike = |it: &KnownDamage| it.size == found.size() && it.mtime_ns == found.metadata.mtime_ns();
        self.saved.damaged.iter().filter(|(_, damage)| is_alike(damage)).map(|(key, _)| key.clone()).collect()
    }

    /// Returns whether a new file has exactly the damage that is known under the `former` key. If so, the damage is
    /// recorded under the new key too.
    pub(in crate::archive::backup) async fn has_moved(
        &mut self,
        former: &str,
        reader: &Reader,
        intact: &Entry,
        found: &WalkEntry,
    ) -> bool {
        let Some(known) = self.saved.damaged.get(former) else { return false };
        let Some(compared) = self.compare(reader, found, intact, known.offset, Duration::ZERO).await else {
            return false;
        };
        let has_moved = KnownDamage::of(intact, &compared).as_ref() == Some(known);
        if has_moved {
            self.record_damage(found, intact, &compared);
        }
        has_moved
    }
}
