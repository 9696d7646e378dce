//! Reads shards from *segments*, the files of the store's log. It first reads a record's *front* (record header, stripe
//! header, and the hash tree of its blocks), and then ranges of the payload.
//!
//! A *damaged* shard fails verification, and gets a deletion record. An *unreadable* one causes a disk error, and is
//! retried later. Both count as missing here.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use potluck_proto::coding::block_tree;
use potluck_proto::coding::block_tree::BlockTree;
use potluck_proto::stripe::SignedHeader;

use super::SegmentStore;
use super::disk::{Disk, DiskFile};
use super::format::{FormatError, RecordHeader, RecordKind, decode_front};
use super::log::{lock, segment_name};
use super::table::{RecordLocation, ShardEntry};
use crate::os;
use crate::store::{ShardKey, ShardRead, StoreError, VaultTag, VerifyBy};

/// The most segment files that are kept open.
const MAX_OPEN_FILES: u64 = 256;

/// Open segments use at most the process's limit of open files divided by this.
const OPEN_FILES_DIVISOR: u64 = 4;

/// The most cached fronts. Each takes a few hundred to a few thousand bytes.
const MAX_CACHED_FRONTS: usize = 512;

/// The most attempts to read a record that compaction keeps moving.
pub(super) const MAX_LOOKUPS: usize = 8;

/// An LRU cache of open segment files, most recently used last.
pub(super) struct FileCache {
    open: Mutex<Vec<(u64, Arc<dyn DiskFile>)>>,
    limit: usize,
}

impl FileCache {
    pub(super) fn new() -> Self {
        let limit = os::open_files_limit()
            .map_or(MAX_OPEN_FILES, |limit| (limit / OPEN_FILES_DIVISOR).clamp(1, MAX_OPEN_FILES));
        Self { open: Mutex::default(), limit: limit as usize }
    }

    /// Returns a segment's file, and opens it if necessary.
    pub(super) fn get(&self, disk: &dyn Disk, segment: u64) -> io::Result<Arc<dyn DiskFile>> {
        let mut files = lock(&self.open);
        if let Some(place) = files.iter().position(|(number, _)| *number == segment) {
            let found = files.remove(place);
            let file = found.1.clone();
            files.push(found);
            return Ok(file);
        }
        let file = match disk.open(&segment_name(segment)) {
            Err(error) if os::is_out_of_files(&error) => {
                close_older_half(&mut files);
                disk.open(&segment_name(segment))?
            }
            opened => opened?,
        };
        if files.len() >= self.limit {
            files.remove(0);
        }
        files.push((segment, file.clone()));
        Ok(file)
    }

    /// Caches the handle of a file that cannot be opened again, because it was deleted.
    pub(super) fn keep(&self, segment: u64, file: Arc<dyn DiskFile>) {
        self.forget(segment);
        lock(&self.open).push((segment, file));
    }

    pub(super) fn forget(&self, segment: u64) {
        lock(&self.open).retain(|(number, _)| *number != segment);
    }

    /// Closes some files, so that others can be opened.
    pub(super) fn close_some(&self) {
        close_older_half(&mut lock(&self.open));
    }
}

/// Closes the less recently used half. The newest file stays open, because it may be a deleted segment whose records
/// are being copied out.
fn close_older_half<T>(files: &mut Vec<T>) {
    files.drain(..files.len() / 2);
}

/// Why a record could not be read.
pub(super) enum ReadError {
    /// The bytes fail verification.
    Damaged(FormatError),
    /// The disk failed, or the record has an unknown version, which another version of the program can read.
    Disk(io::Error),
}

impl From<FormatError> for ReadError {
    fn from(error: FormatError) -> Self {
        match error {
            FormatError::Version(_) => Self::Disk(io::Error::other(error)),
            _ => Self::Damaged(error),
        }
    }
}

/// A cache of recently read fronts, because reads of a shard tend to be sequential.
#[derive(Default)]
pub(super) struct FrontCache(Mutex<BTreeMap<RecordLocation, Arc<Front>>>);

impl FrontCache {
    pub(super) fn get(&self, place: RecordLocation) -> Option<Arc<Front>> {
        lock(&self.0).get(&place).cloned()
    }

