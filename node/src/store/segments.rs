//! The store as one append-only log of self-describing, checksummed records, split into files called *segments*.
//!
//! A put is durable when it returns, and concurrent puts share one sync (`log`). Lookups use an in-memory `table` that
//! is rebuilt at startup (`recovery`). Nothing is overwritten: a change of state appends a record, and `compaction`
//! reclaims the space of *dead* records, which are superseded or deleted.
//!
//! The *active* segment is being written. A full one is *sealed* with a footer that lists its records. If a write
//! fails, the segment is *abandoned* without a footer, and the log continues in a new one. The *checkpoint* (for older
//! segments) and the *index* (for the others) cache the lists of records, to speed up the start.
//!
//! This file opens and closes the store. Its operations are in these modules:
//!
//! - `shards` stores, reads and lists shards, and `states` trashes, revives and deletes them.
//! - `facts` stores heads, member records and live sets, of which only the newest for each key counts.
//! - `losses` counts shards as missing once a read has failed, and `damaged` reads what is left of them.
//! - `space` decides whether a put fits.
//! - `compaction`, `checkpointing`, `scrub` and `vanished` do the background work.

mod appending;
mod changes;
pub mod check;
mod checkpoint;
pub(crate) mod checkpointing;
pub mod compaction;
mod damaged;
pub mod disk;
mod facts;
pub mod format;
pub mod index;
mod locks;
pub mod log;
pub(crate) mod losses;
pub mod pages;
mod reading;
pub mod recovery;
mod rows;
pub mod scrub;
mod shards;
pub mod space;
mod states;
pub mod table;
pub mod vanished;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use self::checkpoint::Checkpoint;
use self::disk::Disk;
use self::format::{BLOCK, StoreId};
use self::index::SegmentIndex;
use self::locks::KeyLocks;
use self::log::{Clock, Log, lock};
use self::losses::Losses;
use self::reading::SegmentReader;
use self::recovery::{RecoveryReport, ReplayProgress};
use self::space::SpaceAccounting;
use self::table::{LogTable, ShardEntry};
use super::{ShardKey, StoreError};

/// Length at which a segment is sealed, in bytes. Compacting one takes a second, and the file count stays low.
pub const SEGMENT_BYTES: u64 = 256 << 20;

/// Lower bound of [`segment_bytes`].
const MIN_SEGMENT_BYTES: u64 = 1 << 20;

/// The segment length for a store of `capacity` bytes. It is small enough that the active segment and the mostly dead
/// ones take little of the capacity.
#[must_use]
pub(crate) fn segment_bytes(capacity: u64) -> u64 {
    (capacity / 64 / BLOCK as u64 * BLOCK as u64).clamp(MIN_SEGMENT_BYTES, SEGMENT_BYTES)
}

/// The length of a store's lineage, in bytes. See `SegmentStore::lineage`.
pub(crate) const LINEAGE_LEN: usize = 16;

/// The most segments that are indexed at shutdown.
const MAX_INDEXED_AT_CLOSE: usize = 8;

/// How a store is opened.
#[derive(Clone)]
pub struct StoreOptions {
    /// Bytes that the store may use. Puts are refused a little before it is reached.
    pub capacity: u64,
    /// Length at which a segment is sealed, in bytes.
    pub segment_bytes: u64,
    /// A random id, used if the store does not exist yet.
    pub new_id: StoreId,
    /// How long shards stay in the trash, in milliseconds. Records of earlier releases store only when a shard expires,
    /// and this is subtracted to get the time at which it was trashed.
    pub trash_retention_ms: u64,
    /// The source of record timestamps, which are informational only.
    pub clock: Clock,
    /// Whether a dedicated thread writes. Otherwise the waiting callers do.
    pub threaded: bool,
    /// The index folder; `None` disables the index.
    pub index: Option<PathBuf>,
    /// Receives the progress of recovery.
    pub progress: Arc<ReplayProgress>,
}

/// Statistics of a store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct StoreStats {
    /// The number of segments.
    pub(crate) segments: u64,
    /// Bytes of their records.
    pub(crate) bytes: u64,
    /// Bytes of live records.
    pub(crate) live: u64,
    /// Segments in the checkpoint or the index.
    pub(crate) indexed: u64,
    /// Regions that recovery could not read.
    pub(crate) gaps: u64,
    /// Segment files that recovery could not use at all.
    pub(crate) unusable: u64,
    /// Segments abandoned after a failed write or sync, since startup.
    pub(crate) failures: u64,
}

