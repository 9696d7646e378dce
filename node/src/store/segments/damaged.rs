//! Reads what is left of damaged and unreadable shards, and drops them once they are no longer needed.
//!
//! One bad sector corrupts one block of 64 KiB. The shard counts as missing, but its other blocks may be the only way
//! to decode those offsets of the stripe. No payload is verified here: the reader checks each block against the
//! stripe's header. *Impaired* means damaged or unreadable.
//!
//! A *damaged* shard has failed verification, and an *unreadable* one causes disk errors. A shard's record in the log
//! has a *front* (record header, stripe header, and the *tree* of its blocks' hashes) before its payload.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use potluck_proto::coding::block_tree;
use potluck_proto::coding::block_tree::{BLOCK_LEN, BlockTree};
use potluck_proto::id::StripeId;
use potluck_proto::stripe::SignedHeader;

use super::format::{RECORD_LEN, RecordHeader, RecordKind};
use super::log::{PendingRecord, lock};
use super::reading::MAX_LOOKUPS;
use super::table::ShardEntry;
use super::{SegmentStore, lock_key, state_header};
use crate::store::{ShardInfo, ShardKey, ShardRead, ShardState, StoreError};

/// Returns the tombstone (deletion record) that marks a shard as damaged and records its state, `held`.
pub(super) fn tombstone(key: ShardKey, held: &ShardInfo) -> RecordHeader {
    let header =
        RecordHeader { damaged: true, ..RecordHeader::bare(RecordKind::Delete, key.stripe.0, key.index as u8) };
    state_header(header, held)
}

/// The byte ranges of a shard record's parts in its segment (log file), according to the in-memory table.
pub(super) struct RecordRanges {
    pub(super) stripe_and_tree: Range<u64>,
    pub(super) payload: Range<u64>,
}

