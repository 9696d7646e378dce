//! Creates a snapshot of local files and folders. This file sets a backup up and commits it; `pass` reads the files.
//!
//! A new snapshot starts as a *draft*: an editable copy of its *parent*, which is this device's last snapshot of the
//! same paths. Files with unchanged metadata are not opened. A file that cannot be read keeps its last stored version,
//! and the snapshot records it as a *gap*. A gap is *open* until the user accepts it. A stopped backup commits an
//! incomplete snapshot, from which the next one resumes.

pub(crate) mod hosts;
mod identity_check;
mod links;
mod lock;
mod moves;
mod parent;
mod pass;
mod recheck;
mod related;
mod screened;
mod skipped;
mod source;
mod stable_copy;
mod stat;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use self::identity_check::IdentityCheck;
use self::lock::BackupLock;
use self::parent::find_parent;
use self::pass::{BackupPass, LastNightly, SnapshotInProgress};
use self::related::RelatedSnapshots;
use self::screened::is_screened;
pub use self::source::Source;
use super::error::StoreError;
use super::report::{Event, Phase, Reporter};
use super::upload::{check_quota, report_stall};
use crate::session::maintenance::losses;
use crate::session::write::dedup;
use crate::session::{
    ClockStatus, CommitResult, ListedSnapshot, OUTAGE_TIMEOUT, Progress, Session, SessionError, SnapshotDraft, State,
    Writer, is_loss,
};
use crate::vault::gaps::Gaps;
use crate::vault::seal::ZSTD_LEVEL;
use crate::vault::setup::ComputerSetup;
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
    /// The bytes to be read, without the holes of sparse files. Only a dry run counts this.
    allocated: u64,
    /// Paths that could not be read completely.
    pub left_out: u64,
    /// Whether one of the paths that the caller named, or a whole disk, was left out.
    pub lacks_root: bool,
    /// The gaps that the snapshot records. A dry run leaves this empty.
    pub gaps: Gaps,
    /// Whether the backup was limited by the nodes' free disk space, rather than by the vault's share or quota.
    pub is_limited_by_nodes: bool,
}

/// The result of a backup.
#[derive(Debug)]
pub struct BackupResult {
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
    pub committed: CommitResult,
}

/// A backup job. Call [`Backup::start`], then open a writer, then call [`Backup::run`].
///
/// For a backup with default settings, `back_up` does all of this in one call.
pub struct Backup<'a> {
    session: &'a Session,
    source: &'a Source<'a>,
    options: BackupOptions,
    /// The encoded `ComputerSetup`: this computer's settings, from which a recovery sets up its replacement. Only
    /// scheduled (nightly) backups have one.
    setup: Option<Bytes>,
    /// Progress counters, which any thread may read.
    pub progress: Arc<Progress>,
    /// Set this to stop reading and commit an incomplete snapshot.
    pub stop: Arc<AtomicBool>,
}

/// A backup that has started. Other backups of the same paths wait until this is dropped.
pub struct StartedBackup {
    _lock: Option<BackupLock>,
    started_at: Instant,
    /// The new snapshot's metadata, without files.
    header: Snapshot,
}

impl<'a> Backup<'a> {
    /// Sets up a backup of `source` into the session's vault.
    pub fn new(session: &'a Session, source: &'a Source<'a>, options: BackupOptions) -> Self {
        Self { session, source, options, setup: None, progress: Arc::default(), stop: Arc::default() }
    }

    /// Stores a record of this computer's setup in the snapshot, which marks this as a scheduled backup.
    #[must_use]
    pub fn with_setup_record(self, setup: Option<Bytes>) -> Self {
        let setup = setup.map(|record| ComputerSetup::with_selection(record, &self.source.paths, &self.options.tags));
        Self { setup, ..self }
    }

