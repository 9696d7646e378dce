//! The files of the *checkpoint*, which speeds up the start of a large store.
//!
//! The store's log consists of numbered files called *segments*. For each older one, the checkpoint has a *list* of its
//! records, encoded as compact *rows*, and a *fingerprint* (length, record count and hash) that the segment must match.
//!
//! Recovery replays these lists at startup without opening their segments, which would take two seeks each.
//! `checkpointing` compares them with the segments afterwards, while the node serves. The log remains authoritative:
//! the list of a missing segment is skipped, and a segment without a valid list is read. Layout: FORMAT.md,
//! "Checkpoint".

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;

use bytes::Bytes;
use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::Digest;

use super::disk::{self, Disk};
use super::format::{BLOCK, StoreId};
use super::rows::{Rows, SegmentFingerprint};

const MAGIC: &[u8; 8] = b"potcheck";
const VERSION: u16 = 1;
const SUFFIX: &str = ".checkpoint";

/// How many consecutive segment numbers share a file. With full segments of typical shards, that file has about 14 MB.
const SEGMENTS_PER_FILE: u64 = 1024;

/// The most bytes of rows in a file. Further segments stay in the index, the other cache of record lists.
pub(super) const MAX_ROW_BYTES_PER_FILE: usize = 32 << 20;

/// The longest valid file, in bytes. Each list has less than 64 bytes before its rows.
const FILE_LIMIT: u64 = MAX_ROW_BYTES_PER_FILE as u64 + 64 * SEGMENTS_PER_FILE + BLOCK as u64;

/// The contents of a file: the fingerprint and the encoded rows of each segment, by segment number.
pub(super) type RecordLists = BTreeMap<u64, (SegmentFingerprint, Bytes)>;

/// Identifies a checkpoint file by the first segment number that it covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CheckpointFile(u64);

impl CheckpointFile {
    /// Returns the file that covers a segment.
    pub(super) fn of(segment: u64) -> Self {
        Self(segment / SEGMENTS_PER_FILE * SEGMENTS_PER_FILE)
    }

    pub(super) fn segments(self) -> Range<u64> {
        self.0..self.0.saturating_add(SEGMENTS_PER_FILE)
    }

    pub(super) fn name(self) -> String {
        format!("{:016x}{SUFFIX}", self.0)
    }

    fn from_name(name: &str) -> Option<Self> {
        let first = u64::from_str_radix(name.strip_suffix(SUFFIX)?, 16).ok()?;
        Some(Self::of(first)).filter(|file| file.name() == name)
    }

    /// Reads the file's lists. Returns none if the file is unusable.
    pub(super) fn read(self, disk: &dyn Disk, store: StoreId) -> RecordLists {
        let bytes = disk.open(&self.name()).and_then(|file| file.read_at(0..file.len()?.min(FILE_LIMIT)));
        let lists = bytes.and_then(|bytes| decode(&bytes, store).map_err(io::Error::other));
        lists.unwrap_or_else(|error| {
            tracing::warn!(%error, name = self.name(), "a file of the checkpoint cannot be used: reading its segments");
            RecordLists::new()
        })
    }

    /// Replaces the file, or removes it if there are no lists. Durable on return.
    pub(super) fn write(self, disk: &dyn Disk, store: StoreId, lists: &RecordLists) -> io::Result<()> {
        if !lists.is_empty() {
            let written = disk::replace(disk, &self.name(), &encode(lists, store));
            return written.inspect_err(|_| _ = disk.unlink(&format!("{}.new", self.name())));
        }
        self.remove(disk)
    }

    /// Removes the file, if it exists. Durable on return.
    fn remove(self, disk: &dyn Disk) -> io::Result<()> {
        match disk.unlink(&self.name()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => disk.sync_folder(),
        }
    }
}

fn encode(lists: &RecordLists, store: StoreId) -> Vec<u8> {
    let mut encoder = Encoder::new();
    encoder.raw(MAGIC).u16(VERSION).raw(&store.0).u32(lists.len() as u32);
    for (segment, (fingerprint, rows)) in lists {
        encoder
            .u64(*segment)
            .u64(fingerprint.len)
            .u32(fingerprint.record_count)
            .raw(fingerprint.footer_hash.as_bytes());
        encoder.u32(rows.len() as u32).raw(rows);
    }
    let checksum = Digest::of(encoder.as_slice());
    encoder.raw(checksum.as_bytes());
    let mut bytes = encoder.into_bytes();
    bytes.resize(bytes.len().next_multiple_of(BLOCK), 0);
    bytes
}

