//! Background work for the writer: seals full segments and creates the next one in advance.
//!
//! Puts do not wait for this work or see its errors. Recovery scans a segment that was not sealed, and the writer
//! creates a missing spare on demand. An unused spare is empty and is removed.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, PoisonError};

use super::{Active, Log, lock, segment_name};

/// Most segments queued for sealing. Beyond this the writer seals them itself, and puts wait.
const SEALS: usize = 4;

#[derive(Default)]
enum Spare {
    #[default]
    None,
    /// Requested, or being created.
    Wanted(u64),
    Ready(Active),
}

#[derive(Default)]
struct List {
    full: VecDeque<Active>,
    spare: Spare,
    /// The chores thread is running.
    open: bool,
    closed: bool,
}

/// The state shared between the writer and the chores thread.
#[derive(Default)]
pub(super) struct Chores {
    list: Mutex<List>,
    changed: Condvar,
}

impl Chores {
    /// Queues a segment for sealing. Returns it if the caller must seal it.
    pub(super) fn seal(&self, full: Active) -> Option<Active> {
        let mut list = lock(&self.list);
        if !list.open || list.full.len() >= SEALS {
            return Some(full);
        }
        list.full.push_back(full);
        self.changed.notify_all();
        None
    }

    /// Requests a spare segment, if the thread is running, there is no spare yet and `may` allows it.
    pub(super) fn want(&self, next_segment: &mut u64, may: impl FnOnce() -> bool) {
        let mut list = lock(&self.list);
        if list.open && matches!(list.spare, Spare::None) && may() {
            list.spare = Spare::Wanted(*next_segment);
            *next_segment += 1;
            self.changed.notify_all();
        }
    }

    /// Takes the spare, if any. Waits for one that is being created, because segments must be used in order.
    pub(super) fn ready(&self) -> Option<Active> {
        let mut list = lock(&self.list);
        while list.open && matches!(list.spare, Spare::Wanted(_)) {
            list = self.changed.wait(list).unwrap_or_else(PoisonError::into_inner);
        }
        match std::mem::take(&mut list.spare) {
            Spare::Ready(active) => Some(active),
            Spare::None | Spare::Wanted(_) => None,
        }
    }

    #[cfg(test)]
    pub(super) fn is_open(&self) -> bool {
        lock(&self.list).open
    }

    /// Makes the thread exit after it has sealed the queued segments.
    pub(super) fn close(&self) {
        lock(&self.list).closed = true;
        self.changed.notify_all();
    }
}

impl Log {
    /// Runs the chores until the list is closed.
    pub(super) fn do_chores(&self) {
        /// Wakes the writer if this thread exits.
        struct Leaving<'a>(&'a Chores);
        impl Drop for Leaving<'_> {
            fn drop(&mut self) {
                lock(&self.0.list).open = false;
                self.0.changed.notify_all();
            }
        }
        let _leaving = Leaving(&self.chores);
        let mut list = lock(&self.chores.list);
        list.open = true;
        loop {
            // The spare comes first, because the writer may be waiting for it.
            if let (Spare::Wanted(segment), false) = (&list.spare, list.closed) {
                let segment = *segment;
                drop(list);
                let made = self.make(segment, self.segment_bytes);
                if let Err(error) = &made {
                    tracing::debug!(%error, segment, "cannot create a spare segment");
                }
                list = lock(&self.chores.list);
                list.spare = made.map_or(Spare::None, Spare::Ready);
                self.chores.changed.notify_all();
            } else if let Some(full) = list.full.pop_front() {
                drop(list);
                self.seal(full);
                list = lock(&self.chores.list);
            } else if list.closed {
                break;
            } else {
                list = self.chores.changed.wait(list).unwrap_or_else(PoisonError::into_inner);
            }
        }
        if let Spare::Ready(spare) = std::mem::take(&mut list.spare) {
            self.remove_unused(&spare);
        }
    }

    /// Removes a spare that is not needed or is too short for the next batch.
    pub(super) fn remove_unused(&self, spare: &Active) {
        if let Err(error) = self.disk.unlink(&segment_name(spare.segment)) {
            tracing::debug!(%error, "cannot remove a spare segment: the next start will");
        }
    }
}