    pub(super) fn keep(&self, place: RecordLocation, front: &Arc<Front>) {
        let mut fronts = lock(&self.0);
        if fronts.len() >= MAX_CACHED_FRONTS {
            // This is rare, and the cache refills quickly.
            fronts.clear();
        }
        fronts.insert(place, front.clone());
    }
}

/// The verified part of a shard record before its payload.
pub(super) struct Front {
    pub(super) header: RecordHeader,
    pub(super) stripe: SignedHeader,
    pub(super) tree: BlockTree,
}

impl SegmentStore {
    /// Reads exactly this range of a segment.
    pub(super) fn read_file(&self, segment: u64, range: Range<u64>) -> Result<Bytes, ReadError> {
        // A missing file does not prove damage: the whole disk may be unavailable.
        let file = self.files.get(&*self.disk, segment).map_err(ReadError::Disk)?;
        let len = range.end - range.start;
        let bytes = file.read_at(range).map_err(|error| {
            self.files.forget(segment);
            ReadError::Disk(error)
        })?;
        if bytes.len() as u64 == len { Ok(bytes) } else { Err(ReadError::Damaged(FormatError::Truncated)) }
    }

    /// Reads a shard's front and a range of its payload. Only the front is verified.
    pub(super) fn read_entry(
        &self,
        key: &ShardKey,
        entry: &ShardEntry,
        range: Range<u64>,
    ) -> Result<(Front, Bytes), ReadError> {
        let expected = RecordHeader {
            header_len: entry.header_len,
            tree_len: entry.tree_len,
            payload_len: entry.info.len,
            ..RecordHeader::bare(RecordKind::Shard, key.stripe.0, key.index as u8)
        };
        let from = entry.location.offset;
        let payload_at = expected.payload_at();
        let payload = from + payload_at + range.start..from + payload_at + range.end;
        // One read is enough if they are adjacent.
        let (front, data) = if range.start == 0 {
            let bytes = self.read_file(entry.location.segment, from..payload.end)?;
            (bytes.slice(..payload_at as usize), bytes.slice(payload_at as usize..))
        } else {
            let front = self.read_file(entry.location.segment, from..from + payload_at)?;
            (front, self.read_file(entry.location.segment, payload)?)
        };

        let header = RecordHeader::decode(&front)?;
        header.expect_at(self.id, entry.location.segment, from)?;
        let same = (header.kind, header.key, usize::from(header.index)) == (RecordKind::Shard, key.stripe.0, key.index);
        let lengths = (header.header_len, header.tree_len, header.payload_len)
            == (entry.header_len, entry.tree_len, entry.info.len);
        if !same || !lengths {
            return Err(ReadError::Damaged(FormatError::Elsewhere));
        }
        match decode_front(&header, &front)? {
            Some((stripe, tree)) => {
                // The record may lack the vault tag. Its next copy will have it.
                let header = RecordHeader { vault: VaultTag::from(&stripe.vault), ..header };
                Ok((Front { header, stripe, tree }, data))
            }
            None => Err(ReadError::Damaged(FormatError::Elsewhere)),
        }
    }

    /// Like [`SegmentStore::read_entry`], but uses the cache of fronts.
    pub(super) fn read_cached(
        &self,
        key: &ShardKey,
        entry: &ShardEntry,
        range: Range<u64>,
    ) -> Result<(Arc<Front>, Bytes), ReadError> {
        if let Some(front) = self.fronts.get(entry.location) {
            if range.is_empty() {
                return Ok((front, Bytes::new()));
            }
            let payload = entry.location.offset + front.header.payload_at();
            let data = self.read_file(entry.location.segment, payload + range.start..payload + range.end)?;
            return Ok((front, data));
        }
        let (front, data) = self.read_entry(key, entry, range)?;
        let front = Arc::new(front);
        self.fronts.keep(entry.location, &front);
        Ok((front, data))
    }

