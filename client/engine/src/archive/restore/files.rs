//! Restores one file, link or device into an existing folder, and keeps the restore's statistics.
//!
//! `rounds`, which drives the restore, first calls `prepare`, which compares the entry with what is on the disk. If
//! content is needed, `write` downloads it into a temporary file and hands that to the `renamer`, a thread that syncs
//! and renames files in batches. `collect` then counts the finished files.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::Bytes;

use super::displaced::{TreeSize, is_same_file};
use super::journal::RestoreJournal;
use super::outdated::ReplaceableFiles;
use super::queue::{OrderedFiles, RestoreItem};
use super::renamer::{RenameOutcome, Renamer};
use super::replacing::ReplacePolicy;
use super::sparse::SparseWriter;
use super::versions::StoredVersions;
use super::{RestoreOptions, RestoreStats};
use crate::archive::error::{FileError, write_error};
use crate::archive::local::{BoundedReader, is_empty_folder};
use crate::archive::report::{Event, Reporter};
use crate::archive::temporary::{self, StaleTempFiles, TempFile};
use crate::os::files::{MAKES_SPECIAL, make_link, make_special, open_to_sync, replace, space};
use crate::os::{FileMetadata, NameBytes, names, simulated};
use crate::session::{Reader, SessionError};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, EntryKind, INLINE_LIMIT, TARGET_LIMIT};

/// Files up to this many bytes are always downloaded whole. Larger ones reuse chunks of a local or partial version.
pub(super) const SMALL_FILE_LIMIT: u64 = 16 << 20;

/// The time resolutions of FAT, older Unix file systems, exFAT and NTFS.
const TIME_STEPS_NS: [u64; 4] = [2_000_000_000, 1_000_000_000, 10_000_000, 100];

/// The maximum number of partial files that are kept for a retry.
const PARTIAL_LIMIT: usize = 16;

/// The result of preparing an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PrepareOutcome {
    /// The entry exists now, and needs nothing more.
    Done,
    /// A different local file is at its path, and is kept.
    Kept,
    /// It is a file whose bytes have to be written.
    NeedsContent,
}

/// Creates the non-folder entries of one restore.
pub(super) struct FileRestorer<'a> {
    reader: &'a Reader,
    reporter: &'a dyn Reporter,
    options: RestoreOptions,
    pub(super) stats: RestoreStats,
    /// The first path created for each group of hard links, with its entry.
    linked: HashMap<(u64, u64), (PathBuf, Entry)>,
    /// The downloaded beginnings of large files whose remainder could not be read, by target path. A retry reuses them.
    partial: HashMap<PathBuf, fs::File>,
    /// Bytes that were reported as progress, but whose file then failed. They are subtracted from later progress.
    overcounted: u64,
    /// The temporary files that interrupted restores have left behind.
    leftovers: StaleTempFiles,
    renamer: Renamer,
    /// Checks whether the vault has the contents of a local file, which may then be overwritten.
    versions: StoredVersions<'a>,
    /// At least one replaced local file is moved aside, and so still takes disk space.
    pub(super) is_keeping_both: bool,
    /// The journal of finished files. It is `None` in a dry run, and when restoring a single small file.
    pub(super) journal: Option<RestoreJournal>,
}

impl<'a> FileRestorer<'a> {
    pub(super) fn new(
        reader: &'a Reader,
        reporter: &'a dyn Reporter,
        options: RestoreOptions,
        journal: Option<RestoreJournal>,
        replacing: ReplacePolicy,
        versions: StoredVersions<'a>,
    ) -> Self {
        Self {
            reader,
            reporter,
            options,
            stats: RestoreStats::default(),
            linked: HashMap::new(),
            partial: HashMap::new(),
            overcounted: 0,
            leftovers: StaleTempFiles::default(),
            renamer: Renamer::new(replacing),
            versions,
            is_keeping_both: false,
            journal,
        }
    }

    /// Allows only these local files to be replaced. Call it before the first file.
    pub(super) fn replace_only(&mut self, outdated: ReplaceableFiles) {
        self.renamer = Renamer::new(ReplacePolicy::Only(outdated));
    }

    /// Reports progress.
    fn advance(&mut self, bytes: u64) {
        self.reporter.report(Event::Advanced(bytes.saturating_sub(self.overcounted)));
        self.overcounted = self.overcounted.saturating_sub(bytes);
    }

