//! The damaged shards whose records the store keeps for their intact blocks. This is part of `LogTable`, the in-memory
//! view of the log.
//!
//! A *tombstone* is a record that deletes a shard up to some *generation*, which identifies a put. A damaged shard has
//! a tombstone with the flag `damaged`, and counts as missing. Its record is listed as dead, so that the tombstone is
//! kept. But the record's bytes count as live, so compaction copies them out of their *segment* (log file). A new put
//! of the shard ends this state, and so does an ordinary tombstone.

use std::collections::BTreeMap;
use std::ops::Bound;

use potluck_proto::id::StripeId;

use super::{LogTable, ShardEntry, key_of};
use crate::store::ShardKey;
use crate::store::segments::format::RecordHeader;

#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct DamagedShards {
    pub(super) entries: BTreeMap<ShardKey, ShardEntry>,
    /// Bytes of their records.
    pub(super) bytes: u64,
}

impl LogTable {
    /// Looks up a damaged shard.
    #[must_use]
    pub(crate) fn damaged_entry(&self, key: &ShardKey) -> Option<ShardEntry> {
        self.damaged.entries.get(key).copied()
    }

    /// Returns a stripe's damaged shards, and those that the disk cannot read.
    pub(in crate::store) fn impaired(&self, stripe: &StripeId) -> Vec<ShardEntry> {
        if self.usage().damaged == 0 {
            return Vec::new();
        }
        let first = ShardKey { stripe: *stripe, index: 0 };
        let damaged = self.damaged.entries.range(first..).take_while(|(key, _)| key.stripe == *stripe);
        let held = self.shards.from(Bound::Included(first)).take_while(|shard| shard.stripe == *stripe);
        let unreadable = held.filter(|shard| !shard.is_readable()).filter_map(|shard| self.unpack(shard));
        damaged.map(|(_, entry)| *entry).chain(unreadable).collect()
    }

    /// Returns the keys of all damaged and unreadable shards.
    pub(in crate::store) fn impaired_keys(&self) -> impl Iterator<Item = ShardKey> {
        self.damaged.entries.keys().copied().chain(self.unreadable())
    }

    /// Returns the damaged shards whose records are in a segment.
    pub(super) fn damaged_in(&self, segment: u64) -> impl Iterator<Item = ShardKey> {
        self.damaged.entries.iter().filter(move |(_, entry)| entry.location.segment == segment).map(|(key, _)| *key)
    }

    /// Keeps the record of a shard that now counts as missing.
    pub(in crate::store) fn keep_damaged(&mut self, key: ShardKey, entry: ShardEntry) {
        self.remove_damaged(&key);
        self.add_live_bytes(entry.location.segment, entry.extent());
        self.damaged.bytes += entry.extent();
        self.damaged.entries.insert(key, ShardEntry { state_record: None, unreadable: false, ..entry });
    }

    pub(super) fn remove_damaged(&mut self, key: &ShardKey) {
        if let Some(entry) = self.damaged.entries.remove(key) {
            self.sub_live_bytes(entry.location.segment, entry.extent());
            self.damaged.bytes -= entry.extent();
        }
    }

    /// Forgets a damaged shard if its record is in `segment`, whose file is gone.
    pub(in crate::store) fn forget_damaged_in(&mut self, key: &ShardKey, segment: u64) {
        if self.damaged_entry(key).is_some_and(|entry| entry.location.segment == segment) {
            self.remove_damaged(key);
        }
    }

    /// Applies compaction's copy of a damaged shard. It never replaces an intact shard, or revives a deleted one.
    pub(super) fn apply_damaged_copy(&mut self, header: &RecordHeader) {
        let key = key_of(header);
        self.add_dead_record(key, header.generation, header.segment);
        let is_deleted =
            self.tombstones.get(&key).is_some_and(|tomb| !tomb.damaged && tomb.generation >= header.generation);
        if !is_deleted
            && self.entry(&key).is_none()
            && let Some(entry) = ShardEntry::of(header, self.trash_ms)
        {
            self.keep_damaged(key, entry);
        }
    }

    /// Applies a shard record that failed verification at startup. It may be a torn write, so any earlier record of the
    /// shard is preferred.
    pub(in crate::store) fn apply_unverified(&mut self, header: &RecordHeader) {
        let key = key_of(header);
        self.add_record(header);
        if self.damaged_entry(&key).is_some() {
            self.add_dead_record(key, header.generation, header.segment);
        } else {
            self.apply_damaged_copy(header);
        }
    }

    /// Updates a damaged shard's state from a tombstone with the flag `damaged`. Any other tombstone deletes the shard.
    pub(super) fn apply_tombstone_to_damaged(&mut self, header: &RecordHeader) {
        let key = key_of(header);
        let covered = self.damaged.entries.get_mut(&key).filter(|entry| entry.generation <= header.generation);
        match covered {
            Some(entry) if header.damaged => {
                // Keep the greater of the old and new values: both only increase, and the tombstones of version 0.6
                // contain neither.
                let complete = header.complete || entry.info.complete;
                let touched = header.touched.max(entry.info.touched);
                entry.set_state(&RecordHeader { complete, touched, ..*header }, self.trash_ms);
            }
            Some(_) => self.remove_damaged(&key),
            None => {}
        }
    }
}
