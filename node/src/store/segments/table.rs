//! The in-memory view of the store's log: each shard's current record, and the live bytes of each *segment* (log file).
//!
//! The writer applies each record after syncing it. Recovery applies the same records in the same order with the same
//! code, so it rebuilds an equal table.
//!
//! A record is *live* while it is needed, and *dead* once it is superseded or deleted. The kinds of record are:
//!
//! - A shard. Its *generation* is the sequence number of the put that stored it.
//! - A *state record* (`Trash`, `Restore` or `Complete`), which changes the flags of one generation: whether it is in
//!   the trash, and whether k shards of its stripe were confirmed to exist.
//! - A *tombstone*, which deletes (*covers*) all generations up to its own. With the flag `damaged`, it makes the shard
//!   count as missing but keeps its bytes.
//! - A *fact*: a head, member record or live set. Only the newest for each key counts.
//!
//! This file changes the table, and `queries` reads it.

mod counters;
mod damaged;
mod entries;
mod packed;
mod queries;
mod shards;
#[cfg(test)]
mod tests;
mod tombstones;

use std::collections::{BTreeMap, BTreeSet};

pub use self::counters::SegmentStats;
use self::counters::{LogSizes, ShardUsage};
use self::damaged::DamagedShards;
pub(crate) use self::entries::{FactEntry, RecordKey};
pub use self::entries::{RecordLocation, ShardEntry};
use self::packed::PackedShard;
pub(crate) use self::queries::StripePage;
use self::shards::ShardMap;
use self::tombstones::Tombstones;
use super::changes::{ChangeFeed, ShardChange};
use super::format::{RECORD_HEADER_LEN, RecordHeader, RecordKind};
use crate::store::{ShardKey, ShardState};

/// Whether the disk can read a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Readability {
    Readable,
    Unreadable,
}

/// The current state of the whole log.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct LogTable {
    shards: ShardMap,
    pub(super) damaged: DamagedShards,
    /// When each trashed shard was trashed, in milliseconds of running time.
    trash: BTreeMap<ShardKey, u64>,
    /// How long shards stay in the trash. Old records store only when a shard expires, and subtracting this gives when
    /// it was trashed.
    trash_retention_ms: u64,
    /// The tombstones, and the dead shard records. A tombstone stays live as long as a record that it covers is on
    /// disk.
    pub(super) tombstones: Tombstones,
    facts: BTreeMap<(RecordKind, [u8; 32]), FactEntry>,
    /// The shards that may have a conflicting record on disk, from a write that failed. Their next state change is
    /// written as a full copy with a new generation, which overrides that record.
    with_failed_write: BTreeSet<ShardKey>,
    /// The shards that recovery has taken out of the trash, because their `Restore` record may have been lost. Their
    /// next state change is written even if it looks redundant.
    presumed_live: BTreeSet<ShardKey>,
    pub(super) sizes: LogSizes,
    usage: ShardUsage,
    /// Tells the inventory which stripes have gained or lost a shard here. A move to the trash counts as a loss.
    pub(super) changes: ChangeFeed,
}

impl LogTable {
    /// Creates an empty table for a store whose shards stay in the trash for `trash_retention_ms`.
    #[must_use]
    pub(crate) fn new(trash_retention_ms: u64) -> Self {
        Self { trash_retention_ms, ..Self::default() }
    }

    /// Applies a durable record. Records must come in sequence order.
    pub(crate) fn apply(&mut self, header: &RecordHeader) {
        self.sizes.add_record(header);
        match header.kind {
            RecordKind::Shard if header.damaged => self.apply_damaged_record(header),
            RecordKind::Shard => self.apply_shard(header),
            RecordKind::Trash | RecordKind::Restore | RecordKind::Complete => self.apply_state(header),
            RecordKind::Delete => self.apply_tombstone(header),
            RecordKind::Head | RecordKind::Member | RecordKind::LiveSet => self.apply_fact(header),
            RecordKind::Padding | RecordKind::Footer => {}
        }
    }

