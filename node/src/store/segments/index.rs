//! The *index*: a cache of each finished segment's list of records, kept in the embedded database sled to speed up the
//! store's start. A *segment* is one file of the log. The lists of older segments are in another cache, the
//! *checkpoint*, instead.
//!
//! The index may be missing, damaged, stale or of another store. An entry is used only if its *fingerprint* (record
//! count, hash and length) matches the segment, and its *rows* (the encoded records) match their own hash. Otherwise
//! the segment is read. sled panics on some damage and flushes nothing by itself. No call here fails: a fault only
//! makes the index less useful.

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use potluck_proto::encoding::Encoder;
use potluck_proto::id::Digest;

use super::format::{RecordHeader, StoreId};
use super::log::lock;
use super::rows::encode_rows;
pub(crate) use super::rows::{Rows, SegmentFingerprint};
use crate::os::memory;

/// Size of sled's page cache in bytes. The index is read only once, at startup.
const SLED_CACHE_BYTES: u64 = 1 << 20;

/// The timeout and the polling interval of the wait for a closed sled's threads to release its folder.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Bytes of rows in one of sled's values.
const PART_BYTES: usize = 16 << 10;

/// The version of an entry's format.
const VERSION: u16 = 2;

/// The state of sled. It stays open only while it is needed, to leave its memory to the rest of the store.
enum Db {
    Open(sled::Db),
    Closed,
    /// Disabled until the next startup.
    Failed,
}

/// The index of one store.
pub(crate) struct SegmentIndex {
    folder: PathBuf,
    store: StoreId,
    db: Mutex<Db>,
    /// The segments that have a valid entry.
    covered: Mutex<BTreeSet<u64>>,
    /// How many entries did not match their segments.
    refused: AtomicU64,
}

impl SegmentIndex {
    /// Opens the index in its own folder. Starts an empty one if sled cannot open it.
    #[must_use]
    pub(crate) fn open(folder: &Path, store: StoreId) -> Self {
        let db = open_sled(folder).or_else(|error| {
            tracing::warn!(%error, folder = %folder.display(), "the index is damaged: rebuilding it from the segments");
            set_aside(folder).map_err(|error| error.to_string())?;
            open_sled(folder)
        });
        if let Err(error) = &db {
            tracing::error!(%error, folder = %folder.display(), "cannot create the index: startup reads the segments instead");
        }
        Self {
            folder: folder.into(),
            store,
            db: Mutex::new(db.map_or(Db::Failed, Db::Open)),
            covered: Mutex::default(),
            refused: AtomicU64::new(0),
        }
    }

    /// Closes sled until it is needed again.
    pub(crate) fn close_until_needed(&self) {
        let mut db = lock(&self.db);
        if matches!(*db, Db::Open(_)) {
            let open = std::mem::replace(&mut *db, Db::Failed);
            // Dropping sled writes to disk and may panic.
            let closed = catch_unwind(AssertUnwindSafe(|| drop(open)));
            *db = if closed.is_ok() { Db::Closed } else { Db::Failed };
            memory::trim_heap();
        }
    }

    /// Runs `work` on sled, which it reopens if necessary. An error or a panic disables the index until the next
    /// startup. Returns `None` if the index is disabled.
    fn with_db<T>(&self, work: impl FnOnce(&sled::Db) -> Result<T, sled::Error>) -> Option<T> {
        let mut db = lock(&self.db);
        if matches!(*db, Db::Closed) {
            // Sled would create a missing folder again, where the store's disk may only be unmounted.
            let reopened = if self.folder.is_dir() { open_sled(&self.folder).ok() } else { None };
            *db = reopened.map_or(Db::Failed, Db::Open);
        }
        let Db::Open(sled) = &*db else { return None };
        let failure = match catch_unwind(AssertUnwindSafe(|| work(sled))) {
            Ok(Ok(done)) => return Some(done),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "sled has panicked".into(),
        };
        tracing::error!(error = failure, "the index failed: the next start rebuilds it");
        *db = Db::Failed;
        lock(&self.covered).clear();
        if let Err(error) = set_aside(&self.folder) {
            tracing::error!(%error, "cannot move the failed index aside");
        }
        None
    }

    /// Returns a segment's records, if the index has an intact entry with this fingerprint. From then on, `covers`
    /// returns true for the segment.
    #[must_use]
    pub(crate) fn get(&self, segment: u64, fingerprint: SegmentFingerprint) -> Option<Rows> {
        let parts = self.with_db(|db| {
            db.range(key(segment, 0)..key(segment + 1, 0)).map(|pair| pair.map(|(_, value)| value)).collect()
        });
        let parts: Vec<sled::IVec> = parts?;
        let (header, rows) = parts.split_first()?;
        let read = decode_header(header, self.store, segment, fingerprint).and_then(|hash| {
            let bytes = Some(rows.concat()).filter(|bytes| Digest::of(bytes) == hash)?;
            Rows::new(bytes.into(), self.store, segment)
        });
        if read.is_some() {
            lock(&self.covered).insert(segment);
        } else {
            self.refused.fetch_add(1, Ordering::Relaxed);
        }
        read
    }

