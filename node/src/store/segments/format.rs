//! Encodes and decodes *segments*, the files of the store's log. See FORMAT.md, "Segments".
//!
//! A segment has a header block, and then records. A finished one is *sealed*: it ends with a *footer*, a record that
//! repeats all record headers, and a *seal* block that points to the footer. A shard's record has a *front* (record
//! header, stripe header, and the BLAKE3 *chaining values* that verify each 64 KiB) before its payload. A record's
//! *extent* is its total length.
//!
//! Everything here is pure. Every header has a checksum and names its store, segment and offset, which exposes
//! misdirected writes and stale data. No input makes a decoder panic, and every length is checked against its limit.

use potluck_proto::coding::block_tree::{BlockTree, VALUE_LEN, block_count};
use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::{Digest, StripeId};
use potluck_proto::stripe::{DATA_LIMIT, SHARDS_LIMIT, Scheme, SignedHeader};

use crate::store::VaultTag;

/// The disk block size in bytes. Each batch of records that are written together is aligned to it.
pub const BLOCK: usize = 4096;

/// Payloads of at least this many bytes are block-aligned, so that they can be written without copying. For shorter
/// ones, a copy costs less than the padding at both ends.
pub(crate) const ALIGNED_FROM: usize = 128 << 10;

/// Bytes of a record's header.
pub const RECORD_LEN: usize = 196;

/// Longest payload, in bytes: a shard of a stripe with k = 1.
pub(crate) const PAYLOAD_LIMIT: usize = DATA_LIMIT;

/// Longest stripe header in a record, in bytes.
pub const STRIPE_HEADER_LIMIT: usize = 64 << 10;

/// The most records in a segment. The footer repeats their headers and must fit the payload limit.
pub(crate) const RECORDS_LIMIT: usize = 1 << 15;

/// Newest version of a segment's header and of its seal.
const VERSION: u16 = 1;

/// The only record version that is read or written.
const RECORD_VERSION: u16 = 2;

const SEGMENT_MAGIC: [u8; 8] = *b"potsegmt";
const RECORD_MAGIC: [u8; 8] = *b"potrecrd";
const SEAL_MAGIC: [u8; 8] = *b"potseald";

/// Bytes of a checksum: BLAKE3.
const CHECKSUM_LEN: usize = 32;

/// Sixteen random bytes that identify a store. They are secret, so a sender cannot hide a valid record in a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StoreId(pub [u8; 16]);

/// Why bytes could not be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// The magic number is wrong.
    #[error("not the beginning of a {0}")]
    Magic(&'static str),
    /// This program does not read that format version.
    #[error(
        "format version {0} is not known: {which} Potluck is needed",
        which = if *.0 < RECORD_VERSION { "an older" } else { "a newer" }
    )]
    Version(u16),
    /// The input ends too early.
    #[error("cut off")]
    Truncated,
    /// The named part does not match its hash.
    #[error("the {0} does not match its hash")]
    Checksum(&'static str),
    /// A field has a forbidden value.
    #[error("{0}")]
    Field(&'static str),
    /// The bytes are intact, but belong to another store, segment or offset.
    #[error("written for another place")]
    Elsewhere,
}

impl From<DecodeError> for FormatError {
    fn from(error: DecodeError) -> Self {
        match error {
            DecodeError::Truncated { .. } => Self::Truncated,
            DecodeError::Version { found, .. } => Self::Version(found),
            _ => Self::Field("a field outside its range"),
        }
    }
}

/// The type of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum RecordKind {
    /// A shard, with its stripe's header and its chaining values.
    Shard = 1,
    /// A vault's heads.
    Head = 2,
    /// A member's record.
    Member = 3,
    /// A vault's live set.
    LiveSet = 4,
    /// A tombstone: deletes a shard's records up to this `generation`.
    Delete = 5,
    /// A shard went to the trash.
    Trash = 6,
    /// A shard left the trash.
    Restore = 7,
    /// k shards of the stripe were confirmed to exist.
    Complete = 8,
    /// Fills a batch up to a block boundary.
    Padding = 9,
    /// The headers of all records before it, when the segment is sealed.
    Footer = 10,
}

impl RecordKind {
    pub(super) fn from_byte(byte: u8) -> Option<Self> {
        use RecordKind::{Complete, Delete, Footer, Head, LiveSet, Member, Padding, Restore, Shard, Trash};
        [Shard, Head, Member, LiveSet, Delete, Trash, Restore, Complete, Padding, Footer]
            .into_iter()
            .find(|kind| *kind as u8 == byte)
    }

