//! The order of a restore: readable files, then files from nodes that come back, then links, then folder metadata.

use std::collections::{HashSet, VecDeque};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use potluck_proto::id::NodeId;
use potluck_proto::sync::Mutex;
use tokio::time::Instant;

use super::files::Files;
use super::finished::Finished;
use super::logs;
use super::places::{Change, Places};
use super::{Restore, RestoreOptions, RestoreStats};
use crate::archive::error::{FileError, RestoreError, wants_nodes};
use crate::archive::report::{Event, Phase, Reporter, leave_out};
use crate::archive::unlisted::Unlisted;
use crate::os::NameBytes;
use crate::os::simulated;
use crate::session::{FileStream, Reader, Session, SessionError};
use crate::vault::entry::{Entry, Kind};

/// How many bytes and small files may be fetched ahead.
const PREFETCH: (u64, usize) = (64 << 20, 4096);

/// Most files remembered while they wait for nodes. If there are more, the whole tree is scanned again.
const REMEMBERED: usize = 100_000;

/// Roughly how often to check for returning nodes, and how often to retry even if none has returned.
const POLL_INTERVAL: Duration = Duration::from_secs(4);
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wanted {
    Yes,
    /// A folder that is created if missing, and otherwise left unchanged.
    OnTheWay,
    /// A folder is still created if something in it is wanted.
    No,
}

type Selector<'a> = &'a (dyn Fn(&[u8], &Entry) -> Wanted + Sync);

/// An entry that has a place but is not created yet.
struct Job {
    key: Bytes,
    entry: Entry,
    place: PathBuf,
}

/// Work left over from a round.
#[derive(Default)]
struct Deferred {
    links: Vec<Job>,
    /// Files that absent nodes may have, each with its read error.
    waiting: Vec<(Job, SessionError)>,
    /// The number of such files beyond [`REMEMBERED`].
    forgotten: u64,
    unlisted: Unlisted,
}

impl Deferred {
    /// The number of waiting files that only another full round can find.
    fn unknown(&self) -> u64 {
        self.forgotten + if self.unlisted.why.as_ref().is_some_and(wants_nodes) { self.unlisted.files } else { 0 }
    }

    fn all_waiting(&self) -> u64 {
        self.waiting.len() as u64 + self.unknown()
    }
}

pub(super) struct Rounds<'a> {
    session: &'a Session,
    reader: &'a Reader,
    reporter: &'a dyn Reporter,
    options: RestoreOptions,
    places: Places,
    files: Files<'a>,
    /// In the order of their bytes in the stream.
    small: VecDeque<Job>,
    small_bytes: u64,
    stream: Option<FileStream>,
    deferred: Deferred,
    /// The keys that the caller named. The first of them to fail becomes the restore's error.
    named: HashSet<Bytes>,
    failure: Option<(Bytes, FileError)>,
    /// The keys of the logs that go with their databases, until the round has passed them.
    logs: HashSet<Bytes>,
    /// Gets the keys whose places something else has. They are then no failure.
    taken: Option<&'a Mutex<HashSet<Bytes>>>,
}

impl<'a> Rounds<'a> {
    /// The key `top` maps to `target`. A restore that `is_long` keeps a journal.
    pub(super) fn new(restore: Restore<'a>, top: Bytes, target: &Path, is_long: bool) -> Self {
        let Restore { session, reader, home, options, reporter } = restore;
        let finished = (is_long && !options.dry_run).then(|| Finished::of(session, target, options));
        Self {
            session,
            reader,
            reporter,
            options,
            places: Places::new(top, target, home.path(), options),
            files: Files::new(reader, reporter, options, finished),
            small: VecDeque::new(),
            small_bytes: 0,
            stream: None,
            deferred: Deferred::default(),
            named: HashSet::new(),
            failure: None,
            logs: HashSet::new(),
            taken: None,
        }
    }

    pub(super) fn noting_taken(self, taken: &'a Mutex<HashSet<Bytes>>) -> Self {
        Self { taken: Some(taken), ..self }
    }

