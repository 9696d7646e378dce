//! The header with which each record in the store's log begins. See FORMAT.md, "Segments".
//!
//! A *segment* is one file of the log. In a shard's record the header is followed by the stripe header, the *hash tree*
//! that verifies the shard's blocks of 64 KiB, and the payload. A *state record* changes a shard's flags, and a
//! *tombstone* (`RecordKind::Delete`) deletes the shard, or marks it as damaged.

use potluck_proto::coding::block_tree::{VALUE_LEN, block_count};
use potluck_proto::encoding::Decoder;
use potluck_proto::id::{Digest, StripeId};
use potluck_proto::stripe::{SHARDS_LIMIT, Scheme};

use super::{
    ALIGNED_FROM, BLOCK, CHECKSUM_LEN, COMPLETE, DAMAGED, FormatError, PAYLOAD_LIMIT, RECORD_HEADER_LEN, RECORD_MAGIC,
    RECORD_VERSION, RecordKind, STRIPE_HEADER_LIMIT, StoreId, TRASHED,
};
use crate::store::{ShardKey, VaultTag};

/// In the field that stores a `TrashTime`, this bit marks the time of trashing rather than of expiry. Programs that
/// predate the flag read such a value as an expiry that never comes, and keep the shard.
const SINCE_FLAG: u64 = 1 << 63;

/// A shard's trash timestamp, in milliseconds of running time, which advances only while the node runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrashTime {
    /// When it was trashed. The node's current settings decide how long it stays.
    Since(u64),
    /// When it expires. Only earlier releases write this.
    Until(u64),
}

impl TrashTime {
    /// Encodes the field.
    #[must_use]
    pub(crate) fn to_field(self) -> u64 {
        match self {
            Self::Since(since_ms) => since_ms | SINCE_FLAG,
            Self::Until(until_ms) => until_ms & !SINCE_FLAG,
        }
    }

    /// Decodes the field.
    #[must_use]
    pub(crate) fn from_field(field: u64) -> Self {
        if field & SINCE_FLAG != 0 { Self::Since(field & !SINCE_FLAG) } else { Self::Until(field) }
    }

    /// Returns when the shard was trashed. For an expiry, that is `trash_retention_ms` earlier, so that the shard still
    /// expires on time.
    #[must_use]
    pub(crate) fn since_ms(self, trash_retention_ms: u64) -> u64 {
        match self {
            Self::Since(since_ms) => since_ms,
            Self::Until(until_ms) => until_ms.saturating_sub(trash_retention_ms),
        }
    }
}

/// The fixed part of a record. It has all that recovery needs, and a finished segment's footer repeats it verbatim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordHeader {
    /// The record's type.
    pub kind: RecordKind,
    /// The stripe, vault or member that it is about; zeros for padding and footers.
    pub key: [u8; 32],
    /// Which of the stripe's shards; 0 where the record is not about one.
    pub index: u8,
    /// The numbers of data and parity shards; zeros unless this is a shard.
    pub scheme: (u8, u8),
    /// The stripe's vault; zeros unless this is a shard.
    pub vault: VaultTag,
    /// Whether k shards of the stripe were once confirmed to exist. Repair tells a loss from an abandoned upload by
    /// this.
    pub complete: bool,
    /// Whether the shard has failed verification.
    ///
    /// On a tombstone, the flag means that the shard counts as missing, but that its bytes are kept for their intact
    /// blocks. On a shard record, it marks compaction's copy of those bytes, whose `payload_hash` is their
    /// `damaged_digest`.
    pub damaged: bool,
    /// The trash timestamp, if the shard is in the trash.
    pub trashed: Option<TrashTime>,
    /// The highest live set number that a writer has sent with this shard. A prune up to that number may be older than
    /// the upload and so omit the stripe. Only a later live set can trash the shard.
    pub protected_through_live_set: u64,
    /// Identifies one put of the shard, by that put's sequence number.
    ///
    /// If a shard is put at sequence 10, its state records and compaction's copies of it have generation 10. A
    /// tombstone at 20 has generation 20, and deletes all generations up to that, even a record that a failed put has
    /// left on disk. A new put at 30 is then not affected by any of those records.
    pub generation: u64,
    /// Increases with every record. The upper 32 bits are the segment number.
    pub sequence: u64,
    /// The id of the store that has written the record.
    pub store: StoreId,
    /// The number of the segment that the record was written to.
    pub segment: u64,
    /// Where the record begins in the segment, in bytes.
    pub offset: u64,
    /// When it was written, in milliseconds since 1970. Informational only.
    pub time_ms: u64,
    /// Bytes of the stripe header, which follows this header.
    pub stripe_header_len: u32,
    /// Bytes of the hash tree, which follows the stripe header.
    pub tree_len: u32,
    /// Bytes of payload.
    pub payload_len: u32,
    /// BLAKE3 of the payload. For a shard it equals the hash in the stripe header.
    pub payload_hash: Digest,
}

