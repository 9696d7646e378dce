//! The journal: an append-only sequence of frames, each with one operation's records and the bytes that it wrote.
//!
//! Positions count bytes from the journal's birth and are never used twice, so they also tell what came first. The
//! journal lies in segment files, each named by its first position. Layout: LOCAL-STATE.md, "Staging".

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use potluck_proto::sync::Mutex;

use super::disk::{Disk, DiskFile};

/// Bytes before a frame's records: two lengths and a checksum.
const HEAD: usize = 12;

/// Bytes in the kernel's longest write, by default.
const WRITE_LIMIT: u64 = 1 << 20;

/// No journal reaches this position, so sums of positions and lengths cannot overflow.
pub(super) const POSITION_LIMIT: u64 = 1 << 62;

/// The name that a scratch file has for a moment.
const SCRATCH: &str = "scratch";

/// A scratch file ends at this many bytes. Each takes a file descriptor, and is freed only as a whole.
const SCRATCH_LEN: u64 = 256 << 20;

/// One file of the journal.
pub(super) struct Segment {
    start: u64,
    len: AtomicU64,
    file: Box<dyn DiskFile>,
    /// Bytes that are durable. `None` after a failed sync: the system may have dropped them, and says so only once.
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
            if before == 0 {
                disk.sync()?;
            }
            *synced = None;
            self.file.sync()?;
            *synced = Some(len);
        }
        Ok(())
    }
}

pub(super) fn name(start: u64) -> String {
    format!("{start:016x}.log")
}

/// The bytes from a position on. Their segment stays on disk while this exists.
#[derive(Clone)]
pub(in crate::volume) struct Data {
    segment: Arc<Segment>,
    pub(super) at: u64,
}

impl Data {
    pub(super) fn skip(&self, bytes: u64) -> Self {
        Self { segment: self.segment.clone(), at: self.at + bytes }
    }
}

impl Read for Data {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.segment.file.read(buffer, self.at - self.segment.start)?;
        self.at += buffer.len() as u64;
        Ok(buffer.len())
    }
}

/// A frame that was read back whole.
pub(super) struct Frame {
    pub(super) records: Vec<u8>,
    pub(super) data: Data,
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
    scratch: Weak<Segment>,
}

impl Journal {
    /// Opens the segments. Call [`Journal::resume_after`] before appending.
    pub(super) fn open(disk: Arc<dyn Disk>, segment_len: u64) -> io::Result<Self> {
        let mut segments = BTreeMap::new();
        for found in disk.names()? {
            let start = found.strip_suffix(".log").and_then(|digits| u64::from_str_radix(digits, 16).ok());
            if let Some(start) = start.filter(|start| *start < POSITION_LIMIT && name(*start) == found) {
                segments.insert(start, Segment::open(&*disk, &found, start)?);
            }
        }
        let end = segments.values().map(|segment| segment.end()).max().unwrap_or(0);
        let bytes = segments.values().map(|segment| segment.len()).sum();
        Ok(Self { disk, segments, end, bytes, current: end, segment_len, scratch: Weak::new() })
    }

    /// Goes on in a new segment, past this position and past all that the files hold.
    pub(super) fn resume_after(&mut self, position: u64) {
        self.end = self.end.max(position) + 1;
        self.current = self.end;
    }

    /// The bytes at a position, if the journal has `len` of them there.
    pub(super) fn data(&self, at: u64, len: u64) -> Option<Data> {
        let (_, segment) = self.segments.range(..=at).next_back()?;
        (at.checked_add(len)? <= segment.end()).then(|| Data { segment: segment.clone(), at })
    }

    /// The head at a position and the bytes after it, if the frame that it announces fits into its segment.
    fn head(&self, at: u64) -> io::Result<Option<([u8; HEAD], Data)>> {
        let (mut head, Some(mut rest)) = ([0; HEAD], self.data(at, HEAD as u64)) else { return Ok(None) };
        rest.read_exact(&mut head)?;
        Ok((rest.at + lengths(&head).iter().sum::<u64>() <= rest.segment.end()).then_some((head, rest)))
    }

    /// Keeps the files from the replay's end on, unless they only hold half a frame, as a kill leaves it. A bad disk
    /// looks like a power cut, and the rest may be somebody's only copy.
    pub(super) fn keep_rest(&self, at: u64) -> io::Result<()> {
        if self.end <= at + WRITE_LIMIT && self.head(at)?.is_none() {
            return Ok(());
        }
        let mut rest = self.segments.values().filter(|segment| segment.end() > at);
        rest.try_for_each(|segment| self.disk.keep(&name(segment.start)))
    }