    /// Looks up a shard and runs `work` on it, again if the shard has moved meanwhile. If `work` finds the shard
    /// damaged or unreadable, it counts as missing from then on.
    pub(super) fn with_shard<T>(
        &self,
        key: ShardKey,
        work: impl Fn(&ShardEntry) -> Result<T, ReadError>,
    ) -> Result<T, StoreError> {
        for _ in 0..MAX_LOOKUPS {
            let entry = self.entry(&key).ok_or(StoreError::NotFound)?;
            let error = match work(&entry) {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            // Compaction may have moved the shard and removed its segment meanwhile.
            let same = self.entry(&key).is_some_and(|now| now.location == entry.location);
            if !same {
                continue;
            }
            return Err(match error {
                ReadError::Damaged(why) => {
                    tracing::warn!(stripe = %key.stripe, index = key.index, %why, "a damaged shard counts as missing until repair replaces it");
                    self.mark_damaged(key, &entry);
                    StoreError::Corrupt(describe(&why))
                }
                ReadError::Disk(error) if is_transient(&error) => StoreError::Io(error),
                ReadError::Disk(error) => {
                    tracing::error!(stripe = %key.stripe, index = key.index, %error, "a shard cannot be read: it counts as missing until it can");
                    if lock(&self.table).set_unreadable(key, entry.location, true) {
                        self.count_lost(key);
                    }
                    StoreError::Unreadable(error.to_string())
                }
            });
        }
        Err(StoreError::Unreadable("it moved each time it was looked for".into()))
    }

    /// Reads and verifies a whole shard. The caller holds its lock.
    pub(super) fn read_whole_locked(&self, key: ShardKey) -> Result<(Front, Bytes), StoreError> {
        let entry = self.entry(&key).ok_or(StoreError::NotFound)?;
        match self.read_whole(&key, &entry) {
            Ok(read) => Ok(read),
            Err(ReadError::Disk(error)) => Err(StoreError::Unreadable(error.to_string())),
            Err(ReadError::Damaged(why)) => {
                self.mark_damaged_locked(key, &entry);
                Err(StoreError::Corrupt(describe(&why)))
            }
        }
    }

    /// Reads and verifies a whole shard, but does not record a failure.
    pub(super) fn read_whole(&self, key: &ShardKey, entry: &ShardEntry) -> Result<(Front, Bytes), ReadError> {
        let (front, data) = self.read_entry(key, entry, 0..entry.info.len.into())?;
        match front.tree.check_range(0, &data) {
            Ok(()) => Ok((front, data)),
            Err(_) => Err(ReadError::Damaged(FormatError::Checksum("payload"))),
        }
    }

    /// Reads a range, widened to whole blocks; an empty range is the whole shard. Without `use_cache`, the front is
    /// read and verified again.
    pub(super) fn read_range(
        &self,
        key: ShardKey,
        range: Range<u64>,
        check: VerifyBy,
        use_cache: bool,
    ) -> Result<ShardRead, StoreError> {
        let len = u64::from(self.entry(&key).ok_or(StoreError::NotFound)?.info.len);
        if range.end > len || range.start > range.end {
            return Err(StoreError::Range);
        }
        let range = if range.is_empty() { 0..len } else { range };
        let widened = block_tree::widen_to_blocks(range.start, range.end - range.start, len);
        self.with_shard(key, |entry| {
            let (front, data) = if use_cache {
                self.read_cached(&key, entry, widened.clone())?
            } else {
                let (front, data) = self.read_entry(&key, entry, widened.clone())?;
                (Arc::new(front), data)
            };
            if check == VerifyBy::Store && front.tree.check_range(widened.start, &data).is_err() {
                return Err(ReadError::Damaged(FormatError::Checksum("payload")));
            }
            let header = front.stripe.bytes().clone();
            Ok(ShardRead { header, tree: front.tree.clone(), offset: widened.start, data })
        })
    }
}

/// Returns the reason for `StoreError::Corrupt`.
pub(super) fn describe(why: &FormatError) -> &'static str {
    match why {
        FormatError::Checksum(what) | FormatError::Field(what) | FormatError::Magic(what) => what,
        FormatError::Version(_) => "version",
        FormatError::Truncated => "cut off",
        FormatError::Elsewhere => "another record is in its place",
    }
}

/// Returns whether the error comes from a temporary lack of resources or a virus scanner, and so says nothing about the
/// shard.
pub(super) fn is_transient(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::OutOfMemory | io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock)
        || os::is_out_of_files(error)
        || potluck_sys::os::is_in_use(error)
}