    /// Returns whether this is a state record, which changes a shard's state.
    #[must_use]
    pub(crate) fn is_state(self) -> bool {
        matches!(self, Self::Trash | Self::Restore | Self::Complete)
    }

    /// Returns whether this is a fact: a record identified by its key alone, where the newest wins.
    #[must_use]
    pub(crate) fn is_fact(self) -> bool {
        matches!(self, Self::Head | Self::Member | Self::LiveSet)
    }
}

/// The first block of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentHeader {
    /// The store that it belongs to.
    pub store: StoreId,
    /// Its number; a newer segment has a greater one.
    pub segment: u64,
    /// Creation time in milliseconds since 1970. Informational only.
    pub created_ms: u64,
}

impl SegmentHeader {
    /// Encodes the block.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut encoder = Encoder::new();
        encoder.raw(&SEGMENT_MAGIC).u16(VERSION).raw(&self.store.0).u64(self.segment).u64(self.created_ms);
        checked_block(encoder)
    }

    /// Reads the block.
    pub fn decode(block: &[u8]) -> Result<Self, FormatError> {
        // The length is that of the magic, the version and the fields.
        let mut decoder = open_block(block, SEGMENT_MAGIC, "segment", 8 + 2 + 16 + 8 + 8)?;
        Ok(Self {
            store: StoreId(decoder.array("store")?),
            segment: decoder.u64("segment")?,
            created_ms: decoder.u64("created")?,
        })
    }
}

/// The last block of a sealed segment. It says where the footer is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seal {
    /// The store that the segment belongs to.
    pub store: StoreId,
    /// The segment.
    pub segment: u64,
    /// Where the footer's record begins, in bytes.
    pub footer: u64,
    /// Records before the footer.
    pub count: u32,
    /// BLAKE3 of the footer's payload, which is their concatenated headers.
    pub headers: Digest,
    /// Length of the segment, this block included, in bytes.
    pub len: u64,
}

impl Seal {
    /// Encodes the block.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut encoder = Encoder::new();
        encoder
            .raw(&SEAL_MAGIC)
            .u16(VERSION)
            .raw(&self.store.0)
            .u64(self.segment)
            .u64(self.footer)
            .u32(self.count)
            .raw(self.headers.as_bytes())
            .u64(self.len);
        checked_block(encoder)
    }

    /// Reads the block.
    pub fn decode(block: &[u8]) -> Result<Self, FormatError> {
        let mut decoder = open_block(block, SEAL_MAGIC, "seal", 8 + 2 + 16 + 8 + 8 + 4 + 32 + 8)?;
        let seal = Self {
            store: StoreId(decoder.array("store")?),
            segment: decoder.u64("segment")?,
            footer: decoder.u64("footer")?,
            count: decoder.u32("count")?,
            headers: decoder.id("headers")?,
            len: decoder.u64("length")?,
        };
        let block = BLOCK as u64;
        let is_well_placed = seal.footer.is_multiple_of(block) && seal.footer >= block && seal.footer < seal.len;
        if !is_well_placed || !seal.len.is_multiple_of(block) || seal.count as usize > RECORDS_LIMIT {
            return Err(FormatError::Field("a footer outside its segment"));
        }
        Ok(seal)
    }
}

/// Appends a checksum and pads the bytes to one block.
fn checked_block(mut encoder: Encoder) -> Vec<u8> {
    let checksum = blake3::hash(encoder.as_slice());
    encoder.raw(checksum.as_bytes());
    let mut block = encoder.into_bytes();
    block.resize(BLOCK, 0);
    block
}

/// Verifies a block made of `len` bytes (including magic and version), a checksum and zeros.
fn open_block<'a>(block: &'a [u8], magic: [u8; 8], what: &'static str, len: usize) -> Result<Decoder<'a>, FormatError> {
    if block.len() < BLOCK {
        return Err(FormatError::Truncated);
    }
    let mut decoder = Decoder::new(&block[..len]);
    if decoder.array::<8>("magic")? != magic {
        return Err(FormatError::Magic(what));
    }
    let (checked, rest) = block[..BLOCK].split_at(len);
    let (checksum, zeros) = rest.split_at(CHECKSUM_LEN);
    // Check this first, so that a flipped bit in the version counts as damage.
    if blake3::hash(checked).as_bytes() != checksum || zeros.iter().any(|byte| *byte != 0) {
        return Err(FormatError::Checksum(what));
    }
    decoder.version(what, VERSION)?;
    Ok(decoder)
}

/// Marks the trash field as the time of trashing rather than of expiry. Programs that predate the flag read it as an
/// expiry that never comes, and keep the shard.
const SINCE_FLAG: u64 = 1 << 63;

