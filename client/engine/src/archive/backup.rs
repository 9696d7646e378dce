//! Makes a snapshot of local files and folders.
//!
//! A new snapshot starts as a copy of its *parent*, this device's last one of the same paths. Files with unchanged
//! metadata are not opened. Files that cannot be read keep the device's last version, and the snapshot records them as
//! gaps. A backup that is stopped commits an incomplete snapshot, and the next backup resumes from it.

mod frozen;
pub(crate) mod hosts;
mod links;
mod lock;
mod moves;
mod parent;
mod pass;
mod recheck;
mod related;
mod relatives;
mod screened;
mod skipped;
mod source;
mod stat;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use self::lock::Lock;
use self::parent::find_parent;
use self::pass::{LastNightly, Pass, Work};
use self::related::Related;
use self::relatives::Relatives;
use self::screened::is_screened;
pub use self::source::Source;
use super::error::StoreError;
use super::report::{Event, Phase, Reporter};
use super::upload::{check_quota, report_stall};
use crate::session::maintenance::losses;
use crate::session::write::dedup;
use crate::session::{
    Committed, Draft, ListedSnapshot, OUTAGE, OwnClock, Progress, Session, SessionError, State, Writer, is_loss,
};
use crate::vault::gaps::Gaps;
use crate::vault::seal::ZSTD_LEVEL;
use crate::vault::setup::Setup;
use crate::vault::snapshot::Snapshot;

/// Settings of a backup.
#[derive(Debug, Clone)]
pub struct BackupOptions {
    /// The snapshot's tags.
    pub tags: Vec<String>,
    /// Overrides the host name. Machines that use the same override count as one.
    pub host: Option<String>,
    /// Overrides the snapshot's time, in milliseconds since 1970.
    pub time_ms: Option<u64>,
    /// Read unchanged files too, and store the chunks that the vault has lost.
    pub reread: bool,
    /// Number of files read at once.
    pub read_concurrency: usize,
    /// The zstd level for new chunks.
    pub compression: i32,
}

impl Default for BackupOptions {
    fn default() -> Self {
        Self {
            tags: Vec::new(),
            host: None,
            time_ms: None,
            reread: false,
            read_concurrency: 32,
            compression: ZSTD_LEVEL,
        }
    }
}

/// How the source differs from the parent snapshot.
#[derive(Debug, Default)]
pub struct BackupStats {
    /// Paths that the parent lacks.
    pub new: u64,
    /// Paths that changed.
    pub changed: u64,
    /// Paths that did not have to be read.
    pub unchanged: u64,
    /// Paths that only the parent has.
    pub gone: u64,
    /// Bytes read, or to be read in a dry run.
    pub bytes: u64,
    /// The same without holes. Only a dry run counts this.
    allocated: u64,
    /// Paths that could not be read completely.
    pub left_out: u64,
    /// A named path or a whole disk is among those left out.
    pub lacks_root: bool,
    /// What the snapshot records as lacking. A dry run leaves it empty.
    pub gaps: Gaps,
    /// The nodes' disks have less room than the share or quota.
    pub meets_full_nodes: bool,
}

/// The result of a backup.
#[derive(Debug)]
pub struct BackedUp {
    /// The new snapshot's id. To read the snapshot, find it in [`Session::snapshots`].
    pub id: String,
    /// False if the backup was stopped.
    pub complete: bool,
    /// Number of entries in the snapshot.
    pub entries: u64,
    /// Their total size in bytes.
    pub bytes: u64,
    /// The bytes that were new to the vault.
    pub new_bytes: u64,
    /// What changed.
    pub stats: BackupStats,
    /// The commit that holds the snapshot.
    pub committed: Committed,
}

/// One backup. Call [`Backup::start`], then open a writer, then call [`Backup::run`].
pub struct Backup<'a> {
    session: &'a Session,
    source: &'a Source<'a>,
    options: BackupOptions,
    /// The record of this computer's set-up.
    setup: Option<Bytes>,
    /// Counters that any thread may watch.
    pub progress: Arc<Progress>,
    /// Set this to stop reading and commit an incomplete snapshot.
    pub stop: Arc<AtomicBool>,
}