fn decode(bytes: &Bytes, store: StoreId) -> Result<RecordLists, DecodeError> {
    let mut decoder = Decoder::new(bytes);
    let mut lists = RecordLists::new();
    if (decoder.array("magic")?, decoder.u16("version")?, decoder.array("store")?) != (*MAGIC, VERSION, store.0) {
        return Err(DecodeError::Invalid { field: "header", why: "of another store or version" });
    }
    for _ in 0..u64::from(decoder.u32("lists")?).min(SEGMENTS_PER_FILE) {
        let segment = decoder.u64("segment")?;
        let fingerprint = SegmentFingerprint {
            len: decoder.u64("length")?,
            record_count: decoder.u32("count")?,
            footer_hash: decoder.id("headers")?,
        };
        let len = decoder.u32("bytes of rows")? as usize;
        lists.insert(segment, (fingerprint, bytes.slice_ref(decoder.raw("rows", len)?)));
    }
    let covered = &bytes[..bytes.len() - decoder.left()];
    if decoder.id::<Digest>("checksum")? != Digest::of(covered) {
        return Err(DecodeError::Invalid { field: "checksum", why: "does not match" });
    }
    Ok(lists)
}

/// The state of an open store's checkpoint.
#[derive(Debug, Default)]
pub(super) struct Checkpoint {
    /// The files on the disk, each with the number of its lists. That number is 0 until the file has been loaded.
    pub(super) list_counts: BTreeMap<CheckpointFile, usize>,
    /// The segments with a list that is not known to be wrong. Some may have been removed since.
    pub(super) listed: BTreeSet<u64>,
    /// The segments that recovery has not opened, each with its expected fingerprint.
    pub(super) unverified: BTreeMap<u64, SegmentFingerprint>,
    /// The segments that turned out to differ from their lists.
    pub(super) mismatched_segments: BTreeSet<u64>,
    /// The files that still contain the list of a mismatched segment.
    pub(super) outdated_files: BTreeSet<CheckpointFile>,
    /// The segments that get no list in this run: they are unsealed or damaged, or their file is full.
    pub(super) unlistable: BTreeSet<u64>,
}

/// Supplies recovery with the lists in segment order, keeping one file in memory at a time.
pub(super) struct CheckpointLoader<'a> {
    disk: &'a dyn Disk,
    store: StoreId,
    loaded: Option<CheckpointFile>,
    lists: RecordLists,
    pub(super) checkpoint: Checkpoint,
}

impl<'a> CheckpointLoader<'a> {
    /// Finds the checkpoint files among `names`. Removes those that list a segment from `next_segment` on: if the
    /// newest segments were deleted, their numbers will be used again.
    pub(super) fn new(disk: &'a dyn Disk, store: StoreId, names: &[String], next_segment: u64) -> io::Result<Self> {
        let mut checkpoint = Checkpoint::default();
        for file in names.iter().filter_map(|name| CheckpointFile::from_name(name)) {
            // The file has to be read only if its range reaches `next_segment`.
            let lists_only_older_segments = file.segments().end <= next_segment
                || file.read(disk, store).last_key_value().is_some_and(|(last, _)| *last < next_segment);
            if lists_only_older_segments {
                checkpoint.list_counts.insert(file, 0);
            } else {
                file.remove(disk)?;
            }
        }
        Ok(Self { disk, store, loaded: None, lists: RecordLists::new(), checkpoint })
    }

    /// Returns the rows of a segment, if the checkpoint has them, and notes the segment as listed but unverified.
    pub(super) fn take_rows(&mut self, segment: u64) -> Option<Rows> {
        let file = CheckpointFile::of(segment);
        let count = self.checkpoint.list_counts.get_mut(&file)?;
        if self.loaded != Some(file) {
            self.loaded = Some(file);
            // Free the previous file's lists before reading the next.
            self.lists.clear();
            self.lists = file.read(self.disk, self.store);
            *count = self.lists.len();
        }
        let (fingerprint, bytes) = self.lists.remove(&segment)?;
        let rows = Rows::new(bytes, self.store, segment)?;
        self.checkpoint.listed.insert(segment);
        self.checkpoint.unverified.insert(segment, fingerprint);
        Some(rows)
    }
}
