//! One pass of a backup over its source: the state of the pass, and its main loop. A backup needs a second pass only if
//! the first one finds that the cluster has lost a part of the previous snapshot.
//!
//! The new snapshot is a *draft* that starts as a copy of the *parent*, the last snapshot of the same paths. The walk
//! of the local folders and the parent are traversed together, in the order of their *keys* (paths as the tree stores
//! them). For each path, `decision` chooses what to do and queues the change. `uploads` applies the queue to the draft.
//! The other submodules handle special cases.
//!
//! A *gap* is a path that the snapshot should have but lacks. A *stand-in* is the earlier version that the snapshot
//! keeps for a file that cannot be read now. A *root* is an outermost backed-up path. A disk is *absent* if it was
//! backed up before, but is not mounted now.

mod decision;
mod disks;
mod dry_run;
mod entries;
mod gaps;
mod in_use;
mod omissions;
mod partial_uploads;
mod space;
mod stand_ins;
mod uploads;
mod versions;
mod withheld;

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

pub(super) use self::dry_run::count_changes;
use self::gaps::GapRecorder;
pub(super) use self::omissions::LastScheduledBackup;
use self::partial_uploads::PartialUploads;
use self::space::SpaceCheck;
use self::withheld::WithheldFile;
use super::Backup;
use super::links::OutwardLinkFinder;
use super::parent_scan::{ParentScan, PathSet, is_removed, local_path_of};
use super::recheck::Rechecker;
use super::related::RelatedSnapshots;
use super::stat::{attributes_if_unchanged, ctime_and_inode};
use crate::archive::error::StoreError;
use crate::archive::local::{BoundedReader, is_empty_folder, open};
use crate::archive::report::{Event, Reporter};
use crate::archive::secrets::{SEARCHED_FILE_SIZES, SecretFinder, SecretKind};
use crate::archive::upload::{OpenStream, checkpoint};
use crate::archive::vanished::DeletionCheck;
use crate::archive::walk::{UnreadablePath, Walk, WalkEntry, key_of};
use crate::local::catalog::journal::JobJournal;
use crate::os::metadata::Stat;
use crate::os::{FileMetadata, names};
use crate::session::{
    CHECKPOINT_INTERVAL, ListedSnapshot, PackedFile, PendingSource, Reader, SessionError, SnapshotDraft, SparseRead,
    Writer,
};
use crate::vault::entry::Entry;
use crate::vault::snapshot::Snapshot;

/// A reader that reports end of file once `stop` is set, so that the chunks read so far are kept.
struct StoppableReader<R> {
    file: R,
    stop: Arc<AtomicBool>,
}

impl<R: Read> Read for StoppableReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.stop.load(Ordering::Relaxed) { Ok(0) } else { self.file.read(buffer) }
    }
}

impl SparseRead for StoppableReader<BoundedReader> {
    fn skip_zeros(&mut self, block_len: usize, max_blocks: usize) -> io::Result<usize> {
        if self.stop.load(Ordering::Relaxed) { Ok(0) } else { self.file.skip_zeros(block_len, max_blocks) }
    }
}

/// A file that is being read and chunked in the background.
type FileSource = PendingSource<StoppableReader<BoundedReader>>;

/// Returns the id under which a job's local `progress_log` records this version of the file at `key`. Any change to the
/// file gives it another id.
fn file_version_id(progress_log: &JobJournal, key: &[u8], metadata: &Stat) -> i64 {
    let (ctime_ns, inode) = ctime_and_inode(metadata);
    let numbers = [metadata.len(), inode, metadata.mtime_ns().cast_unsigned(), ctime_ns.cast_unsigned()];
    progress_log.key_for(&[key, numbers.map(u64::to_le_bytes).as_flattened()])
}

/// A queued change to the draft.
enum QueuedChange {
    /// Sets the entry at this key, or removes it.
    Ready(Bytes, Option<Entry>),
    /// Waits for a file's contents.
    Reading(Box<PendingFile>),
}

/// A file that waits in the queue for its upload.
struct PendingFile {
    file: WalkEntry,
    /// The new entry, which is complete except for the content.
    entry: Entry,
    /// The file's entry in the parent.
    old_entry: Option<Entry>,
    source: FileSource,
}

