//! The first and the last block of a *segment*, a file of the store's log.
//!
//! Each has a magic number, a version, its fields and a checksum, and is padded with zeros. The last block exists only
//! once the segment is *sealed*, which adds a *footer* with all its record headers.

use potluck_proto::encoding::{Decoder, Encoder};
use potluck_proto::id::Digest;

use super::{BLOCK, CHECKSUM_LEN, FormatError, RECORDS_LIMIT, SEAL_MAGIC, SEGMENT_MAGIC, StoreId, VERSION};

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
        checksummed_block(encoder)
    }

    /// Reads the block.
    pub fn decode(block: &[u8]) -> Result<Self, FormatError> {
        // The length is that of the magic, the version and the fields.
        let mut decoder = verify_block(block, SEGMENT_MAGIC, "segment", 8 + 2 + 16 + 8 + 8)?;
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
    pub footer_offset: u64,
    /// Records before the footer.
    pub record_count: u32,
    /// BLAKE3 of the footer's payload, which is their concatenated headers.
    pub footer_hash: Digest,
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
            .u64(self.footer_offset)
            .u32(self.record_count)
            .raw(self.footer_hash.as_bytes())
            .u64(self.len);
        checksummed_block(encoder)
    }

    /// Reads the block.
    pub fn decode(block: &[u8]) -> Result<Self, FormatError> {
        let mut decoder = verify_block(block, SEAL_MAGIC, "seal", 8 + 2 + 16 + 8 + 8 + 4 + 32 + 8)?;
        let seal = Self {
            store: StoreId(decoder.array("store")?),
            segment: decoder.u64("segment")?,
            footer_offset: decoder.u64("footer")?,
            record_count: decoder.u32("count")?,
            footer_hash: decoder.id("headers")?,
            len: decoder.u64("length")?,
        };
        let block = BLOCK as u64;
        let is_well_placed =
            seal.footer_offset.is_multiple_of(block) && seal.footer_offset >= block && seal.footer_offset < seal.len;
        if !is_well_placed || !seal.len.is_multiple_of(block) || seal.record_count as usize > RECORDS_LIMIT {
            return Err(FormatError::Field("a footer outside its segment"));
        }
        Ok(seal)
    }
}

/// Appends a checksum and pads the bytes to one block.
fn checksummed_block(mut encoder: Encoder) -> Vec<u8> {
    let checksum = blake3::hash(encoder.as_slice());
    encoder.raw(checksum.as_bytes());
    let mut block = encoder.into_bytes();
    block.resize(BLOCK, 0);
    block
}

/// Verifies a block made of `len` bytes (including magic and version), a checksum and zeros. Returns a decoder for its
/// fields. `what` names the block in errors.
fn verify_block<'a>(
    block: &'a [u8],
    magic: [u8; 8],
    what: &'static str,
    len: usize,
) -> Result<Decoder<'a>, FormatError> {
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
