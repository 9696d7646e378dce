//! Records that are written with one sync.

use bytes::Bytes;
use potluck_proto::id::Digest;
use potluck_sys::buffers::{Buffer, Pool};

use crate::store::segments::disk::Disk;
use crate::store::segments::format::{BLOCK, Kind, RECORD_LEN, RecordHeader};

/// How much is written with one sync.
#[derive(Debug, Clone, Copy)]
pub(super) struct BatchLimits {
    /// Total bytes. A single record may exceed this.
    pub(super) bytes: usize,
    /// Bytes of short records, which share one buffer.
    pub(super) gathered: usize,
    pub(super) records: usize,
}

/// A record to append. The writer fills in its sequence, location and time, and its generation if that is 0.
pub struct Job<'a> {
    header: RecordHeader,
    body: Body<'a>,
    /// Whether the writer applies it to the table. Otherwise the caller does.
    tell: bool,
}

/// The bytes after a record's header.
enum Body<'a> {
    /// Borrowed, so that it is copied only once, straight into the batch.
    Short {
        stripe: &'a [u8],
        tree: &'a [u8],
        payload: &'a [u8],
    },
    Long(Long),
}

/// A whole record in block-aligned memory.
struct Long {
    /// Everything except the bytes in `shared`.
    own: Buffer,
    /// The offset in `own` at which `shared` is spliced in.
    payload_at: usize,
    /// Whole blocks of the payload that were not copied.
    shared: Bytes,
}

impl Long {
    fn len(&self) -> usize {
        self.own.len() + self.shared.len()
    }

    fn parts(&self) -> impl Iterator<Item = &[u8]> {
        let (front, behind) = self.own.split_at(self.payload_at);
        [front, &self.shared, behind].into_iter().filter(|part| !part.is_empty())
    }
}

impl<'a> Job<'a> {
    /// A record of these parts.
    #[must_use]
    pub fn new(disk: &dyn Disk, header: RecordHeader, stripe: &'a [u8], tree: &'a [u8], payload: &'a [u8]) -> Self {
        Self::around(disk, header, stripe, tree, Bytes::new(), payload)
    }

    /// Like [`Job::new`], but holds a reference to a long, block-aligned payload instead of copying it.
    #[must_use]
    pub fn sharing(
        disk: &dyn Disk,
        header: RecordHeader,
        stripe: &'a [u8],
        tree: &'a [u8],
        payload: &'a Bytes,
    ) -> Self {
        let lies = header.is_aligned() && payload.as_ptr().align_offset(BLOCK) == 0;
        let shared = payload.slice(..if lies { payload.len() / BLOCK * BLOCK } else { 0 });
        let rest = &payload[shared.len()..];
        Self::around(disk, header, stripe, tree, shared, rest)
    }

    fn around(
        disk: &dyn Disk,
        header: RecordHeader,
        stripe: &'a [u8],
        tree: &'a [u8],
        shared: Bytes,
        rest: &'a [u8],
    ) -> Self {
        if !header.is_aligned() {
            return Self { header, body: Body::Short { stripe, tree, payload: rest }, tell: true };
        }
        let mut own = disk.pool().take(header.extent() as usize - shared.len());
        let front = copy(&mut own[RECORD_LEN..], &[stripe, tree]) + RECORD_LEN;
        let payload_at = header.payload_at() as usize;
        let end = payload_at + rest.len();
        own[front..payload_at].fill(0);
        own[payload_at..end].copy_from_slice(rest);
        own[end..].fill(0);
        Self { header, body: Body::Long(Long { own, payload_at, shared }), tell: true }
    }

    /// Leaves it to the caller to verify the record and apply it to the table.
    #[must_use]
    pub fn untold(self) -> Self {
        Self { tell: false, ..self }
    }

    /// Bytes of the record.
    pub(super) fn len(&self) -> usize {
        self.header.extent() as usize
    }
}

/// Concatenates `parts` at the start of `to`. Returns their total length.
fn copy(to: &mut [u8], parts: &[&[u8]]) -> usize {
    let mut at = 0;
    for part in parts {
        to[at..at + part.len()].copy_from_slice(part);
        at += part.len();
    }
    at
}

/// A record's position in its batch.
#[derive(Debug, Clone, Copy)]
pub(super) enum Place {
    Short(usize),
    Long(usize),
}

/// The headers of a batch as they were written.
pub(super) struct Written {
    /// Short records first, then any padding, then long records.
    pub(super) headers: Vec<RecordHeader>,
    longs_from: usize,
}

