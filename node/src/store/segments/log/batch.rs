//! A batch: the records that the log writes with one sync.
//!
//! A record is *long* if its payload is large enough for `RecordHeader::is_aligned`, and otherwise *short*. Short
//! records are copied back to back into one buffer, which is padded to a block boundary. Long records are
//! block-aligned, so that their payload can be written from the caller's buffer without a copy.
//!
//! A record is a header, followed for a shard by the stripe header and the hash tree, and then the payload. The log's
//! *writer* is the thread that writes the batch. Once a record is durable, the writer *applies* it to the store's
//! in-memory table of current records.

use bytes::Bytes;
use potluck_proto::id::Digest;
use potluck_sys::buffers::{BufferPool, PooledBuffer};

use crate::store::segments::disk::Disk;
use crate::store::segments::format::{BLOCK, RECORD_HEADER_LEN, RecordHeader, RecordKind};

/// How much is written with one sync.
#[derive(Debug, Clone, Copy)]
pub(super) struct BatchLimits {
    /// Total bytes. A single record may exceed this.
    pub(super) bytes: usize,
    /// Bytes of short records, which share one buffer.
    pub(super) short_bytes: usize,
    /// The number of records.
    pub(super) records: usize,
}

/// A record to append. The writer fills in its sequence number, location and time. For a new put or deletion it also
/// assigns the generation, the number that later records use to refer to that put.
pub(crate) struct PendingRecord<'a> {
    header: RecordHeader,
    body: Body<'a>,
    /// Whether the writer applies the record to the table. Otherwise the caller does.
    updates_table: bool,
}

/// The bytes after a record's header.
enum Body<'a> {
    /// Borrowed, so that it is copied only once, straight into the batch.
    Short {
        stripe_header: &'a [u8],
        hash_tree: &'a [u8],
        payload: &'a [u8],
    },
    Long(Long),
}

/// A whole long record in block-aligned memory. It is written in three parts: `buffer` up to `payload_at` (the headers,
/// the hash tree and zeros), then `shared`, and then the rest of `buffer` (the rest of the payload, and zeros).
struct Long {
    /// Everything except the bytes in `shared`.
    buffer: PooledBuffer,
    /// The offset in `buffer` at which `shared` is spliced in.
    payload_at: usize,
    /// Whole blocks of the payload that were not copied.
    shared: Bytes,
}

impl Long {
    fn len(&self) -> usize {
        self.buffer.len() + self.shared.len()
    }

    fn parts(&self) -> impl Iterator<Item = &[u8]> {
        let (front, back) = self.buffer.split_at(self.payload_at);
        [front, &self.shared, back].into_iter().filter(|part| !part.is_empty())
    }
}

impl<'a> PendingRecord<'a> {
    /// Creates a record from its header, stripe header, hash tree and payload.
    #[must_use]
    pub(crate) fn new(
        disk: &dyn Disk,
        header: RecordHeader,
        stripe_header: &'a [u8],
        hash_tree: &'a [u8],
        payload: &'a [u8],
    ) -> Self {
        Self::from_parts(disk, header, stripe_header, hash_tree, Bytes::new(), payload)
    }

    /// Creates a record that consists only of its header.
    #[must_use]
    pub(crate) fn header_only(disk: &dyn Disk, header: RecordHeader) -> Self {
        Self::new(disk, header, &[], &[], &[])
    }

    /// Like [`PendingRecord::new`], but holds a reference to a long, block-aligned payload instead of copying it.
    #[must_use]
    pub(crate) fn without_copying_payload(
        disk: &dyn Disk,
        header: RecordHeader,
        stripe_header: &'a [u8],
        hash_tree: &'a [u8],
        payload: &'a Bytes,
    ) -> Self {
        let is_aligned = header.is_aligned() && payload.as_ptr().align_offset(BLOCK) == 0;
        let shared = payload.slice(..if is_aligned { payload.len() / BLOCK * BLOCK } else { 0 });
        let rest = &payload[shared.len()..];
        Self::from_parts(disk, header, stripe_header, hash_tree, shared, rest)
    }

