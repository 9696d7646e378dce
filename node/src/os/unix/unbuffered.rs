//! Reads and writes the store's segment files, with direct I/O (`O_DIRECT`) where the file system supports it.
//!
//! Shards are written once and seldom read soon, so caching them wastes CPU time and other programs' memory. Direct I/O
//! needs block alignment in memory and in the file. Aligned data is written without copying, and the rest goes through
//! a bounce buffer. Reads use pooled buffers.

use std::fs::{File, OpenOptions};
use std::io::{self, IoSlice, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use bytes::Bytes;
use potluck_sys::buffers::{BufferPool, PAGE};
use potluck_sys::os::DIRECT;
use rustix::fs::{FallocateFlags, OFlags, fallocate};

/// Alignment of addresses, offsets and lengths, in bytes. No disk has larger blocks.
const BLOCK: usize = PAGE;

/// Length of the bounce buffer, in bytes.
const BOUNCE_BUFFER_LEN: usize = 1 << 20;

/// Bytes of buffers kept for reuse.
const POOL_LIMIT: usize = 24 << 20;

/// The I/O mode and the buffer pool for the files below one folder.
pub(crate) struct Disk {
    direct: bool,
    pool: BufferPool,
}

impl Disk {
    /// Probes for direct I/O with a temporary file in `folder`.
    pub(crate) fn new(folder: &Path) -> io::Result<Self> {
        // `DIRECT` is empty on a system that has no `O_DIRECT`.
        let disk = Self { direct: !DIRECT.is_empty(), pool: BufferPool::for_disk(POOL_LIMIT) };
        let probe = folder.join("probe");
        let remove = || match std::fs::remove_file(&probe) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        };
        // An interrupted startup may have left one.
        remove()?;
        let probed = disk.create(&probe, BLOCK as u64).and_then(|file| {
            disk.write_at(&file, 0, &[&[0; BLOCK]])?;
            potluck_sys::durable::sync_data(&file)?;
            // Read a few bytes, to try a range that is not aligned.
            disk.read(&disk.open(&probe)?, 0..5)
        });
        remove()?;
        match probed {
            Ok(_) => Ok(disk),
            // A full disk fails the probe but can still serve reads. The page cache works everywhere.
            Err(error) => {
                tracing::info!(%error, "shards go through the page cache: direct I/O is not available");
                Ok(Self { direct: false, ..disk })
            }
        }
    }

    /// Probes for direct I/O without writing, by reading the file `sample` if there is one.
    pub(crate) fn read_only(sample: Option<&Path>) -> Self {
        let disk = Self { direct: !DIRECT.is_empty(), pool: BufferPool::for_disk(POOL_LIMIT) };
        let reads = sample.is_none_or(|path| disk.open(path).and_then(|file| disk.read(&file, 0..1)).is_ok());
        Self { direct: disk.direct && reads, ..disk }
    }

    /// Opens a file for [`Disk::read`].
    pub(crate) fn open(&self, path: &Path) -> io::Result<File> {
        let flags = if self.direct { DIRECT } else { OFlags::empty() };
        OpenOptions::new().read(true).custom_flags(flags.bits() as i32).open(path)
    }

    /// Reads a range. The result is shorter at the end of the file.
    pub(crate) fn read(&self, file: &File, range: Range<u64>) -> io::Result<Bytes> {
        // Read the whole blocks that contain the range.
        let block = BLOCK as u64;
        let from = range.start / block * block;
        let capacity = (range.end.next_multiple_of(block) - from) as usize;
        let mut buffer = self.pool.take(capacity);
        let mut filled = 0;
        while filled < capacity {
            match file.read_at(&mut buffer[filled..capacity], from + filled as u64) {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
            // With direct I/O, a partial block means the end of the file.
            if self.direct && filled % BLOCK != 0 {
                break;
            }
        }
        // Cut the range out of them.
        let skipped = ((range.start - from) as usize).min(filled);
        let end = ((range.end - from) as usize).min(filled).max(skipped);
        Ok(buffer.freeze().slice(skipped..end))
    }

    pub(crate) fn is_direct(&self) -> bool {
        self.direct
    }

    pub(crate) fn pool(&self) -> &BufferPool {
        &self.pool
    }

    /// Creates a file for [`Disk::write_at`] and preallocates `capacity` bytes. Syncs nothing.
    pub(crate) fn create(&self, path: &Path, capacity: u64) -> io::Result<File> {
        let flags = if self.direct { DIRECT } else { OFlags::empty() };
        let file =
            OpenOptions::new().read(true).write(true).create_new(true).custom_flags(flags.bits() as i32).open(path)?;
        match preallocate(&file, capacity) {
            Ok(()) => Ok(file),
            Err(error) => {
                // A leftover file would make the next attempt fail.
                let _ = std::fs::remove_file(path);
                Err(error)
            }
        }
    }

    /// Writes whole blocks at an aligned offset. It moves the file's cursor, so only one thread may write at a time.
    pub(crate) fn write_at(&self, mut file: &File, at: u64, parts: &[&[u8]]) -> io::Result<()> {
        file.seek(SeekFrom::Start(at))?;
        let can_write_without_copying =
            !self.direct || parts.iter().all(|part| is_aligned(part) && part.len() % BLOCK == 0);
        if can_write_without_copying {
            let mut slices: Vec<IoSlice<'_>> = parts.iter().map(|part| IoSlice::new(part)).collect();
            return write_all(file, &mut slices);
        }
        write_via_buffer(file, &mut self.pool.take(BOUNCE_BUFFER_LEN), parts)
    }
}

/// Returns whether truncating a file there frees no space. That is so on btrfs, which keeps a preallocated extent whole
/// for as long as one byte of it is in use.
#[allow(clippy::unnecessary_cast, reason = "the type differs between systems")]
pub(crate) fn truncation_frees_nothing(file: &File) -> bool {
    const BTRFS: u32 = 0x9123_683e;
    rustix::fs::fstatfs(file).is_ok_and(|system| system.f_type as u32 == BTRFS)
}

/// Preallocates `capacity` bytes, if the file system supports that and can free them again.
fn preallocate(file: &File, capacity: u64) -> io::Result<()> {
    if capacity == 0 || truncation_frees_nothing(file) {
        return Ok(());
    }
    match fallocate(file, FallocateFlags::empty(), 0, capacity) {
        Ok(()) | Err(rustix::io::Errno::OPNOTSUPP) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn is_aligned(bytes: &[u8]) -> bool {
    bytes.as_ptr().align_offset(BLOCK) == 0
}

/// Writes `parts` through the bounce buffer. They must add up to whole blocks.
fn write_via_buffer(file: &File, buffer: &mut [u8], parts: &[&[u8]]) -> io::Result<()> {
    let mut filled = 0;
    for part in parts {
        let mut rest = *part;
        while !rest.is_empty() {
            let (now, later) = rest.split_at(rest.len().min(BOUNCE_BUFFER_LEN - filled));
            buffer[filled..filled + now.len()].copy_from_slice(now);
            filled += now.len();
            rest = later;
            if filled == BOUNCE_BUFFER_LEN {
                write_all(file, &mut [IoSlice::new(&buffer[..BOUNCE_BUFFER_LEN])])?;
                filled = 0;
            }
        }
    }
    write_all(file, &mut [IoSlice::new(&buffer[..filled])])
}

/// Writes whole blocks. Direct I/O cannot resume inside a block, so a short write that ends there is an error.
fn write_all(mut file: &File, mut bytes: &mut [IoSlice<'_>]) -> io::Result<()> {
    // Advancing by nothing drops leading empty slices, whose write of 0 bytes would look like a failure.
    IoSlice::advance_slices(&mut bytes, 0);
    while !bytes.is_empty() {
        let written = match file.write_vectored(bytes) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            written => written?,
        };
        if written == 0 || written % BLOCK != 0 {
            return Err(io::Error::new(io::ErrorKind::WriteZero, "the disk wrote only part of a block"));
        }
        IoSlice::advance_slices(&mut bytes, written);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_blocks_are_written_at_any_alignment() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("probe"), "of a start that was cut off").unwrap();
        let direct = Disk::new(folder.path()).unwrap();
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0, "the probe is removed");
        let buffered = Disk { direct: false, pool: BufferPool::new(POOL_LIMIT) };
        let memory: Vec<u8> = (0..(3 * BOUNCE_BUFFER_LEN + BLOCK) as u32)
            .map(|at| (at.wrapping_mul(2_654_435_761) >> 13) as u8)
            .collect();
        let bytes = &memory[memory.as_ptr().align_offset(BLOCK)..];
        for len in [0, BLOCK, BOUNCE_BUFFER_LEN, BOUNCE_BUFFER_LEN + BLOCK, 3 * BOUNCE_BUFFER_LEN - BLOCK] {
            // The second part is aligned in memory, in the file, in both, or in neither.
            for (from, split) in [(0, 0), (0, BLOCK), (0, 700), (1, BLOCK), (1, BLOCK - 1)] {
                let (first, second) = bytes[from..][..len].split_at(split.min(len));
                let mut expected = vec![0; BLOCK];
                expected.extend_from_slice(&bytes[from..][..len]);
                for disk in [&direct, &buffered] {
                    let path = folder.path().join("file");
                    let file = disk.create(&path, 0).unwrap();
                    disk.write_at(&file, BLOCK as u64, &[first, second]).unwrap();
                    let len = if len == 0 { 0 } else { BLOCK + len };
                    assert!(std::fs::read(&path).unwrap() == expected[..len], "{len} bytes, direct: {}", disk.direct);
                    let file = disk.open(&path).unwrap();
                    for range in [
                        0..len,
                        1..len.max(1),
                        0..len + 5,
                        BLOCK..2 * BLOCK,
                        len..len + 1,
                        len + BLOCK..len + 2 * BLOCK,
                    ] {
                        let part = &expected[..len][range.start.min(len)..range.end.min(len)];
                        let read = disk.read(&file, range.start as u64..range.end as u64).unwrap();
                        assert!(read == part, "{range:?} of {len} bytes, direct: {}", disk.direct);
                    }
                    assert!(disk.create(&path, 0).is_err(), "a file that is there is not written over");
                    std::fs::remove_file(path).unwrap();
                }
            }
        }
        // A preallocated file has its full length. A file truncated inside a block is read to its end.
        for disk in [&direct, &buffered] {
            let path = folder.path().join("file");
            let file = disk.create(&path, 2 * BLOCK as u64).unwrap();
            assert!(*disk.read(&file, 0..3 * BLOCK as u64).unwrap() == [0; 2 * BLOCK]);
            file.set_len(700).unwrap();
            assert!(*disk.read(&file, 699..5000).unwrap() == [0]);
            std::fs::remove_file(path).unwrap();
        }
    }
}