    /// The frame at a position; `None` if no whole one is there.
    pub(super) fn frame(&self, at: u64) -> io::Result<Option<Frame>> {
        let Some((head, mut rest)) = self.head(at)? else { return Ok(None) };
        let [records, data] = lengths(&head);
        let end = rest.at + records + data;
        let mut records = vec![0; records as usize];
        let mut bytes = vec![0; data as usize];
        rest.read_exact(&mut records)?;
        let data = rest.clone();
        rest.read_exact(&mut bytes)?;
        Ok((head_of(at, &records, &bytes)? == head).then_some(Frame { records, data, end }))
    }

    /// Appends a frame and returns its data. After an error the journal is unchanged.
    pub(super) fn append(&mut self, records: &[u8], data: &[u8]) -> io::Result<Data> {
        self.end_segment_from(self.segment_len);
        if !self.segments.contains_key(&self.current) {
            self.segments.insert(self.current, Segment::open(&*self.disk, &name(self.current), self.current)?);
        }
        let segment = self.segments[&self.current].clone();
        let head = [&head_of(self.end, records, data)?, records].concat();
        segment.file.append(segment.len(), &head, data)?;
        let at = self.end + head.len() as u64;
        let len = (head.len() + data.len()) as u64;
        segment.len.fetch_add(len, Ordering::Release);
        self.end += len;
        self.bytes += len;
        Ok(Data { segment, at })
    }

    /// Stores bytes that need not survive a crash. They lie in a nameless file, so that they keep no segment alive.
    pub(super) fn scratch(&mut self, data: &[u8]) -> io::Result<Data> {
        let segment = match self.scratch.upgrade().filter(|segment| segment.len() < SCRATCH_LEN) {
            Some(segment) => segment,
            None => Segment::open(&*self.disk, SCRATCH, 0).and_then(|new| self.disk.remove(SCRATCH).map(|()| new))?,
        };
        self.scratch = Arc::downgrade(&segment);
        segment.file.append(segment.len(), &[], data)?;
        Ok(Data { at: segment.len.fetch_add(data.len() as u64, Ordering::Release), segment })
    }

    /// Ends the current segment if it has at least `len` bytes.
    pub(super) fn end_segment_from(&mut self, len: u64) {
        if self.end - self.current >= len {
            self.current = self.end;
        }
    }

    /// The starts of the segments whose data no file and no reader uses.
    pub(super) fn unused(&self) -> impl Iterator<Item = u64> {
        let written = self.segments.range(..self.end);
        written.filter(|(_, segment)| Arc::strong_count(segment) == 1).map(|(start, _)| *start)
    }

    /// Like [`Journal::unused`], and no further frame goes into them.
    pub(super) fn retire(&mut self) -> Vec<u64> {
        let unused: Vec<u64> = self.unused().collect();
        if unused.contains(&self.current) {
            self.current = self.end;
        }
        unused
    }

    pub(super) fn segments_without(&self, starts: &[u64]) -> Vec<Arc<Segment>> {
        self.segments.values().filter(|segment| !starts.contains(&segment.start)).cloned().collect()
    }

    pub(super) fn take(&mut self, start: u64) -> Option<Arc<Segment>> {
        self.segments.remove(&start).inspect(|segment| self.bytes -= segment.len())
    }
}

fn lengths(head: &[u8; HEAD]) -> [u64; 2] {
    [0, 1].map(|field| u32::from_le_bytes(head.as_chunks().0[field]).into())
}

/// The checksum covers the position, so a frame is valid only where it was written.
fn head_of(at: u64, records: &[u8], data: &[u8]) -> io::Result<[u8; HEAD]> {
    let mut head = [0; HEAD];
    for (field, part) in head.chunks_mut(4).zip([records, data]) {
        field.copy_from_slice(&u32::try_from(part.len()).map_err(io::Error::other)?.to_le_bytes());
    }
    let mut sum = crc32fast::Hasher::new();
    [&at.to_le_bytes(), &head[..8], records, data].iter().for_each(|part| sum.update(part));
    head[8..].copy_from_slice(&sum.finalize().to_le_bytes());
    Ok(head)
}
