//! Copies live records out of a *segment*, one file of the store's log, to the end of the log. Compaction does that so
//! that it can remove the segment.
//!
//! The in-memory *table* says which records are current (*live*). Each copy is read back before the table switches to
//! it. What is copied depends on the key:
//!
//! - For a *fact* (a head, member record or live set), it is the newest record.
//! - For a shard, it is the shard itself or its *state record*, which changes flags such as whether it is in the trash.
//! - A damaged shard counts as missing, but its intact blocks can still help to decode the stripe, so it is copied byte
//!   for byte. Its tombstone has the flag `damaged`, and therefore does not delete that copy.
//! - A *tombstone* (deletion record) is copied as long as another segment may hold a record that it deletes.
//!
//! A shard's *generation* is the sequence number of the put that stored it. State records and tombstones name the
//! generations that they apply to. Copies normally keep the generation, so that those records still apply to them.

use std::collections::VecDeque;
use std::io;

use bytes::Bytes;

use super::CompactError;
use crate::store::segments::SegmentStore;
use crate::store::segments::appending::{damaged_tombstone, fact_header, state_record, tombstone, with_state};
use crate::store::segments::damaged::RecordRanges;
use crate::store::segments::format::{NEW_GENERATION, Record, RecordHeader, RecordKind, damaged_digest};
use crate::store::segments::log::{AppendError, PendingRecord, lock};
use crate::store::segments::losses::quarantine::Quarantine;
use crate::store::segments::reading::{ReadError, is_transient};
use crate::store::segments::table::{RecordKey, ShardEntry};
use crate::store::{ShardKey, ShardState};

/// Bytes copied in one step. This delays other writes by about a millisecond.
const BYTES_PER_STEP: u64 = 1 << 20;

/// The most attempts to write a copy that reads back correctly.
const MAX_COPY_ATTEMPTS: usize = 3;

/// A record that is ready to be written again. Only a shard has a stripe header and a hash tree.
struct RecordCopy {
    header: RecordHeader,
    stripe_header: Bytes,
    hash_tree: Bytes,
    payload: Bytes,
}

impl RecordCopy {
    fn header_only(header: RecordHeader) -> Self {
        Self { header, stripe_header: Bytes::new(), hash_tree: Bytes::new(), payload: Bytes::new() }
    }
}

/// A shard as the table has it.
struct StoredShard {
    key: ShardKey,
    entry: ShardEntry,
    /// Whether a write for this shard has failed, and may have left a record that contradicts the table. The whole
    /// shard is then copied with a new generation, which overrides that record.
    has_failed_write: bool,
}

/// Copies records out of one segment.
pub(in crate::store) struct RecordCopier<'a> {
    store: &'a SegmentStore,
    segment: u64,
}

impl<'a> RecordCopier<'a> {
    pub(in crate::store) fn new(store: &'a SegmentStore, segment: u64) -> Self {
        Self { store, segment }
    }

    /// Takes the first few keys off `record_keys`, and copies their live records. Returns the bytes written.
    pub(in crate::store) fn copy_some(&self, record_keys: &mut VecDeque<RecordKey>) -> Result<u64, CompactError> {
        let locks = &self.store.locks;
        // Several locks are held at once. Blocking only on the first prevents deadlock.
        let mut key_locks = Vec::new();
        let mut copies = Vec::new();
        let mut bytes = 0;
        while bytes < BYTES_PER_STEP
            && let Some(&record_key) = record_keys.front()
        {
            let key_lock = if key_locks.is_empty() { Some(locks.lock(record_key)) } else { locks.try_lock(record_key) };
            let Some(key_lock) = key_lock else { break };
            key_locks.push(key_lock);
            record_keys.pop_front();
            for copy in self.records_to_copy(record_key)? {
                bytes += copy.header.record_len();
                copies.push(copy);
            }
        }
        self.write_copies(copies)?;
        Ok(bytes)
    }

    /// Copies the live records of one key out of the segment.
    pub(in crate::store) fn copy_key(&self, record_key: RecordKey) -> Result<(), CompactError> {
        let _key_lock = self.store.locks.lock(record_key);
        let copies = self.records_to_copy(record_key)?;
        self.write_copies(copies)
    }

