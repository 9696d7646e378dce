//! Drives a restore: scans the selected part of the tree, and creates its entries in a safe order.
//!
//! The first *round* scans the selection, and restores everything that can be read. Files that need offline nodes
//! (`away` in the code) are *waiting*, and are retried as those nodes come back. Then follow the Git repositories that
//! replace local ones, the symbolic links, and the metadata of folders. A *key* is a path as the snapshot's tree stores
//! it.

mod databases;
mod repositories;

use std::collections::HashSet;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use potluck_proto::id::NodeId;
use potluck_proto::sync::Mutex;
use tokio::time::Instant;

use self::repositories::CurrentRepository;
use super::displaced::{DisplacedFiles, Displacer};
use super::files::{FileRestorer, PrepareOutcome};
use super::journal::RestoreJournal;
use super::queue::{FetchQueue, OrderedFiles, RestoreItem};
use super::replacing::ReplacePolicy;
use super::target_tree::{FileInTheWay, RenamedKey, TargetTree, is_last_marker};
use super::versions::StoredVersions;
use super::{ReplaceableFiles, Restore, RestoreOptions, RestoreStats, size_of};
use crate::archive::error::{FileError, RestoreError, is_full, needs_offline_nodes, write_error};
use crate::archive::local_repository::LocalRepository;
use crate::archive::report::{Event, Phase, Reporter, leave_out};
use crate::archive::syncer::Syncer;
use crate::archive::unlisted::UnreadableParts;
use crate::local::home::Home;
use crate::os::{NameBytes, simulated};
use crate::session::{Reader, Session, SessionError};
use crate::vault::entry::{Content, Entry, EntryKind};

/// The maximum number of files that are remembered while they wait for nodes. Beyond it, the tree is scanned again.
const MAX_WAITING_FILES: usize = 100_000;

/// Roughly how often to check for returning nodes, and how often to retry even if none has returned.
const POLL_INTERVAL: Duration = Duration::from_secs(4);
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Whether an entry is selected for the restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wanted {
    Yes,
    /// An ancestor of selected paths. It is created if it is missing, and otherwise left unchanged.
    Ancestor,
    /// Not selected. A folder is still created if something in it is selected.
    No,
}

type Selector<'a> = &'a (dyn Fn(&[u8], &Entry) -> Wanted + Sync);

/// Work left over from a round.
#[derive(Default)]
struct DeferredWork {
    /// The symbolic links. They are created last, so that nothing is written through them.
    links: Vec<RestoreItem>,
    /// The repositories that replace local ones.
    repositories: Vec<RestoreItem>,
    /// Files that offline nodes may have, each with its read error.
    waiting: Vec<(RestoreItem, SessionError)>,
    /// The number of such files beyond `MAX_WAITING_FILES`.
    overflow: u64,
    /// The parts of the tree that could not be read.
    unlisted: UnreadableParts,
}

impl DeferredWork {
    /// Returns the number of waiting files that only another full scan can find.
    fn unremembered(&self) -> u64 {
        self.overflow
            + if self.unlisted.last_error.as_ref().is_some_and(needs_offline_nodes) { self.unlisted.files } else { 0 }
    }

    fn all_waiting(&self) -> u64 {
        self.waiting.len() as u64 + self.unremembered()
    }
}

/// The state of a running restore.
pub(super) struct RestoreDriver<'a> {
    session: &'a Session,
    reader: &'a Reader,
    home: &'a Home,
    reporter: &'a dyn Reporter,
    options: RestoreOptions,
    /// Must be dropped before `target`, which makes folders read-only again.
    files: FileRestorer<'a>,
    target: TargetTree,
    /// Must be dropped after `files`, which may move more files aside.
    displaced_guard: DisplacedReportGuard<'a>,
    queue: FetchQueue,
    /// The hard-linked files whose first name may not have been created yet.
    link_groups: HashSet<(u64, u64)>,
    /// The further names of those files, which are linked after the queue is drained.
    other_names: Vec<RestoreItem>,
    deferred: DeferredWork,
    /// The keys that the caller named. The first of them to fail becomes the restore's error.
    named: HashSet<Bytes>,
    /// The first of the `named` keys that has failed, with its error.
    failure: Option<(Bytes, FileError)>,
    /// The keys of SQLite journals that were restored with their database, and that the scan must skip.
    companions: HashSet<Bytes>,
    /// The Git repository that the last key was in.
    repository: Option<CurrentRepository>,
    /// The `NAME.git` folders above the last key that are not repositories.
    ordinary_folders: Vec<Bytes>,
    /// While a repository is restored under a temporary name: the local one that it will replace, to copy files from.
    seeds: Option<&'a LocalRepository>,
    /// The restore is part of a lost computer's recovery, which decides about databases and repositories itself.
    is_recovery: bool,
    /// If set, this collects the keys whose local paths are occupied. They then do not count as failures.
    occupied: Option<&'a Mutex<HashSet<Bytes>>>,
}

