//! Background work for the writer of the store's log, which consists of files called *segments*. A thread *seals* each
//! full segment, by appending a footer that lists its records, and creates the next one, the *spare*, in advance.
//!
//! Puts do not wait for this work or see its errors. The next start scans a segment that was not sealed, and the writer
//! creates a missing spare on demand. An unused spare is empty and is removed.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, PoisonError};

use super::{ActiveSegment, Log, lock, segment_name};

/// The most segments queued for sealing. Beyond this the writer seals them itself, and puts wait.
const MAX_PENDING_SEALS: usize = 4;

/// The next segment, which is created in advance.
#[derive(Default)]
enum Spare {
    #[default]
    None,
    /// The segment with this number was requested, or is being created.
    Requested(u64),
    Ready(ActiveSegment),
}

#[derive(Default)]
struct PendingWork {
    /// The segments that wait to be sealed.
    full: VecDeque<ActiveSegment>,
    spare: Spare,
    /// Whether the background thread is running.
    is_running: bool,
    /// Whether it was asked to exit.
    closed: bool,
}

/// The state shared between the writer and the background thread.
#[derive(Default)]
pub(super) struct BackgroundWork {
    work: Mutex<PendingWork>,
    changed: Condvar,
}

impl BackgroundWork {
    /// Queues a segment for sealing. Gives it back if it cannot be queued, and the caller must then seal it.
    pub(super) fn try_queue_seal(&self, full: ActiveSegment) -> Option<ActiveSegment> {
        let mut work = lock(&self.work);
        if !work.is_running || work.full.len() >= MAX_PENDING_SEALS {
            return Some(full);
        }
        work.full.push_back(full);
        self.changed.notify_all();
        None
    }

    /// Requests a spare segment and takes its number from `next_segment`, if the thread is running, there is no spare
    /// yet and `has_space` returns true.
    pub(super) fn request_spare(&self, next_segment: &mut u64, has_space: impl FnOnce() -> bool) {
        let mut work = lock(&self.work);
        if work.is_running && matches!(work.spare, Spare::None) && has_space() {
            work.spare = Spare::Requested(*next_segment);
            *next_segment += 1;
            self.changed.notify_all();
        }
    }

    /// Takes the spare, if any. Waits for one that is being created, because segments must be used in order.
    pub(super) fn take_spare(&self) -> Option<ActiveSegment> {
        let mut work = lock(&self.work);
        while work.is_running && matches!(work.spare, Spare::Requested(_)) {
            work = self.changed.wait(work).unwrap_or_else(PoisonError::into_inner);
        }
        match std::mem::take(&mut work.spare) {
            Spare::Ready(active) => Some(active),
            Spare::None | Spare::Requested(_) => None,
        }
    }

    #[cfg(test)]
    pub(super) fn is_open(&self) -> bool {
        lock(&self.work).is_running
    }

    /// Makes the thread exit after it has sealed the queued segments.
    pub(super) fn close(&self) {
        lock(&self.work).closed = true;
        self.changed.notify_all();
    }
}

impl Log {
    /// Runs the background work until it is closed.
    pub(super) fn run_background_work(&self) {
        /// Wakes the writer if this thread exits.
        struct ExitGuard<'a>(&'a BackgroundWork);
        impl Drop for ExitGuard<'_> {
            fn drop(&mut self) {
                lock(&self.0.work).is_running = false;
                self.0.changed.notify_all();
            }
        }
        let _guard = ExitGuard(&self.background);
        let mut work = lock(&self.background.work);
        work.is_running = true;
        loop {
            // The spare comes first, because the writer may be waiting for it.
            if !work.closed
                && let Spare::Requested(segment) = work.spare
            {
                drop(work);
                let created = self.create_segment(segment, self.segment_bytes);
                if let Err(error) = &created {
                    tracing::debug!(%error, segment, "cannot create a spare segment");
                }
                work = lock(&self.background.work);
                work.spare = created.map_or(Spare::None, Spare::Ready);
                self.background.changed.notify_all();
            } else if let Some(full) = work.full.pop_front() {
                drop(work);
                self.seal(full);
                work = lock(&self.background.work);
            } else if work.closed {
                break;
            } else {
                work = self.background.changed.wait(work).unwrap_or_else(PoisonError::into_inner);
            }
        }
        if let Spare::Ready(spare) = std::mem::take(&mut work.spare) {
            self.remove_unused(&spare);
        }
    }

    /// Removes a spare that is not needed or is too short for the next batch.
    pub(super) fn remove_unused(&self, spare: &ActiveSegment) {
        if let Err(error) = self.disk.unlink(&segment_name(spare.segment)) {
            tracing::debug!(%error, "cannot remove a spare segment: the next start will");
        }
    }
}
