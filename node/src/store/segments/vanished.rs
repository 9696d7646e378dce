//! Handles *segments*, the files of the store's log, that were deleted while the store was open, for example by
//! somebody who wanted to free space. They have *vanished*: the in-memory *table* still refers to them.
//!
//! A deleted file stays readable while it is open, so the store would go on serving it until the next start. Its
//! records are copied to a new segment instead. The shards of a file that was not open are lost.
//!
//! If the whole folder is gone, its disk may only be unmounted. Then nothing is copied or forgotten, and all shards
//! count as unreadable. This module never unlinks anything.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::time::SystemTime;

use potluck_proto::id::StripeId;

use super::SegmentStore;
use super::compaction::CompactError;
use super::format::RecordKind;
use super::locks::LockKey;
use super::log::{lock, segment_name, segment_number};
use super::recovery::STORE_NAME;
use crate::store::ShardKey;

/// How many stripes or records are processed together.
const BATCH_SIZE: usize = 1024;

/// While the folder's modification time is unchanged, each listing is followed by one skipped check for every so many
/// segments.
const SEGMENTS_A_SKIP: usize = 1000;

/// Lets a large store skip most checks for vanished segments. Listing 30,000 files takes 30 ms.
#[derive(Debug, Default)]
pub(crate) struct FolderWatch {
    /// The folders' modification times at the last check, or `None` to force a listing.
    changed: Option<Vec<SystemTime>>,
    /// The number of checks that were skipped in a row.
    skipped: usize,
}

impl FolderWatch {
    /// Returns whether a listing is due. Some file systems miss changes in a folder's time, so the skips are limited.
    fn is_due(&mut self, segments: usize, changed: Option<Vec<SystemTime>>) -> bool {
        let is_same = changed.is_some() && self.changed == changed;
        self.changed = changed;
        self.skipped = if is_same && self.skipped < segments / SEGMENTS_A_SKIP { self.skipped + 1 } else { 0 };
        self.skipped == 0
    }
}

/// The result of salvaging a deleted segment.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Salvaged {
    /// Bytes that were copied out of it.
    pub(crate) copied: u64,
    /// The number of shards that were lost with it.
    pub(crate) lost: u64,
    /// The heads, member records and live sets that were lost with it. The caller has them in memory, and stores them
    /// again.
    pub(crate) facts: BTreeSet<(RecordKind, [u8; 32])>,
}

impl SegmentStore {
    /// Like `vanished`, but usually skips the listing if the folder is unchanged and the last listing found nothing.
    pub(crate) fn vanished_since(&self, watch: &mut FolderWatch) -> io::Result<Vec<u64>> {
        let segments = lock(&self.table).segments().len();
        let is_due = watch.is_due(segments, self.disk.listing_changed());
        let vanished = if is_due { self.vanished() } else { Ok(Vec::new()) };
        if !vanished.as_ref().is_ok_and(Vec::is_empty) {
            watch.changed = None;
        }
        vanished
    }

    /// Returns the segments that are in the table but no longer in the folder. If the folder itself is gone, their
    /// shards are marked unreadable, and none is returned.
    pub fn vanished(&self) -> io::Result<Vec<u64>> {
        // Lock out compaction, which unlinks a segment before the table forgets it. New segments cause no such race,
        // since they are created before the table lists them.
        let _compacting = lock(&self.compacting);
        let mut segments: Vec<u64> = lock(&self.table).segments().keys().copied().collect();
        let names = match self.disk.list() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            names => names?,
        };
        let listed: BTreeSet<u64> = names.iter().filter_map(|name| segment_number(name)).collect();
        segments.retain(|segment| !listed.contains(segment));

