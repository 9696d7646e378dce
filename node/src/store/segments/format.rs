//! Encodes and decodes *segments*, the files of the store's log. See FORMAT.md, "Segments".
//!
//! ```text
//! segment   | header block | record | record | ... | footer | seal block |
//! record    | record header | stripe header | hash tree | payload |
//!           '------------- the front -----------------'
//! ```
//!
//! A finished segment is *sealed*: it gets the *footer*, a record that repeats all record headers, and the *seal*,
//! which points to the footer. Only a shard's record has a stripe header and a *hash tree*, the BLAKE3 hashes that
//! verify each 64 KiB of the shard.
//!
//! Everything here is pure. Every header has a checksum and names its store, segment and offset, which exposes
//! misdirected writes and stale data. No input makes a decoder panic, and every length is checked against its limit.

mod blocks;
mod header;

use potluck_proto::coding::block_tree::BlockTree;
use potluck_proto::encoding::DecodeError;
use potluck_proto::id::{Digest, StripeId};
use potluck_proto::stripe::{DATA_LIMIT, SignedHeader};

pub use self::blocks::{Seal, SegmentHeader};
pub(crate) use self::header::shard_record_len;
pub use self::header::{RecordHeader, TrashTime};
use crate::store::VaultTag;

/// The disk block size in bytes. Each batch of records that are written together is aligned to it.
pub const BLOCK: usize = 4096;

/// Payloads of at least this many bytes are block-aligned, so that they can be written without copying. For shorter
/// ones, a copy costs less than the padding at both ends.
pub(crate) const ALIGNED_FROM: usize = 128 << 10;

/// Bytes of a record's header.
pub const RECORD_HEADER_LEN: usize = 196;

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

/// The value of `RecordHeader::generation` for a record that is about to be written as a new put or deletion. The
/// writer replaces it with the record's sequence number, by which later records refer to that put.
pub(super) const NEW_GENERATION: u64 = 0;

// The bits of a record's flags.
pub(super) const COMPLETE: u8 = 1;
pub(super) const TRASHED: u8 = 2;
pub(super) const DAMAGED: u8 = 4;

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
    /// A shard, with its stripe's header and its hash tree.
    Shard = 1,
    /// A vault's heads.
    Head = 2,
    /// A member's record.
    Member = 3,
    /// A vault's live set.
    LiveSet = 4,
    /// A tombstone: deletes a shard's records. See `RecordHeader::generation`.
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

/// A complete, fully verified record.
#[derive(Debug)]
pub struct Record<'a> {
    /// Its fixed part.
    pub header: RecordHeader,
    /// Its payload.
    pub payload: &'a [u8],
}

/// Verifies the bytes between a record's header and its payload; `front` starts at the header. For a shard, returns the
/// stripe header and hash tree, checked against each other, the key and the index.
pub fn decode_front(header: &RecordHeader, front: &[u8]) -> Result<Option<(SignedHeader, BlockTree)>, FormatError> {
    let header_end = RECORD_HEADER_LEN + header.stripe_header_len as usize;
    let tree_end = header_end + header.tree_len as usize;
    let (Some(stripe_header), Some(tree), Some(zeros)) = (
        front.get(RECORD_HEADER_LEN..header_end),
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
    let stripe_header = SignedHeader::decode_known(bytes::Bytes::copy_from_slice(stripe_header), &StripeId(header.key))
        .map_err(|_| FormatError::Checksum("stripe header"))?;
    if !agrees_with_stripe_header(header, &stripe_header) {
        return Err(FormatError::Field("a record that does not fit its stripe's header"));
    }
    let tree = BlockTree::from_bytes(tree, header.payload_len.into())
        .ok()
        .filter(|tree| tree.verify(&header.payload_hash).is_ok())
        .ok_or(FormatError::Checksum("list of chaining values"))?;
    Ok(Some((stripe_header, tree)))
}

/// Returns whether a shard's record header and its stripe header describe the same shard.
fn agrees_with_stripe_header(header: &RecordHeader, stripe: &SignedHeader) -> bool {
    let (k, m) = header.scheme;
    // An old record has zeros in place of the vault.
    [VaultTag::default(), VaultTag::from(&stripe.vault)].contains(&header.vault)
        && (stripe.scheme.k(), stripe.scheme.m()) == (usize::from(k), usize::from(m))
        && stripe.shards.get(usize::from(header.index)) == Some(&header.payload_hash)
        && stripe.shard_len == header.payload_len
}

/// Returns the hash for the copy that compaction makes of a damaged shard. It covers the bytes as they were found, so a
/// torn copy is still detected.
pub(super) fn damaged_digest(stripe_and_tree: &[u8], payload: &[u8]) -> Digest {
    Digest(*blake3::Hasher::new().update(stripe_and_tree).update(payload).finalize().as_bytes())
}

impl<'a> Record<'a> {
    /// Decodes and fully verifies the record at `offset` of a segment. Trailing bytes are ignored.
    pub fn decode(bytes: &'a [u8], store: StoreId, segment: u64, offset: u64) -> Result<Self, FormatError> {
        let header = RecordHeader::decode(bytes)?;
        header.expect_at(store, segment, offset)?;
        let bytes = bytes.get(..header.record_len() as usize).ok_or(FormatError::Truncated)?;
        let (payload, zeros) = bytes[header.payload_at() as usize..].split_at(header.payload_len as usize);
        // The front of a damaged shard's copy may be corrupt, so it is hashed as it is instead of being decoded.
        let is_copy_of_damaged_shard = header.kind == RecordKind::Shard && header.damaged;
        let digest = if is_copy_of_damaged_shard {
            damaged_digest(
                &bytes[RECORD_HEADER_LEN..][..(header.stripe_header_len + header.tree_len) as usize],
                payload,
            )
        } else {
            decode_front(&header, bytes)?;
            Digest::of(payload)
        };
        if zeros.iter().any(|byte| *byte != 0) {
            return Err(FormatError::Field("no zeros behind a payload"));
        }
        if digest != header.payload_hash {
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
    let (entries, rest) = payload.as_chunks::<RECORD_HEADER_LEN>();
    if !rest.is_empty() || entries.len() != seal.record_count as usize || Digest::of(payload) != seal.footer_hash {
        return Err(FormatError::Checksum("footer"));
    }
    let mut headers = Vec::with_capacity(entries.len());
    let mut offset = BLOCK as u64;
    let mut last_sequence = None;
    for entry in entries {
        let header = RecordHeader::decode(entry)?;
        header.expect_at(seal.store, seal.segment, offset)?;
        if last_sequence.is_some_and(|last| header.sequence <= last) {
            return Err(FormatError::Field("records out of order"));
        }
        offset += header.record_len();
        last_sequence = Some(header.sequence);
        headers.push(header);
    }
    if offset == seal.footer_offset {
        Ok(headers)
    } else {
        Err(FormatError::Field("records that do not reach the footer"))
    }
}

#[cfg(test)]
mod tests;