/// A backup that has started. Other backups of the same paths wait until this is dropped.
pub struct Started {
    _lock: Option<Lock>,
    begun: Instant,
    header: Snapshot,
}

impl<'a> Backup<'a> {
    /// Sets up a backup of `source` into the session's vault.
    pub fn new(session: &'a Session, source: &'a Source<'a>, options: BackupOptions) -> Self {
        Self { session, source, options, setup: None, progress: Arc::default(), stop: Arc::default() }
    }

    /// Lets the snapshot carry a record of this computer's set-up.
    #[must_use]
    pub fn describing(self, setup: Option<Bytes>) -> Self {
        let setup = setup.map(|record| Setup::with_selection(record, &self.source.paths, &self.options.tags));
        Self { setup, ..self }
    }

    /// Counts what a backup on top of `state` would read. Stores nothing, and needs no [`Backup::start`].
    pub async fn dry_run(&self, state: &State, reporter: &dyn Reporter) -> Result<BackupStats, SessionError> {
        let session = self.session;
        let header = self.header();
        let mut pass = Pass::new(self, reporter);
        let kept = readable_snapshots(session, state, reporter).await?;
        let parent = find_parent(session, &kept, &header).map(|parent| parent.snapshot).unwrap_or_default();
        pass.related = Related::of(session, state, &kept, &header, &parent);
        pass.is_parent_screened = is_screened(session, &parent);
        pass.dry_run(&session.reader(&state.at(&parent)).with_catalog()).await?;
        check_quota(session, pass.stats.allocated, reporter).await;
        Ok(pass.stats)
    }

    /// Waits for a running backup of the same paths, and then takes the snapshot's time. From here on the session waits
    /// out network outages of up to [`OUTAGE`].
    pub async fn start(&self, reporter: &dyn Reporter) -> Result<Started, StoreError> {
        let lock = match self.source.stream {
            None => Some(Lock::acquire(self.session.folder(), &self.source.paths, reporter).await?),
            Some(_) => None,
        };
        self.session.connection().outlast(OUTAGE);
        screened::begin(self.session, self.source);
        Ok(Started { _lock: lock, begun: Instant::now(), header: self.header() })
    }

    /// Stores the source and commits the snapshot.
    pub async fn run(
        &self,
        started: &Started,
        writer: Writer,
        reporter: &dyn Reporter,
    ) -> Result<BackedUp, StoreError> {
        self.boxed(started, writer, reporter).await
    }