    pub(super) fn replace_policy(&self) -> &ReplacePolicy {
        &self.renamer.replacing
    }

    /// Checks whether the vault has the contents of a local file that is about to be replaced. If so, the file may be
    /// overwritten unless it changes again, and this returns true. Otherwise it will be moved aside. `existing` is the
    /// file's metadata from before the check.
    pub(super) async fn check_replaceable(&mut self, key: &Bytes, local_path: &Path, existing: &fs::Metadata) -> bool {
        let ReplacePolicy::Safely { stored, .. } = &self.renamer.replacing else { return true };
        if !existing.is_file() {
            return true;
        }
        // Reading a cloud's placeholder would download it.
        let is_stored = !existing.is_placeholder()
            && Box::pin(self.versions.have_contents_of(key, local_path, existing.len())).await;
        if is_stored {
            stored.add(local_path, existing);
        }
        self.is_keeping_both |= !is_stored;
        is_stored
    }

    /// Counts and reports a replaced local file.
    pub(super) fn count_replaced(&mut self, path: &Path, moved_to: Option<&Path>) {
        if let ReplacePolicy::Safely { stored, .. } = self.replace_policy() {
            stored.remove(path);
        }
        self.stats.replaced += 1;
        self.reporter.report(Event::Replaced { path, moved_to, nth: self.stats.replaced });
    }

    pub(super) fn count_same(&mut self, entry: &Entry) {
        self.stats.same += 1;
        self.advance(entry.size);
    }

    pub(super) fn count_kept(&mut self, entry: &Entry) {
        self.stats.kept += 1;
        self.advance(entry.size);
    }

    /// Counts a file that the caller has fetched, renamed and synced itself.
    pub(super) fn count_created(&mut self, job: RestoreItem) {
        self.count(job, &RenameOutcome::Created);
    }

    /// Deletes the file or folder at `local_path` if that makes space for `needed` bytes, and returns whether it did.
    /// This is used on a full disk, and only with the option `overwrite`.
    pub(super) fn delete_to_make_space(&mut self, local_path: &Path, needed: u64) -> bool {
        let Ok(file) = open_to_sync(local_path) else { return false };
        let Ok((_, free)) = space(&file) else { return false };
        drop(file);
        let partial = self.leftovers.longest_for(local_path).map_or(0, |partial| TreeSize::of(&partial).bytes);
        let would_fit = free + partial + TreeSize::of(local_path).bytes >= needed;
        let is_deleted = matches!(self.replace_policy(), ReplacePolicy::All)
            && would_fit
            && fs::remove_file(local_path).or_else(|_| fs::remove_dir_all(local_path)).is_ok();
        if is_deleted {
            self.count_replaced(local_path, None);
        }
        is_deleted
    }

    /// Returns the file system number and the inode that all hard links to a file share, if it has any.
    pub(super) fn link_group(&self, entry: &Entry) -> Option<(u64, u64)> {
        let attributes = self.attributes(entry).ok()?;
        Some((attributes.linked?, attributes.inode))
    }

    /// Returns whether a large file can reuse chunks from an older or a partial local version.
    pub(super) fn has_local_chunks(&mut self, RestoreItem { entry, local_path, .. }: &RestoreItem) -> bool {
        entry.size > SMALL_FILE_LIMIT
            && (self.partial.contains_key(local_path)
                || local_path.exists()
                || self.leftovers.longest_for(local_path).is_some())
    }

    /// Returns whether no written file is waiting to be renamed.
    pub(super) fn is_idle(&self) -> bool {
        self.renamer.is_idle()
    }

    /// Counts and records the files that are now durable, and returns those that failed or were blocked by a kept file.
    ///
    /// If `all` is set, it waits for every written file. Otherwise it waits only until the renamer can take another
    /// one. Call it after each file.
    pub(super) async fn collect(
        &mut self,
        all: bool,
    ) -> Result<Vec<(RestoreItem, Result<PrepareOutcome, FileError>)>, FileError> {
        let stopped = || SessionError::Internal("the thread that syncs restored files has stopped".into());
        let mut unfinished = Vec::new();
        for (job, placement) in self.renamer.collect(all).await.ok_or_else(stopped)? {
            match placement.map_err(write_error(&job.local_path)) {
                Err(error) => unfinished.push((job, Err(error))),
                Ok(RenameOutcome::Kept) => {
                    self.stats.kept += 1;
                    unfinished.push((job, Ok(PrepareOutcome::Kept)));
                }
                Ok(placement) => self.count(job, &placement),
            }
        }
        Ok(unfinished)
    }