    /// Makes a shard record the current one, unless a tombstone covers it.
    fn apply_shard(&mut self, header: &RecordHeader) {
        let key = header.shard_key();
        let is_deleted = self.tombstones.get(&key).is_some_and(|tombstone| tombstone.generation >= header.generation);
        match ShardEntry::from_header(header, self.trash_retention_ms) {
            Some(entry) if !is_deleted => self.insert(key, entry),
            _ => self.tombstones.add_dead_record(key, header.generation, header.segment),
        }
    }

    /// Changes the state of a shard, if the record is about its current generation.
    fn apply_state(&mut self, header: &RecordHeader) {
        let key = header.shard_key();
        let Some(mut entry) = self.entry(&key) else { return };
        if entry.generation != header.generation {
            return;
        }
        self.subtract_from_counters(&key, &entry);
        self.presumed_live.remove(&key);
        entry.set_state(header, self.trash_retention_ms);
        entry.state_record = Some(RecordLocation::of(header));
        self.store_and_count(key, entry);
    }

    /// Removes the shard that a tombstone covers, and remembers the tombstone.
    fn apply_tombstone(&mut self, header: &RecordHeader) {
        let key = header.shard_key();
        if let Some(entry) = self.entry(&key).filter(|entry| entry.generation <= header.generation) {
            self.remove(key, &entry);
            self.with_failed_write.remove(&key);
            self.presumed_live.remove(&key);
            // Add the shard to the damaged ones for now. `DamagedShards::apply_tombstone` below removes it again,
            // unless the tombstone marks it as damaged.
            self.keep_damaged(key, entry);
        }
        self.damaged.apply_tombstone(header, self.trash_retention_ms, &mut self.sizes);
        self.tombstones.insert(header, &mut self.sizes);
    }

    fn apply_fact(&mut self, header: &RecordHeader) {
        let fact = FactEntry { location: RecordLocation::of(header), len: header.payload_len };
        if let Some(older) = self.facts.insert((header.kind, header.key), fact) {
            self.sizes.sub_live_bytes(older.location.segment, older.record_len());
        }
        self.sizes.add_live_bytes(header.segment, fact.record_len());
    }

    /// Notes records whose write or sync failed. They may be on disk, but are never relied on.
    pub(crate) fn record_failed_write(&mut self, headers: &[RecordHeader]) {
        for header in headers {
            let key = header.shard_key();
            match header.kind {
                RecordKind::Shard => {
                    self.tombstones.add_dead_record(key, header.generation, header.segment);
                    // If the failed record has another generation, it would override the current one after a restart.
                    if self.shards.get(&key).is_some_and(|entry| entry.generation != header.generation) {
                        self.with_failed_write.insert(key);
                    }
                }
                RecordKind::Delete | RecordKind::Trash | RecordKind::Restore | RecordKind::Complete => {
                    self.with_failed_write.insert(key);
                }
                _ => {}
            }
        }
    }

    /// Counts a copy that compaction has written, and that then failed verification, as dead.
    pub(crate) fn record_bad_copy(&mut self, header: &RecordHeader) {
        self.sizes.add_record(header);
        self.record_failed_write(std::slice::from_ref(header));
    }

    /// Makes `entry` the shard's current record. An earlier record becomes dead.
    fn insert(&mut self, key: ShardKey, entry: ShardEntry) {
        self.damaged.remove(&key, &mut self.sizes);
        if let Some(older) = self.entry(&key) {
            self.subtract_from_counters(&key, &older);
            self.tombstones.add_dead_record(key, older.generation, older.location.segment);
            if older.generation != entry.generation {
                self.with_failed_write.remove(&key);
            }
        }
        self.presumed_live.remove(&key);
        self.store_and_count(key, entry);
    }

    /// Removes a shard, whose current entry is `entry`. Its record becomes dead.
    fn remove(&mut self, key: ShardKey, entry: &ShardEntry) {
        self.subtract_from_counters(&key, entry);
        if let Some(shard) = self.shards.remove(&key)
            && shard.protection_if_live().is_some()
        {
            self.changes.push(ShardChange { stripe: key.stripe, vault: shard.vault, is_loss: true });
        }
        self.tombstones.add_dead_record(key, entry.generation, entry.location.segment);
    }