    /// Restores one file or link at exactly `place`.
    pub(super) async fn one(mut self, key: Bytes, entry: Entry, place: &Path) -> Result<RestoreStats, RestoreError> {
        match self.make_with_logs(&key, &entry, place).await {
            Ok(()) => Ok(self.end()),
            Err(error) => Err(self.error(Some(key), error)),
        }
    }

    /// Restores the named files, and the `wanted` parts of the named folders. They are sorted and not nested.
    pub(super) async fn all(
        mut self,
        named: &[(Bytes, Entry)],
        wanted: Selector<'_>,
    ) -> Result<RestoreStats, RestoreError> {
        self.named = named.iter().map(|(key, _)| key.clone()).collect();
        match (self.boxed(named, wanted).await, self.failure.take()) {
            (Err(error), _) => Err(self.error(None, error)),
            (Ok(()), Some((key, error))) => Err(self.error(Some(key), error)),
            (Ok(()), None) => Ok(self.end()),
        }
    }

    fn end(self) -> RestoreStats {
        self.files.finished.filter(|_| self.files.stats.left_out == 0).inspect(Finished::end);
        self.files.stats
    }

    fn error(&self, key: Option<Bytes>, source: FileError) -> RestoreError {
        RestoreError { restored: self.files.stats.files + self.files.stats.same, key, source }
    }

