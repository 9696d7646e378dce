//! A pool of large buffers. Faulting in fresh memory costs as much as copying its contents.
//!
//! Buffers are page-aligned for direct disk I/O. They are mapped from the system, because the allocator would not
//! release tens of megabytes that lie between small allocations.

use std::alloc::{Layout, handle_alloc_error};
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use bytes::Bytes;
use memmap2::MmapMut;
use potluck_proto::sync::Mutex;

use crate::os;

/// Alignment of a buffer, in bytes.
pub const PAGE: usize = 4096;

/// Lengths are rounded up to a multiple of this many bytes, so that buffers can be reused.
const STEP: usize = 64 << 10;

/// Bytes in a huge page. The kernel aligns a mapping to it if the length is a multiple of it.
const HUGE_PAGE: usize = 2 << 20;

/// Reusable buffers. Clones share them.
#[derive(Clone)]
pub struct Pool(Arc<Kept>);

struct Kept {
    limit: usize,
    /// Buffers of at least this many bytes ask for huge pages.
    huge_from: usize,
    /// In the order in which they came back.
    buffers: Mutex<Vec<MmapMut>>,
}

impl Pool {
    /// A pool that keeps up to `limit` bytes of idle buffers.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self(Arc::new(Kept { limit, huge_from: usize::MAX, buffers: Mutex::default() }))
    }

    /// Like [`Pool::new`], with huge pages for large buffers. Direct I/O pins each page and names it to the disk.
    #[must_use]
    pub fn for_disk(limit: usize) -> Self {
        Self(Arc::new(Kept { limit, huge_from: HUGE_PAGE / 2, buffers: Mutex::default() }))
    }

    /// Frees all idle buffers. Call it when buffers of another size will be needed.
    pub fn clear(&self) {
        self.0.buffers.lock().clear();
    }

    /// A buffer of `len` bytes with arbitrary contents. The smallest idle buffer that fits is reused.
    #[must_use]
    pub fn take(&self, len: usize) -> Buffer {
        let mut kept = self.0.buffers.lock();
        let fitting = kept.iter().enumerate().filter(|(_, memory)| memory.len() >= len);
        let fits = fitting.min_by_key(|(_, memory)| memory.len()).map(|(place, _)| place);
        let memory = fits.map(|place| kept.remove(place));
        drop(kept);
        let memory = memory.unwrap_or_else(|| if len < self.0.huge_from { fresh(len, STEP) } else { huge(len) });
        Buffer { memory: Some(memory), len, home: self.0.clone() }
    }
}

fn huge(len: usize) -> MmapMut {
    let memory = fresh(len, HUGE_PAGE);
    os::prefer_huge_pages(&memory);
    memory
}

fn fresh(len: usize, step: usize) -> MmapMut {
    let len = len.max(1).next_multiple_of(step);
    // Running out of memory aborts, as with any other allocation.
    MmapMut::map_anon(len).unwrap_or_else(|_| handle_alloc_error(Layout::new::<[u8; STEP]>()))
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Pool({} bytes)", self.0.limit)
    }
}

/// Memory that goes back to its pool when it is dropped.
pub struct Buffer {
    /// `None` only during drop.
    memory: Option<MmapMut>,
    len: usize,
    home: Arc<Kept>,
}

impl Buffer {
    /// Makes the buffer shared and read-only. It returns to the pool when the last reference is dropped.
    #[must_use]
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.memory.as_deref().map_or(&[], |memory| &memory[..self.len])
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        self.memory.as_deref_mut().map_or(&mut [], |memory| &mut memory[..self.len])
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let Some(memory) = self.memory.take() else { return };
        if memory.len() > self.home.limit {
            return;
        }
        let mut kept = self.home.buffers.lock();
        kept.push(memory);
        // Evict the oldest: the newest buffer has the size that is needed now.
        let mut beyond = kept.iter().map(|memory| memory.len()).sum::<usize>().saturating_sub(self.home.limit);
        let mut old = Vec::new();
        while beyond > 0 {
            let oldest = kept.remove(0);
            beyond = beyond.saturating_sub(oldest.len());
            old.push(oldest);
        }
        // Unmapping is slow, so unlock first.
        drop(kept);
        drop(old);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_lie_at_pages_come_back_and_are_bounded() {
        let pool = Pool::new(3 * STEP);
        for len in [0, 1, PAGE, STEP, 5 * STEP + 1] {
            let mut buffer = pool.take(len);
            assert_eq!((buffer.len(), buffer.as_ptr().align_offset(PAGE)), (len, 0));
            buffer.fill(7);
            assert!(buffer.freeze().iter().all(|byte| *byte == 7));
        }
        let first = pool.take(STEP);
        let second = pool.take(STEP);
        let address = first.as_ptr();
        let frozen = first.freeze();
        let slice = frozen.slice(5..9);
        drop(frozen);
        assert_ne!(pool.take(STEP).as_ptr(), address, "still in use");
        drop((slice, second));
        assert!(pool.0.buffers.lock().iter().map(|memory| memory.len()).sum::<usize>() <= 3 * STEP);
    }

    #[test]
    fn the_size_that_was_used_last_is_kept() {
        let pool = Pool::new(3 * STEP);
        let kept = || pool.0.buffers.lock().iter().map(|memory| memory.len() / STEP).collect::<Vec<_>>();
        let small = [pool.take(STEP), pool.take(STEP)];
        drop(small);
        drop(pool.take(3 * STEP));
        assert_eq!(kept(), [3], "small ones do not keep a large one out for good");
        let small = [pool.take(STEP), pool.take(STEP)];
        drop(small);
        assert_eq!(kept(), [1], "nor a large one small ones");
    }
}
