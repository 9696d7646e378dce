//! Scrubbing rereads the log in small steps, to find bit rot while other nodes can still repair it.
//!
//! A pass visits the *segments* (the log's files) in order, bypassing the page cache. It verifies every *live* record,
//! which is one that the in-memory *table* still refers to. What happens to a damaged record depends on its kind:
//!
//! - A shard is marked as damaged, and reported for repair.
//! - A record that changes a shard's state or deletes it is written again from the table. If the shard is in the same
//!   segment, the whole shard is copied with its state.
//! - A head, member record or live set (a *fact*) is reported in `damaged_metadata` to the caller, which has it in
//!   memory.
//!
//! The *active* segment is being written. A finished one is normally *sealed* with a footer that lists its records. One
//! that a crash or a failed write has left unsealed must be scanned.

use std::collections::BTreeSet;
use std::ops::Bound;

use potluck_proto::id::StripeId;

use super::compaction::CompactError;
use super::compaction::copying::RecordCopier;
use super::format::{Record, RecordHeader, RecordKind};
use super::log::lock;
use super::reading::ReadError;
use super::table::{RecordKey, RecordLocation};
use super::{SegmentStore, readable_entry, recovery};
use crate::store::StoreError;

/// The position of a pass. The next record to read is at or after it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ScrubCursor {
    /// The segment's number.
    pub(crate) segment: u64,
    /// The offset in that segment.
    pub(crate) offset: u64,
}

/// The result of one step.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ScrubResult {
    /// Where the next step begins; `None` at the end of the pass.
    pub(crate) next: Option<ScrubCursor>,
    /// Bytes of records that were read and checked.
    pub(crate) bytes: u64,
    /// Stripes with a damaged or unreadable shard.
    pub(crate) damaged_stripes: BTreeSet<StripeId>,
    /// Heads, member records and live sets that are damaged or unreadable.
    pub(crate) damaged_metadata: BTreeSet<(RecordKind, [u8; 32])>,
    /// Other damaged records, which were rewritten.
    pub(crate) rewritten_count: u64,
}

/// The cached record list of the segment being scrubbed.
pub(super) struct ScrubListing {
    segment: u64,
    records: Vec<RecordHeader>,
}

/// Verifies a store's log.
pub(crate) struct Scrubber<'a> {
    store: &'a SegmentStore,
}

impl<'a> Scrubber<'a> {
    pub(crate) fn new(store: &'a SegmentStore) -> Self {
        Self { store }
    }

    /// Verifies about `max_bytes` of live records, starting at `from`. In the segment that is being written it checks
    /// only shards. An error means that a result could not be recorded; the step can be retried.
    pub(crate) fn step(&self, from: ScrubCursor, max_bytes: u64) -> Result<ScrubResult, StoreError> {
        let mut result = ScrubResult::default();
        let segment = {
            let table = lock(&self.store.table);
            let mut segments = table.segments().range((Bound::Included(from.segment), Bound::Unbounded));
            segments.next().map(|(segment, _)| *segment)
        };
        let Some(segment) = segment else {
            // No segment is left, so the pass is over.
            *lock(&self.store.scrub_listing) = None;
            return Ok(result);
        };

        let offset = if segment == from.segment { from.offset } else { 0 };
        let records = self.records_from(segment, offset);
        let mut next = ScrubCursor { segment: segment + 1, offset: 0 };
        for header in &records {
            if result.bytes >= max_bytes {
                next = ScrubCursor { segment, offset: header.offset };
                break;
            }
            if header.kind == RecordKind::Shard {
                self.scrub_shard(header, &mut result)?;
            } else {
                self.scrub_other_record(header, &mut result)?;
            }
        }
        result.next = Some(next);
        Ok(result)
    }

