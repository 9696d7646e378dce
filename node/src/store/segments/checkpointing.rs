//! Keeps the checkpoint up to date, and verifies it against the segments after startup.
//!
//! The store's log consists of numbered files called *segments*. For each older one, the *checkpoint* has a *list* of
//! its records (encoded as *rows*) and a *fingerprint* of the file, so that recovery need not open it at startup. Each
//! checkpoint file covers a fixed range of segment numbers.
//!
//! One background task calls `verify_checkpoint` and `checkpoint_step`; they must not run concurrently. `checkpoint`
//! has the file format.

use std::collections::BTreeSet;
use std::io;

use potluck_proto::id::StripeId;

use super::checkpoint::{Checkpoint, CheckpointFile, ROWS_LIMIT, RecordLists};
use super::format::RecordKind;
use super::log::{lock, segment_name};
use super::reading::is_transient;
use super::rows::{SegmentFingerprint, encode_rows};
use super::{SegmentStore, recovery};
use crate::store::ShardKey;

/// How many of the newest segments stay out of the checkpoint, so that recovery opens them. They hold the newest
/// heads. A store of up to 16 GB has hardly any other segments.
const UNLISTED_SEGMENTS: usize = 64;

/// How many segments are added to a file at a time.
const SEGMENTS_PER_STEP: usize = 64;

/// Returns the next file to write, and up to `batch_size` segments to add to it. Only the first `older` segments of
/// `all` qualify.
///
/// A file is due if it has enough new segments, if half of its lists are of removed segments, or if a list is outdated.
fn next_file_to_write(
    checkpoint: &Checkpoint,
    all: &[u64],
    older: usize,
    batch_size: usize,
) -> Option<(CheckpointFile, Vec<u64>)> {
    let within = |segments: &[u64], part: CheckpointFile| {
        let [from, to] =
            [part.segments().start, part.segments().end].map(|at| segments.partition_point(|segment| *segment < at));
        segments[from..to].to_vec()
    };
    let older = &all[..older];
    let parts: BTreeSet<CheckpointFile> =
        older.iter().map(|segment| CheckpointFile::of(*segment)).chain(checkpoint.files.keys().copied()).collect();
    parts.into_iter().find_map(|part| {
        let mut unlisted = within(older, part);
        unlisted.retain(|segment| !checkpoint.listed.contains(segment) && !checkpoint.unlistable.contains(segment));
        unlisted.truncate(batch_size);
        // No further segments will fall into this file's range, so do not wait for a full batch.
        let is_finished = older.last().is_some_and(|last| CheckpointFile::of(*last) > part);
        let grows = unlisted.len() == batch_size || (is_finished && !unlisted.is_empty());
        let alive = within(all, part).iter().filter(|segment| checkpoint.listed.contains(segment)).count();
        let shrinks = checkpoint.files.get(&part).is_some_and(|lists| 2 * alive <= *lists);
        (grows || shrinks || checkpoint.outdated_files.contains(&part)).then_some((part, unlisted))
    })
}

impl SegmentStore {
    /// Returns whether the store is large enough for a checkpoint, or has one.
    pub(crate) fn needs_checkpoint(&self) -> bool {
        let is_large = lock(&self.table).segments().len() > UNLISTED_SEGMENTS;
        is_large || !lock(&self.checkpoint).files.is_empty()
    }

    /// Writes one file of the checkpoint, if one is due. Returns the number of files that it has read or written.
    pub(crate) fn checkpoint_step(&self) -> io::Result<usize> {
        self.checkpoint_step_with(UNLISTED_SEGMENTS, SEGMENTS_PER_STEP)
    }

    /// Brings the whole checkpoint up to date.
    #[cfg(feature = "testing")]
    pub fn write_checkpoint(&self) -> io::Result<()> {
        while self.checkpoint_step()? > 0 {}
        Ok(())
    }