/// A shard's trash timestamp, in milliseconds of the node's running time.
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

    /// Returns when the shard was trashed. For an expiry, that is `trash_ms` earlier, so that the shard still expires
    /// on time.
    #[must_use]
    pub(crate) fn since_ms(self, trash_ms: u64) -> u64 {
        match self {
            Self::Since(since_ms) => since_ms,
            Self::Until(until_ms) => until_ms.saturating_sub(trash_ms),
        }
    }
}

/// The fixed part of a record. The footer repeats it verbatim, and it holds everything that the index needs.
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
    /// Whether k shards of the stripe were once confirmed to exist.
    pub complete: bool,
    /// For `Delete`: the shard is damaged, and its record is kept for its intact blocks. For `Shard`: a copy of such a
    /// record, whose `payload` is its `damaged_digest`.
    pub damaged: bool,
    /// The trash timestamp, if the shard is in the trash.
    pub trashed: Option<TrashTime>,
    /// The newest live set number that a writer has sent with this shard. Only a later live set can trash it.
    pub touched: u64,
    /// Identifies one put of the shard, by that put's sequence number; copies and state records keep it. A tombstone
    /// has its own sequence here, and deletes all earlier generations, even failed writes. The writer replaces 0 with
    /// the record's sequence.
    pub generation: u64,
    /// Increases with every record. The upper 32 bits are the segment number.
    pub sequence: u64,
    /// The store.
    pub store: StoreId,
    /// The segment.
    pub segment: u64,
    /// Where the record begins in the segment, in bytes.
    pub offset: u64,
    /// When it was written, in milliseconds since 1970. Informational only.
    pub time_ms: u64,
    /// Bytes of the stripe header, which follows this header.
    pub header_len: u32,
    /// Bytes of the chaining values, which follow the stripe header.
    pub tree_len: u32,
    /// Bytes of payload.
    pub payload_len: u32,
    /// BLAKE3 of the payload. For a shard it equals the hash in the stripe header.
    pub payload: Digest,
}

/// BLAKE3 of the empty input.
const EMPTY_DIGEST: Digest = Digest([
    0xaf, 0x13, 0x49, 0xb9, 0xf5, 0xf9, 0xa1, 0xa6, 0xa0, 0x40, 0x4d, 0xea, 0x36, 0xdc, 0xc9, 0x49, 0x9b, 0xcb, 0x25,
    0xc9, 0xad, 0xc1, 0x12, 0xb7, 0xcc, 0x9a, 0x93, 0xca, 0xe4, 0x1f, 0x32, 0x62,
]);

// The bits of a record's flags.
pub(super) const COMPLETE: u8 = 1;
pub(super) const TRASHED: u8 = 2;
pub(super) const DAMAGED: u8 = 4;

