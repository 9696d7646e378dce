//! Rebuilds the in-memory *table* of current records at startup, by replaying every *segment* (file) of the log. It
//! keeps intact records and reports gaps.
//!
//! A finished segment is *sealed*: it ends with a *footer* that lists its records, and a *seal* block that points to
//! the footer. The *checkpoint* and the *index* cache those lists. A segment's list comes from the checkpoint, from a
//! valid index entry, or failing both from its footer. An unsealed segment is scanned and fully verified, because a
//! crash may have torn its last write. No existing segment is appended to.
//!
//! If records are lost, recovery errs on the safe side. One of them may have taken a shard out of the trash, so shards
//! that were trashed before count as live. One may also be a deleted shard that becomes readable again, so all deletion
//! records (*tombstones*) are kept.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};

use bytes::Bytes;

use super::checkpoint::{Checkpoint, CheckpointLoader};
use super::disk::data_dirs::DROPPED_MARKER;
use super::disk::{self, Disk, DiskFile};
use super::format::{
    BLOCK, FormatError, RECORD_LEN, Record, RecordHeader, RecordKind, Seal, SegmentHeader, StoreId, decode_footer,
};
use super::index::SegmentIndex;
use super::log::{segment_name, segment_number};
use super::rows::{Rows, SegmentFingerprint};
use super::table::LogTable;

/// The file that holds the store's id, in the form of a segment header with the number 0.
pub const STORE_NAME: &str = "store";

/// Segments between two progress messages, while their footers have to be read.
const PROGRESS_SEGMENTS: u64 = 64;

/// Read size in bytes when scanning a segment.
const READ_AHEAD: u64 = 1 << 20;

/// A region of a segment that should hold records but has no readable ones.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogGap {
    /// The segment.
    pub(crate) segment: u64,
    /// Where the gap begins, in bytes.
    pub offset: u64,
    /// Its length, in bytes.
    pub len: u64,
    /// What is wrong there.
    pub(crate) why: String,
}

/// The records and gaps of a segment.
#[derive(Default)]
pub struct SegmentContents {
    /// Headers of its records, in order; padding too.
    pub records: Vec<RecordHeader>,
    /// Headers of the shard records in its gaps, in order. They fail verification, but may have intact blocks.
    pub(crate) damaged_shards: Vec<RecordHeader>,
    /// Whether the segment is sealed. Otherwise its records were found by scanning.
    pub sealed: bool,
    /// Regions where records are missing.
    pub gaps: Vec<LogGap>,
    /// Whether a read failed or a record has an unknown version. Such a part may be readable later.
    pub unreadable: bool,
    /// The byte offset of the trailing zeros in an unsealed segment.
    pub end: u64,
    /// The list from the checkpoint or the index, if it is used instead of `records`.
    indexed: Option<Rows>,
}

impl SegmentContents {
    /// Returns whether the record list is complete, so that it may be indexed.
    #[must_use]
    pub(crate) fn is_complete(&self) -> bool {
        self.gaps.is_empty() && !self.unreadable
    }

    /// Returns whether acknowledged records may be missing. A gap at the end counts as an unacknowledged, torn write.
    #[must_use]
    pub(crate) fn may_lack_records(&self) -> bool {
        let last = self.records.last().map_or(0, |header| header.offset);
        self.unreadable || self.gaps.iter().any(|gap| gap.offset <= last)
    }
}

/// Why a whole segment is unusable.
#[derive(Debug, thiserror::Error)]
pub enum UnusableSegment {
    /// No record was ever written to it.
    #[error("it holds nothing")]
    Empty,
    /// Another store wrote it.
    #[error("it belongs to another store")]
    Foreign,
    /// A newer program wrote it.
    #[error("{0}")]
    Newer(FormatError),
    /// The disk cannot read it.
    #[error("the disk does not give it: {0}")]
    Disk(#[from] io::Error),
}

/// The progress of recovery, shared with other threads.
#[derive(Debug, Default)]
pub struct ReplayProgress {
    segments: AtomicU64,
    read: AtomicU64,
}

impl ReplayProgress {
    /// Sets the total number of segments.
    pub(crate) fn begin(&self, segments: u64) {
        self.segments.store(segments, Ordering::Relaxed);
    }

