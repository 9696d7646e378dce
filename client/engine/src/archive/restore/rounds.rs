//! The order of a restore: readable files, then files from nodes that come back, then the repositories that
//! replace local ones, then links, then folder metadata.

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

use self::repositories::Repository;
use super::displaced::{Displaced, Displacer};
use super::files::{Files, Prepared};
use super::finished::Finished;
use super::places::{FileInTheWay, Places, Renamed, is_last_mark};
use super::queue::{FetchQueue, Job, OrderedFiles};
use super::replacing::Replacing;
use super::versions::StoredVersions;
use super::{OutdatedFiles, Restore, RestoreOptions, RestoreStats, size_of};
use crate::archive::error::{FileError, RestoreError, at, is_full, wants_nodes};
use crate::archive::local_repository::LocalRepository;
use crate::archive::report::{Event, Phase, Reporter, leave_out};
use crate::archive::syncer::Syncer;
use crate::archive::unlisted::Unlisted;
use crate::local::home::Home;
use crate::os::{NameBytes, simulated};
use crate::session::{Reader, Session, SessionError};
use crate::vault::entry::{Content, Entry, Kind};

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

/// Work left over from a round.
#[derive(Default)]
struct Deferred {
    links: Vec<Job>,
    /// The repositories that replace local ones.
    repositories: Vec<Job>,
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
    home: &'a Home,
    reporter: &'a dyn Reporter,
    options: RestoreOptions,
    /// It is dropped before `places`, which makes folders read-only again.
    files: Files<'a>,
    places: Places,
    /// It is dropped after `files`, which may move more files aside.
    notice: DisplacedNotice<'a>,
    queue: FetchQueue,
    /// The groups of hard links whose first name may not be in its place yet, and their other names.
    link_groups: HashSet<(u64, u64)>,
    other_names: Vec<Job>,
    deferred: Deferred,
    /// The keys that the caller named. The first of them to fail becomes the restore's error.
    named: HashSet<Bytes>,
    failure: Option<(Bytes, FileError)>,
    /// The keys of the files that go with their databases, until the round has passed them.
    companions: HashSet<Bytes>,
    repository: Option<Repository>,
    /// The `NAME.git` folders above the last key that are no repositories.
    ordinary_folders: Vec<Bytes>,
    /// Set while a repository is staged: the members of the one that it will replace.
    seeds: Option<&'a LocalRepository>,
    is_recovery: bool,
    /// Gets the keys whose places something else has. They are then no failure.
    taken: Option<&'a Mutex<HashSet<Bytes>>>,
}

impl<'a> Rounds<'a> {
    /// The key `top` maps to `target`. A restore that `is_long` keeps a journal.
    pub(super) fn new(restore: Restore<'a>, top: Bytes, target: &Path, is_long: bool, displacer: &Displacer) -> Self {
        let Restore { session, reader, home, options, reporter } = restore;
        let finished = (is_long && !options.dry_run).then(|| Finished::of(session, target, options));
        let displacer = displacer.clone().with_dry_run(options.dry_run);
        let replacing = Replacing::new(options, &displacer);
        Self {
            session,
            reader,
            home,
            reporter,
            options,
            places: Places::new(top, target, home.path(), options),
            files: Files::new(reader, reporter, options, finished, replacing, StoredVersions::new(session)),
            notice: DisplacedNotice { displacer, reporter, is_due: !options.dry_run },
            queue: FetchQueue::default(),
            link_groups: HashSet::new(),
            other_names: Vec::new(),
            deferred: Deferred::default(),
            named: HashSet::new(),
            failure: None,
            companions: HashSet::new(),
            repository: None,
            ordinary_folders: Vec::new(),
            seeds: None,
            is_recovery: false,
            taken: None,
        }
    }

    pub(super) fn noting_taken(self, taken: &'a Mutex<HashSet<Bytes>>) -> Self {
        Self { taken: Some(taken), ..self }
    }

