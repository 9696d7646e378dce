//! Handles *segments*, the files of the store's log, that were deleted while the store was open, for example by
//! somebody who wanted to free space. They have *vanished*: the in-memory *table* still refers to them.
//!
//! A deleted file stays readable while it is open, so the store would go on serving it until the next start. Its
//! records are copied to a new segment instead. The shards of a file that was not open are lost.
//!
//! If the whole folder is gone, its disk may only be unmounted. Then nothing is copied or forgotten, and the node
//! stops. This module never unlinks anything.
//!
//! After a loss the store's *lineage* is renewed. That is an id whose change makes peers ask again which shards this
//! node holds. The nonce for that is the number of losses since startup, so a lineage may recur after a restart. That
//! is harmless, because peers ask again after every restart too.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::time::SystemTime;

use super::SegmentStore;
use super::compaction::copying::RecordCopier;
use super::compaction::{CompactError, Compactor};
use super::format::RecordKind;
use super::log::{lock, segment_name, segment_number};
use super::recovery::STORE_NAME;
use super::table::RecordKey;

/// How many records are processed together.
const BATCH_SIZE: usize = 1024;

/// While the folders' modification times are unchanged, a store lists them less often the larger it is. With 30,000
/// segments, it skips 30 checks after each listing.
const SEGMENTS_PER_SKIPPED_CHECK: usize = 1000;

/// Lets a large store skip most checks for vanished segments. Listing 30,000 files takes 30 ms.
#[derive(Debug, Default)]
pub(crate) struct FolderWatch {
    /// The folders' modification times at the last check, or `None` to force a listing.
    mtimes: Option<Vec<SystemTime>>,
    /// The number of checks that were skipped in a row.
    skipped_checks: usize,
}

impl FolderWatch {
    /// Returns whether a listing is due. Some file systems miss changes in a folder's time, so the skips are limited.
    fn is_due(&mut self, segment_count: usize, mtimes: Option<Vec<SystemTime>>) -> bool {
        let is_unchanged = mtimes.is_some() && self.mtimes == mtimes;
        self.mtimes = mtimes;
        let may_skip = is_unchanged && self.skipped_checks < segment_count / SEGMENTS_PER_SKIPPED_CHECK;
        self.skipped_checks = if may_skip { self.skipped_checks + 1 } else { 0 };
        !may_skip
    }

    /// Like `SegmentStore::detect_vanished`, but usually skips the listing if the folders are unchanged and the last
    /// listing found nothing.
    pub(crate) fn detect_vanished_if_due(&mut self, store: &SegmentStore) -> io::Result<Vec<u64>> {
        let segment_count = lock(&store.table).segments().len();
        if !self.is_due(segment_count, store.disk.folder_mtimes()) {
            return Ok(Vec::new());
        }
        let vanished = store.detect_vanished();
        if !vanished.as_ref().is_ok_and(Vec::is_empty) {
            // Force a listing at the next check.
            self.mtimes = None;
        }
        vanished
    }
}

/// The result of salvaging a deleted segment.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Salvaged {
    /// Bytes that were copied out of it.
    pub(crate) copied_bytes: u64,
    /// The number of shards that were lost with it.
    pub(crate) lost_shards: u64,
    /// The heads, member records and live sets that were lost with it. The caller has them in memory, and stores them
    /// again.
    pub(crate) lost_metadata: BTreeSet<(RecordKind, [u8; 32])>,
}

impl SegmentStore {
    /// Returns the segments that are in the table but no longer in the folder, and stops writing to such a segment.
    ///
    /// # Errors
    /// `NotFound` if the folder itself is gone or was emptied.
    pub fn detect_vanished(&self) -> io::Result<Vec<u64>> {
        // Lock out compaction, which unlinks a segment before the table forgets it. New segments cause no such race,
        // since they are created before the table lists them.
        let _compaction_lock = lock(&self.compaction);
        let mut segments: Vec<u64> = lock(&self.table).segments().keys().copied().collect();
        let names = match self.disk.list() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            names => names?,
        };
        let listed: BTreeSet<u64> = names.iter().filter_map(|name| segment_number(name)).collect();
        segments.retain(|segment| !listed.contains(segment));