    /// Counts one segment as read. Returns the previous count.
    pub(crate) fn step(&self) -> u64 {
        self.read.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the segments read so far, and their total. The total is 0 until it is known.
    #[must_use]
    pub(crate) fn now(&self) -> (u64, u64) {
        (self.read.load(Ordering::Relaxed), self.segments.load(Ordering::Relaxed))
    }
}

/// The findings of recovery.
#[derive(Debug, Default)]
pub struct RecoveryReport {
    /// Segments that could be read.
    pub(crate) segments: u64,
    /// Sealed segments.
    pub(crate) sealed: u64,
    /// Segments loaded from the checkpoint or the index.
    pub(crate) indexed: u64,
    /// The number of records.
    pub(crate) records: u64,
    /// Regions where records are missing. Some of those may never have been acknowledged.
    pub gaps: Vec<LogGap>,
    /// Unusable files, each with the reason. They are left in place.
    pub(crate) unusable: Vec<(String, String)>,
    /// Segments that may lack acknowledged records.
    pub(crate) lacking: BTreeSet<u64>,
}

impl RecoveryReport {
    /// Returns whether recovery found no sign of loss.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn is_whole(&self) -> bool {
        self.gaps.is_empty() && self.unusable.is_empty()
    }

    /// Returns a fingerprint of the possible losses. It is 0 if there are none, and changes with each new one.
    #[must_use]
    pub(crate) fn loss_fingerprint(&self) -> u64 {
        if self.lacking.is_empty() {
            return 0;
        }
        let mut hasher = blake3::Hasher::new();
        for segment in &self.lacking {
            hasher.update(&segment.to_le_bytes());
        }
        for gap in self.gaps.iter().filter(|gap| self.lacking.contains(&gap.segment)) {
            hasher.update(&gap.offset.to_le_bytes()).update(&gap.len.to_le_bytes());
        }
        // Set the lowest bit, so that the result is never 0.
        hasher.finalize().as_bytes().first_chunk().map_or(1, |bytes| u64::from_le_bytes(*bytes) | 1)
    }
}

/// Reads a file through a read-ahead buffer.
pub(super) struct ReadAheadBuffer<'a> {
    file: &'a dyn DiskFile,
    start: u64,
    bytes: Bytes,
    /// Read-ahead is off below this offset: a bad sector lies before it, and each failed read takes seconds.
    no_read_ahead_below: u64,
}

impl<'a> ReadAheadBuffer<'a> {
    pub(super) fn new(file: &'a dyn DiskFile) -> Self {
        Self { file, start: 0, bytes: Bytes::new(), no_read_ahead_below: 0 }
    }

    /// Returns `len` bytes at offset `at`, or fewer at the end of the file.
    pub(super) fn get(&mut self, at: u64, len: u64) -> io::Result<&[u8]> {
        let have = self.start..self.start + self.bytes.len() as u64;
        if at < have.start || at + len > have.end {
            let read_len = if at < self.no_read_ahead_below { len } else { len.max(READ_AHEAD) };
            let mut read = self.file.read_at(at..at + read_len);
            if read.is_err() && read_len > len {
                // The requested bytes alone may still be readable.
                self.no_read_ahead_below = at + read_len;
                read = self.file.read_at(at..at + len);
            }
            self.bytes = read?;
            self.start = at;
        }
        let from = (at - self.start) as usize;
        let end = (from + len as usize).min(self.bytes.len());
        Ok(&self.bytes[from..end])
    }
}

