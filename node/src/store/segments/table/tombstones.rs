//! Decides how long the store must keep each *tombstone*, the log record that deletes a shard.
//!
//! A deleted shard's own record stays on disk, as a *dead* record, until compaction removes its *segment* (log file).
//! Without the tombstone, the next start would replay that record and bring the shard back. So if a shard was put in
//! segment 1 and deleted in segment 5, the tombstone is needed until segment 1 is gone.
//!
//! A *generation* identifies one put of a shard. A tombstone *covers* all generations up to its own.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use potluck_proto::id::StripeId;

use super::RecordLocation;
use super::counters::LogSizes;
use crate::store::ShardKey;
use crate::store::segments::format::{RECORD_HEADER_LEN, RecordHeader};
use crate::store::segments::pages::{Pages, Row};

/// A shard record that is superseded or deleted, or that a failed write may have left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DeadRecord {
    stripe: StripeId,
    generation: u64,
    segment: u32,
    index: u8,
}

impl DeadRecord {
    fn shard_key(&self) -> ShardKey {
        ShardKey { stripe: self.stripe, index: self.index.into() }
    }
}

impl Row for DeadRecord {
    type Key = (ShardKey, u64, u32);

    fn key(&self) -> Self::Key {
        (self.shard_key(), self.generation, self.segment)
    }
}

/// A shard's newest tombstone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tombstone {
    /// Where its record is.
    pub(crate) location: RecordLocation,
    /// The newest generation that it deletes.
    pub(crate) generation: u64,
    /// Whether it marks the shard as damaged, rather than deleted.
    pub(crate) damaged: bool,
}

/// The tombstones, and the records that they are needed for. Methods that take `sizes` update the live bytes there.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Tombstones {
    pub(super) newest: BTreeMap<ShardKey, Tombstone>,
    /// The dead shard records that are still on disk.
    dead: Pages<DeadRecord>,
    /// Segments that could not be read completely. They may hold any record, so they keep all tombstones needed.
    unread_segments: BTreeSet<u64>,
}

impl Tombstones {
    pub(super) fn get(&self, key: &ShardKey) -> Option<&Tombstone> {
        self.newest.get(key)
    }

    /// Makes this record the newest tombstone of its shard.
    pub(super) fn insert(&mut self, header: &RecordHeader, sizes: &mut LogSizes) {
        let tombstone =
            Tombstone { location: RecordLocation::of(header), generation: header.generation, damaged: header.damaged };
        if let Some(older) = self.newest.insert(header.shard_key(), tombstone) {
            sizes.sub_live_bytes(older.location.segment, RECORD_HEADER_LEN as u64);
        }
        sizes.add_live_bytes(header.segment, RECORD_HEADER_LEN as u64);
    }

    pub(super) fn add_dead_record(&mut self, key: ShardKey, generation: u64, segment: u64) {
        self.dead.insert(DeadRecord {
            stripe: key.stripe,
            generation,
            segment: segment as u32,
            index: key.index as u8,
        });
    }

    /// Notes a segment that could not be read completely.
    pub(crate) fn add_unread_segment(&mut self, segment: u64) {
        self.unread_segments.insert(segment);
    }

    /// Returns the shard's tombstone, if it is in `segment` and must outlive that segment.
    #[must_use]
    pub(crate) fn needed_in(&self, key: &ShardKey, segment: u64) -> Option<Tombstone> {
        let tombstone = self.newest.get(key).filter(|tombstone| tombstone.location.segment == segment)?;
        self.is_needed(key, tombstone, Some(segment)).then_some(*tombstone)
    }

    /// Returns whether a segment other than `besides` may hold a record that this tombstone covers.
    fn is_needed(&self, key: &ShardKey, tombstone: &Tombstone, besides: Option<u64>) -> bool {
        let is_other_segment = |segment: u64| besides != Some(segment);
        let is_covered = |dead: &DeadRecord| dead.generation <= tombstone.generation;
        self.unread_segments.iter().any(|segment| is_other_segment(*segment))
            || self.dead_records_of(*key).any(|dead| is_covered(dead) && is_other_segment(dead.segment.into()))
    }

    fn dead_records_of(&self, key: ShardKey) -> impl Iterator<Item = &DeadRecord> {
        self.dead.range_from(Bound::Included((key, 0, 0))).take_while(move |dead| dead.shard_key() == key)
    }

    /// Returns the shards with a dead record or a tombstone in a segment. Used when its records cannot be listed.
    #[must_use]
    pub(crate) fn shards_with_records_in(&self, segment: u64) -> Vec<ShardKey> {
        let dead = self.dead.iter().filter(|dead| u64::from(dead.segment) == segment).map(DeadRecord::shard_key);
        let tombstones = self.newest.iter().filter(|(_, tombstone)| tombstone.location.segment == segment);
        dead.chain(tombstones.map(|(key, _)| *key)).collect()
    }

    /// Forgets the dead records of `keys` in a durably removed segment, and any tombstones that only they needed.
    pub(super) fn forget_dead(&mut self, segment: u64, keys: &[ShardKey], sizes: &mut LogSizes) {
        for key in keys {
            let removed: Vec<_> =
                self.dead_records_of(*key).filter(|dead| u64::from(dead.segment) == segment).map(Row::key).collect();
            for dead in removed {
                self.dead.remove(&dead);
            }
            self.drop_if_unneeded(key, sizes);
        }
    }

    /// Notes that a segment was durably removed. If it was the last unread one, tombstones may no longer be needed.
    pub(super) fn remove_segment(&mut self, segment: u64, sizes: &mut LogSizes) {
        if self.unread_segments.remove(&segment) && self.unread_segments.is_empty() {
            self.drop_unneeded(sizes);
        }
    }

    /// Forgets tombstones that no longer cover any record.
    pub(super) fn drop_unneeded(&mut self, sizes: &mut LogSizes) {
        let keys: Vec<ShardKey> = self.newest.keys().copied().collect();
        for key in &keys {
            self.drop_if_unneeded(key, sizes);
        }
    }

    fn drop_if_unneeded(&mut self, key: &ShardKey, sizes: &mut LogSizes) {
        if let Some(tombstone) = self.newest.get(key).copied()
            && !self.is_needed(key, &tombstone, None)
        {
            self.newest.remove(key);
            sizes.sub_live_bytes(tombstone.location.segment, RECORD_HEADER_LEN as u64);
        }
    }
}