    /// The box makes this crate compile the backup's loop, and not the caller's, which may be optimised less.
    fn boxed<'s>(
        &'s self,
        started: &'s Started,
        writer: Writer,
        reporter: &'s dyn Reporter,
    ) -> BoxFuture<'s, Result<BackedUp, StoreError>> {
        Box::pin(report_stall(self.session, reporter, self.store(started, writer, reporter)))
    }

    async fn store(
        &self,
        started: &Started,
        mut writer: Writer,
        reporter: &dyn Reporter,
    ) -> Result<BackedUp, StoreError> {
        let session = self.session;
        let mut header = started.header.clone();
        let mut pass = Pass::new(self, reporter);
        writer.compress(self.options.compression);
        dedup::skip_reuse_checks(&writer);
        reporter.report(Event::Phase(Phase::Indexing));
        match self.options.reread {
            true => writer.prove_chunks().await?,
            false => writer.know_chunks(true).await?,
        }
        reporter.report(Event::Phase(Phase::Transferring));
        let mut kept = readable_snapshots(session, writer.base(), reporter).await?;
        if self.options.time_ms.is_none() {
            if let OwnClock::Wrong(_) = session.connection().check_clock().await {
                header.time_ms = session.now_ms().saturating_sub(started.begun.elapsed().as_millis() as u64);
            }
            header.after(kept.iter().filter(|kept| session.snapshot_list().trusts(kept)).map(|kept| &kept.snapshot));
        }
        let relatives = match &self.setup {
            Some(record) => {
                Some(Box::pin(Relatives::find(session, writer.base(), &mut kept, record, header.time_ms)).await)
            }
            None => None,
        };
        let setup = relatives.as_ref().map(|relatives| relatives.record.clone());
        pass.setup.clone_from(&setup);
        let mut parent = find_parent(session, &kept, &header);
        if let (true, Some(last)) = (self.options.reread, &parent)
            && let Err(error) = session.reader(&writer.base().at(&last.snapshot)).read_tree().await
        {
            reporter.report(Event::ParentUnreadable { id: &last.id, error });
            parent = None;
        }
        let replaces = parent.as_ref().filter(|parent| !parent.snapshot.complete).map(|parent| parent.key.clone());
        let parent = parent.map(|parent| parent.snapshot).unwrap_or_default();
        pass.related = Related::of(session, writer.base(), &kept, &header, &parent);
        pass.is_parent_screened = is_screened(session, &parent);
        if !self.options.reread {
            dedup::avoid_lost(&mut writer, pass.related.trees().chain([parent.files.clone()]).collect()).await;
        }
        pass.earlier_gaps = session.snapshot_list().gaps(writer.base(), &parent).await;
        if self.setup.is_some() {
            pass.last_nightly = Box::pin(LastNightly::find(session, writer.base(), &kept, &parent)).await;
        }
        pass.rechecks.follow(&parent, &pass.earlier_gaps);
        reporter.report(Event::Stoppable);
        let mut work = Work { draft: Draft::after(Some(&parent)), header, begun: started.begun, replaces };
        let reader = session.reader(&writer.base().at(&parent)).with_catalog();
        let stored = pass.run(&mut writer, &mut work, &reader).await;
        drop(reader);
        match stored {
            // Retry once on top of the readable part of the parent, so that only its lost files are read again.
            Err(StoreError::Session(error)) if is_loss(&error) && !pass.has_opened_stream => {
                let (rest, files) = losses::readable(&mut writer, &parent).await?;
                reporter.report(Event::ParentDamaged { files });
                (pass, work.draft) = (Pass::new(self, reporter), Draft::after(Some(&rest)));
                pass.setup = setup;
                let reader = session.reader(&writer.base().at(&rest)).with_catalog();
                pass.run(&mut writer, &mut work, &reader).await?;
            }
            stored => stored?,
        }
        let complete = !pass.stopped();
        reporter.report(Event::Phase(Phase::Committing));
        // This copy of the snapshot may point into a stripe that has no id yet, so it is not returned.
        let ListedSnapshot { id, snapshot, .. } = pass.keep(&mut writer, &mut work, complete).await?;
        let (entries, bytes) = snapshot.files.map_or((0, 0), |root| (root.count, root.size));
        let committed = writer.commit().await?;
        pass.rechecks.save(complete, &pass.stats.gaps);
        if complete {
            pass.skipped.finish(reporter);
            pass.journal.end();
            if let Some(Err(error)) =
                self.setup.as_ref().map(|_| pass.use_up_acceptances().and_then(|()| pass.note_disks()))
            {
                tracing::warn!(%error, "cannot note which disks and files were confirmed");
            }
            if let Some(relatives) = relatives.filter(|_| snapshot.left_out == 0) {
                relatives.end(session);
            }
            self.options.host.iter().for_each(|host| hosts::note(session, host));
        }
        Ok(BackedUp { id, complete, entries, bytes, new_bytes: snapshot.new_bytes, stats: pass.stats, committed })
    }

    /// The new snapshot, still without files.
    fn header(&self) -> Snapshot {
        let Self { session, options, .. } = self;
        Snapshot {
            time_ms: options.time_ms.unwrap_or_else(|| session.now_ms()),
            host: options.host.clone().unwrap_or_else(|| session.host().into()),
            device: options.host.is_none().then(|| session.device()),
            paths: self.source.paths.clone(),
            tags: options.tags.clone(),
            ..Snapshot::default()
        }
    }
}

/// Lists the snapshots that can be read, and reports the others.
pub async fn readable_snapshots(
    session: &Session,
    state: &State,
    reporter: &dyn Reporter,
) -> Result<Vec<ListedSnapshot>, SessionError> {
    let (kept, unlisted) = session.snapshot_list().readable(state).await?;
    if !unlisted.unreadable.is_empty() || unlisted.lost > 0 {
        reporter.report(Event::SnapshotsUnreadable { keys: &unlisted.unreadable, lost: unlisted.lost });
    }
    Ok(kept)
}
