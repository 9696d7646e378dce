//! One pass of a backup over its source. It decides which files to read and builds their entries.

mod room;

use std::collections::{HashSet, VecDeque};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use tokio::time::Instant;

use self::room::Room;
use super::parent::{ParentScan, Unread};
use super::related::Related;
use super::skipped::Skipped;
use super::stat::{if_unchanged, is_unmodified, stamp};
use super::{Backup, BackupStats};
use crate::archive::error::{FileError, StoreError};
use crate::archive::local::{Bounded, allocated_len, is_empty_folder, open};
use crate::archive::report::{Event, Reporter, leave_out};
use crate::archive::secrets::{SEARCHED, Secret, Secrets};
use crate::archive::upload::{OpenStream, checkpoint};
use crate::archive::vanished::Vanished;
use crate::archive::walk::{Found, Unreadable, Walk};
use crate::os::metadata::{Stat, kind};
use crate::os::simulated;
use crate::os::xattrs::xattrs;
use crate::os::{FileIdentity, FileMetadata, Xattrs, names};
use crate::session::{
    CHECKPOINT_INTERVAL, Draft, Holes, Journal, ListedSnapshot, Preparing, Progress, Reader, SessionError, Taken,
    Writer,
};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, Kind};
use crate::vault::path::check_key;
use crate::vault::snapshot::Snapshot;

/// Most changes queued behind a file that is still being read.
const QUEUE_LIMIT: usize = 4096;

/// Reports end of file once `stop` is set, so that the chunks read so far are kept.
struct Stoppable<R> {
    file: R,
    stop: Arc<AtomicBool>,
}

impl<R: Read> Read for Stoppable<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.stop.load(Ordering::Relaxed) { Ok(0) } else { self.file.read(buffer) }
    }
}

impl Holes for Stoppable<Bounded> {
    fn skip_zeros(&mut self, block: usize, most: usize) -> io::Result<usize> {
        if self.stop.load(Ordering::Relaxed) { Ok(0) } else { self.file.skip_zeros(block, most) }
    }
}

/// Names a file as it is now.
fn name_in(journal: &Journal, key: &[u8], metadata: &Stat) -> i64 {
    let (ctime_ns, inode) = stamp(metadata);
    let numbers = [metadata.len(), inode, metadata.mtime_ns().cast_unsigned(), ctime_ns.cast_unsigned()];
    journal.name(&[key, numbers.map(u64::to_le_bytes).as_flattened()])
}

/// A change to the snapshot's tree, in order.
enum Step {
    Done(Bytes, Option<Entry>),
    Reading(Box<Reading>),
}

struct Reading {
    key: Bytes,
    path: PathBuf,
    /// Complete except for the content.
    entry: Entry,
    old: Option<Entry>,
    metadata: Stat,
    source: Preparing<Stoppable<Bounded>>,
}

pub(super) struct Pass<'a> {
    backup: &'a Backup<'a>,
    reporter: &'a dyn Reporter,
    pub(super) related: Related,
    /// The parent's files are known to hold no secret.
    pub(super) is_parent_screened: bool,
    vanished: Vanished,
    pub(super) skipped: Skipped,
    missing: Unread,
    /// Device numbers in order of first appearance.
    file_systems: Vec<u64>,
    steps: VecDeque<Step>,
    reading: usize,
    /// Bytes of the files that were opened.
    opened: u64,
    /// Unchanged files whose data the cluster has lost.
    lost: u64,
    /// A stream cannot be read twice, so such a pass must not be repeated.
    pub(super) has_opened_stream: bool,
    pub(super) stats: BackupStats,
    /// Has the place in a large file.
    pub(super) journal: Journal,
}

/// The snapshot under construction.
pub(super) struct Work {
    pub(super) draft: Draft,
    pub(super) header: Snapshot,
    pub(super) begun: Instant,
    /// The key of the incomplete snapshot that this one replaces.
    pub(super) replaces: Option<Bytes>,
}