    /// Stores a segment's record list.
    pub(crate) fn put(&self, segment: u64, fingerprint: SegmentFingerprint, records: &[RecordHeader]) {
        let rows = encode_rows(records);
        let header = encode_header(self.store, segment, fingerprint, Digest::of(&rows));
        let put = self.with_db(|db| {
            let mut batch = sled::Batch::default();
            for old in db.range(key(segment, 0)..key(segment + 1, 0)).keys() {
                batch.remove(old?);
            }
            batch.insert(&key(segment, 0), header);
            for (number, part) in rows.chunks(PART_BYTES).enumerate() {
                batch.insert(&key(segment, number as u16 + 1), part);
            }
            db.apply_batch(batch)?;
            db.flush()
        });
        if put.is_some() {
            lock(&self.covered).insert(segment);
        }
    }

    /// Forgets a segment.
    pub(crate) fn remove(&self, segment: u64) {
        lock(&self.covered).remove(&segment);
        let _ = self.with_db(|db| {
            let mut batch = sled::Batch::default();
            for old in db.range(key(segment, 0)..key(segment + 1, 0)).keys() {
                batch.remove(old?);
            }
            db.apply_batch(batch)
        });
    }

    /// Forgets all segments but these.
    pub(crate) fn retain(&self, segments: &BTreeSet<u64>) {
        let indexed_segments = self.with_db(|db| {
            let mut indexed_segments = BTreeSet::new();
            // Skip from one segment's first key to the next segment's. Keys that are too short are removed.
            let mut at = 0;
            while let Some(next) = db.range(key(at, 0)..).keys().next() {
                let next = next?;
                let Some(segment) = next.get(..8).and_then(|bytes| bytes.try_into().ok()).map(u64::from_be_bytes)
                else {
                    db.remove(next)?;
                    continue;
                };
                indexed_segments.insert(segment);
                at = segment + 1;
            }
            Ok(indexed_segments)
        });
        for segment in indexed_segments.unwrap_or_default() {
            if !segments.contains(&segment) {
                self.remove(segment);
            }
        }
    }

    /// Returns whether the index has a valid entry for this segment.
    #[must_use]
    pub(crate) fn covers(&self, segment: u64) -> bool {
        lock(&self.covered).contains(&segment)
    }
}

fn open_sled(folder: &Path) -> Result<sled::Db, String> {
    open_sled_after(folder, || std::thread::sleep(CLOSE_POLL_INTERVAL))
}

/// Opens sled once the previous instance has released the folder. Calls `pause` between polls.
fn open_sled_after(folder: &Path, pause: impl FnMut()) -> Result<sled::Db, String> {
    wait_until_closed(folder, pause)
        .and_then(|()| forget_unfinished_snapshots(folder))
        .map_err(|error| error.to_string())?;
    let config = sled::Config::new().path(folder).cache_capacity(SLED_CACHE_BYTES).mode(sled::Mode::LowSpace);
    match catch_unwind(AssertUnwindSafe(|| config.flush_every_ms(None).open())) {
        Ok(Ok(db)) => Ok(db),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("sled has panicked".into()),
    }
}

/// Waits for the previous sled instance, whose threads may hold its lock for a while after it is closed. The store's
/// own lock keeps other processes out.
fn wait_until_closed(folder: &Path, mut pause: impl FnMut()) -> io::Result<()> {
    // NFS grants an exclusive lock only on a file that is open for writing.
    let locked = match File::options().write(true).open(folder.join("db")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        file => file?,
    };
    let deadline = Instant::now() + CLOSE_TIMEOUT;
    loop {
        match locked.try_lock() {
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => pause(),
            result => return Ok(result?),
        }
    }
}

/// Deletes sled's unfinished snapshot files. A killed process may leave one, which stops sled from opening.
fn forget_unfinished_snapshots(folder: &Path) -> io::Result<()> {
    let entries = match std::fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        if entry.file_name().to_string_lossy().ends_with(".generating") {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Moves a damaged index aside for inspection, replacing any earlier one.
fn set_aside(folder: &Path) -> io::Result<()> {
    let aside = folder.with_extension("damaged");
    let older = if aside.is_dir() { std::fs::remove_dir_all(&aside) } else { std::fs::remove_file(&aside) };
    older.or_else(ignore_not_found)?;
    std::fs::rename(folder, &aside).or_else(ignore_not_found)
}

fn ignore_not_found(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) }
}

/// Returns a key in sled. Part 0 of a segment's entry is its header, and the rows follow in further parts.
fn key(segment: u64, part: u16) -> [u8; 10] {
    let mut key = [0; 10];
    key[..8].copy_from_slice(&segment.to_be_bytes());
    key[8..].copy_from_slice(&part.to_be_bytes());
    key
}

/// Encodes part 0 of an entry. It ends with the 32-byte hash of the rows.
fn encode_header(store: StoreId, segment: u64, fingerprint: SegmentFingerprint, rows: Digest) -> Vec<u8> {
    let mut encoder = Encoder::new();
    encoder
        .u16(VERSION)
        .raw(&store.0)
        .u64(segment)
        .u64(fingerprint.len)
        .u32(fingerprint.record_count)
        .raw(fingerprint.footer_hash.as_bytes());
    encoder.raw(rows.as_bytes());
    encoder.into_bytes()
}

/// Returns the hash of the rows, if the entry matches this segment.
fn decode_header(bytes: &[u8], store: StoreId, segment: u64, fingerprint: SegmentFingerprint) -> Option<Digest> {
    let rows = Digest(bytes.get(bytes.len().checked_sub(32)?..)?.try_into().ok()?);
    (encode_header(store, segment, fingerprint, rows) == bytes).then_some(rows)
}

#[cfg(test)]
mod tests;
