//! The list of a *segment's* (log file's) records in compact form. Two caches, the index and the checkpoint, store it
//! to speed up the store's start.
//!
//! A *row* is a `RecordHeader`, which documents the fields, without those that the start does not need or can derive.
//! Layout: FORMAT.md, "Index". A segment is *sealed* if it was finished with a footer, whose count and hash are in its
//! last block, the `Seal`.

use bytes::Bytes;
use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::Digest;

use super::format::{BLOCK, COMPLETE, DAMAGED, RecordHeader, RecordKind, Seal, StoreId, TRASHED, TrashTime};
use crate::store::VaultTag;

/// A segment's fingerprint. The caches store it with the rows, and compare it with the segment's file to detect that
/// the rows are stale.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentFingerprint {
    /// Length of the segment's file, in bytes.
    pub(crate) len: u64,
    /// The number of records, including padding; 0 if the segment is not sealed.
    pub(crate) record_count: u32,
    /// BLAKE3 of their headers; zeros if the segment is not sealed.
    pub(crate) footer_hash: Digest,
}

impl SegmentFingerprint {
    /// Returns the fingerprint of a sealed segment.
    #[must_use]
    pub(crate) fn sealed(seal: &Seal) -> Self {
        Self { len: seal.len, record_count: seal.record_count, footer_hash: seal.footer_hash }
    }

    /// Returns the fingerprint of an unsealed segment that will never be written again.
    #[must_use]
    pub(crate) fn unsealed(len: u64) -> Self {
        Self { len, record_count: 0, footer_hash: Digest([0; 32]) }
    }
}

/// Encodes all record headers of one segment, in order.
pub(super) fn encode_rows(records: &[RecordHeader]) -> Vec<u8> {
    let mut encoder = Encoder::new();
    for header in records {
        // Only the lower half of the sequence number is stored. The upper half is the segment's number.
        encoder.u8(header.kind as u8).u32(header.sequence as u32).u32(header.payload_len);
        if header.kind == RecordKind::Padding {
            continue;
        }
        encoder.raw(&header.key).u8(header.index).u8(header.flags()).u8(header.scheme.0).u8(header.scheme.1);
        encoder
            .u32(header.stripe_header_len)
            .u32(header.tree_len)
            .u64(header.generation)
            .u64(header.protected_through_live_set);
        if header.kind == RecordKind::Shard {
            encoder.raw(&header.vault.0);
        }
        if let Some(trashed) = header.trashed {
            encoder.u64(trashed.to_field());
        }
    }
    encoder.into_bytes()
}

/// A segment's rows, all of which can be decoded. The index and the checkpoint have verified their hash.
pub(crate) struct Rows {
    bytes: Bytes,
    store: StoreId,
    segment: u64,
}

impl Rows {
    /// Returns `None` if a row cannot be decoded.
    pub(super) fn new(bytes: Bytes, store: StoreId, segment: u64) -> Option<Self> {
        let rows = Self { bytes, store, segment };
        let are_sound = rows.records().all(|record| record.is_ok());
        are_sound.then_some(rows)
    }

    /// Decodes the headers, without time and hash. Records are contiguous, so their lengths give their offsets.
    fn records(&self) -> impl Iterator<Item = Result<RecordHeader, DecodeError>> {
        let mut decoder = Decoder::new(&self.bytes);
        let mut offset = BLOCK as u64;
        let mut has_failed = false;
        std::iter::from_fn(move || {
            if has_failed || decoder.left() == 0 {
                return None;
            }
            let header = decode_row(&mut decoder, self.store, self.segment, offset);
            match &header {
                Ok(header) => offset += header.record_len(),
                Err(_) => has_failed = true,
            }
            Some(header)
        })
    }

    /// Returns the headers in order, without their times and payload hashes.
    pub(crate) fn headers(&self) -> impl Iterator<Item = RecordHeader> {
        // `Rows::new` has already checked that every row decodes.
        self.records().map_while(Result::ok)
    }
}

/// Decodes the next row, whose record is at `offset` of this segment.
fn decode_row(
    decoder: &mut Decoder<'_>,
    store: StoreId,
    segment: u64,
    offset: u64,
) -> Result<RecordHeader, DecodeError> {
    let kind =
        RecordKind::from_byte(decoder.u8("kind")?).ok_or(DecodeError::Invalid { field: "kind", why: "unknown" })?;
    // The field "count" is the record's position in its segment, the lower half of its sequence number.
    let sequence = segment << 32 | u64::from(decoder.u32("count")?);
    let payload_len = decoder.u32("payload length")?;
    let bare = RecordHeader {
        sequence,
        generation: sequence,
        store,
        segment,
        offset,
        payload_len,
        ..RecordHeader::bare(kind, [0; 32], 0)
    };
    if kind == RecordKind::Padding {
        return Ok(bare);
    }
    let key = decoder.array("key")?;
    let index = decoder.u8("index")?;
    let flags = decoder.u8("flags")?;
    Ok(RecordHeader {
        key,
        index,
        complete: flags & COMPLETE != 0,
        damaged: flags & DAMAGED != 0,
        scheme: (decoder.u8("k")?, decoder.u8("m")?),
        stripe_header_len: decoder.u32("header length")?,
        tree_len: decoder.u32("tree length")?,
        generation: decoder.u64("generation")?,
        protected_through_live_set: decoder.u64("touched")?,
        vault: if kind == RecordKind::Shard { VaultTag(decoder.array("vault")?) } else { VaultTag::default() },
        trashed: if flags & TRASHED != 0 { Some(TrashTime::from_field(decoder.u64("trashed")?)) } else { None },
        ..bare
    })
}
