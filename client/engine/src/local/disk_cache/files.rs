//! The two files of the disk cache: `data` is a ring buffer, and `index` is a hash table of offsets in it. A
//! *plaintext* is one cached item, such as a chunk. It is stored as encrypted *pages*, and found by its 64-bit *label*.
//!
//! The first bucket of `index` is a header, with the ring buffer's write position and the size limit.
//!
//! Nothing here is trusted, synced or kept in memory. Any range may be overwritten or torn at any time, which the
//! reader detects because its pages fail to decrypt. So only writers take a lock. See LOCAL-STATE.md, "Disk cache", for
//! the layout.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::path::Path;

use potluck_sys::buffers::PAGE;
use potluck_sys::durable;

use crate::os::FileAt;
use crate::os::files::{open_direct, prefetch, read_cached, space};

const CACHEDIR_TAG: &str = "Signature: 8a477f597d28d172789f06886806bc55\n# Potluck's read cache. It can be deleted.\n";

/// The size of an index slot: 4 bytes of the label, the length as `u32` and the offset as `u64`.
const SLOT_LEN: usize = 16;

/// The size of a bucket of slots.
const BUCKET_LEN: usize = 16 * SLOT_LEN;

/// The index has a bucket for this many bytes of cache, which is a slot for each 4 KiB.
const BYTES_PER_BUCKET: u64 = 64 << 10;

/// The most buckets: an index of 256 MiB, which is enough for the chunks of several TiB.
const BUCKETS_LIMIT: u64 = 1 << 20;

/// An index stays in use until the cache's size has changed by more than this factor.
const RESIZE_FACTOR: u64 = 8;

/// The cache leaves a tenth of its disk free, but at least this many bytes. A mount's staging needs that much to accept
/// any write.
const MIN_RESERVE: u64 = 128 << 20;

/// The most bytes that the cache leaves free.
const MAX_RESERVE: u64 = 4 << 30;

/// The offset in the index of the size limit that the cache was last opened with.
const LIMIT_OFFSET: u64 = 8;

/// Bytes that are zeroed in one write.
const ZERO_BATCH: u64 = 1 << 20;

/// Whether a read may wait for the disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitMode {
    /// The read may wait.
    Blocking,
    /// The read may wait, and the rest of its plaintext is loaded too.
    BlockingWithPrefetch,
    /// The read fails unless the kernel has the bytes in memory.
    NonBlocking,
}

/// How written bytes reach the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteMode {
    /// Through the kernel's page cache, where the next read finds them.
    Buffered,
    /// Bypassing the page cache, if the file system allows it. This saves a copy, and leaves the memory to other
    /// programs.
    Direct,
}

/// A plaintext among the bytes of one write.
pub(crate) struct BatchItem {
    pub(crate) label: u64,
    /// Bytes of plaintext.
    pub(crate) len: u32,
    /// The offset of its pages within the write.
    pub(crate) at: usize,
}

/// The open `index` and `data` files.
pub(crate) struct CacheFiles {
    index: File,
    data: File,
    /// `data` again, opened for direct I/O.
    direct: Option<File>,
    buckets: u64,
    /// Most bytes in `data`.
    limit: u64,
}

impl CacheFiles {
    /// Opens or makes the files, for at most `bytes` in both together.
    pub(crate) fn open(folder: &Path, bytes: u64) -> io::Result<Self> {
        durable::make_inner_folder(folder)?;
        mark_as_cache(folder)?;
        let index = durable::open(&folder.join("index"))?;
        let data = durable::open(&folder.join("data"))?;
        let wanted = (bytes.min(space(&data)?.0) / BYTES_PER_BUCKET).clamp(1, BUCKETS_LIMIT);
        let mut buckets = (index.metadata()?.len() / BUCKET_LEN as u64).saturating_sub(1);
        if !(wanted.div_ceil(RESIZE_FACTOR)..=wanted * RESIZE_FACTOR).contains(&buckets) {
            buckets = wanted;
            data.set_len(0)?;
            index.set_len(0)?;
            index.set_len((buckets + 1) * BUCKET_LEN as u64)?;
        }
        let files = Self {
            index,
            data,
            direct: open_direct(&folder.join("data")),
            buckets,
            limit: bytes.saturating_sub((buckets + 1) * BUCKET_LEN as u64),
        };
        files.shrink_to_fit()?;
        // A cache on a full disk must stay readable.
        if let Err(error) = files.index.write_all_at(&bytes.to_le_bytes(), LIMIT_OFFSET) {
            tracing::debug!(%error, "cannot note the limit of the cache");
        }
        Ok(files)
    }