/// BLAKE3 of the empty input.
pub(super) const EMPTY_DIGEST: Digest = Digest([
    0xaf, 0x13, 0x49, 0xb9, 0xf5, 0xf9, 0xa1, 0xa6, 0xa0, 0x40, 0x4d, 0xea, 0x36, 0xdc, 0xc9, 0x49, 0x9b, 0xcb, 0x25,
    0xc9, 0xad, 0xc1, 0x12, 0xb7, 0xcc, 0x9a, 0x93, 0xca, 0xe4, 0x1f, 0x32, 0x62,
]);

/// Returns the bytes that a shard's record takes in a segment, given the lengths of its stripe header and its payload.
pub(crate) fn shard_record_len(stripe_header_len: usize, shard_len: usize) -> u64 {
    let tree_len = block_count(shard_len as u64) * VALUE_LEN as u64;
    let [stripe_header_len, tree_len, payload_len] = [stripe_header_len as u32, tree_len as u32, shard_len as u32];
    RecordHeader { stripe_header_len, tree_len, payload_len, ..RecordHeader::bare(RecordKind::Shard, [0; 32], 0) }
        .record_len()
}

impl RecordHeader {
    /// Creates the header of a record without a body. The writer fills in its location.
    #[must_use]
    pub fn bare(kind: RecordKind, key: [u8; 32], index: u8) -> Self {
        Self {
            kind,
            key,
            index,
            scheme: (0, 0),
            vault: VaultTag::default(),
            complete: false,
            damaged: false,
            trashed: None,
            protected_through_live_set: 0,
            generation: 0,
            sequence: 0,
            store: StoreId([0; 16]),
            segment: 0,
            offset: 0,
            time_ms: 0,
            stripe_header_len: 0,
            tree_len: 0,
            payload_len: 0,
            payload_hash: EMPTY_DIGEST,
        }
    }

    /// Like `bare`, for a record that stores, changes or deletes this shard.
    pub(in crate::store) fn about_shard(kind: RecordKind, key: ShardKey) -> Self {
        Self::bare(kind, key.stripe.0, key.index as u8)
    }

    /// Returns the key of the shard that this record is about, if it is about one.
    pub(in crate::store) fn shard_key(&self) -> ShardKey {
        ShardKey { stripe: StripeId(self.key), index: self.index.into() }
    }

    /// Returns whether the record and its payload are block-aligned. Long payloads are, so that they can be written
    /// without copying.
    #[must_use]
    pub fn is_aligned(&self) -> bool {
        self.payload_len as usize >= ALIGNED_FROM
    }

    /// Returns where the payload begins, in bytes from the start of the record.
    #[must_use]
    pub fn payload_at(&self) -> u64 {
        let front = RECORD_HEADER_LEN as u64 + u64::from(self.stripe_header_len) + u64::from(self.tree_len);
        if self.is_aligned() { front.next_multiple_of(BLOCK as u64) } else { front }
    }

    /// Returns the length of the whole record. An aligned record also ends at a block boundary.
    #[must_use]
    pub fn record_len(&self) -> u64 {
        let end = self.payload_at() + u64::from(self.payload_len);
        if self.is_aligned() { end.next_multiple_of(BLOCK as u64) } else { end }
    }

    /// Returns the flags byte, as the log and the index store it.
    pub(in crate::store) fn flags(&self) -> u8 {
        let mut flags = 0;
        for (is_set, flag) in [(self.complete, COMPLETE), (self.trashed.is_some(), TRASHED), (self.damaged, DAMAGED)] {
            flags |= if is_set { flag } else { 0 };
        }
        flags
    }

    /// Encodes the header.
    #[must_use]
    pub fn encode(&self) -> [u8; RECORD_HEADER_LEN] {
        let mut bytes = [0; RECORD_HEADER_LEN];
        let (checked, checksum) = bytes.split_at_mut(RECORD_HEADER_LEN - CHECKSUM_LEN);
        let mut at = 0;
        let mut append = |field: &[u8]| {
            checked[at..at + field.len()].copy_from_slice(field);
            at += field.len();
        };
        append(&RECORD_MAGIC);
        append(&RECORD_VERSION.to_le_bytes());
        append(&[self.kind as u8, self.index, self.flags(), self.scheme.0, self.scheme.1, 0]);
        for length in [self.stripe_header_len, self.tree_len, self.payload_len] {
            append(&length.to_le_bytes());
        }
        let trashed = self.trashed.map_or(0, TrashTime::to_field);
        for number in [self.protected_through_live_set, trashed, self.generation, self.sequence] {
            append(&number.to_le_bytes());
        }
        append(&self.vault.0);
        for number in [self.offset, self.time_ms] {
            append(&number.to_le_bytes());
        }
        append(&self.key);
        append(&self.store.0);
        append(self.payload_hash.as_bytes());
        checksum.copy_from_slice(blake3::hash(checked).as_bytes());
        bytes
    }