    /// Returns the records to copy for one key. The caller holds its lock.
    fn records_to_copy(&self, record_key: RecordKey) -> Result<Vec<RecordCopy>, CompactError> {
        if record_key.kind.is_fact() {
            return Ok(Vec::from_iter(self.copy_of_fact(record_key)?));
        }
        let key = record_key.shard_key();
        let (shard, needed_tombstone) = {
            let table = lock(&self.store.table);
            let shard = table.entry(&key).map(|entry| StoredShard {
                key,
                entry,
                has_failed_write: table.has_failed_write(&key),
            });
            (shard, table.tombstones.needed_in(&key, self.segment))
        };

        // A key can have three things to copy: an intact shard or its state, a damaged shard, and a tombstone.
        let mut copies = Vec::new();
        if let Some(shard) = shard {
            copies.extend(self.copy_of_shard_or_state(&shard)?);
        }
        let damaged_entry = lock(&self.store.table).damaged_entry(&key);
        if let Some(entry) = damaged_entry.filter(|entry| entry.location.segment == self.segment) {
            copies.push(self.copy_of_damaged_shard(key, &entry).map_err(|error| self.give_up_compaction(&error))?);
        }
        // `copy_of_shard_or_state` may just have found the shard damaged. It has then written a newer tombstone to
        // another segment, which replaces the one in this segment.
        let is_tombstone_still_here = || lock(&self.store.table).tombstones.needed_in(&key, self.segment).is_some();
        if let Some(original) = needed_tombstone
            && is_tombstone_still_here()
        {
            // A damaged shard's tombstone also carries the shard's state.
            let header = match damaged_entry {
                Some(entry) => damaged_tombstone(key, &entry.info),
                None => tombstone(key),
            };
            let header = RecordHeader { generation: original.generation, damaged: original.damaged, ..header };
            copies.push(RecordCopy::header_only(header));
        }
        Ok(copies)
    }

    /// Reads a fact, if its newest record is in the segment.
    fn copy_of_fact(&self, RecordKey { kind, id, .. }: RecordKey) -> Result<Option<RecordCopy>, CompactError> {
        let is_here = lock(&self.store.table).fact(kind, id).is_some_and(|fact| fact.location.segment == self.segment);
        if !is_here {
            return Ok(None);
        }
        let payload = self.store.read_fact(kind, id).map_err(|error| self.give_up_compaction(&error))?;
        let header = fact_header(kind, id, &payload);
        Ok(Some(RecordCopy { payload, ..RecordCopy::header_only(header) }))
    }

    /// Returns a copy of the shard or of its state record, whichever is in the segment, or `None` if neither is. A copy
    /// of the shard includes its state.
    fn copy_of_shard_or_state(&self, shard: &StoredShard) -> Result<Option<RecordCopy>, CompactError> {
        let entry = &shard.entry;
        let is_state_here = entry.state_record.is_some_and(|location| location.segment == self.segment);
        let is_shard_here = entry.location.segment == self.segment;
        if is_shard_here || (is_state_here && shard.has_failed_write) {
            return self.copy_of_shard(shard);
        }
        if !is_state_here {
            return Ok(None);
        }
        // Each kind of state record carries all flags. `Complete` says that k shards of the stripe were confirmed, and
        // `Restore` only that the shard is not in the trash.
        let kind = match entry.info.state {
            ShardState::Trash { .. } => RecordKind::Trash,
            ShardState::Live if entry.info.complete => RecordKind::Complete,
            ShardState::Live => RecordKind::Restore,
        };
        Ok(Some(RecordCopy::header_only(state_record(kind, shard.key, entry, &entry.info))))
    }