/// Returns the bytes that a shard's record takes in a segment, given the lengths of its stripe header and its payload.
pub(crate) fn shard_extent(header_len: usize, shard_len: usize) -> u64 {
    let tree_len = block_count(shard_len as u64) * VALUE_LEN as u64;
    let [header_len, tree_len, payload_len] = [header_len as u32, tree_len as u32, shard_len as u32];
    RecordHeader { header_len, tree_len, payload_len, ..RecordHeader::bare(RecordKind::Shard, [0; 32], 0) }.extent()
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
            touched: 0,
            generation: 0,
            sequence: 0,
            store: StoreId([0; 16]),
            segment: 0,
            offset: 0,
            time_ms: 0,
            header_len: 0,
            tree_len: 0,
            payload_len: 0,
            payload: EMPTY_DIGEST,
        }
    }

    /// Returns whether the record and its payload are block-aligned.
    #[must_use]
    pub fn is_aligned(&self) -> bool {
        self.payload_len as usize >= ALIGNED_FROM
    }

    /// Returns where the payload begins, in bytes from the start of the record.
    #[must_use]
    pub fn payload_at(&self) -> u64 {
        let front = RECORD_LEN as u64 + u64::from(self.header_len) + u64::from(self.tree_len);
        if self.is_aligned() { front.next_multiple_of(BLOCK as u64) } else { front }
    }

    /// Returns the length of the whole record. An aligned record also ends at a block boundary.
    #[must_use]
    pub fn extent(&self) -> u64 {
        let end = self.payload_at() + u64::from(self.payload_len);
        if self.is_aligned() { end.next_multiple_of(BLOCK as u64) } else { end }
    }

    /// Returns the flags byte, as the log and the index store it.
    pub(super) fn flags(&self) -> u8 {
        let mut flags = 0;
        for (set, flag) in [(self.complete, COMPLETE), (self.trashed.is_some(), TRASHED), (self.damaged, DAMAGED)] {
            flags |= if set { flag } else { 0 };
        }
        flags
    }

    /// Encodes the header.
    #[must_use]
    pub fn encode(&self) -> [u8; RECORD_LEN] {
        let mut bytes = [0; RECORD_LEN];
        let (checked, checksum) = bytes.split_at_mut(RECORD_LEN - CHECKSUM_LEN);
        let mut at = 0;
        let mut put = |field: &[u8]| {
            checked[at..at + field.len()].copy_from_slice(field);
            at += field.len();
        };
        put(&RECORD_MAGIC);
        put(&RECORD_VERSION.to_le_bytes());
        put(&[self.kind as u8, self.index, self.flags(), self.scheme.0, self.scheme.1, 0]);
        for length in [self.header_len, self.tree_len, self.payload_len] {
            put(&length.to_le_bytes());
        }
        let trashed = self.trashed.map_or(0, TrashTime::to_field);
        for number in [self.touched, trashed, self.generation, self.sequence] {
            put(&number.to_le_bytes());
        }
        put(&self.vault.0);
        for number in [self.offset, self.time_ms] {
            put(&number.to_le_bytes());
        }
        put(&self.key);
        put(&self.store.0);
        put(self.payload.as_bytes());
        checksum.copy_from_slice(blake3::hash(checked).as_bytes());
        bytes
    }

    /// Decodes and validates a header. Trailing bytes are ignored.
    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        let Some(bytes) = bytes.get(..RECORD_LEN) else { return Err(FormatError::Truncated) };
        let (checked, checksum) = bytes.split_at(RECORD_LEN - CHECKSUM_LEN);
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

        let kind = RecordKind::from_byte(decoder.u8("kind")?).ok_or(FormatError::Field("an unknown kind of record"))?;
        let index = decoder.u8("index")?;
        let flags = decoder.u8("flags")?;
        let scheme = (decoder.u8("k")?, decoder.u8("m")?);
        if flags & !(COMPLETE | TRASHED | DAMAGED) != 0 || decoder.u8("zero")? != 0 {
            return Err(FormatError::Field("unknown flags"));
        }
        let header_len = decoder.u32("header length")?;
        let tree_len = decoder.u32("tree length")?;
        let payload_len = decoder.u32("payload length")?;
        let touched = decoder.u64("touched")?;
        let trashed = decoder.u64("trashed")?;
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
            trashed: (flags & TRASHED != 0).then(|| TrashTime::from_field(trashed)),
            touched,
            generation,
            sequence,
            segment,
            offset: decoder.u64("offset")?,
            time_ms: decoder.u64("time")?,
            key: decoder.array("key")?,
            store: StoreId(decoder.array("store")?),
            header_len,
            tree_len,
            payload_len,
            payload: decoder.id("payload hash")?,
        };
        decoder.finish()?;
        if trashed != 0 && header.trashed.is_none() {
            return Err(FormatError::Field("a time in the trash of what is not there"));
        }
        header.check()?;
        Ok(header)
    }

    /// Checks that the fields are consistent with each other.
    fn check(&self) -> Result<(), FormatError> {
        let fits = match self.kind {
            RecordKind::Shard => {
                let needed = block_count(self.payload_len.into()) * VALUE_LEN as u64;
                let coded = Scheme::new(self.scheme.0.into(), self.scheme.1.into());
                self.header_len as usize <= STRIPE_HEADER_LIMIT
                    && u64::from(self.tree_len) == needed
                    && coded.is_ok_and(|scheme| usize::from(self.index) < scheme.n())
            }
            RecordKind::Delete | RecordKind::Trash | RecordKind::Restore | RecordKind::Complete => {
                self.header_len == 0 && self.tree_len == 0 && self.payload_len == 0
            }
            RecordKind::Head | RecordKind::Member | RecordKind::LiveSet | RecordKind::Padding | RecordKind::Footer => {
                self.header_len == 0 && self.tree_len == 0
            }
        };
        if !fits || self.payload_len as usize > PAYLOAD_LIMIT {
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
        let here = self.store == store && self.segment == segment && self.offset == offset;
        if here { Ok(()) } else { Err(FormatError::Elsewhere) }
    }
}

/// A complete, fully verified record.
#[derive(Debug)]
pub struct Record<'a> {
    /// Its fixed part.
    pub header: RecordHeader,
    /// Its payload.
    pub payload: &'a [u8],
}