    /// Decodes and validates a header. Trailing bytes are ignored.
    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        let mut decoder = verify_header_bytes(bytes)?;
        let kind = RecordKind::from_byte(decoder.u8("kind")?).ok_or(FormatError::Field("an unknown kind of record"))?;
        let index = decoder.u8("index")?;
        let flags = decoder.u8("flags")?;
        let scheme = (decoder.u8("k")?, decoder.u8("m")?);
        if flags & !(COMPLETE | TRASHED | DAMAGED) != 0 || decoder.u8("zero")? != 0 {
            return Err(FormatError::Field("unknown flags"));
        }
        let stripe_header_len = decoder.u32("header length")?;
        let tree_len = decoder.u32("tree length")?;
        let payload_len = decoder.u32("payload length")?;
        let protected_through_live_set = decoder.u64("touched")?;
        let trash_field = decoder.u64("trashed")?;
        let generation = decoder.u64("generation")?;
        let sequence = decoder.u64("sequence")?;
        let segment = sequence >> 32;
        let vault = VaultTag(decoder.array("vault")?);

        let header = Self {
            kind,
            index,
            scheme,
            vault,
            complete: flags & COMPLETE != 0,
            damaged: flags & DAMAGED != 0,
            trashed: (flags & TRASHED != 0).then(|| TrashTime::from_field(trash_field)),
            protected_through_live_set,
            generation,
            sequence,
            segment,
            offset: decoder.u64("offset")?,
            time_ms: decoder.u64("time")?,
            key: decoder.array("key")?,
            store: StoreId(decoder.array("store")?),
            stripe_header_len,
            tree_len,
            payload_len,
            payload_hash: decoder.id("payload hash")?,
        };
        decoder.finish()?;
        if trash_field != 0 && header.trashed.is_none() {
            return Err(FormatError::Field("a time in the trash of what is not there"));
        }
        header.check()?;
        Ok(header)
    }

    /// Checks that the fields are consistent with each other.
    fn check(&self) -> Result<(), FormatError> {
        let are_lengths_valid = match self.kind {
            RecordKind::Shard => {
                let tree_len = block_count(self.payload_len.into()) * VALUE_LEN as u64;
                let scheme = Scheme::new(self.scheme.0.into(), self.scheme.1.into());
                self.stripe_header_len as usize <= STRIPE_HEADER_LIMIT
                    && u64::from(self.tree_len) == tree_len
                    && scheme.is_ok_and(|scheme| usize::from(self.index) < scheme.n())
            }
            RecordKind::Delete | RecordKind::Trash | RecordKind::Restore | RecordKind::Complete => {
                self.stripe_header_len == 0 && self.tree_len == 0 && self.payload_len == 0
            }
            RecordKind::Head | RecordKind::Member | RecordKind::LiveSet | RecordKind::Padding | RecordKind::Footer => {
                self.stripe_header_len == 0 && self.tree_len == 0
            }
        };
        if !are_lengths_valid || self.payload_len as usize > PAYLOAD_LIMIT {
            return Err(FormatError::Field("a length outside its range"));
        }
        let is_well_placed = self.offset.is_multiple_of(BLOCK as u64) || !self.is_aligned();
        if !is_well_placed || self.offset < BLOCK as u64 {
            return Err(FormatError::Field("a place where no record can be"));
        }
        if self.kind != RecordKind::Shard && (self.scheme, self.vault) != ((0, 0), VaultTag::default()) {
            return Err(FormatError::Field("a scheme or a vault of what is not a shard"));
        }
        if usize::from(self.index) >= SHARDS_LIMIT || self.generation > self.sequence {
            return Err(FormatError::Field("an index or a generation outside its range"));
        }
        Ok(())
    }

    /// Checks that the record was written for this location.
    pub fn expect_at(&self, store: StoreId, segment: u64, offset: u64) -> Result<(), FormatError> {
        let is_here = self.store == store && self.segment == segment && self.offset == offset;
        if is_here { Ok(()) } else { Err(FormatError::Elsewhere) }
    }
}

/// Checks a header's magic number, checksum and version, and returns a decoder for the fields that follow.
fn verify_header_bytes(bytes: &[u8]) -> Result<Decoder<'_>, FormatError> {
    let Some(bytes) = bytes.get(..RECORD_HEADER_LEN) else { return Err(FormatError::Truncated) };
    let (checked, checksum) = bytes.split_at(RECORD_HEADER_LEN - CHECKSUM_LEN);
    let mut decoder = Decoder::new(checked);
    if decoder.array::<8>("magic")? != RECORD_MAGIC {
        return Err(FormatError::Magic("record"));
    }
    // Check this first, so that a flipped bit in the version counts as damage.
    if blake3::hash(checked).as_bytes() != checksum {
        return Err(FormatError::Checksum("record header"));
    }
    let version = decoder.version("record", RECORD_VERSION)?;
    if version != RECORD_VERSION {
        return Err(FormatError::Version(version));
    }
    Ok(decoder)
}
