//! Finds the store's id at startup. Every record names it, so no record can be verified without it.
//!
//! The id has its own file. If that is lost, the id is taken from the *segments*, the files of the store's log.

use std::io;

use super::STORE_NAME;
use super::scan::READ_AHEAD;
use crate::store::segments::disk::{self, Disk};
use crate::store::segments::format::{BLOCK, FormatError, RecordHeader, SegmentHeader, StoreId};
use crate::store::segments::log::segment_name;

/// Reads the store's id from its own file. The outer error is the disk's, and the inner one means bad contents.
pub(crate) fn read_id_file(disk: &dyn Disk) -> io::Result<Result<StoreId, FormatError>> {
    let block = disk.open(STORE_NAME)?.read_at(0..BLOCK as u64)?;
    Ok(SegmentHeader::decode(&block).map(|header| header.store))
}

/// Takes the store id from the first segment that has one, in its header or in an early record.
pub(crate) fn id_from_segments(disk: &dyn Disk, numbers: &[u64]) -> Option<StoreId> {
    for segment in numbers {
        let Ok(first_bytes) = disk.open(&segment_name(*segment)).and_then(|file| file.read_at(0..READ_AHEAD)) else {
            continue;
        };
        if let Ok(header) = SegmentHeader::decode(&first_bytes) {
            return Some(header.store);
        }
        if let Some(record) = first_bytes.chunks(BLOCK).find_map(|block| RecordHeader::decode(block).ok()) {
            return Some(record.store);
        }
    }
    None
}

/// Returns the store's id from its file or, if that is lost, from the segments with these `numbers`. Uses
/// `new_store_id` if there are none. Rewrites a lost file.
pub(super) fn recover_store_id(disk: &dyn Disk, numbers: &[u64], new_store_id: StoreId) -> io::Result<StoreId> {
    let mut is_file_damaged = false;
    match read_id_file(disk) {
        Ok(Ok(store)) => return Ok(store),
        Ok(Err(error @ FormatError::Version(_))) => return Err(io::Error::other(error)),
        Ok(Err(_)) => is_file_damaged = true,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) if numbers.is_empty() => return Err(error),
        Err(_) => is_file_damaged = true,
    }

    let found_id = id_from_segments(disk, numbers);
    if is_file_damaged || !numbers.is_empty() {
        tracing::warn!("the file that names the store is lost or damaged: taking the id from the segments");
    }
    if found_id.is_none() {
        // A crash may leave a segment of zeros. Anything else may hold records, which a new id would orphan.
        for segment in numbers {
            let file = disk.open(&segment_name(*segment))?;
            if !file.read_at(0..2 * BLOCK as u64)?.iter().all(|byte| *byte == 0) {
                return Err(io::Error::other("segments exist, but none has a readable store id"));
            }
        }
    }

    let store = found_id.unwrap_or(new_store_id);
    disk::replace(disk, STORE_NAME, &SegmentHeader { store, segment: 0, created_ms: 0 }.encode())?;
    Ok(store)
}
