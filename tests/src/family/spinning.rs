//! Simulates the timing of a node's spinning disk in virtual time: one head, 100 seeks per second and 150 MB/s.
//!
//! The disk presents the files of a real folder, together with the synthetic segments from `hollow`.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use potluck_node::store::segments::disk::{Disk, DiskFile, FolderDisk, StoreSpace};
use potluck_proto::sync::Mutex;
use potluck_sys::buffers::BufferPool;
use tokio::time::Instant;

use super::CAPACITY;
use super::heap::uncounted;

const SEEK: Duration = Duration::from_millis(10);
const BYTES_PER_SECOND: f64 = 150e6;

/// The head can skip forward by fewer than this many bytes without a seek.
const TRACK: u64 = 1 << 20;

/// The disk's read/write head, which accounts for the time of each access.
pub(super) struct DiskHead {
    /// The current file and offset, and the time at which all queued accesses will be complete.
    state: Mutex<(Arc<str>, u64, Instant)>,
    pub(super) seeks: AtomicU64,
    busy_us: AtomicU64,
    /// Milliseconds until the latest access ends, for the node's executor.
    pub(super) pending_ms: Arc<AtomicU64>,
}

impl DiskHead {
    pub(super) fn new() -> Arc<Self> {
        let state = Mutex::new(("".into(), 0, Instant::now()));
        Arc::new(Self { state, seeks: AtomicU64::new(0), busy_us: AtomicU64::new(0), pending_ms: Arc::default() })
    }

    fn pass(&self, name: &Arc<str>, range: Range<u64>) {
        let mut state = self.state.lock();
        let now = Instant::now();
        let seeks = state.0 != *name || !(state.1..state.1 + TRACK).contains(&range.start);
        let reading = Duration::from_secs_f64((range.end - range.start) as f64 / BYTES_PER_SECOND);
        *state = (name.clone(), range.end, state.2.max(now) + SEEK * seeks.into() + reading);
        self.busy_us.fetch_add((SEEK * seeks.into() + reading).as_micros() as u64, Ordering::Relaxed);
        self.seeks.fetch_add(seeks.into(), Ordering::Relaxed);
        self.pending_ms.store((state.2 - now).as_millis() as u64, Ordering::Relaxed);
    }

    /// The time that all accesses so far have taken.
    pub(super) fn busy(&self) -> Duration {
        Duration::from_micros(self.busy_us.load(Ordering::Relaxed))
    }

    /// Discards the queued time of the accesses made while the store was opened.
    pub(super) fn rest(&self) {
        self.state.lock().2 = Instant::now();
        self.pending_ms.store(0, Ordering::Relaxed);
    }
}

pub(super) struct SpinningDisk {
    pub(super) written: FolderDisk,
    pub(super) synthetic_files: BTreeMap<String, Arc<dyn DiskFile>>,
    pub(super) head: Arc<DiskHead>,
}

struct File {
    name: Arc<str>,
    bytes: Arc<dyn DiskFile>,
    head: Arc<DiskHead>,
}

impl SpinningDisk {
    fn timed(&self, name: &str, bytes: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(File { name: name.into(), bytes, head: self.head.clone() })
    }
}

impl Disk for SpinningDisk {
    fn create(&self, name: &str, room: u64) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.timed(name, uncounted(|| self.written.create(name, room))?))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.timed(name, self.synthetic_files.get(name).cloned().map_or_else(|| self.written.open(name), Ok)?))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = self.written.list()?;
        names.extend(self.synthetic_files.keys().cloned());
        names.sort();
        Ok(names)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.written.rename(from, to)
    }

    fn cut(&self, name: &str, len: u64) -> io::Result<()> {
        uncounted(|| self.written.cut(name, len))
    }

    fn unlink(&self, name: &str) -> io::Result<()> {
        uncounted(|| self.written.unlink(name))
    }

    fn sync_folder(&self) -> io::Result<()> {
        Ok(())
    }

    fn space(&self) -> io::Result<StoreSpace> {
        Ok(StoreSpace { free: CAPACITY, total: CAPACITY })
    }

    fn pool(&self) -> &BufferPool {
        self.written.pool()
    }

    fn describe(&self) -> &'static str {
        "a simulated spinning disk"
    }
}

impl DiskFile for File {
    fn write_at(&self, offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        self.head.pass(&self.name, offset..offset + parts.iter().map(|part| part.len() as u64).sum::<u64>());
        uncounted(|| self.bytes.write_at(offset, parts))
    }

    fn read_at(&self, range: Range<u64>) -> io::Result<Bytes> {
        self.head.pass(&self.name, range.clone());
        self.bytes.read_at(range)
    }

    fn sync_data(&self) -> io::Result<()> {
        // A sync seeks to the file system's journal. The power never fails here, so only the time matters.
        self.head.pass(&"".into(), 0..0);
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        self.bytes.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        uncounted(|| self.bytes.set_len(len))
    }
}
