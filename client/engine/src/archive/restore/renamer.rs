//! Renames downloaded temporary files to their final names, in batches and on a background thread.
//!
//! A batch is synced, then renamed, and then its folders are synced. So after a power cut each name has either the old
//! file or the complete new one, and every file that was reported as restored is still there.
//!
//! A local file whose contents the vault lacks is not simply overwritten. A `Displacer` first *preserves* it, by
//! linking or moving it into a dated folder.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use potluck_proto::sync::Mutex;
use tokio::sync::mpsc;

use super::displaced::{Displacer, is_same_file};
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
    LocalFileKept,
}

/// How long `collect` waits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitFor {
    /// Until every queued file has been renamed.
    AllFiles,
    /// Only until the open batch can take another file.
    SpaceInBatch,
}

/// A downloaded file that waits until the local file at its path has been preserved durably.
struct PendingReplacement<'p> {
    item: RestoreItem,
    temp_name: TempName,
    displacer: &'p Displacer,
    /// The local file's path in the dated folder.
    moved_to: io::Result<PathBuf>,
}

/// A file with its outcome.
pub(super) type RenameResult = (RestoreItem, io::Result<RenameOutcome>);

#[derive(Default)]
struct Batch {
    /// A file without a temporary name was already at its path, but may not have been synced.
    files: Vec<(RestoreItem, Option<TempName>)>,
    bytes: u64,
    /// The number of folder descriptors that the temporary names hold. A name holds one if its full path is too long.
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
    fn commit(self, policy: &ReplacePolicy) -> Vec<RenameResult> {
        let Self { files, mut syncer, .. } = self;
        if let Err(error) = syncer.sync() {
            return files.into_iter().map(|(item, _)| (item, Err(clone_error(&error)))).collect();
        }
        let mut outcomes = rename_all(files, policy);
        if let Err(error) = sync_folders(&mut syncer, &outcomes) {
            for (_, outcome) in outcomes.iter_mut().filter(|(_, outcome)| outcome.is_ok()) {
                *outcome = Err(clone_error(&error));
            }
        }
        outcomes
    }
}

/// Gives each synced file its final name, as far as the policy allows.
fn rename_all(files: Vec<(RestoreItem, Option<TempName>)>, policy: &ReplacePolicy) -> Vec<RenameResult> {
    let mut outcomes = Vec::new();
    let mut replacements = Vec::new();
    for (item, name) in files {
        let Some(mut name) = name else {
            outcomes.push((item, Ok(RenameOutcome::Same)));
            continue;
        };
        let local_path = &item.local_path;
        let outcome = if local_path.symlink_metadata().is_err() {
            name.rename(local_path).map(|()| RenameOutcome::Created)
        } else if !policy.allows(local_path) {
            // The local file appeared during the download.
            name.delete_on_drop();
            Ok(RenameOutcome::LocalFileKept)
        } else if let Some(displacer) = policy.displacer_for([&**local_path])
            && !databases::has_journal(local_path)
        {
            // Preserve all such files first, so that one sync covers them. A database with a SQLite journal is left to
            // `replace`, which moves the journal too.
            let moved_to = displacer.preserve(local_path, &[]);
            replacements.push(PendingReplacement { item, temp_name: name, displacer, moved_to });
            continue;
        } else {
            replace(policy, local_path, name, None)
        };
        outcomes.push((item, outcome));
    }
    // Overwrite the preserved files, once their new names are durable.
    for PendingReplacement { item, temp_name, displacer, moved_to } in replacements {
        let outcome = moved_to.and_then(|moved_to| {
            displacer.sync()?;
            replace(policy, &item.local_path, temp_name, Some(moved_to))
        });
        outcomes.push((item, outcome));
    }
    outcomes
}

/// Makes the successful renames durable, by syncing their folders.
fn sync_folders(syncer: &mut Syncer, outcomes: &[RenameResult]) -> io::Result<()> {
    let renamed = outcomes.iter().filter(|(_, outcome)| outcome.is_ok());
    let folders = BTreeSet::from_iter(renamed.filter_map(|(item, _)| item.local_path.parent()).map(Path::as_os_str));
    for folder in folders {
        syncer.add_path(folder.as_ref())?;
    }
    syncer.sync()
}

