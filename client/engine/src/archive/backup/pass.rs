//! One pass of a backup over its source: decides which files to read, uploads them, and builds their entries.
//!
//! The new snapshot is a *draft* that starts as a copy of the *parent*, the last snapshot of the same paths. The walk
//! of the local folders and the parent are traversed together, in the order of their *keys* (paths as the tree stores
//! them). Several files are read concurrently, and a queue applies the results to the draft in order.
//!
//! The submodules handle the special cases. A *stand-in* is the earlier version that the snapshot keeps for a file that
//! cannot be read now. A *journal* is either a SQLite database's `-wal` or `-journal` file, or the `JobJournal`, a
//! local record from which an interrupted backup resumes.

mod disks;
mod gaps;
mod in_use;
mod omissions;
mod partial_uploads;
mod space;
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

use self::gaps::{GapRecorder, is_scratch};
pub(super) use self::omissions::LastNightly;
use self::partial_uploads::PartialUploads;
use self::space::SpaceCheck;
use self::versions::ContentSource;
use self::withheld::WithheldFile;
use super::Backup;
use super::links::OutwardLinkFinder;
use super::parent::{ParentScan, PathSet, is_removed, local_path_of};
use super::recheck::Rechecker;
use super::related::RelatedSnapshots;
use super::stat::{attributes_if_unchanged, ctime_and_inode, is_unmodified};
use crate::archive::databases;
use crate::archive::error::{FileError, StoreError};
use crate::archive::local::{BoundedReader, allocated_len, is_empty_folder, is_mount_point, open};
use crate::archive::report::{Event, Reporter};
use crate::archive::secrets::{SEARCHED_FILE_SIZES, SecretFinder, SecretKind};
use crate::archive::upload::{OpenStream, checkpoint};
use crate::archive::vanished::DeletionCheck;
use crate::archive::walk::{UnreadablePath, Walk, WalkEntry, key_of};
use crate::local::catalog::journal::JobJournal;
use crate::os::metadata::{Stat, kind};
use crate::os::xattrs::xattrs;
use crate::os::{FileIdentity, FileMetadata, Xattrs, names, simulated};
use crate::session::write::{dedup, resumable};
use crate::session::{
    CHECKPOINT_INTERVAL, ListedSnapshot, PackedFile, PendingSource, Progress, Reader, SessionError, SnapshotDraft,
    SparseRead, Writer,
};
use crate::vault::attributes::{Attributes, Provenance};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::gaps::{GapKind, Gaps};
use crate::vault::path::check_key;
use crate::vault::setup::ComputerSetup;
use crate::vault::snapshot::Snapshot;

/// The maximum number of changes that are queued behind a file that is still being read.
const QUEUE_LIMIT: usize = 4096;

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
    fn skip_zeros(&mut self, block: usize, most: usize) -> io::Result<usize> {
        if self.stop.load(Ordering::Relaxed) { Ok(0) } else { self.file.skip_zeros(block, most) }
    }
}

/// Returns the journal key for this version of a file. Any change to the file gives it another key.
fn journal_key(journal: &JobJournal, key: &[u8], metadata: &Stat) -> i64 {
    let (ctime_ns, inode) = ctime_and_inode(metadata);
    let numbers = [metadata.len(), inode, metadata.mtime_ns().cast_unsigned(), ctime_ns.cast_unsigned()];
    journal.name(&[key, numbers.map(u64::to_le_bytes).as_flattened()])
}

/// A queued change to the draft.
enum QueuedChange {
    /// Sets the entry at this key, or removes it.
    Done(Bytes, Option<Entry>),
    /// Waits for a file's contents.
    Reading(Box<PendingFile>),
}

/// A file that is being read and chunked in the background.
struct PendingFile {
    found: WalkEntry,
    /// Complete except for the content.
    entry: Entry,
    /// The file's entry in the parent.
    old: Option<Entry>,
    source: PendingSource<StoppableReader<BoundedReader>>,
}

