//! Generates a real segment store with as many segments, shards and state records as a large node has, and measures how
//! long it takes to open. The shards are tiny.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use potluck_node::store::VaultTag;
use potluck_node::store::segments::disk::{Disk, FolderDisk, INDEX_FOLDER};
use potluck_node::store::segments::format::{
    BLOCK, RECORD_HEADER_LEN, RecordHeader, RecordKind, Seal, SegmentHeader, StoreId,
};
use potluck_node::store::segments::log::{segment_name, segment_number};
use potluck_node::store::segments::recovery::STORE_NAME;
use potluck_node::store::segments::{SEGMENT_BYTES, SegmentStore, StoreOptions};
use potluck_proto::cert::{DeviceCert, Rights};
use potluck_proto::coding::block_tree::chaining_values;
use potluck_proto::id::Digest;
use potluck_proto::key::SecretKey;
use potluck_proto::stripe::{SHARD_ALIGN, Scheme, StripeHeader};

use super::CAPACITY;
use super::spinning::{DiskHead, SpinningDisk};

/// The number of 3 MB shards that fill a segment.
pub(super) const SHARDS_IN_SEGMENT: u64 = 90;

/// An audit marks a shard as complete about this many puts after its own.
const MARKED_AFTER: usize = 10_000;

/// A segment that is being written.
pub(super) struct Segment {
    pub store: StoreId,
    pub number: u64,
    bytes: Vec<u8>,
    footer: Vec<u8>,
}

impl Segment {
    pub(super) fn new(store: StoreId, number: u64) -> Self {
        let bytes = SegmentHeader { store, segment: number, created_ms: 0 }.encode();
        Self { store, number, bytes, footer: Vec::new() }
    }

    fn sequence(&self) -> u64 {
        self.number << 32 | (self.footer.len() / RECORD_HEADER_LEN) as u64
    }

    pub(super) fn add(&mut self, header: RecordHeader, front: &[u8], payload: &[u8]) -> RecordHeader {
        let sequence = self.sequence();
        let header = RecordHeader {
            store: self.store,
            segment: self.number,
            offset: self.bytes.len() as u64,
            sequence,
            generation: if header.generation == 0 { sequence } else { header.generation },
            payload_len: payload.len() as u32,
            payload_hash: Digest::of(payload),
            ..header
        };
        let encoded = header.encode();
        self.footer.extend_from_slice(&encoded);
        self.bytes.extend_from_slice(&encoded);
        self.bytes.extend_from_slice(front);
        self.bytes.resize((header.offset + header.payload_at()) as usize, 0);
        self.bytes.extend_from_slice(payload);
        header
    }

    pub(super) fn sealed(mut self) -> Vec<u8> {
        let end = self.bytes.len() + RECORD_HEADER_LEN;
        self.add(RecordHeader::bare(RecordKind::Padding, [0; 32], 0), &[], &vec![0; end.next_multiple_of(BLOCK) - end]);
        let listed = self.footer.clone();
        let footer = self.add(RecordHeader::bare(RecordKind::Footer, [0; 32], 0), &[], &listed);
        self.bytes.resize(self.bytes.len().next_multiple_of(BLOCK), 0);
        let record_count = (listed.len() / RECORD_HEADER_LEN) as u32;
        let len = (self.bytes.len() + BLOCK) as u64;
        let Self { store, number: segment, .. } = self;
        self.bytes.extend(
            Seal { store, segment, footer_offset: footer.offset, record_count, footer_hash: footer.payload_hash, len }
                .encode(),
        );
        self.bytes
    }
}

/// Makes shards of zeros. Their stripes differ only in the time, so the signatures are not valid.
struct Shards {
    record: RecordHeader,
    /// The stripe's header, and the shard's tree.
    front: Vec<u8>,
    time_at: usize,
    payload: Vec<u8>,
}