    pub(super) fn replacing_only(mut self, outdated: &OutdatedFiles) -> Self {
        self.files.replace_only(outdated.clone());
        self.is_recovery = true;
        self
    }

    /// Restores one file or link at exactly `place`.
    pub(super) async fn one(mut self, key: Bytes, entry: Entry, place: &Path) -> Result<RestoreStats, RestoreError> {
        let job = Job { key, entry, place: place.into() };
        let made = Box::pin(self.make_only(&job)).await;
        let sync =
            |_| if self.options.dry_run { Ok(()) } else { Syncer::default().sync_way_to(place).map_err(at(place)) };
        match made.and_then(sync) {
            Ok(()) => Ok(self.end()),
            Err(error) => Err(self.error(Some(job.key), error)),
        }
    }

    async fn make_only(&mut self, job: &Job) -> Result<Prepared, FileError> {
        if self.take_in_repository(&job.key, &job.entry, Wanted::Yes).await? {
            return Ok(Prepared::Done);
        }
        self.check_lone_journal(job).await?;
        self.make_whole(job).await
    }

    /// Restores the named files, and the `wanted` parts of the named folders. They are sorted and not nested.
    pub(super) async fn all(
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

    fn end(mut self) -> RestoreStats {
        self.notice.is_due = false;
        self.files.stats.displaced = self.notice.displacer.displaced();
        self.files.finished.filter(|_| self.files.stats.left_out == 0).inspect(Finished::end);
        self.files.stats
    }

    fn error(&self, key: Option<Bytes>, source: FileError) -> RestoreError {
        let source = match source {
            FileError::Write(path, error) if is_full(&error) && self.files.is_keeping_both => {
                FileError::NoSpaceForBoth(path, error)
            }
            source => source,
        };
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
        let mut away = Vec::new();
        let mut fewest = u64::MAX;
        let mut since = Instant::now();
        while let waiting @ 1.. = self.deferred.all_waiting() {
            away = self.session.connection().nodes_away().await;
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
                let first = self.deferred.waiting.first().map(|(job, _)| &job.key[..]);
                let timeout = self.options.wait;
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
                    match self.places.check(&job.place) {
                        Ok(()) => self.admit(job).await?,
                        Err(error) => self.leave_out(&job.key, error)?,
                    }
                }
                self.drain().await?;
            }
        }
        for repository in std::mem::take(&mut self.deferred.repositories) {
            let mut replaced = self.replace_repository(&repository).await;
            if is_disk_full(&replaced) {
                let needed = size_of(self.reader, &repository.key, &repository.entry).await?;
                if self.files.delete_to_make_space(&repository.place, needed) {
                    replaced = self.replace_repository(&repository).await;
                }
            }
            replaced.or_else(|error| self.leave_out(&repository.key, error))?;
        }
        for link in std::mem::take(&mut self.deferred.links) {
            self.make_late(link).await?;
        }
        self.places.finish(&mut self.files.stats.metadata_errors)?;
        self.give_up(&away)
    }

    async fn round(&mut self, named: &[(Bytes, Entry)], wanted: Selector<'_>) -> Result<(), FileError> {
        let RestoreStats { files, bytes, replaced, .. } = self.files.stats;
        (self.files.stats, self.deferred, self.failure) =
            (RestoreStats { files, bytes, replaced, ..RestoreStats::default() }, Deferred::default(), None);
        self.companions.clear();
        self.repository = None;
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
            let mut scan = self.reader.scan_whole(key.clone());
            while let Some((key, entry)) = self.deferred.unlisted.entry(&mut scan).await? {
                let wanted = wanted(&key, &entry);
                self.take(key, entry, wanted).await?;
            }
        }
        self.drain().await?;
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
        self.files.stats.any_wanted |= wanted == Wanted::Yes;
        if self.companions.remove(&key) {
            return Ok(());
        }
        match self.take_in_repository(&key, &entry, wanted).await {
            Ok(false) if wanted != Wanted::No => {}
            Ok(_) => return Ok(()),
            Err(error) => return self.leave_out(&key, error),
        }
        let place = match (entry.kind == Kind::Dir) == key.ends_with(b"/") {
            true => self.place_of(&key).await,
            false => Err(FileError::Unsupported("its path does not match its kind".into())),
        };
        let job = match place {
            Ok(place) => Job { key, entry, place },
            Err(error) => return self.leave_out(&key, error),
        };
        if self.files.attributes(&job.entry).is_ok_and(|had| had.lacks_xattrs) {
            self.files.stats.incomplete += 1;
            self.reporter.report(Event::XattrsMissing { key: &job.key, nth: self.files.stats.incomplete });
        }
        if job.entry.kind == Kind::File && self.is_verified(&job) && self.files.link_group(&job.entry).is_none() {
            let accepted = self.files.accept(&job).await;
            self.settle(job, accepted)?;
            return self.collect(false).await;
        }
        if self.repository.is_none()
            && let Err(error) = self.check_lone_journal(&job).await
        {
            return self.leave_out(&job.key, error);
        }
        self.seed(&job);
        self.admit(job).await
    }

    /// Creates an entry now, or queues it.
    async fn admit(&mut self, job: Job) -> Result<(), FileError> {
        // A resumed restore would skip the rest of a folder that looks as if it were in use.
        if is_last_mark(&job.place) {
            self.drain().await?;
        }
        // An error shows again when the file is made.
        let companions = self.companions(&job).await;
        let is_plain = companions.as_ref().is_ok_and(Vec::is_empty);
        let stored = companions.into_iter().flatten().filter(|member| member.entry.is_some());
        self.companions.extend(stored.map(|member| member.key));
        match job.entry.kind {
            Kind::Dir => {}
            Kind::Symlink => self.deferred.links.push(job),
            _ if self.files.link_group(&job.entry).is_some_and(|group| !self.link_groups.insert(group)) => {
                self.queue.count(&job);
                self.other_names.push(job);
            }
            _ if !is_plain => self.make(job).await?,
            _ => match self.files.prepare(&job).await {
                Ok(Prepared::NeedsContent) => {
                    if matches!(job.entry.content, Content::Inline(_)) || self.files.has_local_chunks(&job) {
                        self.write(job, None).await?;
                    } else {
                        self.queue.push(job);
                    }
                }
                prepared => {
                    self.settle(job, prepared)?;
                    self.collect(false).await?;
                }
            },
        }
        if self.queue.is_full() {
            self.drain().await?;
        }
        Ok(())
    }

    /// Creates all that is queued, and waits until it is on the disk.
    async fn drain(&mut self) -> Result<(), FileError> {
        let mut ordered = std::mem::take(&mut self.queue).into_ordered(self.reader).await;
        while let Some(job) = ordered.next_file().await {
            tokio::task::consume_budget().await;
            match self.places.check(&job.place) {
                Ok(()) => self.write(job, Some(&mut ordered)).await?,
                Err(error) => self.leave_out(&job.key, error)?,
            }
        }
        self.collect(true).await?;
        self.link_groups.clear();
        for job in std::mem::take(&mut self.other_names) {
            self.make_late(job).await?;
        }
        Ok(())
    }

    async fn write(&mut self, job: Job, shared: Option<&mut OrderedFiles>) -> Result<(), FileError> {
        let mut written = self.files.write(&job, shared).await;
        // A file that is replaced frees its room only when the new one gets its name.
        if is_disk_full(&written) && !self.files.is_idle() {
            self.collect(true).await?;
            written = self.files.write(&job, None).await;
        }
        if is_disk_full(&written) && self.files.delete_to_make_space(&job.place, job.entry.size) {
            written = self.files.write(&job, None).await;
        }
        self.settle(job, written.map(|()| Prepared::Done))?;
        self.collect(false).await
    }

    /// See [`Files::collect`].
    async fn collect(&mut self, all: bool) -> Result<(), FileError> {
        self.files.collect(all).await?.into_iter().try_for_each(|(job, result)| self.settle(job, result))
    }

    /// Creates an entry by itself.
    async fn make(&mut self, job: Job) -> Result<(), FileError> {
        self.collect(true).await?;
        let made = self.make_whole(&job).await;
        self.settle(job, made)
    }

    async fn make_whole(&mut self, job: &Job) -> Result<Prepared, FileError> {
        let made = Box::pin(self.make_with_companions(job)).await;
        if is_disk_full(&made) {
            let companions = self.companions(job).await?;
            let beside: u64 = companions.iter().filter_map(|member| Some(member.entry.as_ref()?.size)).sum();
            if self.files.delete_to_make_space(&job.place, job.entry.size + beside) {
                return Box::pin(self.make_with_companions(job)).await;
            }
        }
        made
    }

    async fn make_late(&mut self, job: Job) -> Result<(), FileError> {
        match self.places.check(&job.place) {
            Ok(()) => self.make(job).await,
            Err(error) => self.leave_out(&job.key, error),
        }
    }

    fn settle(&mut self, job: Job, made: Result<Prepared, FileError>) -> Result<(), FileError> {
        match made {
            Ok(Prepared::Kept) => _ = self.taken.map(|taken| taken.lock().insert(Bytes::copy_from_slice(&job.key))),
            Ok(Prepared::Done | Prepared::NeedsContent) => {}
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
            let still = self.session.connection().nodes_away().await;
            if still.is_empty() || away.iter().any(|node| !still.contains(node)) || begun.elapsed() >= longest {
                return self.reporter.report(Event::Phase(Phase::Transferring));
            }
        }
    }

    /// Reports the files that are still missing.
    fn give_up(&mut self, away: &[NodeId]) -> Result<(), FileError> {
        let all = self.deferred.all_waiting();
        let deferred = std::mem::take(&mut self.deferred);
        for (job, why) in deferred.waiting {
            self.leave_out(&job.key, why.into())?;
        }
        if deferred.unlisted.why.is_some() {
            self.reporter.report(Event::Unlisted(&deferred.unlisted));
        }
        self.files.stats.left_out += deferred.forgotten + deferred.unlisted.files;
        if all > 0 {
            self.files.stats.waiting += if away.is_empty() { 0 } else { all };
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

    /// See [`Places::of`]. A file in the way of a folder is replaced like any other.
    async fn place_of(&mut self, key: &Bytes) -> Result<PathBuf, FileError> {
        let mut place = self.places.of(key);
        if let Some(FileInTheWay { key: folder, place: file }) = self.places.file_in_the_way.take() {
            let there = file.symlink_metadata().map_err(at(&file))?;
            self.files.examine(&folder.slice(..folder.len() - 1), &file, &there).await;
            let moved_to = self.files.replacing().make_way(&file).map_err(at(&file))?;
            if moved_to.is_none() || self.options.dry_run {
                self.places.allow_removing(file.clone());
            }
            place = self.places.of(key);
            self.places.file_in_the_way = None;
            if place.is_ok() || moved_to.is_some() {
                self.files.replaces(&file, moved_to.as_deref());
            }
        }
        for Renamed { key, place } in std::mem::take(&mut self.places.renamed) {
            self.files.stats.renamed += 1;
            self.reporter.report(Event::Renamed { key: &key, path: &place, nth: self.files.stats.renamed });
        }
        place
    }
}

fn is_disk_full<T>(result: &Result<T, FileError>) -> bool {
    matches!(result, Err(FileError::Write(_, error)) if is_full(error))
}

/// Names the dated folder when a restore fails or is dropped, and so has no summary.
struct DisplacedNotice<'a> {
    displacer: Displacer,
    reporter: &'a dyn Reporter,
    is_due: bool,
}

impl Drop for DisplacedNotice<'_> {
    fn drop(&mut self) {
        let Displaced { files, folders, .. } = self.displacer.displaced();
        if self.is_due && files > 0 {
            self.reporter.report(Event::Displaced { files, folders: &folders });
        }
    }
}
