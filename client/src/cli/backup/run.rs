//! One pass of a backup over the files: which are read, and what goes into the snapshot for each.

use std::collections::{HashSet, VecDeque};
use std::fs::Metadata;
use std::io::{self, Read};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use bytes::Bytes;

use super::Backup;
use super::about::{is_quiet, kind, nanoseconds, untouched};
use super::former::{Former, Unread};
use super::kin::Kin;
use super::source::{Filter, Found, Walk, is_empty_folder, open};
use super::tally::Tally;
use crate::cli::context::Context;
use crate::cli::human;
use crate::cli::input::{Bounded, solid_len};
use crate::cli::local::Unreadable;
use crate::cli::meter::Meter;
use crate::cli::vanished::Vanished;
use crate::cli::xattrs::{Xattrs, xattrs};
use crate::session::{
    CHECKPOINT_INTERVAL, Draft, Holes, Kept, Preparing, Progress, Reader, Session, SessionError, Writer,
};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, Kind};
use crate::vault::path::check_key;
use crate::vault::snapshot::Snapshot;

/// Most things left out that are named one by one.
const NAMED: u64 = 20;

/// Most changes that wait for a file before them to be read.
const WAITING: usize = 4096;

/// A file that seems to end once it is told to: what was read of it until then is kept.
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

/// A change to the snapshot's tree, in order.
enum Step {
    Done(Bytes, Option<Entry>),
    Reads(Box<Reads>),
}

/// A file that is being read.
struct Reads {
    key: Bytes,
    path: PathBuf,
    /// All but its content.
    entry: Entry,
    old: Option<Entry>,
    metadata: Metadata,
    source: Preparing<Stoppable<Bounded>>,
}

pub(super) struct Run<'a> {
    context: &'a Context<'a>,
    meter: &'a Meter,
    progress: &'a Arc<Progress>,
    stop: Arc<AtomicBool>,
    wish: &'a Backup,
    pub(super) kin: Kin,
    vanished: Vanished,
    missing: Unread,
    /// File systems in the order in which they were met.
    file_systems: Vec<u64>,
    steps: VecDeque<Step>,
    reading: usize,
    pub(super) tally: Tally,
}

pub(super) fn size(found: &Found) -> u64 {
    if found.metadata.is_file() { found.metadata.len() } else { 0 }
}

/// What the snapshot is made of, beside the files.
pub(super) struct Work {
    pub(super) draft: Draft,
    pub(super) about: Snapshot,
    pub(super) begun: Instant,
    /// The incomplete snapshot that this one takes the place of.
    pub(super) former: Option<Bytes>,
}

impl<'a> Run<'a> {
    /// Begins by saying which of the named paths are `missing`.
    pub(super) fn new(
        context: &'a Context<'a>,
        wish: &'a Backup,
        meter: &'a Meter,
        progress: &'a Arc<Progress>,
        stop: &Arc<AtomicBool>,
        missing: &[Unreadable],
    ) -> Self {
        let mut run = Self {
            context,
            meter,
            progress,
            stop: stop.clone(),
            wish,
            kin: Kin::default(),
            vanished: Vanished::default(),
            missing: Unread::default(),
            file_systems: Vec::new(),
            steps: VecDeque::new(),
            reading: 0,
            tally: Tally::default(),
        };
        wish.lacks_much.store(!missing.is_empty(), Ordering::Relaxed);
        for missing in missing {
            run.missing.add(&missing.path);
            run.leave_out(&missing.to_string());
        }
        run
    }

    /// Draws the snapshot: from these folders and files, or from the standard input if there are none.
    pub(super) async fn all(
        &mut self,
        session: &Session,
        writer: &mut Writer,
        work: &mut Work,
        reader: &Reader,
        (roots, filter): (Option<&[PathBuf]>, &Filter),
    ) -> anyhow::Result<()> {
        self.doubt_empty(reader, roots.unwrap_or_default()).await?;
        let Some(roots) = roots else { return self.standard_input(writer, work, reader).await };
        if session.has_quota() {
            // It may still fit: what is known already, or shrinks, takes less.
            self.context.foresee_quota(session, self.bytes_to_read(reader, roots, filter).await?).await;
        }
        self.store(writer, work, reader, roots, filter).await
    }

    /// Whether an entry can stay as it is. One that lacks something is made anew, so that each run says so.
    fn is_same(&self, old: &Entry, found: &Found) -> bool {
        !self.wish.reread && untouched(old, found).is_some_and(|had| !had.lacks_xattrs && had.above == found.above)
    }

    /// An entry with the content of something that need not be read: of the last snapshot, or of another one.
    async fn known(&mut self, old: Option<&Entry>, found: &Found) -> Option<Entry> {
        match old {
            _ if self.wish.reread => None,
            Some(old) if untouched(old, found).is_some() => Some(old.clone()),
            _ => self.kin.entry(found).await,
        }
    }

