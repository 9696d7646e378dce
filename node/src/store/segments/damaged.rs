//! Reads what is left of damaged and unreadable shards, and drops damaged ones once they are no longer needed.
//!
//! A *damaged* shard has failed verification, and an *unreadable* one causes disk errors. *Impaired* means either. Both
//! kinds can be listed and read here, but only a damaged shard can be changed or deleted.
//!
//! One bad sector corrupts one block of 64 KiB. The shard counts as missing, but its other blocks may be the only way
//! to decode those offsets of the stripe. No payload is verified here: the reader checks each block against the
//! stripe's header. A shard's record in the log has a *front* (record header, stripe header, and the *tree* of its
//! blocks' hashes) before its payload.
//!
//! A damaged shard's state is stored in a *tombstone* with the flag `damaged`. Such a tombstone makes the shard count
//! as missing but keeps its bytes, while an ordinary tombstone deletes it.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use potluck_proto::coding::block_tree;
use potluck_proto::coding::block_tree::{BLOCK_LEN, BlockTree};
use potluck_proto::id::StripeId;
use potluck_proto::stripe::SignedHeader;

use super::SegmentStore;
use super::appending::{append_header, damaged_tombstone, tombstone};
use super::format::{RECORD_HEADER_LEN, RecordHeader, RecordKind};
use super::log::lock;
use super::reading::{MAX_LOOKUPS, SegmentReader};
use super::table::{RecordKey, ShardEntry};
use crate::store::{ShardInfo, ShardKey, ShardRead, ShardState, StoreError};

/// The byte ranges of a shard record's parts in its segment (log file), according to the in-memory table.
pub(super) struct RecordRanges {
    pub(super) stripe_and_tree: Range<u64>,
    pub(super) payload: Range<u64>,
}

impl RecordRanges {
    pub(super) fn of(entry: &ShardEntry) -> Self {
        let stripe_header_offset = entry.location.offset + RECORD_HEADER_LEN as u64;
        let payload = entry.location.offset + entry.payload_at();
        Self {
            stripe_and_tree: stripe_header_offset
                ..stripe_header_offset + u64::from(entry.stripe_header_len + entry.tree_len),
            payload: payload..payload + u64::from(entry.info.len),
        }
    }
}

/// Those parts before a damaged record's payload that still match their hashes.
#[derive(Default)]
struct IntactFront {
    header: Option<SignedHeader>,
    tree: Option<BlockTree>,
}

impl SegmentStore {
    /// Returns the damaged and the unreadable shards of a stripe, which `shards_of` omits.
    #[must_use]
    pub fn impaired_shards(&self, stripe: &StripeId) -> Vec<ShardInfo> {
        lock(&self.table).damaged_or_unreadable(stripe).iter().map(|entry| entry.info).collect()
    }

    /// Returns up to `limit` damaged or unreadable shards, in order and starting after `after`.
    #[must_use]
    pub(crate) fn impaired_keys(&self, after: Option<ShardKey>, limit: usize) -> Vec<ShardKey> {
        let mut keys: Vec<ShardKey> = {
            let table = lock(&self.table);
            table.damaged.keys().chain(table.unreadable_keys()).filter(|key| Some(*key) > after).collect()
        };
        keys.sort_unstable();
        keys.truncate(limit);
        keys
    }

    /// Reads the stripe's header from a damaged or unreadable shard, if that part is intact.
    #[must_use]
    pub(crate) fn header_of_impaired(&self, key: ShardKey) -> Option<SignedHeader> {
        ImpairedShard::find(self, key)?.intact_front().header
    }

    /// Reads a range of a damaged or unreadable shard, widened to whole blocks; an empty range is the whole shard.
    /// Blocks that the disk cannot read come back as zeros, and a damaged stripe header as an empty one.
    pub(crate) fn read_impaired(&self, key: ShardKey, range: Range<u64>) -> Result<ShardRead, StoreError> {
        for _ in 0..MAX_LOOKUPS {
            let shard = ImpairedShard::find(self, key).ok_or(StoreError::NotFound)?;
            let len = u64::from(shard.entry.info.len);
            if range.end > len || range.start > range.end {
                return Err(StoreError::Range);
            }
            let widened = if range.is_empty() {
                0..len
            } else {
                block_tree::widen_to_blocks(range.start, range.end - range.start, len)
            };
            let read = shard.read(widened);
            // Compaction may have moved the shard and removed its segment meanwhile.
            let has_moved =
                ImpairedShard::find(self, key).is_some_and(|current| current.entry.location != shard.entry.location);
            if !has_moved {
                return read.map_err(|error| StoreError::Unreadable(error.to_string()));
            }
        }
        Err(StoreError::Unreadable("it moved each time it was looked for".into()))
    }