    /// Counts what a backup on top of `state` would read. Stores nothing, and needs no [`Backup::start`].
    pub async fn dry_run(&self, state: &State, reporter: &dyn Reporter) -> Result<BackupStats, SessionError> {
        let session = self.session;
        let header = self.header();
        let mut pass = BackupPass::new(self, reporter);
        let snapshots = readable_snapshots(session, state, reporter).await?;
        let parent = find_parent(session, &snapshots, &header).map(|parent| parent.snapshot).unwrap_or_default();
        pass.related = RelatedSnapshots::select(session, state, &snapshots, &header, &parent);
        pass.is_parent_screened = is_screened(session, &parent);
        pass.dry_run(&session.reader(&state.at(&parent)).with_catalog()).await?;
        check_quota(session, pass.recorder.stats.allocated, reporter).await;
        Ok(pass.recorder.stats)
    }

    /// Waits for any running backup of the same paths, and then fixes the snapshot's time. From here on, the session
    /// waits out network outages instead of failing.
    pub async fn start(&self, reporter: &dyn Reporter) -> Result<StartedBackup, StoreError> {
        let lock = match self.source.stream {
            None => Some(BackupLock::acquire(self.session.folder(), &self.source.paths, reporter).await?),
            Some(_) => None,
        };
        self.session.connection().retry_outages_for(OUTAGE_TIMEOUT);
        screened::begin(self.session, self.source);
        Ok(StartedBackup { _lock: lock, started_at: Instant::now(), header: self.header() })
    }

    /// Stores the source and commits the snapshot.
    pub async fn run(
        &self,
        started: &StartedBackup,
        writer: Writer,
        reporter: &dyn Reporter,
    ) -> Result<BackupResult, StoreError> {
        self.boxed(started, writer, reporter).await
    }