/// Renames a new file over a local one, after moving that aside if the policy requires it. `preserved` is the path to
/// which the local file has already been linked or moved.
fn replace(
    policy: &ReplacePolicy,
    local_path: &Path,
    temp_name: TempName,
    preserved: Option<PathBuf>,
) -> io::Result<RenameOutcome> {
    let moved_to = match preserved {
        Some(link) if is_same_file(local_path, &link) => Some(link),
        // Any file at this path is not preserved yet. An editor may have saved a new one meanwhile.
        preserved => policy.displace_if_needed(local_path)?.or(preserved),
    };
    temp_name.rename(local_path)?;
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
    fn take_when_due(&self) -> Batch {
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
    fn start(open_batch: Arc<OpenBatch>, policy: ReplacePolicy) -> io::Result<Self> {
        // The restore reads these after each file, so at most two batches lie between two reads.
        let (sender, results) = mpsc::channel(8);
        let thread = std::thread::Builder::new().name("renamer".into()).spawn(move || {
            let mut is_last = false;
            while !is_last {
                let batch = open_batch.take_when_due();
                is_last = batch.is_last;
                // The empty list wakes a restore that waits for space. An interrupted restore no longer listens, so
                // errors are ignored.
                let _ = sender.blocking_send(Vec::new());
                let _ = sender.blocking_send(batch.commit(&policy));
            }
        })?;
        Ok(Self { thread, results })
    }
}

/// The handle of the renaming thread. Dropping it waits until all files have been renamed.
pub(super) struct Renamer {
    open_batch: Arc<OpenBatch>,
    pub(super) policy: ReplacePolicy,
    /// The thread, which starts with the first file. A simulation has none.
    worker: Option<Worker>,
    /// The number of files whose results were not collected yet.
    pending_count: usize,
}

impl Renamer {
    pub(super) fn new(policy: ReplacePolicy) -> Self {
        Self { open_batch: Arc::default(), policy, worker: None, pending_count: 0 }
    }

    /// Queues a complete file. Without a `temp_name`, it is already in place and is only synced. Call
    /// `collect` after each call.
    pub(super) fn add(&mut self, item: RestoreItem, file: File, temp_name: Option<TempName>) -> io::Result<()> {
        if self.worker.is_none() && !simulated::is_on() {
            self.worker = Some(Worker::start(self.open_batch.clone(), self.policy.clone())?);
        }
        let mut batch = self.open_batch.batch.lock();
        batch.syncer.add(file)?;
        if let Some(temp_name) = &temp_name {
            batch.bytes = batch.bytes.saturating_add(item.entry.size);
            batch.open_folders += usize::from(temp_name.keeps_folder_open());
        }
        batch.files.push((item, temp_name));
        self.pending_count += 1;
        if batch.files.len() == 1 || batch.is_full() {
            self.open_batch.changed.notify_one();
        }
        Ok(())
    }

    pub(super) fn is_idle(&self) -> bool {
        self.pending_count == 0
    }

    /// Returns the outcomes since the last call, or `None` if the thread has panicked.
    pub(super) async fn collect(&mut self, wait_for: WaitFor) -> Option<Vec<RenameResult>> {
        let Some(worker) = &mut self.worker else {
            // There is no thread, so commit the batch here.
            self.pending_count = 0;
            return Some(std::mem::take(&mut *self.open_batch.batch.lock()).commit(&self.policy));
        };
        let waits_for_all = wait_for == WaitFor::AllFiles;
        if waits_for_all {
            self.open_batch.change(|batch| batch.is_urgent = !batch.files.is_empty());
        }
        let mut outcomes = Vec::new();
        // Take all results that are ready. Wait for more while files are outstanding, or the open batch is full.
        while !worker.results.is_empty()
            || (waits_for_all && outcomes.len() < self.pending_count)
            || self.open_batch.batch.lock().is_full()
        {
            outcomes.extend(worker.results.recv().await?);
        }
        self.pending_count -= outcomes.len();
        Some(outcomes)
    }
}

impl Drop for Renamer {
    fn drop(&mut self) {
        if let Some(Worker { thread, results }) = self.worker.take() {
            drop(results);
            self.open_batch.change(|batch| batch.is_last = true);
            // A panic has been printed, and has removed its batch's temporary files.
            let _ = thread.join();
        }
    }
}
