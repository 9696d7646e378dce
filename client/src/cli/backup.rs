//! `potluck backup`: files and folders of this machine, kept as a snapshot.
//!
//! A new snapshot begins as the last one of the same host and paths. What the system says has not changed since is not even
//! opened; what cannot be read now stays as it was there. An interrupted backup keeps what it has as an incomplete snapshot,
//! and the next one goes on from it.

mod about;
mod former;
mod source;
mod tally;

use std::collections::VecDeque;
use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::Context as _;
use bytes::Bytes;
use clap::Args;

use self::about::{is_quiet, kind, nanoseconds, parent};
use self::former::{Former, Unread};
use self::source::{Excludes, Filter, Found, Unreadable, Walk, is_empty_folder, open, roots};
use self::tally::{Tally, tell, tell_plan};
use super::context::Context;
use super::failure::Usage;
use super::human;
use super::meter::Meter;
use super::options::Options;
use super::snapshots::short;
use super::xattrs::xattrs;
use super::{INTERRUPTED, signalled, typed};
use crate::dates;
use crate::session::{
    CHECKPOINT_INTERVAL, Draft, Kept, OUTAGE, Preparing, Progress, Reader, Session, SessionError, Writer, is_loss,
};
use crate::vault::attributes::Attributes;
use crate::vault::entry::{Entry, Kind};
use crate::vault::path::{self, check_key};
use crate::vault::seal::ZSTD_LEVEL;
use crate::vault::snapshot::Snapshot;

/// Files that are read at once, and at most.
const AHEAD: u64 = 32;
const AHEAD_MOST: u64 = 256;

/// The highest of zstd's levels that needs no more memory than a backup has.
const LEVEL_MOST: i64 = 19;

/// Most things left out that are named one by one.
const NAMED: u64 = 20;

/// Options of `backup`.
#[derive(Debug, Args)]
#[command(
    after_help = "What cannot be read stays as it was in the last snapshot of the same paths, and the exit code is 3.\n\
Vaults that are mounted in a folder are left out.\n\
Where the network is gone, it is waited for: up to 15 minutes.\n\
Ctrl-C keeps the files that were stored so far: run the same command again to go on. Ctrl-C twice ends at once."
)]
pub(super) struct Backup {
    /// Files and folders of this machine; - is standard input
    #[arg(value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Read further paths from a file, one a line; may be repeated; - is standard input
    #[arg(long, value_name = "FILE")]
    files_from: Vec<PathBuf>,
    /// Name of what comes from standard input
    #[arg(long, value_name = "NAME", default_value = "stdin")]
    stdin_name: OsString,
    #[command(flatten)]
    excludes: Excludes,
    /// Call the snapshot so, to find it or keep it; may be repeated, or have commas between several
    #[arg(long, value_name = "TAG")]
    tag: Vec<String>,
    /// Name of this machine in the snapshot: machines that are given the same name count as one
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
    /// Time of the snapshot, if not now: 2026-12-19, '2026-12-19 10:30' or 2026-12-19T10:30:00Z
    #[arg(long, value_name = "TIME", value_parser = dates::parse)]
    time: Option<u64>,
    /// Read every file, also one that the system says has not changed, and store anew what the vault has lost
    #[arg(long)]
    reread: bool,
    /// Read so many files at once: fewer for a slow disk, more for a folder on the network
    #[arg(long, value_name = "N", default_value_t = AHEAD, value_parser = clap::value_parser!(u64).range(1..=AHEAD_MOST))]
    read_concurrency: u64,
    /// How hard to compress what is new, 1 to 19: what does not shrink is stored as it is at any level
    #[arg(long, value_name = "LEVEL", default_value_t = ZSTD_LEVEL, value_parser = clap::value_parser!(i32).range(1..=LEVEL_MOST))]
    compression: i32,
    /// Only say what would be stored
    #[arg(long, short = 'n')]
    dry_run: bool,
    #[command(flatten)]
    pub(super) options: Options,
}

impl Backup {
    /// What is to be backed up, `None` for standard input; and what of it cannot be read.
    fn roots(&self) -> anyhow::Result<(Option<Vec<PathBuf>>, Vec<Unreadable>)> {
        let mut paths = self.paths.clone();
        for file in &self.files_from {
            let mut text = Vec::new();
            let read = match file == Path::new("-") {
                true => io::stdin().read_to_end(&mut text),
                false => File::open(file).and_then(|mut file| file.read_to_end(&mut text)),
            };
            read.with_context(|| format!("cannot read {}", file.display()))?;
            let lines = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
            paths.extend(lines.map(|line| PathBuf::from(OsString::from_vec(line.to_vec()))));
        }
        match &paths[..] {
            [] => Err(Usage("name what is to be backed up".into()).into()),
            [only] if only == Path::new("-") => Ok((None, Vec::new())),
            all if all.iter().any(|path| path == Path::new("-")) => {
                Err(Usage("standard input is a backup of its own: leave out the other paths".into()).into())
            }
            all => roots(all).map(|(roots, missing)| (Some(roots), missing)),
        }
    }
}