/// The state of one pass.
pub(super) struct BackupPass<'a> {
    backup: &'a Backup<'a>,
    reporter: &'a dyn Reporter,
    /// This computer's recent snapshots of other, overlapping paths. They may have a file that the parent lacks.
    pub(super) related: RelatedSnapshots,
    /// The parent's files have been searched for secrets, so unchanged files need no search.
    pub(super) is_parent_screened: bool,
    /// Decides whether a file that cannot be opened was simply deleted after the walk found it.
    vanished: DeletionCheck,
    /// The backed-up paths that do not exist, and the mount points of absent disks.
    missing: PathSet,
    /// Finds the symbolic links that lead out of the backed-up folders.
    links: OutwardLinkFinder<'a>,
    /// The last scheduled backup, if this backup is scheduled too and has a different parent.
    pub(super) last_nightly: Option<LastNightly>,
    /// The encoded `ComputerSetup` of a scheduled backup, until it has been attached to the first folder's entry.
    pub(super) setup: Option<Bytes>,
    /// Files that are not stored because they contain one of the vault's secrets, and that still need a stand-in.
    withheld: Vec<WithheldFile>,
    /// The keys of journals that were handled with their database, each with whether the draft's entry must be kept.
    handled_journals: BTreeMap<Bytes, bool>,
    /// The time spent on copying files that never stopped changing.
    unstable_copy_time: Duration,
    space: SpaceCheck,
    /// Device numbers in order of first appearance.
    file_systems: Vec<u64>,
    queue: VecDeque<QueuedChange>,
    /// The number of queued changes that are files being read.
    reading: usize,
    /// The total size of the files that were opened before the free space was checked.
    unchecked_bytes: u64,
    /// The number of unchanged files whose data the cluster has lost.
    lost: u64,
    /// The source is a stream, and has been opened. It cannot be read twice, so the pass must not be repeated.
    pub(super) has_opened_stream: bool,
    /// Collects the gaps and the statistics.
    pub(super) recorder: GapRecorder<'a>,
    /// Records how far large files were uploaded, so that an interrupted backup can resume within them.
    pub(super) journal: JobJournal,
    partial_uploads: PartialUploads,
    /// Compares seemingly unchanged files with their stored versions, to detect damage.
    pub(super) rechecks: Rechecker<'a>,
}

/// The snapshot under construction.
pub(super) struct SnapshotInProgress {
    pub(super) draft: SnapshotDraft,
    pub(super) header: Snapshot,
    pub(super) started_at: Instant,
    /// The key of the incomplete snapshot that this one replaces.
    pub(super) replaces: Option<Bytes>,
}

impl<'a> BackupPass<'a> {
    /// Starts a pass and reports the named paths that are missing.
    pub(super) fn new(backup: &'a Backup<'a>, reporter: &'a dyn Reporter) -> Self {
        let job = Vec::from_iter([&b"backup"[..]].into_iter().chain(backup.source.paths.iter().map(|path| &path[..])));
        let mut pass = Self {
            journal: backup.session.journal(&job),
            partial_uploads: PartialUploads::default(),
            rechecks: Rechecker::load(backup),
            backup,
            reporter,
            related: RelatedSnapshots::default(),
            is_parent_screened: false,
            vanished: DeletionCheck::default(),
            missing: PathSet::default(),
            links: backup.source.links(),
            last_nightly: None,
            setup: None,
            withheld: Vec::new(),
            handled_journals: BTreeMap::new(),
            unstable_copy_time: Duration::ZERO,
            space: SpaceCheck::Enough,
            file_systems: Vec::new(),
            queue: VecDeque::new(),
            reading: 0,
            unchecked_bytes: 0,
            lost: 0,
            has_opened_stream: false,
            recorder: GapRecorder::new(backup, reporter),
        };
        for UnreadablePath { path, error } in &backup.source.missing {
            pass.missing.add(path);
            pass.recorder.record_unlistable(path, io::Error::new(error.kind(), error.to_string()), true);
        }
        pass
    }

    /// Reads the source into the draft. `reader` reads the parent snapshot.
    pub(super) async fn run(
        &mut self,
        writer: &mut Writer,
        work: &mut SnapshotInProgress,
        reader: &Reader,
    ) -> Result<(), StoreError> {
        if let Some(open) = self.backup.source.stream {
            return self.store_stream(open, writer, work, reader).await;
        }
        self.keep_unmounted_roots(reader).await?;
        Ok(self.store(writer, work, reader).await?)
    }

