//! Keeps the checkpoint up to date, and verifies it against the segments after startup.
//!
//! The store's log consists of numbered files called *segments*. For each older one, the *checkpoint* has a *list* of
//! its records, so that recovery need not open the segment at startup. With the list goes a *fingerprint* (the
//! segment's length, record count and hash), by which a later check detects that the list is wrong. Each checkpoint
//! file covers a fixed range of segment numbers.
//!
//! One background task calls `verify_some_segments` and `write_step`; they must not run concurrently. Both return how
//! many files they have accessed, so that the task can pace itself. `checkpoint` has the file format, and the struct
//! `Checkpoint`, which records which segments have a list and which lists are unverified or wrong.

use std::collections::BTreeSet;
use std::io;

use super::checkpoint::{Checkpoint, CheckpointFile, MAX_ROW_BYTES_PER_FILE, RecordLists};
use super::log::{lock, segment_name};
use super::reading::is_transient;
use super::rows::{SegmentFingerprint, encode_rows};
use super::table::RecordKey;
use super::{SegmentStore, recovery};

/// How many of the newest segments stay out of the checkpoint, so that recovery opens them. They hold the newest
/// heads. A store of up to 16 GB therefore needs no checkpoint.
const NEWEST_SEGMENTS_SKIPPED: usize = 64;

/// How many segments are added to a file at a time.
const SEGMENTS_PER_STEP: usize = 64;

/// Returns those of the sorted `segments` that fall into the range of `file`.
fn segments_of(file: CheckpointFile, segments: &[u64]) -> &[u64] {
    let start = segments.partition_point(|segment| *segment < file.segments().start);
    let end = segments.partition_point(|segment| *segment < file.segments().end);
    &segments[start..end]
}

/// Returns the next file to write, and up to `batch_size` segments to add to it. `finished` has all finished segments
/// in order, and `eligible` those that are old enough for the checkpoint.
///
/// A file is due if it has enough new segments, if half of its lists are of removed segments, or if it has a list that
/// was found not to match its segment.
fn next_file_to_write(
    checkpoint: &Checkpoint,
    finished: &[u64],
    eligible: &[u64],
    batch_size: usize,
) -> Option<(CheckpointFile, Vec<u64>)> {
    let mut files: BTreeSet<CheckpointFile> = eligible.iter().map(|segment| CheckpointFile::of(*segment)).collect();
    files.extend(checkpoint.list_counts.keys());
    for file in files {
        let mut new_segments = segments_of(file, eligible).to_vec();
        new_segments.retain(|segment| !checkpoint.listed.contains(segment) && !checkpoint.unlistable.contains(segment));
        new_segments.truncate(batch_size);
        // If no further segment will fall into this file's range, do not wait for a full batch.
        let is_range_closed = eligible.last().is_some_and(|last| CheckpointFile::of(*last) > file);
        let should_grow = new_segments.len() == batch_size || (is_range_closed && !new_segments.is_empty());

        let still_needed_list_count =
            segments_of(file, finished).iter().filter(|segment| checkpoint.listed.contains(segment)).count();
        // The file shrinks once at least half of its lists are of removed segments.
        let should_shrink =
            checkpoint.list_counts.get(&file).is_some_and(|list_count| 2 * still_needed_list_count <= *list_count);

        if should_grow || should_shrink || checkpoint.outdated_files.contains(&file) {
            return Some((file, new_segments));
        }
    }
    None
}

/// The plan for writing one checkpoint file.
struct FileUpdate {
    file: CheckpointFile,
    /// Whether an earlier version of the file is on the disk.
    exists: bool,
    /// The segments whose lists are taken over from that version.
    retained_segments: BTreeSet<u64>,
    /// The segments whose lists are added.
    new_segments: Vec<u64>,
}

#[cfg(feature = "testing")]
impl SegmentStore {
    /// Brings the whole checkpoint up to date.
    pub fn write_checkpoint(&self) -> io::Result<()> {
        while Checkpointer::new(self).write_step()? > 0 {}
        Ok(())
    }
}

/// Writes and verifies a store's checkpoint.
pub(crate) struct Checkpointer<'a> {
    store: &'a SegmentStore,
}