/// A file that seems to end once it is told to: what was read of it until then is kept.
struct Stoppable {
    file: File,
    stop: Arc<AtomicBool>,
}

impl Read for Stoppable {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.stop.load(Ordering::Relaxed) { Ok(0) } else { self.file.read(buffer) }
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
    source: Preparing<Stoppable>,
}

struct Run<'a> {
    context: &'a Context<'a>,
    meter: &'a Meter,
    progress: &'a Arc<Progress>,
    stop: Arc<AtomicBool>,
    reread: bool,
    /// Files that are read at once.
    ahead: usize,
    missing: Unread,
    /// File systems in the order in which they were met.
    file_systems: Vec<u64>,
    steps: VecDeque<Step>,
    reading: usize,
    tally: Tally,
}

pub(super) async fn backup(context: &Context<'_>, backup: Backup) -> anyhow::Result<u8> {
    let (filter, tags, (roots, missing)) =
        (Filter::new(&backup.excludes)?, typed::tags(typed::each_tag(&backup.tag))?, backup.roots()?);
    let session = context.open().await?;
    missing.iter().for_each(|why| context.screen.warn(format!("not read: {why}")));
    let begun = Instant::now();
    let host = backup.host.clone().unwrap_or_else(|| session.host().into());
    let paths = match &roots {
        Some(roots) => {
            let all = roots.iter().chain(missing.iter().map(|missing| &missing.path));
            about::summary(all.map(PathBuf::as_path).collect())
        }
        None => vec![path::file(backup.stdin_name.as_bytes()).map_err(SessionError::from)?],
    };
    let time_ms = backup.time.unwrap_or_else(|| session.now_ms());
    let device = backup.host.is_none().then(|| session.device());
    let mut about = Snapshot { time_ms, host, device, paths, tags, ..Snapshot::default() };
    let total = match &roots {
        Some(roots) if context.screen.measures() => {
            Walk::new(roots, &filter).filter_map(Result::ok).map(|found| size(&found)).sum()
        }
        _ => 0,
    };
    let progress = Arc::new(Progress::default());
    progress.total.store(total, Ordering::Relaxed);
    let mut meter = Meter::bytes(context.screen, "storing", total);
    meter.follow(&progress, &session);
    let mut run = Run {
        context,
        meter: &meter,
        progress: &progress,
        stop: Arc::default(),
        reread: backup.reread,
        ahead: backup.read_concurrency as usize,
        missing: Unread::default(),
        file_systems: Vec::new(),
        steps: VecDeque::new(),
        reading: 0,
        tally: Tally { left_out: missing.len() as u64, ..Tally::default() },
    };
    missing.iter().for_each(|missing| run.missing.add(&missing.path));
    if backup.dry_run {
        let state = context.state(&session, false).await?;
        let parent = parent(&session, session.snapshots(&state).await?, &about);
        let reader = session.reader(&state.at(parent.as_ref().map_or(&Snapshot::default(), |parent| &parent.snapshot)));
        let roots = roots.as_deref().unwrap_or_default();
        run.doubt_empty(&reader, roots).await?;
        run.look(&reader, roots, &filter).await?;
        let tally = run.tally;
        drop(meter);
        context.foresee_quota(&session, tally.bytes).await;
        tell_plan(context, &tally)?;
        session.close().await;
        return Ok(if tally.left_out > 0 { 3 } else { 0 });
    }
    session.outlast(OUTAGE);
    let mut writer = context.writer(&session).await?;
    writer.compress(backup.compression);
    meter.say("looking at what the vault has");
    match backup.reread {
        true => writer.prove_chunks().await?,
        false => writer.know_chunks(true).await?,
    }
    meter.say("");
    let kept = context.snapshots(&session, writer.base()).await?;
    if backup.time.is_none() {
        about.after(kept.iter().filter(|kept| session.trusts(kept)).map(|kept| &kept.snapshot));
    }
    let mut parent = parent(&session, kept, &about);
    if let (true, Some(last)) = (backup.reread, &parent)
        && let Err(error) = session.reader(&writer.base().at(&last.snapshot)).read_tree().await
    {
        let id = short(&last.id);
        context
            .screen
            .warn(format!("the names in the last snapshot, {id}, cannot all be read: this one begins anew ({error})"));
        parent = None;
    }
    // An incomplete one has served its purpose.
    let mut former = parent.as_ref().filter(|parent| !parent.snapshot.complete).map(|parent| parent.key.clone());
    let mut last = parent.map(|parent| parent.snapshot).unwrap_or_default();
    tokio::spawn(stop_when_told(run.stop.clone(), meter.warner(context.screen)));
    let (missing, left_out, mut is_whole) = (run.missing.clone(), run.tally.left_out, false);
    let mut work = loop {
        let (draft, about) = (Draft::after(Some(&last)), about.clone());
        let mut work = Work { draft, about, begun, former: former.take() };
        let reader = session.reader(&writer.base().at(&last));
        match run.all(&session, &mut writer, &mut work, &reader, (roots.as_deref(), &filter)).await {
            // Each file that the last one has no more is read once more, and only those.
            Err(error) if !is_whole && error.downcast_ref::<SessionError>().is_some_and(is_loss) => {
                let (rest, lacks) = writer.readable(&last).await?;
                let lacks = human::count(lacks, "file");
                let why = format!("{lacks} of the last snapshot cannot be read any more, and are stored anew");
                run.meter.aside(|| context.screen.warn(why));
                (last, is_whole, former) = (rest, true, work.former);
                (run.missing, run.tally) = (missing.clone(), Tally { left_out, ..Tally::default() });
                run.steps.clear();
                run.reading = 0;
            }
            stored => {
                stored?;
                break work;
            }
        }
    };
    let complete = !run.stop.load(Ordering::Relaxed);
    meter.say("committing");
    let kept = run.keep(&mut writer, &mut work, complete).await?;
    let tally = run.tally;
    let committed = writer.commit().await?;
    drop(meter);
    context.tell_conflicts(&committed.conflicts);
    tell(context, &session, &kept, &tally, &committed, begun.elapsed())?;
    session.close().await;
    Ok(match complete {
        false => INTERRUPTED,
        true if tally.left_out > 0 => 3,
        true => 0,
    })
}