    /// Returns whether the parent's entry can be kept as it is. An entry that lacks extended attributes is always
    /// rebuilt, so that every run warns about it.
    fn is_entry_current(&self, old: &Entry, found: &WalkEntry) -> bool {
        !self.backup.options.reread
            && attributes_if_unchanged(old, found)
                .is_some_and(|attributes| !attributes.lacks_xattrs && attributes.is_ancestor_only == found.is_ancestor)
    }

    /// Returns an entry of the parent or of a related snapshot that already has the file's content.
    async fn find_stored_content(&mut self, old: Option<&Entry>, found: &WalkEntry) -> Option<Entry> {
        match old {
            _ if self.backup.options.reread => None,
            Some(old) if attributes_if_unchanged(old, found).is_some() => Some(old.clone()),
            _ => self.related.find_unchanged(found).await,
        }
    }

    /// Reports the node stores that the walk has skipped, and the warnings about exclusion patterns.
    fn report_walk(&self, walk: &Walk<'_>) {
        for store in &walk.skipped_stores {
            self.reporter.report(Event::NodeStore(store));
        }
        self.reporter.report(Event::Patterns(self.backup.source.filter.patterns.warnings()));
    }

    /// Keeps the parent's files in each backed-up folder that has become empty, because its disk is probably unmounted.
    async fn keep_unmounted_roots(&mut self, reader: &Reader) -> Result<(), SessionError> {
        for root in &self.backup.source.roots {
            let Ok(mut listing) = reader.list(names::stored(root)) else { continue };
            let key = key_of(root, true);
            let is_in_parent = reader.get(&key).await?.is_some();
            if !is_in_parent {
                self.keep_removed_mount_points(&key).await;
            }
            if !is_empty_folder(root) || !self.backup.source.expects_disk(root) {
                continue;
            }
            if listing.next().await?.is_some() || self.related.had_files(&key, is_in_parent, false).await {
                self.missing.add(root);
                self.recorder.record_absent_disk(root);
            }
        }
        Ok(())
    }

    /// Records an absent disk for each former mount point below `folder` that no longer exists. Desktops remove a mount
    /// point when its disk is unplugged. The parent lacks this folder, so the related snapshots are consulted.
    async fn keep_removed_mount_points(&mut self, folder: &[u8]) {
        for key in self.related.mount_points(folder).await {
            let place = local_path_of(&key);
            let source = self.backup.source;
            if is_removed(&place)
                && source.expects_disk(&place)
                && !source.filter.patterns.matches_with_parents(&key)
                && !self.missing.covers(&key)
            {
                self.missing.add(&place);
                self.recorder.record_absent_disk(&place);
            }
        }
    }

    /// Reports the absent disks that the scan of the parent has found.
    fn report_disks(&mut self, parent: &mut ParentScan<'_>) {
        for mount_point in parent.new_absent_disks.drain(..) {
            self.recorder.record_absent_disk(&mount_point);
        }
    }

    /// Returns the secrets to search this file for. A file that the user has named explicitly is not searched.
    fn secrets_to_search(&self, found: &WalkEntry) -> Option<SecretFinder> {
        let is_searched =
            found.metadata.is_file() && SEARCHED_FILE_SIZES.contains(&found.metadata.len()) && !found.is_named;
        is_searched.then(|| SecretFinder::of(self.backup.session))
    }

    /// Searches a file that will not be uploaded for secrets. `is_same` means that the file is unchanged since the
    /// parent; the search is then skipped if the parent's files were already searched.
    fn find_secret(&self, found: &WalkEntry, is_same: bool) -> Option<SecretKind> {
        if is_same && self.is_parent_screened {
            return None;
        }
        let secrets = self.secrets_to_search(found)?;
        open(found.read_path()).ok()?.find_secret(secrets)
    }