/// Reads a segment, by its footer if it has one.
pub fn read_segment(file: &dyn DiskFile, store: StoreId, segment: u64) -> Result<SegmentContents, UnusableSegment> {
    read_with(file, store, segment, None)
}

/// Returns a finished segment's fingerprint (length, record count and hash), which its cached list must match.
pub(crate) fn read_fingerprint(file: &dyn DiskFile, store: StoreId, segment: u64) -> io::Result<SegmentFingerprint> {
    let len = file.len()?;
    Ok(seal(file, store, segment, len)
        .map_or(SegmentFingerprint::unsealed(len), |seal| SegmentFingerprint::sealed(&seal)))
}

/// Returns the fingerprint and the records of a segment that is sealed and has an intact footer.
pub(super) fn footer(
    file: &dyn DiskFile,
    store: StoreId,
    segment: u64,
) -> Option<(SegmentFingerprint, Vec<RecordHeader>)> {
    let len = file.len().ok()?;
    let seal = seal(file, store, segment, len)?;
    Some((SegmentFingerprint::sealed(&seal), sealed(file, &seal, len)?))
}

/// Reads a segment's record list from the index, from its footer, or by scanning, whichever works first.
fn read_with(
    file: &dyn DiskFile,
    store: StoreId,
    segment: u64,
    index: Option<&SegmentIndex>,
) -> Result<SegmentContents, UnusableSegment> {
    let len = file.len()?;
    let seal = seal(file, store, segment, len);
    match file.read_at(0..BLOCK as u64).map(|first| SegmentHeader::decode(&first)) {
        Ok(Ok(header)) if header.store != store => return Err(UnusableSegment::Foreign),
        // The file has the wrong name or the wrong contents.
        Ok(Ok(header)) if header.segment != segment => return Err(UnusableSegment::Foreign),
        Ok(Err(error @ FormatError::Version(_))) => return Err(UnusableSegment::Newer(error)),
        // If the next block is unreadable too, give up on the file.
        Err(error) if seal.is_none() && file.read_at(BLOCK as u64..2 * BLOCK as u64).is_err() => {
            return Err(error.into());
        }
        // The header only repeats the file name, so the records can be read without it.
        _ => {}
    }

    let mark = seal.as_ref().map_or(SegmentFingerprint::unsealed(len), SegmentFingerprint::sealed);
    if let Some(rows) = index.and_then(|index| index.get(segment, mark)) {
        return Ok(SegmentContents {
            sealed: seal.is_some(),
            end: len,
            indexed: Some(rows),
            ..SegmentContents::default()
        });
    }
    if let Some(records) = seal.and_then(|seal| sealed(file, &seal, len)) {
        return Ok(SegmentContents { records, sealed: true, ..SegmentContents::default() });
    }
    let contents = scan(file, store, segment, len);
    if contents.records.is_empty() && contents.gaps.is_empty() {
        return Err(UnusableSegment::Empty);
    }
    Ok(contents)
}

/// Reads the segment's seal, if it is valid.
fn seal(file: &dyn DiskFile, store: StoreId, segment: u64, len: u64) -> Option<Seal> {
    let last = file.read_at(len.checked_sub(BLOCK as u64)?..len).ok()?;
    Seal::decode(&last).ok().filter(|seal| (seal.store, seal.segment, seal.len) == (store, segment, len))
}

/// Reads the records that the footer lists, if it is valid.
fn sealed(file: &dyn DiskFile, seal: &Seal, len: u64) -> Option<Vec<RecordHeader>> {
    let bytes = file.read_at(seal.footer..len).ok()?;
    let footer = Record::decode(&bytes, seal.store, seal.segment, seal.footer).ok()?;
    if footer.header.kind != RecordKind::Footer {
        return None;
    }
    decode_footer(footer.payload, seal).ok()
}