    /// Creates a record whose payload is `shared`, which is not copied, followed by `rest`.
    fn from_parts(
        disk: &dyn Disk,
        header: RecordHeader,
        stripe_header: &'a [u8],
        hash_tree: &'a [u8],
        shared: Bytes,
        rest: &'a [u8],
    ) -> Self {
        if !header.is_aligned() {
            return Self { header, body: Body::Short { stripe_header, hash_tree, payload: rest }, updates_table: true };
        }
        let mut buffer = disk.pool().take(header.record_len() as usize - shared.len());
        let hash_tree_end =
            concat_into(&mut buffer[RECORD_HEADER_LEN..], &[stripe_header, hash_tree]) + RECORD_HEADER_LEN;
        let payload_at = header.payload_at() as usize;
        let end = payload_at + rest.len();
        buffer[hash_tree_end..payload_at].fill(0);
        buffer[payload_at..end].copy_from_slice(rest);
        buffer[end..].fill(0);
        Self { header, body: Body::Long(Long { buffer, payload_at, shared }), updates_table: true }
    }

    /// Leaves it to the caller to apply the record to the table. Compaction does that only after it has verified its
    /// copy.
    #[must_use]
    pub(crate) fn without_table_update(self) -> Self {
        Self { updates_table: false, ..self }
    }

    /// Returns the record's length in bytes.
    pub(super) fn len(&self) -> usize {
        self.header.record_len() as usize
    }
}

/// Concatenates `parts` at the start of `target`. Returns their total length.
fn concat_into(target: &mut [u8], parts: &[&[u8]]) -> usize {
    let mut offset = 0;
    for part in parts {
        target[offset..offset + part.len()].copy_from_slice(part);
        offset += part.len();
    }
    offset
}

/// A record's position in its batch.
#[derive(Debug, Clone, Copy)]
pub(super) enum BatchSlot {
    Short(usize),
    Long(usize),
}

/// The headers of a batch as they were written.
pub(super) struct WrittenBatch {
    /// Short records first, then any padding, then long records.
    pub(super) headers: Vec<RecordHeader>,
    /// The index of the first long record in `headers`.
    longs_from: usize,
}

impl WrittenBatch {
    pub(super) fn header(&self, slot: BatchSlot) -> RecordHeader {
        match slot {
            BatchSlot::Short(index) => self.headers[index],
            BatchSlot::Long(index) => self.headers[self.longs_from + index],
        }
    }
}

/// What a batch remembers of a record besides its bytes.
struct BatchedRecord {
    header: RecordHeader,
    /// Whether the writer applies the record to the table.
    updates_table: bool,
}

/// Records that share one sync. Short ones are packed together and long ones are block-aligned, so a batch does not
/// preserve their order.
#[derive(Default)]
pub(super) struct Batch {
    /// The packed short records, with their headers still blank.
    short_buffer: Option<PooledBuffer>,
    /// The bytes used in `short_buffer`.
    short_len: usize,
    shorts: Vec<BatchedRecord>,
    /// The long records, with their bytes.
    longs: Vec<(BatchedRecord, Long)>,
    long_bytes: usize,
}

impl Batch {
    /// Returns the number of records, including one for padding.
    pub(super) fn count(&self) -> usize {
        self.shorts.len() + self.longs.len() + 1
    }

    pub(super) fn short_bytes(&self) -> u64 {
        self.short_len as u64
    }

    pub(super) fn long_bytes(&self) -> u64 {
        self.long_bytes as u64
    }

    /// Returns the bytes of all records, without padding.
    pub(super) fn len(&self) -> usize {
        self.short_len + self.long_bytes
    }

    /// Returns whether the record can be added within the limits.
    pub(super) fn fits(&self, record: &PendingRecord<'_>, limits: &BatchLimits) -> bool {
        let is_short = matches!(record.body, Body::Short { .. });
        self.count() < limits.records
            && self.len() + record.len() <= limits.bytes
            && (!is_short || self.short_len + record.len() <= limits.short_bytes)
    }

