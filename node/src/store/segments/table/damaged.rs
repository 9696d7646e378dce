//! The damaged shards, whose records the store keeps for their intact blocks. This is part of `LogTable`, the in-memory
//! view of the log.
//!
//! A damaged shard goes through these steps:
//!
//! 1. It fails verification, and gets a *tombstone* (a deletion record) with the flag `damaged`. It now counts as
//!    missing. The tombstone also holds its *state*, such as whether it is in the trash.
//! 2. Its bytes still count as needed, so compaction copies them before it removes their *segment* (log file).
//! 3. A tombstone is kept as long as a dead record of its shard is on disk. So the shard's record is also registered
//!    as dead, and after a restart the tombstone still marks the shard as damaged.
//! 4. A new put of the shard, or an ordinary tombstone, ends this.
//!
//! To *apply* a record is to update the table with it. A *generation* identifies one put of a shard.

use std::collections::BTreeMap;
use std::ops::Bound;

use potluck_proto::id::StripeId;

use super::counters::LogSizes;
use super::{LogTable, ShardEntry};
use crate::store::ShardKey;
use crate::store::segments::format::RecordHeader;

/// The damaged shards. Methods that take `sizes` update the live bytes there.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct DamagedShards {
    pub(super) entries: BTreeMap<ShardKey, ShardEntry>,
    /// Bytes of their records.
    pub(super) bytes: u64,
}

impl DamagedShards {
    pub(crate) fn keys(&self) -> impl Iterator<Item = ShardKey> {
        self.entries.keys().copied()
    }

    /// Returns the damaged shards whose records are in a segment.
    pub(super) fn keys_in(&self, segment: u64) -> impl Iterator<Item = ShardKey> {
        self.entries.iter().filter(move |(_, entry)| entry.location.segment == segment).map(|(key, _)| *key)
    }

    pub(super) fn remove(&mut self, key: &ShardKey, sizes: &mut LogSizes) {
        if let Some(entry) = self.entries.remove(key) {
            sizes.sub_live_bytes(entry.location.segment, entry.record_len());
            self.bytes -= entry.record_len();
        }
    }

    /// Updates a damaged shard's state from a tombstone with the flag `damaged`. Any other tombstone deletes the shard.
    pub(super) fn apply_tombstone(&mut self, header: &RecordHeader, trash_retention_ms: u64, sizes: &mut LogSizes) {
        let key = header.shard_key();
        let Some(entry) = self.entries.get_mut(&key).filter(|entry| entry.generation <= header.generation) else {
            return;
        };
        if !header.damaged {
            return self.remove(&key, sizes);
        }
        // The tombstones of version 0.6 lack `complete` (k shards of the stripe were confirmed) and the number of the
        // last live set that must not trash the shard. Neither ever decreases, so keep the greater value of each.
        let complete = header.complete || entry.info.complete;
        let protected_through_live_set = header.protected_through_live_set.max(entry.info.protected_through_live_set);
        entry.set_state(&RecordHeader { complete, protected_through_live_set, ..*header }, trash_retention_ms);
    }
}

impl LogTable {
    /// Looks up a damaged shard.
    #[must_use]
    pub(crate) fn damaged_entry(&self, key: &ShardKey) -> Option<ShardEntry> {
        self.damaged.entries.get(key).copied()
    }

    /// Returns a stripe's damaged shards, and those that the disk cannot read.
    pub(in crate::store) fn damaged_or_unreadable(&self, stripe: &StripeId) -> Vec<ShardEntry> {
        // This counter includes both kinds, so a healthy store skips the search.
        if self.usage().damaged == 0 {
            return Vec::new();
        }
        let first = ShardKey { stripe: *stripe, index: 0 };
        let damaged = self.damaged.entries.range(first..).take_while(|(key, _)| key.stripe == *stripe);
        let stored = self.shards.range_from(Bound::Included(first)).take_while(|shard| shard.stripe == *stripe);
        let unreadable = stored.filter(|shard| !shard.is_readable()).filter_map(|shard| self.unpack(shard));
        damaged.map(|(_, entry)| *entry).chain(unreadable).collect()
    }

    /// Keeps the record of a shard that now counts as missing. From now on its tombstone holds its state, so it needs
    /// no separate state record.
    pub(in crate::store) fn keep_damaged(&mut self, key: ShardKey, entry: ShardEntry) {
        self.damaged.remove(&key, &mut self.sizes);
        self.sizes.add_live_bytes(entry.location.segment, entry.record_len());
        self.damaged.bytes += entry.record_len();
        self.damaged.entries.insert(key, ShardEntry { state_record: None, unreadable: false, ..entry });
    }

    /// Forgets a damaged shard if its record is in `segment`, whose file is gone.
    pub(in crate::store) fn forget_damaged_in(&mut self, key: &ShardKey, segment: u64) {
        if self.damaged_entry(key).is_some_and(|entry| entry.location.segment == segment) {
            self.damaged.remove(key, &mut self.sizes);
        }
    }

    /// Applies a record that holds a damaged shard's bytes, such as a copy by compaction. It never replaces an intact
    /// shard, and never brings back a deleted one.
    pub(super) fn apply_damaged_record(&mut self, header: &RecordHeader) {
        let key = header.shard_key();
        self.tombstones.add_dead_record(key, header.generation, header.segment);
        let is_deleted = self
            .tombstones
            .get(&key)
            .is_some_and(|tombstone| !tombstone.damaged && tombstone.generation >= header.generation);
        if !is_deleted
            && self.entry(&key).is_none()
            && let Some(entry) = ShardEntry::from_header(header, self.trash_retention_ms)
        {
            self.keep_damaged(key, entry);
        }
    }

    /// Applies a shard record that failed verification at startup. It may be a torn write, so any earlier record of the
    /// shard is preferred.
    pub(in crate::store) fn apply_corrupt_record(&mut self, header: &RecordHeader) {
        let key = header.shard_key();
        self.sizes.add_record(header);
        if self.damaged_entry(&key).is_some() {
            // An earlier damaged record is preferred.
            self.tombstones.add_dead_record(key, header.generation, header.segment);
        } else {
            // This keeps the record only if there is no intact one, and no tombstone has deleted it.
            self.apply_damaged_record(header);
        }
    }
}