/// A file that has been uploaded, and is not in the draft yet.
struct UploadedFile {
    /// The new entry, which is complete except for the content.
    entry: Entry,
    content: PackedFile,
}

/// What happens to the draft's entry of a SQLite journal that was handled together with its database.
#[derive(Clone, Copy, PartialEq, Eq)]
enum JournalEntry {
    /// The journal belongs to the stored state of its database. It stays, even if the file has vanished since.
    Keep,
    /// The journal is no part of its database's stored state. Its key is removed like any other deleted path.
    AllowRemoval,
}

/// The state of one pass.
pub(super) struct BackupPass<'a> {
    backup: &'a Backup<'a>,
    reporter: &'a dyn Reporter,

    // What earlier snapshots contribute.
    /// This computer's recent snapshots of other, overlapping paths. They may have a file that the parent lacks.
    pub(super) related: RelatedSnapshots,
    /// The parent's files have been searched for secrets, so unchanged files need no search.
    pub(super) was_parent_searched_for_secrets: bool,
    /// The last scheduled backup, if this backup is scheduled too and has a different parent. It shows which cache
    /// folders are usually excluded.
    pub(super) last_scheduled: Option<LastScheduledBackup>,

    // Paths that need special handling.
    /// Decides whether a file that cannot be opened was simply deleted after the walk found it.
    deletion_check: DeletionCheck,
    /// The backed-up paths that do not exist, and the mount points of absent disks.
    absent_paths: PathSet,
    /// Finds the symbolic links that lead out of the backed-up folders.
    links: OutwardLinkFinder<'a>,
    /// This computer's encoded settings, which a scheduled backup stores. They are here until they have been attached
    /// to the first folder's entry.
    pub(super) setup_record: Option<Bytes>,
    /// Files that are not stored because they contain one of the vault's secrets, and that still need a stand-in.
    withheld: Vec<WithheldFile>,
    /// The keys of the SQLite journals that were handled with their database, and that the walk must therefore skip.
    handled_journals: BTreeMap<Bytes, JournalEntry>,
    /// The time spent on making local copies of files that never stopped changing. `in_use` limits this time, so that
    /// such files cannot hold up the backup.
    failed_copy_time: Duration,

    // Free space.
    /// Whether the backup fits into the vault's quota and onto the nodes.
    space: SpaceCheck,
    /// The total size of the files that were opened without a check of the free space. That check needs a second walk,
    /// so it waits until this sum is large.
    unchecked_bytes: u64,

    // Changes on their way into the draft.
    /// The ids (`st_dev`) of the file systems with hard links. Entries store an id's position in this list, because the
    /// id itself may change at a reboot.
    seen_file_systems: Vec<u64>,
    /// The changes that have not been applied to the draft yet, in the order of their keys.
    queue: VecDeque<QueuedChange>,
    /// The number of queued changes that are files being read.
    reading_count: usize,
    /// The number of unchanged files whose data the cluster has lost.
    lost_file_count: u64,
    /// The source is a stream, and has been opened. It cannot be read twice, so the pass must not be repeated.
    pub(super) has_opened_stream: bool,

    // Records that outlast the pass.
    /// Collects the gaps and the statistics.
    pub(super) recorder: GapRecorder<'a>,
    /// Records how far large files were uploaded, so that an interrupted backup can resume within them.
    pub(super) resume_log: JobJournal,
    /// Protects the uploaded parts of those files from garbage collection.
    partial_uploads: PartialUploads,
    /// Compares seemingly unchanged files with their stored versions, to detect damage.
    pub(super) rechecker: Rechecker<'a>,
}

/// The snapshot under construction.
pub(super) struct SnapshotInProgress {
    pub(super) draft: SnapshotDraft,
    /// The snapshot's time, host, paths and tags.
    pub(super) metadata: Snapshot,
    pub(super) started_at: Instant,
    /// The key of the incomplete snapshot that this one replaces.
    pub(super) replaced_key: Option<Bytes>,
}

