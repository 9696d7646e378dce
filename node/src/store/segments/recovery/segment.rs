//! Reads the list of records in one *segment*, a file of the store's log.
//!
//! A finished segment is *sealed*: it ends with a *footer* that lists its records, and a *seal* block that points to
//! the footer. The *index* caches such lists, each under a *fingerprint* of its segment. If neither has the list, the
//! segment is scanned.

use std::io;

use super::scan::scan;
use super::{SegmentContents, UnusableSegment};
use crate::store::segments::disk::{Disk, DiskFile};
use crate::store::segments::format::{
    BLOCK, FormatError, Record, RecordHeader, RecordKind, Seal, SegmentHeader, StoreId, decode_footer,
};
use crate::store::segments::index::SegmentIndex;
use crate::store::segments::log::segment_name;
use crate::store::segments::rows::SegmentFingerprint;

/// Reads a segment, by its footer if it has one.
pub fn read_segment(file: &dyn DiskFile, store: StoreId, segment: u64) -> Result<SegmentContents, UnusableSegment> {
    read_record_list(file, store, segment, None)
}

/// Reads a segment at startup. An unsealed one is truncated after its records and synced.
pub(super) fn read_and_truncate(
    disk: &dyn Disk,
    store: StoreId,
    segment: u64,
    index: Option<&SegmentIndex>,
) -> Result<SegmentContents, UnusableSegment> {
    let name = segment_name(segment);
    let file = disk.open(&name)?;
    let contents = read_record_list(&*file, store, segment, index)?;
    // An unsealed segment is indexed only after a startup has truncated and synced it, so a cached one needs neither.
    if !contents.sealed && contents.cached_records.is_none() {
        if contents.data_end < file.len()? {
            // Free the unused preallocation.
            disk.cut(&name, contents.data_end)?;
        }
        // The records may be only in the page cache. They must be durable before they are served.
        file.sync_data()?;
    }
    Ok(contents)
}

/// Returns a finished segment's fingerprint (length, record count and hash), which its cached list must match.
pub(crate) fn read_fingerprint(file: &dyn DiskFile, store: StoreId, segment: u64) -> io::Result<SegmentFingerprint> {
    let len = file.len()?;
    let seal = read_seal(file, store, segment, len);
    Ok(fingerprint_of(seal.as_ref(), len))
}

fn fingerprint_of(seal: Option<&Seal>, len: u64) -> SegmentFingerprint {
    seal.map_or(SegmentFingerprint::unsealed(len), SegmentFingerprint::sealed)
}

/// Returns the fingerprint and the records of a segment that is sealed and has an intact footer.
pub(crate) fn read_footer(
    file: &dyn DiskFile,
    store: StoreId,
    segment: u64,
) -> Option<(SegmentFingerprint, Vec<RecordHeader>)> {
    let len = file.len().ok()?;
    let seal = read_seal(file, store, segment, len)?;
    Some((SegmentFingerprint::sealed(&seal), read_footer_records(file, &seal, len)?))
}

/// Reads a segment's record list from the index, from its footer, or by scanning, whichever works first.
fn read_record_list(
    file: &dyn DiskFile,
    store: StoreId,
    segment: u64,
    index: Option<&SegmentIndex>,
) -> Result<SegmentContents, UnusableSegment> {
    let len = file.len()?;
    let seal = read_seal(file, store, segment, len);
    // Check the segment's header. The outer result is that of the read, and the inner one that of decoding.
    match file.read_at(0..BLOCK as u64).map(|first_block| SegmentHeader::decode(&first_block)) {
        Ok(Ok(header)) if header.store != store => return Err(UnusableSegment::Foreign),
        // The file has the wrong name or the wrong contents.
        Ok(Ok(header)) if header.segment != segment => return Err(UnusableSegment::Foreign),
        Ok(Err(error @ FormatError::Version(_))) => return Err(UnusableSegment::Newer(error)),
        // Give up on the file if neither its header, nor a seal, nor its first record can be read.
        Err(error) if seal.is_none() && file.read_at(BLOCK as u64..2 * BLOCK as u64).is_err() => {
            return Err(error.into());
        }
        // The header only repeats the file name, so the records can be read without it.
        _ => {}
    }

    let fingerprint = fingerprint_of(seal.as_ref(), len);
    if let Some(rows) = index.and_then(|index| index.get(segment, fingerprint)) {
        return Ok(SegmentContents {
            sealed: seal.is_some(),
            data_end: len,
            cached_records: Some(rows),
            ..SegmentContents::default()
        });
    }
    if let Some(records) = seal.and_then(|seal| read_footer_records(file, &seal, len)) {
        return Ok(SegmentContents { records, sealed: true, ..SegmentContents::default() });
    }
    let contents = scan(file, store, segment, len);
    if contents.records.is_empty() && contents.gaps.is_empty() {
        return Err(UnusableSegment::Empty);
    }
    Ok(contents)
}

/// Reads the segment's seal, if it is valid.
fn read_seal(file: &dyn DiskFile, store: StoreId, segment: u64, len: u64) -> Option<Seal> {
    let last_block = file.read_at(len.checked_sub(BLOCK as u64)?..len).ok()?;
    Seal::decode(&last_block).ok().filter(|seal| (seal.store, seal.segment, seal.len) == (store, segment, len))
}

/// Reads the records that the footer lists, if it is valid.
fn read_footer_records(file: &dyn DiskFile, seal: &Seal, len: u64) -> Option<Vec<RecordHeader>> {
    let bytes = file.read_at(seal.footer_offset..len).ok()?;
    let footer = Record::decode(&bytes, seal.store, seal.segment, seal.footer_offset).ok()?;
    if footer.header.kind != RecordKind::Footer {
        return None;
    }
    decode_footer(footer.payload, seal).ok()
}