    /// Records whether a damaged shard's vault still needs it. Does nothing for any other shard.
    pub(crate) fn set_damaged_state(&self, key: ShardKey, state: ShardState) -> Result<(), StoreError> {
        append_if_damaged(self, key, |info| damaged_tombstone(key, &ShardInfo { state, ..info }))?;
        Ok(())
    }

    /// Deletes a damaged shard, and returns whether there was one. The store does not check that it was replaced.
    pub(crate) fn delete_damaged(&self, key: ShardKey) -> Result<bool, StoreError> {
        append_if_damaged(self, key, |_| tombstone(key))
    }
}

/// Appends the tombstone that `make_tombstone` builds from a damaged shard's state. Returns false if there is no such
/// shard.
fn append_if_damaged(
    store: &SegmentStore,
    key: ShardKey,
    make_tombstone: impl FnOnce(ShardInfo) -> RecordHeader,
) -> Result<bool, StoreError> {
    // The lock excludes a concurrent put, whose new shard the tombstone would delete.
    let _key_lock = store.locks.lock(RecordKey::shard(key));
    let Some(entry) = lock(&store.table).damaged_entry(&key) else { return Ok(false) };
    store.space.check_small_record(RecordKind::Delete)?;
    append_header(store, make_tombstone(entry.info))?;
    Ok(true)
}

/// The record of a damaged or unreadable shard.
struct ImpairedShard<'a> {
    reader: &'a SegmentReader,
    key: ShardKey,
    entry: ShardEntry,
}

impl<'a> ImpairedShard<'a> {
    fn find(store: &'a SegmentStore, key: ShardKey) -> Option<Self> {
        let entry = lock(&store.table)
            .damaged_or_unreadable(&key.stripe)
            .into_iter()
            .find(|entry| entry.info.index == key.index)?;
        Some(Self { reader: &store.reader, key, entry })
    }

    /// Reads a block-aligned range of the payload, with the stripe header and the hash tree.
    fn read(&self, range: Range<u64>) -> io::Result<ShardRead> {
        let payload = RecordRanges::of(&self.entry).payload;
        let IntactFront { header, tree } = self.intact_front();
        let header = header.map(|header| header.bytes().clone()).unwrap_or_default();
        let offset = range.start;
        if let Some(tree) = tree {
            let data = self.read_blocks(payload.start + range.start..payload.start + range.end);
            return Ok(ShardRead { header, tree, offset, data });
        }
        // The front is damaged, so the payload is probably intact. Recompute the hash tree from it.
        let whole = self.read_padded(payload)?;
        let data = whole.slice(range.start as usize..range.end as usize);
        let recomputed_tree = block_tree::chaining_values(&whole);
        Ok(ShardRead { header, tree: recomputed_tree, offset, data })
    }

    /// Reads and verifies the front. The tree counts as intact only if the stripe header, which has its root, is too.
    fn intact_front(&self) -> IntactFront {
        let Self { key, entry, .. } = self;
        let Ok(mut header_bytes) = self.read_padded(RecordRanges::of(entry).stripe_and_tree) else {
            return IntactFront::default();
        };
        let tree = header_bytes.split_off(entry.stripe_header_len as usize);
        // A copy, so that a cached header does not pin the disk's buffer.
        let header = SignedHeader::decode_known(Bytes::copy_from_slice(&header_bytes), &key.stripe).ok();
        let root = header.as_ref().and_then(|header| header.shards.get(key.index));
        let tree = BlockTree::from_bytes(&tree, entry.info.len.into()).ok().filter(|tree| Some(&tree.root()) == root);
        IntactFront { header, tree }
    }

    /// Reads whole blocks of a payload, with zeros in place of those that the disk cannot read.
    fn read_blocks(&self, range: Range<u64>) -> Bytes {
        self.read_padded(range.clone()).unwrap_or_else(|_| {
            let mut bytes = vec![0; (range.end - range.start) as usize];
            for (block, start) in bytes.chunks_mut(BLOCK_LEN).zip(range.step_by(BLOCK_LEN)) {
                if let Ok(read) = self.read_padded(start..start + block.len() as u64) {
                    block.copy_from_slice(&read);
                }
            }
            bytes.into()
        })
    }

    /// Reads a range of the shard's segment, with zeros beyond the end of a truncated file. Fails on any disk error.
    fn read_padded(&self, range: Range<u64>) -> io::Result<Bytes> {
        self.reader.read_padded(self.entry.location.segment, range)
    }
}