impl<'a> BackupPass<'a> {
    /// Starts a pass and reports the named paths that are missing.
    pub(super) fn new(backup: &'a Backup<'a>, reporter: &'a dyn Reporter) -> Self {
        let mut job_name = vec![&b"backup"[..]];
        job_name.extend(backup.source.recorded_paths.iter().map(|path| &path[..]));
        let mut pass = Self {
            resume_log: backup.session.journal(&job_name),
            partial_uploads: PartialUploads::default(),
            rechecker: Rechecker::load(backup),
            backup,
            reporter,
            related: RelatedSnapshots::default(),
            was_parent_searched_for_secrets: false,
            deletion_check: DeletionCheck::default(),
            absent_paths: PathSet::default(),
            links: backup.source.links(),
            last_scheduled: None,
            setup_record: None,
            withheld: Vec::new(),
            handled_journals: BTreeMap::new(),
            failed_copy_time: Duration::ZERO,
            space: SpaceCheck::Enough,
            seen_file_systems: Vec::new(),
            queue: VecDeque::new(),
            reading_count: 0,
            unchecked_bytes: 0,
            lost_file_count: 0,
            has_opened_stream: false,
            recorder: GapRecorder::new(backup, reporter),
        };
        for UnreadablePath { path, error } in &backup.source.unreadable {
            pass.absent_paths.add(path);
            let is_named = true; // The user has asked for exactly this path.
            pass.recorder.record_unlistable(path, io::Error::new(error.kind(), error.to_string()), is_named);
        }
        pass
    }

    /// Reads the source into the draft. `parent_reader` reads the parent snapshot.
    pub(super) async fn run(
        &mut self,
        writer: &mut Writer,
        snapshot: &mut SnapshotInProgress,
        parent_reader: &Reader,
    ) -> Result<(), StoreError> {
        if let Some(open_stream) = self.backup.source.stream {
            return self.store_stream(open_stream, writer, snapshot, parent_reader).await;
        }
        self.detect_absent_roots(parent_reader).await?;
        Ok(self.store_folders(writer, snapshot, parent_reader).await?)
    }

    /// Returns whether the parent's entry can be kept as it is, because the path's metadata is unchanged.
    fn is_entry_current(&self, old_entry: &Entry, local: &WalkEntry) -> bool {
        if self.backup.options.reread {
            return false;
        }
        let Some(attributes) = attributes_if_unchanged(old_entry, local) else { return false };
        // A folder that merely lies above the backed-up paths is marked as such in its entry.
        let has_same_role = attributes.is_ancestor_only == local.is_ancestor;
        // An entry whose extended attributes could not all be stored is rebuilt, so that every run warns about it.
        has_same_role && !attributes.lacks_xattrs
    }

    /// Returns an entry of the parent or of a related snapshot that already has the file's content, judging by its
    /// metadata. Unlike with `is_entry_current`, the entry's attributes may still need rebuilding.
    async fn find_stored_content(&mut self, old_entry: Option<&Entry>, local: &WalkEntry) -> Option<Entry> {
        if self.backup.options.reread {
            return None;
        }
        match old_entry {
            Some(old_entry) if attributes_if_unchanged(old_entry, local).is_some() => Some(old_entry.clone()),
            _ => self.related.find_unchanged(local).await,
        }
    }

    /// Reports the storage nodes' data directories that the walk has skipped, and the warnings about exclusion
    /// patterns.
    fn report_walk(&self, walk: &Walk<'_>) {
        for data_dir in &walk.skipped_stores {
            self.reporter.report(Event::NodeStore(data_dir));
        }
        self.reporter.report(Event::Patterns(self.backup.source.filter.patterns.warnings()));
    }

