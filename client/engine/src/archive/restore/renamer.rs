//! Gives written files their final names, in batches and on a thread of its own.
//!
//! A batch is synced, then renamed, and then its folders are synced. So a power cut leaves the old file or the whole
//! new one under each name, and a file that was reported stays.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use potluck_proto::sync::Mutex;
use tokio::sync::mpsc;

use super::displaced::is_same_file;
use super::queue::Job;
use super::replacing::Replacing;
use crate::archive::databases;
use crate::archive::syncer::{HANDLES, Syncer};
use crate::archive::temporary::TempName;
use crate::os::simulated;

/// A batch waits this long for more files, unless it is full.
const BATCH_TIME: Duration = Duration::from_secs(1);

/// Most files and bytes in a batch. A power cut costs the work of two batches.
const BATCH_FILES: usize = 8192;
const BATCH_BYTES: u64 = 256 << 20;

/// What has become of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Placement {
    Created,
    /// The file that had its place is gone, or was moved aside.
    Replaced {
        moved_to: Option<PathBuf>,
    },
    /// Its content was in place already.
    Same,
    /// Another file has its place, and stays.
    Kept,
}

/// A file that is on the disk, or has failed to get there.
pub(super) type Placed = (Job, io::Result<Placement>);

#[derive(Default)]
struct Batch {
    /// A file without a temporary name was in place already, but perhaps only in memory.
    files: Vec<(Job, Option<TempName>)>,
    bytes: u64,
    /// The number of temporary names that keep their folder open.
    open_folders: usize,
    syncer: Syncer,
    /// The restore waits for this batch.
    is_urgent: bool,
    /// No batch follows.
    is_last: bool,
}

impl Batch {
    fn is_full(&self) -> bool {
        let lacks_handles = self.syncer.is_full() || self.open_folders >= HANDLES / 2;
        self.files.len() >= BATCH_FILES || self.bytes >= BATCH_BYTES || lacks_handles
    }

    fn place(self, replacing: &Replacing) -> Vec<Placed> {
        let Self { files, mut syncer, .. } = self;
        if let Err(error) = syncer.sync() {
            return files.into_iter().map(|(job, _)| (job, Err(copy_of(&error)))).collect();
        }
        let mut placed = Vec::new();
        let mut preserved = Vec::new();
        for (job, name) in files {
            let Some(mut name) = name else {
                placed.push((job, Ok(Placement::Same)));
                continue;
            };
            let placement = if job.place.symlink_metadata().is_err() {
                name.rename(&job.place).map(|()| Placement::Created)
            } else if !replacing.allows(&job.place) {
                // That file has appeared while this one was on its way.
                name.is_kept = false;
                Ok(Placement::Kept)
            } else if let Some(displacer) = replacing.displacer_for([&*job.place])
                && !databases::has_log(&job.place)
            {
                // One sync will cover all that this batch moves aside.
                preserved.push((displacer, displacer.preserve(&job.place, &[]), job, name));
                continue;
            } else {
                replace(replacing, &job.place, name, None)
            };
            placed.push((job, placement));
        }
        for (displacer, moved_to, job, name) in preserved {
            let synced = moved_to.and_then(|moved_to| displacer.sync().map(|()| moved_to));
            let placement = synced.and_then(|moved_to| replace(replacing, &job.place, name, Some(moved_to)));
            placed.push((job, placement));
        }
        let folders = placed.iter().filter(|(_, result)| result.is_ok()).filter_map(|(job, _)| job.place.parent());
        let folders = BTreeSet::from_iter(folders.map(|folder| folder.as_os_str()));
        let added = folders.into_iter().try_for_each(|folder| syncer.add_path(folder.as_ref()));
        if let Err(error) = added.and_then(|()| syncer.sync()) {
            for (_, result) in placed.iter_mut().filter(|(_, result)| result.is_ok()) {
                *result = Err(copy_of(&error));
            }
        }
        placed
    }
}

/// Renames a new file over a local one, which may have been `preserved` under another name.
fn replace(replacing: &Replacing, place: &Path, name: TempName, preserved: Option<PathBuf>) -> io::Result<Placement> {
    let moved_to = match preserved {
        Some(link) if is_same_file(place, &link) => Some(link),
        // An editor may have saved a new file under this name meanwhile.
        preserved => replacing.make_way(place)?.or(preserved),
    };
    name.rename(place)?;
    Ok(Placement::Replaced { moved_to })
}

