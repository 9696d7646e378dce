//! Reclaims space: copies the live records of a mostly dead segment, verifies the copies and removes the segment.
//!
//! A *segment* is one file of the store's log. The in-memory *table* says which record is current (*live*) for each
//! key; all others are *dead*. Besides shards there are *state records*, which change a shard's flags, *tombstones*,
//! which delete its earlier records, and *facts*: heads, member records and live sets.
//!
//! A crash at any point leaves at least one copy of every live record. The table switches to a copy once it is
//! verified, recovery prefers it because it is newer, and the segment is removed last. A tombstone is copied as long as
//! another segment may hold a record that it deletes. A damaged shard is copied as it is.

use std::collections::{BTreeSet, VecDeque};
use std::io;

use bytes::Bytes;
use potluck_proto::id::StripeId;

use super::format::{Record, RecordHeader, RecordKind, damaged_digest};
use super::locks::LockKey;
use super::log::{AppendError, PendingRecord, lock, segment_name};
use super::reading::{ReadError, is_transient};
use super::table::ShardEntry;
use super::{SegmentStore, damaged, fact_header, recovery, state_header};
use crate::store::{ShardKey, ShardState};

/// Bytes copied in one step. This delays other writes by about a millisecond.
const BYTES_PER_STEP: u64 = 1 << 20;

/// How many shards of a removed segment are forgotten each time the table is locked.
const FORGET_BATCH: usize = 512;

/// The most attempts to write a copy that reads back correctly.
const MAX_COPY_ATTEMPTS: usize = 3;

/// Why a segment was not compacted. Finished copies stay valid, and nothing is lost.
#[derive(Debug, thiserror::Error)]
pub enum CompactError {
    /// A record or its copy cannot be read, so the segment stays.
    #[error("segment {0} stays: {1}")]
    Unreadable(u64, String),
    /// The copies could not be written.
    #[error(transparent)]
    Append(#[from] AppendError),
    /// Any other disk error.
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// The result of compacting one segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Compacted {
    /// The removed segment.
    pub segment: u64,
    /// Its bytes.
    pub(crate) bytes: u64,
    /// Bytes copied out of it.
    pub(crate) copied: u64,
}

/// The progress of compacting one segment.
pub(super) struct Compaction {
    pub(super) segment: u64,
    /// The records that remain to be processed.
    record_keys: VecDeque<LockKey>,
    /// All shards that may have a record in it.
    known: Vec<ShardKey>,
    copied: u64,
    /// Whether the table was searched for live records that the segment no longer lists.
    table_searched: bool,
}

/// The result of one compaction step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompactionStep {
    /// No segment is worth emptying.
    Idle,
    /// This many bytes were copied, and more work remains.
    Copied(u64),
    /// A segment was removed.
    Emptied(Compacted),
}

impl SegmentStore {
    /// Runs compaction steps until a segment is removed or none is worth compacting.
    #[cfg(any(test, feature = "testing"))]
    pub fn compact(&self) -> Result<Option<Compacted>, CompactError> {
        loop {
            match self.compact_step()? {
                CompactionStep::Idle => return Ok(None),
                CompactionStep::Copied(_) => {}
                CompactionStep::Emptied(done) => return Ok(Some(done)),
            }
        }
    }

