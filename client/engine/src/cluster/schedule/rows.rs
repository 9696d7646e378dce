//! Holds the fetched bytes of a stripe while reads wait for them, by *row*: the 64 KiB *blocks* at the same offset in
//! all its shards. Any k blocks of a row give all its data, whichever read has fetched them.
//!
//! A `ShardSet` is a bit mask with one bit for each shard index. A request is *late* once it has taken far longer than
//! predicted, and a *planning pass* is one run of `planning` over all waiting reads.
//!
//! A stripe's data is cut into k consecutive parts: data shard i has the bytes from `i * shard_len` on.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use potluck_proto::coding::block_tree::BLOCK_LEN;
use potluck_proto::id::NodeId;
use potluck_proto::stripe::{Scheme, SignedHeader};

use super::choice::{RowNeed, ShardSet, has_shard};

/// The bytes of each shard in one row.
pub(super) const ROW_LEN: u64 = BLOCK_LEN as u64;

/// The sizes of a stripe, in bytes.
#[derive(Debug, Clone, Copy)]
pub(in crate::cluster) struct StripeLayout {
    pub(in crate::cluster) scheme: Scheme,
    pub(in crate::cluster) shard_len: u64,
    pub(in crate::cluster) data_len: u64,
}

impl StripeLayout {
    pub(in crate::cluster) fn of(header: &SignedHeader) -> Self {
        Self { scheme: header.scheme, shard_len: header.shard_len.into(), data_len: header.data_len.into() }
    }

    /// Splits a range of the stripe's data by the data shards that hold it. Returns each shard's index, and the range
    /// within that shard.
    pub(in crate::cluster) fn shard_ranges(self, data_range: &Range<u64>) -> Vec<(usize, Range<u64>)> {
        let mut shard_ranges = Vec::new();
        for shard_index in data_range.start / self.shard_len..data_range.end.div_ceil(self.shard_len) {
            let shard_start = shard_index * self.shard_len;
            let start = data_range.start.saturating_sub(shard_start);
            let end = self.shard_len.min(data_range.end - shard_start);
            shard_ranges.push((shard_index as usize, start..end));
        }
        shard_ranges
    }

    /// The range of each shard that these rows cover.
    pub(super) fn byte_range_of_rows(self, rows: &Range<u64>) -> Range<u64> {
        rows.start * ROW_LEN..self.shard_len.min(rows.end * ROW_LEN)
    }

    /// The bytes of data in a row, without the last shards' padding.
    pub(super) fn data_len_of_row(self, row: u64) -> u64 {
        let row_range = self.byte_range_of_rows(&(row..row + 1));
        let data_len_of = |shard_index: u64| self.data_len.saturating_sub(shard_index * self.shard_len);
        (0..self.scheme.k() as u64).map(|shard_index| overlap(&row_range, &(0..data_len_of(shard_index)))).sum()
    }
}

/// Returns how many bytes two ranges share.
pub(super) fn overlap(left: &Range<u64>, right: &Range<u64>) -> u64 {
    left.end.min(right.end).saturating_sub(left.start.max(right.start))
}

/// The rows that a range of a shard touches.
pub(super) fn rows_of(range: &Range<u64>) -> Range<u64> {
    range.start / ROW_LEN..range.end.div_ceil(ROW_LEN)
}

/// Verified bytes of one shard. They may reach beyond the row that holds them.
#[derive(Debug, Clone)]
pub(super) struct ShardSlice {
    pub(super) index: usize,
    pub(super) start: u64,
    pub(super) bytes: Bytes,
    /// The bytes are a copy, and keep no larger buffer alive.
    pub(super) is_detached: bool,
}

impl ShardSlice {
    fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }

    fn slice(&self, range: &Range<u64>) -> Bytes {
        self.bytes.slice((range.start - self.start) as usize..(range.end - self.start) as usize)
    }
}

/// A range of a data shard, or the means to rebuild it.
#[derive(Debug)]
pub(in crate::cluster) enum DataSegment {
    Fetched(Bytes),
    /// The range of shard `index` must be decoded from the same range of k other shards, each given with its index.
    NeedsDecoding {
        index: usize,
        other_shards: Vec<(usize, Bytes)>,
    },
}