impl<'a> RestoreDriver<'a> {
    /// Prepares a restore in which the key `top` maps to `target`. If it `is_long`, it keeps a journal for resuming.
    pub(super) fn new(restore: Restore<'a>, top: Bytes, target: &Path, is_long: bool, displacer: &Displacer) -> Self {
        let Restore { session, reader, home, options, reporter } = restore;
        let finished = (is_long && !options.dry_run).then(|| RestoreJournal::open(session, target, options));
        let displacer = displacer.clone().with_dry_run(options.dry_run);
        let replacing = ReplacePolicy::new(options, &displacer);
        Self {
            session,
            reader,
            home,
            reporter,
            options,
            target: TargetTree::new(top, target, home.path(), options),
            files: FileRestorer::new(reader, reporter, options, finished, replacing, StoredVersions::new(session)),
            displaced_guard: DisplacedReportGuard { displacer, reporter, is_due: !options.dry_run },
            queue: FetchQueue::default(),
            link_groups: HashSet::new(),
            other_names: Vec::new(),
            deferred: DeferredWork::default(),
            named: HashSet::new(),
            failure: None,
            companions: HashSet::new(),
            repository: None,
            ordinary_folders: Vec::new(),
            seeds: None,
            is_recovery: false,
            occupied: None,
        }
    }

    /// Collects the keys whose local paths are occupied in `taken`, instead of reporting them.
    pub(super) fn collecting_occupied(self, taken: &'a Mutex<HashSet<Bytes>>) -> Self {
        Self { occupied: Some(taken), ..self }
    }

    /// Makes this part of a recovery, which may replace only the given files.
    pub(super) fn replacing_only(mut self, outdated: &ReplaceableFiles) -> Self {
        self.files.replace_only(outdated.clone());
        self.is_recovery = true;
        self
    }

    /// Restores one file or link at exactly `local_path`.
    pub(super) async fn restore_one(
        mut self,
        key: Bytes,
        entry: Entry,
        local_path: &Path,
    ) -> Result<RestoreStats, RestoreError> {
        let job = RestoreItem { key, entry, local_path: local_path.into() };
        let made = Box::pin(self.make_only(&job)).await;
        let sync = |_| {
            if self.options.dry_run {
                Ok(())
            } else {
                Syncer::default().sync_with_ancestors(local_path).map_err(write_error(local_path))
            }
        };
        match made.and_then(sync) {
            Ok(()) => Ok(self.end()),
            Err(error) => Err(self.error(Some(job.key), error)),
        }
    }

    /// Creates the only entry of a restore.
    async fn make_only(&mut self, job: &RestoreItem) -> Result<PrepareOutcome, FileError> {
        if self.handle_repository_entry(&job.key, &job.entry, Wanted::Yes).await? {
            return Ok(PrepareOutcome::Done);
        }
        self.check_lone_journal(job).await?;
        self.make_whole(job).await
    }

    /// Restores the named files, and the `wanted` parts of the named folders. `named` must be sorted and not nested.
    pub(super) async fn restore_all(
        mut self,
        named: &[(Bytes, Entry)],
        wanted: Selector<'_>,
    ) -> Result<RestoreStats, RestoreError> {
        self.named = named.iter().map(|(key, _)| key.clone()).collect();
        match (self.boxed(named, wanted).await, self.failure.take()) {
            (Err(error), _) => {
                // The files that were written by then still count. A second error would add nothing.
                let _ = self.files.collect(true).await;
                Err(self.error(None, error))
            }
            (Ok(()), Some((key, error))) => Err(self.error(Some(key), error)),
            (Ok(()), None) => Ok(self.end()),
        }
    }

    /// Returns the statistics, and discards the journal if every file was restored.
    fn end(mut self) -> RestoreStats {
        self.displaced_guard.is_due = false;
        self.files.stats.displaced = self.displaced_guard.displacer.displaced();
        if self.files.stats.left_out == 0
            && let Some(journal) = &self.files.journal
        {
            journal.end();
        }
        self.files.stats
    }

