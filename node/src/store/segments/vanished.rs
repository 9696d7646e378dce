//! Recovers from the deletion of *segments*, the files of the store's log, while the store is open. Somebody may
//! delete one to free space, for example. Such a segment has *vanished*: the store's in-memory *table* of current
//! records still refers to it. A background task calls these two entry points:
//!
//! 1. `FolderWatch::detect_vanished_if_due` lists the folder, and returns the vanished segments.
//! 2. `salvage` handles one of them. If the store still has the deleted file open, it can still read it, and copies its
//!    records to a new segment. Otherwise the segment's shards are lost, and repair and the peers are informed.
//!
//! If the whole folder is gone, its disk may only be unmounted. Then nothing is copied or forgotten, and the node
//! stops. This module never unlinks anything.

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

/// The most keys that are passed to the copier at once.
const BATCH_SIZE: usize = 1024;

/// A store may skip one listing in a row for each this many segments: up to 30 with 30,000 segments, and none with 999.
const SEGMENTS_PER_SKIPPED_CHECK: usize = 1000;

/// Lets a large store skip most listings of its folders (one on each disk) while their modification times are
/// unchanged. Listing 30,000 files takes 30 ms.
#[derive(Debug, Default)]
pub(crate) struct FolderWatch {
    /// The folders' modification times at the last check, or `None` to force a listing.
    mtimes: Option<Vec<SystemTime>>,
    /// The number of checks that were skipped in a row.
    skipped_checks: usize,
}

impl FolderWatch {
    /// Records a check that has found these `mtimes`, and returns whether the folders must be listed. Only a limited
    /// number of listings is skipped, because some file systems do not always update a folder's time.
    fn record_check(&mut self, segment_count: usize, mtimes: Option<Vec<SystemTime>>) -> bool {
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
        let must_list = self.record_check(segment_count, store.disk.folder_mtimes());
        if !must_list {
            return Ok(Vec::new());
        }
        let vanished = store.detect_vanished();
        let are_all_present = vanished.as_ref().is_ok_and(Vec::is_empty);
        if !are_all_present {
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
    /// Returns the segments that are in the table but no longer in the folder. If the log is writing to one of them, it
    /// is made to continue in a new segment.
    ///
    /// # Errors
    /// `NotFound` if the folder itself is gone or was emptied.
    pub fn detect_vanished(&self) -> io::Result<Vec<u64>> {
        // Lock out compaction, which unlinks a segment before the table forgets it. New segments cause no such race,
        // since they are created before the table lists them.
        let _compaction_lock = lock(&self.compaction);
        let in_table: Vec<u64> = lock(&self.table).segments().keys().copied().collect();
        let names = match self.disk.list() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            names => names?,
        };
        let in_folder: BTreeSet<u64> = names.iter().filter_map(|name| segment_number(name)).collect();
        let vanished: Vec<u64> = in_table.into_iter().filter(|segment| !in_folder.contains(segment)).collect();

        // Stop writing to a deleted segment, or the copies would go there too. Keep its handle for reading.
        if let Some(active) = self.log.active().filter(|active| vanished.contains(active))
            && let Some(file) = self.log.abandon(active)
        {
            self.reader.files.insert(active, file);
        }
        // Without the file that holds the store's id, the whole folder is gone.
        if !names.iter().any(|name| name == STORE_NAME) {
            return Err(io::Error::new(io::ErrorKind::NotFound, "the store's folder is gone"));
        }
        Ok(vanished)
    }
}

/// Copies what can still be read of a vanished segment, and drops the lost shards from the table.
///
/// The table forgets the segment only once it has no current record there. So `detect_vanished` returns the segment
/// again if a copy could not be written, or until the caller has stored `Salvaged::lost_metadata` again.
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
        // Do nothing unless the file is still missing.
        let is_gone =
            store.disk.open(&segment_name(segment)).is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        if !is_gone {
            return;
        }