    fn count(&mut self, RestoreItem { entry, local_path, .. }: RestoreItem, placement: &RenameOutcome) {
        if *placement == RenameOutcome::Same {
            self.stats.same += 1;
        } else {
            self.stats.files += 1;
            self.stats.bytes += entry.size;
        }
        if let RenameOutcome::Replaced { moved_to } = placement {
            self.count_replaced(&local_path, moved_to.as_deref());
        }
        if let Some(finished) = &mut self.journal {
            finished.add(&entry, &local_path);
        }
        if let Some(group) = self.link_group(&entry) {
            self.linked.insert(group, (local_path, entry));
        }
    }

    fn was_finished(&self, entry: &Entry, local_path: &Path) -> bool {
        self.journal.as_ref().is_some_and(|finished| finished.has(entry, local_path))
    }

    /// Creates a non-folder entry, and waits until it is durable. No other file may be waiting to be renamed.
    pub(super) async fn make(&mut self, job: &RestoreItem) -> Result<PrepareOutcome, FileError> {
        let mut prepared = self.prepare(job).await?;
        if prepared == PrepareOutcome::NeedsContent {
            self.write(job, None).await?;
            prepared = PrepareOutcome::Done;
        }
        self.collect(true).await?.pop().map_or(Ok(prepared), |(_, other)| other)
    }

    /// Creates a non-folder entry, except that it downloads no file content.
    pub(super) async fn prepare(
        &mut self,
        job @ RestoreItem { entry, local_path, .. }: &RestoreItem,
    ) -> Result<PrepareOutcome, FileError> {
        let mut existing = fs::symlink_metadata(local_path);
        if existing.as_ref().is_ok_and(fs::Metadata::is_dir) {
            if self.options.keep || !is_empty_folder(local_path) {
                let problem = "is a folder and was not removed: move it away, or restore to another place";
                return Err(FileError::InTheWay(local_path.into(), problem));
            }
            if !self.options.dry_run {
                fs::remove_dir(local_path).map_err(write_error(local_path))?;
            }
            existing = Err(io::ErrorKind::NotFound.into());
        }
        if !self.options.preserve_all
            && existing.as_ref().is_ok_and(|existing| !existing.is_file() && !existing.is_symlink())
        {
            let problem = "is a device or a pipe and was not replaced: choose another target";
            return Err(FileError::InTheWay(local_path.into(), problem));
        }

        let Ok(existing) = existing else { return self.make_or_link(job, false).await };
        if self.matches_entry(entry, local_path).await? {
            return self.make_or_link(job, true).await;
        }
        if !self.replace_policy().allows(local_path) {
            self.count_kept(entry);
            return Ok(PrepareOutcome::Kept);
        }

        // The result is recorded in the replace policy, which later decides whether to move the file aside.
        self.check_replaceable(&job.key, local_path, &existing).await;
        // A regular file displaces the local one later, when it is renamed.
        let mut moved_to = None;
        if self.is_made_at_once(entry) {
            moved_to = self.replace_policy().displace_if_needed(local_path).map_err(write_error(local_path))?;
        }
        let prepared = self.make_or_link(job, false).await?;
        if prepared == PrepareOutcome::Done || moved_to.is_some() {
            self.count_replaced(local_path, moved_to.as_deref());
        }
        Ok(prepared)
    }

    /// Finishes an entry whose content the caller has already found on the disk.
    pub(super) async fn accept(&mut self, job: &RestoreItem) -> Result<PrepareOutcome, FileError> {
        self.make_or_link(job, true).await
    }

    /// Returns whether `make_or_link` creates this entry immediately, without a temporary file.
    fn is_made_at_once(&self, entry: &Entry) -> bool {
        match entry.kind {
            EntryKind::File => self.options.dry_run || self.first_name(entry).is_some(),
            EntryKind::Symlink => true,
            EntryKind::Fifo | EntryKind::Socket | EntryKind::CharDevice | EntryKind::BlockDevice if MAKES_SPECIAL => {
                self.options.preserve_all
            }
            _ => false,
        }
    }