    /// Says what a whole walk has left out unasked, and what it was asked to leave out in vain.
    fn tell_of(&self, walk: &Walk<'_>, filter: &Filter) {
        let screen = self.context.screen;
        self.meter.aside(|| {
            for store in &walk.stores {
                screen.note(format!(
                    "{} is a node's store and is left out: the cluster repairs what it holds",
                    human::path(store)
                ));
            }
            filter.patterns.tell(screen);
        });
    }

    /// Takes named folders for disks that are not mounted which are empty, and were not in the last snapshot: what it has there stays.
    pub(super) async fn doubt_empty(&mut self, reader: &Reader, roots: &[PathBuf]) -> Result<(), SessionError> {
        for root in roots {
            let Ok(mut listing) = reader.list(root.as_os_str().as_bytes()) else { continue };
            if is_empty_folder(root) && listing.next().await?.is_some() {
                self.missing.add(root);
                self.lacks_disk(root);
            }
        }
        Ok(())
    }

    fn lacks_disk(&mut self, place: &Path) {
        self.wish.lacks_much.store(true, Ordering::Relaxed);
        self.leave_out(&format!(
            "{}: it is empty, and was not in the last snapshot, whose files there stay: is its disk not mounted? If it is meant to be \
             empty, put any file into it",
            human::path(place)
        ));
    }

    /// The same for a folder below where another file system had begun.
    fn is_unmounted(&mut self, former: &mut Former<'_>, old: Option<&Entry>, found: &Found) -> bool {
        let was_mounted = |old: &Entry| old.kind == Kind::Dir && Attributes::of(old).is_ok_and(|had| had.device != 0);
        let had_files = former.next.as_ref().is_some_and(|(next, _)| next.starts_with(&found.key));
        if found.mounted || !had_files || !old.is_some_and(was_mounted) || !is_empty_folder(&found.path) {
            return false;
        }
        former.unread.add(&found.path);
        self.lacks_disk(&found.path);
        true
    }

    /// Counts what would be stored.
    pub(super) async fn look(&mut self, reader: &Reader, roots: &[PathBuf], filter: &Filter) -> anyhow::Result<()> {
        let mut former = Former::new(reader, self.missing.clone()).await?;
        let mut walk = Walk::new(roots, filter);
        for found in &mut walk {
            match found {
                Ok(found) => {
                    let bytes = size(&found);
                    let (old, gone) = former.until(Some(&found.key.clone().into())).await?;
                    self.tally.gone += gone.len() as u64;
                    if self.is_unmounted(&mut former, old.as_ref(), &found) {
                        continue;
                    }
                    let same = self.known(old.as_ref(), &found).await.is_some();
                    let to_read = if same { 0 } else { bytes };
                    self.count(old.is_some(), same, to_read);
                    self.tally.solid += to_read.min(solid_len(&found.metadata));
                    Progress::add(&self.progress.bytes_read, bytes);
                }
                Err(unreadable) => {
                    former.unread.add(&unreadable.path);
                    self.leave_out(&unreadable.to_string());
                }
            }
        }
        self.tally.gone += former.until(None).await?.1.len() as u64;
        self.tell_of(&walk, filter);
        Ok(())
    }

    /// Bytes that a backup would read: what is new or has changed.
    async fn bytes_to_read(
        &mut self,
        reader: &Reader,
        roots: &[PathBuf],
        filter: &Filter,
    ) -> Result<u64, SessionError> {
        let (mut former, mut bytes) = (Former::new(reader, Unread::default()).await?, 0);
        for found in Walk::new(roots, filter).filter_map(Result::ok) {
            let (old, _) = former.until(Some(&found.key.clone().into())).await?;
            if found.metadata.is_file() && self.known(old.as_ref(), &found).await.is_none() {
                bytes += solid_len(&found.metadata);
            }
        }
        Ok(bytes)
    }

    fn count(&mut self, was_there: bool, same: bool, bytes: u64) {
        let counter = match (was_there, same) {
            (_, true) => &mut self.tally.unchanged,
            (true, false) => &mut self.tally.changed,
            (false, false) => &mut self.tally.new,
        };
        *counter += 1;
        self.tally.bytes += bytes;
    }

    fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    async fn store(
        &mut self,
        writer: &mut Writer,
        work: &mut Work,
        reader: &Reader,
        roots: &[PathBuf],
        filter: &Filter,
    ) -> anyhow::Result<()> {
        let mut former = Former::new(reader, self.missing.clone()).await?;
        let mut walk = Walk::new(roots, filter);
        let named: HashSet<&PathBuf> = roots.iter().collect();
        for found in &mut walk {
            if self.stopped() {
                break;
            }
            match found {
                Ok(found) => self.found(writer, &mut former, found).await?,
                Err(unreadable) => {
                    self.wish.lacks_much.fetch_or(named.contains(&unreadable.path), Ordering::Relaxed);
                    former.unread.add(&unreadable.path);
                    self.leave_out(&unreadable.to_string());
                }
            }
            self.settle(writer, work, self.wish.read_concurrency as usize).await?;
            self.checkpoint(writer, work).await?;
        }
        if !self.stopped() {
            self.gone(former.until(None).await?.1);
            self.tell_of(&walk, filter);
        }
        Ok(self.settle(writer, work, 0).await?)
    }

    fn gone(&mut self, keys: Vec<Bytes>) {
        self.tally.gone += keys.len() as u64;
        self.steps.extend(keys.into_iter().map(|key| Step::Done(key, None)));
    }

    async fn found(&mut self, writer: &Writer, former: &mut Former<'_>, found: Found) -> Result<(), SessionError> {
        let key = Bytes::from(found.key.clone());
        if let Err(error) = check_key(&key) {
            self.leave_out(&format!("{}: {error}", human::path(&found.path)));
            return Ok(());
        }
        let (old, gone) = former.until(Some(&key)).await?;
        self.gone(gone);
        if old.as_ref().is_some_and(|old| self.is_same(old, &found)) {
            self.count(true, true, 0);
            Progress::add(&self.progress.bytes_read, size(&found));
            return Ok(());
        }
        if self.is_unmounted(former, old.as_ref(), &found) {
            return Ok(());
        }
        let known = self.known(old.as_ref(), &found).await;
        let is_to_read = known.is_none() && found.metadata.is_file();
        let file = is_to_read.then(|| open(&found.path)).transpose();
        match file.and_then(|file| Ok((self.entry(&found)?, file))) {
            Ok((entry, Some(file))) => {
                let source = writer.prepare_sparse(Stoppable { file, stop: self.stop.clone() });
                let Found { path, metadata, .. } = found;
                self.steps.push_back(Step::Reads(Box::new(Reads { key, path, entry, old, metadata, source })));
                self.reading += 1;
            }
            Ok((mut entry, None)) => {
                self.count(old.is_some(), known.is_some(), 0);
                if let Some(known) = known.filter(|known| known.kind == Kind::File) {
                    Progress::add(&self.progress.bytes_read, known.size);
                    (entry.size, entry.content) = (known.size, known.content);
                }
                self.steps.push_back(Step::Done(key, Some(entry)));
            }
            Err(error) if self.vanished.has(&found.path, found.met, &error) => {
                self.gone(Vec::from_iter(old.map(|_| key)))
            }
            // What cannot be read is not touched: it stays as it was.
            Err(error) => self.leave_out(&format!("{}: {error}", human::path(&found.path))),
        }
        Ok(())
    }

    /// All that is kept of something but a file's bytes.
    fn entry(&mut self, found: &Found) -> io::Result<Entry> {
        let metadata = &found.metadata;
        let kind = kind(metadata);
        let mut entry = match kind {
            Kind::Symlink => Entry::symlink(std::fs::read_link(&found.path)?.into_os_string().into_vec()),
            kind => Entry::inline(kind, Bytes::new()),
        };
        entry.mode = metadata.mode() & 0o7777;
        entry.mtime_ns = nanoseconds(metadata.mtime(), metadata.mtime_nsec());
        let linked = (metadata.nlink() > 1 && !metadata.is_dir()).then(|| self.file_system(metadata.dev()));
        let (xattrs, lacking) = match xattrs(&found.path, &self.wish.excludes.exclude_xattr) {
            Ok(Xattrs { kept, lacking }) => (
                kept,
                lacking.first().map(|(name, why)| {
                    let more =
                        if lacking.len() > 1 { format!(" and {} more", lacking.len() - 1) } else { String::new() };
                    format!("attribute {}{more}: {why}; --exclude-xattr NAME ends this warning", human::name(name))
                }),
            ),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(error),
            // A dead mount that the walk has not entered.
            Err(error) if error.kind() == io::ErrorKind::NotConnected && found.mounted => (Vec::new(), None),
            Err(error) => (Vec::new(), Some(format!("attributes: {error}"))),
        };
        // Nobody has asked for the folders above.
        let lacking = lacking.filter(|_| !found.above);
        if let Some(what) = &lacking {
            self.leave_out(&format!("{} is stored without its extended {what}", human::path(&found.path)));
        }
        let attributes = Attributes {
            owner: Some((metadata.uid(), metadata.gid())),
            ctime_ns: nanoseconds(metadata.ctime(), metadata.ctime_nsec()),
            inode: metadata.ino(),
            linked,
            device: match kind {
                Kind::CharDevice | Kind::BlockDevice => metadata.rdev(),
                _ => found.mounted.into(),
            },
            xattrs,
            sparse: metadata.is_file() && solid_len(metadata) < metadata.len(),
            lacks_xattrs: lacking.is_some(),
            above: found.above,
        };
        attributes.give(&mut entry);
        Ok(entry)
    }

