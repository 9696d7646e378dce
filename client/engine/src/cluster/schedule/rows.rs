//! The fetched bytes of a stripe, by *row*: the blocks at the same offset in all its shards.
//!
//! Any k blocks of a row give all its data, whichever read has fetched them.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use potluck_proto::blocks::BLOCK_LEN;
use potluck_proto::id::NodeId;
use potluck_proto::stripe::{Scheme, SignedHeader};

use super::choice::{ColumnNeed, ShardSet};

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

    /// The ranges of data shards that hold these bytes of data, in order.
    pub(in crate::cluster) fn parts(self, range: &Range<u64>) -> Vec<(usize, Range<u64>)> {
        let shards = range.start / self.shard_len..range.end.div_ceil(self.shard_len);
        let part = |shard: u64| {
            let start = shard * self.shard_len;
            (shard as usize, range.start.saturating_sub(start)..self.shard_len.min(range.end - start))
        };
        shards.map(part).collect()
    }

    /// The range of each shard that these rows cover.
    pub(super) fn span(self, rows: &Range<u64>) -> Range<u64> {
        rows.start * ROW_LEN..self.shard_len.min(rows.end * ROW_LEN)
    }

    /// The bytes of data in a row, without the last shards' padding.
    pub(super) fn data_in(self, row: u64) -> u64 {
        let span = self.span(&(row..row + 1));
        let of_shard = |shard: u64| overlap(&span, &(0..self.data_len.saturating_sub(shard * self.shard_len)));
        (0..self.scheme.k() as u64).map(of_shard).sum()
    }
}

pub(super) fn overlap(one: &Range<u64>, other: &Range<u64>) -> u64 {
    one.end.min(other.end).saturating_sub(one.start.max(other.start))
}

/// The rows that a range of a shard touches.
pub(super) fn rows_of(range: &Range<u64>) -> Range<u64> {
    range.start / ROW_LEN..range.end.div_ceil(ROW_LEN)
}

/// Verified bytes of one shard. They may reach beyond the row that holds them.
#[derive(Debug, Clone)]
pub(super) struct ShardPiece {
    pub(super) index: usize,
    pub(super) start: u64,
    pub(super) bytes: Bytes,
    /// The bytes are a copy, and keep no larger buffer alive.
    pub(super) is_detached: bool,
}

impl ShardPiece {
    fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }

    fn slice(&self, range: &Range<u64>) -> Bytes {
        self.bytes.slice((range.start - self.start) as usize..(range.end - self.start) as usize)
    }
}

/// A range of a data shard, or the means to rebuild it.
#[derive(Debug)]
pub(in crate::cluster) enum Segment {
    Fetched(Bytes),
    /// The same range of k other shards, each with its index.
    Coded {
        index: usize,
        siblings: Vec<(usize, Bytes)>,
    },
}

#[derive(Debug, Default)]
pub(super) struct Row {
    pieces: Vec<ShardPiece>,
    pub(super) here: ShardSet,
    /// The shards that are on their way, and not late.
    pub(super) coming: ShardSet,
    /// The holders whose block in this row is damaged, each with the index of its shard.
    pub(super) damaged: BTreeSet<(usize, NodeId)>,
    /// A shard's index for each read that waits for it.
    pub(super) wanted: Vec<usize>,
    /// The bytes of data that reads have taken.
    pub(super) served: u64,
    /// The number of the last plan that has dealt with the row.
    pub(super) planned: u64,
}

impl Row {
    pub(super) fn need(&self, k: usize) -> ColumnNeed {
        let wanted = self.wanted.iter().fold(0, |set, index| set | 1 << index);
        ColumnNeed { k, wanted, covered: self.here | self.coming }
    }

    /// Whether some read waits for more than is here.
    pub(super) fn is_awaited(&self, k: usize) -> bool {
        self.wanted.iter().any(|index| !self.gives(*index, k))
    }

    pub(super) fn gives(&self, index: usize, k: usize) -> bool {
        self.here >> index & 1 == 1 || self.pieces.len() >= k
    }

    pub(super) fn put(&mut self, piece: ShardPiece, k: usize) {
        if !self.gives(piece.index, k) {
            self.here |= 1 << piece.index;
            self.pieces.push(piece);
        }
    }

    /// The longest start of a range that this row's pieces give, and its end. The row must [give](Self::gives) it.
    pub(super) fn segment(&self, index: usize, range: Range<u64>) -> (Segment, u64) {
        if let Some(piece) = self.pieces.iter().find(|piece| piece.index == index) {
            let end = range.end.min(piece.end());
            return (Segment::Fetched(piece.slice(&(range.start..end))), end);
        }
        let end = self.pieces.iter().map(ShardPiece::end).fold(range.end, u64::min);
        let siblings = self.pieces.iter().map(|piece| (piece.index, piece.slice(&(range.start..end)))).collect();
        (Segment::Coded { index, siblings }, end)
    }

    /// Copies the row's own bytes out of the answers that they came in. Returns how many they are.
    pub(super) fn detach(&mut self, span: &Range<u64>) -> usize {
        for piece in self.pieces.iter_mut().filter(|piece| !piece.is_detached) {
            let bytes = Bytes::copy_from_slice(&piece.slice(span));
            *piece = ShardPiece { index: piece.index, start: span.start, bytes, is_detached: true };
        }
        self.pieces.iter().map(|piece| piece.bytes.len()).sum()
    }
}