    /// Copies about a megabyte, or removes the emptied segment. After an error the segment is chosen afresh.
    pub fn compact_step(&self) -> Result<CompactionStep, CompactError> {
        self.log.probe_disk();
        let mut compacting = lock(&self.compacting);
        let mut emptying = match compacting.take() {
            Some(emptying) => emptying,
            None => {
                let available = self.disk.space()?.free + self.log.bytes_left();
                let chosen = self
                    .best_to_compact(self.space_pressure(), available)
                    .or_else(|| self.overallocated_segment(available));
                let chosen = if chosen.is_some() { chosen } else { self.next_to_move()? };
                let Some(segment) = chosen else { return Ok(CompactionStep::Idle) };
                // The table may be wrong about a segment that differs from the checkpoint's list of its records.
                if !self.matches_list(segment)? {
                    return Ok(CompactionStep::Idle);
                }
                self.begin_compaction(segment)
            }
        };

        // If the segment is damaged, its own list may have lacked some live records. Find them in the table.
        let segment = emptying.segment;
        if emptying.record_keys.is_empty() && !emptying.table_searched {
            emptying.table_searched = true;
            if lock(&self.table).live(segment) > 0 {
                emptying.record_keys = lock(&self.table).keys_in(segment).into();
            }
        }

        if emptying.record_keys.is_empty() {
            return self.finish_compaction(emptying).map(CompactionStep::Emptied);
        }
        let copied = self.copy_out(segment, &mut emptying.record_keys)?;
        emptying.copied += copied;
        *compacting = Some(emptying);
        Ok(CompactionStep::Copied(copied))
    }

    /// Lists what has to be copied out of a segment.
    pub(super) fn begin_compaction(&self, segment: u64) -> Compaction {
        let file = self.files.get(&*self.disk, segment);
        let listed = file.ok().and_then(|file| recovery::read_segment(&*file, self.id, segment).ok());
        let mut record_keys = BTreeSet::new();
        for header in listed.iter().flat_map(|contents| &contents.records) {
            match header.kind {
                RecordKind::Padding | RecordKind::Footer => {}
                kind if kind.is_fact() => _ = record_keys.insert((kind, header.key, 0)),
                _ => _ = record_keys.insert((RecordKind::Shard, header.key, usize::from(header.index))),
            }
        }
        let shards = record_keys.iter().filter(|(kind, ..)| *kind == RecordKind::Shard);
        let mut known: Vec<ShardKey> =
            shards.map(|(_, key, index)| ShardKey { stripe: StripeId(*key), index: *index }).collect();

        if listed.is_none_or(|contents| !contents.sealed) {
            // Include records that a failed write may have left there.
            known.extend(lock(&self.table).dead_in(segment));
        }
        Compaction { segment, record_keys: record_keys.into_iter().collect(), known, copied: 0, table_searched: false }
    }

    /// Removes a segment that has no live records left.
    fn finish_compaction(&self, emptying: Compaction) -> Result<Compacted, CompactError> {
        let segment = emptying.segment;
        let (live, bytes) = {
            let table = lock(&self.table);
            (table.live(segment), table.segments().get(&segment).map_or(0, |facts| facts.bytes))
        };
        if live > 0 && !lock(&self.table).keys_in(segment).is_empty() {
            return Err(CompactError::Unreadable(segment, "it still has live records".into()));
        }
        // On some file systems of Windows, a name stays until its last handle is closed.
        self.files.forget(segment);
        match self.disk.unlink(&segment_name(segment)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
            _ => {}
        }
        self.forget_segment(&emptying)?;
        Ok(Compacted { segment, bytes, copied: emptying.copied })
    }

    /// Forgets an emptied segment whose file is gone.
    pub(super) fn forget_segment(&self, emptying: &Compaction) -> io::Result<()> {
        let segment = emptying.segment;
        self.files.forget(segment);
        if let Some(index) = self.index.as_ref().filter(|index| index.covers(segment)) {
            index.remove(segment);
        }
        lock(&self.unindexed).remove(&segment);
        // Until this sync a crash can bring the segment back, so the tombstones of its shards must stay.
        self.disk.sync_folder()?;
        for keys in emptying.known.chunks(FORGET_BATCH) {
            lock(&self.table).forget_dead(segment, keys);
        }
        lock(&self.table).remove_segment(segment);
        Ok(())
    }

