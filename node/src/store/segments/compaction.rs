//! Reclaims space: copies the live records of a mostly dead segment, verifies the copies and removes the segment.
//!
//! A *segment* is one file of the store's log. The in-memory *table* says which record is current (*live*) for each
//! key; all others are *dead*. A *tombstone* is a record that deletes a shard's earlier records. The table remembers
//! which segments have dead records of a shard, because the tombstone must stay until all of those are removed.
//!
//! This file chooses the segment and removes it, and `copying` moves its records. A crash at any point leaves at least
//! one copy of every live record. The table switches to a copy once it is verified, recovery prefers the copy because
//! it is newer, and the segment is removed last.

pub(super) mod copying;

use std::collections::{BTreeSet, VecDeque};
use std::io;

use self::copying::RecordCopier;
use super::checkpointing::Checkpointer;
use super::format::RecordKind;
use super::log::{AppendError, lock, segment_name, segment_number};
use super::space::reserve;
use super::table::RecordKey;
use super::{SegmentStore, recovery};
use crate::store::ShardKey;

/// How many shards of a removed segment are forgotten each time the table is locked.
const FORGET_BATCH: usize = 512;

/// Why a segment was not compacted. Finished copies stay valid, and nothing is lost.
#[derive(Debug, thiserror::Error)]
pub enum CompactError {
    /// A record or its copy cannot be read, so the segment stays.
    #[error("segment {0} stays: {1}")]
    Unreadable(u64, String),
    /// The copies could not be written.
    #[error(transparent)]
    Append(#[from] AppendError),
    /// Any other disk error.
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// The result of compacting one segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Compacted {
    /// The removed segment.
    pub segment: u64,
    /// Its bytes.
    pub(crate) bytes: u64,
    /// Bytes copied out of it.
    pub(crate) copied: u64,
}

/// The progress of compacting one segment.
pub(super) struct CompactionProgress {
    pub(super) segment: u64,
    /// The keys whose records may still have to be copied.
    pending_keys: VecDeque<RecordKey>,
    /// All shards that may have a record in the segment. The table forgets these dead records when the segment is
    /// removed.
    shards_to_forget: Vec<ShardKey>,
    copied_bytes: u64,
    /// Whether the table was searched for live records that the segment no longer lists.
    has_searched_table: bool,
}

/// The result of one compaction step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompactionStep {
    /// No segment is worth emptying.
    Idle,
    /// This many bytes were copied, and more work remains.
    Copied(u64),
    /// A segment was removed.
    Emptied(Compacted),
}

impl SegmentStore {
    /// Runs compaction steps until a segment is removed or none is worth compacting.
    #[cfg(any(test, feature = "testing"))]
    pub fn compact(&self) -> Result<Option<Compacted>, CompactError> {
        loop {
            match self.compact_step()? {
                CompactionStep::Idle => return Ok(None),
                CompactionStep::Copied(_) => {}
                CompactionStep::Emptied(done) => return Ok(Some(done)),
            }
        }
    }

    /// Copies about a megabyte, or removes the emptied segment. After an error the segment is chosen afresh.
    pub fn compact_step(&self) -> Result<CompactionStep, CompactError> {
        // If the disk has refused to create segments, find out whether it works again.
        self.log.probe_disk();
        let compactor = Compactor::new(self);
        let mut in_progress = lock(&self.compaction);
        let mut compaction = match in_progress.take() {
            Some(compaction) => compaction,
            None => {
                let Some(segment) = compactor.choose_segment()? else { return Ok(CompactionStep::Idle) };
                compactor.begin(segment)
            }
        };
        // Once the records that the segment lists are copied, look once for further ones in the table.
        if compaction.pending_keys.is_empty() && !compaction.has_searched_table {
            compactor.add_unlisted_keys(&mut compaction);
        }
        if compaction.pending_keys.is_empty() {
            return compactor.finish(compaction).map(CompactionStep::Emptied);
        }
        let copied_bytes = RecordCopier::new(self, compaction.segment).copy_some(&mut compaction.pending_keys)?;
        compaction.copied_bytes += copied_bytes;
        *in_progress = Some(compaction);
        Ok(CompactionStep::Copied(copied_bytes))
    }
}

/// Chooses and removes a store's segments. Its user holds the lock of `SegmentStore::compaction`.
pub(super) struct Compactor<'a> {
    store: &'a SegmentStore,
}

impl<'a> Compactor<'a> {
    pub(super) fn new(store: &'a SegmentStore) -> Self {
        Self { store }
    }

    /// Returns the segment to empty next: one with many dead records, or else one that wastes preallocated space, or
    /// else one that must move to another disk.
    fn choose_segment(&self) -> io::Result<Option<u64>> {
        let store = self.store;
        let space_for_copies = store.disk.space()?.free + store.log.bytes_left();
        let mut chosen = store.space.best_to_compact(store.space.pressure(), space_for_copies);
        if chosen.is_none() {
            chosen = self.overallocated_segment(space_for_copies);
        }
        if chosen.is_none() {
            chosen = self.next_segment_to_move()?;
        }
        let Some(segment) = chosen else { return Ok(None) };
        // At startup the table may have taken this segment's records from the *checkpoint*, a cache of record lists.
        // If the cached list was wrong, removing the segment could lose records. `matches_checkpoint` then excludes
        // the segment from compaction, and the next step chooses another.
        let does_table_know_contents = Checkpointer::new(store).matches_checkpoint(segment)?;
        Ok(does_table_know_contents.then_some(segment))
    }

