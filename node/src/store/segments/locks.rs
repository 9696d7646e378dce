//! Per-key locks: each shard, head or live set has one writer at a time, and different keys do not block each other.

use std::collections::BTreeSet;
use std::sync::{Condvar, Mutex, PoisonError};

use super::format::Kind;
use super::log::lock;

/// A record's subject: kind, key and index. All records about a shard use `Kind::Shard`.
pub(super) type Name = (Kind, [u8; 32], usize);

/// Number of mutexes that the names are spread over.
const PARTS: usize = 16;

/// The names that are locked.
#[derive(Default)]
pub(super) struct KeyLocks([Part; PARTS]);

#[derive(Default)]
struct Part {
    names: Mutex<Names>,
    freed: Condvar,
}

#[derive(Default)]
struct Names {
    held: BTreeSet<Name>,
    waiting: usize,
}

/// Holds the lock on one name until it is dropped.
pub(super) struct Claim<'a> {
    part: &'a Part,
    name: Name,
}

impl KeyLocks {
    fn part(&self, name: &Name) -> &Part {
        &self.0[usize::from(name.1[0]) % PARTS]
    }

    /// Blocks until the name is free, and locks it.
    pub(super) fn claim(&self, name: Name) -> Claim<'_> {
        let part = self.part(&name);
        let mut names = lock(&part.names);
        while !names.held.insert(name) {
            names.waiting += 1;
            names = part.freed.wait(names).unwrap_or_else(PoisonError::into_inner);
            names.waiting -= 1;
        }
        drop(names);
        Claim { part, name }
    }

    /// Locks the name if it is free.
    pub(super) fn try_claim(&self, name: Name) -> Option<Claim<'_>> {
        let part = self.part(&name);
        // Build the claim only on success: dropping one would release another thread's lock.
        if lock(&part.names).held.insert(name) { Some(Claim { part, name }) } else { None }
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let mut names = lock(&self.part.names);
        names.held.remove(&self.name);
        // Notifying costs a system call even without waiters, and usually there are none.
        if names.waiting > 0 {
            self.part.freed.notify_all();
        }
    }
}