        // Stop writing to a deleted segment, or the copies would go there too. Keep its handle for reading.
        if let Some(active) = self.log.active().filter(|active| segments.contains(active))
            && let Some(file) = self.log.abandon(active)
        {
            self.files.keep(active, file);
        }
        // Without the file that holds the store's id, the whole folder is gone.
        if !segments.is_empty() && !names.iter().any(|name| name == STORE_NAME) {
            self.mark_unreadable(&std::mem::take(&mut segments));
        }
        Ok(segments)
    }

    /// Counts the shards of these `segments`, which are in order, as unreadable until their files are back.
    fn mark_unreadable(&self, segments: &[u64]) {
        for segment in segments {
            self.files.forget(*segment);
        }
        let before = self.lost_count();
        let mut after = None;
        while let stripes = self.stripes(after, BATCH_SIZE)
            && let Some(last) = stripes.last()
        {
            after = Some(*last);
            for stripe in stripes.iter().copied() {
                for key in self.shards_of(&stripe).iter().map(|held| ShardKey { stripe, index: held.index }) {
                    let place = self.entry(&key).map(|entry| entry.location);
                    let place = place.filter(|place| segments.binary_search(&place.segment).is_ok());
                    if place.is_some_and(|place| lock(&self.table).set_unreadable(key, place, true)) {
                        self.count_lost(key);
                    }
                }
            }
        }
        if self.lost_count() > before {
            tracing::error!("the store's folder is gone or empty: its shards count as missing until it is back");
            // Make peers ask again which shards this node holds.
            self.renew_lineage(self.lost_count());
        }
    }

    /// Copies what can still be read of a vanished segment, and forgets the shards that cannot. The segment counts as
    /// vanished until all its other records have been stored again.
    pub(crate) fn salvage(&self, segment: u64) -> Salvaged {
        let mut compacting = lock(&self.compacting);
        compacting.take_if(|emptying| emptying.segment == segment);
        let names = || lock(&self.table).keys_in(segment);
        let mut salvaged = Salvaged::default();
        // Do nothing unless the file is really gone.
        if !self.disk.open(&segment_name(segment)).is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            return salvaged;
        }

        // On a full disk the shards are served from the open file, and the next call tries again.
        if self.files.get(&*self.disk, segment).is_ok() && !self.move_all(segment, names().into(), &mut salvaged) {
            return salvaged;
        }

        let mut states = VecDeque::new();
        for name @ (kind, key, index) in names() {
            let shard = ShardKey { stripe: StripeId(key), index };
            let place = lock(&self.table).entry(&shard).map(|entry| entry.location);
            lock(&self.table).forget_damaged_in(&shard, segment);
            if kind.is_fact() {
                salvaged.facts.insert((kind, key));
            } else if let Some(place) = place.filter(|place| place.segment == segment) {
                let _claim = self.locks.lock(name);
                lock(&self.table).forget(shard, place);
                self.count_lost(shard);
                salvaged.lost += 1;
            } else {
                states.push_back(name);
            }
        }
        // The remaining records only change a shard's state or delete it. They can be rewritten from the table.
        self.move_all(segment, states, &mut salvaged);
        if salvaged.lost > 0 {
            self.renew_lineage(self.lost_count());
        }
        if names().is_empty()
            && let Err(error) = self.forget_segment(&self.begin_compaction(segment))
        {
            tracing::debug!(segment, %error, "a deleted segment cannot be forgotten yet");
        }
        salvaged
    }

    /// Copies the readable ones of these records out of a segment. Returns false if a write has failed.
    fn move_all(&self, segment: u64, mut names: VecDeque<LockKey>, salvaged: &mut Salvaged) -> bool {
        let mut batch_size = BATCH_SIZE;
        while !names.is_empty() {
            let mut batch: VecDeque<LockKey> = names.iter().take(batch_size).copied().collect();
            let count = batch.len();
            match self.copy_out(segment, &mut batch) {
                Ok(bytes) => salvaged.copied += bytes,
                Err(CompactError::Append(_)) => return false,
                // One bad record has failed the whole batch, so continue one by one.
                Err(_) if batch_size > 1 => {
                    batch_size = 1;
                    continue;
                }
                Err(_) => batch.clear(),
            }
            names.drain(..count - batch.len());
        }
        true
    }
}

#[cfg(test)]
mod tests;