    /// Returns the path at which another hard link to this file has been restored.
    fn first_name(&self, entry: &Entry) -> Option<&Path> {
        let (first, first_entry) = self.linked.get(&self.link_group(entry)?)?;
        (first_entry.identity() == entry.identity()).then_some(first)
    }

    /// Creates an entry, as a hard link if another of its names exists. `same` means that its content is already there.
    async fn make_or_link(
        &mut self,
        job @ RestoreItem { entry, local_path, .. }: &RestoreItem,
        same: bool,
    ) -> Result<PrepareOutcome, FileError> {
        if self.options.dry_run {
            if same {
                self.stats.same += 1;
            } else {
                self.stats.files += 1;
                self.stats.bytes += entry.size;
            }
            return Ok(PrepareOutcome::Done);
        }

        // Fail now if the entry's attributes cannot be decoded.
        self.attributes(entry)?;
        let group = self.link_group(entry);
        if let Some(first) = self.first_name(entry) {
            let is_linked = same && is_same_file(first, local_path);
            // The existing file stays until the link replaces it.
            let temporary = local_path.with_file_name(format!(".potluck-{}", std::process::id()));
            let made = || fs::hard_link(first, &temporary).and_then(|()| replace(&temporary, local_path));
            if is_linked || made().is_ok() {
                self.stats.same += u64::from(is_linked);
                self.stats.files += u64::from(!is_linked);
                self.advance(entry.size);
                return Ok(PrepareOutcome::Done);
            }
            // Some file systems have no hard links, so fall back to a copy.
        }

        if entry.kind == EntryKind::File && !same {
            return Ok(PrepareOutcome::NeedsContent);
        }
        self.make_new(job, same).await?;
        if let Some(group) = group {
            self.linked.insert(group, (local_path.clone(), entry.clone()));
        }
        Ok(PrepareOutcome::Done)
    }

    /// Creates a link or a special file. If the entry is already there (`same`), this only sets its metadata.
    async fn make_new(
        &mut self,
        job @ RestoreItem { entry, local_path, .. }: &RestoreItem,
        same: bool,
    ) -> Result<(), FileError> {
        match entry.kind {
            EntryKind::File => self.confirm_existing(job),
            _ if same => {
                self.stats.same += 1;
                if self.options.preserve_all {
                    self.set_metadata(local_path, entry);
                }
                Ok(())
            }
            EntryKind::Symlink => self.create_symlink(entry, local_path).await,
            EntryKind::Fifo | EntryKind::Socket | EntryKind::CharDevice | EntryKind::BlockDevice
                if self.options.preserve_all =>
            {
                self.create_special(entry, local_path)
            }
            EntryKind::Other(kind) => {
                Err(FileError::Unsupported(format!("a newer Potluck is needed for this kind of file ({kind})")))
            }
            _ => Err(FileError::Unsupported("not a file, folder or link: 'potluck restore' can create it".into())),
        }
    }

    /// Finishes a file whose content is already there. It is synced, because whoever wrote it may not have done that.
    fn confirm_existing(&mut self, job @ RestoreItem { entry, local_path, .. }: &RestoreItem) -> Result<(), FileError> {
        self.advance(entry.size);
        if !self.was_finished(entry, local_path) && !self.reader.is_of_gift() {
            // Opening a cloud's placeholder would download it.
            let is_here = fs::symlink_metadata(local_path).is_ok_and(|existing| !existing.is_placeholder());
            let file = is_here.then(|| open_to_sync(local_path));
            self.set_metadata(local_path, entry);
            // A file that cannot be opened is not recorded as finished, so the next run compares it again.
            if let Some(Ok(file)) = file {
                return self.renamer.add(job.clone(), file, None).map_err(write_error(local_path));
            }
        }
        self.stats.same += 1;
        Ok(())
    }