/// Reads a segment record by record.
fn scan(file: &dyn DiskFile, store: StoreId, segment: u64, len: u64) -> SegmentContents {
    let mut contents = SegmentContents::default();
    let mut window = ReadAheadBuffer::new(file);
    let block = BLOCK as u64;
    let mut at = block;
    // Where the current gap began, and its first error.
    let mut skipped: Option<(u64, String)> = None;
    // Zeros are a gap only if something follows them.
    let mut zeros_from: Option<u64> = None;
    // The next expected sequence number. Its upper 32 bits are the segment's number.
    let mut next = segment << 32;
    while at < len {
        let read = read_record(&mut window, store, segment, at, len);
        // The arms that do not continue give the length of the bad record (0 if unknown) and what is wrong with it.
        let (extent, why) = match read {
            Ok(ScanItem::Record(header)) if header.sequence >= next => {
                let lost = header.sequence > next;
                if let Some(from) = zeros_from.take().filter(|_| lost) {
                    skipped.get_or_insert_with(|| (from, "a write that did not reach the disk".into()));
                }
                if let Some((offset, why)) = skipped.take() {
                    contents.gaps.push(LogGap { segment, offset, len: at - offset, why });
                } else if lost {
                    contents.gaps.push(LogGap { segment, offset: at, len: 0, why: "records are missing".into() });
                }
                next = header.sequence + 1;
                at += header.extent();
                if header.kind == RecordKind::Footer {
                    at = at.next_multiple_of(block);
                } else {
                    contents.records.push(header);
                }
                continue;
            }
            Ok(ScanItem::Record(header)) => (header.extent(), "a record from another time".to_string()),
            Ok(ScanItem::Seal) => {
                at += block;
                continue;
            }
            Ok(ScanItem::Zeros) => {
                zeros_from.get_or_insert(at);
                at += block;
                continue;
            }
            Ok(ScanItem::DamagedShard(header, error)) => {
                contents.damaged_shards.push(header);
                (header.extent(), error.to_string())
            }
            Ok(ScanItem::UnreadableShard(header, error)) => {
                contents.damaged_shards.push(header);
                contents.unreadable = true;
                (header.extent(), format!("the disk does not give it: {error}"))
            }
            Ok(ScanItem::Damaged(extent, error)) => {
                contents.unreadable |= matches!(error, FormatError::Version(_));
                (extent, error.to_string())
            }
            Err(error) => {
                contents.unreadable = true;
                (0, format!("the disk does not give it: {error}"))
            }
        };
        let from = zeros_from.take().unwrap_or(at);
        skipped.get_or_insert((from, why));
        // If this record's length is unknown, resume at the next block.
        at = if extent > 0 { at + extent } else { (at + 1).next_multiple_of(block) };
    }
    contents.end = zeros_from.unwrap_or(len);
    if let Some((offset, why)) = skipped {
        contents.gaps.push(LogGap { segment, offset, len: zeros_from.unwrap_or(at).max(offset) - offset, why });
    }
    contents
}

/// What a scan finds at one offset.
enum ScanItem {
    Record(RecordHeader),
    Seal,
    Zeros,
    /// The record's length (0 if unknown) and the error.
    Damaged(u64, FormatError),
    DamagedShard(RecordHeader, FormatError),
    UnreadableShard(RecordHeader, io::Error),
}