    /// Opens the files as they are, and keeps other writers out until they are closed. `None` if `data` is empty.
    pub(crate) fn lock_existing(folder: &Path) -> io::Result<Option<Self>> {
        if !folder.join("data").try_exists()? {
            return Ok(None);
        }
        let index = durable::open(&folder.join("index"))?;
        let data = durable::open(&folder.join("data"))?;
        index.lock()?;
        let buckets = (index.metadata()?.len() / BUCKET_LEN as u64).saturating_sub(1).max(1);
        let limit = data.metadata()?.len();
        Ok((limit > 0).then_some(Self { index, data, direct: None, buckets, limit }))
    }

    /// Durably overwrites `data` with zeros, except for the `kept` ranges, which are sorted by their starts.
    pub(crate) fn zero_all_but(&self, kept: &[Range<u64>]) -> io::Result<()> {
        let zeros = vec![0; ZERO_BATCH as usize];
        let mut at = 0;
        for range in kept {
            while at < range.start {
                let len = ZERO_BATCH.min(range.start - at);
                self.data.write_all_at(&zeros[..len as usize], at)?;
                at += len;
            }
            at = at.max(range.end);
        }
        self.data.set_len(at.min(self.limit))?;
        durable::sync_data(&self.data)
    }

    /// Returns the offset of a label's bucket, which its upper half selects, and the tag that identifies its slot,
    /// which is its lower half.
    fn bucket_of(&self, label: u64) -> (u64, [u8; 4]) {
        ((1 + (label >> 32) % self.buckets) * BUCKET_LEN as u64, (label as u32).to_le_bytes())
    }

    /// Returns the offset and the length that were last added with this label.
    pub(crate) fn find(&self, label: u64, wait: WaitMode) -> io::Result<Option<(u64, usize)>> {
        let (at, tag) = self.bucket_of(label);
        let mut bucket = [0; BUCKET_LEN];
        read(&self.index, &mut bucket, at, wait)?;
        let slot = bucket.as_chunks::<SLOT_LEN>().0.iter().find(|slot| slot.starts_with(&tag));
        // Bits 64 to 127 of the slot are the offset, and bits 32 to 63 the length.
        Ok(slot.map(|slot| u128::from_le_bytes(*slot)).map(|slot| ((slot >> 64) as u64, (slot >> 32) as u32 as usize)))
    }

    pub(crate) fn read(&self, into: &mut [u8], offset: u64, wait: WaitMode) -> io::Result<()> {
        read(&self.data, into, offset, wait)
    }

    /// Advises the kernel to load these bytes of `data`.
    pub(crate) fn prefetch(&self, offset: u64, len: usize) {
        prefetch(&self.data, offset, len);
    }

    /// Writes the pages of `items` over the oldest ones, if they fit at all. For [`WriteMode::Direct`], the address and
    /// the length of `sealed` must be multiples of [`PAGE`].
    pub(crate) fn add(&self, items: &[BatchItem], sealed: &[u8], mode: WriteMode) -> io::Result<()> {
        self.index.lock()?;
        let added = self.add_locked(items, sealed, mode);
        self.index.unlock().and(added)
    }