    /// Stores an entry, adds it to all counters, and reports any change to the change feed. To update an entry, call
    /// `subtract_from_counters` on the old one first.
    fn store_and_count(&mut self, key: ShardKey, entry: ShardEntry) {
        self.sizes.add_live_bytes(entry.location.segment, entry.record_len());
        if let Some(state_record) = entry.state_record {
            self.sizes.add_live_bytes(state_record.segment, RECORD_HEADER_LEN as u64);
        }
        self.usage.add(&entry);
        if let ShardState::Trash { since_ms } = entry.info.state {
            self.trash.insert(key, since_ms);
        }
        let shard = PackedShard::pack(key, &entry);
        // Report a change if the shard has become live, has stopped being live (`None`), or has a new *protection*: the
        // number of the last live set that must not trash it.
        let previous = self.shards.insert(shard).and_then(|replaced| replaced.protection_if_live());
        let current = shard.protection_if_live();
        if previous != current {
            self.changes.push(ShardChange { stripe: key.stripe, vault: shard.vault, is_loss: current.is_none() });
        }
    }

    /// Subtracts an entry from all counters. The entry itself stays.
    fn subtract_from_counters(&mut self, key: &ShardKey, entry: &ShardEntry) {
        self.sizes.sub_live_bytes(entry.location.segment, entry.record_len());
        if let Some(state_record) = entry.state_record {
            self.sizes.sub_live_bytes(state_record.segment, RECORD_HEADER_LEN as u64);
        }
        self.usage.subtract(entry);
        self.trash.remove(key);
    }

    /// Takes every shard out of the trash that was trashed in or before `segment`, which may have lost a record that
    /// revived it. Keeping too much is safer than keeping too little.
    pub(crate) fn revive_trash_up_to(&mut self, segment: u64) {
        let trashed: Vec<ShardKey> = self.trash.keys().copied().collect();
        for key in trashed {
            let Some(mut entry) = self.entry(&key) else { continue };
            let trashed_in_segment = entry.state_record.unwrap_or(entry.location).segment;
            if trashed_in_segment <= segment {
                self.subtract_from_counters(&key, &entry);
                entry.info.state = ShardState::Live;
                self.store_and_count(key, entry);
                self.presumed_live.insert(key);
            }
        }
    }

    /// Marks the shard at `location` as unreadable or readable. Returns false if it has moved.
    pub(crate) fn set_readability(
        &mut self,
        key: ShardKey,
        location: RecordLocation,
        readability: Readability,
    ) -> bool {
        let Some(mut entry) = self.entry(&key).filter(|entry| entry.location == location) else { return false };
        self.subtract_from_counters(&key, &entry);
        entry.unreadable = readability == Readability::Unreadable;
        self.store_and_count(key, entry);
        true
    }

    /// Drops the shard at `location` without a tombstone. It reappears at the next startup.
    pub(crate) fn remove_until_restart(&mut self, key: ShardKey, location: RecordLocation) {
        if let Some(entry) = self.entry(&key).filter(|entry| entry.location == location) {
            self.remove(key, &entry);
        }
    }

    /// Keeps compaction from removing a segment that may hold records which the table does not know.
    pub(crate) fn exclude_from_compaction(&mut self, segment: u64) {
        self.sizes.mark_unreadable_parts(segment);
        self.tombstones.add_unread_segment(segment);
    }

    /// Forgets the dead records of `keys` in a durably removed segment, and any tombstones that only they needed. Call
    /// it in batches before [`LogTable::remove_segment`].
    pub(crate) fn forget_dead(&mut self, segment: u64, keys: &[ShardKey]) {
        self.tombstones.forget_dead(segment, keys, &mut self.sizes);
    }

    /// Forgets a durably removed segment. Its live records must have been copied.
    pub(crate) fn remove_segment(&mut self, segment: u64) {
        self.sizes.remove_segment(segment);
        self.tombstones.remove_segment(segment, &mut self.sizes);
    }

    /// Forgets tombstones that no longer cover any record.
    pub(crate) fn drop_unneeded_tombstones(&mut self) {
        self.tombstones.drop_unneeded(&mut self.sizes);
    }
}
