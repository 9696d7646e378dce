//! Creates one file, link or device in an existing folder. Content that is already in place is not fetched.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::Bytes;

use super::displaced::{TreeSize, is_same_file};
use super::finished::Finished;
use super::outdated::OutdatedFiles;
use super::queue::{Job, OrderedFiles};
use super::renamer::{Placement, Renamer};
use super::replacing::Replacing;
use super::sparse::SparseWriter;
use super::versions::StoredVersions;
use super::{RestoreOptions, RestoreStats};
use crate::archive::error::{FileError, at};
use crate::archive::local::{Bounded, is_empty_folder};
use crate::archive::report::{Event, Reporter};
use crate::archive::temporary::{self, Leftovers, TempFile};
use crate::os::files::{MAKES_SPECIAL, make_link, make_special, open_to_sync, replace, space};
use crate::os::simulated;
use crate::os::{FileMetadata, NameBytes, names};
use crate::session::{Reader, SessionError};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, INLINE_LIMIT, Kind, TARGET_LIMIT};

/// Files up to this many bytes are always fetched whole. Larger ones reuse what is here of them.
pub(super) const SMALL: u64 = 16 << 20;

/// How finely FAT, older file systems, exFAT and NTFS keep a time.
const TIME_STEPS_NS: [u64; 4] = [2_000_000_000, 1_000_000_000, 10_000_000, 100];

/// Most partial files kept for a retry.
const PARTIAL_LIMIT: usize = 16;

/// How far [`Files::prepare`] has got with an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Prepared {
    Done,
    /// Something else has its place, and stays.
    Kept,
    /// It is a file whose bytes have to be written.
    NeedsContent,
}

pub(super) struct Files<'a> {
    reader: &'a Reader,
    reporter: &'a dyn Reporter,
    options: RestoreOptions,
    pub(super) stats: RestoreStats,
    /// The first path created for each group of hard links, with its entry.
    linked: HashMap<(u64, u64), (PathBuf, Entry)>,
    /// Large files whose remainder could not be read, by target path.
    partial: HashMap<PathBuf, fs::File>,
    /// Bytes reported as progress that ended up in no finished file.
    overcounted: u64,
    leftovers: Leftovers,
    renamer: Renamer,
    versions: StoredVersions<'a>,
    /// Some local file stays on the disk beside the one that replaces it.
    pub(super) is_keeping_both: bool,
    /// `None` in a dry run, and for a small file alone.
    pub(super) finished: Option<Finished>,
}

