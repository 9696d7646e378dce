//! Creates one file, link or device in an existing folder. Content that is already in place is not fetched.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::Bytes;

use super::finished::Finished;
use super::sparse::SparseWriter;
use super::{RestoreOptions, RestoreStats};
use crate::archive::error::{FileError, at};
use crate::archive::local::{Bounded, is_empty_folder};
use crate::archive::report::{Event, Reporter};
use crate::archive::temporary::{self, Leftovers, TempFile};
use crate::os::files::{MAKES_SPECIAL, make_link, make_special, replace};
use crate::os::metadata::lstat;
use crate::os::simulated;
use crate::os::{FileIdentity, FileMetadata, NameBytes, names};
use crate::session::{Reader, SessionError};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, Kind, TARGET_LIMIT};

/// Files up to this many bytes are fetched in one stream with others.
pub(super) const SMALL: u64 = 16 << 20;

/// Most partial files kept for a retry.
const PARTIAL_LIMIT: usize = 16;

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
    /// `None` in a dry run, and for a small file alone.
    pub(super) finished: Option<Finished>,
}

impl<'a> Files<'a> {
    pub(super) fn new(
        reader: &'a Reader,
        reporter: &'a dyn Reporter,
        options: RestoreOptions,
        finished: Option<Finished>,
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
            finished,
        }
    }

    fn advance(&mut self, bytes: u64) {
        self.reporter.report(Event::Advanced(bytes.saturating_sub(self.overcounted)));
        self.overcounted = self.overcounted.saturating_sub(bytes);
    }

    pub(super) fn replaces(&mut self, path: &Path) {
        self.stats.replaced += 1;
        self.reporter.report(Event::Replaced { path, nth: self.stats.replaced });
    }

    /// Whether a file can be batched: it is small, has no hard links, and nothing exists at its path.
    pub(super) fn is_small(&self, entry: &Entry, place: &Path) -> bool {
        let is_linked = || self.attributes(entry).is_ok_and(|attributes| attributes.linked.is_some());
        let may_be = entry.kind == Kind::File && entry.size <= SMALL && !self.options.dry_run;
        may_be && !is_linked() && fs::symlink_metadata(place).is_err()
    }

    pub(super) async fn write_parts(&mut self, entry: &Entry, parts: &[Bytes], place: &Path) -> Result<(), FileError> {
        let mut writer = SparseWriter::new(entry, place).map_err(at(place))?;
        for part in parts {
            writer.write(part).map_err(at(place))?;
        }
        self.finish(writer, entry, place)?;
        self.advance(entry.size);
        self.check(entry, place).await
    }

    /// Verifies a written file if asked to, and counts it.
    async fn check(&mut self, entry: &Entry, place: &Path) -> Result<(), FileError> {
        if self.options.verify && !self.is_there(entry, place).await? {
            return Err(FileError::InTheWay(place.into(), "differs from the data that was written"));
        }
        self.stats.files += 1;
        self.stats.bytes += entry.size;
        self.note(entry, place);
        Ok(())
    }

    fn note(&mut self, entry: &Entry, place: &Path) {
        self.finished.iter_mut().for_each(|finished| finished.add(entry, place));
    }

    fn was_finished(&self, entry: &Entry, place: &Path) -> bool {
        self.finished.as_ref().is_some_and(|finished| finished.has(entry, place))
    }

    /// Creates anything but a folder.
    pub(super) async fn make(&mut self, entry: Entry, place: &Path) -> Result<(), FileError> {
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
        let same = there.is_ok() && self.is_as_it_was(&entry, place).await?;
        if there.is_ok() && !same && self.options.keep {
            self.stats.kept += 1;
            self.advance(entry.size);
            return Ok(());
        }
        self.make_or_link(entry, place, same).await?;
        if there.is_ok() && !same {
            self.replaces(place);
        }
        Ok(())
    }

    /// Creates a file, or a hard link if another of its names exists. `same` means that the content is in place.
    async fn make_or_link(&mut self, entry: Entry, place: &Path, same: bool) -> Result<(), FileError> {
        if self.options.dry_run {
            let (files, bytes) = if same { (0, 0) } else { (1, entry.size) };
            self.stats.same += u64::from(same);
            (self.stats.files, self.stats.bytes) = (self.stats.files + files, self.stats.bytes + bytes);
            return Ok(());
        }
        let attributes = self.attributes(&entry)?;
        let group = attributes.linked.map(|file_system| (file_system, attributes.inode));
        if let Some((first, first_entry)) = group.and_then(|group| self.linked.get(&group))
            && first_entry.identity() == entry.identity()
        {
            let inode = |path: &Path| lstat(path).map(|there| (there.dev(), there.ino())).ok();
            let is_linked = same && inode(first) == inode(place);
            // The existing file stays until the link replaces it.
            let temporary = place.with_file_name(format!(".potluck-link-{}", std::process::id()));
            let made = || fs::hard_link(first, &temporary).and_then(|()| replace(&temporary, place));
            if is_linked || made().is_ok() {
                self.stats.same += u64::from(is_linked);
                self.stats.files += u64::from(!is_linked);
                self.advance(entry.size);
                return Ok(());
            }
            // Some file systems have no hard links, so fall back to a copy.
            return self.make_new(entry, place, same).await;
        }
        let first = group.map(|group| (group, (place.into(), entry.clone())));
        self.make_new(entry, place, same).await?;
        self.linked.extend(first);
        Ok(())
    }

    /// Creates anything but a folder or a hard link. With `same`, only sets the metadata.
    async fn make_new(&mut self, entry: Entry, place: &Path, same: bool) -> Result<(), FileError> {
        match entry.kind {
            Kind::File => self.file(entry, place, same).await,
            _ if same => {
                self.stats.same += 1;
                if self.options.preserve_all {
                    self.set_metadata(place, &entry);
                }
                Ok(())
            }
            Kind::Symlink => self.link(&entry, place).await,
            Kind::Fifo | Kind::Socket | Kind::CharDevice | Kind::BlockDevice if self.options.preserve_all => {
                self.special(&entry, place)
            }
            Kind::Other(kind) => {
                Err(FileError::Unsupported(format!("a newer Potluck is needed for this kind of file ({kind})")))
            }
            _ => Err(FileError::Unsupported("not a file, folder or link: 'potluck restore' can create it".into())),
        }
    }

    async fn file(&mut self, entry: Entry, place: &Path, same: bool) -> Result<(), FileError> {
        if same {
            if !self.was_finished(&entry, place) {
                self.set_metadata(place, &entry);
                self.note(&entry, place);
            }
            self.stats.same += 1;
            self.advance(entry.size);
        } else {
            self.write(&entry, place).await?;
            self.check(&entry, place).await?;
        }
        Ok(())
    }

    /// Whether the file at `place` has the entry's content.
    pub(super) async fn is_there(&self, entry: &Entry, place: &Path) -> Result<bool, FileError> {
        let there = fs::symlink_metadata(place).ok().filter(|there| there.is_file() && there.len() == entry.size);
        let Some(there) = there else { return Ok(false) };
        if there.is_placeholder() {
            return Ok(there.mtime_ns() == entry.mtime_ns);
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
    async fn is_as_it_was(&self, entry: &Entry, place: &Path) -> Result<bool, FileError> {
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
        let (partial, left) = (self.partial.remove(place), self.leftovers.of(place));
        if let Some((left, finished)) = left.as_ref().zip(self.finished.as_mut())
            && let Some(start) = finished.start_in(entry, left)
            && let Ok(temporary) = TempFile::adopt(left, place)
        {
            finished.save_start(entry, (&temporary.path, &temporary.file), start)?;
            self.advance(start);
            return Ok((SparseWriter::after(entry, temporary, start), temporary::older(place)));
        }
        let older = partial.or_else(|| temporary::older(left.as_deref().unwrap_or(place)));
        Ok((SparseWriter::new(entry, place)?, older))
    }

    async fn write(&mut self, entry: &Entry, place: &Path) -> Result<(), FileError> {
        let (mut writer, older) = self.begin(entry, place).map_err(at(place))?;
        let mut stream = self.reader.open(entry.clone()).stream_from(writer.position(), older);
        loop {
            match stream.next().await {
                None => return self.finish(writer, entry, place),
                Some(Ok(bytes)) => {
                    simulated::block_in_place(|| writer.write(&bytes)).map_err(at(place))?;
                    self.advance(bytes.len() as u64);
                    if let Some(finished) = self.finished.as_mut().filter(|it| writer.position() > SMALL && it.is_due())
                    {
                        let (position, temporary) = (writer.position(), &mut writer.temporary);
                        finished.save_start(entry, (&temporary.path, &temporary.file), position).map_err(at(place))?;
                        temporary.is_kept = true;
                    }
                }
                Some(Err(error)) => {
                    self.overcounted += writer.position();
                    if writer.position() > SMALL && self.partial.len() < PARTIAL_LIMIT && !self.options.wait.is_zero() {
                        self.partial.insert(place.into(), writer.into_file().map_err(at(place))?);
                    }
                    return Err(error.into());
                }
            }
        }
    }

    /// Sets a written file's length and metadata, and renames it into place.
    fn finish(&mut self, writer: SparseWriter, entry: &Entry, place: &Path) -> Result<(), FileError> {
        let temporary = writer.end().map_err(at(place))?;
        self.stats.metadata_errors.set_metadata(&temporary.path, place, entry, self.options.preserve_all);
        temporary.finish(place).map_err(at(place))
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
