//! The write-ahead log of a mount's uncommitted changes: an append-only sequence of *frames*, one for each operation. A
//! frame has a header, the encoded records that describe the operation (see `format`), and any data that it has
//! written.
//!
//! A *position* is a byte offset since the journal was created. Positions are never reused, so they also order events.
//! The journal is split into *segment* files, each named by its first position. Layout: LOCAL-STATE.md, "Staging".

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use potluck_proto::sync::Mutex;

use super::disk::{Disk, DiskFile};

/// The size of a frame's header: two lengths and a checksum.
const HEADER_LEN: usize = 12;

/// The size of the kernel's largest FUSE write, by default.
const WRITE_LIMIT: u64 = 1 << 20;

/// No journal reaches this position, so sums of positions and lengths cannot overflow.
pub(super) const POSITION_LIMIT: u64 = 1 << 62;

/// The name of a scratch file (see `Journal::scratch`) between its creation and its unlinking.
const SCRATCH: &str = "scratch";

/// The maximum size of a scratch file. Each takes a file descriptor, and is freed only as a whole.
const MAX_SCRATCH_LEN: u64 = 256 << 20;

/// One file of the journal.
pub(super) struct Segment {
    start: u64,
    len: AtomicU64,
    file: Box<dyn DiskFile>,
    /// The durable length. `None` after a failed sync: the kernel may have dropped the data, and reports that only
    /// once.
    synced: Mutex<Option<u64>>,
}

impl Segment {
    fn open(disk: &dyn Disk, name: &str, start: u64) -> io::Result<Arc<Self>> {
        let (file, len) = disk.open(name)?;
        Ok(Arc::new(Self { start, len: len.into(), file, synced: Mutex::new(Some(0)) }))
    }

    fn len(&self) -> u64 {
        self.len.load(Ordering::Acquire)
    }

    fn end(&self) -> u64 {
        self.start + self.len()
    }

    pub(super) fn sync(&self, disk: &dyn Disk) -> io::Result<()> {
        let len = self.len();
        let mut synced = self.synced.lock();
        let before = synced.ok_or_else(|| io::Error::other("an earlier write was not stored: mount again"))?;
        if before < len {
            // On the first sync, the file's name must become durable too.
            if before == 0 {
                disk.sync()?;
            }
            // If the sync fails, this stays `None`.
            *synced = None;
            self.file.sync()?;
            *synced = Some(len);
        }
        Ok(())
    }
}

pub(super) fn segment_name(start: u64) -> String {
    format!("{start:016x}.log")
}

/// A reader of the journal from a position on. It keeps its segment on the disk.
#[derive(Clone)]
pub(in crate::volume) struct JournalData {
    segment: Arc<Segment>,
    pub(super) at: u64,
}

impl JournalData {
    pub(super) fn skip(&self, bytes: u64) -> Self {
        Self { segment: self.segment.clone(), at: self.at + bytes }
    }
}

impl Read for JournalData {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.segment.file.read(buffer, self.at - self.segment.start)?;
        self.at += buffer.len() as u64;
        Ok(buffer.len())
    }
}

/// A complete frame with a valid checksum.
pub(super) struct Frame {
    pub(super) records: Vec<u8>,
    pub(super) data: JournalData,
    pub(super) end: u64,
}

pub(super) struct Journal {
    pub(super) disk: Arc<dyn Disk>,
    segments: BTreeMap<u64, Arc<Segment>>,
    /// The position of the next frame.
    pub(super) end: u64,
    /// Bytes in all segments.
    pub(super) bytes: u64,
    /// The start of the segment that takes the next frame.
    current: u64,
    /// A segment ends once it has this many bytes.
    pub(super) segment_len: u64,
    /// The current file of [`Journal::scratch`], for as long as an open file has data in it.
    scratch: Weak<Segment>,
}

impl Journal {
    /// Opens the segments. Call [`Journal::resume_after`] before appending.
    pub(super) fn open(disk: Arc<dyn Disk>, segment_len: u64) -> io::Result<Self> {
        let mut segments = BTreeMap::new();
        for file_name in disk.names()? {
            let start = file_name.strip_suffix(".log").and_then(|digits| u64::from_str_radix(digits, 16).ok());
            if let Some(start) = start.filter(|start| *start < POSITION_LIMIT && segment_name(*start) == file_name) {
                segments.insert(start, Segment::open(&*disk, &file_name, start)?);
            }
        }
        let end = segments.values().map(|segment| segment.end()).max().unwrap_or(0);
        let bytes = segments.values().map(|segment| segment.len()).sum();
        Ok(Self { disk, segments, end, bytes, current: end, segment_len, scratch: Weak::new() })
    }

    /// Continues in a new segment that starts after `position` and after all existing data. It leaves a gap of at least
    /// one byte, so that the new segment never has the name of an existing one.
    pub(super) fn resume_after(&mut self, position: u64) {
        self.end = self.end.max(position) + 1;
        self.current = self.end;
    }

    /// Returns a reader at position `at`, if the journal has `len` bytes there.
    pub(super) fn data(&self, at: u64, len: u64) -> Option<JournalData> {
        let (_, segment) = self.segments.range(..=at).next_back()?;
        (at.checked_add(len)? <= segment.end()).then(|| JournalData { segment: segment.clone(), at })
    }