impl<'a> Files<'a> {
    pub(super) fn new(
        reader: &'a Reader,
        reporter: &'a dyn Reporter,
        options: RestoreOptions,
        finished: Option<Finished>,
        replacing: Replacing,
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
            leftovers: Leftovers::default(),
            renamer: Renamer::new(replacing),
            versions,
            is_keeping_both: false,
            finished,
        }
    }

    /// Call it before the first file.
    pub(super) fn replace_only(&mut self, outdated: OutdatedFiles) {
        self.renamer = Renamer::new(Replacing::Only(outdated));
    }

    fn advance(&mut self, bytes: u64) {
        self.reporter.report(Event::Advanced(bytes.saturating_sub(self.overcounted)));
        self.overcounted = self.overcounted.saturating_sub(bytes);
    }

    pub(super) fn replacing(&self) -> &Replacing {
        &self.renamer.replacing
    }

    /// Asks whether the vault has the contents of a local file that is about to be replaced. `there` is its metadata,
    /// from before it is read. Returns whether it may be overwritten for as long as it stays unchanged.
    pub(super) async fn examine(&mut self, key: &Bytes, place: &Path, there: &fs::Metadata) -> bool {
        let Replacing::Safely { stored, .. } = &self.renamer.replacing else { return true };
        if !there.is_file() {
            return true;
        }
        // Reading a cloud's placeholder would download it.
        let is_stored =
            !there.is_placeholder() && Box::pin(self.versions.have_contents_of(key, place, there.len())).await;
        if is_stored {
            stored.add(place, there);
        }
        self.is_keeping_both |= !is_stored;
        is_stored
    }

    pub(super) fn replaces(&mut self, path: &Path, moved_to: Option<&Path>) {
        if let Replacing::Safely { stored, .. } = self.replacing() {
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

    /// Counts a file that the caller has [fetched](Self::fetch), renamed and synced.
    pub(super) fn count_created(&mut self, job: Job) {
        self.count(job, &Placement::Created);
    }

    /// After a full disk, and only with the option `overwrite`: deletes the file or folder at `place` if `needed` bytes
    /// fit once it is gone. Returns whether it has.
    pub(super) fn delete_to_make_space(&mut self, place: &Path, needed: u64) -> bool {
        let Ok(file) = open_to_sync(place) else { return false };
        let Ok((_, free)) = space(&file) else { return false };
        drop(file);
        let partial = self.leftovers.of(place).map_or(0, |partial| TreeSize::of(&partial).bytes);
        let would_fit = free + partial + TreeSize::of(place).bytes >= needed;
        let is_deleted = matches!(self.replacing(), Replacing::All)
            && would_fit
            && fs::remove_file(place).or_else(|_| fs::remove_dir_all(place)).is_ok();
        if is_deleted {
            self.replaces(place, None);
        }
        is_deleted
    }

    /// The file system and the inode that all names of a file with hard links share.
    pub(super) fn link_group(&self, entry: &Entry) -> Option<(u64, u64)> {
        let attributes = self.attributes(entry).ok()?;
        Some((attributes.linked?, attributes.inode))
    }

    /// Whether a large file may take chunks from an older or a partial version on this machine.
    pub(super) fn has_local_chunks(&mut self, Job { entry, place, .. }: &Job) -> bool {
        entry.size > SMALL && (self.partial.contains_key(place) || place.exists() || self.leftovers.of(place).is_some())
    }

    /// Whether no written file waits for its final name.
    pub(super) fn is_idle(&self) -> bool {
        self.renamer.is_idle()
    }

    /// Counts and notes the files that have reached the disk, and returns those that were kept out or have failed.
    /// Waits for `all` files, or else only until there is room for another. It must follow each file.
    pub(super) async fn collect(&mut self, all: bool) -> Result<Vec<(Job, Result<Prepared, FileError>)>, FileError> {
        let stopped = || SessionError::Internal("the thread that syncs restored files has stopped".into());
        let mut others = Vec::new();
        for (job, placement) in self.renamer.collect(all).await.ok_or_else(stopped)? {
            match placement.map_err(at(&job.place)) {
                Err(error) => others.push((job, Err(error))),
                Ok(Placement::Kept) => {
                    self.stats.kept += 1;
                    others.push((job, Ok(Prepared::Kept)));
                }
                Ok(placement) => self.count(job, &placement),
            }
        }
        Ok(others)
    }

    fn count(&mut self, Job { entry, place, .. }: Job, placement: &Placement) {
        if *placement == Placement::Same {
            self.stats.same += 1;
        } else {
            self.stats.files += 1;
            self.stats.bytes += entry.size;
        }
        if let Placement::Replaced { moved_to } = placement {
            self.replaces(&place, moved_to.as_deref());
        }
        self.finished.iter_mut().for_each(|finished| finished.add(&entry, &place));
        if let Some(group) = self.link_group(&entry) {
            self.linked.insert(group, (place, entry));
        }
    }

    fn was_finished(&self, entry: &Entry, place: &Path) -> bool {
        self.finished.as_ref().is_some_and(|finished| finished.has(entry, place))
    }

    /// Creates anything but a folder, and waits until a file is in its place. No other file may be on its way there.
    pub(super) async fn make(&mut self, job: &Job) -> Result<Prepared, FileError> {
        let mut prepared = self.prepare(job).await?;
        if prepared == Prepared::NeedsContent {
            self.write(job, None).await?;
            prepared = Prepared::Done;
        }
        self.collect(true).await?.pop().map_or(Ok(prepared), |(_, other)| other)
    }

    /// Creates anything but a folder, as far as that needs no bytes of a file.
    pub(super) async fn prepare(&mut self, job @ Job { entry, place, .. }: &Job) -> Result<Prepared, FileError> {
        let mut there = fs::symlink_metadata(place);
        if there.as_ref().is_ok_and(fs::Metadata::is_dir) {
            if self.options.keep || !is_empty_folder(place) {
                let what = "is a folder and was not removed: move it away, or restore to another place";
                return Err(FileError::InTheWay(place.into(), what));
            }
            if !self.options.dry_run {
                fs::remove_dir(place).map_err(at(place))?;
            }
            there = Err(io::ErrorKind::NotFound.into());
        }
        if !self.options.preserve_all && there.as_ref().is_ok_and(|there| !there.is_file() && !there.is_symlink()) {
            let what = "is a device or a pipe and was not replaced: choose another target";
            return Err(FileError::InTheWay(place.into(), what));
        }
        let Ok(there) = there else { return self.make_or_link(job, false).await };
        if self.is_as_it_was(entry, place).await? {
            return self.make_or_link(job, true).await;
        }
        if !self.replacing().allows(place) {
            self.count_kept(entry);
            return Ok(Prepared::Kept);
        }
        self.examine(&job.key, place, &there).await;
        // A file with contents makes way for itself when it gets its name.
        let mut moved_to = None;
        if self.is_made_at_once(entry) {
            moved_to = self.replacing().make_way(place).map_err(at(place))?;
        }
        let prepared = self.make_or_link(job, false).await?;
        if prepared == Prepared::Done || moved_to.is_some() {
            self.replaces(place, moved_to.as_deref());
        }
        Ok(prepared)
    }

    /// Takes an entry that the caller has found in its place.
    pub(super) async fn accept(&mut self, job: &Job) -> Result<Prepared, FileError> {
        self.make_or_link(job, true).await
    }

    /// Whether [`Self::make_or_link`] itself puts this entry in the place of another file.
    fn is_made_at_once(&self, entry: &Entry) -> bool {
        match entry.kind {
            Kind::File => self.options.dry_run || self.first_name(entry).is_some(),
            Kind::Symlink => true,
            Kind::Fifo | Kind::Socket | Kind::CharDevice | Kind::BlockDevice if MAKES_SPECIAL => {
                self.options.preserve_all
            }
            _ => false,
        }
    }

    /// The path at which another name of this file has been restored.
    fn first_name(&self, entry: &Entry) -> Option<&Path> {
        let (first, first_entry) = self.linked.get(&self.link_group(entry)?)?;
        (first_entry.identity() == entry.identity()).then_some(first)
    }

    /// Creates a file, or a hard link if another of its names exists. `same` means that the content is in place.
    async fn make_or_link(&mut self, job @ Job { entry, place, .. }: &Job, same: bool) -> Result<Prepared, FileError> {
        if self.options.dry_run {
            let (files, bytes) = if same { (0, 0) } else { (1, entry.size) };
            self.stats.same += u64::from(same);
            (self.stats.files, self.stats.bytes) = (self.stats.files + files, self.stats.bytes + bytes);
            return Ok(Prepared::Done);
        }
        self.attributes(entry)?;
        let group = self.link_group(entry);
        if let Some(first) = self.first_name(entry) {
            let is_linked = same && is_same_file(first, place);
            // The existing file stays until the link replaces it.
            let temporary = place.with_file_name(format!(".potluck-{}", std::process::id()));
            let made = || fs::hard_link(first, &temporary).and_then(|()| replace(&temporary, place));
            if is_linked || made().is_ok() {
                self.stats.same += u64::from(is_linked);
                self.stats.files += u64::from(!is_linked);
                self.advance(entry.size);
                return Ok(Prepared::Done);
            }
            // Some file systems have no hard links, so fall back to a copy.
        }
        if entry.kind == Kind::File && !same {
            return Ok(Prepared::NeedsContent);
        }
        self.make_new(job, same).await?;
        self.linked.extend(group.map(|group| (group, (place.clone(), entry.clone()))));
        Ok(Prepared::Done)
    }

    /// Creates a link or a special file. With `same`, only sets the metadata.
    async fn make_new(&mut self, job @ Job { entry, place, .. }: &Job, same: bool) -> Result<(), FileError> {
        match entry.kind {
            Kind::File => self.confirm(job),
            _ if same => {
                self.stats.same += 1;
                if self.options.preserve_all {
                    self.set_metadata(place, entry);
                }
                Ok(())
            }
            Kind::Symlink => self.link(entry, place).await,
            Kind::Fifo | Kind::Socket | Kind::CharDevice | Kind::BlockDevice if self.options.preserve_all => {
                self.special(entry, place)
            }
            Kind::Other(kind) => {
                Err(FileError::Unsupported(format!("a newer Potluck is needed for this kind of file ({kind})")))
            }
            _ => Err(FileError::Unsupported("not a file, folder or link: 'potluck restore' can create it".into())),
        }
    }

    /// Takes a file whose content is in place. Whoever wrote it may not have synced it.
    fn confirm(&mut self, job @ Job { entry, place, .. }: &Job) -> Result<(), FileError> {
        self.advance(entry.size);
        if !self.was_finished(entry, place) && !self.reader.is_of_gift() {
            // Opening a cloud's placeholder would download it.
            let is_here = fs::symlink_metadata(place).is_ok_and(|there| !there.is_placeholder());
            let file = is_here.then(|| open_to_sync(place));
            self.set_metadata(place, entry);
            // A file that cannot be opened gets no note, so the next run compares it again.
            if let Some(Ok(file)) = file {
                return self.renamer.add(job.clone(), file, None).map_err(at(place));
            }
        }
        self.stats.same += 1;
        Ok(())
    }

    /// Whether the file at `place` has the entry's content.
    pub(super) async fn is_there(&self, entry: &Entry, place: &Path) -> Result<bool, FileError> {
        let there = fs::symlink_metadata(place).ok().filter(|there| there.is_file() && there.len() == entry.size);
        let Some(there) = there else { return Ok(false) };
        if there.is_placeholder() {
            return Ok(there.mtime_ns() == entry.mtime_ns);
        }
        if self.reader.is_of_gift() && entry.size > INLINE_LIMIT as u64 {
            // A disk rounds a time by less than its own step.
            let step = TIME_STEPS_NS.into_iter().find(|step| there.mtime_ns().unsigned_abs().is_multiple_of(*step));
            return Ok(there.mtime_ns().abs_diff(entry.mtime_ns) < step.unwrap_or(1));
        }
        let file = fs::File::open(place).map_err(at(place))?;
        let metadata = file.metadata().map_err(at(place))?;
        match self.reader.matches(entry, Bounded::new(file, &metadata)).await {
            // An unreadable file counts as different.
            Err(SessionError::Source(_)) => Ok(false),
            matches => Ok(matches?),
        }
    }

    /// Whether `place` already holds this entry, apart from metadata.
    pub(super) async fn is_as_it_was(&self, entry: &Entry, place: &Path) -> Result<bool, FileError> {
        match entry.kind {
            Kind::File => Ok(self.was_finished(entry, place) || self.is_there(entry, place).await?),
            Kind::Symlink => {
                let target = self.reader.open(entry.clone()).read_at(0, TARGET_LIMIT).await?;
                Ok(fs::read_link(place).is_ok_and(|there| *names::slashed(&there) == target))
            }
            // A pipe or a device has no content to lose.
            _ => Ok(fs::symlink_metadata(place).is_ok_and(|there| !there.is_file() && !there.is_symlink())),
        }
    }

    /// Opens the temporary file, which may have a start already, and a local file that may have more of the chunks.
    fn begin(&mut self, entry: &Entry, place: &Path) -> io::Result<(SparseWriter, Option<fs::File>)> {
        if entry.size <= SMALL {
            return Ok((SparseWriter::new(entry, place)?, None));
        }
        let partial = self.partial.remove(place);
        let left = self.leftovers.of(place);
        if let Some((left, finished)) = left.as_ref().zip(self.finished.as_mut())
            && let Some(start) = finished.start_in(entry, left)
            && let Ok(temporary) = TempFile::adopt(left, place)
        {
            finished.save_start(entry, (&temporary.name.path, &temporary.file), start)?;
            self.advance(start);
            return Ok((SparseWriter::after(entry, temporary, start), temporary::older(place)));
        }
        let older = partial.or_else(|| temporary::older(left.as_deref().unwrap_or(place)));
        Ok((SparseWriter::new(entry, place)?, older))
    }

    /// Writes a file and hands it to the renamer. Its bytes come from `shared` as far as that has them.
    pub(super) async fn write(&mut self, job: &Job, shared: Option<&mut OrderedFiles>) -> Result<(), FileError> {
        let TempFile { file, name } = self.fetch(job, shared).await?;
        self.renamer.add(job.clone(), file, Some(name)).map_err(at(&job.place))
    }

    /// Writes a whole file under its temporary name. It is not synced yet.
    pub(super) async fn fetch(&mut self, job: &Job, shared: Option<&mut OrderedFiles>) -> Result<TempFile, FileError> {
        let Job { entry, place, .. } = job;
        let (mut writer, older) = match shared {
            Some(_) => (SparseWriter::new(entry, place).map_err(at(place))?, None),
            None => self.begin(entry, place).map_err(at(place))?,
        };
        let Err(error) = self.fill(&mut writer, job, shared, older).await else {
            return self.finish(writer, job).await;
        };
        self.overcounted += writer.position();
        let is_retried = matches!(error, FileError::Session(_)) && !self.options.wait.is_zero();
        if is_retried && writer.position() > SMALL && self.partial.len() < PARTIAL_LIMIT {
            self.partial.insert(place.into(), writer.into_file().map_err(at(place))?);
        }
        Err(error)
    }

    async fn fill(
        &mut self,
        writer: &mut SparseWriter,
        Job { entry, place, .. }: &Job,
        shared: Option<&mut OrderedFiles>,
        older: Option<fs::File>,
    ) -> Result<(), FileError> {
        // An empty file is progress too.
        if entry.size == 0 {
            self.advance(0);
        }
        if let Some(shared) = shared {
            while let Some(bytes) = shared.next_bytes().await {
                self.append(writer, entry, &bytes).map_err(at(place))?;
            }
        }
        if writer.position() < entry.size {
            let mut stream = self.reader.open(entry.clone()).stream_from(writer.position(), older);
            while let Some(bytes) = stream.next().await {
                self.append(writer, entry, &bytes?).map_err(at(place))?;
            }
        }
        Ok(())
    }

    /// Writes more of a file, and saves the place in a large one from time to time.
    fn append(&mut self, writer: &mut SparseWriter, entry: &Entry, bytes: &[u8]) -> io::Result<()> {
        if entry.size <= SMALL { writer.write(bytes) } else { simulated::block_in_place(|| writer.write(bytes)) }?;
        self.advance(bytes.len() as u64);
        let position = writer.position();
        if let Some(finished) = self.finished.as_mut().filter(|it| position > SMALL && it.is_due()) {
            let TempFile { file, name } = &mut writer.temporary;
            finished.save_start(entry, (&name.path, file), position)?;
            name.is_kept = true;
        }
        Ok(())
    }

    /// Sets a written file's length and metadata, and verifies it if asked to.
    async fn finish(&mut self, writer: SparseWriter, Job { entry, place, .. }: &Job) -> Result<TempFile, FileError> {
        let TempFile { file, mut name } = writer.end().map_err(at(place))?;
        if self.options.verify && !self.is_there(entry, &name.path).await? {
            name.is_kept = false;
            return Err(FileError::InTheWay(place.into(), "differs from the data that was written"));
        }
        self.stats.metadata_errors.set_metadata(&name.path, place, entry, self.options.preserve_all);
        Ok(TempFile { file, name })
    }

    async fn link(&mut self, entry: &Entry, place: &Path) -> Result<(), FileError> {
        let target = self.reader.open(entry.clone()).read_at(0, TARGET_LIMIT).await?;
        make_link(&OsStr::from_bytes(&target), place).map_err(at(place))?;
        if self.options.preserve_all {
            self.set_metadata(place, entry);
        }
        self.stats.files += 1;
        Ok(())
    }

    /// A pipe, a socket or a device.
    fn special(&mut self, entry: &Entry, place: &Path) -> Result<(), FileError> {
        if !MAKES_SPECIAL {
            return Err(FileError::Unsupported("pipes, sockets and devices can be restored only on Linux".into()));
        }
        let device = self.attributes(entry)?.device;
        if fs::symlink_metadata(place).is_ok() {
            fs::remove_file(place).map_err(at(place))?;
        }
        make_special(place, entry.kind, device).map_err(at(place))?;
        self.set_metadata(place, entry);
        self.stats.files += 1;
        Ok(())
    }

    pub(super) fn attributes(&self, entry: &Entry) -> Result<Attributes, FileError> {
        if !self.options.preserve_all {
            return Ok(Attributes::default());
        }
        Attributes::of(entry).map_err(|error| FileError::Unsupported(error.to_string()))
    }

    fn set_metadata(&mut self, place: &Path, entry: &Entry) {
        self.stats.metadata_errors.set_metadata(place, place, entry, self.options.preserve_all);
    }
}