    /// Returns a segment's records from `offset` on. The list is cached for the following steps.
    fn records_from(&self, segment: u64, offset: u64) -> Vec<RecordHeader> {
        let mut listing = lock(&self.store.scrub_listing);
        if listing.as_ref().is_none_or(|listing| listing.segment != segment) {
            *listing = Some(ScrubListing { segment, records: self.list_records(segment) });
        }
        let records = listing.as_ref().map(|listing| listing.records.as_slice()).unwrap_or_default();
        records[records.partition_point(|header| header.offset < offset)..].to_vec()
    }

    /// Lists a segment's records in order. Includes shards that the table has there but the segment no longer lists.
    fn list_records(&self, segment: u64) -> Vec<RecordHeader> {
        // The active segment is still growing, and is not read. Like an unreadable segment, it is treated as empty and
        // unsealed, so that all its shards come from the table below.
        let is_finished = self.store.log.active() != Some(segment);
        let contents = match self.store.reader.open_segment(segment) {
            Ok(file) if is_finished => recovery::read_segment(&*file, self.store.id, segment).unwrap_or_default(),
            _ => recovery::SegmentContents::default(),
        };
        let mut records = contents.records;
        // Without the footer that lists a sealed segment's records, a scan may have missed damaged shards.
        if !contents.sealed {
            let mut unlisted = self.shards_from_table(segment);
            unlisted.retain(|shard| !records.iter().any(|header| header.offset == shard.offset));
            records.extend(unlisted);
            records.sort_by_key(|header| header.offset);
        }
        records
    }

    /// Returns a header, with only the key and the location, for each shard that the table has in the segment.
    fn shards_from_table(&self, segment: u64) -> Vec<RecordHeader> {
        let table = lock(&self.store.table);
        let mut headers = Vec::new();
        for key in table.keys_in(segment).iter().filter(|key| key.is_shard()).map(RecordKey::shard_key) {
            if let Some(entry) = table.entry(&key)
                && entry.location.segment == segment
            {
                let offset = entry.location.offset;
                headers.push(RecordHeader { segment, offset, ..RecordHeader::about_shard(RecordKind::Shard, key) });
            }
        }
        headers
    }

    /// Verifies a shard if this record is its current one, and adds the outcome to `result`.
    fn scrub_shard(&self, header: &RecordHeader, result: &mut ScrubResult) -> Result<(), StoreError> {
        let key = header.shard_key();
        let is_current =
            readable_entry(self.store, &key).is_some_and(|entry| entry.location == RecordLocation::of(header));
        if !is_current {
            return Ok(());
        }
        match self.store.verify(key) {
            Ok(bytes) => result.bytes += bytes,
            Err(error) if error.is_shard_lost() => _ = result.damaged_stripes.insert(key.stripe),
            Err(StoreError::NotFound) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Verifies any other record if it is live, and adds the outcome to `result`.
    fn scrub_other_record(&self, header: &RecordHeader, result: &mut ScrubResult) -> Result<(), StoreError> {
        if !lock(&self.store.table).is_current(header) {
            return Ok(());
        }
        result.bytes += header.record_len();
        if self.verify_record(header).is_ok() {
            return Ok(());
        }
        if header.kind.is_fact() {
            result.damaged_metadata.insert((header.kind, header.key));
            return Ok(());
        }
        tracing::warn!(segment = header.segment, offset = header.offset, "rewriting a damaged record");
        // The record changes a shard's state or deletes the shard, so it is copied under the shard's key.
        let key = header.shard_key();
        match RecordCopier::new(self.store, header.segment).copy_key(RecordKey::shard(key)) {
            Ok(()) => result.rewritten_count += 1,
            // The shard itself is unreadable too. Carry on with the rest of the disk.
            Err(CompactError::Unreadable(..)) => _ = result.damaged_stripes.insert(key.stripe),
            Err(error) => return Err(StoreError::Io(std::io::Error::other(error))),
        }
        Ok(())
    }

    fn verify_record(&self, header: &RecordHeader) -> Result<(), ReadError> {
        let bytes = self.store.reader.read_exact(header.segment, header.offset..header.offset + header.record_len())?;
        Record::decode(&bytes, self.store.id, header.segment, header.offset)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