    /// Returns a segment that occupies much more of the disk than its records need.
    ///
    /// Versions up to 0.2.0 preallocated each segment in full, even on file systems where truncation frees nothing.
    /// There a short file still occupies a whole segment's space until it is removed. So this picks the shortest
    /// segment from before this start, if it is less than three quarters full.
    fn overallocated_segment(&self, space_for_copies: u64) -> Option<u64> {
        let store = self.store;
        if !store.disk.truncation_frees_nothing() {
            return None;
        }
        let table = lock(&store.table);
        let earlier_segments = table.segments().range(..store.first_new_segment);
        let movable = earlier_segments.filter(|(_, stats)| stats.can_be_emptied_into(space_for_copies));
        let (segment, stats) = movable.min_by_key(|(_, stats)| stats.bytes)?;
        (stats.bytes < store.segment_bytes / 4 * 3).then_some(*segment)
    }

    /// Returns the oldest segment that must move to another disk, if it fits there without using the space that is
    /// reserved for deletions and compaction.
    fn next_segment_to_move(&self) -> io::Result<Option<u64>> {
        let store = self.store;
        let names = store.disk.segments_to_move()?;
        if names.is_empty() {
            return Ok(None);
        }
        let space = store.disk.space()?;
        let space_for_copies = space.free.saturating_sub(reserve(space.total, store.segment_bytes));
        let active = store.log.active();
        let table = lock(&store.table);
        let may_move = |segment: &u64| {
            active != Some(*segment)
                && table.segments().get(segment).is_some_and(|stats| stats.can_be_emptied_into(space_for_copies))
        };
        Ok(names.iter().filter_map(|name| segment_number(name)).filter(may_move).min())
    }

    /// Lists what has to be copied out of a segment.
    pub(super) fn begin(&self, segment: u64) -> CompactionProgress {
        let file = self.store.reader.open_segment(segment);
        let contents = file.ok().and_then(|file| recovery::read_segment(&*file, self.store.id, segment).ok());
        let mut record_keys = BTreeSet::new();
        for header in contents.iter().flat_map(|contents| &contents.records) {
            match header.kind {
                RecordKind::Padding | RecordKind::Footer => {}
                // Heads, member records and live sets are "facts". All other records are about a shard.
                kind if kind.is_fact() => _ = record_keys.insert(RecordKey::fact(kind, header.key)),
                _ => _ = record_keys.insert(RecordKey::shard(header.shard_key())),
            }
        }
        let mut shards_to_forget: Vec<ShardKey> =
            record_keys.iter().filter(|key| key.is_shard()).map(RecordKey::shard_key).collect();
        // A *sealed* segment ends with a footer that lists all its records. In any other, a failed write may have left
        // records that were not read here, but that the table remembers.
        let is_sealed = contents.is_some_and(|contents| contents.sealed);
        if !is_sealed {
            shards_to_forget.extend(lock(&self.store.table).tombstones.shards_with_records_in(segment));
        }
        let pending_keys = record_keys.into_iter().collect();
        CompactionProgress { segment, pending_keys, shards_to_forget, copied_bytes: 0, has_searched_table: false }
    }

    /// Queues the live records that the table still has in the segment. If the segment is damaged, its own list may
    /// have lacked them.
    fn add_unlisted_keys(&self, compaction: &mut CompactionProgress) {
        compaction.has_searched_table = true;
        if lock(&self.store.table).sizes.of_segment(compaction.segment).live > 0 {
            compaction.pending_keys = lock(&self.store.table).keys_in(compaction.segment).into();
        }
    }

    /// Removes a segment that has no live records left.
    fn finish(&self, compaction: CompactionProgress) -> Result<Compacted, CompactError> {
        let segment = compaction.segment;
        let stats = lock(&self.store.table).sizes.of_segment(segment);
        if stats.live > 0 && !lock(&self.store.table).keys_in(segment).is_empty() {
            return Err(CompactError::Unreadable(segment, "it still has live records".into()));
        }
        // Close the file first: on some file systems of Windows, a name stays until its last handle is closed.
        self.store.reader.files.forget(segment);
        match self.store.disk.unlink(&segment_name(segment)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
            _ => {}
        }
        self.forget_segment(&compaction)?;
        Ok(Compacted { segment, bytes: stats.bytes, copied: compaction.copied_bytes })
    }

    /// Removes an emptied segment, whose file is gone, from the caches and from the table.
    pub(super) fn forget_segment(&self, compaction: &CompactionProgress) -> io::Result<()> {
        let segment = compaction.segment;
        self.store.reader.files.forget(segment);
        // The index is a second cache of segments' record lists, for those that are not in the checkpoint.
        if let Some(index) = self.store.index.as_ref().filter(|index| index.covers(segment)) {
            index.remove(segment);
        }
        lock(&self.store.unindexable).remove(&segment);
        // Until this sync a crash can bring the segment back, so the tombstones of its shards must stay.
        self.store.disk.sync_folder()?;
        for keys in compaction.shards_to_forget.chunks(FORGET_BATCH) {
            lock(&self.store.table).forget_dead(segment, keys);
        }
        lock(&self.store.table).remove_segment(segment);
        Ok(())
    }
}