    /// The number of a file system in this backup: those that the system gives may be others after its next start.
    fn file_system(&mut self, device: u64) -> u64 {
        let known = self.file_systems.iter().position(|known| *known == device);
        let index = known.unwrap_or_else(|| {
            self.file_systems.push(device);
            self.file_systems.len() - 1
        });
        index as u64 + 1
    }

    /// Puts what is done into the draft, in order, until no more than so many files are being read.
    async fn settle(&mut self, writer: &mut Writer, work: &mut Work, reading: usize) -> Result<(), SessionError> {
        while self.reading > reading || self.steps.len() > WAITING || matches!(self.steps.front(), Some(Step::Done(..)))
        {
            match self.steps.pop_front() {
                None => break,
                Some(Step::Done(key, entry)) => writer.draw(&mut work.draft, key, entry).await?,
                Some(Step::Reads(reads)) => {
                    self.reading -= 1;
                    self.take(writer, work, *reads).await?;
                }
            }
        }
        Ok(())
    }

    async fn take(&mut self, writer: &mut Writer, work: &mut Work, reads: Reads) -> Result<(), SessionError> {
        let Reads { key, path, mut entry, old, metadata, source } = reads;
        let content = match writer.take(source, old.as_ref(), self.progress).await {
            Ok((content, _)) => content,
            Err(SessionError::Source(error)) => {
                self.leave_out(&format!("{}: {error}", human::path(&path)));
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        if self.stopped() && content.size < metadata.len() {
            // Half of it is no file. The backup that goes on finds that it was sent already.
            return Ok(());
        }
        if !is_quiet(&path, &metadata) {
            self.meter.aside(|| self.context.screen.warn(format!("{}: changed while it was read", human::path(&path))));
        }
        (entry.size, entry.content) = (content.size, content.content);
        self.count(old.is_some(), false, entry.size);
        Progress::add(&self.progress.files, 1);
        writer.draw(&mut work.draft, key, Some(entry)).await
    }

    async fn standard_input(&mut self, writer: &mut Writer, work: &mut Work, reader: &Reader) -> anyhow::Result<()> {
        let key = work.about.paths.first().cloned().unwrap_or_default();
        let old = reader.get(&key).await?;
        let source = writer.prepare(Stoppable { file: self.wish.piped.open()?, stop: self.stop.clone() });
        let (mut entry, _) = writer.take(source, old.as_ref(), self.progress).await?;
        if self.stopped() {
            return Ok(());
        }
        (entry.mode, entry.mtime_ns) = (0o600, work.about.time_ms as i64 * 1_000_000);
        self.count(old.is_some(), false, entry.size);
        Ok(writer.draw(&mut work.draft, key, Some(entry)).await?)
    }

    pub(super) async fn keep(
        &self,
        writer: &mut Writer,
        work: &mut Work,
        complete: bool,
    ) -> Result<Kept, SessionError> {
        let about = Snapshot {
            complete,
            left_out: self.tally.left_out,
            new_bytes: self.progress.bytes_new.load(Ordering::Relaxed),
            took_ms: work.begun.elapsed().as_millis() as u64,
            ..work.about.clone()
        };
        let kept = writer.keep(&mut work.draft, about, work.former.take()).await?;
        work.former = Some(kept.key.clone());
        Ok(kept)
    }

    /// Commits what a long backup has so far, as an incomplete snapshot. That this cannot be now is no reason to give up.
    async fn checkpoint(&mut self, writer: &mut Writer, work: &mut Work) -> Result<(), SessionError> {
        if !writer.is_checkpoint_due(CHECKPOINT_INTERVAL) {
            return Ok(());
        }
        self.keep(writer, work, false).await?;
        match writer.checkpoint_if_due(CHECKPOINT_INTERVAL, self.progress).await {
            Err(error @ (SessionError::NoQuorum(_) | SessionError::Head(_) | SessionError::Contended { .. })) => {
                let why = format!("what is stored so far is not committed yet: {error}");
                self.meter.aside(|| self.context.screen.warn(why));
                Ok(())
            }
            other => other.map(drop),
        }
    }

    fn leave_out(&mut self, why: &str) {
        self.tally.left_out += 1;
        match self.tally.left_out {
            1..=NAMED => self.meter.aside(|| self.context.screen.warn(format!("not read: {why}"))),
            count if count == NAMED + 1 => {
                self.meter.aside(|| self.context.screen.warn("not read: more, not named here"));
            }
            _ => {}
        }
    }
}
