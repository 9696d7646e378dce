//! The `Writer`, through which all changes to a vault are made. It uploads files as they come, and its commit makes
//! them visible atomically. A *checkpoint* is a commit after which the writer stays open.
//!
//! A writer dropped before that leaves the vault unchanged, apart from unreferenced stripes.
//!
//! This file edits the live files, by *key* (a path in the tree; a directory's ends in `/`). `paths` removes, renames
//! and copies by a path that the user gave, `opening` creates a writer, and `commit.rs` commits.
//!
//! Each writer counts its commits in an entry of the heads' version vector. Several writers can run on one device, and
//! must not share an entry. So each locks a *seat*, a slot in the device's folder that stores such a *counter*.
//!
//! To *prepare* a file is to read and process its beginning on another thread, which lets many small files overlap.

mod opening;
mod paths;

use std::collections::BTreeMap;
use std::io::Read;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use potluck_proto::head::VersionVector;
use potluck_proto::id::ChunkId;
use potluck_sys::executor::StartedWork;
use tokio::time::Instant;

use self::opening::open_writer;
use super::outcome::{CommitResult, Meta, UploadStats};
use super::rollback_guard::RollbackGuard;
use super::scheme_record::Choice;
use super::sealers::{PreparedSource, SourcePreparer};
use super::upload::Upload;
use crate::local::home::{WriterCounter, WriterSeat};
use crate::session::history::merging::MergedState;
use crate::session::history::quorum::QUORUM_TIMEOUT;
use crate::session::{CommitStamp, LostState, Progress, Session, SessionError, SparseRead, State};
use crate::vault::entry::Entry;
use crate::vault::path;
use crate::vault::tree::{self, Root, TreeChange};

/// Most changes buffered before they are applied to the tree.
pub(super) const MAX_BUFFERED_CHANGES: usize = 10_000;

/// Interval between the checkpoints of a long upload. The first comes after half of it.
pub const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(600);

/// A file that is being read: see [`Writer::prepare`].
pub struct PendingSource<R>(StartedWork<Result<PreparedSource<R>, SessionError>>);

impl<R> PendingSource<R> {
    /// Waits until the start of the file has been read.
    pub(super) async fn ready(self) -> Result<PreparedSource<R>, SessionError> {
        self.0.result().await?
    }
}

impl SourcePreparer {
    pub(in crate::session) fn begin<R: Read + Send + 'static>(&self, source: R) -> PendingSource<R> {
        let sealers = self.sealers.clone();
        PendingSource(self.executor.start(move || sealers.prepare(source)))
    }
}

type CommitHook = Box<dyn Fn(CommitStamp) -> std::io::Result<()> + Send + Sync>;

/// A writer of a vault on this machine.
pub struct Writer {
    pub(in crate::session) session: Session,
    pub(super) seat: WriterSeat,
    /// The state that this writer began with, or that it committed last. Changes go into `working`.
    pub(in crate::session) base: State,
    /// Detects that the head replicas have lost the state on which this writer builds.
    pub(super) rollback_guard: RollbackGuard,
    /// The working state: the merged heads, with the changes applied so far.
    pub(in crate::session) working: MergedState,
    /// There are applied but uncommitted changes.
    pub(in crate::session) needs_commit: bool,
    /// A head was sent, but too few replicas acknowledged it. It may still reach a quorum later.
    pub(super) has_unconfirmed_head: bool,
    /// Data has moved to other stripes since the last commit. Tree ids do not show that, as they do not cover
    /// locations.
    pub(in crate::session) has_moved_data: bool,
    /// An unfinished snapshot or a long job references older chunks, so each commit must protect its stripes from
    /// concurrent prunes.
    pub(in crate::session) references_old_chunks: bool,
    /// The caller accepts that some referenced data is lost for good, so a commit does not fail on such data.
    pub(in crate::session) allows_lost_data: bool,
    /// Buffered changes that are not in the tree yet. `None` is a removal.
    pub(in crate::session) changes: BTreeMap<Bytes, Option<Entry>>,
    /// A guest's changes to its snapshots since its last commit.
    pub(super) guest_snapshot_changes: BTreeMap<Bytes, Option<Entry>>,
    /// The directory of the last added entry, or empty. Neither it nor any ancestor is a file, so `check_put` need not
    /// look them up again.
    pub(super) checked_dir: Bytes,
    /// The totals of the checkpoints so far.
    pub(super) checkpoint_totals: Option<CommitResult>,
    /// The counter of a head that most replicas refused, as another device had pruned the vault.
    pub(super) refused_counter: Option<WriterCounter>,
    /// Another machine was seen to write with this guest's key.
    pub(super) key_used_elsewhere: bool,
    /// The user's choice of an erasure coding scheme, if the pending commit records one.
    pub(super) staged_choice: Option<Choice>,
    /// The last commit's counter, if that commit is acknowledged but the seat does not say so yet.
    pub(super) unsaved_counter: Option<WriterCounter>,
    /// The version vector and time of the newest state that this device has seen, if they are not saved yet. They are
    /// saved so that later sessions can detect a rollback.
    pub(super) unsaved_seen: Option<(VersionVector, u64)>,
    /// When the newest seen state was last saved.
    pub(super) seen_saved_at: Option<Instant>,
    /// When a quorum last answered, if no other device was writing then.
    pub(in crate::session) heads_read_at: Option<Instant>,
    /// Called before each commit is sent.
    pub(super) before_sending: Option<CommitHook>,
    checkpoint_timer: CheckpointTimer,
    pub(in crate::session) upload: Upload,
}