/// Reads and verifies whatever is at offset `at` of a segment of `len` bytes.
fn read_record(
    window: &mut ReadAheadBuffer<'_>,
    store: StoreId,
    segment: u64,
    at: u64,
    len: u64,
) -> io::Result<ScanItem> {
    let block = BLOCK as u64;
    let to_block = (at + 1).next_multiple_of(block) - at;
    let front = window.get(at, to_block.max(RECORD_LEN as u64).min(len - at))?;
    let header = match RecordHeader::decode(front) {
        Ok(header) => header,
        Err(error) => {
            let whole_block = at.is_multiple_of(block) && front.len() == BLOCK;
            return Ok(match Seal::decode(front) {
                Ok(seal) if (seal.store, seal.segment) == (store, segment) => ScanItem::Seal,
                _ if whole_block && front == [0; BLOCK] => ScanItem::Zeros,
                _ => ScanItem::Damaged(0, error),
            });
        }
    };
    if let Err(error) = header.expect_at(store, segment, at) {
        return Ok(ScanItem::Damaged(0, error));
    }
    let extent = header.extent();
    if at + extent > len {
        return Ok(ScanItem::Damaged(0, FormatError::Truncated));
    }
    let is_shard = header.kind == RecordKind::Shard;
    match window.get(at, extent).map(|bytes| Record::decode(bytes, store, segment, at)) {
        Ok(Ok(record)) => Ok(ScanItem::Record(record.header)),
        Ok(Err(error)) if is_shard => Ok(ScanItem::DamagedShard(header, error)),
        Ok(Err(error)) => Ok(ScanItem::Damaged(extent, error)),
        Err(error) if is_shard => Ok(ScanItem::UnreadableShard(header, error)),
        Err(error) => Err(error),
    }
}

/// Reads the store's id from its own file.
pub(super) fn read_id_file(disk: &dyn Disk) -> io::Result<Result<StoreId, FormatError>> {
    let block = disk.open(STORE_NAME)?.read_at(0..BLOCK as u64)?;
    Ok(SegmentHeader::decode(&block).map(|header| header.store))
}

/// Takes the store id from the first segment that has one, in its header or in an early record.
pub(super) fn id_from_segments(disk: &dyn Disk, numbers: &[u64]) -> Option<StoreId> {
    numbers.iter().find_map(|segment| {
        let front = disk.open(&segment_name(*segment)).and_then(|file| file.read_at(0..READ_AHEAD)).ok()?;
        let records = || front.chunks(BLOCK).find_map(|block| RecordHeader::decode(block).ok());
        SegmentHeader::decode(&front).map(|header| header.store).ok().or_else(|| records().map(|record| record.store))
    })
}

/// Returns the store's id from its file or, if that is lost, from the segments with these `numbers`. Uses `fresh` if
/// there are none. Rewrites a lost file.
fn store_id(disk: &dyn Disk, numbers: &[u64], fresh: StoreId) -> io::Result<StoreId> {
    let mut damaged = false;
    match read_id_file(disk) {
        Ok(Ok(store)) => return Ok(store),
        Ok(Err(error @ FormatError::Version(_))) => return Err(io::Error::other(error)),
        Ok(Err(_)) => damaged = true,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) if numbers.is_empty() => return Err(error),
        Err(_) => damaged = true,
    }

    let named = id_from_segments(disk, numbers);
    if damaged || !numbers.is_empty() {
        tracing::warn!("the file that names the store is lost or damaged: taking the id from the segments");
    }
    if named.is_none() {
        // A crash may leave a segment of zeros. Anything else may hold records, which a new id would orphan.
        for segment in numbers {
            let file = disk.open(&segment_name(*segment))?;
            if !file.read_at(0..2 * BLOCK as u64)?.iter().all(|byte| *byte == 0) {
                return Err(io::Error::other("segments exist, but none has a readable store id"));
            }
        }
    }

    let store = named.unwrap_or(fresh);
    disk::replace(disk, STORE_NAME, &SegmentHeader { store, segment: 0, created_ms: 0 }.encode())?;
    Ok(store)
}

