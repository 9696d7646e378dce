//! The byte counts that the store's in-memory table keeps up to date, so that no query has to scan all records.
//!
//! `LogSizes` counts by *segment*, one file of the log, and tells compaction where there is space to reclaim. A record
//! is *live* while it is needed, and *dead* afterwards. `ShardUsage` counts by the shards' state and vault, for reports
//! and quotas.

use std::collections::{BTreeMap, btree_map};

use super::ShardEntry;
use crate::store::segments::format::{BLOCK, RECORD_HEADER_LEN, RecordHeader};
use crate::store::{ShardState, StoreUsage, VaultTag};

/// Statistics of a segment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SegmentStats {
    /// Bytes written, without its footer.
    pub bytes: u64,
    /// Bytes of live records.
    pub live: u64,
    /// Records, padding included.
    pub(crate) records: u64,
    /// Whether parts of the segment are unreadable, so that it must not be removed.
    pub(crate) has_unreadable_parts: bool,
}

impl SegmentStats {
    /// Returns the bytes that compaction would free.
    #[must_use]
    pub fn dead(&self) -> u64 {
        self.bytes.saturating_sub(self.live)
    }

    /// Returns whether the segment may be removed, and its live records fit into `space_for_copies` bytes.
    pub(crate) fn can_be_emptied_into(&self, space_for_copies: u64) -> bool {
        !self.has_unreadable_parts && self.live <= space_for_copies
    }
}

/// The sizes of the log and of each segment.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct LogSizes {
    pub(super) segments: BTreeMap<u64, SegmentStats>,
    /// Bytes of all segments.
    pub(super) bytes: u64,
    /// Records of all segments, padding included.
    pub(super) records: u64,
}

impl LogSizes {
    /// Registers a new or recovered segment, which begins with a header block.
    pub(crate) fn begin_segment(&mut self, segment: u64) {
        self.segments.entry(segment).or_default().bytes += BLOCK as u64;
        self.bytes += BLOCK as u64;
    }

    /// Adds a record to the sizes of its segment and of the log.
    pub(super) fn add_record(&mut self, header: &RecordHeader) {
        let stats = self.segments.entry(header.segment).or_default();
        stats.bytes += header.record_len();
        stats.records += 1;
        self.bytes += header.record_len();
        self.records += 1;
    }

    pub(super) fn add_live_bytes(&mut self, segment: u64, bytes: u64) {
        self.segments.entry(segment).or_default().live += bytes;
    }

    pub(super) fn sub_live_bytes(&mut self, segment: u64, bytes: u64) {
        let stats = self.segments.entry(segment).or_default();
        stats.live = stats.live.saturating_sub(bytes);
    }

    pub(super) fn mark_unreadable_parts(&mut self, segment: u64) {
        self.segments.entry(segment).or_default().has_unreadable_parts = true;
    }

    pub(super) fn remove_segment(&mut self, segment: u64) {
        if let Some(stats) = self.segments.remove(&segment) {
            self.bytes -= stats.bytes;
            self.records -= stats.records;
        }
    }

    /// Returns a segment's statistics, which are zeros for an unknown segment.
    pub(crate) fn of_segment(&self, segment: u64) -> SegmentStats {
        self.segments.get(&segment).copied().unwrap_or_default()
    }

    /// Returns the size that all segment files have once they are finished. Each then has a footer that repeats its
    /// record headers, and about two more blocks.
    #[must_use]
    pub(crate) fn file_bytes(&self) -> u64 {
        self.bytes + self.records * RECORD_HEADER_LEN as u64 + self.segments.len() as u64 * 2 * BLOCK as u64
    }
}

/// The bytes that shards occupy.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct ShardUsage {
    /// Here `damaged` counts only unreadable shards. `DamagedShards` counts those that have failed verification.
    pub(super) totals: StoreUsage,
    /// Bytes of the shards that are not in the trash, by vault, without headers and overhead. Quotas use this.
    pub(super) vault_bytes: BTreeMap<VaultTag, u64>,
}

impl ShardUsage {
    pub(super) fn add(&mut self, entry: &ShardEntry) {
        match entry.info.state {
            _ if entry.unreadable => self.totals.damaged += entry.record_len(),
            ShardState::Live => {
                self.totals.live += entry.record_len();
                self.totals.shards += 1;
                *self.vault_bytes.entry(entry.info.vault).or_default() += u64::from(entry.info.len);
            }
            ShardState::Trash { .. } => self.totals.trash += entry.record_len(),
        }
    }

    pub(super) fn subtract(&mut self, entry: &ShardEntry) {
        match entry.info.state {
            _ if entry.unreadable => self.totals.damaged -= entry.record_len(),
            ShardState::Live => {
                self.totals.live -= entry.record_len();
                self.totals.shards -= 1;
                if let btree_map::Entry::Occupied(mut vault_bytes) = self.vault_bytes.entry(entry.info.vault) {
                    *vault_bytes.get_mut() -= u64::from(entry.info.len);
                    if *vault_bytes.get() == 0 {
                        vault_bytes.remove();
                    }
                }
            }
            ShardState::Trash { .. } => self.totals.trash -= entry.record_len(),
        }
    }
}
