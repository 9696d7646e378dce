//! Renames downloaded temporary files to their final names, in batches and on a background thread.
//!
//! A batch is synced, then renamed, and then its folders are synced. So after a power cut each name has either the old
//! file or the complete new one, and every file that was reported as restored is still there.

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
use super::queue::RestoreItem;
use super::replacing::ReplacePolicy;
use crate::archive::databases;
use crate::archive::syncer::{MAX_OPEN_HANDLES, Syncer};
use crate::archive::temporary::TempName;
use crate::os::simulated;

/// A batch waits this long for more files, unless it is full.
const BATCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum numbers of files and bytes in a batch. A power cut loses the work of at most two batches.
const MAX_BATCH_FILES: usize = 8192;
const MAX_BATCH_BYTES: u64 = 256 << 20;

/// The outcome for one file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RenameOutcome {
    Created,
    /// It replaced a local file, which was deleted or moved aside.
    Replaced {
        moved_to: Option<PathBuf>,
    },
    /// Its content was in place already.
    Same,
    /// A different local file is at its path, and was kept.
    Kept,
}

/// A file with its outcome.
pub(super) type RenameResult = (RestoreItem, io::Result<RenameOutcome>);

#[derive(Default)]
struct Batch {
    /// A file without a temporary name was already at its path, but may not have been synced.
    files: Vec<(RestoreItem, Option<TempName>)>,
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
        let lacks_handles = self.syncer.is_full() || self.open_folders >= MAX_OPEN_HANDLES / 2;
        self.files.len() >= MAX_BATCH_FILES || self.bytes >= MAX_BATCH_BYTES || lacks_handles
    }

    /// Syncs and renames all files, and returns their outcomes.
    fn commit(self, replacing: &ReplacePolicy) -> Vec<RenameResult> {
        let Self { files, mut syncer, .. } = self;
        if let Err(error) = syncer.sync() {
            return files.into_iter().map(|(job, _)| (job, Err(clone_error(&error)))).collect();
        }

        // Rename each file. A local file that must not be overwritten is first linked into the folder for displaced
        // files.
        let mut placed = Vec::new();
        let mut preserved = Vec::new();
        for (job, name) in files {
            let Some(mut name) = name else {
                placed.push((job, Ok(RenameOutcome::Same)));
                continue;
            };
            let placement = if job.local_path.symlink_metadata().is_err() {
                name.rename(&job.local_path).map(|()| RenameOutcome::Created)
            } else if !replacing.allows(&job.local_path) {
                // The local file appeared during the download.
                name.is_kept = false;
                Ok(RenameOutcome::Kept)
            } else if let Some(displacer) = replacing.displacer_for([&*job.local_path])
                && !databases::has_log(&job.local_path)
            {
                // One sync will cover all that this batch moves aside.
                preserved.push((displacer, displacer.preserve(&job.local_path, &[]), job, name));
                continue;
            } else {
                replace(replacing, &job.local_path, name, None)
            };
            placed.push((job, placement));
        }
        for (displacer, moved_to, job, name) in preserved {
            let synced = moved_to.and_then(|moved_to| displacer.sync().map(|()| moved_to));
            let placement = synced.and_then(|moved_to| replace(replacing, &job.local_path, name, Some(moved_to)));
            placed.push((job, placement));
        }

        // Make the renames durable.
        let folders = placed.iter().filter(|(_, result)| result.is_ok()).filter_map(|(job, _)| job.local_path.parent());
        let folders = BTreeSet::from_iter(folders.map(|folder| folder.as_os_str()));
        let added = folders.into_iter().try_for_each(|folder| syncer.add_path(folder.as_ref()));
        if let Err(error) = added.and_then(|()| syncer.sync()) {
            for (_, result) in placed.iter_mut().filter(|(_, result)| result.is_ok()) {
                *result = Err(clone_error(&error));
            }
        }
        placed
    }
}

/// Renames a new file over a local one, after moving that aside if the policy requires it. `preserved` is the path to
/// which the local file has already been linked or moved.
fn replace(
    replacing: &ReplacePolicy,
    local_path: &Path,
    name: TempName,
    preserved: Option<PathBuf>,
) -> io::Result<RenameOutcome> {
    let moved_to = match preserved {
        Some(link) if is_same_file(local_path, &link) => Some(link),
        // An editor may have saved a new file under this name meanwhile.
        preserved => replacing.displace_if_needed(local_path)?.or(preserved),
    };
    name.rename(local_path)?;
    Ok(RenameOutcome::Replaced { moved_to })
}

fn clone_error(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

/// The batch that the restore is filling, shared with the thread.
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

    /// Waits until the batch is due, and replaces it with an empty one.
    fn take(&self) -> Batch {
        let is_idle = |batch: &mut Batch| batch.files.is_empty() && !batch.is_last;
        let batch = self.changed.wait_while(self.batch.lock(), is_idle).unwrap_or_else(PoisonError::into_inner);
        let may_wait = |batch: &mut Batch| !(batch.is_full() || batch.is_urgent || batch.is_last);
        let waited = self.changed.wait_timeout_while(batch, BATCH_TIMEOUT, may_wait);
        std::mem::take(&mut waited.unwrap_or_else(PoisonError::into_inner).0)
    }
}

struct Worker {
    thread: JoinHandle<()>,
    /// An empty message signals that the open batch has space again.
    results: mpsc::Receiver<Vec<RenameResult>>,
}

impl Worker {
    fn start(open: Arc<OpenBatch>, replacing: ReplacePolicy) -> io::Result<Self> {
        // The restore reads these after each file, so at most two batches lie between two reads.
        let (sender, results) = mpsc::channel(8);
        let thread = std::thread::Builder::new().name("renamer".into()).spawn(move || {
            let mut is_last = false;
            while !is_last {
                let batch = open.take();
                is_last = batch.is_last;
                // An interrupted restore no longer listens.
                let _ = sender.blocking_send(Vec::new());
                let _ = sender.blocking_send(batch.commit(&replacing));
            }
        })?;
        Ok(Self { thread, results })
    }
}

/// The handle of the renaming thread. Dropping it waits until all files have been renamed.
pub(super) struct Renamer {
    open: Arc<OpenBatch>,
    pub(super) replacing: ReplacePolicy,
    /// The thread, which starts with the first file. A simulation has none.
    worker: Option<Worker>,
    /// The number of files whose results were not collected yet.
    pending: usize,
}

impl Renamer {
    pub(super) fn new(replacing: ReplacePolicy) -> Self {
        Self { open: Arc::default(), replacing, worker: None, pending: 0 }
    }

    /// Queues a complete file. Without a temporary `name`, it is already in place and is only synced. Call `collect`
    /// after each call.
    pub(super) fn add(&mut self, job: RestoreItem, file: File, name: Option<TempName>) -> io::Result<()> {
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

    /// Returns the outcomes since the last call, or `None` if the thread has panicked. If `all` is set, it waits for
    /// every queued file. Otherwise it waits only until the open batch has space for another.
    pub(super) async fn collect(&mut self, all: bool) -> Option<Vec<RenameResult>> {
        let Some(worker) = &mut self.worker else {
            // There is no thread, so commit the batch here.
            self.pending = 0;
            return Some(std::mem::take(&mut *self.open.batch.lock()).commit(&self.replacing));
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