    /// Reads the frame header at a position, if the whole frame fits into its segment. Also returns a reader after it.
    fn header(&self, at: u64) -> io::Result<Option<([u8; HEADER_LEN], JournalData)>> {
        let Some(mut rest) = self.data(at, HEADER_LEN as u64) else { return Ok(None) };
        let mut header = [0; HEADER_LEN];
        rest.read_exact(&mut header)?;
        let [records_len, data_len] = lengths(&header);
        let fits_in_segment = rest.at + records_len + data_len <= rest.segment.end();
        Ok(fits_in_segment.then_some((header, rest)))
    }

    /// Keeps the segments with data after `at`, where a replay has found no valid frame, under a second name for manual
    /// recovery. The cause may be disk corruption, and the data after it may be someone's only copy.
    ///
    /// A tail that is just one partial frame, as a killed process leaves it, is not kept.
    pub(super) fn preserve_tail(&self, at: u64) -> io::Result<()> {
        let is_one_partial_frame = self.end <= at + WRITE_LIMIT && self.header(at)?.is_none();
        if is_one_partial_frame {
            return Ok(());
        }
        let mut rest = self.segments.values().filter(|segment| segment.end() > at);
        rest.try_for_each(|segment| self.disk.keep(&segment_name(segment.start)))
    }

    /// Reads the frame at a position. Returns `None` if it is incomplete or corrupt.
    pub(super) fn frame(&self, at: u64) -> io::Result<Option<Frame>> {
        let Some((header, mut rest)) = self.header(at)? else { return Ok(None) };
        let [records_len, data_len] = lengths(&header);
        let end = rest.at + records_len + data_len;
        let mut records = vec![0; records_len as usize];
        let mut bytes = vec![0; data_len as usize];
        rest.read_exact(&mut records)?;
        let data = rest.clone();
        rest.read_exact(&mut bytes)?;
        let is_checksum_valid = frame_header(at, &records, &bytes)? == header;
        Ok(is_checksum_valid.then_some(Frame { records, data, end }))
    }

    /// Appends a frame and returns its data. After an error the journal is unchanged.
    pub(super) fn append(&mut self, records: &[u8], data: &[u8]) -> io::Result<JournalData> {
        self.end_segment_if_at_least(self.segment_len);
        if !self.segments.contains_key(&self.current) {
            self.segments.insert(self.current, Segment::open(&*self.disk, &segment_name(self.current), self.current)?);
        }
        let segment = self.segments[&self.current].clone();
        let header = [&frame_header(self.end, records, data)?, records].concat();
        segment.file.append(segment.len(), &header, data)?;
        let at = self.end + header.len() as u64;
        let len = (header.len() + data.len()) as u64;
        segment.len.fetch_add(len, Ordering::Release);
        self.end += len;
        self.bytes += len;
        Ok(JournalData { segment, at })
    }

    /// Stores bytes that need not survive a crash: those written to a file that was removed but is still open. They go
    /// into an unlinked file, so that they keep no segment alive.
    pub(super) fn scratch(&mut self, data: &[u8]) -> io::Result<JournalData> {
        let segment = match self.scratch.upgrade().filter(|segment| segment.len() < MAX_SCRATCH_LEN) {
            Some(segment) => segment,
            None => Segment::open(&*self.disk, SCRATCH, 0).and_then(|new| self.disk.remove(SCRATCH).map(|()| new))?,
        };
        self.scratch = Arc::downgrade(&segment);
        segment.file.append(segment.len(), &[], data)?;
        Ok(JournalData { at: segment.len.fetch_add(data.len() as u64, Ordering::Release), segment })
    }

    /// Ends the current segment if it has at least `len` bytes.
    pub(super) fn end_segment_if_at_least(&mut self, len: u64) {
        if self.end - self.current >= len {
            self.current = self.end;
        }
    }

    /// Returns the starts of the segments that no `JournalData` refers to, so that no file needs their data.
    pub(super) fn unused(&self) -> impl Iterator<Item = u64> {
        let written = self.segments.range(..self.end);
        written.filter(|(_, segment)| Arc::strong_count(segment) == 1).map(|(start, _)| *start)
    }

    /// Like [`Journal::unused`], and also ensures that no further frame is written to those segments.
    pub(super) fn close_unused_segments(&mut self) -> Vec<u64> {
        let unused: Vec<u64> = self.unused().collect();
        if unused.contains(&self.current) {
            self.current = self.end;
        }
        unused
    }

    pub(super) fn segments_without(&self, starts: &[u64]) -> Vec<Arc<Segment>> {
        self.segments.values().filter(|segment| !starts.contains(&segment.start)).cloned().collect()
    }

    /// Removes a deleted segment from the journal, and returns it.
    pub(super) fn remove_segment(&mut self, start: u64) -> Option<Arc<Segment>> {
        self.segments.remove(&start).inspect(|segment| self.bytes -= segment.len())
    }
}

/// Returns the lengths of a frame's records and of its data.
fn lengths(header: &[u8; HEADER_LEN]) -> [u64; 2] {
    [0, 1].map(|field| u32::from_le_bytes(header.as_chunks().0[field]).into())
}

/// Builds a frame's header. The checksum covers the position, so a frame is valid only where it was written.
fn frame_header(at: u64, records: &[u8], data: &[u8]) -> io::Result<[u8; HEADER_LEN]> {
    let mut header = [0; HEADER_LEN];
    for (field, part) in header.chunks_mut(4).zip([records, data]) {
        field.copy_from_slice(&u32::try_from(part.len()).map_err(io::Error::other)?.to_le_bytes());
    }
    let mut sum = crc32fast::Hasher::new();
    for part in [&at.to_le_bytes()[..], &header[..8], records, data] {
        sum.update(part);
    }
    header[8..].copy_from_slice(&sum.finalize().to_le_bytes());
    Ok(header)
}