    /// Finds the roots whose disks are probably not mounted, and adds them to `absent_paths`, so that their stored
    /// files do not count as deleted.
    async fn detect_absent_roots(&mut self, parent_reader: &Reader) -> Result<(), SessionError> {
        for root in &self.backup.source.roots {
            let Ok(mut listing) = parent_reader.list(names::stored(root)) else { continue };
            let is_folder = true;
            let key = key_of(root, is_folder);
            let is_in_parent = parent_reader.get(&key).await?.is_some();
            if !is_in_parent {
                self.detect_removed_mount_points(&key).await;
            }

            // A root that had files and is now empty is probably a bare mount point, unless the user has declared its
            // disk gone for good.
            if !is_empty_folder(root) || !self.backup.source.disk_may_return(root) {
                continue;
            }
            let had_files_in_parent = listing.next().await?.is_some();
            if had_files_in_parent || self.related.had_files(&key, is_in_parent).await {
                self.absent_paths.add(root);
                self.recorder.record_absent_disk(root);
            }
        }
        Ok(())
    }

    /// Records an absent disk for each former mount point below `folder` that no longer exists. Desktops remove a mount
    /// point when its disk is unplugged. The parent lacks this folder, so the related snapshots are consulted.
    async fn detect_removed_mount_points(&mut self, folder: &[u8]) {
        for key in self.related.mount_points(folder).await {
            let mount_point = local_path_of(&key);
            let source = self.backup.source;
            let is_absent_disk = is_removed(&mount_point) && source.disk_may_return(&mount_point);
            if !is_absent_disk {
                continue;
            }
            let is_excluded = source.filter.patterns.matches_with_parents(&key);
            if !is_excluded && !self.absent_paths.covers(&key) {
                self.absent_paths.add(&mount_point);
                self.recorder.record_absent_disk(&mount_point);
            }
        }
    }

    /// Records a gap for each absent disk that the scan of the parent has found since the last call.
    fn record_new_absent_disks(&mut self, parent: &mut ParentScan<'_>) {
        for mount_point in parent.new_absent_disks.drain(..) {
            self.recorder.record_absent_disk(&mount_point);
        }
    }

    /// Returns the secrets to search this file for. A file that the user has named explicitly is not searched.
    fn secrets_to_search(&self, local: &WalkEntry) -> Option<SecretFinder> {
        let is_searched =
            local.metadata.is_file() && SEARCHED_FILE_SIZES.contains(&local.metadata.len()) && !local.is_named;
        is_searched.then(|| SecretFinder::of(self.backup.session))
    }

    /// Searches a file that will not be uploaded for secrets. `is_unchanged` means that the file is unchanged since the
    /// parent; the search is then skipped if the parent's files were already searched.
    fn find_secret(&self, local: &WalkEntry, is_unchanged: bool) -> Option<SecretKind> {
        if is_unchanged && self.was_parent_searched_for_secrets {
            return None;
        }
        let secrets = self.secrets_to_search(local)?;
        open(local.read_path()).ok()?.find_secret(secrets)
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.backup.stop.load(Ordering::Relaxed)
    }

    /// Walks the source's folders, and stores everything in them.
    async fn store_folders(
        &mut self,
        writer: &mut Writer,
        snapshot: &mut SnapshotInProgress,
        parent_reader: &Reader,
    ) -> Result<(), SessionError> {
        let mut parent_scan = ParentScan::new(parent_reader, self.backup.source, self.absent_paths.clone()).await?;
        let mut walk = self.backup.source.walk();
        self.partial_uploads = PartialUploads::load(parent_reader).await?;
        self.space = SpaceCheck::initial(self.backup.session).await;
        let roots: HashSet<&PathBuf> = self.backup.source.roots.iter().collect();

        for walked in &mut walk {
            if self.is_stopped() {
                break;
            }
            match walked {
                Ok(local) => decision::process_path(self, writer, snapshot, &mut parent_scan, local).await?,
                Err(UnreadablePath { path, error }) => {
                    parent_scan.unreadable.add(&path);
                    let is_named = roots.contains(&path);
                    self.recorder.record_unlistable(&path, error, is_named);
                }
            }
            self.record_new_absent_disks(&mut parent_scan);
            // Apply queued changes until no more files are being read than are allowed at once.
            self.apply_queue_down_to(writer, snapshot, self.backup.options.read_concurrency).await?;
            // Let the snapshot keep earlier versions of the paths that could not be stored, and record their gaps.
            self.resolve_stand_ins(writer, snapshot, parent_reader).await?;
            self.checkpoint_if_due(writer, snapshot).await?;
        }

        if !self.is_stopped() {
            // The walk is complete, so the rest of the parent was deleted.
            let end_of_parent = None;
            self.remove_deleted(parent_scan.advance_to(end_of_parent).await?.deleted_keys);
            self.record_new_absent_disks(&mut parent_scan);
            self.report_walk(&walk);
            // Save which folders the default exclusions have left out.
            self.save_omissions(&walk);
            // `--erase` excludes a path from future backups, but the user may want a new file there to be stored.
            self.record_recreated_erased_paths();
        }
        self.flush_queue(writer, snapshot).await?;
        self.recorder.record_walk_gaps(&walk);
        self.resolve_stand_ins(writer, snapshot, parent_reader).await
    }