    /// The box makes this crate compile the restore's loop, and not the caller's, which may be optimised less.
    fn boxed<'s>(
        &'s mut self,
        named: &'s [(Bytes, Entry)],
        wanted: Selector<'s>,
    ) -> BoxFuture<'s, Result<(), FileError>> {
        Box::pin(self.rounds(named, wanted))
    }

    async fn rounds(&mut self, named: &[(Bytes, Entry)], wanted: Selector<'_>) -> Result<(), FileError> {
        self.round(named, wanted).await?;
        let (mut away, mut fewest, mut since) = (Vec::new(), u64::MAX, Instant::now());
        while let waiting @ 1.. = self.deferred.all_waiting() {
            away = self.session.nodes_away().await;
            let has_gained = waiting < fewest;
            if has_gained {
                (fewest, since) = (waiting, Instant::now());
            }
            let left = self.options.wait.saturating_sub(since.elapsed());
            // Retry once even if no node is away: one may have come back during the round.
            if left.is_zero() || self.options.dry_run || (away.is_empty() && !has_gained) {
                break;
            }
            if has_gained && !away.is_empty() {
                let (first, timeout) = (self.deferred.waiting.first().map(|(job, _)| &job.key[..]), self.options.wait);
                self.reporter.report(Event::WaitingForNodes { files: waiting, first, away: &away, timeout });
            }
            self.await_any(&away, left.min(RETRY_INTERVAL)).await;
            // A try takes many seconds while nodes are down, so the last one needs a chance to succeed.
            let is_down = |node| self.session.cluster().members().is_down(node);
            if since.elapsed() >= self.options.wait && !away.is_empty() && away.iter().all(is_down) {
                break;
            }
            if self.deferred.unknown() > 0 {
                self.round(named, wanted).await?;
            } else {
                for (job, _) in std::mem::take(&mut self.deferred.waiting) {
                    self.make_late(job).await?;
                }
            }
        }
        for link in std::mem::take(&mut self.deferred.links) {
            self.make_late(link).await?;
        }
        self.places.finish(&mut self.files.stats.metadata_errors);
        self.give_up(&away)
    }

    async fn round(&mut self, named: &[(Bytes, Entry)], wanted: Selector<'_>) -> Result<(), FileError> {
        let RestoreStats { files, bytes, replaced, .. } = self.files.stats;
        (self.files.stats, self.deferred, self.failure) =
            (RestoreStats { files, bytes, replaced, ..RestoreStats::default() }, Deferred::default(), None);
        self.reporter.report(Event::PassStarted);
        for (key, entry) in named.iter().filter(|(key, _)| !key.is_empty()) {
            self.expect_ancestors(key, entry).await?;
        }
        self.places.begin()?;
        for (key, entry) in named {
            if entry.kind != Kind::Dir {
                self.take(key.clone(), entry.clone(), Wanted::Yes).await?;
                continue;
            }
            let mut scan = self.reader.scan(key.clone());
            while let Some((key, entry)) = self.deferred.unlisted.entry(&mut scan).await? {
                let wanted = wanted(&key, &entry);
                self.take(key, entry, wanted).await?;
            }
        }
        self.write_small((0, 0)).await?;
        // Files created by an earlier round do not count as already in place.
        self.files.stats.same = self.files.stats.same.saturating_sub(files);
        Ok(())
    }

    /// Looks up the folders above a named key, so that those to be created are as private as they were.
    async fn expect_ancestors(&mut self, key: &Bytes, entry: &Entry) -> Result<(), FileError> {
        let above =
            (0..key.len() - 1).filter(|at| self.options.preserve_all && key[*at] == b'/').map(|at| key.slice(..=at));
        for folder in above {
            match self.reader.get(&folder).await.map_err(FileError::from) {
                Ok(Some(entry)) => self.places.expect(&folder, entry, false),
                Err(error) if error.is_fatal() => return Err(error),
                // The folder gets default permissions.
                Ok(None) | Err(_) => {}
            }
        }
        if entry.kind == Kind::Dir {
            self.places.expect(key, entry.clone(), false);
        }
        Ok(())
    }

    async fn take(&mut self, key: Bytes, entry: Entry, wanted: Wanted) -> Result<(), FileError> {
        // A long run of files that need no request must not keep a signal waiting.
        tokio::task::consume_budget().await;
        if entry.kind == Kind::Dir {
            self.places.expect(&key, entry.clone(), wanted == Wanted::Yes);
        }
        if self.logs.remove(&key) || wanted == Wanted::No {
            return Ok(());
        }
        self.files.stats.any_wanted |= wanted == Wanted::Yes;
        let place = match (entry.kind == Kind::Dir) == key.ends_with(b"/") {
            true => self.places.of(&key),
            false => Err(FileError::Unsupported("its path does not match its kind".into())),
        };
        self.report_changes();
        let job = match place {
            Ok(place) => Job { key, entry, place },
            Err(error) => return self.leave_out(&key, error),
        };
        if self.files.attributes(&job.entry).is_ok_and(|had| had.lacks_xattrs) {
            self.files.stats.incomplete += 1;
            self.reporter.report(Event::XattrsMissing { key: &job.key, nth: self.files.stats.incomplete });
        }
        // An error shows again when the file is made.
        let logs = logs::of(self.reader, &job.key, &job.entry, &job.place).await;
        let is_plain = logs.as_ref().is_ok_and(Vec::is_empty);
        self.logs.extend(logs.into_iter().flatten().filter_map(|(key, _, entry)| entry.map(|_| key)));
        match job.entry.kind {
            Kind::Dir => {}
            Kind::Symlink => self.deferred.links.push(job),
            _ if is_plain && self.files.is_small(&job.entry, &job.place) => {
                self.stream.get_or_insert_with(|| self.reader.stream_all([])).add(job.entry.clone());
                self.small_bytes += job.entry.size;
                self.small.push_back(job);
                self.write_small(PREFETCH).await?;
            }
            _ => {
                // Flush the small files first, so that their prefetched bytes leave memory.
                self.write_small((0, 0)).await?;
                self.make(job).await?;
            }
        }
        Ok(())
    }

    /// Writes the oldest small files until at most this many bytes and files are queued.
    async fn write_small(&mut self, (bytes, files): (u64, usize)) -> Result<(), FileError> {
        // The stream is dropped when a file fails. Each queued file is then fetched alone and gets its own error.
        while self.small_bytes > bytes || self.small.len() > files || self.stream.is_none() {
            let Some(job) = self.small.pop_front() else { break };
            self.small_bytes -= job.entry.size;
            if let Some(stream) = &mut self.stream
                && let Some(parts) = next_file(stream, job.entry.size).await
            {
                let made = self.files.write_parts(&job.entry, &parts, &job.place).await;
                self.settle(job, made)?;
            } else {
                self.stream = None;
                self.make(job).await?;
            }
        }
        Ok(())
    }

    async fn make(&mut self, job: Job) -> Result<(), FileError> {
        let made = self.make_with_logs(&job.key, &job.entry, &job.place).await;
        self.settle(job, made)
    }

    async fn make_with_logs(&mut self, key: &[u8], entry: &Entry, place: &Path) -> Result<(), FileError> {
        let (logs, kept) = (logs::of(self.reader, key, entry, place).await?, self.files.stats.kept);
        // With the same file, a newer log is all that differs.
        let has_newer_log = logs.iter().any(|(_, log, _)| log.exists()) && place.exists();
        self.files.make(entry.clone(), place).await?;
        if self.files.stats.kept > kept || (self.options.keep && has_newer_log) {
            self.taken.inspect(|taken| _ = taken.lock().insert(Bytes::copy_from_slice(key)));
            return Ok(());
        }
        for log in logs {
            self.files.set_aside(&log, self.options.dry_run).await?;
            if let (_, place, Some(entry)) = log {
                self.files.make(entry, &place).await?;
            }
        }
        Ok(())
    }

    async fn make_late(&mut self, job: Job) -> Result<(), FileError> {
        match self.places.check(&job.place) {
            Ok(()) => self.make(job).await,
            Err(error) => self.leave_out(&job.key, error),
        }
    }

    fn settle(&mut self, job: Job, made: Result<(), FileError>) -> Result<(), FileError> {
        match made {
            Ok(()) => {}
            Err(FileError::Session(why)) if wants_nodes(&why) => match self.deferred.waiting.len() {
                ..REMEMBERED => self.deferred.waiting.push((job, why)),
                _ => self.deferred.forgotten += 1,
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
            let still = self.session.nodes_away().await;
            if still.is_empty() || away.iter().any(|node| !still.contains(node)) || begun.elapsed() >= longest {
                return self.reporter.report(Event::Phase(Phase::Transferring));
            }
        }
    }

    /// Reports the files that are still missing.
    fn give_up(&mut self, away: &[NodeId]) -> Result<(), FileError> {
        let (all, deferred) = (self.deferred.all_waiting(), std::mem::take(&mut self.deferred));
        for (job, why) in deferred.waiting {
            self.leave_out(&job.key, why.into())?;
        }
        if deferred.unlisted.why.is_some() {
            self.reporter.report(Event::Unlisted(&deferred.unlisted));
        }
        self.files.stats.left_out += deferred.forgotten + deferred.unlisted.files;
        if all > 0 {
            self.files.stats.waiting = if away.is_empty() { 0 } else { all };
            self.reporter.report(Event::Unavailable { files: all, away });
        }
        Ok(())
    }

    fn leave_out(&mut self, key: &Bytes, error: FileError) -> Result<(), FileError> {
        match error {
            _ if error.is_fatal() => return Err(error),
            FileError::InTheWay(..) if self.taken.is_some() => _ = self.taken.map(|it| it.lock().insert(key.clone())),
            _ if self.named.contains(key) && self.failure.is_none() => self.failure = Some((key.clone(), error)),
            FileError::InUse(_) => self.reporter.report(Event::Protected(error)),
            _ => leave_out(self.reporter, &mut self.files.stats.left_out, Path::new(&OsStr::from_bytes(key)), error),
        }
        Ok(())
    }

    fn report_changes(&mut self) {
        for change in std::mem::take(&mut self.places.changes) {
            match change {
                Change::Replaces(place) => self.files.replaces(&place),
                Change::Renamed(key, place) => {
                    self.files.stats.renamed += 1;
                    self.reporter.report(Event::Renamed { key: &key, path: &place, nth: self.files.stats.renamed });
                }
            }
        }
    }
}

/// Takes the next file's parts from a stream of several files. Returns `None` if they cannot be read.
async fn next_file(stream: &mut FileStream, size: u64) -> Option<Vec<Bytes>> {
    let (mut parts, mut len) = (Vec::new(), 0);
    while len < size {
        let part = stream.next().await?.ok()?;
        len += part.len() as u64;
        parts.push(part);
    }
    Some(parts)
}