    /// Boxes the future, so that the backup's loop is compiled in this crate. The caller's crate may be optimised less.
    fn boxed<'s>(
        &'s self,
        started: &'s StartedBackup,
        writer: Writer,
        reporter: &'s dyn Reporter,
    ) -> BoxFuture<'s, Result<BackupResult, StoreError>> {
        Box::pin(report_stall(self.session, reporter, self.store(started, writer, reporter)))
    }

    /// Does the work of `run`: chooses the parent, reads the source into the draft, and commits.
    async fn store(
        &self,
        started: &StartedBackup,
        mut writer: Writer,
        reporter: &dyn Reporter,
    ) -> Result<BackupResult, StoreError> {
        let session = self.session;
        let mut header = started.header.clone();
        let mut pass = BackupPass::new(self, reporter);

        writer.set_compression_level(self.options.compression);
        // Deduplicate against the whole vault, without asking the nodes whether they still have each chunk.
        dedup::skip_reuse_checks(&writer);
        reporter.report(Event::Phase(Phase::Indexing));
        if self.options.reread {
            writer.audit_known_chunks().await?;
        } else {
            writer.load_chunk_index(true).await?;
        }
        reporter.report(Event::Phase(Phase::Transferring));

        let mut snapshots = readable_snapshots(session, writer.base(), reporter).await?;
        // Correct the time if the local clock is wrong, and keep it after that of earlier snapshots.
        if self.options.time_ms.is_none() {
            if let ClockStatus::Wrong(_) = session.connection().check_clock().await {
                header.time_ms = session.now_ms().saturating_sub(started.started_at.elapsed().as_millis() as u64);
            }
            header.order_after(
                snapshots.iter().filter(|listed| session.snapshot_list().trusts(listed)).map(|listed| &listed.snapshot),
            );
        }
        let identity_check = match &self.setup {
            Some(record) => {
                Some(Box::pin(IdentityCheck::run(session, writer.base(), &mut snapshots, record, header.time_ms)).await)
            }
            None => None,
        };
        let setup = identity_check.as_ref().map(|identity_check| identity_check.record.clone());
        pass.setup.clone_from(&setup);

        // Choose the parent, and the other snapshots that may have some of the files.
        let mut parent = find_parent(session, &snapshots, &header);
        if self.options.reread
            && let Some(last) = &parent
            && let Err(error) = session.reader(&writer.base().at(&last.snapshot)).read_tree().await
        {
            reporter.report(Event::ParentUnreadable { id: &last.id, error });
            parent = None;
        }
        // An incomplete parent is an interrupted run of this backup, so the new snapshot replaces it.
        let replaces = parent.as_ref().filter(|parent| !parent.snapshot.complete).map(|parent| parent.key.clone());
        let parent = parent.map(|parent| parent.snapshot).unwrap_or_default();
        pass.related = RelatedSnapshots::select(session, writer.base(), &snapshots, &header, &parent);
        pass.is_parent_screened = is_screened(session, &parent);
        if !self.options.reread {
            dedup::avoid_lost(&mut writer, pass.related.trees().chain([parent.files.clone()]).collect()).await;
        }
        pass.recorder.parent_gaps = session.snapshot_list().gaps(writer.base(), &parent).await;
        if self.setup.is_some() {
            pass.last_nightly = Box::pin(LastNightly::find(session, writer.base(), &snapshots, &parent)).await;
        }
        pass.rechecks.set_parent(&parent, &pass.recorder.parent_gaps);

        // Read the source into the draft.
        reporter.report(Event::Stoppable);
        let mut work = SnapshotInProgress {
            draft: SnapshotDraft::based_on(Some(&parent)),
            header,
            started_at: started.started_at,
            replaces,
        };
        let reader = session.reader(&writer.base().at(&parent)).with_catalog();
        let stored = pass.run(&mut writer, &mut work, &reader).await;
        drop(reader);
        match stored {
            // Retry once on top of the readable part of the parent, so that only its lost files are read again.
            Err(StoreError::Session(error)) if is_loss(&error) && !pass.has_opened_stream => {
                let (rest, files) = losses::without_unreadable_parts(&mut writer, &parent).await?;
                reporter.report(Event::ParentDamaged { files });
                (pass, work.draft) = (BackupPass::new(self, reporter), SnapshotDraft::based_on(Some(&rest)));
                pass.setup = setup;
                let reader = session.reader(&writer.base().at(&rest)).with_catalog();
                pass.run(&mut writer, &mut work, &reader).await?;
            }
            stored => stored?,
        }

        let complete = !pass.stopped();
        reporter.report(Event::Phase(Phase::Committing));
        // This copy of the snapshot may point into a stripe that has no id yet, so it is not returned.
        let ListedSnapshot { id, snapshot, .. } = pass.write_snapshot(&mut writer, &mut work, complete).await?;
        let (entries, bytes) = snapshot.files.map_or((0, 0), |root| (root.count, root.size));
        let committed = writer.commit().await?;
        // Update this computer's local records, now that the snapshot is safe.
        pass.rechecks.save(complete, &pass.recorder.stats.gaps);
        if complete {
            pass.recorder.skipped.finish(reporter);
            pass.journal.clear();
            if self.setup.is_some()
                && let Err(error) = pass.recorder.expire_acceptances().and_then(|()| pass.record_known_disks())
            {
                tracing::warn!(%error, "cannot note which disks and files were confirmed");
            }
            if snapshot.left_out == 0
                && let Some(identity_check) = identity_check
            {
                identity_check.retire_if_replaced(session);
            }
            if let Some(host) = &self.options.host {
                hosts::record_host_name(session, host);
            }
        }
        Ok(BackupResult {
            id,
            complete,
            entries,
            bytes,
            new_bytes: snapshot.new_bytes,
            stats: pass.recorder.stats,
            committed,
        })
    }

    /// Returns the new snapshot's metadata, without any files.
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
    let (snapshots, unlisted) = session.snapshot_list().readable(state).await?;
    if !unlisted.unreadable.is_empty() || unlisted.lost > 0 {
        reporter.report(Event::SnapshotsUnreadable { keys: &unlisted.unreadable, lost: unlisted.lost });
    }
    Ok(snapshots)
}