/// The first signal lets the backup keep what it has, the second ends it.
async fn stop_when_told(stop: Arc<AtomicBool>, warn: impl Fn(&str)) {
    signalled().await;
    stop.store(true, Ordering::Relaxed);
    warn("stopping once what was read is stored: the next backup goes on from there. Ctrl-C again ends at once");
    signalled().await;
    std::process::exit(INTERRUPTED.into());
}

fn size(found: &Found) -> u64 {
    if found.metadata.is_file() { found.metadata.len() } else { 0 }
}

/// What the snapshot is made of, beside the files.
struct Work {
    draft: Draft,
    about: Snapshot,
    begun: Instant,
    /// The incomplete snapshot that this one takes the place of.
    former: Option<Bytes>,
}

impl Run<'_> {
    /// Draws the snapshot: from these folders and files, or from the standard input if there are none.
    async fn all(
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
            self.context.foresee_quota(session, self.to_read(reader, roots, filter).await?).await;
        }
        self.store(writer, work, reader, roots, filter).await
    }

    /// Whether a file, folder or whatever is as it was, by what the system says.
    fn is_same(&self, old: &Entry, found: &Found) -> bool {
        let Ok(attributes) = Attributes::of(old) else { return false };
        let metadata = &found.metadata;
        !self.reread
            && kind(metadata) == old.kind
            && (!metadata.is_file() || old.size == metadata.len())
            && old.mtime_ns == nanoseconds(metadata.mtime(), metadata.mtime_nsec())
            && attributes.ctime_ns == nanoseconds(metadata.ctime(), metadata.ctime_nsec())
            && attributes.inode == metadata.ino()
            && (!metadata.is_dir() || attributes.device == u64::from(found.mounted))
    }

    /// Takes named folders for disks that are not mounted which are empty, and were not in the last snapshot: what it has there stays.
    async fn doubt_empty(&mut self, reader: &Reader, roots: &[PathBuf]) -> Result<(), SessionError> {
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
        self.leave_out(&format!(
            "{}: it is empty, and was not in the last snapshot, whose files there stay: is its disk not mounted? If it is meant to be \
             empty, put any file into it",
            place.display()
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
    async fn look(&mut self, reader: &Reader, roots: &[PathBuf], filter: &Filter) -> anyhow::Result<()> {
        let mut former = Former::new(reader, self.missing.clone()).await?;
        for found in Walk::new(roots, filter) {
            match found {
                Ok(found) => {
                    let bytes = size(&found);
                    let (old, gone) = former.until(Some(&found.key.clone().into())).await?;
                    self.tally.gone += gone.len() as u64;
                    let same = old.as_ref().is_some_and(|old| self.is_same(old, &found));
                    if !same && self.is_unmounted(&mut former, old.as_ref(), &found) {
                        continue;
                    }
                    self.count(old.is_some(), same, if same { 0 } else { bytes });
                    Progress::add(&self.progress.bytes_read, bytes);
                }
                Err(unreadable) => {
                    former.unread.add(&unreadable.path);
                    self.leave_out(&unreadable.to_string());
                }
            }
        }
        self.tally.gone += former.until(None).await?.1.len() as u64;
        Ok(())
    }

    /// Bytes that a backup would read: what is new or has changed.
    async fn to_read(&self, reader: &Reader, roots: &[PathBuf], filter: &Filter) -> Result<u64, SessionError> {
        let (mut former, mut bytes) = (Former::new(reader, Unread::default()).await?, 0);
        for found in Walk::new(roots, filter).filter_map(Result::ok) {
            let (old, _) = former.until(Some(&found.key.clone().into())).await?;
            if !old.is_some_and(|old| self.is_same(&old, &found)) {
                bytes += size(&found);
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
        for found in Walk::new(roots, filter) {
            if self.stopped() {
                break;
            }
            match found {
                Ok(found) => self.found(writer, &mut former, found).await?,
                Err(unreadable) => {
                    former.unread.add(&unreadable.path);
                    self.leave_out(&unreadable.to_string());
                }
            }
            self.settle(writer, work, self.ahead).await?;
            self.checkpoint(writer, work).await?;
        }
        if !self.stopped() {
            self.gone(former.until(None).await?.1);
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
            self.leave_out(&format!("{}: {error}", found.path.display()));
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
        // What cannot be read is not touched: it stays as it was.
        let entry = match self.entry(&found) {
            Ok(entry) => entry,
            Err(error) => {
                self.leave_out(&format!("{}: {error}", found.path.display()));
                return Ok(());
            }
        };
        if !found.metadata.is_file() {
            self.count(old.is_some(), false, 0);
            self.steps.push_back(Step::Done(key, Some(entry)));
            return Ok(());
        }
        match open(&found.path) {
            Ok(file) => {
                let source = writer.prepare(Stoppable { file, stop: self.stop.clone() });
                let Found { path, metadata, .. } = found;
                self.steps.push_back(Step::Reads(Box::new(Reads { key, path, entry, old, metadata, source })));
                self.reading += 1;
            }
            Err(error) => self.leave_out(&format!("{}: {error}", found.path.display())),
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
        let xattrs = match xattrs(&found.path) {
            Ok((xattrs, too_long)) => {
                for name in too_long {
                    let (path, name) = (found.path.display(), human::name(&name));
                    let what = format!("{path}: its extended attribute {name} is too long and is left out");
                    self.meter.aside(|| self.context.screen.warn(what));
                }
                xattrs
            }
            Err(error) => {
                tracing::debug!(path = %found.path.display(), %error, "no extended attributes");
                Vec::new()
            }
        };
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
            sparse: metadata.is_file() && metadata.blocks() * 512 < metadata.len(),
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
        while self.reading > reading || matches!(self.steps.front(), Some(Step::Done(..))) {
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
                self.leave_out(&format!("{}: {error}", path.display()));
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        if self.stopped() && content.size < metadata.len() {
            // Half of it is no file. The backup that goes on finds that it was sent already.
            return Ok(());
        }
        if !is_quiet(&path, &metadata) {
            self.meter.aside(|| self.context.screen.warn(format!("{}: changed while it was read", path.display())));
        }
        (entry.size, entry.content) = (content.size, content.content);
        self.count(old.is_some(), false, entry.size);
        Progress::add(&self.progress.files, 1);
        writer.draw(&mut work.draft, key, Some(entry)).await
    }

    async fn standard_input(&mut self, writer: &mut Writer, work: &mut Work, reader: &Reader) -> anyhow::Result<()> {
        use std::os::fd::AsFd;
        let file: File = io::stdin().as_fd().try_clone_to_owned()?.into();
        let source = writer.prepare(Stoppable { file, stop: self.stop.clone() });
        let key = work.about.paths.first().cloned().unwrap_or_default();
        let old = reader.get(&key).await?;
        let (mut entry, _) = writer.take(source, old.as_ref(), self.progress).await?;
        if self.stopped() {
            return Ok(());
        }
        (entry.mode, entry.mtime_ns) = (0o600, work.about.time_ms as i64 * 1_000_000);
        self.count(old.is_some(), false, entry.size);
        Ok(writer.draw(&mut work.draft, key, Some(entry)).await?)
    }

    async fn keep(&self, writer: &mut Writer, work: &mut Work, complete: bool) -> Result<Kept, SessionError> {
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
