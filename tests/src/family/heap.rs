//! Measures how far the heap grows while a job runs. A program that wants the figure installs [`CountingAllocator`].

#![expect(unsafe_code, reason = "an allocator cannot be written without it")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicIsize};

static IS_ON: AtomicBool = AtomicBool::new(false);
static GROWN: AtomicIsize = AtomicIsize::new(0);
static PEAK: AtomicIsize = AtomicIsize::new(0);

/// A wrapper around the system allocator that counts allocated bytes.
pub struct CountingAllocator;

fn count(bytes: isize) {
    if IS_ON.load(Relaxed) {
        PEAK.fetch_max(GROWN.fetch_add(bytes, Relaxed) + bytes, Relaxed);
    }
}

// SAFETY: each call goes to the system's allocator unchanged.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size().cast_signed());
        // SAFETY: the caller keeps the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size().cast_signed());
        // SAFETY: as above.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, old: *mut u8, layout: Layout, len: usize) -> *mut u8 {
        count(len.cast_signed() - layout.size().cast_signed());
        // SAFETY: as above.
        unsafe { System.realloc(old, layout, len) }
    }

    unsafe fn dealloc(&self, old: *mut u8, layout: Layout) {
        count(-layout.size().cast_signed());
        // SAFETY: as above.
        unsafe { System.dealloc(old, layout) }
    }
}

pub(super) fn begin() {
    GROWN.store(0, Relaxed);
    PEAK.store(0, Relaxed);
    IS_ON.store(true, Relaxed);
}

/// Stops counting, and returns the peak growth since [`begin`], in bytes.
pub(super) fn end() -> u64 {
    IS_ON.store(false, Relaxed);
    PEAK.load(Relaxed) as u64
}

/// Runs `work` without counting its allocations, such as the bytes on a simulated disk.
pub(super) fn uncounted<T>(work: impl FnOnce() -> T) -> T {
    let was_on = IS_ON.swap(false, Relaxed);
    let result = work();
    IS_ON.store(was_on, Relaxed);
    result
}