impl Written {
    pub(super) fn header(&self, place: Place) -> RecordHeader {
        match place {
            Place::Short(place) => self.headers[place],
            Place::Long(place) => self.headers[self.longs_from + place],
        }
    }
}

/// Records that share one sync. Short ones are packed together and long ones are block-aligned, so a batch does not
/// preserve their order.
#[derive(Default)]
pub(super) struct Batch {
    /// The packed short records, with their headers still blank.
    gathered: Option<Buffer>,
    filled: usize,
    shorts: Vec<(RecordHeader, bool)>,
    longs: Vec<(RecordHeader, bool, Long)>,
    long_bytes: usize,
}

impl Batch {
    /// The number of records, including one for padding.
    pub(super) fn count(&self) -> usize {
        self.shorts.len() + self.longs.len() + 1
    }

    pub(super) fn short_bytes(&self) -> u64 {
        self.filled as u64
    }

    pub(super) fn long_bytes(&self) -> u64 {
        self.long_bytes as u64
    }

    /// Bytes of all its records, without padding.
    pub(super) fn len(&self) -> usize {
        self.filled + self.long_bytes
    }

    pub(super) fn fits(&self, job: &Job<'_>, limits: &BatchLimits) -> bool {
        let short = matches!(job.body, Body::Short { .. });
        self.count() < limits.records
            && self.len() + job.len() <= limits.bytes
            && (!short || self.filled + job.len() <= limits.gathered)
    }

    pub(super) fn add(&mut self, job: Job<'_>, pool: &Pool, limits: &BatchLimits) -> Place {
        match job.body {
            Body::Short { stripe, tree, payload } => {
                // With room for padding.
                let gathered = self.gathered.get_or_insert_with(|| pool.take(limits.gathered + 2 * BLOCK));
                let to = &mut gathered[self.filled + RECORD_LEN..];
                self.filled += RECORD_LEN + copy(to, &[stripe, tree, payload]);
                self.shorts.push((job.header, job.tell));
                Place::Short(self.shorts.len() - 1)
            }
            Body::Long(long) => {
                self.long_bytes += long.len();
                self.longs.push((job.header, job.tell, long));
                Place::Long(self.longs.len() - 1)
            }
        }
    }

    /// Calls `fill` for each record in disk order, to complete its header and encode it into the buffer.
    pub(super) fn place(&mut self, padding: u64, mut fill: impl FnMut(&mut RecordHeader, &mut [u8])) -> Written {
        let mut headers = Vec::with_capacity(self.count());
        let mut at = 0;
        if let Some(gathered) = &mut self.gathered {
            for (header, _) in &self.shorts {
                let mut header = *header;
                fill(&mut header, &mut gathered[at..at + RECORD_LEN]);
                at += header.extent() as usize;
                headers.push(header);
            }
            if padding > 0 {
                let zeros = &mut gathered[at + RECORD_LEN..at + padding as usize];
                zeros.fill(0);
                let mut header = RecordHeader {
                    payload_len: zeros.len() as u32,
                    payload: Digest::of(zeros),
                    ..RecordHeader::bare(Kind::Padding, [0; 32], 0)
                };
                fill(&mut header, &mut gathered[at..at + RECORD_LEN]);
                headers.push(header);
            }
        }
        let longs_from = headers.len();
        for (header, _, long) in &mut self.longs {
            let mut header = *header;
            fill(&mut header, &mut long.own[..RECORD_LEN]);
            headers.push(header);
        }
        Written { headers, longs_from }
    }

    /// The buffers to write, in order.
    pub(super) fn parts(&self, padding: u64) -> Vec<&[u8]> {
        let gathered = self.gathered.iter().map(|gathered| &gathered[..self.filled + padding as usize]);
        gathered.chain(self.longs.iter().flat_map(|(_, _, long)| long.parts())).collect()
    }

    /// The headers that the writer applies to the table, including padding.
    pub(super) fn told_here<'a>(&'a self, written: &'a Written) -> impl Iterator<Item = &'a RecordHeader> {
        let (shorts, longs) = written.headers.split_at(written.longs_from);
        let told_shorts = shorts
            .iter()
            .enumerate()
            .filter(|(place, _)| self.shorts.get(*place).is_none_or(|(_, tell)| *tell))
            .map(|(_, header)| header);
        let told_longs = longs.iter().zip(&self.longs).filter(|(_, (_, tell, _))| *tell).map(|(header, _)| header);
        told_shorts.chain(told_longs)
    }
}