    fn add_locked(&self, items: &[BatchItem], sealed: &[u8], mode: WriteMode) -> io::Result<()> {
        let (filled, capacity) = self.shrink_to_fit()?;
        let Some(last) = capacity.checked_sub(sealed.len() as u64) else { return Ok(()) };
        let direct = if mode == WriteMode::Direct { self.direct.as_ref() } else { None };

        // The index starts with the ring buffer's write position.
        let mut next = [0; 8];
        self.index.read_exact_at(&mut next, 0)?;
        let next = u64::from_le_bytes(next).min(filled).next_multiple_of(direct.map_or(1, |_| PAGE as u64));
        let offset = if next <= last { next } else { 0 };
        match direct.map(|file| file.write_all_at(sealed, offset)) {
            Some(Err(error)) if error.kind() != io::ErrorKind::InvalidInput => return Err(error),
            Some(Ok(())) => {}
            // Some disks demand a larger alignment.
            Some(Err(_)) | None => self.data.write_all_at(sealed, offset)?,
        }
        self.index.write_all_at(&(offset + sealed.len() as u64).to_le_bytes(), 0)?;
        items.iter().try_for_each(|item| self.insert_slot(item.label, item.len, offset + item.at as u64))
    }

    /// Inserts a slot at the front of its bucket. It replaces a slot with the same tag, or else the oldest.
    fn insert_slot(&self, label: u64, len: u32, offset: u64) -> io::Result<()> {
        let (at, tag) = self.bucket_of(label);
        let mut bucket = [0; BUCKET_LEN];
        self.index.read_exact_at(&mut bucket, at)?;
        let same = bucket.chunks(SLOT_LEN).position(|slot| slot.starts_with(&tag));
        bucket.copy_within(..same.map_or(BUCKET_LEN - SLOT_LEN, |slot| slot * SLOT_LEN), SLOT_LEN);
        bucket[..SLOT_LEN].copy_from_slice(&[&tag[..], &len.to_le_bytes(), &offset.to_le_bytes()].concat());
        self.index.write_all_at(&bucket, at)
    }

    /// Truncates `data` if the limit or the free space requires it. Returns its length, and the length that it may
    /// reach.
    pub(crate) fn shrink_to_fit(&self) -> io::Result<(u64, u64)> {
        let filled = self.data.metadata()?.len();
        let (size, free) = space(&self.data)?;
        let capacity = self.limit.min(allowed_size(filled, size, free));
        if filled > capacity {
            self.data.set_len(capacity)?;
        }
        Ok((filled.min(capacity), capacity))
    }
}

/// Returns the limit with which the cache in `folder` was last opened, or `None` if there is no cache.
pub(crate) fn last_limit(folder: &Path) -> Option<u64> {
    let index = File::open(folder.join("index")).ok()?;
    let mut recorded = [0; 8];
    index.read_exact_at(&mut recorded, LIMIT_OFFSET).ok()?;
    if recorded != [0; 8] {
        return Some(u64::from_le_bytes(recorded));
    }
    // Version 0.6 did not record the limit. Estimate one that neither empties nor truncates the cache.
    let index_len = index.metadata().ok()?.len();
    let filled = fs::metadata(folder.join("data")).ok()?.len() + index_len;
    Some(filled.max((index_len / BUCKET_LEN as u64).saturating_sub(1) * BYTES_PER_BUCKET))
}

/// Writes a `CACHEDIR.TAG`, which makes backup programs skip the folder. Returns that file.
pub(crate) fn mark_as_cache(folder: &Path) -> io::Result<File> {
    let tag = folder.join("CACHEDIR.TAG");
    if !fs::read(&tag).is_ok_and(|found| found == CACHEDIR_TAG.as_bytes()) {
        durable::open_empty(&tag)?.write_all_at(CACHEDIR_TAG.as_bytes(), 0)?;
    }
    File::open(tag)
}

/// Returns the bytes that a cache may use on a disk of this `size`, if it uses `filled` bytes now.
pub(crate) fn allowed_size(filled: u64, size: u64, free: u64) -> u64 {
    filled.saturating_add(free).saturating_sub((size / 10).clamp(MIN_RESERVE, MAX_RESERVE))
}

fn read(file: &File, into: &mut [u8], offset: u64, wait: WaitMode) -> io::Result<()> {
    if wait == WaitMode::NonBlocking { read_cached(file, into, offset) } else { file.read_exact_at(into, offset) }
}