fn copy_of(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

/// The batch that is being filled.
#[derive(Default)]
struct OpenBatch {
    batch: Mutex<Batch>,
    changed: Condvar,
}

impl OpenBatch {
    fn change(&self, change: impl FnOnce(&mut Batch)) {
        change(&mut self.batch.lock());
        self.changed.notify_one();
    }

    /// Waits until the batch is due, and leaves an empty one in its place.
    fn take(&self) -> Batch {
        let is_idle = |batch: &mut Batch| batch.files.is_empty() && !batch.is_last;
        let batch = self.changed.wait_while(self.batch.lock(), is_idle).unwrap_or_else(PoisonError::into_inner);
        let may_wait = |batch: &mut Batch| !(batch.is_full() || batch.is_urgent || batch.is_last);
        let waited = self.changed.wait_timeout_while(batch, BATCH_TIME, may_wait);
        std::mem::take(&mut waited.unwrap_or_else(PoisonError::into_inner).0)
    }
}

struct Worker {
    thread: JoinHandle<()>,
    /// An empty message says that the open batch has room again.
    results: mpsc::Receiver<Vec<Placed>>,
}

impl Worker {
    fn start(open: Arc<OpenBatch>, replacing: Replacing) -> io::Result<Self> {
        // The restore reads these after each file, so at most two batches lie between two reads.
        let (sender, results) = mpsc::channel(8);
        let thread = std::thread::Builder::new().name("renamer".into()).spawn(move || {
            let mut is_last = false;
            while !is_last {
                let batch = open.take();
                is_last = batch.is_last;
                // An interrupted restore no longer listens.
                let _ = sender.blocking_send(Vec::new());
                let _ = sender.blocking_send(batch.place(&replacing));
            }
        })?;
        Ok(Self { thread, results })
    }
}

/// Dropping it waits until all its files are in place.
pub(super) struct Renamer {
    open: Arc<OpenBatch>,
    pub(super) replacing: Replacing,
    /// It starts with the first file. A simulated machine has none.
    worker: Option<Worker>,
    /// The number of files whose results were not collected yet.
    pending: usize,
}

impl Renamer {
    pub(super) fn new(replacing: Replacing) -> Self {
        Self { open: Arc::default(), replacing, worker: None, pending: 0 }
    }

    /// Takes a complete file. [`Self::collect`] must follow each call.
    pub(super) fn add(&mut self, job: Job, file: File, name: Option<TempName>) -> io::Result<()> {
        if self.worker.is_none() && !simulated::is_on() {
            self.worker = Some(Worker::start(self.open.clone(), self.replacing.clone())?);
        }
        let mut batch = self.open.batch.lock();
        batch.syncer.add(file)?;
        if let Some(name) = &name {
            batch.bytes = batch.bytes.saturating_add(job.entry.size);
            batch.open_folders += usize::from(name.keeps_folder_open());
        }
        batch.files.push((job, name));
        self.pending += 1;
        if batch.files.len() == 1 || batch.is_full() {
            self.open.changed.notify_one();
        }
        Ok(())
    }

    pub(super) fn is_idle(&self) -> bool {
        self.pending == 0
    }

    /// The files that were dealt with since the last call. Waits for `all`, or else only until one more file has room.
    /// `None` if the thread has panicked.
    pub(super) async fn collect(&mut self, all: bool) -> Option<Vec<Placed>> {
        let Some(worker) = &mut self.worker else {
            self.pending = 0;
            return Some(std::mem::take(&mut *self.open.batch.lock()).place(&self.replacing));
        };
        if all {
            self.open.change(|batch| batch.is_urgent = !batch.files.is_empty());
        }
        let mut placed = Vec::new();
        while !worker.results.is_empty() || (all && placed.len() < self.pending) || self.open.batch.lock().is_full() {
            placed.extend(worker.results.recv().await?);
        }
        self.pending -= placed.len();
        Some(placed)
    }
}

impl Drop for Renamer {
    fn drop(&mut self) {
        if let Some(Worker { thread, results }) = self.worker.take() {
            drop(results);
            self.open.change(|batch| batch.is_last = true);
            // A panic has been printed, and has removed its batch's temporary files.
            let _ = thread.join();
        }
    }
}
