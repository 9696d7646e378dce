//! Rebuilds one shard row by row, from whichever blocks of its stripe are intact. This file does no I/O.
//!
//! A *row* is the blocks of 64 KiB at one offset in all shards. Any k intact blocks of a row give the missing one.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use potluck_proto::coding::block_tree;
use potluck_proto::coding::block_tree::{BLOCK_LEN, BlockTree, block_count};
use potluck_proto::coding::codec::Codec;
use potluck_proto::stripe::SignedHeader;

const ROW_LEN: u64 = BLOCK_LEN as u64;

/// The maximum number of bytes in one request. Requests are large because each answer repeats the shard's hash tree.
const REQUEST_BYTES: u64 = 16 * ROW_LEN;

/// Unverified blocks of one shard.
pub(super) struct Blocks {
    pub(super) index: usize,
    /// Where `data` begins in the shard: a multiple of the block length.
    pub(super) offset: u64,
    /// The hash tree of the whole shard: one BLAKE3 chaining value for each block.
    pub(super) tree: Bytes,
    pub(super) data: Bytes,
}

/// A shard that is being rebuilt.
pub(super) struct RowRebuild {
    header: SignedHeader,
    index: usize,
    shard: Vec<u8>,
    /// The rows that `shard` still lacks, each with the verified blocks of other shards by their index.
    missing: BTreeMap<u64, BTreeMap<usize, Bytes>>,
}

impl RowRebuild {
    /// Starts rebuilding shard `index` of a stripe, with all rows missing.
    pub(super) fn new(header: SignedHeader, index: usize) -> Self {
        let missing = (0..block_count(header.shard_len.into())).map(|row| (row, BTreeMap::new())).collect();
        Self { shard: vec![0; header.shard_len as usize], header, index, missing }
    }

    /// Returns the byte ranges of shard `index` that would help to rebuild the missing rows.
    pub(super) fn wanted_from(&self, index: usize) -> Vec<Range<u64>> {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        for (row, _) in self.missing.iter().filter(|(_, siblings)| !siblings.contains_key(&index)) {
            let block = block_tree::widen_to_blocks(row * ROW_LEN, 1, self.header.shard_len.into());
            match ranges.last_mut() {
                Some(last) if last.end == block.start && block.end - last.start <= REQUEST_BYTES => {
                    last.end = block.end
                }
                _ => ranges.push(block),
            }
        }
        ranges
    }

    /// Adds those of the blocks that match the stripe's header.
    pub(super) fn with(mut self, blocks: &Blocks) -> Self {
        let Ok(tree) = BlockTree::from_bytes(&blocks.tree, self.header.shard_len.into()) else { return self };
        if self.header.shards.get(blocks.index) == Some(&tree.root()) {
            for (row, block) in (blocks.offset / ROW_LEN..).zip(blocks.data.chunks(BLOCK_LEN)) {
                if tree.check_block(row, block).is_ok() {
                    self.add(row, blocks.index, blocks.data.slice_ref(block));
                }
            }
        }
        self
    }

    /// Adds a verified block of shard `index`. The row is done if that is the wanted shard, or if it now has k blocks.
    fn add(&mut self, row: u64, index: usize, block: Bytes) {
        let Some(siblings) = self.missing.get_mut(&row) else { return };
        let place = &mut self.shard[(row * ROW_LEN) as usize..][..block.len()];
        if index == self.index {
            place.copy_from_slice(&block);
        } else {
            siblings.insert(index, block);
            let present = Vec::from_iter(siblings.iter().map(|(index, block)| (*index, &block[..])));
            if present.len() < self.header.scheme.k()
                || Codec::new(self.header.scheme).rebuild_into(&present, &[self.index], &mut [place]).is_err()
            {
                return;
            }
        }
        self.missing.remove(&row);
    }

    /// The shard and its tree, if every row was rebuilt and the result matches the stripe's header.
    pub(super) fn finish(self) -> Option<(Bytes, BlockTree)> {
        if !self.missing.is_empty() {
            return None;
        }
        let (root, tree) = block_tree::hash_shard(&self.shard);
        (self.header.shards.get(self.index) == Some(&root)).then(|| (self.shard.into(), tree))
    }
}