    /// Counts what would be stored.
    pub(super) async fn dry_run(&mut self, reader: &Reader) -> Result<(), SessionError> {
        self.keep_unmounted_roots(reader).await?;
        let mut parent = ParentScan::new(reader, self.backup.source, self.missing.clone()).await?;
        let mut walk = self.backup.source.walk();
        for found in &mut walk {
            match found {
                Ok(found) => {
                    let bytes = found.size();
                    let (old, gone) = parent.advance_to(Some(&found.key.clone().into())).await?;
                    self.recorder.stats.gone += gone.len() as u64;
                    if parent.is_on_absent_disk(&found, old.as_ref()).await?
                        || found.metadata.is_placeholder()
                        || (found.is_tagged && self.keeps_tagged_folder(&mut parent, &found).await?)
                    {
                        continue;
                    }
                    let is_same = old.as_ref().is_some_and(|old| self.is_entry_current(old, &found));
                    if let Some(secret) = self.find_secret(&found, is_same) {
                        self.report_withheld(&WithheldFile { found, secret }, reader).await?;
                        continue;
                    }
                    let same = self.find_stored_content(old.as_ref(), &found).await.is_some();
                    let to_read = if same { 0 } else { bytes };
                    self.recorder.count(old.is_some(), same, to_read);
                    self.recorder.stats.allocated += to_read.min(allocated_len(&found.metadata));
                    Progress::add(&self.backup.progress.bytes_read, bytes);
                }
                Err(unreadable) => {
                    parent.unreadable.add(&unreadable.path);
                    self.recorder.record_unlistable(&unreadable.path, unreadable.error, false);
                    self.recorder.unread_paths.clear();
                }
            }
        }
        self.recorder.stats.gone += parent.advance_to(None).await?.1.len() as u64;
        self.report_disks(&mut parent);
        self.report_walk(&walk);
        self.recorder.stats.gaps = Gaps::default();
        Ok(())
    }

    pub(super) fn stopped(&self) -> bool {
        self.backup.stop.load(Ordering::Relaxed)
    }

    /// Walks the source's folders, and stores everything in them.
    async fn store(
        &mut self,
        writer: &mut Writer,
        work: &mut SnapshotInProgress,
        reader: &Reader,
    ) -> Result<(), SessionError> {
        let mut parent = ParentScan::new(reader, self.backup.source, self.missing.clone()).await?;
        let mut walk = self.backup.source.walk();
        self.partial_uploads = PartialUploads::load(reader).await?;
        self.space = SpaceCheck::of(self.backup.session).await;
        let named: HashSet<&PathBuf> = self.backup.source.roots.iter().collect();

        for found in &mut walk {
            if self.stopped() {
                break;
            }
            match found {
                Ok(found) => self.process_path(writer, work, &mut parent, found).await?,
                Err(unreadable) => {
                    parent.unreadable.add(&unreadable.path);
                    self.recorder.record_unlistable(
                        &unreadable.path,
                        unreadable.error,
                        named.contains(&unreadable.path),
                    );
                }
            }
            self.report_disks(&mut parent);
            self.drain(writer, work, self.backup.options.read_concurrency).await?;
            self.resolve_stand_ins(writer, work, reader).await?;
            self.checkpoint(writer, work).await?;
        }

        if !self.stopped() {
            self.remove_deleted(parent.advance_to(None).await?.1);
            self.report_disks(&mut parent);
            self.report_walk(&walk);
            self.save_omissions(&walk);
            self.record_recreated_erased_paths();
        }
        self.drain(writer, work, 0).await?;
        self.recorder.record_walk_gaps(&walk);
        self.resolve_stand_ins(writer, work, reader).await
    }

    /// Queues the removal of deleted paths from the draft.
    fn remove_deleted(&mut self, mut keys: Vec<Bytes>) {
        // Keep the database journals whose entries were written or kept together with their database.
        keys.retain(|key| self.handled_journals.get(key) != Some(&true));
        self.recorder.stats.gone += keys.len() as u64;
        self.queue.extend(keys.into_iter().map(|key| QueuedChange::Done(key, None)));
    }

