//! Converts a `ShardEntry` to and from narrow integers and flag bits, which take less memory. `LogTable`, the store's
//! in-memory view of its log, has one such entry for each shard.

use potluck_proto::coding::block_tree::{VALUE_LEN, block_count};
use potluck_proto::id::StripeId;
use potluck_proto::stripe::Scheme;

use super::{RecordLocation, ShardEntry};
use crate::store::{ShardInfo, ShardKey, ShardState, VaultTag};

// The bits of `PackedShard::flags`.
const COMPLETE: u8 = 1;
const TRASHED: u8 = 2;
const UNREADABLE: u8 = 4;

/// A shard's key and its `ShardEntry`, without the time at which it was trashed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PackedShard {
    pub(crate) stripe: StripeId,
    pub(crate) vault: VaultTag,
    /// The sequence number of the put that stored it.
    pub(crate) generation: u64,
    /// The highest live set number that a writer has sent with the shard. If the shard was written after prune 7, only
    /// prune 8 or a later one may trash it. The number grows by one with each prune, so 32 bits are enough.
    pub(crate) protected_through_live_set: u32,
    /// The number of the log file with its record, and the offset there.
    pub(crate) segment: u32,
    pub(crate) offset: u32,
    /// Segment and offset of the newest record that has changed its flags; segment 0 if there is none.
    pub(crate) state_record: (u32, u32),
    /// Bytes of the shard.
    pub(crate) len: u32,
    /// Bytes of its stripe's header.
    pub(crate) stripe_header_len: u32,
    pub(crate) index: u8,
    /// The numbers of data and parity shards.
    pub(crate) scheme: (u8, u8),
    /// Whether k shards of its stripe were confirmed to exist, and whether it is in the trash or unreadable.
    pub(crate) flags: u8,
}

impl PackedShard {
    pub(super) fn pack(key: ShardKey, entry: &ShardEntry) -> Self {
        let mut flags = 0;
        for (is_set, flag) in [
            (entry.info.complete, COMPLETE),
            (matches!(entry.info.state, ShardState::Trash { .. }), TRASHED),
            (entry.unreadable, UNREADABLE),
        ] {
            flags |= if is_set { flag } else { 0 };
        }
        // The format keeps segment numbers, offsets and record counts below 2^32.
        Self {
            stripe: key.stripe,
            vault: entry.info.vault,
            generation: entry.generation,
            protected_through_live_set: u32::try_from(entry.info.protected_through_live_set).unwrap_or(u32::MAX),
            segment: entry.location.segment as u32,
            offset: entry.location.offset as u32,
            state_record: entry
                .state_record
                .map_or((0, 0), |location| (location.segment as u32, location.offset as u32)),
            len: entry.info.len,
            stripe_header_len: entry.stripe_header_len,
            index: key.index as u8,
            scheme: (entry.info.scheme.k() as u8, entry.info.scheme.m() as u8),
            flags,
        }
    }

    pub(super) fn key(&self) -> ShardKey {
        ShardKey { stripe: self.stripe, index: self.index.into() }
    }

    pub(super) fn is_readable(&self) -> bool {
        self.flags & UNREADABLE == 0
    }

    /// Returns `protected_through_live_set`, if the shard is readable and not in the trash. The table reports every
    /// change of this value to the inventory, through its `ChangeFeed`.
    pub(super) fn protection_if_live(&self) -> Option<u32> {
        (self.flags & (TRASHED | UNREADABLE) == 0).then_some(self.protected_through_live_set)
    }

    /// Expands the fields. `since_ms` looks up when the shard was trashed. Returns `None` if the scheme is invalid.
    pub(super) fn unpack(&self, since_ms: impl FnOnce(&ShardKey) -> u64) -> Option<ShardEntry> {
        let state = if self.flags & TRASHED == 0 {
            ShardState::Live
        } else {
            ShardState::Trash { since_ms: since_ms(&self.key()) }
        };
        let (state_segment, state_offset) = self.state_record;
        let state_record = RecordLocation { segment: state_segment.into(), offset: state_offset.into() };
        Some(ShardEntry {
            location: RecordLocation { segment: self.segment.into(), offset: self.offset.into() },
            state_record: (state_segment != 0).then_some(state_record),
            stripe_header_len: self.stripe_header_len,
            // The length of the hash tree follows from the shard's: it has one value for each block.
            tree_len: (block_count(self.len.into()) * VALUE_LEN as u64) as u32,
            generation: self.generation,
            info: ShardInfo {
                index: self.index.into(),
                state,
                complete: self.flags & COMPLETE != 0,
                protected_through_live_set: self.protected_through_live_set.into(),
                len: self.len,
                scheme: Scheme::new(self.scheme.0.into(), self.scheme.1.into()).ok()?,
                vault: self.vault,
            },
            unreadable: !self.is_readable(),
        })
    }
}