/// A node's store of shards and facts. All methods block, and may be called from several threads.
pub struct SegmentStore {
    disk: Arc<dyn Disk>,
    id: StoreId,
    table: Arc<Mutex<LogTable>>,
    log: Arc<Log>,
    reader: SegmentReader,
    pub(crate) space: SpaceAccounting,
    pub(crate) losses: Losses,
    locks: KeyLocks,
    /// The progress of compaction, while it is emptying a segment.
    compaction: Mutex<Option<compaction::CompactionProgress>>,
    /// The record list of the segment that is being scrubbed.
    scrub_listing: Mutex<Option<scrub::ScrubListing>>,
    segment_bytes: u64,
    recovery_report: RecoveryReport,
    index: Option<SegmentIndex>,
    checkpoint: Mutex<Checkpoint>,
    /// Segments that must not be indexed, because parts of them are lost or may not be durable.
    unindexable: Mutex<BTreeSet<u64>>,
    /// The first segment created since startup.
    first_new_segment: u64,
    writer_thread: Mutex<Option<std::thread::JoinHandle<()>>>,
    /// Counts the rounds in which unreadable shards were retried, so that each round tries other shards.
    retry_round: AtomicU64,
}

impl SegmentStore {
    /// Opens a store on an in-memory disk, with small segments, no writer thread and no index.
    #[cfg(any(test, feature = "testing"))]
    pub fn simulated(disk: disk::faults::FaultyDisk, capacity: u64) -> Result<Self, StoreError> {
        let new_id = StoreId(disk.random());
        let options = StoreOptions {
            capacity,
            segment_bytes: MIN_SEGMENT_BYTES,
            new_id,
            trash_retention_ms: 0,
            clock: Arc::new(|| 0),
            threaded: false,
            index: None,
            progress: Arc::default(),
        };
        Self::open(Arc::new(disk), options)
    }

    /// Opens or creates the store. Damage is not an error: see `recovery_report`.
    pub fn open(disk: Arc<dyn Disk>, options: StoreOptions) -> Result<Self, StoreError> {
        let table = LogTable::new(options.trash_retention_ms);
        let (recovered, checkpoint) =
            recovery::open_with_checkpoint(&disk, options.new_id, options.index.as_deref(), table, &options.progress)?;
        tracing::info!(
            segments = recovered.report.segments,
            indexed = recovered.report.cached_segments,
            records = recovered.report.records,
            gaps = recovered.report.gaps.len(),
            written = disk.describe(),
            "the log was read"
        );

        let table = Arc::new(Mutex::new(recovered.table));
        let log = Arc::new(Log::new(
            disk.clone(),
            recovered.store_id,
            table.clone(),
            recovered.next_segment,
            options.segment_bytes,
            options.clock,
        ));
        let mut store = Self {
            reader: SegmentReader::new(disk.clone(), recovered.store_id),
            space: SpaceAccounting::new(
                disk.clone(),
                table.clone(),
                log.clone(),
                options.capacity,
                options.segment_bytes,
            ),
            disk,
            id: recovered.store_id,
            table,
            log,
            losses: Losses::default(),
            locks: KeyLocks::default(),
            compaction: Mutex::default(),
            scrub_listing: Mutex::default(),
            segment_bytes: options.segment_bytes,
            recovery_report: recovered.report,
            index: recovered.index,
            checkpoint: Mutex::new(checkpoint),
            unindexable: Mutex::default(),
            first_new_segment: recovered.next_segment,
            writer_thread: Mutex::default(),
            retry_round: AtomicU64::new(0),
        };

        // Free the large buffers that reading the footers has needed. Later reads use smaller ones.
        store.disk.pool().clear();
        if options.threaded {
            let log = store.log.clone();
            let writer = std::thread::Builder::new().name("store writer".into()).spawn(move || log.run())?;
            store.writer_thread = Mutex::new(Some(writer));
        }
        Ok(store)
    }