    /// Copies the live records of the next few keys out of the segment. Returns the bytes written.
    pub(super) fn copy_out(&self, segment: u64, record_keys: &mut VecDeque<LockKey>) -> Result<u64, CompactError> {
        // Several locks are held at once. Blocking only on the first prevents deadlock.
        let mut claims = Vec::new();
        let mut copies = Vec::new();
        let mut bytes = 0;
        while bytes < BYTES_PER_STEP
            && let Some(&record_key) = record_keys.front()
        {
            let claim =
                if claims.is_empty() { Some(self.locks.lock(record_key)) } else { self.locks.try_lock(record_key) };
            let Some(claim) = claim else { break };
            claims.push(claim);
            record_keys.pop_front();
            for copy in self.records_to_copy(segment, record_key)? {
                bytes += copy.header.extent();
                copies.push(copy);
            }
        }
        self.write_copies(copies)?;
        Ok(bytes)
    }

    /// Copies the live records of one key out of the segment.
    pub(super) fn rewrite_key(&self, segment: u64, record_key: LockKey) -> Result<(), CompactError> {
        let _claim = self.locks.lock(record_key);
        let copies = self.records_to_copy(segment, record_key)?;
        self.write_copies(copies)
    }

    /// Returns the records to copy for one key. The caller holds its lock.
    fn records_to_copy(&self, segment: u64, (kind, key, index): LockKey) -> Result<Vec<RecordCopy>, CompactError> {
        let mut copies = Vec::new();
        if kind.is_fact() {
            let fact = lock(&self.table).fact(kind, key).filter(|fact| fact.location.segment == segment);
            if fact.is_some() {
                let payload = self.read_fact(kind, key).map_err(|error| self.keep_segment(segment, &error))?;
                let header = fact_header(kind, key, &payload);
                copies.push(RecordCopy { header, stripe: Bytes::new(), tree: Bytes::new(), payload });
            }
            return Ok(copies);
        }

        let key = ShardKey { stripe: StripeId(key), index };
        let (entry, tombstone, uncertain) = {
            let table = lock(&self.table);
            (table.entry(&key), table.needed_tombstone(&key, segment), table.is_uncertain(&key))
        };
        if let Some(entry) = entry {
            let has_state_here = entry.state_record.is_some_and(|state| state.segment == segment);
            // If a failed write may have left a conflicting record (`uncertain`), copy the whole shard with a new
            // generation number, which overrides that record. The writer replaces generation 0 with a new one.
            if entry.location.segment == segment || (has_state_here && uncertain) {
                if entry.unreadable {
                    return Err(self.keep_segment(segment, &"a shard in it cannot be read"));
                }
                match self.read_whole(&key, &entry) {
                    Ok((front, payload)) => {
                        let generation = if uncertain { 0 } else { entry.generation };
                        let header = RecordHeader { generation, ..state_header(front.header, &entry.info) };
                        let tree = Bytes::copy_from_slice(front.tree.as_bytes());
                        copies.push(RecordCopy { header, stripe: front.stripe.bytes().clone(), tree, payload });
                    }
                    Err(ReadError::Disk(error)) => {
                        if !is_transient(&error) && lock(&self.table).set_unreadable(key, entry.location, true) {
                            self.count_lost(key);
                        }
                        return Err(self.keep_segment(segment, &error));
                    }
                    Err(ReadError::Damaged(_)) => self.mark_damaged_locked(key, &entry),
                }
            } else if has_state_here {
                let kind = match entry.info.state {
                    ShardState::Trash { .. } => RecordKind::Trash,
                    ShardState::Live if entry.info.complete => RecordKind::Complete,
                    ShardState::Live => RecordKind::Restore,
                };
                let header = RecordHeader {
                    generation: entry.generation,
                    ..state_header(RecordHeader::bare(kind, key.stripe.0, index as u8), &entry.info)
                };
                copies.push(RecordCopy::bare(header));
            }
        }

        let damaged = lock(&self.table).damaged_entry(&key);
        if let Some(entry) = damaged.filter(|entry| entry.location.segment == segment) {
            copies.push(self.copy_damaged(key, &entry).map_err(|error| self.keep_segment(segment, &error))?);
        }
        // If the shard was just found damaged, its new tombstone is in another segment.
        if let Some(tombstone) = tombstone
            && lock(&self.table).needed_tombstone(&key, segment).is_some()
        {
            let header = match damaged {
                Some(entry) => damaged::tombstone(key, &entry.info),
                None => RecordHeader::bare(RecordKind::Delete, key.stripe.0, index as u8),
            };
            copies.push(RecordCopy::bare(RecordHeader {
                generation: tombstone.generation,
                damaged: tombstone.damaged,
                ..header
            }));
        }
        Ok(copies)
    }

