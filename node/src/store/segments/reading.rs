//! Reads and verifies records in *segments*, the files of the store's log. It only reports failures; `losses` records
//! them.
//!
//! A shard's record has a *front* (record header, stripe header, and the hash tree of its blocks) before its payload.
//! Open files and recently read fronts are cached.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use potluck_proto::coding::block_tree::BlockTree;
use potluck_proto::stripe::SignedHeader;

use super::disk::{Disk, DiskFile};
use super::format::{FormatError, RecordHeader, RecordKind, StoreId, decode_front};
use super::log::{lock, segment_name};
use super::table::{RecordLocation, ShardEntry};
use crate::os;
use crate::store::{ShardKey, VaultTag};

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
    fn new() -> Self {
        let limit = os::open_files_limit()
            .map_or(MAX_OPEN_FILES, |limit| (limit / OPEN_FILES_DIVISOR).clamp(1, MAX_OPEN_FILES));
        Self { open: Mutex::default(), limit: limit as usize }
    }

    /// Returns a segment's file, and opens it if necessary.
    fn get(&self, disk: &dyn Disk, segment: u64) -> io::Result<Arc<dyn DiskFile>> {
        let mut files = lock(&self.open);
        if let Some(position) = files.iter().position(|(number, _)| *number == segment) {
            let (_, file) = files.remove(position);
            files.push((segment, file.clone()));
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
    pub(super) fn insert(&self, segment: u64, file: Arc<dyn DiskFile>) {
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
pub(in crate::store) enum ReadError {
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
struct FrontCache(Mutex<BTreeMap<RecordLocation, Arc<Front>>>);

impl FrontCache {
    fn get(&self, location: RecordLocation) -> Option<Arc<Front>> {
        lock(&self.0).get(&location).cloned()
    }

    fn insert(&self, location: RecordLocation, front: &Arc<Front>) {
        let mut fronts = lock(&self.0);
        if fronts.len() >= MAX_CACHED_FRONTS {
            // This is rare, and the cache refills quickly.
            fronts.clear();
        }
        fronts.insert(location, front.clone());
    }
}

/// The verified part of a shard record before its payload.
pub(super) struct Front {
    pub(super) header: RecordHeader,
    pub(super) stripe_header: SignedHeader,
    pub(super) tree: BlockTree,
}

/// Reads the segments of one store.
pub(super) struct SegmentReader {
    disk: Arc<dyn Disk>,
    store_id: StoreId,
    pub(super) files: FileCache,
    fronts: FrontCache,
}

impl SegmentReader {
    pub(super) fn new(disk: Arc<dyn Disk>, store_id: StoreId) -> Self {
        Self { disk, store_id, files: FileCache::new(), fronts: FrontCache::default() }
    }

    /// Returns a segment's file, from the cache if it is open already.
    pub(super) fn open_segment(&self, segment: u64) -> io::Result<Arc<dyn DiskFile>> {
        self.files.get(&*self.disk, segment)
    }

    /// Reads exactly this range of a segment.
    pub(super) fn read_exact(&self, segment: u64, range: Range<u64>) -> Result<Bytes, ReadError> {
        // A missing file does not prove damage: the whole disk may be unavailable.
        let file = self.open_segment(segment).map_err(ReadError::Disk)?;
        let len = range.end - range.start;
        let bytes = file.read_at(range).map_err(|error| {
            self.files.forget(segment);
            ReadError::Disk(error)
        })?;
        if bytes.len() as u64 == len { Ok(bytes) } else { Err(ReadError::Damaged(FormatError::Truncated)) }
    }

    /// Reads a range of a segment, with zeros beyond the end of a truncated file.
    pub(super) fn read_padded(&self, segment: u64, range: Range<u64>) -> io::Result<Bytes> {
        let len = (range.end - range.start) as usize;
        let bytes = self.open_segment(segment)?.read_at(range)?;
        if bytes.len() == len {
            return Ok(bytes);
        }
        let mut padded = Vec::from(bytes);
        padded.resize(len, 0);
        Ok(padded.into())
    }

    /// Reads a shard's front and a range of its payload. Only the front is verified.
    pub(super) fn read_shard(
        &self,
        key: &ShardKey,
        entry: &ShardEntry,
        range: Range<u64>,
    ) -> Result<(Front, Bytes), ReadError> {
        let RecordLocation { segment, offset } = entry.location;
        let front_len = entry.payload_at();
        let payload_start = offset + front_len;
        let payload = payload_start + range.start..payload_start + range.end;
        // One read is enough if the range directly follows the front.
        let (front, data) = if range.start == 0 {
            let bytes = self.read_exact(segment, offset..payload.end)?;
            (bytes.slice(..front_len as usize), bytes.slice(front_len as usize..))
        } else {
            let front = self.read_exact(segment, offset..payload_start)?;
            (front, self.read_exact(segment, payload)?)
        };
        Ok((self.verify_front(key, entry, &front)?, data))
    }

    /// Decodes a front, and checks that it belongs to the shard that `key` and `entry` describe.
    fn verify_front(&self, key: &ShardKey, entry: &ShardEntry, bytes: &[u8]) -> Result<Front, ReadError> {
        let header = RecordHeader::decode(bytes)?;
        header.expect_at(self.store_id, entry.location.segment, entry.location.offset)?;
        let is_same_shard = header.kind == RecordKind::Shard && header.shard_key() == *key;
        let has_same_lengths = (header.stripe_header_len, header.tree_len, header.payload_len)
            == (entry.stripe_header_len, entry.tree_len, entry.info.len);
        if !is_same_shard || !has_same_lengths {
            return Err(ReadError::Damaged(FormatError::Elsewhere));
        }
        let Some((stripe_header, tree)) = decode_front(&header, bytes)? else {
            return Err(ReadError::Damaged(FormatError::Elsewhere));
        };
        // An old record does not name its vault. Fill that in, so that the record's next copy does.
        let header = RecordHeader { vault: VaultTag::from(&stripe_header.vault), ..header };
        Ok(Front { header, stripe_header, tree })
    }

    /// Like `read_shard`, but uses the cache of fronts.
    pub(super) fn read_shard_cached(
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
            let data = self.read_exact(entry.location.segment, payload + range.start..payload + range.end)?;
            return Ok((front, data));
        }
        let (front, data) = self.read_shard(key, entry, range)?;
        let front = Arc::new(front);
        self.fronts.insert(entry.location, &front);
        Ok((front, data))
    }

    /// Reads and verifies a whole shard.
    pub(super) fn read_verified_shard(&self, key: &ShardKey, entry: &ShardEntry) -> Result<(Front, Bytes), ReadError> {
        let (front, data) = self.read_shard(key, entry, 0..entry.info.len.into())?;
        match front.tree.check_range(0, &data) {
            Ok(()) => Ok((front, data)),
            Err(_) => Err(ReadError::Damaged(FormatError::Checksum("payload"))),
        }
    }
}

/// Returns the reason for `StoreError::Corrupt`.
pub(super) fn corruption_reason(why: &FormatError) -> &'static str {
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
