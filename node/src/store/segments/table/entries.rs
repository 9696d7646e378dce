//! What the store's in-memory table knows about a record in the log: its key, its location, and the details of a shard
//! or a *fact* (a head, member record or live set). A *segment* is one file of the log.

use potluck_proto::id::StripeId;
use potluck_proto::stripe::Scheme;

use crate::store::segments::format::{RecordHeader, RecordKind};
use crate::store::{ShardInfo, ShardKey, ShardState};

/// What a record is about: a shard or a fact. Records that change or delete a shard have that shard's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RecordKey {
    /// `RecordKind::Shard`, or the kind of the fact.
    pub(crate) kind: RecordKind,
    /// The id of the stripe, vault or member.
    pub(crate) id: [u8; 32],
    /// The shard's position in its stripe; 0 for a fact.
    pub(crate) index: usize,
}

impl RecordKey {
    pub(crate) fn shard(key: ShardKey) -> Self {
        Self { kind: RecordKind::Shard, id: key.stripe.0, index: key.index }
    }

    pub(crate) fn fact(kind: RecordKind, id: [u8; 32]) -> Self {
        Self { kind, id, index: 0 }
    }

    pub(crate) fn is_shard(&self) -> bool {
        self.kind == RecordKind::Shard
    }

    /// Returns the shard's key. For a fact, it matches no shard.
    pub(crate) fn shard_key(&self) -> ShardKey {
        ShardKey { stripe: StripeId(self.id), index: self.index }
    }
}

/// The location of a record in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordLocation {
    /// The segment's number.
    pub segment: u64,
    /// The offset in that segment.
    pub offset: u64,
}

impl RecordLocation {
    pub(crate) fn of(header: &RecordHeader) -> Self {
        Self { segment: header.segment, offset: header.offset }
    }
}

/// The table's entry for a stored shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardEntry {
    /// Where its newest record is.
    pub location: RecordLocation,
    /// Where the newest record is that has changed its state since, as by trashing it.
    pub(crate) state_record: Option<RecordLocation>,
    /// Bytes of stripe header.
    pub(crate) stripe_header_len: u32,
    /// Bytes of the hash tree that verifies its blocks.
    pub(crate) tree_len: u32,
    /// The sequence number of the put that stored it.
    pub(crate) generation: u64,
    /// Its public metadata.
    pub info: ShardInfo,
    /// Whether the last read failed, so that the shard counts as missing.
    pub unreadable: bool,
}

impl ShardEntry {
    /// Creates the entry for a shard's record. Returns `None` if the record's scheme is invalid.
    pub(super) fn from_header(header: &RecordHeader, trash_retention_ms: u64) -> Option<Self> {
        let mut entry = Self {
            location: RecordLocation::of(header),
            state_record: None,
            stripe_header_len: header.stripe_header_len,
            tree_len: header.tree_len,
            generation: header.generation,
            info: ShardInfo {
                index: header.index.into(),
                state: ShardState::Live,
                complete: false,
                protected_through_live_set: 0,
                len: header.payload_len,
                scheme: Scheme::new(header.scheme.0.into(), header.scheme.1.into()).ok()?,
                vault: header.vault,
            },
            unreadable: false,
        };
        entry.set_state(header, trash_retention_ms);
        Some(entry)
    }

    /// Copies the state from a record. Records of earlier releases store when a trashed shard expires, and
    /// `trash_retention_ms` converts that to the time of trashing.
    pub(super) fn set_state(&mut self, header: &RecordHeader, trash_retention_ms: u64) {
        let trashed =
            header.trashed.map(|trashed| ShardState::Trash { since_ms: trashed.since_ms(trash_retention_ms) });
        self.info.state = trashed.unwrap_or(ShardState::Live);
        self.info.complete = header.complete;
        self.info.protected_through_live_set = header.protected_through_live_set;
    }

    /// Returns the length of the shard's record.
    #[must_use]
    pub fn record_len(&self) -> u64 {
        self.lengths().record_len()
    }

    /// Returns where the shard begins, in bytes from the start of its record.
    #[must_use]
    pub fn payload_at(&self) -> u64 {
        self.lengths().payload_at()
    }

    /// Returns a record header with only this shard's lengths, for computing its layout.
    fn lengths(&self) -> RecordHeader {
        let bare = RecordHeader::bare(RecordKind::Shard, [0; 32], 0);
        RecordHeader {
            stripe_header_len: self.stripe_header_len,
            tree_len: self.tree_len,
            payload_len: self.info.len,
            ..bare
        }
    }
}

/// A head, member record or live set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FactEntry {
    /// Where its newest record is.
    pub(crate) location: RecordLocation,
    /// Bytes of payload.
    pub(crate) len: u32,
}

impl FactEntry {
    /// Returns the length of the fact's record.
    pub(crate) fn record_len(&self) -> u64 {
        RecordHeader { payload_len: self.len, ..RecordHeader::bare(RecordKind::Head, [0; 32], 0) }.record_len()
    }
}