        // The file cannot be opened by its name, so this succeeds only if the reader has cached a handle to it.
        let is_still_open = store.reader.open_segment(segment).is_ok();
        if is_still_open {
            let has_written_all = self.copy_readable_records(self.live_keys().into());
            if !has_written_all {
                // The disk is probably full. The shards are served from the open file, and the next call tries again.
                return;
            }
        }

        // Whatever the table still has in the segment cannot be read. Drop the lost shards, and write the records that
        // need only the table again. If that write fails, the next call repeats it.
        let rewritable_keys = self.drop_lost_shards();
        self.copy_readable_records(rewritable_keys);

        // Peers cache which shards this node holds, until the store's *lineage* (an id) changes. The number of losses
        // since startup makes it new. It may recur after a restart, which is harmless: peers then ask again anyway.
        if self.result.lost_shards > 0 {
            store.renew_lineage(store.lost_count());
        }

        if self.live_keys().is_empty() {
            // The segment is now like one that compaction has emptied and unlinked, so compaction's code removes it
            // from the table. Its `begin` only collects the shards whose dead records the table must forget.
            let compactor = Compactor::new(store);
            let emptied = compactor.begin(segment);
            if let Err(error) = compactor.forget_segment(&emptied) {
                tracing::debug!(segment, %error, "a deleted segment cannot be forgotten yet");
            }
        }
    }

    /// Returns the keys for which the table still has a current record in the segment.
    fn live_keys(&self) -> Vec<RecordKey> {
        lock(&self.store.table).keys_in(self.segment)
    }

    /// Sorts the current records that remain in the segment by their kind:
    ///
    /// - A head, member record or live set (a *fact*) is added to `lost_metadata`.
    /// - A shard is dropped from the table, and counted as lost.
    /// - Any other record only changes a shard's state or deletes it, and can be written again from the table. The keys
    ///   of these records are returned.
    fn drop_lost_shards(&mut self) -> VecDeque<RecordKey> {
        let Self { store, segment, .. } = *self;
        let mut rewritable_keys = VecDeque::new();
        for record_key in self.live_keys() {
            // For a fact, this key matches no shard, so the next two calls find nothing.
            let shard = record_key.shard_key();
            let location = lock(&store.table).entry(&shard).map(|entry| entry.location);
            // A damaged shard already counts as missing, and was kept only for its intact blocks.
            lock(&store.table).forget_damaged_in(&shard, segment);
            if record_key.kind.is_fact() {
                self.result.lost_metadata.insert((record_key.kind, record_key.id));
            } else if let Some(location) = location.filter(|location| location.segment == segment) {
                let _key_lock = store.locks.lock(record_key);
                // No deletion is written to the log, so the shard returns at the next start if its file does.
                lock(&store.table).remove_until_restart(shard, location);
                store.losses.add(shard);
                self.result.lost_shards += 1;
            } else {
                rewritable_keys.push_back(record_key);
            }
        }
        rewritable_keys
    }

    /// Copies the records of these keys to the end of the log, and skips those that cannot be read. Stops and returns
    /// false if a write fails.
    fn copy_readable_records(&mut self, mut record_keys: VecDeque<RecordKey>) -> bool {
        let copier = RecordCopier::new(self.store, self.segment);
        let mut batch_size = BATCH_SIZE;
        while !record_keys.is_empty() {
            let mut batch: VecDeque<RecordKey> = record_keys.iter().take(batch_size).copied().collect();
            let batch_len = batch.len();
            let handled_count = match copier.copy_some(&mut batch) {
                Ok(bytes) => {
                    self.result.copied_bytes += bytes;
                    // `copy_some` may stop early, and leaves the keys that it has not reached in `batch`.
                    batch_len - batch.len()
                }
                Err(CompactError::Append(_)) => return false,
                // One unreadable record has failed the whole batch. Try its keys again, and from now on one at a time.
                Err(_) if batch_size > 1 => {
                    batch_size = 1;
                    continue;
                }
                // The batch is only the unreadable record, so skip it.
                Err(_) => batch_len,
            };
            record_keys.drain(..handled_count);
        }
        true
    }
}

#[cfg(test)]
mod tests;