impl<'a> Pass<'a> {
    /// Starts a pass and reports the named paths that are missing.
    pub(super) fn new(backup: &'a Backup<'a>, reporter: &'a dyn Reporter) -> Self {
        let job = Vec::from_iter([&b"backup"[..]].into_iter().chain(backup.source.paths.iter().map(|path| &path[..])));
        let mut pass = Self {
            journal: backup.session.journal(&job),
            backup,
            reporter,
            related: Related::default(),
            is_parent_screened: false,
            vanished: Vanished::default(),
            skipped: Skipped::of(backup.session.folder().path(), &backup.source.paths),
            missing: Unread::default(),
            file_systems: Vec::new(),
            steps: VecDeque::new(),
            reading: 0,
            opened: 0,
            lost: 0,
            has_opened_stream: false,
            stats: BackupStats::default(),
        };
        for Unreadable { path, error } in &backup.source.missing {
            pass.missing.add(path);
            pass.stats.lacks_root = true;
            pass.leave_out(path, FileError::Read(io::Error::new(error.kind(), error.to_string())));
        }
        pass
    }

    /// Reads the source into the draft. `reader` reads the parent snapshot.
    pub(super) async fn run(
        &mut self,
        writer: &mut Writer,
        work: &mut Work,
        reader: &Reader,
    ) -> Result<(), StoreError> {
        if let Some(open) = self.backup.source.stream {
            return self.store_stream(open, writer, work, reader).await;
        }
        self.keep_unmounted_roots(reader).await?;
        Ok(self.store(writer, work, reader).await?)
    }

    /// Whether an entry can stay. One that lacks attributes is rebuilt, so that every run warns about it.
    fn is_same(&self, old: &Entry, found: &Found) -> bool {
        !self.backup.options.reread
            && if_unchanged(old, found).is_some_and(|had| !had.lacks_xattrs && had.above == found.above)
    }

    /// An entry in the parent or a related snapshot that already has the file's content.
    async fn known(&mut self, old: Option<&Entry>, found: &Found) -> Option<Entry> {
        match old {
            _ if self.backup.options.reread => None,
            Some(old) if if_unchanged(old, found).is_some() => Some(old.clone()),
            _ => self.related.entry(found).await,
        }
    }

    fn report_walk(&self, walk: &Walk<'_>) {
        walk.stores.iter().for_each(|store| self.reporter.report(Event::NodeStore(store)));
        walk.snapshots.iter().for_each(|folder| self.reporter.report(Event::MountedSnapshots(folder)));
        self.reporter.report(Event::Patterns(self.backup.source.filter.patterns.warnings()));
    }

    /// A named folder that has become empty is probably an unmounted disk. Keeps the parent's files in it.
    async fn keep_unmounted_roots(&mut self, reader: &Reader) -> Result<(), SessionError> {
        for root in &self.backup.source.roots {
            let Ok(mut listing) = reader.list(names::stored(root)) else { continue };
            if is_empty_folder(root) && self.backup.source.awaits_disk(root) && listing.next().await?.is_some() {
                self.missing.add(root);
                self.lacks_disk(root);
            }
        }
        Ok(())
    }

    fn lacks_disk(&mut self, place: &Path) {
        self.stats.lacks_root = true;
        self.leave_out(place, FileError::Unmounted);
    }

    /// Reports the absent disks that the scan of the parent has met.
    fn report_disks(&mut self, parent: &mut ParentScan<'_>) {
        parent.absent.drain(..).for_each(|place| self.lacks_disk(&place));
    }

    /// The secrets that a file must not hold. A file that the user has named may hold any.
    fn secrets(&self, found: &Found) -> Option<Secrets> {
        let is_searched = found.metadata.is_file() && SEARCHED.contains(&found.metadata.len()) && !found.named;
        is_searched.then(|| Secrets::of(self.backup.session))
    }