    /// Copies a damaged shard byte for byte. A failed read fails the copy, because the bytes may be readable later.
    fn copy_damaged(&self, key: ShardKey, entry: &ShardEntry) -> io::Result<RecordCopy> {
        let places = damaged::RecordRanges::of(entry);
        let mut stripe = self.read_padded(entry.location.segment, places.stripe_and_tree)?;
        let payload = self.read_padded(entry.location.segment, places.payload)?;
        let header = RecordHeader {
            damaged: true,
            generation: entry.generation,
            scheme: (entry.info.scheme.k() as u8, entry.info.scheme.m() as u8),
            vault: entry.info.vault,
            header_len: entry.header_len,
            tree_len: entry.tree_len,
            payload_len: entry.info.len,
            payload: damaged_digest(&stripe, &payload),
            ..state_header(RecordHeader::bare(RecordKind::Shard, key.stripe.0, key.index as u8), &entry.info)
        };
        let tree = stripe.split_off(entry.header_len as usize);
        Ok(RecordCopy { header, stripe, tree, payload })
    }

    /// Writes the copies and reads them back. Only a verified copy replaces its original in the table.
    fn write_copies(&self, mut copies: Vec<RecordCopy>) -> Result<(), CompactError> {
        for _ in 0..MAX_COPY_ATTEMPTS {
            let jobs = copies.iter().map(|copy| {
                PendingRecord::new(&*self.disk, copy.header, &copy.stripe, &copy.tree, &copy.payload)
                    .without_table_update()
            });
            let outcomes = self.log.append_all(jobs.collect());
            let mut retries = Vec::new();
            let mut failed = None;
            for (copy, outcome) in copies.into_iter().zip(outcomes) {
                match outcome {
                    Ok(header) if self.reads_back(&header) => lock(&self.table).apply(&header),
                    Ok(header) => {
                        tracing::error!(segment = header.segment, offset = header.offset, "a copy failed verification");
                        lock(&self.table).record_bad_copy(&header);
                        retries.push(copy);
                    }
                    Err(error) => failed = Some(error),
                }
            }
            if let Some(error) = failed {
                return Err(error.into());
            }
            // Recovery would prefer the bad copy because it is newer, so a good one must follow it.
            copies = retries;
            if copies.is_empty() {
                return Ok(());
            }
        }
        Err(CompactError::Append(AppendError::Disk(io::ErrorKind::Other, "copies failed verification".into())))
    }

    /// Returns whether the record that was just written with this header can be read and verified.
    fn reads_back(&self, header: &RecordHeader) -> bool {
        let range = header.offset..header.offset + header.extent();
        let read = self.read_file(header.segment, range);
        read.is_ok_and(|bytes| {
            Record::decode(&bytes, self.id, header.segment, header.offset).is_ok_and(|record| record.header == *header)
        })
    }

    /// Excludes a segment from compaction until the next startup, and returns the error to report.
    fn keep_segment(&self, segment: u64, why: &dyn std::fmt::Display) -> CompactError {
        tracing::error!(segment, %why, "cannot compact a segment: keeping it");
        lock(&self.table).mark_damaged_segment(segment, true);
        CompactError::Unreadable(segment, why.to_string())
    }
}

/// A record that compaction copies.
struct RecordCopy {
    header: RecordHeader,
    /// A shard's stripe header. Like `tree`, its hash tree, this is empty for other records.
    stripe: Bytes,
    tree: Bytes,
    payload: Bytes,
}

impl RecordCopy {
    fn bare(header: RecordHeader) -> Self {
        Self { header, stripe: Bytes::new(), tree: Bytes::new(), payload: Bytes::new() }
    }
}