/// Decides when a writer's next checkpoint is due.
struct CheckpointTimer {
    /// When the writer started or last attempted a checkpoint.
    started_at: Instant,
    has_checkpointed: bool,
}

impl CheckpointTimer {
    /// Returns how long after `started_at` the next checkpoint is due.
    fn delay(&self, interval: Duration) -> Duration {
        if self.has_checkpointed { interval } else { interval / 2 }
    }
}

/// Opens a writer on the vault's newest state.
pub(in crate::session) async fn writer(session: &Session) -> Result<Writer, SessionError> {
    writer_with_timeout(session, QUORUM_TIMEOUT).await
}

/// Opens a writer for a vault whose newest state is lost. Its commit abandons the `lost` heads, and any newer state
/// that only this device remembers. Warn the user first.
///
/// The last live set may be lost too. So continue with `hold_all`, which makes the nodes keep all needed stripes, and
/// with `prune`, which publishes a new live set.
pub(crate) fn writer_abandoning<'a>(
    session: &'a Session,
    lost: &'a LostState,
) -> BoxFuture<'a, Result<Writer, SessionError>> {
    Box::pin(async {
        session.require_prune_right()?;
        open_writer(session, QUORUM_TIMEOUT, Some(lost)).await
    })
}

/// Like [`Session::writer`], with a different quorum timeout.
pub(in crate::session) fn writer_with_timeout(
    session: &Session,
    quorum_timeout: Duration,
) -> BoxFuture<'_, Result<Writer, SessionError>> {
    Box::pin(open_writer(session, quorum_timeout, None))
}

impl Writer {
    /// Returns a writer without changes, whose next commit would have the `working` state.
    fn new(
        session: Session,
        seat: WriterSeat,
        base: State,
        rollback_guard: RollbackGuard,
        working: MergedState,
        upload: Upload,
    ) -> Self {
        Self {
            session,
            seat,
            base,
            rollback_guard,
            working,
            upload,
            needs_commit: false,
            has_unconfirmed_head: false,
            has_moved_data: false,
            references_old_chunks: false,
            allows_lost_data: false,
            changes: BTreeMap::new(),
            guest_snapshot_changes: BTreeMap::new(),
            checked_dir: Bytes::new(),
            checkpoint_totals: None,
            refused_counter: None,
            key_used_elsewhere: false,
            staged_choice: None,
            unsaved_counter: None,
            unsaved_seen: None,
            seen_saved_at: None,
            heads_read_at: None,
            before_sending: None,
            checkpoint_timer: CheckpointTimer { started_at: Instant::now(), has_checkpointed: false },
        }
    }

    /// Returns the session that opened this writer.
    pub(crate) fn session(&self) -> &Session {
        &self.session
    }

    /// The state that this writer began with, or that it committed last.
    #[must_use]
    pub fn base(&self) -> &State {
        &self.base
    }

    /// Returns the entry at exactly this key, including uncommitted changes.
    pub(crate) async fn get(&self, key: &[u8]) -> Result<Option<Entry>, SessionError> {
        match self.changes.get(key) {
            Some(change) => Ok(change.clone()),
            None => Ok(tree::get(&self.upload, &self.session.inner.keys, &self.working.files, key).await?),
        }
    }

    /// Uploads a file to `key` (see `vault::path::file`), reading it on the executor. Skips chunks that this
    /// upload or the file's previous version has. Fails with [`SessionError::WrongKind`] before reading if `key` is a
    /// directory or one of its ancestors is a file.
    pub async fn put_file(
        &mut self,
        key: Bytes,
        meta: Meta,
        source: impl Read + Send + 'static,
        progress: &Progress,
    ) -> Result<UploadStats, SessionError> {
        let old = self.check_file_key(&key).await?;
        let source = self.upload.preparer().prepare(source).await?;
        upload_and_put(self, key, meta, old, source, progress).await
    }

