//! Takes a shard out of service when a read of it fails, and reinstates it if the failure passes.
//!
//! A *damaged* shard fails verification. It gets a *tombstone*, a deletion record in the store's log, so it stays
//! missing after a restart. For an *unreadable* shard the disk returns an error. That is noted only in the store's
//! in-memory *table*, and the shard is retried. Both kinds count as missing, and stay on disk until they are replaced.

use std::sync::atomic::Ordering;

use crate::store::segments::appending::damaged_tombstone;
use crate::store::segments::checkpointing::Checkpointer;
use crate::store::segments::log::{PendingRecord, lock};
use crate::store::segments::reading::{ReadError, corruption_reason, is_transient};
use crate::store::segments::table::{Readability, RecordKey, RecordLocation, ShardEntry};
use crate::store::segments::{SegmentStore, readable_entry};
use crate::store::{ShardKey, StoreError};

/// Unreadable shards retried in one round.
const RETRIES_PER_ROUND: usize = 16;

/// Marks a store's shards as damaged, as unreadable, or as readable again.
pub(crate) struct Quarantine<'a> {
    store: &'a SegmentStore,
}

impl<'a> Quarantine<'a> {
    pub(crate) fn new(store: &'a SegmentStore) -> Self {
        Self { store }
    }

    /// Records that reading the shard at `entry` has failed, and returns the error for the caller. The caller must not
    /// hold the shard's lock.
    pub(in crate::store) fn handle_read_error(
        &self,
        key: ShardKey,
        entry: &ShardEntry,
        error: ReadError,
    ) -> StoreError {
        match error {
            ReadError::Damaged(why) => {
                tracing::warn!(stripe = %key.stripe, index = key.index, %why, "a damaged shard counts as missing until repair replaces it");
                let _key_lock = self.store.locks.lock(RecordKey::shard(key));
                self.mark_damaged_locked(key, entry);
                StoreError::Corrupt(corruption_reason(&why))
            }
            ReadError::Disk(error) if is_transient(&error) => StoreError::Io(error),
            ReadError::Disk(error) => {
                tracing::error!(stripe = %key.stripe, index = key.index, %error, "a shard cannot be read: it counts as missing until it can");
                self.mark_unreadable(key, entry.location);
                StoreError::Unreadable(error.to_string())
            }
        }
    }

    /// Marks a shard as unreadable, unless it has moved away from `location`.
    pub(in crate::store) fn mark_unreadable(&self, key: ShardKey, location: RecordLocation) {
        if lock(&self.store.table).set_readability(key, location, Readability::Unreadable) {
            self.store.losses.add(key);
        }
    }

    /// Marks a shard as damaged, unless it has moved since `failed_entry` was looked up. The caller holds the shard's
    /// lock. The mark is durable only if the tombstone can be written.
    pub(in crate::store) fn mark_damaged_locked(&self, key: ShardKey, failed_entry: &ShardEntry) {
        let store = self.store;
        let location = failed_entry.location;
        let Some(entry) = readable_entry(store, &key).filter(|current| current.location == location) else { return };
        store.losses.add(key);
        // At startup the table may have been filled from the *checkpoint*, a cached list of each log file's records. If
        // that list is wrong, the log may have an intact copy of the shard that the table does not know. A tombstone
        // would delete that copy too, so the shard is then only dropped from the table.
        let is_table_reliable = Checkpointer::new(store).matches_checkpoint(location.segment).unwrap_or(false);
        if !is_table_reliable {
            return lock(&store.table).remove_until_restart(key, location);
        }
        let tombstone = damaged_tombstone(key, &entry.info);
        if let Err(error) = store.log.append(PendingRecord::header_only(&*store.disk, tombstone)) {
            tracing::error!(%error, "a damaged shard could not be recorded: the next start finds it again");
            // Change the table as the tombstone would have.
            let mut table = lock(&store.table);
            table.remove_until_restart(key, location);
            table.keep_damaged(key, entry);
        }
    }

    /// Retries a few unreadable shards. Returns those that are readable again.
    #[must_use]
    pub(crate) fn retry_unreadable(&self) -> Vec<ShardKey> {
        // Each round continues further down the list, because the first shards may never become readable.
        let round = self.store.retry_round.fetch_add(1, Ordering::Relaxed) as usize;
        let unreadable = lock(&self.store.table).unreadable_keys();
        let count = unreadable.len();
        let start = (round * RETRIES_PER_ROUND) % count.max(1);
        let batch = unreadable.into_iter().cycle().skip(start).take(count.min(RETRIES_PER_ROUND));
        batch.filter(|key| self.try_reinstate(*key)).collect()
    }

    /// Reads an unreadable shard again, and returns whether it is back in service. If its bytes can be read but fail
    /// verification, it becomes a damaged shard.
    fn try_reinstate(&self, key: ShardKey) -> bool {
        let store = self.store;
        let _key_lock = store.locks.lock(RecordKey::shard(key));
        let Some(entry) = lock(&store.table).entry(&key).filter(|entry| entry.unreadable) else { return false };
        let read = store.reader.read_verified_shard(&key, &entry);
        if matches!(read, Err(ReadError::Disk(_))) {
            return false;
        }
        lock(&store.table).set_readability(key, entry.location, Readability::Readable);
        if read.is_err() {
            self.mark_damaged_locked(key, &entry);
        }
        read.is_ok()
    }
}