    /// Like `checkpoint_step`, but leaves out this many `newest` segments, and adds up to `batch_size`.
    pub(super) fn checkpoint_step_with(&self, newest: usize, batch_size: usize) -> io::Result<usize> {
        let mut all: Vec<u64> = lock(&self.table).segments().keys().copied().collect();
        all.retain(|segment| self.log.active() != Some(*segment));
        let (part, unlisted, exists, kept) = {
            let checkpoint = lock(&self.checkpoint);
            let Some((part, unlisted)) =
                next_file_to_write(&checkpoint, &all, all.len().saturating_sub(newest), batch_size)
            else {
                return Ok(0);
            };
            let kept = checkpoint.listed.range(part.segments()).filter(|segment| all.binary_search(segment).is_ok());
            (part, unlisted, checkpoint.files.contains_key(&part), BTreeSet::from_iter(kept.copied()))
        };

        // Do not grow the checkpoint on a nearly full disk. The last space is for deletions and compaction.
        if !unlisted.is_empty() && self.disk.space()?.free < 2 * self.segment_bytes + ROWS_LIMIT as u64 {
            return Err(io::ErrorKind::StorageFull.into());
        }

        let mut lists = if exists { part.read(&*self.disk, self.id) } else { RecordLists::new() };
        lists.retain(|segment, _| kept.contains(segment));
        let mut bytes_left = ROWS_LIMIT.saturating_sub(lists.values().map(|(_, rows)| rows.len()).sum());
        for segment in &unlisted {
            if let Some((fingerprint, rows)) = self.list_of(*segment)?.filter(|(_, rows)| rows.len() <= bytes_left) {
                bytes_left -= rows.len();
                lists.insert(*segment, (fingerprint, rows.into()));
            }
        }
        part.write(&*self.disk, self.id, &lists)?;

        let (added, unfit): (Vec<u64>, Vec<u64>) = unlisted.iter().partition(|segment| lists.contains_key(segment));
        {
            let mut checkpoint = lock(&self.checkpoint);
            checkpoint.listed.retain(|segment| CheckpointFile::of(*segment) != part);
            checkpoint.listed.extend(lists.keys());
            checkpoint.unlistable.extend(unfit);
            checkpoint.outdated_files.remove(&part);
            checkpoint.files.remove(&part);
            if !lists.is_empty() {
                checkpoint.files.insert(part, lists.len());
            }
        }
        // The index, the other cache of record lists, no longer needs the added segments.
        if let Some(index) = &self.index {
            for segment in added {
                if index.covers(segment) {
                    index.remove(segment);
                }
            }
            index.close_until_needed();
        }
        Ok(unlisted.len() + 1)
    }

    /// Returns a segment's fingerprint and rows, if it is sealed (finished with a footer that lists its records) and
    /// that footer is intact.
    fn list_of(&self, segment: u64) -> io::Result<Option<(SegmentFingerprint, Vec<u8>)>> {
        let file = match self.disk.open(&segment_name(segment)) {
            Err(error) if is_transient(&error) => return Err(error),
            file => file.ok(),
        };
        let footer = file.and_then(|file| recovery::footer(&*file, self.id, segment));
        Ok(footer.map(|(fingerprint, records)| (fingerprint, encode_rows(&records))))
    }

    /// Compares up to `limit` of the lists that recovery has trusted with their segments. Returns how many it has
    /// compared. Fails if some remain, and none of them can be opened at the moment.
    pub(crate) fn verify_checkpoint(&self, limit: usize) -> io::Result<usize> {
        let segments = Vec::from_iter(lock(&self.checkpoint).unverified.keys().take(limit).copied());
        let mut compared = 0;
        let mut failure = None;
        for segment in segments {
            match self.matches_list(segment) {
                Ok(true) => {}
                Ok(false) => self.verify_shards_in(segment),
                Err(error) => {
                    failure = Some(error);
                    continue;
                }
            }
            lock(&self.checkpoint).unverified.remove(&segment);
            compared += 1;
        }
        match failure {
            Some(error) if compared == 0 => Err(error),
            _ => Ok(compared),
        }
    }

    /// Returns whether the segment matches the list that recovery has trusted, or true if there is no such list.
    /// Nothing may be deleted because of an unverified list, so compaction and the marking of damaged shards check this
    /// first. A segment that differs is left untouched until the next startup has read it.
    pub(super) fn matches_list(&self, segment: u64) -> io::Result<bool> {
        let fingerprint = match &*lock(&self.checkpoint) {
            checkpoint if checkpoint.changed.contains(&segment) => return Ok(false),
            checkpoint => checkpoint.unverified.get(&segment).copied(),
        };
        let Some(fingerprint) = fingerprint else { return Ok(true) };
        match self
            .disk
            .open(&segment_name(segment))
            .and_then(|file| recovery::read_fingerprint(&*file, self.id, segment))
        {
            Ok(found) if found == fingerprint => return Ok(true),
            // The periodic check for vanished segments handles this.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
            Err(error) if is_transient(&error) => return Err(error),
            _ => tracing::error!(segment, "a segment has changed while the node was stopped: checking its shards"),
        }

        // `true` excludes the segment from compaction.
        lock(&self.table).mark_damaged_segment(segment, true);
        let mut checkpoint = lock(&self.checkpoint);
        checkpoint.changed.insert(segment);
        checkpoint.listed.remove(&segment);
        checkpoint.unlistable.insert(segment);
        checkpoint.outdated_files.insert(CheckpointFile::of(segment));
        Ok(false)
    }

    /// Verifies the shards of a segment. One that fails counts as missing and is reported, as after any other read.
    fn verify_shards_in(&self, segment: u64) {
        let names = lock(&self.table).keys_in(segment);
        for (_, key, index) in names.into_iter().filter(|(kind, ..)| *kind == RecordKind::Shard) {
            _ = self.verify(ShardKey { stripe: StripeId(key), index });
        }
    }
}

#[cfg(test)]
mod tests;
