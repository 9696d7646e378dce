//! A pool of large buffers, for network payloads and disk I/O. Reuse matters because faulting in fresh memory costs as
//! much as copying its contents.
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
pub struct BufferPool(Arc<PoolState>);

struct PoolState {
    limit: usize,
    /// Buffers of at least this many bytes ask for huge pages.
    huge_from: usize,
    /// The idle buffers, in the order in which they were returned.
    buffers: Mutex<Vec<MmapMut>>,
}

impl BufferPool {
    /// Creates a pool that keeps up to `limit` bytes of idle buffers.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self(Arc::new(PoolState { limit, huge_from: usize::MAX, buffers: Mutex::default() }))
    }

    /// Like [`BufferPool::new`], with huge pages for large buffers. Direct I/O pins each page and lists it in the disk
    /// request, so fewer pages are faster.
    #[must_use]
    pub fn for_disk(limit: usize) -> Self {
        Self(Arc::new(PoolState { limit, huge_from: HUGE_PAGE / 2, buffers: Mutex::default() }))
    }

    /// Frees all idle buffers. Call it when buffers of another size will be needed.
    pub fn clear(&self) {
        self.0.buffers.lock().clear();
    }

    /// Returns a buffer of `len` bytes with arbitrary contents. The smallest idle buffer that fits is reused.
    #[must_use]
    pub fn take(&self, len: usize) -> PooledBuffer {
        let mut idle = self.0.buffers.lock();
        let fitting = idle.iter().enumerate().filter(|(_, memory)| memory.len() >= len);
        let fits = fitting.min_by_key(|(_, memory)| memory.len()).map(|(index, _)| index);
        let memory = fits.map(|index| idle.remove(index));
        drop(idle);
        let memory =
            memory.unwrap_or_else(|| if len < self.0.huge_from { allocate(len, STEP) } else { allocate_huge(len) });
        PooledBuffer { memory: Some(memory), len, pool: self.0.clone() }
    }
}

fn allocate_huge(len: usize) -> MmapMut {
    let memory = allocate(len, HUGE_PAGE);
    os::prefer_huge_pages(&memory);
    memory
}

fn allocate(len: usize, step: usize) -> MmapMut {
    let len = len.max(1).next_multiple_of(step);
    // Running out of memory aborts, as with any other allocation.
    MmapMut::map_anon(len).unwrap_or_else(|_| handle_alloc_error(Layout::new::<[u8; STEP]>()))
}

impl fmt::Debug for BufferPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Pool({} bytes)", self.0.limit)
    }
}

/// Memory that goes back to its pool when it is dropped.
pub struct PooledBuffer {
    /// `None` only during drop.
    memory: Option<MmapMut>,
    len: usize,
    pool: Arc<PoolState>,
}

impl PooledBuffer {
    /// Makes the buffer shared and read-only. It returns to the pool when the last reference is dropped.
    #[must_use]
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl Deref for PooledBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.memory.as_deref().map_or(&[], |memory| &memory[..self.len])
    }
}

impl DerefMut for PooledBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        self.memory.as_deref_mut().map_or(&mut [], |memory| &mut memory[..self.len])
    }
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        let Some(memory) = self.memory.take() else { return };
        if memory.len() > self.pool.limit {
            return;
        }
        let mut idle = self.pool.buffers.lock();
        idle.push(memory);
        // Evict the oldest: the newest buffer has the size that is needed now.
        let mut excess = idle.iter().map(|memory| memory.len()).sum::<usize>().saturating_sub(self.pool.limit);
        let mut evicted = Vec::new();
        while excess > 0 {
            let oldest = idle.remove(0);
            excess = excess.saturating_sub(oldest.len());
            evicted.push(oldest);
        }
        // Unmapping is slow, so unlock first.
        drop(idle);
        drop(evicted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_aligned_reused_and_bounded() {
        let pool = BufferPool::new(3 * STEP);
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
        let pool = BufferPool::new(3 * STEP);
        let idle = || pool.0.buffers.lock().iter().map(|memory| memory.len() / STEP).collect::<Vec<_>>();
        let small = [pool.take(STEP), pool.take(STEP)];
        drop(small);
        drop(pool.take(3 * STEP));
        assert_eq!(idle(), [3], "small ones do not keep a large one out for good");
        let small = [pool.take(STEP), pool.take(STEP)];
        drop(small);
        assert_eq!(idle(), [1], "nor a large one small ones");
    }
}