/// Reads segments in order and passes each to `take`. With an `index` folder, a separate thread reads one ahead. That
/// overlaps reading with replaying, and keeps the index's allocations from fragmenting the table's memory.
fn read_all(
    disk: &dyn Disk,
    store: StoreId,
    numbers: &[u64],
    loader: &mut CheckpointLoader<'_>,
    index: Option<&Path>,
    mut take: impl FnMut(u64, Result<SegmentContents, UnusableSegment>),
) -> io::Result<Option<SegmentIndex>> {
    let contents_of =
        |loader: &mut CheckpointLoader<'_>, segment, index: Option<&SegmentIndex>| match loader.take(segment) {
            Some(rows) => Ok(SegmentContents { sealed: true, indexed: Some(rows), ..SegmentContents::default() }),
            None => read_one(disk, store, segment, index),
        };
    let Some(folder) = index else {
        for segment in numbers {
            take(*segment, contents_of(loader, *segment, None));
        }
        return Ok(None);
    };
    std::thread::scope(|scope| {
        let (sender, read) = mpsc::sync_channel(1);
        let reader = move || {
            let index = SegmentIndex::open(folder, store);
            for segment in numbers {
                if sender.send((*segment, contents_of(loader, *segment, Some(&index)))).is_err() {
                    break;
                }
            }
            index.retain(
                &numbers.iter().copied().filter(|segment| !loader.checkpoint.listed.contains(segment)).collect(),
            );
            index.close_until_needed();
            index
        };
        let reader = std::thread::Builder::new().name("store reader".into()).spawn_scoped(scope, reader)?;
        for (segment, contents) in read {
            take(segment, contents);
        }
        reader.join().map(Some).map_err(|_| io::Error::other("the thread that reads the log has panicked"))
    })
}

/// Reads a segment. An unsealed one is truncated after its records and synced.
fn read_one(
    disk: &dyn Disk,
    store: StoreId,
    segment: u64,
    index: Option<&SegmentIndex>,
) -> Result<SegmentContents, UnusableSegment> {
    let name = segment_name(segment);
    let file = disk.open(&name)?;
    let contents = read_with(&*file, store, segment, index)?;
    if !contents.sealed && contents.indexed.is_none() {
        if contents.end < file.len()? {
            // Free the unused preallocation.
            disk.cut(&name, contents.end)?;
        }
        // The records may be only in the page cache. They must be durable before they are served.
        file.sync_data()?;
    }
    Ok(contents)
}

/// The state of a store after recovery.
pub struct RecoveredLog {
    /// Its id.
    pub(crate) store: StoreId,
    /// The rebuilt table.
    pub(crate) table: LogTable,
    /// The number of its next segment.
    pub(crate) next_segment: u64,
    /// The findings of recovery.
    pub(crate) found: RecoveryReport,
    /// The index, if it is enabled.
    pub(crate) index: Option<SegmentIndex>,
}

/// Returns the placeholder segment numbers that stand for *dropped* disks, which the operator has given up with their
/// segments. Such a disk may have held a newer version of any record, so one that was just dropped gets the number
/// after `last`. Its marker file is renamed to record that number.
fn dropped_disk_segments(disk: &dyn Disk, names: &[String], last: Option<&u64>) -> io::Result<BTreeSet<u64>> {
    let mut all: BTreeSet<u64> =
        names.iter().filter_map(|name| segment_number(name.strip_suffix(DROPPED_MARKER)?)).collect();
    if names.iter().any(|name| name == DROPPED_MARKER) {
        let next = last.max(all.last()).map_or(1, |last| last + 1);
        disk.rename(DROPPED_MARKER, &(segment_name(next) + DROPPED_MARKER))?;
        disk.sync_folder()?;
        all.insert(next);
    }
    Ok(all)
}

/// Replays all segments into the empty `table`, using the index in the folder `index` if given. A new store gets the id
/// `fresh`. Fails if the disk cannot be listed or written; a damaged segment is not an error.
pub fn open(
    disk: &Arc<dyn Disk>,
    fresh: StoreId,
    index: Option<&Path>,
    table: LogTable,
    progress: &ReplayProgress,
) -> io::Result<RecoveredLog> {
    open_with_checkpoint(disk, fresh, index, table, progress).map(|(opened, _)| opened)
}

