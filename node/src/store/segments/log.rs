//! The store's single writer, with group commit.
//!
//! The log consists of numbered, preallocated files called *segments*. The *active* one is being written, and a full
//! one is *sealed* with a footer that lists its records. The *table* is the in-memory map from keys to records.
//!
//! Records wait in batches, in a queue that is bounded in bytes. Callers copy short records into the batch themselves.
//! The writer takes the first batch without delay, fills in the headers, writes and syncs once, updates the table and
//! wakes the callers. The next batch fills during the sync, so a busier disk gets larger batches.
//!
//! A second thread (`background`) seals full segments and prepares the next one, so that puts wait for neither.
//!
//! After a failed write or sync the state of the batch on disk is unknown. The segment is abandoned, the callers get
//! the error, and the next batch starts a new segment. The failed call is never retried.
//!
//! Without a writer thread, as in simulations, the first waiting caller writes for all.

mod background;
mod batch;
mod queue;

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use potluck_proto::id::Digest;

use self::background::BackgroundWork;
pub(crate) use self::batch::PendingRecord;
use self::batch::{Batch, BatchLimits, WrittenBatch};
use self::queue::{Limits, Queue};
use super::disk::{Disk, DiskFile};
use super::format::{BLOCK, RECORD_LEN, RECORDS_LIMIT, RecordHeader, RecordKind, Seal, SegmentHeader, StoreId};
use super::table::LogTable;

/// Queue and batch sizes. A batch takes a few milliseconds on a fast disk.
const LIMITS: Limits =
    Limits { waiting: 32 << 20, batch: BatchLimits { bytes: 8 << 20, gathered: 2 << 20, records: 4096 } };

/// The queue's synchronisation primitives. The interleaving tests in `schedules` substitute their own.
mod sync {
    pub(super) use std::sync::atomic::{AtomicBool, Ordering};
    pub(super) use std::sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError};

    pub(super) use super::lock;
}

/// Returns the milliseconds since 1970.
pub type Clock = Arc<dyn Fn() -> u64 + Send + Sync>;

/// The next segment is created in advance (a *spare*) only if the disk has space for this many. The last space is for
/// writes and compaction.
const SPARE_SEGMENTS: u64 = 4;

/// A temporary file that probes whether the disk accepts new files.
const PROBE_FILE: &str = "trial";

/// Segment numbers stay below this, because they form the upper half of a sequence number.
const SEGMENT_LIMIT: u64 = u32::MAX as u64;

/// Returns a segment's file name.
#[must_use]
pub fn segment_name(segment: u64) -> String {
    format!("{segment:016x}.segment")
}

/// Parses the number in a segment's file name.
#[must_use]
pub fn segment_number(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".segment").filter(|digits| digits.len() == 16)?;
    // Accept only lower case, so that two names never give the same number.
    u64::from_str_radix(digits, 16).ok().filter(|number| *number < SEGMENT_LIMIT && segment_name(*number) == name)
}

/// Why an append failed. The store continues without the record, but it may reappear after a restart.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AppendError {
    /// The disk is full.
    #[error("the disk is full")]
    Full,
    /// The disk failed, and the segment was abandoned.
    #[error("the write failed: {1}")]
    Disk(io::ErrorKind, String),
    /// The store was closed.
    #[error("the store is closed")]
    Closed,
}

impl AppendError {
    fn of(error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::Full,
            kind => Self::Disk(kind, error.to_string()),
        }
    }
}

/// The header of a record as it was written, or why the append failed.
type AppendResult = Result<RecordHeader, AppendError>;

/// The segment being written.
struct ActiveSegment {
    file: Arc<dyn DiskFile>,
    segment: u64,
    /// Bytes preallocated.
    allocated: u64,
    /// Bytes written.
    position: u64,
    /// The concatenated record headers, for the footer.
    footer: Vec<u8>,
}

impl ActiveSegment {
    fn count(&self) -> usize {
        self.footer.len() / RECORD_LEN
    }
}

/// The state that only the current writer may access.
struct Writer {
    active: Option<ActiveSegment>,
    next_segment: u64,
}