    /// Returns whether the file at `local_path` has the entry's content.
    pub(super) async fn has_content(&self, entry: &Entry, local_path: &Path) -> Result<bool, FileError> {
        let existing =
            fs::symlink_metadata(local_path).ok().filter(|existing| existing.is_file() && existing.len() == entry.size);
        let Some(existing) = existing else { return Ok(false) };
        if existing.is_placeholder() {
            return Ok(existing.mtime_ns() == entry.mtime_ns);
        }
        if self.reader.is_of_gift() && entry.size > INLINE_LIMIT as u64 {
            // A file that another member has shared (a gift) has no content hashes, so compare size and time.
            // A file system rounds a time by less than its resolution.
            let step = TIME_STEPS_NS.into_iter().find(|step| existing.mtime_ns().unsigned_abs().is_multiple_of(*step));
            return Ok(existing.mtime_ns().abs_diff(entry.mtime_ns) < step.unwrap_or(1));
        }
        let file = fs::File::open(local_path).map_err(write_error(local_path))?;
        let metadata = file.metadata().map_err(write_error(local_path))?;
        match self.reader.matches(entry, BoundedReader::new(file, &metadata)).await {
            // An unreadable file counts as different.
            Err(SessionError::Source(_)) => Ok(false),
            matches => Ok(matches?),
        }
    }

    /// Returns whether `local_path` already holds this entry of any kind, apart from metadata.
    pub(super) async fn matches_entry(&self, entry: &Entry, local_path: &Path) -> Result<bool, FileError> {
        match entry.kind {
            EntryKind::File => Ok(self.was_finished(entry, local_path) || self.has_content(entry, local_path).await?),
            EntryKind::Symlink => {
                let target = self.reader.open(entry.clone()).read_at(0, TARGET_LIMIT).await?;
                Ok(fs::read_link(local_path).is_ok_and(|existing| *names::slashed(&existing) == target))
            }
            // A pipe or a device has no content to lose.
            _ => {
                Ok(fs::symlink_metadata(local_path).is_ok_and(|existing| !existing.is_file() && !existing.is_symlink()))
            }
        }
    }

    /// Opens the temporary file, resuming a partial one if possible. Also returns a local file with reusable chunks.
    fn open_temporary(&mut self, entry: &Entry, local_path: &Path) -> io::Result<(SparseWriter, Option<fs::File>)> {
        if entry.size <= SMALL_FILE_LIMIT {
            return Ok((SparseWriter::new(entry, local_path)?, None));
        }
        let partial = self.partial.remove(local_path);
        let left = self.leftovers.longest_for(local_path);
        // Resume an interrupted restore's temporary file if the journal says how much of it is valid.
        if let Some((left, finished)) = left.as_ref().zip(self.journal.as_mut())
            && let Some(start) = finished.partial_len(entry, left)
            && let Ok(temporary) = TempFile::adopt(left, local_path)
        {
            finished.save_partial(entry, (&temporary.name.path, &temporary.file), start)?;
            self.advance(start);
            return Ok((SparseWriter::resume(entry, temporary, start), temporary::open_for_reuse(local_path)));
        }
        let older = partial.or_else(|| temporary::open_for_reuse(left.as_deref().unwrap_or(local_path)));
        Ok((SparseWriter::new(entry, local_path)?, older))
    }

    /// Downloads a file and hands it to the renamer. `shared` is the queue's stream for many files. If that fails or is
    /// `None`, the file is fetched separately.
    pub(super) async fn write(
        &mut self,
        job: &RestoreItem,
        shared: Option<&mut OrderedFiles>,
    ) -> Result<(), FileError> {
        let TempFile { file, name } = self.fetch(job, shared).await?;
        self.renamer.add(job.clone(), file, Some(name)).map_err(write_error(&job.local_path))
    }

    /// Downloads a whole file under its temporary name. It is not synced yet.
    pub(super) async fn fetch(
        &mut self,
        job: &RestoreItem,
        shared: Option<&mut OrderedFiles>,
    ) -> Result<TempFile, FileError> {
        let RestoreItem { entry, local_path, .. } = job;
        let (mut writer, older) = match shared {
            Some(_) => (SparseWriter::new(entry, local_path).map_err(write_error(local_path))?, None),
            None => self.open_temporary(entry, local_path).map_err(write_error(local_path))?,
        };
        let Err(error) = self.fill(&mut writer, job, shared, older).await else {
            return self.finish(writer, job).await;
        };
        self.overcounted += writer.position();
        let is_retried = matches!(error, FileError::Session(_)) && !self.options.wait.is_zero();
        if is_retried && writer.position() > SMALL_FILE_LIMIT && self.partial.len() < PARTIAL_LIMIT {
            self.partial.insert(local_path.into(), writer.into_file().map_err(write_error(local_path))?);
        }
        Err(error)
    }