    /// Starts reading a file on the executor, for `put_prepared`. A few dozen files may be prepared at once; each holds
    /// up to 256 KiB.
    pub fn prepare<R: Read + Send + 'static>(&self, source: R) -> PendingSource<R> {
        self.preparer().begin(source)
    }

    /// Like `prepare`, but skips the file's holes.
    pub(crate) fn prepare_sparse<R: SparseRead + Send + 'static>(&self, source: R) -> PendingSource<R> {
        let SourcePreparer { executor, sealers } = self.preparer();
        PendingSource(executor.start(move || {
            let mut prepared = sealers.prepare(source)?;
            if let PreparedSource::ManyChunks(chunk_reader) = &mut prepared {
                chunk_reader.skip_holes();
            }
            Ok(prepared)
        }))
    }

    pub(super) fn preparer(&self) -> SourcePreparer {
        self.upload.preparer()
    }

    /// Uploads a file from [`Writer::prepare`] and returns its entry without adding it to a tree. Known chunks of the
    /// `old` version are not uploaded again.
    pub async fn upload_prepared<R: Read + Send + 'static>(
        &mut self,
        source: PendingSource<R>,
        old: Option<&Entry>,
        progress: &Progress,
    ) -> Result<(Entry, UploadStats), SessionError> {
        let source = source.ready().await?;
        self.upload.upload_file(source, old, progress).await
    }

    /// Like `put_file`, for a prepared file.
    pub(crate) async fn put_prepared<R: Read + Send + 'static>(
        &mut self,
        key: Bytes,
        meta: Meta,
        source: PendingSource<R>,
        progress: &Progress,
    ) -> Result<UploadStats, SessionError> {
        let old = self.check_file_key(&key).await?;
        let source = source.ready().await?;
        upload_and_put(self, key, meta, old, source, progress).await
    }

    /// Puts an entry at `key`, which ends in `/` for a directory. Checks kinds like `put_file`.
    pub async fn put_entry(&mut self, key: Bytes, entry: Entry) -> Result<(), SessionError> {
        path::check_key(&key)?;
        self.check_put(&key).await?;
        self.change(key, Some(entry)).await
    }

    /// Like `put_entry`, for a caller that makes sure itself that no name is both a file and a directory.
    pub(crate) async fn put_entry_unchecked(&mut self, key: Bytes, entry: Entry) -> Result<(), SessionError> {
        self.change(key, Some(entry)).await?;
        self.checked_dir = Bytes::new();
        Ok(())
    }

    /// Sets a `hook` that is called before each commit is sent. If it fails, that commit is not sent.
    pub(crate) fn before_sending(&mut self, hook: impl Fn(CommitStamp) -> std::io::Result<()> + Send + Sync + 'static) {
        self.before_sending = Some(Box::new(hook));
    }

    /// Removes the entry at exactly this key. A directory's contents stay.
    pub(crate) async fn remove_entry(&mut self, key: Bytes) -> Result<(), SessionError> {
        self.change(key, None).await
    }

    /// Like `check_put`, but rejects a directory's key.
    async fn check_file_key(&self, key: &Bytes) -> Result<Option<Entry>, SessionError> {
        path::check_key(key)?;
        if key.ends_with(b"/") {
            return Err(SessionError::WrongKind { path: path_text(key), is: "a directory's name, not a file's" });
        }
        self.check_put(key).await
    }

    /// Returns the existing entry at `key`. Fails if a new entry would make one name both a file and a directory.
    pub(in crate::session) async fn check_put(&self, key: &Bytes) -> Result<Option<Entry>, SessionError> {
        let old = self.get(key).await?;
        if old.is_some() {
            return Ok(old);
        }
        if !key.ends_with(b"/") && self.has_entries_under(&path::dir_of(key)).await? {
            return Err(SessionError::WrongKind {
                path: path_text(key),
                is: "a directory: a file cannot take its place",
            });
        }
        // Check that no ancestor is a file, skipping those that `checked_dir` vouches for.
        let checked_len = if key.starts_with(&self.checked_dir) { self.checked_dir.len() } else { 0 };
        let slashes =
            key.iter().enumerate().skip(checked_len).filter(|(_, byte)| **byte == b'/').map(|(slash, _)| slash);
        for ancestor in slashes.map(|slash| &key[..slash]) {
            if self.get(ancestor).await?.is_some() {
                return Err(SessionError::WrongKind {
                    path: path_text(ancestor),
                    is: "a file: nothing can be put into it",
                });
            }
        }
        Ok(None)
    }

    /// Whether anything is in the directory with this key, itself included.
    pub(crate) async fn has_entries_under(&self, dir: &Bytes) -> Result<bool, SessionError> {
        let mut changed = self.changes.range(dir.clone()..).take_while(|(key, _)| key.starts_with(dir));
        if changed.any(|(_, change)| change.is_some()) {
            return Ok(true);
        }
        let mut scan = tree::Scan::new(&self.session.inner.keys, &self.working.files, dir.clone());
        while let Some((key, _)) = scan.next(&self.upload).await? {
            // Only removals are buffered in this directory, so a key without a buffered change still exists.
            if !self.changes.contains_key(&key) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Runs `checkpoint` if `interval` has passed since the last attempt; otherwise returns `None`. The first is due
    /// after half the interval, so that short runs also save progress.
    ///
    /// Call it with [`CHECKPOINT_INTERVAL`] after each file of a long upload.
    pub async fn checkpoint_if_due(
        &mut self,
        interval: Duration,
        progress: &Progress,
    ) -> Result<Option<CommitResult>, SessionError> {
        if !self.is_checkpoint_due(interval) {
            return Ok(None);
        }
        let committed = self.checkpoint(progress).await;
        self.checkpoint_timer = CheckpointTimer { started_at: Instant::now(), has_checkpointed: true };
        committed.map(Some)
    }

    /// Whether it is time for `checkpoint_if_due`.
    #[must_use]
    pub(crate) fn is_checkpoint_due(&self, interval: Duration) -> bool {
        self.checkpoint_timer.started_at.elapsed() >= self.checkpoint_timer.delay(interval)
    }

    /// When the next checkpoint of a long upload is due.
    pub(super) fn next_checkpoint(&self) -> Instant {
        self.checkpoint_timer.started_at + self.checkpoint_timer.delay(CHECKPOINT_INTERVAL)
    }

    /// Buffers a change of the live files. `None` removes the entry.
    async fn change(&mut self, key: Bytes, entry: Option<Entry>) -> Result<(), SessionError> {
        self.session.require_change_right()?;
        self.checked_dir = if entry.is_some() { key.slice(..path::parent(&key).len()) } else { Bytes::new() };
        self.changes.insert(key, entry);
        if self.changes.len() >= MAX_BUFFERED_CHANGES { self.apply_changes().await } else { Ok(()) }
    }

    /// Applies the buffered changes to the uncommitted tree.
    pub(in crate::session) async fn apply_changes(&mut self) -> Result<(), SessionError> {
        if self.changes.is_empty() {
            return Ok(());
        }
        let changes = self.changes.iter().map(|(key, entry)| (key.clone(), entry.clone()));
        let changes: Vec<TreeChange> = changes.collect();
        let keys = self.session.inner.keys.clone();
        let root = tree::apply(&mut self.upload, &keys, &self.working.files, changes).await?;
        if root != self.working.files {
            // If the root differs but its id does not, the same files have new locations, as when their old stripes
            // were lost.
            let id = |root: &Root| root.as_ref().map(|root| root.id);
            self.has_moved_data |= id(&root) == id(&self.working.files);
            self.needs_commit = true;
            self.working.files = root;
        }
        self.changes.clear();
        Ok(())
    }

    /// The [`State::files_id`] that the commit will have, unless it has to merge another writer's.
    pub(crate) async fn files_id(&mut self) -> Result<Option<ChunkId>, SessionError> {
        self.apply_changes().await?;
        Ok(self.working.files.as_ref().map(|root| root.id))
    }
}

/// Uploads a prepared file and puts it at `key`, which the caller has checked. `old` is the entry that it replaces.
async fn upload_and_put<R: Read + Send + 'static>(
    writer: &mut Writer,
    key: Bytes,
    meta: Meta,
    old: Option<Entry>,
    source: PreparedSource<R>,
    progress: &Progress,
) -> Result<UploadStats, SessionError> {
    let (mut entry, stats) = writer.upload.upload_file(source, old.as_ref(), progress).await?;
    entry.mode = meta.mode;
    entry.mtime_ns = meta.mtime_ns;
    writer.change(key, Some(entry)).await?;
    Progress::add(&progress.files, 1);
    Ok(stats)
}

fn path_text(path: &[u8]) -> String {
    String::from_utf8_lossy(path).into_owned()
}