/// The writer and its queue.
pub(crate) struct Log {
    disk: Arc<dyn Disk>,
    store: StoreId,
    table: Arc<Mutex<LogTable>>,
    segment_bytes: u64,
    clock: Clock,
    queue: Queue<Writer>,
    background: BackgroundWork,
    /// The number of segments that were abandoned after a failed write or sync.
    failures: AtomicU64,
    /// The active segment, or 0.
    active: AtomicU64,
    /// Preallocated bytes in it that are still unwritten.
    bytes_left: AtomicU64,
    /// Length in bytes of the shortest segment that could not be created; 0 once creation works again.
    refused: AtomicU64,
    /// Whether the last segment could not be created because too many files were open.
    is_out_of_files: AtomicBool,
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Log {
    /// Creates a log that continues at `next_segment`, with segments of up to `segment_bytes` bytes.
    #[must_use]
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        store: StoreId,
        table: Arc<Mutex<LogTable>>,
        next_segment: u64,
        segment_bytes: u64,
        clock: Clock,
    ) -> Self {
        Self {
            disk,
            store,
            table,
            segment_bytes,
            clock,
            queue: Queue::new(Writer { active: None, next_segment }),
            background: BackgroundWork::default(),
            failures: AtomicU64::new(0),
            active: AtomicU64::new(0),
            bytes_left: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            is_out_of_files: AtomicBool::new(false),
        }
    }

    /// Returns the segment being written, if any. It must not be compacted.
    #[must_use]
    pub(crate) fn active(&self) -> Option<u64> {
        Some(self.active.load(Ordering::Acquire)).filter(|segment| *segment != 0)
    }

    /// Returns the preallocated bytes left in the active segment.
    #[must_use]
    pub(crate) fn bytes_left(&self) -> u64 {
        self.bytes_left.load(Ordering::Acquire)
    }

    /// Returns whether creating the last needed segment failed, for any reason but too many open files.
    #[must_use]
    pub(crate) fn cannot_create_segments(&self) -> bool {
        self.refused.load(Ordering::Acquire) > 0
    }

    /// Returns whether creating it failed because of too many open files, which says nothing about the disk.
    pub(super) fn is_out_of_files(&self) -> bool {
        self.is_out_of_files.load(Ordering::Acquire)
    }

    /// Probes whether segments can be created again. Blocks on the disk.
    pub(crate) fn probe_disk(&self) {
        let refused = self.refused.load(Ordering::Acquire);
        if refused == 0 {
            return;
        }
        // Recovery ignores this file.
        let result = self.disk.unlink(PROBE_FILE).or_else(|error| match error.kind() {
            io::ErrorKind::NotFound => Ok(()),
            _ => Err(error),
        });
        let result = result.and_then(|()| self.disk.create(PROBE_FILE, refused)).and_then(|file| {
            file.write_at(0, &[&[0; BLOCK]])?;
            file.sync_data()
        });
        let _ = self.disk.unlink(PROBE_FILE);
        match result {
            Ok(()) => self.note_creation_works(refused),
            Err(error) => tracing::debug!(%error, "still cannot create a segment"),
        }
    }

    /// Clears the failure to create a segment, if the one just created, of `allocated` bytes, is at least as long as
    /// the refused one.
    fn note_creation_works(&self, allocated: u64) {
        let refused = self.refused.load(Ordering::Acquire);
        if refused > 0 && allocated >= refused {
            self.refused.store(0, Ordering::Release);
            tracing::info!("segments can be created again");
        }
    }

    /// Publishes the active segment and its remaining space.
    fn publish_active(&self, active: Option<&ActiveSegment>) {
        self.active.store(active.map_or(0, |active| active.segment), Ordering::Release);
        self.bytes_left.store(active.map_or(0, |active| active.allocated - active.position), Ordering::Release);
    }

