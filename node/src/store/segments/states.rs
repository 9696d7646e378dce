//! Changes the state of stored shards: trashes, revives and deletes them, and marks their stripes as complete.
//!
//! Nothing is overwritten. A change appends a small *state record* to the log, and a deletion appends a *tombstone*.
//! The in-memory *table* then shows the new state. The record that revives a shard is called `Restore`.
//!
//! A *live set* is a prune's numbered list of the stripes that a vault still needs. A shard is *protected* from the
//! live sets that existed when it was last written or reused, since those cannot list it yet.
//!
//! Times count the milliseconds for which the node has run, and do not depend on the wall clock.

use std::cell::Cell;

use super::appending::{append, append_header, state_record, tombstone, with_state};
use super::format::{NEW_GENERATION, RecordHeader, RecordKind};
use super::log::{PendingRecord, lock};
use super::losses::quarantine::Quarantine;
use super::reading::{ReadError, corruption_reason};
use super::table::{RecordKey, ShardEntry};
use super::{SegmentStore, readable_entry};
use crate::store::{ShardInfo, ShardKey, ShardState, StoreError};

impl SegmentStore {
    /// Moves a live shard to the trash, at this running time in milliseconds.
    pub fn trash(&self, key: ShardKey, since_ms: u64) -> Result<(), StoreError> {
        StateWriter::new(self, key).update(RecordKind::Trash, |info| {
            if info.state == ShardState::Live {
                info.state = ShardState::Trash { since_ms };
            }
        })
    }

    /// Takes a shard out of the trash.
    pub fn revive(&self, key: ShardKey) -> Result<(), StoreError> {
        StateWriter::new(self, key).update(RecordKind::Restore, |info| info.state = ShardState::Live)
    }

    /// Revives a shard, and protects it from all live sets up to `live_set_number`.
    pub(crate) fn revive_and_protect(&self, key: ShardKey, live_set_number: u64) -> Result<(), StoreError> {
        StateWriter::new(self, key).update(RecordKind::Restore, |info| {
            info.state = ShardState::Live;
            info.protected_through_live_set = info.protected_through_live_set.max(live_set_number);
        })
    }

    /// Trashes a live shard that the live set with this number omits, unless it is protected from it. Returns whether
    /// it did.
    pub(crate) fn trash_unless_protected(
        &self,
        key: ShardKey,
        live_set_number: u64,
        since_ms: u64,
    ) -> Result<bool, StoreError> {
        let was_trashed = Cell::new(false);
        StateWriter::new(self, key).update(RecordKind::Trash, |info| {
            was_trashed.set(info.state == ShardState::Live && info.protected_through_live_set < live_set_number);
            if was_trashed.get() {
                info.state = ShardState::Trash { since_ms };
            }
        })?;
        Ok(was_trashed.get())
    }

    /// Records that k shards of the stripe were confirmed to exist.
    pub fn set_complete(&self, key: ShardKey) -> Result<(), StoreError> {
        StateWriter::new(self, key).update(RecordKind::Complete, |info| info.complete = true)
    }

    /// Returns up to `limit` shards trashed at or before `cutoff_ms`, in order and starting after `after`.
    #[must_use]
    pub fn trashed_until(&self, cutoff_ms: u64, after: Option<ShardKey>, limit: usize) -> Vec<ShardKey> {
        lock(&self.table).trashed_until(cutoff_ms, after, limit)
    }

    /// Deletes a shard if it was trashed at or before `cutoff_ms`, and returns whether it did. The store does not check
    /// that another copy exists.
    pub fn delete(&self, key: ShardKey, cutoff_ms: u64) -> Result<bool, StoreError> {
        let _key_lock = self.locks.lock(RecordKey::shard(key));
        // The shard may have been revived meanwhile.
        let is_due =
            |entry: ShardEntry| matches!(entry.info.state, ShardState::Trash { since_ms } if since_ms <= cutoff_ms);
        if !readable_entry(self, &key).is_some_and(is_due) {
            return Ok(false);
        }
        self.space.check_small_record(RecordKind::Delete)?;
        append_header(self, tombstone(key))?;
        Ok(true)
    }
}

/// Writes the state of one shard to the log.
pub(super) struct StateWriter<'a> {
    store: &'a SegmentStore,
    key: ShardKey,
}

impl<'a> StateWriter<'a> {
    pub(super) fn new(store: &'a SegmentStore, key: ShardKey) -> Self {
        Self { store, key }
    }

    /// Locks the shard, applies `change` to its state, and writes the result as a state record of this `kind`.
    fn update(&self, kind: RecordKind, change: impl Fn(&mut ShardInfo)) -> Result<(), StoreError> {
        let _key_lock = self.store.locks.lock(RecordKey::shard(self.key));
        let entry = readable_entry(self.store, &self.key).ok_or(StoreError::NotFound)?;
        let mut new_info = entry.info;
        change(&mut new_info);
        self.write_if_needed(kind, &entry, new_info)
    }

    /// Records the state in `new_info`, unless the log is certain to have it already. The caller holds the shard's
    /// lock, and `entry` is the shard's current entry.
    pub(super) fn write_if_needed(
        &self,
        kind: RecordKind,
        entry: &ShardEntry,
        new_info: ShardInfo,
    ) -> Result<(), StoreError> {
        let Self { store, key } = *self;
        // The log may differ from the table after a failed write, or if recovery has found records missing.
        if new_info == entry.info && !lock(&store.table).may_differ_from_log(&key) {
            return Ok(());
        }
        // A state record could not override what a failed write may have left.
        if lock(&store.table).has_failed_write(&key) {
            return self.rewrite_shard(new_info);
        }
        store.space.check_small_record(kind)?;
        append_header(store, state_record(kind, key, entry, &new_info))
    }

    /// Records the state by writing the whole shard again, as if it were a new put. That overrides all its earlier
    /// records, including a conflicting one that a failed write may have left.
    fn rewrite_shard(&self, new_info: ShardInfo) -> Result<(), StoreError> {
        let Self { store, key } = *self;
        let entry = readable_entry(store, &key).ok_or(StoreError::NotFound)?;
        let (metadata, data) = match store.reader.read_verified_shard(&key, &entry) {
            Ok(shard) => shard,
            Err(ReadError::Disk(error)) => return Err(StoreError::Unreadable(error.to_string())),
            Err(ReadError::Damaged(why)) => {
                Quarantine::new(store).mark_damaged_locked(key, &entry);
                return Err(StoreError::Corrupt(corruption_reason(&why)));
            }
        };
        // The log assigns a new generation, the number by which later records refer to this put.
        let header = RecordHeader { generation: NEW_GENERATION, ..with_state(metadata.header, &new_info) };
        let stripe_header = metadata.stripe_header.bytes();
        append(store, PendingRecord::new(&*store.disk, header, stripe_header, metadata.tree.as_bytes(), &data))
    }
}