    /// Advances the parent's scan to a path, and handles the cases in which the path must not be read.
    ///
    /// Returns `None` if the path needs no further work. Otherwise it returns `Some` with the parent's entry, if there
    /// is one.
    async fn advance_to(
        &mut self,
        parent: &mut ParentScan<'_>,
        found: &mut WalkEntry,
    ) -> Result<Option<Option<Entry>>, SessionError> {
        let key = Bytes::from(found.key.clone());
        if let Err(error) = check_key(&key) {
            if self.recorder.record_gap(GapKind::Unreadable, &found.path, found.size(), false) {
                self.recorder.leave_out(&found.path, FileError::Session(error.into()));
            }
            return Ok(None);
        }

        let (old, gone) = parent.advance_to(Some(&key)).await?;
        self.remove_deleted(gone);
        // Forget the journals that the walk has passed.
        while let Some(log) = self.handled_journals.first_entry()
            && *log.key() < key
        {
            log.remove();
        }
        // The folder was a mount point with files in a related snapshot, but nothing is mounted there now.
        if found.metadata.is_dir()
            && !found.is_mount_point
            && self.related.had_files(&key, old.is_some(), true).await
            && !is_mount_point(&found.path)
        {
            parent.mark_disk_absent(found.path.clone());
        }
        // Do not read an absent disk, a different disk, or a once backed-up folder that now has a `CACHEDIR.TAG`.
        if parent.is_on_absent_disk(found, old.as_ref()).await?
            || (found.metadata.is_dir() && !Box::pin(self.check_disk_identity(parent, found, old.as_ref())).await?)
            || (found.is_tagged && Box::pin(self.keeps_tagged_folder(parent, found)).await?)
        {
            return Ok(None);
        }
        // The disk may be an outdated clone. If its file is older than the stored version, keep the stored one.
        if old.as_ref().is_some_and(|old| parent.has_newer_than_clone(found, old)) {
            // A database must match the journals beside it, so it is stored, and its earlier version is retained too.
            if !databases::has_sqlite_header(found.read_path()) {
                return Ok(None);
            }
            found.provenance.altered_ns = Some(found.metadata.mtime_ns());
        }
        if found.metadata.is_placeholder() {
            self.recorder.record_placeholder(found, old.as_ref());
            return Ok(None);
        }
        // This journal was already handled with its database.
        if found.metadata.is_file() && self.handled_journals.contains_key(&key) {
            self.remove_deleted(Vec::from_iter(old.map(|_| key)));
            return Ok(None);
        }
        if found.metadata.is_symlink()
            && self.links.target_outside(&found.path, found.read_path(), &self.recorder.parent_gaps).is_some()
        {
            self.recorder.record_gap(GapKind::Link, &found.path, 0, false);
        }
        Ok(Some(old))
    }

    /// Processes one path of the walk: keeps its entry, reuses stored content, or starts to read the file.
    async fn process_path(
        &mut self,
        writer: &mut Writer,
        work: &mut SnapshotInProgress,
        parent: &mut ParentScan<'_>,
        mut found: WalkEntry,
    ) -> Result<(), SessionError> {
        let Some(old) = self.advance_to(parent, &mut found).await? else { return Ok(()) };
        let key = Bytes::from(found.key.clone());
        let setup = self.setup.take_if(|_| found.metadata.is_dir());
        let has_current_setup = |old| setup.is_none() || ComputerSetup::record_in(old) == setup.as_ref();

        // Find out whether the vault already has the file's content. `is_same` means that the parent's entry stays as
        // it is. `known` is a stored entry whose content is reused with new metadata. With neither, the file is read.
        let content = self.choose_content_source(writer, parent.reader, &mut found, old.as_ref()).await;
        let is_unchanged = old.as_ref().is_some_and(|old| self.is_entry_current(old, &found));
        let mut is_same = is_unchanged
            && old.as_ref().is_some_and(|old| has_current_setup(old) && Provenance::of(old) == found.provenance);
        let mut known = if is_same { None } else { self.find_stored_content(old.as_ref(), &found).await };
        match content {
            ContentSource::Undecided => {}
            ContentSource::Stored(entry) => known = Some(entry),
            ContentSource::Disk => (is_same, known) = (false, None),
            ContentSource::IntactVersion => return Ok(()),
        }
        // Read the file again if the cluster has lost its stored data.
        if let Some(stored) = if is_same { &old } else { &known }
            && dedup::needs_lost_data(writer, stored).await
        {
            self.lost += 1;
            self.reporter.report(Event::Lost { path: &found.path, nth: self.lost });
            (is_same, known) = (false, None);
        }

        let is_to_read = !is_same && known.is_none() && found.metadata.is_file();
        if databases::may_be_database(found.size())
            && Box::pin(self.store_database((writer, work, parent.reader), (&found, old.as_ref()), !is_to_read)).await?
        {
            return Ok(());
        }
        if !is_to_read && let Some(secret) = self.find_secret(&found, is_same) {
            self.withheld.push(WithheldFile { found, secret });
            return Ok(());
        }
        if is_same {
            self.recorder.count(true, true, 0);
            Progress::add(&self.backup.progress.bytes_read, found.size());
            return Ok(());
        }
        if is_to_read && !self.fits(&found, writer, parent.reader).await? {
            self.recorder.record_no_space(&found);
            return Ok(());
        }

        // Open the file if necessary, and queue its entry.
        let file = match is_to_read.then(|| open(found.read_path())).transpose() {
            // There is nothing to read in an empty file, such as another program's lock.
            Err(error) if found.size() == 0 && error.kind() == io::ErrorKind::PermissionDenied => Ok(None),
            file => file,
        };
        match file.and_then(|file| Ok((self.build_entry(&found)?, file))) {
            Ok((entry, Some(file))) => {
                let source = self.prepare(writer, file, &found);
                self.queue.push_back(QueuedChange::Reading(Box::new(PendingFile { found, entry, old, source })));
                self.reading += 1;
            }
            Ok((mut entry, None)) => {
                self.recorder.count(old.is_some(), known.is_some() || (is_unchanged && setup.is_some()), 0);
                if let Some(known) = known.filter(|known| known.kind == EntryKind::File) {
                    Progress::add(&self.backup.progress.bytes_read, known.size);
                    (entry.size, entry.content) = (known.size, known.content);
                }
                if let Some(record) = setup {
                    ComputerSetup::write_to(record, &mut entry);
                }
                self.queue.push_back(QueuedChange::Done(key, Some(entry)));
            }
            Err(error) if self.vanished.was_deleted(&found.path, found.origin, &error) => {
                self.remove_deleted(Vec::from_iter(old.map(|_| key)))
            }
            Err(error) => self.recorder.record_unreadable(&found, error, old.as_ref()),
        }
        Ok(())
    }