    /// Returns how many segments were abandoned after a failed write or sync.
    #[must_use]
    pub(crate) fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    /// Writes until the log is closed and drained. Call it from one thread; callers then leave all writing to it.
    pub(crate) fn run(&self) {
        /// Stops the background thread even if the writer panics.
        struct Closing<'a>(&'a BackgroundWork);
        impl Drop for Closing<'_> {
            fn drop(&mut self) {
                self.0.close();
            }
        }
        std::thread::scope(|scope| {
            let _closing = Closing(&self.background);
            let other = std::thread::Builder::new().name("store segments".into());
            // Without that thread the writer seals and creates segments itself.
            if let Err(error) = other.spawn_scoped(scope, || self.run_background_work()) {
                tracing::warn!(%error, "no background thread: puts wait while segments are sealed and created");
                self.background.close();
            }
            self.queue.serve(|writer, batch| self.write(writer, batch));
        });
    }

    /// Returns whether writing has stopped, because the log was closed or its writer panicked.
    #[must_use]
    pub(crate) fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }

    /// Refuses new records. Queued ones are still written.
    pub(crate) fn close(&self) {
        self.queue.close();
    }

    /// Seals the active segment. Call it after the log is closed and drained.
    pub(crate) fn finish(&self) {
        let mut writer = self.queue.writer();
        if let Some(active) = writer.active.take() {
            self.publish_active(None);
            self.seal(active);
        }
    }

    /// Stops writing to this segment, if it is the active one, and returns its file.
    pub(super) fn abandon(&self, segment: u64) -> Option<Arc<dyn DiskFile>> {
        let mut writer = self.queue.writer();
        let active = writer.active.take_if(|active| active.segment == segment)?;
        self.publish_active(None);
        Some(active.file)
    }

    /// Appends a record and returns its header. On return it is durable and in the table.
    pub(crate) fn append(&self, job: PendingRecord<'_>) -> AppendResult {
        let write = |writer: &mut Writer, batch: &mut Batch| self.write(writer, batch);
        let ticket = self.queue.enqueue(job, self.disk.pool(), &write)?;
        self.queue.wait(&ticket, &write)
    }

    /// Appends several records, usually with one sync.
    pub(crate) fn append_all(&self, jobs: Vec<PendingRecord<'_>>) -> Vec<AppendResult> {
        let write = |writer: &mut Writer, batch: &mut Batch| self.write(writer, batch);
        let tickets: Vec<_> = jobs.into_iter().map(|job| self.queue.enqueue(job, self.disk.pool(), &write)).collect();
        tickets.into_iter().map(|ticket| ticket.and_then(|ticket| self.queue.wait(&ticket, &write))).collect()
    }

    /// Ensures that the active segment has space for a batch of `bytes` and `records`. Seals it if it is full.
    fn rotate_if_needed(&self, writer: &mut Writer, bytes: u64, records: usize) -> Result<(), AppendError> {
        let fits = |active: &ActiveSegment| {
            active.position + bytes <= active.allocated && active.count() + records < RECORDS_LIMIT
        };
        if let Some(full) = writer.active.take_if(|active| !fits(active)) {
            self.publish_active(None);
            if let Some(full) = self.background.seal(full) {
                self.seal(full);
            }
        }
        if writer.active.is_some() {
            return Ok(());
        }

        let begun = self.begin_segment(writer, bytes);
        self.is_out_of_files.store(begun.as_ref().is_err_and(crate::os::is_out_of_files), Ordering::Release);
        writer.active = Some(begun.map_err(|error| {
            tracing::error!(%error, "cannot create a new segment");
            if !self.is_out_of_files() {
                let needed = BLOCK as u64 + bytes;
                let shortest = Some(self.refused.load(Ordering::Acquire)).filter(|refused| *refused > 0);
                self.refused.store(shortest.map_or(needed, |refused| refused.min(needed)), Ordering::Release);
            }
            AppendError::of(&error)
        })?);
        Ok(())
    }

    /// Writes and syncs a batch, then updates the table.
    fn write(&self, writer: &mut Writer, batch: &mut Batch) -> Result<WrittenBatch, AppendError> {
        let padding = padding_for(batch.short_bytes());
        let bytes = batch.short_bytes() + padding + batch.long_bytes();
        self.rotate_if_needed(writer, bytes, batch.count())?;
        // It is put back only on success, so a panic also abandons the segment.
        let Some(mut active) = writer.active.take() else { return Err(AppendError::Closed) };

        let time_ms = (self.clock)();
        let mut at = active.position;
        let written = batch.place(padding, |header, bytes| {
            // The segment's number, and then the record's position in the segment.
            header.sequence = (active.segment << 32) | active.count() as u64;
            if header.generation == 0 {
                header.generation = header.sequence;
            }
            header.store = self.store;
            header.segment = active.segment;
            header.offset = at;
            header.time_ms = time_ms;
            at += header.extent();
            let encoded = header.encode();
            bytes.copy_from_slice(&encoded);
            active.footer.extend_from_slice(&encoded);
        });
        let done = active.file.write_at(active.position, &batch.parts(padding)).and_then(|()| active.file.sync_data());

        let mut table = lock(&self.table);
        if let Err(error) = done {
            tracing::error!(%error, segment = active.segment, "a write failed: abandoning the segment and refusing the batch");
            self.failures.fetch_add(1, Ordering::Relaxed);
            table.record_failed_write(&written.headers);
            drop(table);
            // Truncate, or recovery could trust bytes that are only in the page cache. This also frees the unused
            // preallocation.
            if let Err(error) = active.file.set_len(active.position) {
                tracing::warn!(%error, segment = active.segment, "cannot truncate the abandoned segment");
            }
            self.publish_active(None);
            return Err(AppendError::of(&error));
        }
        for header in batch.headers_to_apply(&written) {
            table.apply(header);
        }
        drop(table);

        active.position += bytes;
        self.publish_active(Some(&active));
        // Prepare the next segment once this one is half full.
        if active.position * 2 > active.allocated {
            self.background.request_spare(&mut writer.next_segment, || self.has_space_for_spare());
        }
        writer.active = Some(active);
        Ok(written)
    }

    /// Starts a segment with space for a batch of `bytes`. Its name and header are durable on return.
    fn begin_segment(&self, writer: &mut Writer, bytes: u64) -> io::Result<ActiveSegment> {
        let begun = match self.background.take_spare() {
            Some(ready) if ready.position + bytes <= ready.allocated => ready,
            short => {
                if let Some(short) = short {
                    self.remove_unused(&short);
                }
                let segment = writer.next_segment;
                // The number is used up even if creation fails.
                writer.next_segment += 1;
                let min_len = BLOCK as u64 + bytes;
                let mut allocated = self.segment_bytes.max(min_len);
                loop {
                    match self.create_segment(segment, allocated) {
                        // Deletions must still work, so try shorter segments, down to one for this batch alone.
                        Err(error) if allocated > min_len && AppendError::of(&error) == AppendError::Full => {
                            allocated = (allocated / 2).next_multiple_of(BLOCK as u64).max(min_len);
                        }
                        made => break made?,
                    }
                }
            }
        };
        self.note_creation_works(begun.allocated);
        // Publish it before the table lists it, so that compaction never picks it.
        self.publish_active(Some(&begun));
        lock(&self.table).begin_segment(begun.segment);
        Ok(begun)
    }

    fn has_space_for_spare(&self) -> bool {
        self.disk.space().is_ok_and(|space| space.free >= SPARE_SEGMENTS * self.segment_bytes)
    }

    /// Creates an empty segment of `allocated` bytes. Its name and header are durable on return.
    fn create_segment(&self, segment: u64, allocated: u64) -> io::Result<ActiveSegment> {
        if segment >= SEGMENT_LIMIT {
            return Err(io::Error::other("no numbers are left for new segments"));
        }
        let name = segment_name(segment);
        let file = self.disk.create(&name, allocated)?;
        let header = SegmentHeader { store: self.store, segment, created_ms: (self.clock)() };
        let begun = file
            .write_at(0, &[&header.encode()])
            .and_then(|()| file.sync_data())
            .and_then(|()| self.disk.sync_folder());
        if let Err(error) = begun {
            // It is empty, so recovery removes it if this fails.
            let _ = self.disk.unlink(&name);
            return Err(error);
        }
        Ok(ActiveSegment { file, segment, allocated, position: BLOCK as u64, footer: Vec::new() })
    }

    /// Writes the footer and seal. The records are already synced, so a failure only makes recovery scan them.
    fn seal(&self, active: ActiveSegment) {
        let payload = &active.footer;
        let header = RecordHeader {
            sequence: (active.segment << 32) | active.count() as u64,
            store: self.store,
            segment: active.segment,
            offset: active.position,
            time_ms: (self.clock)(),
            payload_len: payload.len() as u32,
            payload: Digest::of(payload),
            ..RecordHeader::bare(RecordKind::Footer, [0; 32], 0)
        };
        let end = active.position + header.extent().next_multiple_of(BLOCK as u64);
        let seal = Seal {
            store: self.store,
            segment: active.segment,
            footer: active.position,
            count: active.count() as u32,
            headers: header.payload,
            len: end + BLOCK as u64,
        };

        let mut bytes = vec![0; (seal.len - active.position) as usize];
        let payload_at = header.payload_at() as usize;
        let seal_at = (end - active.position) as usize;
        bytes[..RECORD_LEN].copy_from_slice(&header.encode());
        bytes[payload_at..payload_at + payload.len()].copy_from_slice(payload);
        bytes[seal_at..].copy_from_slice(&seal.encode());
        let sealed = active
            .file
            .write_at(active.position, &[&bytes])
            .and_then(|()| active.file.set_len(seal.len))
            .and_then(|()| active.file.sync_data());
        if let Err(error) = sealed {
            tracing::warn!(%error, segment = active.segment, "a segment could not be sealed: the next start reads it whole");
        }
    }
}

/// Returns the bytes of padding from `bytes` to a block boundary. Padding is a record, so it must fit a header.
fn padding_for(bytes: u64) -> u64 {
    let block = BLOCK as u64;
    let rest = bytes.next_multiple_of(block) - bytes;
    if rest == 0 || rest >= RECORD_LEN as u64 { rest } else { rest + block }
}

#[cfg(test)]
mod schedules;
#[cfg(test)]
mod tests;