impl<'a> Checkpointer<'a> {
    pub(crate) fn new(store: &'a SegmentStore) -> Self {
        Self { store }
    }

    /// Returns whether the store is large enough for a checkpoint, or has one.
    pub(crate) fn is_needed(&self) -> bool {
        let is_large = lock(&self.store.table).segments().len() > NEWEST_SEGMENTS_SKIPPED;
        is_large || !lock(&self.store.checkpoint).list_counts.is_empty()
    }

    /// Writes one file of the checkpoint, if one is due. Returns the number of files that it has read or written.
    pub(crate) fn write_step(&self) -> io::Result<usize> {
        self.write_step_with(NEWEST_SEGMENTS_SKIPPED, SEGMENTS_PER_STEP)
    }

    /// Like `write_step`, but leaves out the `skip_newest` newest segments, and adds up to `batch_size` others.
    pub(super) fn write_step_with(&self, skip_newest: usize, batch_size: usize) -> io::Result<usize> {
        let Some(update) = self.plan_update(skip_newest, batch_size) else { return Ok(0) };
        // Do not grow the checkpoint on a nearly full disk, where deletions and compaction need two segments of space.
        let min_free = 2 * self.store.segment_bytes + MAX_ROW_BYTES_PER_FILE as u64;
        if !update.new_segments.is_empty() && self.store.disk.space()?.free < min_free {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let lists = self.build_lists(&update)?;
        update.file.write(&*self.store.disk, self.store.id, &lists)?;
        self.record_written(&update, &lists);
        Ok(update.new_segments.len() + 1)
    }

    /// Returns the plan for the next file that is due.
    fn plan_update(&self, skip_newest: usize, batch_size: usize) -> Option<FileUpdate> {
        let mut finished: Vec<u64> = lock(&self.store.table).segments().keys().copied().collect();
        finished.retain(|segment| self.store.log.active() != Some(*segment));
        let eligible = &finished[..finished.len().saturating_sub(skip_newest)];

        let checkpoint = lock(&self.store.checkpoint);
        let (file, new_segments) = next_file_to_write(&checkpoint, &finished, eligible, batch_size)?;
        let listed = checkpoint.listed.range(file.segments()).copied();
        let retained_segments = listed.filter(|segment| finished.binary_search(segment).is_ok()).collect();
        Some(FileUpdate { file, exists: checkpoint.list_counts.contains_key(&file), retained_segments, new_segments })
    }

    /// Returns the file's new contents. A new segment is left out if it has no intact footer, or if the file is full.
    fn build_lists(&self, update: &FileUpdate) -> io::Result<RecordLists> {
        let mut lists =
            if update.exists { update.file.read(&*self.store.disk, self.store.id) } else { RecordLists::new() };
        lists.retain(|segment, _| update.retained_segments.contains(segment));
        let mut bytes_left =
            MAX_ROW_BYTES_PER_FILE.saturating_sub(lists.values().map(|(_, encoded_list)| encoded_list.len()).sum());
        for segment in &update.new_segments {
            if let Some((fingerprint, encoded_list)) = self.read_list(*segment)?
                && encoded_list.len() <= bytes_left
            {
                bytes_left -= encoded_list.len();
                lists.insert(*segment, (fingerprint, encoded_list.into()));
            }
        }
        Ok(lists)
    }

    /// Updates the checkpoint's state in memory after the file was written with these `lists`.
    fn record_written(&self, update: &FileUpdate, lists: &RecordLists) {
        let file = update.file;
        let (added, left_out): (Vec<u64>, Vec<u64>) =
            update.new_segments.iter().partition(|segment| lists.contains_key(segment));
        {
            let mut checkpoint = lock(&self.store.checkpoint);
            checkpoint.listed.retain(|segment| CheckpointFile::of(*segment) != file);
            checkpoint.listed.extend(lists.keys());
            checkpoint.unlistable.extend(left_out);
            checkpoint.outdated_files.remove(&file);
            checkpoint.list_counts.remove(&file);
            if !lists.is_empty() {
                checkpoint.list_counts.insert(file, lists.len());
            }
        }
        // The index, the other cache of record lists, no longer needs the added segments. Close it afterwards to free
        // its memory.
        if let Some(index) = &self.store.index {
            for segment in added {
                if index.covers(segment) {
                    index.remove(segment);
                }
            }
            index.close_until_needed();
        }
    }

    /// Returns a segment's fingerprint and encoded list, if it is sealed (finished with a footer that lists its
    /// records) and that footer is intact.
    fn read_list(&self, segment: u64) -> io::Result<Option<(SegmentFingerprint, Vec<u8>)>> {
        let segment_file = match self.store.disk.open(&segment_name(segment)) {
            Err(error) if is_transient(&error) => return Err(error),
            segment_file => segment_file.ok(),
        };
        let footer =
            segment_file.and_then(|segment_file| recovery::read_footer(&*segment_file, self.store.id, segment));
        Ok(footer.map(|(fingerprint, records)| (fingerprint, encode_rows(&records))))
    }

    /// Compares up to `limit` of the lists that recovery has trusted with their segments. Returns how many it has
    /// compared. Fails if some remain, and none of them can be opened at the moment.
    pub(crate) fn verify_some_segments(&self, limit: usize) -> io::Result<usize> {
        let segments = Vec::from_iter(lock(&self.store.checkpoint).unverified.keys().take(limit).copied());
        let mut compared_count = 0;
        let mut failure = None;
        for segment in segments {
            match self.matches_checkpoint(segment) {
                Ok(true) => {}
                Ok(false) => self.verify_shards_in(segment),
                Err(error) => {
                    failure = Some(error);
                    continue;
                }
            }
            lock(&self.store.checkpoint).unverified.remove(&segment);
            compared_count += 1;
        }
        match failure {
            Some(error) if compared_count == 0 => Err(error),
            _ => Ok(compared_count),
        }
    }

    /// Returns false if a segment differs from the list that recovery has trusted, and records that mismatch. Returns
    /// true if they match, or if there is nothing to compare: the list is verified already, or there is none, or the
    /// segment's file is gone.
    ///
    /// Nothing may be deleted because of an unverified list, so compaction and the marking of damaged shards call this
    /// first. Only `verify_some_segments` marks a list as verified, because it must also check the segment's shards
    /// after a mismatch.
    pub(super) fn matches_checkpoint(&self, segment: u64) -> io::Result<bool> {
        let fingerprint = match &*lock(&self.store.checkpoint) {
            checkpoint if checkpoint.mismatched_segments.contains(&segment) => return Ok(false),
            checkpoint => checkpoint.unverified.get(&segment).copied(),
        };
        let Some(fingerprint) = fingerprint else { return Ok(true) };
        let segment_file = self.store.disk.open(&segment_name(segment));
        match segment_file.and_then(|segment_file| recovery::read_fingerprint(&*segment_file, self.store.id, segment)) {
            Ok(actual) if actual == fingerprint => return Ok(true),
            // The periodic check for vanished segments handles this.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
            Err(error) if is_transient(&error) => return Err(error),
            _ => tracing::error!(segment, "a segment has changed while the node was stopped: checking its shards"),
        }
        self.record_mismatch(segment);
        Ok(false)
    }

    /// Handles a segment that differs from its list. The segment is not compacted until the next startup has read it,
    /// and the next write of the checkpoint drops the wrong list.
    fn record_mismatch(&self, segment: u64) {
        lock(&self.store.table).exclude_from_compaction(segment);
        let mut checkpoint = lock(&self.store.checkpoint);
        checkpoint.mismatched_segments.insert(segment);
        checkpoint.listed.remove(&segment);
        checkpoint.unlistable.insert(segment);
        checkpoint.outdated_files.insert(CheckpointFile::of(segment));
    }

    /// Verifies the shards of a segment. One that fails counts as missing and is reported, as after any other read.
    fn verify_shards_in(&self, segment: u64) {
        let record_keys = lock(&self.store.table).keys_in(segment);
        for record_key in record_keys.into_iter().filter(RecordKey::is_shard) {
            _ = self.store.verify(record_key.shard_key());
        }
    }
}

#[cfg(test)]
mod tests;