    /// Builds the restore's error. If the disk is full while replaced files are being kept, the error says so.
    fn error(&self, key: Option<Bytes>, source: FileError) -> RestoreError {
        let source = match source {
            FileError::Write(path, error) if is_full(&error) && self.files.is_keeping_both => {
                FileError::NoSpaceForBoth(path, error)
            }
            source => source,
        };
        RestoreError { restored: self.files.stats.files + self.files.stats.same, key, source }
    }

    /// Boxes the future, so that the restore's loop is compiled in this crate. The caller's crate may be optimised
    /// less.
    fn boxed<'s>(
        &'s mut self,
        named: &'s [(Bytes, Entry)],
        wanted: Selector<'s>,
    ) -> BoxFuture<'s, Result<(), FileError>> {
        Box::pin(self.rounds(named, wanted))
    }

    /// Runs all phases, in the order that the header describes.
    async fn rounds(&mut self, named: &[(Bytes, Entry)], wanted: Selector<'_>) -> Result<(), FileError> {
        self.round(named, wanted).await?;
        let away = self.retry_waiting(named, wanted).await?;
        self.replace_repositories().await?;
        for link in std::mem::take(&mut self.deferred.links) {
            self.make_deferred(link).await?;
        }
        self.target.finish(&mut self.files.stats.metadata_errors)?;
        self.report_missing(&away)
    }

    /// Retries the files that need offline nodes, until all are restored or none has succeeded for `options.wait`.
    /// Returns the nodes that were offline at the last check.
    async fn retry_waiting(
        &mut self,
        named: &[(Bytes, Entry)],
        wanted: Selector<'_>,
    ) -> Result<Vec<NodeId>, FileError> {
        let mut away = Vec::new();
        let mut fewest = u64::MAX;
        let mut since = Instant::now();
        while let waiting @ 1.. = self.deferred.all_waiting() {
            away = self.session.connection().unreachable_nodes().await;
            let has_progressed = waiting < fewest;
            if has_progressed {
                fewest = waiting;
                since = Instant::now();
            }
            let left = self.options.wait.saturating_sub(since.elapsed());
            // Retry once even if no node is away: one may have come back during the round.
            if left.is_zero() || self.options.dry_run || (away.is_empty() && !has_progressed) {
                break;
            }

            if has_progressed && !away.is_empty() {
                let first = self.deferred.waiting.first().map(|(job, _)| &job.key[..]);
                let timeout = self.options.wait;
                self.reporter.report(Event::WaitingForNodes { files: waiting, first, away: &away, timeout });
            }
            self.await_any(&away, left.min(RETRY_INTERVAL)).await;
            // A retry takes many seconds while nodes are offline. So skip the last one if they all still are.
            let is_down = |node| self.session.cluster().members().is_down(node);
            if since.elapsed() >= self.options.wait && !away.is_empty() && away.iter().all(is_down) {
                break;
            }

            if self.deferred.unremembered() > 0 {
                self.round(named, wanted).await?;
            } else {
                for (job, _) in std::mem::take(&mut self.deferred.waiting) {
                    match self.target.check(&job.local_path) {
                        Ok(()) => self.create_or_queue(job).await?,
                        Err(error) => self.leave_out(&job.key, error)?,
                    }
                }
                self.drain().await?;
            }
        }
        Ok(away)
    }

    /// Replaces the local Git repositories that differ from the snapshot's.
    async fn replace_repositories(&mut self) -> Result<(), FileError> {
        for repository in std::mem::take(&mut self.deferred.repositories) {
            let mut replaced = self.replace_repository(&repository).await;
            if is_disk_full(&replaced) {
                let needed = size_of(self.reader, &repository.key, &repository.entry).await?;
                if self.files.delete_to_make_space(&repository.local_path, needed) {
                    replaced = self.replace_repository(&repository).await;
                }
            }
            replaced.or_else(|error| self.leave_out(&repository.key, error))?;
        }
        Ok(())
    }

    /// Scans the whole selection once, and restores all that can be read.
    async fn round(&mut self, named: &[(Bytes, Entry)], wanted: Selector<'_>) -> Result<(), FileError> {
        // Keep the counts of what earlier rounds have created. This round counts the rest again.
        let RestoreStats { files, bytes, replaced, .. } = self.files.stats;
        self.files.stats = RestoreStats { files, bytes, replaced, ..RestoreStats::default() };
        self.deferred = DeferredWork::default();
        self.failure = None;
        self.companions.clear();
        self.repository = None;
        self.reporter.report(Event::PassStarted);

        for (key, entry) in named.iter().filter(|(key, _)| !key.is_empty()) {
            self.expect_ancestors(key, entry).await?;
        }
        self.target.begin()?;
        for (key, entry) in named {
            if entry.kind != EntryKind::Dir {
                self.process_entry(key.clone(), entry.clone(), Wanted::Yes).await?;
                continue;
            }
            let mut scan = self.reader.scan_whole(key.clone());
            while let Some((key, entry)) = self.deferred.unlisted.next_entry(&mut scan).await? {
                let wanted = wanted(&key, &entry);
                self.process_entry(key, entry, wanted).await?;
            }
        }
        self.drain().await?;
        // Files created by an earlier round do not count as already in place.
        self.files.stats.same = self.files.stats.same.saturating_sub(files);
        Ok(())
    }

    /// Looks up the folders above a named key, so that any that must be created get their original permissions.
    async fn expect_ancestors(&mut self, key: &Bytes, entry: &Entry) -> Result<(), FileError> {
        let above =
            (0..key.len() - 1).filter(|at| self.options.preserve_all && key[*at] == b'/').map(|at| key.slice(..=at));
        for folder in above {
            match self.reader.get(&folder).await.map_err(FileError::from) {
                Ok(Some(entry)) => self.target.expect(&folder, entry, false),
                Err(error) if error.is_fatal() => return Err(error),
                // The folder gets default permissions.
                Ok(None) | Err(_) => {}
            }
        }
        if entry.kind == EntryKind::Dir {
            self.target.expect(key, entry.clone(), false);
        }
        Ok(())
    }

    /// Processes one entry of the scan.
    async fn process_entry(&mut self, key: Bytes, entry: Entry, wanted: Wanted) -> Result<(), FileError> {
        // Yield now and then, so that a long run of files without network requests does not delay a signal.
        tokio::task::consume_budget().await;
        if entry.kind == EntryKind::Dir {
            self.target.expect(&key, entry.clone(), wanted == Wanted::Yes);
        }
        self.files.stats.any_wanted |= wanted == Wanted::Yes;
        if self.companions.remove(&key) {
            return Ok(());
        }
        match self.handle_repository_entry(&key, &entry, wanted).await {
            // The entry is selected, and needs no special handling as part of a repository.
            Ok(false) if wanted != Wanted::No => {}
            Ok(_) => return Ok(()),
            Err(error) => return self.leave_out(&key, error),
        }

        let local_path = if (entry.kind == EntryKind::Dir) == key.ends_with(b"/") {
            self.local_path_of(&key).await
        } else {
            Err(FileError::Unsupported("its path does not match its kind".into()))
        };
        let job = match local_path {
            Ok(local_path) => RestoreItem { key, entry, local_path },
            Err(error) => return self.leave_out(&key, error),
        };
        if self.files.attributes(&job.entry).is_ok_and(|attributes| attributes.lacks_xattrs) {
            self.files.stats.incomplete += 1;
            self.reporter.report(Event::XattrsMissing { key: &job.key, nth: self.files.stats.incomplete });
        }

        // The comparison of its Git repository has shown that the file is already in place.
        if job.entry.kind == EntryKind::File && self.is_verified(&job) && self.files.link_group(&job.entry).is_none() {
            let accepted = self.files.accept(&job).await;
            self.record_outcome(job, accepted)?;
            return self.collect(false).await;
        }
        if self.repository.is_none()
            && let Err(error) = self.check_lone_journal(&job).await
        {
            return self.leave_out(&job.key, error);
        }
        self.seed(&job);
        self.create_or_queue(job).await
    }

    /// Creates an entry now, or queues it.
    async fn create_or_queue(&mut self, job: RestoreItem) -> Result<(), FileError> {
        // This file makes its folder look like a vault's or a node's, into which a resumed restore would refuse to
        // write. So finish the earlier files first.
        if is_last_marker(&job.local_path) {
            self.drain().await?;
        }
        // Look up the journals of a SQLite database. An error is ignored here, and recurs when the file is created.
        let companions = self.companions(&job).await;
        let is_plain = companions.as_ref().is_ok_and(Vec::is_empty);
        let stored = companions.into_iter().flatten().filter(|member| member.entry.is_some());
        self.companions.extend(stored.map(|member| member.key));
        match job.entry.kind {
            EntryKind::Dir => {}
            EntryKind::Symlink => self.deferred.links.push(job),
            // Another hard link to this file was seen before. Link to that one once it exists.
            _ if self.files.link_group(&job.entry).is_some_and(|group| !self.link_groups.insert(group)) => {
                self.queue.count(&job);
                self.other_names.push(job);
            }
            _ if !is_plain => self.make(job).await?,
            _ => match self.files.prepare(&job).await {
                Ok(PrepareOutcome::NeedsContent) => {
                    if matches!(job.entry.content, Content::Inline(_)) || self.files.has_local_chunks(&job) {
                        self.write(job, None).await?;
                    } else {
                        self.queue.push(job);
                    }
                }
                prepared => {
                    self.record_outcome(job, prepared)?;
                    self.collect(false).await?;
                }
            },
        }
        if self.queue.is_full() {
            self.drain().await?;
        }
        Ok(())
    }

    /// Creates everything that is queued, and waits until it is durable.
    async fn drain(&mut self) -> Result<(), FileError> {
        let mut ordered = std::mem::take(&mut self.queue).into_ordered(self.reader).await;
        while let Some(job) = ordered.next_file().await {
            tokio::task::consume_budget().await;
            match self.target.check(&job.local_path) {
                Ok(()) => self.write(job, Some(&mut ordered)).await?,
                Err(error) => self.leave_out(&job.key, error)?,
            }
        }
        self.collect(true).await?;
        self.link_groups.clear();
        for job in std::mem::take(&mut self.other_names) {
            self.make_deferred(job).await?;
        }
        Ok(())
    }

    /// Downloads a file. On a full disk, it tries to free space and then retries.
    async fn write(&mut self, job: RestoreItem, shared: Option<&mut OrderedFiles>) -> Result<(), FileError> {
        let mut written = self.files.write(&job, shared).await;
        // A replaced file frees its space only when the new one is renamed over it.
        if is_disk_full(&written) && !self.files.is_idle() {
            self.collect(true).await?;
            written = self.files.write(&job, None).await;
        }
        if is_disk_full(&written) && self.files.delete_to_make_space(&job.local_path, job.entry.size) {
            written = self.files.write(&job, None).await;
        }
        self.record_outcome(job, written.map(|()| PrepareOutcome::Done))?;
        self.collect(false).await
    }

    /// Records the outcomes of the files that the renamer has finished. If `all` is set, it waits for every file.
    async fn collect(&mut self, all: bool) -> Result<(), FileError> {
        self.files.collect(all).await?.into_iter().try_for_each(|(job, result)| self.record_outcome(job, result))
    }

    /// Creates an entry on its own, after all earlier files are finished.
    async fn make(&mut self, job: RestoreItem) -> Result<(), FileError> {
        self.collect(true).await?;
        let made = self.make_whole(&job).await;
        self.record_outcome(job, made)
    }

    /// Creates an entry together with its database journals. On a full disk, it tries to free space and then retries.
    async fn make_whole(&mut self, job: &RestoreItem) -> Result<PrepareOutcome, FileError> {
        let made = Box::pin(self.make_with_companions(job)).await;
        if is_disk_full(&made) {
            let companions = self.companions(job).await?;
            let beside: u64 = companions.iter().filter_map(|member| Some(member.entry.as_ref()?.size)).sum();
            if self.files.delete_to_make_space(&job.local_path, job.entry.size + beside) {
                return Box::pin(self.make_with_companions(job)).await;
            }
        }
        made
    }

    /// Creates a deferred entry, after checking again that no link has appeared above it.
    async fn make_deferred(&mut self, job: RestoreItem) -> Result<(), FileError> {
        match self.target.check(&job.local_path) {
            Ok(()) => self.make(job).await,
            Err(error) => self.leave_out(&job.key, error),
        }
    }

    /// Records the outcome for an entry. One that needs offline nodes is kept for a retry.
    fn record_outcome(&mut self, job: RestoreItem, made: Result<PrepareOutcome, FileError>) -> Result<(), FileError> {
        match made {
            Ok(PrepareOutcome::Kept) => {
                if let Some(taken) = self.occupied {
                    taken.lock().insert(Bytes::copy_from_slice(&job.key));
                }
            }
            Ok(PrepareOutcome::Done | PrepareOutcome::NeedsContent) => {}
            Err(FileError::Session(why)) if needs_offline_nodes(&why) => match self.deferred.waiting.len() {
                ..MAX_WAITING_FILES => self.deferred.waiting.push((job, why)),
                _ => self.deferred.overflow += 1,
            },
            Err(error) => self.leave_out(&job.key, error)?,
        }
        Ok(())
    }

    /// Returns when one of these nodes is back, or after about `longest`.
    async fn await_any(&mut self, away: &[NodeId], longest: Duration) {
        let begun = Instant::now();
        self.reporter.report(Event::Phase(Phase::Waiting));
        loop {
            let pause = POLL_INTERVAL.mul_f64(simulated::jitter(0.8..1.2));
            tokio::time::sleep(pause.min(longest.saturating_sub(begun.elapsed()))).await;
            let still = self.session.connection().unreachable_nodes().await;
            if still.is_empty() || away.iter().any(|node| !still.contains(node)) || begun.elapsed() >= longest {
                return self.reporter.report(Event::Phase(Phase::Transferring));
            }
        }
    }

    /// Reports the files that are still missing.
    fn report_missing(&mut self, away: &[NodeId]) -> Result<(), FileError> {
        let all = self.deferred.all_waiting();
        let deferred = std::mem::take(&mut self.deferred);
        for (job, why) in deferred.waiting {
            self.leave_out(&job.key, why.into())?;
        }
        if deferred.unlisted.last_error.is_some() {
            self.reporter.report(Event::Unlisted(&deferred.unlisted));
        }
        self.files.stats.left_out += deferred.overflow + deferred.unlisted.files;
        if all > 0 {
            self.files.stats.waiting += if away.is_empty() { 0 } else { all };
            self.reporter.report(Event::Unavailable { files: all, away });
        }
        Ok(())
    }

    /// Records that an entry was not restored. Returns the error if it must end the whole restore.
    fn leave_out(&mut self, key: &Bytes, error: FileError) -> Result<(), FileError> {
        if error.is_fatal() {
            return Err(error);
        }
        if let (FileError::InTheWay(..), Some(taken)) = (&error, self.occupied) {
            taken.lock().insert(key.clone());
        } else if self.named.contains(key) && self.failure.is_none() {
            self.failure = Some((key.clone(), error));
        } else if matches!(error, FileError::InUse(_)) {
            self.reporter.report(Event::Protected(error));
        } else {
            leave_out(self.reporter, &mut self.files.stats.left_out, Path::new(&OsStr::from_bytes(key)), error);
        }
        Ok(())
    }

    /// Returns the local path for a key, and creates the folders above it. A file that blocks a folder is replaced.
    async fn local_path_of(&mut self, key: &Bytes) -> Result<PathBuf, FileError> {
        let mut local_path = self.target.resolve(key);
        if let Some(FileInTheWay { key: folder, local_path: file }) = self.target.file_in_the_way.take() {
            let existing = file.symlink_metadata().map_err(write_error(&file))?;
            self.files.check_replaceable(&folder.slice(..folder.len() - 1), &file, &existing).await;
            let moved_to = self.files.replace_policy().displace_if_needed(&file).map_err(write_error(&file))?;
            if moved_to.is_none() || self.options.dry_run {
                self.target.allow_removing(file.clone());
            }
            local_path = self.target.resolve(key);
            self.target.file_in_the_way = None;
            if local_path.is_ok() || moved_to.is_some() {
                self.files.count_replaced(&file, moved_to.as_deref());
            }
        }
        for RenamedKey { key, local_path } in std::mem::take(&mut self.target.renamed) {
            self.files.stats.renamed += 1;
            self.reporter.report(Event::Renamed { key: &key, path: &local_path, nth: self.files.stats.renamed });
        }
        local_path
    }
}

fn is_disk_full<T>(result: &Result<T, FileError>) -> bool {
    matches!(result, Err(FileError::Write(_, error)) if is_full(error))
}

/// Reports the dated folder on drop. A restore that fails or is cancelled has no summary that would name it.
struct DisplacedReportGuard<'a> {
    displacer: Displacer,
    reporter: &'a dyn Reporter,
    is_due: bool,
}

impl Drop for DisplacedReportGuard<'_> {
    fn drop(&mut self) {
        let DisplacedFiles { files, folders, .. } = self.displacer.displaced();
        if self.is_due && files > 0 {
            self.reporter.report(Event::Displaced { files, folders: &folders });
        }
    }
}