/// The blocks of one row that have arrived, and the reads that wait for them.
#[derive(Debug, Default)]
pub(super) struct Row {
    slices: Vec<ShardSlice>,
    /// The shards whose block has arrived.
    pub(super) received: ShardSet,
    /// The shards that are in flight, and not late.
    pub(super) in_flight: ShardSet,
    /// The holders whose block in this row is damaged, each with the index of its shard.
    pub(super) damaged: BTreeSet<(usize, NodeId)>,
    /// One entry for each waiting read: the index of the shard that it wants.
    pub(super) wanted_shards: Vec<usize>,
    /// The bytes of data that reads have taken. They show whether the row has data left that a later read may want.
    pub(super) served_bytes: u64,
    /// The number of the last planning pass that has dealt with the row, so that each pass does so only once.
    pub(super) planned_in: Option<u64>,
}

impl Row {
    /// Returns which shards reads want, and which have arrived or are in flight.
    pub(super) fn need(&self, k: usize) -> RowNeed {
        let wanted = self.wanted_shards.iter().fold(0, |set, index| set | 1 << index);
        RowNeed { k, wanted, covered: self.received | self.in_flight }
    }

    /// Whether a read waits for a block that can be neither served nor decoded yet.
    pub(super) fn is_awaited(&self, k: usize) -> bool {
        self.wanted_shards.iter().any(|index| !self.can_serve(*index, k))
    }

    /// Whether the block of shard `index` has arrived or can be decoded.
    pub(super) fn can_serve(&self, index: usize, k: usize) -> bool {
        has_shard(self.received, index) || self.slices.len() >= k
    }

    /// Whether any block has arrived.
    pub(super) fn has_blocks(&self) -> bool {
        self.received != 0
    }

    /// Stops counting on the block of shard `index` that is in flight.
    pub(super) fn stop_expecting(&mut self, index: usize) {
        self.in_flight &= !(1 << index);
    }

    /// Records that one read no longer waits for shard `index`, and has taken `served_bytes` from this row.
    pub(super) fn remove_reader(&mut self, index: usize, served_bytes: u64) {
        if let Some(position) = self.wanted_shards.iter().position(|wanted| *wanted == index) {
            self.wanted_shards.swap_remove(position);
        }
        self.served_bytes += served_bytes;
    }

    /// Prepares a row that no read waits for to be kept for later reads. Forgets the requests in flight, and also the
    /// damage, because repair may replace those blocks before the next read.
    pub(super) fn reset_for_cache(&mut self) {
        self.in_flight = 0;
        self.damaged.clear();
    }

    /// Adds a shard's bytes, unless they are no longer needed.
    pub(super) fn add_slice(&mut self, slice: ShardSlice, k: usize) {
        if !self.can_serve(slice.index, k) {
            self.received |= 1 << slice.index;
            self.slices.push(slice);
        }
    }

    /// Returns the longest prefix of `range` that this row's slices cover, and its end. `can_serve` must hold for
    /// `index`.
    pub(super) fn segment(&self, index: usize, range: Range<u64>) -> (DataSegment, u64) {
        if let Some(slice) = self.slices.iter().find(|slice| slice.index == index) {
            let end = range.end.min(slice.end());
            return (DataSegment::Fetched(slice.slice(&(range.start..end))), end);
        }
        let end = self.slices.iter().map(ShardSlice::end).fold(range.end, u64::min);
        let other_shards = self.slices.iter().map(|slice| (slice.index, slice.slice(&(range.start..end)))).collect();
        (DataSegment::NeedsDecoding { index, other_shards }, end)
    }

    /// Copies the row's bytes, which are the range `span` of each shard, out of the larger replies that hold them, so
    /// that those can be freed. Returns the size of the row's bytes.
    pub(super) fn copy_out_of_replies(&mut self, span: &Range<u64>) -> usize {
        for slice in self.slices.iter_mut().filter(|slice| !slice.is_detached) {
            let bytes = Bytes::copy_from_slice(&slice.slice(span));
            *slice = ShardSlice { index: slice.index, start: span.start, bytes, is_detached: true };
        }
        self.slices.iter().map(|slice| slice.bytes.len()).sum()
    }
}