    /// Returns what recovery found at startup, including gaps and unusable files.
    #[must_use]
    pub fn recovery_report(&self) -> &RecoveryReport {
        &self.recovery_report
    }

    /// Returns how many segments were abandoned after a failed write or sync, since startup.
    #[must_use]
    pub(crate) fn write_failures(&self) -> u64 {
        self.log.failures()
    }

    /// Returns statistics for operators.
    #[must_use]
    pub(crate) fn stats(&self) -> StoreStats {
        let table = lock(&self.table);
        let segments = table.segments();
        let checkpoint = lock(&self.checkpoint);
        let is_indexed = |segment: &&u64| {
            checkpoint.listed.contains(segment) || self.index.as_ref().is_some_and(|index| index.covers(**segment))
        };
        StoreStats {
            segments: segments.len() as u64,
            bytes: table.bytes(),
            live: segments.values().map(|stats| stats.live).sum(),
            indexed: segments.keys().filter(is_indexed).count() as u64,
            gaps: self.recovery_report.gaps.len() as u64,
            unusable: self.recovery_report.unusable.len() as u64,
            failures: self.write_failures(),
        }
    }

    /// Adds up to `limit` finished segments to the index. Returns how many remain.
    pub fn index_segments(&self, limit: usize) -> usize {
        let Some(index) = &self.index else { return 0 };
        let pending = segments_to_index(self, index);
        for segment in pending.iter().take(limit) {
            index_segment(self, index, *segment);
        }
        index.close_until_needed();
        pending.len().saturating_sub(limit)
    }

    /// Runs `inspect` with the table locked.
    pub fn with_table<T>(&self, inspect: impl FnOnce(&LogTable) -> T) -> T {
        inspect(&lock(&self.table))
    }

    /// Returns whether writing has stopped permanently, because the store was closed or its writer has panicked.
    #[must_use]
    pub(crate) fn is_closed(&self) -> bool {
        self.log.is_closed()
    }

    /// Flushes the queue, then seals and indexes the active segment. Later writes fail. Closing speeds up the next
    /// startup; durability does not depend on it.
    pub fn close(&self) {
        self.log.close();
        let writer = lock(&self.writer_thread).take();
        if writer.is_some_and(|writer| writer.join().is_err()) {
            tracing::error!("the store's writer has panicked");
        }
        self.log.finish();
        self.index_segments(MAX_INDEXED_AT_CLOSE);
    }
}

impl Drop for SegmentStore {
    fn drop(&mut self) {
        self.close();
    }
}

/// Looks up a shard, unless it is unreadable. The table is unlocked again on return.
fn readable_entry(store: &SegmentStore, key: &ShardKey) -> Option<ShardEntry> {
    lock(&store.table).entry(key).filter(|entry| !entry.unreadable)
}

/// Returns the finished segments that neither the checkpoint nor the index has yet, in order.
fn segments_to_index(store: &SegmentStore, index: &SegmentIndex) -> Vec<u64> {
    let active = store.log.active();
    let segments: BTreeSet<u64> = lock(&store.table).segments().keys().copied().collect();
    let unindexable = lock(&store.unindexable);
    let checkpoint = lock(&store.checkpoint);
    // Both sets are in order, so one pass finds the few segments that the checkpoint lacks.
    let unlisted = segments.difference(&checkpoint.listed).copied();
    unlisted
        .filter(|segment| active != Some(*segment) && !index.covers(*segment) && !unindexable.contains(segment))
        .collect()
}

/// Adds a segment's record list to the index, or notes that the segment cannot be indexed.
fn index_segment(store: &SegmentStore, index: &SegmentIndex, segment: u64) {
    // A segment that was abandoned in this run is trusted only after the next startup has read and synced it.
    let is_from_earlier_run = segment < store.first_new_segment;
    if let Ok(file) = store.reader.open_segment(segment)
        && let Ok(contents) = recovery::read_segment(&*file, store.id, segment)
        && let Ok(fingerprint) = recovery::read_fingerprint(&*file, store.id, segment)
        && contents.may_be_indexed()
        && (contents.sealed || is_from_earlier_run)
    {
        index.put(segment, fingerprint, &contents.records);
    } else {
        lock(&store.unindexable).insert(segment);
    }
}

#[cfg(test)]
mod tests;