impl Shards {
    fn new(len: usize) -> Result<Self> {
        let key = SecretKey::from_seed(&[1; 32]);
        let scheme = Scheme::new(3, 5)?;
        let payload = vec![0; len];
        let device = DeviceCert::issue(&key, key.public().into(), Rights::ALL, 0, 0);
        let vault = device.vault();
        let tree = chaining_values(&payload);
        let created_ms = 0x0123_4567_89ab_cdef_u64;
        let shard_len = len as u32;
        let data_len = (scheme.k() * len) as u32;
        let shards = vec![tree.root(); scheme.n()];
        let header =
            StripeHeader { vault, device, born: 0, created_ms, scheme, shard_len, data_len, shards }.sign(&key);
        let time_at = header.bytes().windows(8).position(|it| it == created_ms.to_le_bytes()).context("no time")?;
        let record = RecordHeader {
            scheme: (scheme.k() as u8, scheme.m() as u8),
            vault: VaultTag::from(&vault),
            stripe_header_len: header.bytes().len() as u32,
            tree_len: tree.as_bytes().len() as u32,
            ..RecordHeader::bare(RecordKind::Shard, [0; 32], 0)
        };
        Ok(Self { record, front: [header.bytes(), tree.as_bytes()].concat(), time_at, payload })
    }

    fn put(&mut self, segment: &mut Segment) -> RecordHeader {
        self.front[self.time_at..][..8].copy_from_slice(&segment.sequence().to_le_bytes());
        let key = *Digest::of(&self.front[..self.record.stripe_header_len as usize]).as_bytes();
        segment.add(RecordHeader { key, ..self.record }, &self.front, &self.payload)
    }
}

/// Returns the id of the store in this folder, and the number of its next segment.
pub(super) fn next_in(folder: &Path) -> Result<(StoreId, u64)> {
    let last = FolderDisk::open(folder)?.list()?.iter().filter_map(|name| segment_number(name)).max();
    Ok((SegmentHeader::decode(&std::fs::read(folder.join(STORE_NAME))?)?.store, last.unwrap_or(0) + 1))
}

/// Adds `segments` segments to the store in this folder. The store must not be open.
pub fn generate(folder: &Path, segments: u64) -> Result<()> {
    let (store, next) = next_in(folder)?;
    let mut shards = Shards::new(SHARD_ALIGN)?;
    let mut unmarked = VecDeque::new();
    for number in next..next + segments {
        let mut segment = Segment::new(store, number);
        for _ in 0..SHARDS_IN_SEGMENT {
            unmarked.push_back(shards.put(&mut segment));
            if let Some(put) = (unmarked.len() > MARKED_AFTER).then(|| unmarked.pop_front()).flatten() {
                let mark = RecordHeader::bare(RecordKind::Complete, put.key, 0);
                segment.add(RecordHeader { generation: put.generation, complete: true, ..mark }, &[], &[]);
            }
        }
        std::fs::write(folder.join(segment_name(number)), segment.sealed())?;
    }
    Ok(())
}

/// Adds an unsealed segment of full length, which is the worst case that a crash can leave.
pub fn crash(folder: &Path) -> Result<()> {
    let len = (SEGMENT_BYTES / SHARDS_IN_SEGMENT) as usize / BLOCK * BLOCK;
    let (store, next) = next_in(folder)?;
    let mut shards = Shards::new(len)?;
    let mut segment = Segment::new(store, next);
    (0..SHARDS_IN_SEGMENT).for_each(|_| _ = shards.put(&mut segment));
    Ok(std::fs::write(folder.join(segment_name(next)), segment.bytes)?)
}

/// The cost of opening a store.
#[derive(Debug, Clone, Copy)]
pub struct OpenCost {
    /// Seeks, without those for the folder, the inodes and the index.
    pub seeks: u64,
    /// The time that a spinning disk needs for the seeks and the transfers.
    pub disk: Duration,
    /// Real time on this machine's processor and disk.
    pub real_time: Duration,
}

/// Opens the store in this folder, and counts what a spinning disk would do.
pub fn open(folder: &Path) -> Result<(SegmentStore, OpenCost)> {
    let head = DiskHead::new();
    let began = Instant::now();
    let disk = SpinningDisk { written: FolderDisk::open(folder)?, synthetic_files: [].into(), head: head.clone() };
    let options = StoreOptions {
        capacity: CAPACITY,
        segment_bytes: SEGMENT_BYTES,
        new_id: StoreId([0; 16]),
        trash_retention_ms: 0,
        clock: Arc::new(|| 0),
        threaded: false,
        index: Some(folder.join(INDEX_FOLDER)),
        progress: Arc::default(),
    };
    let store = SegmentStore::open(Arc::new(disk), options)?;
    Ok((store, OpenCost { seeks: head.seeks.load(Ordering::Relaxed), disk: head.busy(), real_time: began.elapsed() }))
}