/// Like `open`, but also returns the state of the checkpoint.
pub(super) fn open_with_checkpoint(
    disk: &Arc<dyn Disk>,
    fresh: StoreId,
    index: Option<&Path>,
    mut table: LogTable,
    progress: &ReplayProgress,
) -> io::Result<(RecoveredLog, Checkpoint)> {
    // Make the listing durable, or a crash could bring back an unlinked file.
    disk.sync_folder()?;
    let names = disk.list()?;
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| segment_number(name)).collect();
    numbers.sort_unstable();
    let store = store_id(&**disk, &numbers, fresh)?;
    let mut found = RecoveryReport {
        lacking: dropped_disk_segments(&**disk, &names, numbers.last())?,
        ..RecoveryReport::default()
    };
    let next_segment = numbers.last().max(found.lacking.last()).map_or(1, |last| last + 1);
    let count = numbers.len();

    let mut loader = CheckpointLoader::new(&**disk, store, &names, next_segment)?;
    progress.begin(count as u64);
    let mut empty = Vec::new();
    let mut shortage = None;
    let index = read_all(&**disk, store, &numbers, &mut loader, index, |segment, read| {
        let number = progress.step();
        let is_slow = !read.as_ref().is_ok_and(|contents| contents.indexed.is_some());
        if is_slow && number > 0 && number.is_multiple_of(PROGRESS_SEGMENTS) {
            tracing::info!(segments = number, of = count, indexed = found.indexed, "reading the log");
        }
        let name = segment_name(segment);
        let contents = match read {
            Ok(contents) => contents,
            Err(UnusableSegment::Empty) => {
                empty.push(name);
                return;
            }
            Err(UnusableSegment::Disk(error)) if crate::os::is_out_of_files(&error) => {
                shortage = Some(error);
                return;
            }
            Err(why) => {
                tracing::error!(name, %why, "a segment cannot be used: it stays as it is, its shards count as missing");
                table.mark_unread(segment);
                found.lacking.insert(segment);
                found.unusable.push((name, why.to_string()));
                return;
            }
        };
        replay(segment, contents, &mut table, &mut found);
    })?;
    // A lack of file descriptors says nothing about the segments, whose shards must not count as lost.
    if let Some(error) = shortage {
        return Err(error);
    }
    for name in &empty {
        disk.unlink(name)?;
    }
    if !empty.is_empty() {
        disk.sync_folder()?;
    }
    if let Some(segment) = found.lacking.last() {
        table.revive_trash_up_to(*segment);
    }
    table.drop_unneeded_tombstones();
    Ok((RecoveredLog { store, table, next_segment, found, index }, loader.checkpoint))
}

/// Applies a segment's records to the table in order, and adds its findings to `found`.
fn replay(segment: u64, contents: SegmentContents, table: &mut LogTable, found: &mut RecoveryReport) {
    table.begin_segment(segment);
    let mut damaged = contents.damaged_shards.iter().peekable();
    let indexed = contents.indexed.iter().flat_map(Rows::headers);
    for header in contents.records.iter().copied().chain(indexed) {
        while let Some(earlier) = damaged.next_if(|damaged| damaged.offset < header.offset) {
            table.apply_unverified(earlier);
        }
        table.apply(&header);
        found.records += 1;
    }
    for header in damaged {
        table.apply_unverified(header);
    }

    if !contents.gaps.is_empty() {
        table.mark_damaged_segment(segment, contents.unreadable);
    }
    if contents.may_lack_records() {
        found.lacking.insert(segment);
    }
    for gap in &contents.gaps {
        tracing::warn!(segment, offset = gap.offset, bytes = gap.len, why = gap.why, "a gap in the log");
    }
    found.segments += 1;
    found.sealed += u64::from(contents.sealed);
    found.indexed += u64::from(contents.indexed.is_some());
    found.gaps.extend(contents.gaps);
}

#[cfg(test)]
mod tests;