    /// Searches a file that is not going to be read, unless it `is_same` as in a parent that was searched.
    fn holds_secret(&self, found: &Found, old: Option<&Entry>, is_same: bool) -> bool {
        let secrets = self.secrets(found).filter(|_| !(is_same && self.is_parent_screened));
        let Some(secret) = secrets.and_then(|secrets| open(&found.path).ok()?.secret(secrets)) else { return false };
        self.reporter.report(Event::Secret { path: &found.path, secret, was_stored: old.is_some() });
        true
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
                    let (old, gone) = parent.until(Some(&found.key.clone().into())).await?;
                    self.stats.gone += gone.len() as u64;
                    if parent.lacks_disk(&found, old.as_ref()).await? || found.metadata.is_placeholder() {
                        continue;
                    }
                    let is_same = old.as_ref().is_some_and(|old| self.is_same(old, &found));
                    if self.holds_secret(&found, old.as_ref(), is_same) {
                        self.stats.gone += u64::from(old.is_some());
                        continue;
                    }
                    let same = self.known(old.as_ref(), &found).await.is_some();
                    let to_read = if same { 0 } else { bytes };
                    self.count(old.is_some(), same, to_read);
                    self.stats.allocated += to_read.min(allocated_len(&found.metadata));
                    Progress::add(&self.backup.progress.bytes_read, bytes);
                }
                Err(unreadable) => {
                    parent.unread.add(&unreadable.path);
                    self.leave_out(&unreadable.path, FileError::Read(unreadable.error));
                }
            }
        }
        self.stats.gone += parent.until(None).await?.1.len() as u64;
        self.report_disks(&mut parent);
        self.report_walk(&walk);
        Ok(())
    }

    fn count(&mut self, was_there: bool, same: bool, bytes: u64) {
        let counter = match (was_there, same) {
            (_, true) => &mut self.stats.unchanged,
            (true, false) => &mut self.stats.changed,
            (false, false) => &mut self.stats.new,
        };
        *counter += 1;
        self.stats.bytes += bytes;
    }

    pub(super) fn stopped(&self) -> bool {
        self.backup.stop.load(Ordering::Relaxed)
    }

    async fn store(&mut self, writer: &mut Writer, work: &mut Work, reader: &Reader) -> Result<(), SessionError> {
        let mut parent = ParentScan::new(reader, self.backup.source, self.missing.clone()).await?;
        let mut walk = self.backup.source.walk();
        let mut unchecked = Some(Room::of(self.backup.session).await);
        let named: HashSet<&PathBuf> = self.backup.source.roots.iter().collect();
        for found in &mut walk {
            if self.stopped() {
                break;
            }
            match found {
                Ok(found) => self.found(writer, &mut parent, found).await?,
                Err(unreadable) => {
                    self.stats.lacks_root |= named.contains(&unreadable.path);
                    parent.unread.add(&unreadable.path);
                    self.leave_out(&unreadable.path, FileError::Read(unreadable.error));
                }
            }
            self.report_disks(&mut parent);
            if let Some(room) = unchecked.take_if(|room| room.matters_for(self.opened)) {
                self.check_room(room, writer, reader).await?;
            }
            self.drain(writer, work, self.backup.options.read_concurrency).await?;
            self.checkpoint(writer, work).await?;
        }
        if !self.stopped() {
            self.gone(parent.until(None).await?.1);
            self.report_disks(&mut parent);
            self.report_walk(&walk);
        }
        self.drain(writer, work, 0).await
    }

    fn gone(&mut self, keys: Vec<Bytes>) {
        self.stats.gone += keys.len() as u64;
        self.steps.extend(keys.into_iter().map(|key| Step::Done(key, None)));
    }

    async fn found(&mut self, writer: &Writer, parent: &mut ParentScan<'_>, found: Found) -> Result<(), SessionError> {
        let key = Bytes::from(found.key.clone());
        if let Err(error) = check_key(&key) {
            self.leave_out(&found.path, FileError::Session(error.into()));
            return Ok(());
        }
        let (old, gone) = parent.until(Some(&key)).await?;
        self.gone(gone);
        if parent.lacks_disk(&found, old.as_ref()).await? {
            return Ok(());
        }
        if found.metadata.is_placeholder() {
            self.skipped.placeholders += 1;
            return Ok(());
        }
        let mut is_same = old.as_ref().is_some_and(|old| self.is_same(old, &found));
        let mut known = if is_same { None } else { self.known(old.as_ref(), &found).await };
        if let Some(stored) = if is_same { &old } else { &known }
            && writer.has_lost(stored).await
        {
            self.lost += 1;
            self.reporter.report(Event::Lost { path: &found.path, nth: self.lost });
            (is_same, known) = (false, None);
        }
        let is_to_read = !is_same && known.is_none() && found.metadata.is_file();
        if !is_to_read && self.holds_secret(&found, old.as_ref(), is_same) {
            self.gone(Vec::from_iter(old.map(|_| key)));
            return Ok(());
        }
        if is_same {
            self.count(true, true, 0);
            Progress::add(&self.backup.progress.bytes_read, found.size());
            return Ok(());
        }
        let file = is_to_read.then(|| open(&found.path).map(|file| file.screened(self.secrets(&found)))).transpose();
        match file.and_then(|file| Ok((self.entry(&found)?, file))) {
            Ok((entry, Some(file))) => {
                let source = writer.prepare_sparse(Stoppable { file, stop: self.backup.stop.clone() });
                self.opened = self.opened.saturating_add(found.size());
                let Found { path, metadata, .. } = found;
                self.steps.push_back(Step::Reading(Box::new(Reading { key, path, entry, old, metadata, source })));
                self.reading += 1;
            }
            Ok((mut entry, None)) => {
                self.count(old.is_some(), known.is_some(), 0);
                if let Some(known) = known.filter(|known| known.kind == Kind::File) {
                    Progress::add(&self.backup.progress.bytes_read, known.size);
                    (entry.size, entry.content) = (known.size, known.content);
                }
                self.steps.push_back(Step::Done(key, Some(entry)));
            }
            Err(error) if self.vanished.has(&found.path, found.origin, &error) => {
                self.gone(Vec::from_iter(old.map(|_| key)))
            }
            // An unreadable file keeps its entry from the parent.
            Err(error) => self.cannot_read(&found.path, error, old.as_ref()),
        }
        Ok(())
    }

    /// Builds an entry, still without a regular file's content.
    fn entry(&mut self, found: &Found) -> io::Result<Entry> {
        let metadata = &found.metadata;
        let kind = kind(metadata);
        let mut entry = match kind {
            Kind::Symlink => Entry::symlink(names::slashed(&found.path.read_link()?).into_owned()),
            kind => Entry::inline(kind, Bytes::new()),
        };
        if found.above && simulated::is_on() {
            // These folders belong to the real machine.
            Attributes { above: true, ..Attributes::default() }.give(&mut entry);
            return Ok(entry);
        }
        entry.mode = metadata.mode() & 0o7777;
        entry.mtime_ns = metadata.mtime_ns();
        let linked = (metadata.nlink() > 1 && !metadata.is_dir()).then(|| self.file_system(metadata.dev()));
        let (xattrs, lacking) = match xattrs(&found.path, &self.backup.source.filter.excludes.xattrs) {
            Ok(Xattrs { kept, lacking }) => {
                let mut lacking = lacking.into_iter();
                (kept, lacking.next().map(|(name, why)| FileError::XattrsDropped(name, lacking.len(), why)))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(error),
            // A dead mount that the walk has not entered.
            Err(error) if error.kind() == io::ErrorKind::NotConnected && found.mounted => (Vec::new(), None),
            Err(error) => (Vec::new(), Some(FileError::XattrsUnreadable(error))),
        };
        // The folders above the named paths were not asked for, so they get no warning.
        let lacking = lacking.filter(|_| !found.above);
        let lacks_xattrs = lacking.is_some();
        if let Some(reason) = lacking {
            self.leave_out(&found.path, reason);
        }
        let (ctime_ns, inode) = stamp(metadata);
        let attributes = Attributes {
            owner: metadata.owner().filter(|_| !simulated::is_on()),
            ctime_ns,
            inode,
            linked,
            device: match kind {
                Kind::CharDevice | Kind::BlockDevice => metadata.rdev(),
                _ => found.mounted.into(),
            },
            xattrs,
            sparse: metadata.is_file() && allocated_len(metadata) < metadata.len(),
            lacks_xattrs,
            above: found.above,
            atime_ns: None,
        };
        // Every drive is a hidden system folder, which a restored one must not be.
        if let Some(flags) = metadata.flags().filter(|_| found.path.parent().is_some()) {
            Attributes::give_flags(&mut entry, flags);
        }
        attributes.give(&mut entry);
        Ok(entry)
    }

    /// Numbers the file systems within this backup, because device numbers may change at reboot.
    fn file_system(&mut self, device: u64) -> u64 {
        let known = self.file_systems.iter().position(|known| *known == device);
        let index = known.unwrap_or_else(|| {
            self.file_systems.push(device);
            self.file_systems.len() - 1
        });
        index as u64 + 1
    }

    /// Moves finished steps into the draft, in order, until at most `reading` files are being read.
    async fn drain(&mut self, writer: &mut Writer, work: &mut Work, reading: usize) -> Result<(), SessionError> {
        while self.reading > reading
            || self.steps.len() > QUEUE_LIMIT
            || matches!(self.steps.front(), Some(Step::Done(..)))
        {
            match self.steps.pop_front() {
                None => break,
                Some(Step::Done(key, entry)) => writer.draw(&mut work.draft, key, entry).await?,
                Some(Step::Reading(file)) => {
                    self.reading -= 1;
                    self.take(writer, work, *file).await?;
                    self.checkpoint(writer, work).await?;
                }
            }
        }
        Ok(())
    }

    async fn take(&mut self, writer: &mut Writer, work: &mut Work, file: Reading) -> Result<(), SessionError> {
        let Reading { key, path, entry, old, metadata, source } = file;
        let name = name_in(&self.journal, &key, &metadata);
        let content = match self.upload(writer, work, (source, name), old.as_ref()).await {
            Ok(content) => content,
            Err(SessionError::Source(error)) => {
                let Some(secret) = Secret::behind(&error) else {
                    self.cannot_read(&path, error, old.as_ref());
                    return Ok(());
                };
                self.reporter.report(Event::Secret { path: &path, secret, was_stored: old.is_some() });
                self.stats.gone += u64::from(old.is_some());
                return if old.is_some() { writer.draw(&mut work.draft, key, None).await } else { Ok(()) };
            }
            Err(error) => return Err(error),
        };
        if self.stopped() && content.size() < metadata.len() {
            // A partial file gets no entry. The next backup finds its chunks already sent.
            return Ok(());
        }
        if !is_unmodified(&path, &metadata) {
            self.reporter.report(Event::ChangedWhileRead(&path));
        }
        self.count(old.is_some(), false, content.size());
        Progress::add(&self.backup.progress.files, 1);
        writer.draw_file(&mut work.draft, key, entry, content).await
    }

    /// Uploads a file's chunks, with checkpoints on the way. It goes on where an earlier run has made its last.
    async fn upload(
        &mut self,
        writer: &mut Writer,
        work: &mut Work,
        (source, name): (Preparing<Stoppable<Bounded>>, i64),
        old: Option<&Entry>,
    ) -> Result<Taken, SessionError> {
        let progress = &*self.backup.progress;
        let mut file = writer.begin_file(source, old, progress).await?;
        if !self.backup.options.reread {
            writer
                .resume_file(&mut file, (&self.journal, name), |it, offset| it.file.seek_to(offset), progress)
                .await?;
        }
        loop {
            if let Some(taken) = writer.go_on(&mut file, progress).await? {
                return Ok(taken);
            }
            self.checkpoint(writer, work).await?;
            file.chunks.save(&self.journal, name);
        }
    }

    async fn store_stream(
        &mut self,
        open: OpenStream<'_>,
        writer: &mut Writer,
        work: &mut Work,
        reader: &Reader,
    ) -> Result<(), StoreError> {
        let key = work.header.paths.first().cloned().unwrap_or_default();
        let old = reader.get(&key).await?;
        self.has_opened_stream = true;
        let source =
            writer.prepare(Stoppable { file: open().map_err(StoreError::Stream)?, stop: self.backup.stop.clone() });
        let (mut entry, _) = writer.take(source, old.as_ref(), &self.backup.progress).await?;
        if self.stopped() {
            return Ok(());
        }
        (entry.mode, entry.mtime_ns) = (0o600, work.header.time_ms as i64 * 1_000_000);
        self.count(old.is_some(), false, entry.size);
        Ok(writer.draw(&mut work.draft, key, Some(entry)).await?)
    }

    pub(super) async fn keep(
        &self,
        writer: &mut Writer,
        work: &mut Work,
        complete: bool,
    ) -> Result<ListedSnapshot, SessionError> {
        let header = Snapshot {
            complete,
            left_out: self.stats.left_out,
            new_bytes: self.backup.progress.bytes_new.load(Ordering::Relaxed),
            took_ms: work.begun.elapsed().as_millis() as u64,
            ..work.header.clone()
        };
        let kept = writer.keep(&mut work.draft, header, work.replaces.take()).await?;
        work.replaces = Some(kept.key.clone());
        Ok(kept)
    }

    /// Commits an incomplete snapshot if a checkpoint is due.
    async fn checkpoint(&mut self, writer: &mut Writer, work: &mut Work) -> Result<(), SessionError> {
        if !writer.is_checkpoint_due(CHECKPOINT_INTERVAL) {
            return Ok(());
        }
        self.keep(writer, work, false).await?;
        checkpoint(writer, &self.backup.progress, self.reporter).await
    }

    fn leave_out(&mut self, path: &Path, reason: FileError) {
        leave_out(self.reporter, &mut self.stats.left_out, path, reason);
    }

    /// A locked file that has no earlier version is missing, and each backup says so.
    fn cannot_read(&mut self, path: &Path, error: io::Error, old: Option<&Entry>) {
        if !(old.is_some() && potluck_proto::os::is_in_use(&error) && self.skipped.is_locked_again(path)) {
            self.leave_out(path, FileError::Read(error));
        }
    }
}
