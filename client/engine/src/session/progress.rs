//! Counters that a long job (a backup, check, prune or copy) updates, and that a front end reads for its progress bar.

use std::sync::atomic::{AtomicU64, Ordering};

/// A job's progress, readable from any thread. During an upload, all counters but `bytes_waiting` only grow.
#[derive(Debug, Default)]
pub struct Progress {
    /// Files done.
    pub files: AtomicU64,
    /// Bytes of plaintext that were read, and then added to a stripe or found to be stored already.
    pub bytes_read: AtomicU64,
    /// Bytes of plaintext that deduplication did not find in the vault.
    pub bytes_new: AtomicU64,
    /// The same bytes after compression and encryption.
    pub bytes_stored: AtomicU64,
    /// Bytes of shards that nodes have on disk.
    pub bytes_sent: AtomicU64,
    /// Shard bytes of data that has been added to a stripe, but is not on the nodes yet.
    pub bytes_waiting: AtomicU64,
    /// Total bytes to read; 0 if the caller does not know.
    pub total: AtomicU64,
}

impl Progress {
    /// Adds to one of the counters.
    pub(crate) fn add(counter: &AtomicU64, amount: u64) {
        counter.fetch_add(amount, Ordering::Relaxed);
    }
}
