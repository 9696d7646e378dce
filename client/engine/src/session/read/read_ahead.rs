//! Adaptive read-ahead for a file that is read at arbitrary offsets, as through the mount.
//!
//! Consecutive reads form a *run*. Once a run is long enough, it gets a *prefetcher* task that fetches a *window* of
//! bytes ahead of it. Other reads fetch only their own chunks. A read never waits for the prefetchers' memory budget.

mod prefetcher;
mod run;

use std::ops::Range;

use bytes::Bytes;
use potluck_proto::sync::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;

pub(in crate::session) use self::prefetcher::ReadAheadBudget;
use self::run::SequentialRun;
use crate::session::{FileReader, SessionError};

/// Maximum runs tracked in one open file. A media player reads audio and video at different offsets.
const MAX_RUNS: usize = 4;

/// A prefetcher is woken this many times while its reader crosses one window.
const WAKEUPS_PER_WINDOW: u64 = 16;

/// An open file with read-ahead. Dropping it ends its fetches.
pub struct ReadAhead {
    file: FileReader,
    /// Each run with its prefetcher, if it has one. The run of the latest read comes first.
    runs: Mutex<Vec<(SequentialRun, Option<PrefetcherHandle>)>>,
}

/// The handle of a prefetcher task, which is aborted on drop.
struct PrefetcherHandle {
    run: watch::Sender<SequentialRun>,
    /// The run's end when the prefetcher was last woken.
    woken_at: u64,
    task: JoinHandle<()>,
}

impl Drop for PrefetcherHandle {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl ReadAhead {
    /// Wraps an open file. Nothing is fetched before the first read.
    #[must_use]
    pub fn new(file: FileReader) -> Self {
        Self { file, runs: Mutex::default() }
    }

    /// Reads `len` bytes at `offset`, or fewer at the end of the file. Calls may overlap. Bytes that are in memory are
    /// ready at the first poll.
    pub async fn read_at(&self, offset: u64, len: usize) -> Result<Bytes, SessionError> {
        let read = offset..self.file.size().min(offset.saturating_add(len as u64));
        if !read.is_empty() {
            self.track_read(&read);
        }
        self.file.read_at(offset, len).await
    }

    /// Adds a read to the run that it continues, or starts a new run.
    fn track_read(&self, read: &Range<u64>) {
        let mut runs = self.runs.lock();
        let continued = runs.iter().enumerate().find_map(|(index, (run, _))| Some((index, run.extended(read)?)));
        let latest = match continued {
            Some((index, run)) => {
                let (_, prefetcher) = runs.remove(index);
                (run, self.update_prefetcher(run, prefetcher))
            }
            None => (SequentialRun::new(read), None),
        };
        runs.truncate(MAX_RUNS - 1);
        runs.insert(0, latest);
    }

    /// Sends the reader's position to a run's prefetcher, or starts one if the run is long enough.
    fn update_prefetcher(&self, run: SequentialRun, prefetcher: Option<PrefetcherHandle>) -> Option<PrefetcherHandle> {
        if let Some(mut prefetcher) = prefetcher.filter(|prefetcher| !prefetcher.task.is_finished()) {
            let should_wake = run.end - prefetcher.woken_at >= run.window() / WAKEUPS_PER_WINDOW;
            if should_wake {
                prefetcher.woken_at = run.end;
            }
            // Always update the position, but wake the task only if `should_wake` is set.
            prefetcher.run.send_if_modified(|known| {
                *known = run;
                should_wake
            });
            return Some(prefetcher);
        }
        if run.window() == 0 || run.end >= self.file.size() {
            return None;
        }
        let (sender, receiver) = watch::channel(run);
        Some(PrefetcherHandle {
            run: sender,
            woken_at: run.end,
            task: tokio::spawn(prefetcher::run_prefetcher(self.file.clone(), receiver)),
        })
    }
}