    /// Reads and verifies a whole shard. If it is damaged, marks it so and returns `None`.
    fn copy_of_shard(&self, shard: &StoredShard) -> Result<Option<RecordCopy>, CompactError> {
        let StoredShard { key, entry, has_failed_write } = *shard;
        if entry.unreadable {
            return Err(self.give_up_compaction(&"a shard in it cannot be read"));
        }
        match self.store.reader.read_verified_shard(&key, &entry) {
            Ok((metadata, payload)) => {
                let generation = if has_failed_write { NEW_GENERATION } else { entry.generation };
                Ok(Some(RecordCopy {
                    header: RecordHeader { generation, ..with_state(metadata.header, &entry.info) },
                    stripe_header: metadata.stripe_header.bytes().clone(),
                    hash_tree: Bytes::copy_from_slice(metadata.tree.as_bytes()),
                    payload,
                }))
            }
            Err(ReadError::Disk(error)) => {
                if !is_transient(&error) {
                    Quarantine::new(self.store).mark_unreadable(key, entry.location);
                }
                Err(self.give_up_compaction(&error))
            }
            Err(ReadError::Damaged(_)) => {
                Quarantine::new(self.store).mark_damaged_locked(key, &entry);
                Ok(None)
            }
        }
    }

    /// Copies a damaged shard byte for byte. A failed read fails the copy, because the bytes may be readable later.
    fn copy_of_damaged_shard(&self, key: ShardKey, entry: &ShardEntry) -> io::Result<RecordCopy> {
        let ranges = RecordRanges::of(entry);
        // If the file was truncated, its missing end is read as zeros.
        let mut stripe_and_tree = self.store.reader.read_padded(entry.location.segment, ranges.stripe_and_tree)?;
        let payload = self.store.reader.read_padded(entry.location.segment, ranges.payload)?;
        let header = RecordHeader {
            damaged: true,
            generation: entry.generation,
            scheme: (entry.info.scheme.k() as u8, entry.info.scheme.m() as u8),
            vault: entry.info.vault,
            stripe_header_len: entry.stripe_header_len,
            tree_len: entry.tree_len,
            payload_len: entry.info.len,
            // The hash covers the bytes as they were found, so that a torn copy is still detected.
            payload_hash: damaged_digest(&stripe_and_tree, &payload),
            ..with_state(RecordHeader::about_shard(RecordKind::Shard, key), &entry.info)
        };
        let hash_tree = stripe_and_tree.split_off(entry.stripe_header_len as usize);
        Ok(RecordCopy { header, stripe_header: stripe_and_tree, hash_tree, payload })
    }

    /// Writes the copies and reads them back. Only a verified copy replaces its original in the table.
    fn write_copies(&self, mut copies: Vec<RecordCopy>) -> Result<(), CompactError> {
        for _ in 0..MAX_COPY_ATTEMPTS {
            let records = copies.iter().map(|copy| {
                PendingRecord::new(&*self.store.disk, copy.header, &copy.stripe_header, &copy.hash_tree, &copy.payload)
                    .without_table_update()
            });
            let outcomes = self.store.log.append_all(records.collect());
            let mut retries = Vec::new();
            let mut append_error = None;
            for (copy, outcome) in copies.into_iter().zip(outcomes) {
                match outcome {
                    Ok(header) if self.reads_back(&header) => lock(&self.store.table).apply(&header),
                    Ok(header) => {
                        tracing::error!(segment = header.segment, offset = header.offset, "a copy failed verification");
                        lock(&self.store.table).record_bad_copy(&header);
                        // Crash recovery would prefer the bad copy because it is newer, so a good one must follow it.
                        retries.push(copy);
                    }
                    Err(error) => append_error = Some(error),
                }
            }
            if let Some(error) = append_error {
                return Err(error.into());
            }
            copies = retries;
            if copies.is_empty() {
                return Ok(());
            }
        }
        Err(CompactError::Append(AppendError::Disk(io::ErrorKind::Other, "copies failed verification".into())))
    }

    /// Returns whether the record that was just written with this header can be read and verified.
    fn reads_back(&self, header: &RecordHeader) -> bool {
        let range = header.offset..header.offset + header.record_len();
        let read = self.store.reader.read_exact(header.segment, range);
        read.is_ok_and(|bytes| {
            Record::decode(&bytes, self.store.id, header.segment, header.offset)
                .is_ok_and(|record| record.header == *header)
        })
    }

    /// Excludes a segment from compaction until the next startup, and returns the error to report.
    fn give_up_compaction(&self, why: &dyn std::fmt::Display) -> CompactError {
        let segment = self.segment;
        tracing::error!(segment, %why, "cannot compact a segment: keeping it");
        lock(&self.store.table).exclude_from_compaction(segment);
        CompactError::Unreadable(segment, why.to_string())
    }
}