    /// Writes the file's content: first from the `shared` stream, and then the rest from a stream of its own. That one
    /// takes any matching chunks from the local file `older`.
    async fn fill(
        &mut self,
        writer: &mut SparseWriter,
        RestoreItem { entry, local_path, .. }: &RestoreItem,
        shared: Option<&mut OrderedFiles>,
        older: Option<fs::File>,
    ) -> Result<(), FileError> {
        // An empty file is progress too.
        if entry.size == 0 {
            self.advance(0);
        }
        if let Some(shared) = shared {
            while let Some(bytes) = shared.next_bytes().await {
                self.append(writer, entry, &bytes).map_err(write_error(local_path))?;
            }
        }
        if writer.position() < entry.size {
            let mut stream = self.reader.open(entry.clone()).stream_from(writer.position(), older);
            while let Some(bytes) = stream.next().await {
                self.append(writer, entry, &bytes?).map_err(write_error(local_path))?;
            }
        }
        Ok(())
    }

    /// Appends bytes to a file. For a large file, it periodically saves the position for resuming.
    fn append(&mut self, writer: &mut SparseWriter, entry: &Entry, bytes: &[u8]) -> io::Result<()> {
        if entry.size <= SMALL_FILE_LIMIT {
            writer.write(bytes)
        } else {
            simulated::block_in_place(|| writer.write(bytes))
        }?;
        self.advance(bytes.len() as u64);
        let position = writer.position();
        if let Some(finished) = self.journal.as_mut().filter(|it| position > SMALL_FILE_LIMIT && it.is_due()) {
            let TempFile { file, name } = &mut writer.temporary;
            finished.save_partial(entry, (&name.path, file), position)?;
            name.is_kept = true;
        }
        Ok(())
    }

    /// Sets a written file's length and metadata, and verifies it if asked to.
    async fn finish(
        &mut self,
        writer: SparseWriter,
        RestoreItem { entry, local_path, .. }: &RestoreItem,
    ) -> Result<TempFile, FileError> {
        let TempFile { file, mut name } = writer.end().map_err(write_error(local_path))?;
        if self.options.verify && !self.has_content(entry, &name.path).await? {
            name.is_kept = false;
            return Err(FileError::InTheWay(local_path.into(), "differs from the data that was written"));
        }
        self.stats.metadata_errors.set_metadata(&name.path, local_path, entry, self.options.preserve_all);
        Ok(TempFile { file, name })
    }

    async fn create_symlink(&mut self, entry: &Entry, local_path: &Path) -> Result<(), FileError> {
        let target = self.reader.open(entry.clone()).read_at(0, TARGET_LIMIT).await?;
        make_link(&OsStr::from_bytes(&target), local_path).map_err(write_error(local_path))?;
        if self.options.preserve_all {
            self.set_metadata(local_path, entry);
        }
        self.stats.files += 1;
        Ok(())
    }

    /// Creates a pipe, a socket or a device.
    fn create_special(&mut self, entry: &Entry, local_path: &Path) -> Result<(), FileError> {
        if !MAKES_SPECIAL {
            return Err(FileError::Unsupported("pipes, sockets and devices can be restored only on Linux".into()));
        }
        let device = self.attributes(entry)?.device;
        if fs::symlink_metadata(local_path).is_ok() {
            fs::remove_file(local_path).map_err(write_error(local_path))?;
        }
        make_special(local_path, entry.kind, device).map_err(write_error(local_path))?;
        self.set_metadata(local_path, entry);
        self.stats.files += 1;
        Ok(())
    }

    /// Returns the attributes to restore, which are empty without the option `preserve_all`.
    pub(super) fn attributes(&self, entry: &Entry) -> Result<Attributes, FileError> {
        if !self.options.preserve_all {
            return Ok(Attributes::default());
        }
        Attributes::of(entry).map_err(|error| FileError::Unsupported(error.to_string()))
    }

    fn set_metadata(&mut self, local_path: &Path, entry: &Entry) {
        self.stats.metadata_errors.set_metadata(local_path, local_path, entry, self.options.preserve_all);
    }
}