    /// Starts to search, read and chunk a file in the background.
    fn prepare(
        &self,
        writer: &Writer,
        file: BoundedReader,
        found: &WalkEntry,
    ) -> PendingSource<StoppableReader<BoundedReader>> {
        writer.prepare_sparse(StoppableReader {
            file: file.screened(self.secrets_to_search(found)),
            stop: self.backup.stop.clone(),
        })
    }

    /// Builds the entry for a path from its metadata. A regular file's content is added later.
    fn build_entry(&mut self, found: &WalkEntry) -> io::Result<Entry> {
        let metadata = &found.metadata;
        let kind = kind(metadata);
        let mut entry = match kind {
            EntryKind::Symlink => Entry::symlink(names::slashed(&found.read_path().read_link()?).into_owned()),
            kind => Entry::inline(kind, Bytes::new()),
        };
        if found.is_ancestor && simulated::is_on() {
            // These folders lie outside the simulation, so their metadata would make it nondeterministic.
            Attributes { is_ancestor_only: true, ..Attributes::default() }.write_to(&mut entry);
            return Ok(entry);
        }
        entry.mode = metadata.mode() & 0o7777;
        entry.mtime_ns = metadata.mtime_ns();
        let linked = (metadata.nlink() > 1 && !metadata.is_dir()).then(|| self.file_system_number(metadata.dev()));
        let (xattrs, lacking) = match xattrs(found.read_path(), &self.backup.source.filter.excludes.xattrs) {
            Ok(Xattrs { kept, lacking }) => {
                let mut lacking = lacking.into_iter();
                (kept, lacking.next().map(|(name, why)| FileError::XattrsDropped(name, lacking.len(), why)))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(error),
            // A dead mount that the walk has not entered.
            Err(error) if error.kind() == io::ErrorKind::NotConnected && found.is_mount_point => (Vec::new(), None),
            Err(error) => (Vec::new(), Some(FileError::XattrsUnreadable(error))),
        };
        // The user did not ask for the folders above the backed-up paths, so those get no warning.
        let lacking = if found.is_ancestor { None } else { lacking };
        let lacks_xattrs = lacking.is_some();
        if let Some(reason) = lacking
            && self.recorder.record_gap(GapKind::Attributes, &found.path, 0, false)
        {
            self.recorder.leave_out(&found.path, reason);
        }
        let (ctime_ns, inode) = ctime_and_inode(metadata);
        let attributes = Attributes {
            owner: metadata.owner().filter(|_| !simulated::is_on()),
            ctime_ns,
            inode,
            linked,
            device: match kind {
                EntryKind::CharDevice | EntryKind::BlockDevice => metadata.rdev(),
                // For other kinds, the field is 1 at a mount point and 0 elsewhere.
                _ => found.is_mount_point.into(),
            },
            xattrs,
            sparse: metadata.is_file() && allocated_len(metadata) < metadata.len(),
            lacks_xattrs,
            is_ancestor_only: found.is_ancestor,
            atime_ns: None,
        };
        // On Windows, the root of a drive has the flags "hidden" and "system". A restored folder must not get them.
        if let Some(flags) = metadata.flags()
            && found.path.parent().is_some()
        {
            Attributes::write_flags(&mut entry, flags);
        }
        found.provenance.write_to(&mut entry);
        attributes.write_to(&mut entry);
        Ok(entry)
    }

    /// Returns a file system's number within this backup. Device numbers are not stored, as they may change at reboot.
    fn file_system_number(&mut self, device: u64) -> u64 {
        let known = self.file_systems.iter().position(|known| *known == device);
        let index = known.unwrap_or_else(|| {
            self.file_systems.push(device);
            self.file_systems.len() - 1
        });
        index as u64 + 1
    }

    /// Applies queued changes to the draft, in order, until at most `reading` files are still being read.
    async fn drain(
        &mut self,
        writer: &mut Writer,
        work: &mut SnapshotInProgress,
        reading: usize,
    ) -> Result<(), SessionError> {
        while self.reading > reading
            || self.queue.len() > QUEUE_LIMIT
            || matches!(self.queue.front(), Some(QueuedChange::Done(..)))
        {
            match self.queue.pop_front() {
                None => break,
                Some(QueuedChange::Done(key, entry)) => writer.set_in_draft(&mut work.draft, key, entry).await?,
                Some(QueuedChange::Reading(file)) => {
                    self.reading -= 1;
                    self.finish_file(writer, work, *file).await?;
                    self.checkpoint(writer, work).await?;
                }
            }
        }
        Ok(())
    }

    /// Uploads a file that is being read, and adds it to the draft. A file that has changed meanwhile is read again.
    async fn finish_file(
        &mut self,
        writer: &mut Writer,
        work: &mut SnapshotInProgress,
        file: PendingFile,
    ) -> Result<(), SessionError> {
        let PendingFile { found, entry, old, source } = file;
        let Some(content) = self.upload_or_record_gap(writer, work, (&found, old.as_ref()), source).await? else {
            return Ok(());
        };
        if !is_unmodified(found.read_path(), &found.metadata) && !is_scratch(&found.key) {
            return Box::pin(self.store_changing_file((writer, work), (found, old), (entry, content))).await;
        }
        self.add_file(writer, work, (found.key.into(), old.is_some()), entry, content).await
    }

    /// Adds an uploaded file to the draft. `was_there` says whether the parent has this key.
    async fn add_file(
        &mut self,
        writer: &mut Writer,
        work: &mut SnapshotInProgress,
        (key, was_there): (Bytes, bool),
        entry: Entry,
        content: PackedFile,
    ) -> Result<(), SessionError> {
        self.recorder.count(was_there, false, content.size());
        Progress::add(&self.backup.progress.files, 1);
        self.partial_uploads.remove(writer, &mut work.draft, &key).await?;
        writer.add_file_to_draft(&mut work.draft, key, entry, content).await
    }

    /// Uploads a file. Returns `None` if the file gets no new entry, in which case the reason has been recorded.
    async fn upload_or_record_gap(
        &mut self,
        writer: &mut Writer,
        work: &mut SnapshotInProgress,
        (found, old): (&WalkEntry, Option<&Entry>),
        source: PendingSource<StoppableReader<BoundedReader>>,
    ) -> Result<Option<PackedFile>, SessionError> {
        match self.upload(writer, work, found, source, old).await {
            // The backup was stopped within this file. Keep the uploaded part for the next run.
            Ok(content) if self.stopped() && content.size() != found.metadata.len() => {
                self.partial_uploads.record(writer, &mut work.draft, found, content).await?;
            }
            Ok(content) => return Ok(Some(content)),
            Err(SessionError::OverQuota(_)) => {
                self.space = SpaceCheck::exhausted(self.backup.session);
                self.recorder.record_no_space(found);
            }
            Err(SessionError::Source(error)) => match SecretKind::from_error(&error) {
                None => self.recorder.record_unreadable(found, error, old),
                Some(secret) => self.withheld.push(WithheldFile { found: found.clone(), secret }),
            },
            Err(error) => return Err(error),
        }
        Ok(None)
    }

    /// Uploads a file's chunks with periodic checkpoints. It resumes at the last checkpoint of an earlier run.
    async fn upload(
        &mut self,
        writer: &mut Writer,
        work: &mut SnapshotInProgress,
        found: &WalkEntry,
        source: PendingSource<StoppableReader<BoundedReader>>,
        old: Option<&Entry>,
    ) -> Result<PackedFile, SessionError> {
        let name = journal_key(&self.journal, &found.key, &found.metadata);
        let progress = &*self.backup.progress;
        let mut file = resumable::begin_file(writer, source, old, progress).await?;
        if !self.backup.options.reread {
            resumable::resume_file(
                writer,
                &mut file,
                (&self.journal, name),
                |it, offset| it.file.seek_to(offset),
                progress,
            )
            .await?;
        }
        loop {
            // `continue_file` returns `None` whenever it pauses for a checkpoint.
            if let Some(taken) = resumable::continue_file(writer, &mut file, progress).await? {
                return Ok(taken);
            }
            let start = file.so_far();
            self.partial_uploads.record(writer, &mut work.draft, found, start).await?;
            self.checkpoint(writer, work).await?;
            file.chunks.save(&self.journal, name);
        }
    }

    /// Stores a stream, such as standard input, as the snapshot's only file.
    async fn store_stream(
        &mut self,
        open: OpenStream<'_>,
        writer: &mut Writer,
        work: &mut SnapshotInProgress,
        reader: &Reader,
    ) -> Result<(), StoreError> {
        let key = work.header.paths.first().cloned().unwrap_or_default();
        let old = reader.get(&key).await?;
        self.has_opened_stream = true;
        let source = writer
            .prepare(StoppableReader { file: open().map_err(StoreError::Stream)?, stop: self.backup.stop.clone() });
        let (mut entry, _) = writer.upload_prepared(source, old.as_ref(), &self.backup.progress).await?;
        if self.stopped() {
            return Ok(());
        }
        (entry.mode, entry.mtime_ns) = (0o600, work.header.time_ms as i64 * 1_000_000);
        self.recorder.count(old.is_some(), false, entry.size);
        Ok(writer.set_in_draft(&mut work.draft, key, Some(entry)).await?)
    }

    /// Writes the draft as a snapshot, which replaces that of the previous checkpoint. The caller commits it.
    pub(super) async fn write_snapshot(
        &mut self,
        writer: &mut Writer,
        work: &mut SnapshotInProgress,
        complete: bool,
    ) -> Result<ListedSnapshot, SessionError> {
        if complete {
            self.recorder.record_unrecovered();
            self.partial_uploads.clear(writer, &mut work.draft).await?;
        }
        let header = Snapshot {
            complete,
            left_out: self.recorder.stats.gaps.open().map(|gap| gap.count).sum(),
            new_bytes: self.backup.progress.bytes_new.load(Ordering::Relaxed),
            took_ms: work.started_at.elapsed().as_millis() as u64,
            ..work.header.clone()
        };
        if complete {
            writer.add_gaps_to_draft(&mut work.draft, &self.recorder.stats.gaps, header.time_ms).await?;
        }
        let listed = writer.save_snapshot(&mut work.draft, header, work.replaces.take()).await?;
        work.replaces = Some(listed.key.clone());
        Ok(listed)
    }

    /// Commits an incomplete snapshot if a checkpoint is due.
    async fn checkpoint(&mut self, writer: &mut Writer, work: &mut SnapshotInProgress) -> Result<(), SessionError> {
        if !writer.is_checkpoint_due(CHECKPOINT_INTERVAL) {
            return Ok(());
        }
        self.write_snapshot(writer, work, false).await?;
        checkpoint(writer, &self.backup.progress, self.reporter).await
    }
}