    /// Adds a record. A short one is copied now, leaving space for its header.
    pub(super) fn add(&mut self, record: PendingRecord<'_>, pool: &BufferPool, limits: &BatchLimits) -> BatchSlot {
        let batched = BatchedRecord { header: record.header, updates_table: record.updates_table };
        match record.body {
            Body::Short { stripe_header, hash_tree, payload } => {
                // Leave space for the padding. That is a record too, so if the gap up to the next block boundary is
                // smaller than a header, it extends to the boundary after that.
                let short_buffer = self.short_buffer.get_or_insert_with(|| pool.take(limits.short_bytes + 2 * BLOCK));
                let target = &mut short_buffer[self.short_len + RECORD_HEADER_LEN..];
                self.short_len += RECORD_HEADER_LEN + concat_into(target, &[stripe_header, hash_tree, payload]);
                self.shorts.push(batched);
                BatchSlot::Short(self.shorts.len() - 1)
            }
            Body::Long(long) => {
                self.long_bytes += long.len();
                self.longs.push((batched, long));
                BatchSlot::Long(self.longs.len() - 1)
            }
        }
    }

    /// Calls `fill` for each record in disk order, to complete its header and encode it into the buffer. After the
    /// short records comes a record of `padding` bytes, unless that is 0.
    pub(super) fn lay_out(&mut self, padding: u64, mut fill: impl FnMut(&mut RecordHeader, &mut [u8])) -> WrittenBatch {
        let mut headers = Vec::with_capacity(self.count());
        let mut offset = 0;
        if let Some(short_buffer) = &mut self.short_buffer {
            for record in &self.shorts {
                let mut header = record.header;
                fill(&mut header, &mut short_buffer[offset..offset + RECORD_HEADER_LEN]);
                offset += header.record_len() as usize;
                headers.push(header);
            }
            if padding > 0 {
                let zeros = &mut short_buffer[offset + RECORD_HEADER_LEN..offset + padding as usize];
                zeros.fill(0);
                let mut header = RecordHeader {
                    payload_len: zeros.len() as u32,
                    payload_hash: Digest::of(zeros),
                    ..RecordHeader::bare(RecordKind::Padding, [0; 32], 0)
                };
                fill(&mut header, &mut short_buffer[offset..offset + RECORD_HEADER_LEN]);
                headers.push(header);
            }
        }
        let longs_from = headers.len();
        for (record, long) in &mut self.longs {
            let mut header = record.header;
            fill(&mut header, &mut long.buffer[..RECORD_HEADER_LEN]);
            headers.push(header);
        }
        WrittenBatch { headers, longs_from }
    }

    /// Returns the buffers to write, in order.
    pub(super) fn parts(&self, padding: u64) -> Vec<&[u8]> {
        let short_buffer =
            self.short_buffer.iter().map(|short_buffer| &short_buffer[..self.short_len + padding as usize]);
        short_buffer.chain(self.longs.iter().flat_map(|(_, long)| long.parts())).collect()
    }

    /// Returns the headers that the writer applies to the table, including padding.
    pub(super) fn headers_to_apply<'a>(&'a self, written: &'a WrittenBatch) -> impl Iterator<Item = &'a RecordHeader> {
        let (shorts, longs) = written.headers.split_at(written.longs_from);
        // The padding has no entry in `self.shorts`, so `get` returns `None` for it. It is always applied.
        let applied_shorts = shorts
            .iter()
            .enumerate()
            .filter(|(index, _)| self.shorts.get(*index).is_none_or(|record| record.updates_table))
            .map(|(_, header)| header);
        let applied_longs =
            longs.iter().zip(&self.longs).filter(|(_, (record, _))| record.updates_table).map(|(header, _)| header);
        applied_shorts.chain(applied_longs)
    }
}
