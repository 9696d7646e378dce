//! Reads a file for a program that does not say what it will need next.
//!
//! Reads that follow each other form a *run*. After its first reads it gets a *scout*, which fetches ahead of it. Other
//! reads fetch only their own chunks. A read never waits for the scouts' memory.

mod run;
mod scout;

use std::ops::Range;

use bytes::Bytes;
use potluck_proto::sync::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use self::run::Run;
pub(in crate::session) use self::scout::Budget;
use crate::session::{FileReader, SessionError};

/// Most runs in one open file. A player reads sound and picture at different places.
const RUNS: usize = 4;

/// A scout is woken this often while its reader crosses one window.
const STEPS: u64 = 16;

/// An open file with read-ahead. Dropping it ends its fetches.
pub struct ReadAhead {
    file: FileReader,
    /// The run of the latest read comes first.
    runs: Mutex<Vec<(Run, Option<Scouting>)>>,
}

/// A scout that is aborted on drop.
struct Scouting {
    run: watch::Sender<Run>,
    /// The run's end when the scout was last woken.
    woken: u64,
    task: JoinHandle<()>,
}

impl Drop for Scouting {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl ReadAhead {
    /// Fetches nothing before the first read.
    #[must_use]
    pub fn new(file: FileReader) -> Self {
        Self { file, runs: Mutex::default() }
    }

    /// Reads `len` bytes at `offset`, or fewer at the end of the file. Calls may overlap. Bytes that are in memory are
    /// ready at the first poll.
    pub async fn read_at(&self, offset: u64, len: usize) -> Result<Bytes, SessionError> {
        let read = offset..self.file.size().min(offset.saturating_add(len as u64));
        if !read.is_empty() {
            self.note(&read);
        }
        self.file.read_at(offset, len).await
    }

    fn note(&self, read: &Range<u64>) {
        let mut runs = self.runs.lock();
        let continued = runs.iter().enumerate().find_map(|(place, (run, _))| Some((place, run.with(read)?)));
        let latest = match continued {
            Some((place, run)) => (run, self.lead(run, runs.remove(place).1)),
            None => (Run::new(read), None),
        };
        runs.truncate(RUNS - 1);
        runs.insert(0, latest);
    }

    /// Tells a run's scout where the reader is, or starts one if that pays.
    fn lead(&self, run: Run, scouting: Option<Scouting>) -> Option<Scouting> {
        if let Some(mut scouting) = scouting.filter(|scouting| !scouting.task.is_finished()) {
            let wakes = run.end - scouting.woken >= run.window() / STEPS;
            if wakes {
                scouting.woken = run.end;
            }
            scouting.run.send_if_modified(|known| {
                *known = run;
                wakes
            });
            return Some(scouting);
        }
        (run.window() > 0 && run.end < self.file.size()).then(|| {
            let (sender, receiver) = watch::channel(run);
            Scouting { run: sender, woken: run.end, task: tokio::spawn(scout::follow(self.file.clone(), receiver)) }
        })
    }
}
