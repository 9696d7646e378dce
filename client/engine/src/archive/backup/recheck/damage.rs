//! Tracks a local file that is known to be *damaged*, even after its mode, its time or its path has changed. Such a
//! file differs from its *intact* stored version although no program wrote to it, or has a bad sector.
//!
//! Without this, any change of metadata would let the damaged content replace the intact version in new snapshots.
//! Files are identified by their *keys*, which are their paths in the snapshot. The `Rechecker`, which makes a backup's
//! comparisons, has two lists of known damage: `loaded_record` from before this backup, and `record`, which this backup
//! updates and saves.

use potluck_proto::id::Digest;
use serde::{Deserialize, Serialize};

use super::compare::{ChunkComparison, CompareExtent, compare};
use super::{MAX_SUSPECTS, RecheckResult, Rechecker};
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
    /// Returns the damage that a comparison has found, or `None` if all compared bytes were the same.
    fn of(intact: &Entry, comparison: &ChunkComparison) -> Option<Self> {
        let (offset, hash) = match comparison {
            ChunkComparison::SameUntil(_) => return None,
            ChunkComparison::BadSector(offset) => (*offset, None),
            ChunkComparison::Differs { offset, local } => (*offset, Some(Digest::of(local).to_string())),
        };
        Some(Self { size: intact.size, mtime_ns: intact.mtime_ns, offset, hash })
    }
}

impl Rechecker<'_> {
    /// Remembers the damage that a comparison has found, unless the list of damaged files is full.
    pub(super) fn record_damage(&mut self, file: &WalkEntry, intact: &Entry, comparison: &ChunkComparison) {
        // `MAX_SUSPECTS` limits each list of files that have differed from their stored versions.
        if self.record.damaged.len() < MAX_SUSPECTS
            && let Some(damage) = KnownDamage::of(intact, comparison)
        {
            self.record.damaged.insert(String::from_utf8_lossy(&file.key).into(), damage);
        }
    }

    /// Returns the offset at which to start comparing the file at `key`, if it is known to differ from `intact`.
    pub(super) fn damaged_offset(&self, key: &str, intact: &Entry) -> Option<u64> {
        if let Some(damage) = self.record.damaged.get(key)
            && damage.size == intact.size
            && damage.mtime_ns == intact.mtime_ns
        {
            return Some(damage.offset);
        }
        // The local record may have been lost, while the previous snapshot still lists the file as damaged. Any offset
        // will do then, because `recheck_damaged` compares the whole file if the chunk there is intact.
        let start_of_file = 0;
        self.damaged_in_parent.contains(key).then_some(start_of_file)
    }

    /// Compares a file that is known to be damaged at `offset`. The result is one of these:
    ///
    /// - `Same`: the file has the intact content again. Only this clears the damage.
    /// - `Altered`: it has a new size or time, and so may be edited. It is stored, but the intact version is kept too,
    ///   because the edit may still contain the damage.
    /// - `Damaged`: otherwise. The snapshot keeps the intact version.
    pub(super) async fn recheck_damaged(
        &mut self,
        reader: &Reader,
        file: &WalkEntry,
        intact: &Entry,
        offset: u64,
    ) -> RecheckResult {
        if intact.size != file.size() {
            return RecheckResult::Altered;
        }
        // Compare only the damaged chunk first, and the whole file only if that chunk is intact again. `compare`
        // returns `None` if it could not make the comparison.
        let mut comparison = compare(self.backup, reader, file, intact, CompareExtent::ChunkAt(offset)).await;
        let is_chunk_intact = matches!(comparison, Some(ChunkComparison::SameUntil(_)));
        if is_chunk_intact {
            comparison = compare(self.backup, reader, file, intact, CompareExtent::WholeFile).await;
        }
        let is_file_intact = matches!(comparison, Some(ChunkComparison::SameUntil(end)) if end == intact.size);
        if is_file_intact {
            self.record.damaged.remove(&*String::from_utf8_lossy(&file.key));
            return RecheckResult::Same;
        }
        if let Some(comparison) = &comparison {
            self.record_damage(file, intact, comparison);
        }
        // A new modification time suggests an edit, which must be backed up. `Altered` still keeps the intact version.
        let may_be_edited = intact.mtime_ns != file.metadata.mtime_ns();
        if may_be_edited { RecheckResult::Altered } else { RecheckResult::Damaged }
    }

    /// Returns the keys of the damaged files that have this file's size and time. It may be one of them after a move.
    pub(in crate::archive::backup) fn damaged_keys_with_same_size_and_mtime(&self, file: &WalkEntry) -> Vec<String> {
        let is_alike = |damage: &KnownDamage| damage.size == file.size() && damage.mtime_ns == file.metadata.mtime_ns();
        self.loaded_record.damaged.iter().filter(|(_, damage)| is_alike(damage)).map(|(key, _)| key.clone()).collect()
    }

    /// Returns whether a new file has exactly the damage that is known under `former_key`. If so, the damage is
    /// recorded under the new key too.
    pub(in crate::archive::backup) async fn adopt_damage_if_moved(
        &mut self,
        former_key: &str,
        reader: &Reader,
        intact: &Entry,
        file: &WalkEntry,
    ) -> bool {
        let Some(known_damage) = self.loaded_record.damaged.get(former_key) else { return false };
        let Some(comparison) =
            compare(self.backup, reader, file, intact, CompareExtent::ChunkAt(known_damage.offset)).await
        else {
            return false;
        };
        let has_moved = KnownDamage::of(intact, &comparison).as_ref() == Some(known_damage);
        if has_moved {
            self.record_damage(file, intact, &comparison);
        }
        has_moved
    }
}
