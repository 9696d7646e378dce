//! Per-key locks: each shard, head, member record or live set has one writer at a time, and different keys do not block
//! each other.
//!
//! The store holds a key's lock from looking the key up until its new record is durable.

use std::collections::BTreeSet;
use std::sync::{Condvar, Mutex, PoisonError};

use super::log::lock;
use super::table::RecordKey;

/// The number of mutexes that the keys are spread over.
const BUCKETS: usize = 16;

/// The set of locked keys.
#[derive(Default)]
pub(super) struct KeyLocks([Bucket; BUCKETS]);

#[derive(Default)]
struct Bucket {
    keys: Mutex<LockedKeys>,
    freed: Condvar,
}

#[derive(Default)]
struct LockedKeys {
    held: BTreeSet<RecordKey>,
    waiter_count: usize,
}

/// Holds the lock on one key until it is dropped.
pub(super) struct KeyGuard<'a> {
    bucket: &'a Bucket,
    key: RecordKey,
}

impl KeyLocks {
    /// Picks a bucket by the first byte of the id, which is random.
    fn bucket(&self, key: &RecordKey) -> &Bucket {
        &self.0[usize::from(key.id[0]) % BUCKETS]
    }

    /// Blocks until the key is free, and locks it.
    pub(super) fn lock(&self, key: RecordKey) -> KeyGuard<'_> {
        let bucket = self.bucket(&key);
        let mut keys = lock(&bucket.keys);
        while !keys.held.insert(key) {
            keys.waiter_count += 1;
            keys = bucket.freed.wait(keys).unwrap_or_else(PoisonError::into_inner);
            keys.waiter_count -= 1;
        }
        drop(keys);
        KeyGuard { bucket, key }
    }

    /// Locks the key if it is free.
    pub(super) fn try_lock(&self, key: RecordKey) -> Option<KeyGuard<'_>> {
        let bucket = self.bucket(&key);
        // Build the guard only on success: dropping one would release another thread's lock.
        if lock(&bucket.keys).held.insert(key) { Some(KeyGuard { bucket, key }) } else { None }
    }
}

impl Drop for KeyGuard<'_> {
    fn drop(&mut self) {
        let mut keys = lock(&self.bucket.keys);
        keys.held.remove(&self.key);
        // Notifying costs a system call even without waiters, and usually there are none.
        if keys.waiter_count > 0 {
            self.bucket.freed.notify_all();
        }
    }
}
