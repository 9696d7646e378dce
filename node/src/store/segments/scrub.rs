//! Scrubbing rereads the log in small steps, to find bit rot while other nodes can still repair it.
//!
//! A pass visits the *segments* (the log's files) in order, bypassing the page cache. It verifies every *live* record,
//! which is one that the in-memory *table* still refers to. A damaged shard is marked and reported for repair. A
//! damaged record of a shard's state or deletion is rewritten from the table. Damaged heads, member records and live
//! sets (*facts*) are reported to the caller, which has them in memory.

use std::collections::BTreeSet;
use std::ops::Bound;

use potluck_proto::id::StripeId;

use super::compaction::CompactError;
use super::format::{Record, RecordHeader, RecordKind};
use super::log::lock;
use super::reading::ReadError;
use super::{SegmentStore, recovery};
use crate::store::{ShardKey, StoreError};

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
    pub(crate) lost: BTreeSet<StripeId>,
    /// Heads, member records and live sets that are damaged or unreadable.
    pub(crate) facts: BTreeSet<(RecordKind, [u8; 32])>,
    /// Other damaged records, which were rewritten.
    pub(crate) rewritten: u64,
}

/// The cached record list of the segment being scrubbed.
pub(super) struct ScrubListing {
    segment: u64,
    records: Vec<RecordHeader>,
}

impl SegmentStore {
    /// Verifies about `max_bytes` of live records, starting at `from`. In the segment that is being written it checks
    /// only shards. An error means that a result could not be recorded; the step can be retried.
    pub(crate) fn scrub(&self, from: ScrubCursor, max_bytes: u64) -> Result<ScrubResult, StoreError> {
        let mut result = ScrubResult::default();
        let segment = {
            let table = lock(&self.table);
            let mut segments = table.segments().range((Bound::Included(from.segment), Bound::Unbounded));
            segments.next().map(|(segment, _)| *segment)
        };
        let Some(segment) = segment else {
            *lock(&self.scrubbing) = None;
            return Ok(result);
        };

        let offset = if segment == from.segment { from.offset } else { 0 };
        let records = self.listing(segment, offset);
        let mut next = ScrubCursor { segment: segment + 1, offset: 0 };
        for header in &records {
            if result.bytes >= max_bytes {
                next = ScrubCursor { segment, offset: header.offset };
                break;
            }
            self.scrub_record(header, &mut result)?;
        }
        result.next = Some(next);
        Ok(result)
    }

    /// Returns a segment's records from `offset` on. Includes shards that the table has but the segment no longer
    /// lists.
    fn listing(&self, segment: u64, offset: u64) -> Vec<RecordHeader> {
        let mut listing = lock(&self.scrubbing);
        if listing.as_ref().is_none_or(|listing| listing.segment != segment) {
            // The active segment is still growing, so its shards come from the table.
            let finished = self.log.active() != Some(segment);
            let file = self.files.get(&*self.disk, segment).ok().filter(|_| finished);
            let contents = file.and_then(|file| recovery::read_segment(&*file, self.id, segment).ok());
            let sealed = contents.as_ref().is_some_and(|contents| contents.sealed);
            let mut records = contents.map(|contents| contents.records).unwrap_or_default();
            // Without a footer, a scan may have missed damaged shards. Add the shards that the table has there.
            if !sealed {
                let table = lock(&self.table);
                let names = table.keys_in(segment).into_iter().filter(|(kind, ..)| *kind == RecordKind::Shard);
                let keys = names.map(|(_, key, index)| ShardKey { stripe: StripeId(key), index });
                let here = keys.filter_map(|key| {
                    let entry = table.entry(&key).filter(|entry| entry.location.segment == segment)?;
                    let mut header = RecordHeader::bare(RecordKind::Shard, key.stripe.0, key.index as u8);
                    header.segment = segment;
                    header.offset = entry.location.offset;
                    Some(header)
                });
                let mut from_table: Vec<RecordHeader> = here.collect();
                from_table.retain(|from_table| !records.iter().any(|header| header.offset == from_table.offset));
                records.extend(from_table);
                records.sort_by_key(|header| header.offset);
            }
            *listing = Some(ScrubListing { segment, records });
        }
        let records = listing.as_ref().map(|listing| listing.records.as_slice()).unwrap_or_default();
        records[records.partition_point(|header| header.offset < offset)..].to_vec()
    }

    /// Verifies one record if it is live, and adds the outcome to `result`.
    fn scrub_record(&self, header: &RecordHeader, result: &mut ScrubResult) -> Result<(), StoreError> {
        let key = ShardKey { stripe: StripeId(header.key), index: header.index.into() };
        if header.kind == RecordKind::Shard {
            let entry = lock(&self.table).entry(&key);
            let place =
                entry.filter(|entry| !entry.unreadable).map(|entry| (entry.location.segment, entry.location.offset));
            if place != Some((header.segment, header.offset)) {
                return Ok(());
            }
            match self.verify(key) {
                Ok(bytes) => result.bytes += bytes,
                Err(error) if error.is_shard_lost() => _ = result.lost.insert(key.stripe),
                Err(StoreError::NotFound) => {}
                Err(error) => return Err(error),
            }
            return Ok(());
        }

        if !lock(&self.table).is_current(header) {
            return Ok(());
        }
        result.bytes += header.extent();
        let sound = self.read_file(header.segment, header.offset..header.offset + header.extent()).and_then(|bytes| {
            let record = Record::decode(&bytes, self.id, header.segment, header.offset);
            record.map(|_| ()).map_err(ReadError::from)
        });
        match sound {
            Ok(()) => {}
            Err(_) if header.kind.is_fact() => _ = result.facts.insert((header.kind, header.key)),
            Err(_) => {
                tracing::warn!(segment = header.segment, offset = header.offset, "rewriting a damaged record");
                let name = (RecordKind::Shard, header.key, usize::from(header.index));
                match self.rewrite_key(header.segment, name) {
                    Ok(()) => result.rewritten += 1,
                    // The shard itself is unreadable too. Carry on with the rest of the disk.
                    Err(CompactError::Unreadable(..)) => _ = result.lost.insert(key.stripe),
                    Err(error) => return Err(StoreError::Io(std::io::Error::other(error))),
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