impl RecordRanges {
    pub(super) fn of(entry: &ShardEntry) -> Self {
        let stripe = entry.location.offset + RECORD_LEN as u64;
        let payload = entry.location.offset + entry.payload_at();
        Self {
            stripe_and_tree: stripe..stripe + u64::from(entry.header_len + entry.tree_len),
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
    pub fn damaged(&self, stripe: &StripeId) -> Vec<ShardInfo> {
        lock(&self.table).impaired(stripe).iter().map(|entry| entry.info).collect()
    }

    /// Returns up to `limit` damaged or unreadable shards, in order and starting after `after`.
    #[must_use]
    pub(crate) fn damaged_keys(&self, after: Option<ShardKey>, limit: usize) -> Vec<ShardKey> {
        let mut keys = Vec::from_iter(lock(&self.table).impaired_keys().filter(|key| Some(*key) > after));
        keys.sort_unstable();
        keys.truncate(limit);
        keys
    }

    /// Reads the stripe's header from a damaged or unreadable shard, if that part is intact.
    #[must_use]
    pub(crate) fn header_of_damaged(&self, key: ShardKey) -> Option<SignedHeader> {
        self.intact_front(key, &self.impaired_entry(key)?).header
    }

    /// Reads a range of a damaged or unreadable shard, widened to whole blocks; an empty range is the whole shard.
    /// Blocks that the disk cannot read come back as zeros, and a damaged stripe header as an empty one.
    pub(crate) fn read_damaged(&self, key: ShardKey, range: Range<u64>) -> Result<ShardRead, StoreError> {
        for _ in 0..MAX_LOOKUPS {
            let entry = self.impaired_entry(key).ok_or(StoreError::NotFound)?;
            let len = u64::from(entry.info.len);
            if range.end > len || range.start > range.end {
                return Err(StoreError::Range);
            }
            let wide = if range.is_empty() {
                0..len
            } else {
                block_tree::widen_to_blocks(range.start, range.end - range.start, len)
            };
            let read = self.read_impaired(key, &entry, wide);
            // Compaction may have moved the shard and removed its segment meanwhile.
            if self.impaired_entry(key).is_none_or(|now| now.location == entry.location) {
                return read.map_err(|error| StoreError::Unreadable(error.to_string()));
            }
        }
        Err(StoreError::Unreadable("it moved each time it was looked for".into()))
    }

    /// Records whether a damaged shard's vault still needs it. Does nothing for any other shard.
    pub(crate) fn set_damaged_state(&self, key: ShardKey, state: ShardState) -> Result<(), StoreError> {
        self.append_for_damaged(key, |held| tombstone(key, &ShardInfo { state, ..held })).map(drop)
    }

    /// Deletes a damaged shard, and returns whether there was one. The store does not check that it was replaced.
    pub(crate) fn delete_damaged(&self, key: ShardKey) -> Result<bool, StoreError> {
        self.append_for_damaged(key, |_| RecordHeader::bare(RecordKind::Delete, key.stripe.0, key.index as u8))
    }

    /// Appends the tombstone that `record` builds from a damaged shard's state. Returns false if there is no such
    /// shard.
    fn append_for_damaged(
        &self,
        key: ShardKey,
        record: impl FnOnce(ShardInfo) -> RecordHeader,
    ) -> Result<bool, StoreError> {
        // The lock excludes a concurrent put, whose new shard the tombstone would delete.
        let _claim = self.locks.lock(lock_key(key));
        let Some(entry) = lock(&self.table).damaged_entry(&key) else { return Ok(false) };
        self.check_space_for_small_record(RecordKind::Delete)?;
        let job = PendingRecord::new(&*self.disk, record(entry.info), &[], &[], &[]);
        self.log.append(job).map_err(|error| self.append_failed(error))?;
        Ok(true)
    }

    fn impaired_entry(&self, key: ShardKey) -> Option<ShardEntry> {
        lock(&self.table).impaired(&key.stripe).into_iter().find(|entry| entry.info.index == key.index)
    }

    /// Reads a block-aligned range of the payload, with the stripe header and the hash tree.
    fn read_impaired(&self, key: ShardKey, entry: &ShardEntry, range: Range<u64>) -> io::Result<ShardRead> {
        let segment = entry.location.segment;
        let payload = RecordRanges::of(entry).payload;
        let IntactFront { header, tree } = self.intact_front(key, entry);
        let header = header.map(|header| header.bytes().clone()).unwrap_or_default();
        let offset = range.start;
        if let Some(tree) = tree {
            let data = self.read_blocks(segment, payload.start + range.start..payload.start + range.end);
            return Ok(ShardRead { header, tree, offset, data });
        }
        // The front is damaged, so the payload is probably intact. Recompute the hash tree from it.
        let whole = self.read_padded(segment, payload)?;
        let data = whole.slice(range.start as usize..range.end as usize);
        Ok(ShardRead { header, tree: block_tree::chaining_values(&whole), offset, data })
    }

    fn intact_front(&self, key: ShardKey, entry: &ShardEntry) -> IntactFront {
        let Ok(mut stripe) = self.read_padded(entry.location.segment, RecordRanges::of(entry).stripe_and_tree) else {
            return IntactFront::default();
        };
        let tree = stripe.split_off(entry.header_len as usize);
        // A copy, so that a cached header does not pin the disk's buffer.
        let header = SignedHeader::decode_known(Bytes::copy_from_slice(&stripe), &key.stripe).ok();
        let root = header.as_ref().and_then(|header| header.shards.get(key.index));
        let tree = BlockTree::from_bytes(&tree, entry.info.len.into()).ok().filter(|tree| Some(&tree.root()) == root);
        IntactFront { header, tree }
    }

    /// Reads whole blocks of a payload, with zeros in place of those that the disk cannot read.
    fn read_blocks(&self, segment: u64, range: Range<u64>) -> Bytes {
        self.read_padded(segment, range.clone()).unwrap_or_else(|_| {
            let mut bytes = vec![0; (range.end - range.start) as usize];
            for (block, start) in bytes.chunks_mut(BLOCK_LEN).zip(range.step_by(BLOCK_LEN)) {
                if let Ok(read) = self.read_padded(segment, start..start + block.len() as u64) {
                    block.copy_from_slice(&read);
                }
            }
            bytes.into()
        })
    }

    /// Reads a range of a segment, with zeros beyond the end of a truncated file.
    pub(super) fn read_padded(&self, segment: u64, range: Range<u64>) -> io::Result<Bytes> {
        let len = (range.end - range.start) as usize;
        let bytes = self.files.get(&*self.disk, segment)?.read_at(range)?;
        if bytes.len() == len {
            return Ok(bytes);
        }
        let mut padded = Vec::from(bytes);
        padded.resize(len, 0);
        Ok(padded.into())
    }
}
