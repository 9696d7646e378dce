//! Reads and writes the store's segment files on Windows, through the system's cache. It has the same interface as
//! `unix/unbuffered.rs`. Positioned reads move a file's cursor here, so nothing relies on the cursor.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::windows::fs::FileExt;
use std::path::Path;

use bytes::Bytes;
use potluck_sys::buffers::BufferPool;
use potluck_sys::os::retry_while_locked;

/// Bytes of buffers kept for reuse.
const POOL_LIMIT: usize = 24 << 20;

/// How files below one folder are written and read.
pub struct Disk {
    /// Whether files are opened for writing, which Windows requires for a sync.
    syncs: bool,
    pool: BufferPool,
}

impl Disk {
    /// Prepares reading and writing in a folder.
    pub fn new(_: &Path) -> io::Result<Self> {
        Ok(Self { syncs: true, pool: BufferPool::for_disk(POOL_LIMIT) })
    }

    /// Prepares only reading.
    pub(crate) fn read_only(_: Option<&Path>) -> Self {
        Self { syncs: false, pool: BufferPool::for_disk(POOL_LIMIT) }
    }

    /// Opens a file. If it cannot be opened for writing, it is opened read-only, so that its shards are still served.
    pub fn open(&self, path: &Path) -> io::Result<File> {
        retry_while_locked(|| File::options().read(true).write(self.syncs).open(path)).or_else(|_| File::open(path))
    }

    /// Reads a range. The result is shorter at the end of the file.
    pub fn read(&self, file: &File, range: Range<u64>) -> io::Result<Bytes> {
        let len = range.end.saturating_sub(range.start) as usize;
        let mut buffer = self.pool.take(len);
        let mut filled = 0;
        while filled < len {
            match file.seek_read(&mut buffer[filled..len], range.start + filled as u64)? {
                0 => break,
                read => filled += read,
            }
        }
        Ok(buffer.freeze().slice(..filled))
    }

    pub(crate) fn is_direct(&self) -> bool {
        false
    }

    pub(crate) fn pool(&self) -> &BufferPool {
        &self.pool
    }

    /// Creates a file of `capacity` bytes, which NTFS reserves without writing them.
    pub fn create(&self, path: &Path, capacity: u64) -> io::Result<File> {
        let file = retry_while_locked(|| File::create_new(path))?;
        // A file that is left would make the next attempt fail.
        file.set_len(capacity).map(|()| file).inspect_err(|_| _ = std::fs::remove_file(path))
    }

    pub(crate) fn write_at(&self, file: &File, mut at: u64, parts: &[&[u8]]) -> io::Result<()> {
        for mut rest in parts.iter().copied() {
            while !rest.is_empty() {
                match file.seek_write(rest, at)? {
                    0 => return Err(io::ErrorKind::WriteZero.into()),
                    written => (rest, at) = (&rest[written..], at + written as u64),
                }
            }
        }
        Ok(())
    }
}

/// Returns false: on Windows, truncating a preallocated file frees its space.
pub(crate) fn truncation_frees_nothing(_: &File) -> bool {
    false
}