        // Stop writing to a deleted segment, or the copies would go there too. Keep its handle for reading.
        if let Some(active) = self.log.active().filter(|active| segments.contains(active))
            && let Some(file) = self.log.abandon(active)
        {
            self.reader.files.insert(active, file);
        }
        // Without the file that holds the store's id, the whole folder is gone.
        if !names.iter().any(|name| name == STORE_NAME) {
            return Err(io::Error::new(io::ErrorKind::NotFound, "the store's folder is gone"));
        }
        Ok(segments)
    }
}

/// Copies what can still be read of a vanished segment, and forgets the shards that cannot. The segment counts as
/// vanished until all its other records have been stored again.
pub(crate) fn salvage(store: &SegmentStore, segment: u64) -> Salvaged {
    // Lock out compaction, and cancel it if it is working on this segment.
    let mut compaction = lock(&store.compaction);
    compaction.take_if(|compaction| compaction.segment == segment);
    let mut salvager = Salvager { store, segment, result: Salvaged::default() };
    salvager.run();
    salvager.result
}

/// Salvages one vanished segment.
struct Salvager<'a> {
    store: &'a SegmentStore,
    segment: u64,
    result: Salvaged,
}

impl Salvager<'_> {
    fn run(&mut self) {
        let Self { store, segment, .. } = *self;
        let is_gone =
            store.disk.open(&segment_name(segment)).is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        if !is_gone {
            return;
        }
        let is_still_open = store.reader.open_segment(segment).is_ok();
        if is_still_open && !self.copy_all(self.live_keys().into()) {
            // The disk is probably full. The shards are served from the open file, and the next call tries again.
            return;
        }
        let rewritable_keys = self.forget_lost_records();
        self.copy_all(rewritable_keys);
        if self.result.lost_shards > 0 {
            store.renew_lineage(store.lost_count());
        }
        if self.live_keys().is_empty() {
            // The segment is now in the same state as one that compaction has emptied and unlinked.
            let compactor = Compactor::new(store);
            if let Err(error) = compactor.forget_segment(&compactor.begin(segment)) {
                tracing::debug!(segment, %error, "a deleted segment cannot be forgotten yet");
            }
        }
    }

    /// Returns the keys for which the table still has a current record in the segment.
    fn live_keys(&self) -> Vec<RecordKey> {
        lock(&self.store.table).keys_in(self.segment)
    }

    /// Drops the segment's remaining shards from the table, including those that were kept as damaged, and reports its
    /// heads, member records and live sets as lost.
    ///
    /// Returns the keys of the other records, which only change a shard's state or delete it. Those can be rewritten
    /// from the table.
    fn forget_lost_records(&mut self) -> VecDeque<RecordKey> {
        let Self { store, segment, .. } = *self;
        let mut rewritable_keys = VecDeque::new();
        for record_key in self.live_keys() {
            let shard = record_key.shard_key();
            let location = lock(&store.table).entry(&shard).map(|entry| entry.location);
            lock(&store.table).forget_damaged_in(&shard, segment);
            if record_key.kind.is_fact() {
                self.result.lost_metadata.insert((record_key.kind, record_key.id));
            } else if let Some(location) = location.filter(|location| location.segment == segment) {
                let _key_lock = store.locks.lock(record_key);
                lock(&store.table).remove_until_restart(shard, location);
                store.losses.add(shard);
                self.result.lost_shards += 1;
            } else {
                rewritable_keys.push_back(record_key);
            }
        }
        rewritable_keys
    }

    /// Copies the readable records of these keys out of the segment. Returns false if a write has failed.
    fn copy_all(&mut self, mut record_keys: VecDeque<RecordKey>) -> bool {
        let copier = RecordCopier::new(self.store, self.segment);
        let mut batch_size = BATCH_SIZE;
        while !record_keys.is_empty() {
            let mut batch: VecDeque<RecordKey> = record_keys.iter().take(batch_size).copied().collect();
            let batch_len = batch.len();
            // `copy_some` removes from `batch` the keys that it has handled.
            match copier.copy_some(&mut batch) {
                Ok(bytes) => self.result.copied_bytes += bytes,
                Err(CompactError::Append(_)) => return false,
                // One bad record has failed the whole batch, so continue one by one.
                Err(_) if batch_size > 1 => {
                    batch_size = 1;
                    continue;
                }
                // Skip the bad record.
                Err(_) => batch.clear(),
            }
            record_keys.drain(..batch_len - batch.len());
        }
        true
    }
}

#[cfg(test)]
mod tests;
