//! Returns freed memory to the operating system.

/// Trims the heap. glibc keeps freed memory that lies below a live allocation; after loading the index from sled, that
/// is as much as the index itself. Other allocators need no help.
pub(crate) fn trim_heap() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    #[expect(unsafe_code, reason = "malloc_trim has no safe wrapper")]
    // SAFETY: it may be called at any time from any thread, and touches nothing that is in use.
    unsafe {
        libc::malloc_trim(0);
    }
}