/// Verifies the bytes between a record's header and its payload; `front` starts at the header. For a shard, returns the
/// stripe header and chaining values, checked against each other, the key and the index.
pub fn decode_front(header: &RecordHeader, front: &[u8]) -> Result<Option<(SignedHeader, BlockTree)>, FormatError> {
    let header_end = RECORD_LEN + header.header_len as usize;
    let tree_end = header_end + header.tree_len as usize;
    let (Some(stripe), Some(tree), Some(zeros)) = (
        front.get(RECORD_LEN..header_end),
        front.get(header_end..tree_end),
        front.get(tree_end..header.payload_at() as usize),
    ) else {
        return Err(FormatError::Truncated);
    };
    if zeros.iter().any(|byte| *byte != 0) {
        return Err(FormatError::Field("no zeros before a payload"));
    }
    if header.kind != RecordKind::Shard {
        return Ok(None);
    }
    let stripe = SignedHeader::decode_known(bytes::Bytes::copy_from_slice(stripe), &StripeId(header.key))
        .map_err(|_| FormatError::Checksum("stripe header"))?;

    let coded = (usize::from(header.scheme.0), usize::from(header.scheme.1));
    let hash = stripe.shards.get(usize::from(header.index));
    let vault_matches = [VaultTag::default(), VaultTag::from(&stripe.vault)].contains(&header.vault);
    if !vault_matches
        || (stripe.scheme.k(), stripe.scheme.m()) != coded
        || hash != Some(&header.payload)
        || stripe.shard_len != header.payload_len
    {
        return Err(FormatError::Field("a record that does not fit its stripe's header"));
    }
    let tree = BlockTree::from_bytes(tree, header.payload_len.into())
        .ok()
        .filter(|tree| tree.verify(&header.payload).is_ok())
        .ok_or(FormatError::Checksum("list of chaining values"))?;
    Ok(Some((stripe, tree)))
}

/// Returns the hash for a damaged shard's copy. It covers the bytes as they were found, so a torn copy is still
/// detected.
pub(super) fn damaged_digest(stripe_and_tree: &[u8], payload: &[u8]) -> Digest {
    Digest(*blake3::Hasher::new().update(stripe_and_tree).update(payload).finalize().as_bytes())
}

impl<'a> Record<'a> {
    /// Decodes and fully verifies the record at `offset` of a segment. Trailing bytes are ignored.
    pub fn decode(bytes: &'a [u8], store: StoreId, segment: u64, offset: u64) -> Result<Self, FormatError> {
        let header = RecordHeader::decode(bytes)?;
        header.expect_at(store, segment, offset)?;
        let bytes = bytes.get(..header.extent() as usize).ok_or(FormatError::Truncated)?;
        let (payload, zeros) = bytes[header.payload_at() as usize..].split_at(header.payload_len as usize);
        let digest = if header.kind == RecordKind::Shard && header.damaged {
            damaged_digest(&bytes[RECORD_LEN..][..(header.header_len + header.tree_len) as usize], payload)
        } else {
            decode_front(&header, bytes)?;
            Digest::of(payload)
        };
        if zeros.iter().any(|byte| *byte != 0) {
            return Err(FormatError::Field("no zeros behind a payload"));
        }
        if digest != header.payload {
            return Err(FormatError::Checksum("payload"));
        }
        Ok(Self { header, payload })
    }
}

/// Concatenates the headers into a footer's payload.
#[must_use]
#[cfg(any(test, feature = "testing"))]
pub fn encode_footer(headers: &[RecordHeader]) -> Vec<u8> {
    headers.iter().flat_map(RecordHeader::encode).collect()
}

/// Decodes a footer's payload. The records must belong to the segment and be contiguous from its header to its footer.
pub fn decode_footer(payload: &[u8], seal: &Seal) -> Result<Vec<RecordHeader>, FormatError> {
    let (entries, rest) = payload.as_chunks::<RECORD_LEN>();
    if !rest.is_empty() || entries.len() != seal.count as usize || Digest::of(payload) != seal.headers {
        return Err(FormatError::Checksum("footer"));
    }
    let mut headers = Vec::with_capacity(entries.len());
    let mut offset = BLOCK as u64;
    let mut sequence = None;
    for entry in entries {
        let header = RecordHeader::decode(entry)?;
        header.expect_at(seal.store, seal.segment, offset)?;
        if sequence.is_some_and(|last| header.sequence <= last) {
            return Err(FormatError::Field("records out of order"));
        }
        offset += header.extent();
        sequence = Some(header.sequence);
        headers.push(header);
    }
    if offset == seal.footer { Ok(headers) } else { Err(FormatError::Field("records that do not reach the footer")) }
}

#[cfg(test)]
mod tests;