    /// Counts deleted paths, and queues their removal from the draft.
    fn remove_deleted(&mut self, mut keys: Vec<Bytes>) {
        // Keep the database journals whose entries were written or kept together with their database.
        keys.retain(|key| self.handled_journals.get(key) != Some(&JournalEntry::Keep));
        self.recorder.stats.gone += keys.len() as u64;
        self.queue.extend(keys.into_iter().map(|key| QueuedChange::Ready(key, None)));
    }

    /// Stores a stream, such as standard input, as the snapshot's only file.
    async fn store_stream(
        &mut self,
        open_stream: OpenStream<'_>,
        writer: &mut Writer,
        snapshot: &mut SnapshotInProgress,
        parent_reader: &Reader,
    ) -> Result<(), StoreError> {
        let key = snapshot.metadata.paths.first().cloned().unwrap_or_default();
        let old_entry = parent_reader.get(&key).await?;
        self.has_opened_stream = true;
        let source = writer.prepare(StoppableReader {
            file: open_stream().map_err(StoreError::Stream)?,
            stop: self.backup.stop.clone(),
        });
        let (mut entry, _) = writer.upload_prepared(source, old_entry.as_ref(), &self.backup.progress).await?;
        if self.is_stopped() {
            return Ok(());
        }
        entry.mode = 0o600;
        entry.mtime_ns = snapshot.metadata.time_ms as i64 * 1_000_000;
        self.recorder.count_changed(old_entry.as_ref(), entry.size);
        Ok(writer.set_in_draft(&mut snapshot.draft, key, Some(entry)).await?)
    }

    /// Writes the draft as a snapshot, which replaces that of the previous checkpoint. The caller commits it. The
    /// snapshot is `complete` if the whole source has been read.
    pub(super) async fn write_snapshot(
        &mut self,
        writer: &mut Writer,
        snapshot: &mut SnapshotInProgress,
        complete: bool,
    ) -> Result<ListedSnapshot, SessionError> {
        if complete {
            // Files that a recovery from another computer has not brought back yet count as gaps.
            self.recorder.record_unrecovered();
            self.partial_uploads.clear(writer, &mut snapshot.draft).await?;
        }
        // Only the gaps that the user has not accepted count as left out.
        let metadata = Snapshot {
            complete,
            left_out: self.recorder.stats.gaps.open().map(|gap| gap.count).sum(),
            new_bytes: self.backup.progress.bytes_new.load(Ordering::Relaxed),
            took_ms: snapshot.started_at.elapsed().as_millis() as u64,
            ..snapshot.metadata.clone()
        };
        if complete {
            writer.add_gaps_to_draft(&mut snapshot.draft, &self.recorder.stats.gaps, metadata.time_ms).await?;
        }
        let listed = writer.save_snapshot(&mut snapshot.draft, metadata, snapshot.replaced_key.take()).await?;
        snapshot.replaced_key = Some(listed.key.clone());
        Ok(listed)
    }

    /// Commits an incomplete snapshot if a checkpoint is due.
    async fn checkpoint_if_due(
        &mut self,
        writer: &mut Writer,
        snapshot: &mut SnapshotInProgress,
    ) -> Result<(), SessionError> {
        if !writer.is_checkpoint_due(CHECKPOINT_INTERVAL) {
            return Ok(());
        }
        let complete = false;
        self.write_snapshot(writer, snapshot, complete).await?;
        checkpoint(writer, &self.backup.progress, self.reporter).await
    }
}
