//! The `Writer`, through which all changes to a vault are made. It uploads files as they come, and its commit makes
//! them visible atomically. A *checkpoint* is a commit after which the writer stays open.
//!
//! A writer dropped before that leaves the vault unchanged, apart from unreferenced stripes.
//!
//! This file opens a writer and edits the live files, by *key* (a path in the tree; a directory's ends in `/`).
//! `commit.rs` commits. Each writer locks a *seat*: a slot in the device's folder that holds its version vector
//! counter. So several writers can run on one device.

use std::collections::BTreeMap;
use std::io::Read;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use potluck_proto::capacity::planner::strength;
use potluck_proto::cert::Rights;
use potluck_proto::coding::availability;
use potluck_proto::head::VersionVector;
use potluck_proto::id::ChunkId;
use potluck_proto::stripe::Scheme;
use potluck_sys::executor::StartedWork;
use tokio::time::Instant;

use super::destination::UploadDestination;
use super::outcome::{CommitResult, Meta, UploadStats};
use super::rollback_guard::RollbackGuard;
use super::sealers::{PreparedSource, SourcePreparer};
use super::upload::Upload;
use crate::local::home::{HomeError, MAX_WRITER_SEATS, WriterCounter, WriterSeat};
use crate::session::history::merging::{CommitLink, GUEST_LIMIT, MergedState};
use crate::session::history::quorum::{QUORUM_TIMEOUT, read_quorum_heads};
use crate::session::history::state::Heads;
use crate::session::{CommitStamp, LostState, Progress, Session, SessionError, SparseRead, State};
use crate::vault::entry::Entry;
use crate::vault::tree::{self, Root, TreeChange};
use crate::vault::{pack, path};

/// Most changes buffered before they are applied to the tree.
pub(super) const MAX_BUFFERED_CHANGES: usize = 10_000;

/// How long a writer waits for any seat, and how long it first insists on seat 0. Each further seat that is used adds
/// an entry to the version vector.
const SEAT_TIMEOUT: Duration = Duration::from_secs(5);
const FIRST_SEAT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a writer that cannot store with its scheme looks for a newer choice in the vault.
const SCHEME_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval between the checkpoints of a long upload. The first comes after half of it.
pub const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(600);

/// Polling interval for a seat.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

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
    /// The state that changes are made to.
    pub(in crate::session) base: State,
    pub(super) rollback_guard: RollbackGuard,
    /// The working state: the merged heads, with the changes applied so far.
    pub(in crate::session) working: MergedState,
    /// There are applied but uncommitted changes.
    pub(in crate::session) dirty: bool,
    /// A head was sent, but too few replicas acknowledged it.
    pub(super) unacknowledged: bool,
    /// Data has moved to other stripes since the last commit. Tree ids do not show that, as they do not cover
    /// locations.
    pub(in crate::session) has_moved_data: bool,
    /// An unfinished snapshot or a long job references older chunks, so each commit must protect its stripes from
    /// concurrent prunes.
    pub(in crate::session) references_old_chunks: bool,
    /// The next commit may reference data that is lost for good, so that a later prune can report that loss.
    pub(in crate::session) allows_lost_data: bool,
    /// Buffered changes that are not in the tree yet. `None` is a removal.
    pub(in crate::session) changes: BTreeMap<Bytes, Option<Entry>>,
    /// A guest's changes to its snapshots since its last commit.
    pub(super) uncommitted: BTreeMap<Bytes, Option<Entry>>,
    /// The directory of the last added entry. Neither it nor any ancestor is a file, so `check_put` need not look them
    /// up again.
    pub(super) open_dir: Bytes,
    /// The totals of the checkpoints so far.
    pub(super) checkpoint_totals: Option<CommitResult>,
    /// The counter of a head that most replicas refused, as another device had pruned the vault.
    pub(super) refused: Option<WriterCounter>,
    /// Another machine was seen to write with this guest's key.
    pub(super) key_used_elsewhere: bool,
    /// The scheme choice that the pending commit records.
    pub(super) staged_choice: Option<Option<Scheme>>,
    /// The last commit's counter, if it is acknowledged but not yet saved as clean.
    pub(super) acknowledged: Option<WriterCounter>,
    /// The version vector and time of the newest seen state, if it is not saved yet.
    pub(super) unsaved_seen: Option<(VersionVector, u64)>,
    /// When the newest seen state was last saved.
    pub(super) seen_saved_at: Option<Instant>,
    /// When a quorum last answered, if no other device was writing then.
    pub(in crate::session) heads_read_at: Option<Instant>,
    /// Called before each commit is sent.
    pub(super) before_sending: Option<CommitHook>,
    /// When this writer started or last attempted a checkpoint.
    last_checkpoint_at: Instant,
    has_checkpointed: bool,
    pub(in crate::session) upload: Upload,
}

/// Opens a writer on the vault's newest state.
pub(in crate::session) async fn writer(session: &Session) -> Result<Writer, SessionError> {
    writer_with_timeout(session, QUORUM_TIMEOUT).await
}

/// Opens a writer whose commit abandons a lost state, and any newer one that only this device remembers. Warn the user
/// first. Continue with `hold_all` and `prune`, because the last live set may be lost too.
pub(crate) fn writer_abandoning<'a>(
    session: &'a Session,
    lost: &'a LostState,
) -> BoxFuture<'a, Result<Writer, SessionError>> {
    Box::pin(async {
        session.may_remove()?;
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

/// Takes a seat, reads and merges the heads, and chooses the scheme. `lost` names heads to abandon instead of merging
/// them.
async fn open_writer(
    session: &Session,
    quorum_timeout: Duration,
    lost: Option<&LostState>,
) -> Result<Writer, SessionError> {
    if !session.rights().contains(Rights::WRITE) {
        return Err(SessionError::NoRight("store anything"));
    }
    let seat = seat(session).await?;
    let mut heads = read_quorum_heads(session, quorum_timeout).await?;
    match (heads.rollback.take(), lost) {
        (Some(rollback), None) => return Err(SessionError::RolledBack { seen_ms: rollback.seen_ms }),
        (Some(_), Some(_)) => session.history().accept_heads(&heads)?,
        (None, _) => session.history().remember(&heads)?,
    }
    let rollback_guard = RollbackGuard::new(session, &heads);
    // Only the owner's heads decide the live set. New stripes survive all live sets up to this one.
    let owners = heads.heads.iter().filter(|head| !head.is_from_guest());
    let live_set = owners.map(|head| head.live_set).max().unwrap_or(0);
    if let Some(lost) = lost {
        lost.remove_lost_heads(&mut heads);
    }

    // Choose the scheme, and fail early if the cluster cannot store it.
    session.ensure_writable()?;
    if session.scheme_choice().chosen().is_none() && session.scheme().m() > 2 {
        // Find out how many nodes are up, because the automatic scheme depends on that.
        session.cluster().probe_nodes(session.scheme().degraded_minimum()).await;
    }
    ensure_storable_as_recorded(session, &heads).await?;
    // An owner's device also merges guests' heads that newer ones have replaced. A guest merges only its own current
    // head.
    let former = if session.is_guest() { Vec::new() } else { session.history().former_heads(&heads.heads).await };
    let mut base = session.history().state_of(&heads).await?;
    session.scheme_choice().follow(&base).await?;
    let scheme = session.scheme_choice().effective();
    ensure_storable(session, scheme).await?;
    let signer = pack::StripeSigner {
        cert: session.inner.cert.clone(),
        key: session.inner.secrets.device.clone(),
        born: live_set,
    };
    let signed = session.scheme_choice().signed_as(scheme);
    let mut upload = Upload::new(UploadDestination::of(session), signer, scheme, signed)?;

    // Merge the heads that the next commit will supersede.
    let mut own = session.history().superseded_heads(&heads.heads);
    own.splice(..0, former);
    let mut working =
        MergedState { is_for_writer: true, drops_unreadable: heads.drops_unreadable, ..MergedState::default() };
    // With no head or several, there is something to commit even without changes: the first state, or the merge.
    let dirty = !session.is_guest() && own.len() != 1;
    session.history().merge(&mut upload, &mut working, &own).await?;
    if session.is_guest() {
        session.history().follow_owners(&mut working, &heads.heads).await;
        // A guest's earlier backups are already protected under their live set. The commit needs to protect them again
        // only if there has been a prune since.
        working.has_mixed_live_sets = base.live_set != Some(working.live_set.1)
            || own.iter().any(|head| (head.live_set, head.live_set_hash) != working.live_set);
        if working.snapshots.as_ref().is_some_and(|root| root.count >= GUEST_LIMIT) {
            return Err(SessionError::TooManySnapshots);
        }
        // If the guest's last commit is unreadable, its chunks may be gone too, so stop deduplicating against them.
        if own.iter().any(|head| working.unmerged_guests.iter().any(|unheard| unheard.link == CommitLink::to(head))) {
            seat.reset_chunk_index()?;
        }
    }
    if !working.skipped_heads.is_empty() {
        // The base must not contain heads that the next commit leaves out.
        heads.heads.retain(|head| !working.skipped_heads.contains(&head.id()));
        base = session.history().state_of(&heads).await?;
    }
    if let Some(lost) = lost {
        lost.supersede(&mut working);
        seat.reset_chunk_index()?;
    }

    record_coded_scheme(session, &base, signed).await?;
    Ok(Writer {
        session: session.clone(),
        seat,
        base,
        rollback_guard,
        working,
        dirty: dirty || lost.is_some(),
        unacknowledged: false,
        has_moved_data: lost.is_some(),
        references_old_chunks: false,
        allows_lost_data: false,
        changes: BTreeMap::new(),
        uncommitted: BTreeMap::new(),
        open_dir: Bytes::new(),
        checkpoint_totals: None,
        refused: None,
        key_used_elsewhere: false,
        staged_choice: None,
        acknowledged: None,
        unsaved_seen: None,
        seen_saved_at: None,
        heads_read_at: heads.stale.is_none().then(Instant::now),
        before_sending: None,
        last_checkpoint_at: Instant::now(),
        has_checkpointed: false,
        upload,
    })
}

/// Updates this device's records of the weakest and the widest scheme with which the vault's data is coded.
async fn record_coded_scheme(session: &Session, base: &State, signed: Scheme) -> Result<(), SessionError> {
    let coded = session.inner.profile().coded.unwrap_or(session.scheme());
    let nodes = session.cluster().members().ring().len();
    if strength(signed, nodes) < strength(coded, nodes) || session.scheme_choice().is_vault_empty(base).await? {
        session.scheme_choice().set_coded(signed)?;
    }
    if signed.k() > session.folder().widest_coded().map_or(1, Scheme::k)
        && let Err(error) = session.folder().set_widest_coded(signed)
    {
        tracing::warn!(%error, "the scheme cannot be noted: the next upload tries again");
    }
    Ok(())
}

/// Fails early if nothing can be stored with this device's scheme, unless the vault records another by now.
async fn ensure_storable_as_recorded(session: &Session, heads: &Heads) -> Result<(), SessionError> {
    let scheme = session.scheme_choice().effective();
    let Err(refusal) = ensure_storable(session, scheme).await else { return Ok(()) };
    let follow = async { session.scheme_choice().follow(&session.history().state_of(heads).await?).await };
    match tokio::time::timeout(SCHEME_LOOKUP_TIMEOUT, follow).await {
        Ok(Ok(())) if session.scheme_choice().effective() != scheme => Ok(()),
        _ => Err(refusal),
    }
}

/// Fails if the cluster is too small for the scheme, or too many nodes are known to be down.
async fn ensure_storable(session: &Session, scheme: Scheme) -> Result<(), SessionError> {
    let cluster = &session.inner.cluster;
    let needed = scheme.degraded_minimum();
    let ring = cluster.members().ring();
    availability::check_cluster_size(scheme, ring.len())?;
    let up = || ring.nodes().iter().filter(|node| !cluster.members().is_down(node)).count();
    if up() < needed {
        cluster.refresh().await?;
    }
    match up() {
        up if up < needed => Err(SessionError::TooFewUp { up, admitted: ring.len(), needed, scheme }),
        _ => Ok(()),
    }
}

/// Locks a seat, and waits if all are taken.
async fn seat(session: &Session) -> Result<WriterSeat, SessionError> {
    let began = Instant::now();
    loop {
        // A guest has one fixed number, and so only one seat.
        let first_only = session.is_guest() || began.elapsed() < FIRST_SEAT_TIMEOUT;
        match session.inner.folder.seat(if first_only { 1 } else { MAX_WRITER_SEATS }) {
            Err(HomeError::Busy(_)) if began.elapsed() < SEAT_TIMEOUT => tokio::time::sleep(POLL_INTERVAL).await,
            result => return Ok(result?),
        }
    }
}

/// The entries at or below a path.
struct ResolvedPath {
    key: Bytes,
    entries: BTreeMap<Bytes, Entry>,
}

/// Whether a transfer removes its source.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Transfer {
    Move,
    Copy,
}

impl Writer {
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
        put_at(self, key, meta, old, source, progress).await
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
            if let PreparedSource::Longer(intake) = &mut prepared {
                intake.skip_holes();
            }
            Ok(prepared)
        }))
    }

    pub(super) fn preparer(&self) -> SourcePreparer {
        self.upload.preparer()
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
        put_at(self, key, meta, old, source, progress).await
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
        self.open_dir = Bytes::new();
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
            return Err(SessionError::WrongKind { path: lossy(key), is: "a directory's name, not a file's" });
        }
        self.check_put(key).await
    }

    /// Returns the existing entry at `key`. Fails if a new entry would make one name both a file and a directory.
    pub(in crate::session) async fn check_put(&self, key: &Bytes) -> Result<Option<Entry>, SessionError> {
        let old = self.get(key).await?;
        if old.is_some() {
            return Ok(old);
        }
        if !key.ends_with(b"/") && self.has_below(&path::dir_of(key)).await? {
            return Err(SessionError::WrongKind { path: lossy(key), is: "a directory: a file cannot take its place" });
        }
        // Check that no ancestor is a file, skipping those that `open_dir` vouches for.
        let known = if key.starts_with(&self.open_dir) { self.open_dir.len() } else { 0 };
        let slashes = key.iter().enumerate().skip(known).filter(|(_, byte)| **byte == b'/').map(|(slash, _)| slash);
        for above in slashes.map(|slash| &key[..slash]) {
            if self.get(above).await?.is_some() {
                return Err(SessionError::WrongKind { path: lossy(above), is: "a file: nothing can be put into it" });
            }
        }
        Ok(None)
    }

    /// Whether anything is in the directory with this key, itself included.
    pub(crate) async fn has_below(&self, dir: &Bytes) -> Result<bool, SessionError> {
        let mut changed = self.changes.range(dir.clone()..).take_while(|(key, _)| key.starts_with(dir));
        if changed.any(|(_, change)| change.is_some()) {
            return Ok(true);
        }
        let mut scan = tree::Scan::new(&self.session.inner.keys, &self.working.files, dir.clone());
        while let Some((key, _)) = scan.next(&self.upload).await? {
            // Any buffered change in this directory is a removal.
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
        self.last_checkpoint_at = Instant::now();
        self.has_checkpointed = true;
        committed.map(Some)
    }

    /// Whether it is time for `checkpoint_if_due`.
    #[must_use]
    pub(crate) fn is_checkpoint_due(&self, interval: Duration) -> bool {
        self.last_checkpoint_at.elapsed() >= self.until_checkpoint(interval)
    }

    fn until_checkpoint(&self, interval: Duration) -> Duration {
        if self.has_checkpointed { interval } else { interval / 2 }
    }

    /// When the next checkpoint of a long upload is due.
    pub(super) fn next_checkpoint(&self) -> Instant {
        self.last_checkpoint_at + self.until_checkpoint(CHECKPOINT_INTERVAL)
    }

    /// Buffers a change of the live files. `None` removes the entry.
    async fn change(&mut self, key: Bytes, entry: Option<Entry>) -> Result<(), SessionError> {
        self.session.may_change()?;
        self.open_dir = if entry.is_some() { key.slice(..path::parent(&key).len()) } else { Bytes::new() };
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
            // The same files may have new locations, if their old stripes were lost.
            let id = |root: &Root| root.as_ref().map(|root| root.id);
            self.has_moved_data |= id(&root) == id(&self.working.files);
            self.dirty = true;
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

    /// Removes a file or directory and returns the number of entries. A non-empty directory needs `recursive`.
    pub async fn remove(&mut self, path: impl AsRef<[u8]>, recursive: bool) -> Result<u64, SessionError> {
        let resolved = resolve_path(self, path.as_ref()).await?;
        if !recursive && resolved.entries.keys().any(|key| *key != resolved.key) {
            let is = "a directory that is not empty";
            return Err(SessionError::WrongKind { path: lossy(path.as_ref()), is });
        }
        let count = resolved.entries.len() as u64;
        for key in resolved.entries.into_keys() {
            self.change(key, None).await?;
        }
        Ok(count)
    }

    /// Renames a file or directory, replacing a file at `to`. Returns the number of entries moved.
    pub async fn rename(&mut self, from: impl AsRef<[u8]>, to: impl AsRef<[u8]>) -> Result<u64, SessionError> {
        transfer(self, from.as_ref(), to.as_ref(), Transfer::Move).await
    }

    /// Copies a file or directory without transferring data. Returns the number of entries copied.
    pub async fn copy(&mut self, from: impl AsRef<[u8]>, to: impl AsRef<[u8]>) -> Result<u64, SessionError> {
        transfer(self, from.as_ref(), to.as_ref(), Transfer::Copy).await
    }
}

async fn put_at<R: Read + Send + 'static>(
    writer: &mut Writer,
    key: Bytes,
    meta: Meta,
    old: Option<Entry>,
    source: PreparedSource<R>,
    progress: &Progress,
) -> Result<UploadStats, SessionError> {
    let (mut entry, stored) = writer.upload.upload_file(source, old.as_ref(), progress).await?;
    entry.mode = meta.mode;
    entry.mtime_ns = meta.mtime_ns;
    writer.change(key, Some(entry)).await?;
    Progress::add(&progress.files, 1);
    Ok(stored)
}

/// The file at a path or, failing that, the directory and its contents. Includes uncommitted changes.
async fn resolve_path(writer: &Writer, path: &[u8]) -> Result<ResolvedPath, SessionError> {
    let dir = path::dir(path)?;
    if !path.ends_with(b"/") && !dir.is_empty() {
        let key = path::file(path)?;
        if let Some(entry) = writer.get(&key).await? {
            return Ok(ResolvedPath { entries: BTreeMap::from([(key.clone(), entry)]), key });
        }
    }
    let entries = entries_below(writer, &dir).await?;
    if entries.is_empty() && !dir.is_empty() {
        return Err(SessionError::NotFound(lossy(path)));
    }
    Ok(ResolvedPath { key: dir, entries })
}

async fn entries_below(writer: &Writer, dir: &Bytes) -> Result<BTreeMap<Bytes, Entry>, SessionError> {
    let mut scan = tree::Scan::new(&writer.session.inner.keys, &writer.working.files, dir.clone());
    let mut entries = BTreeMap::new();
    while let Some((key, entry)) = scan.next(&writer.upload).await? {
        entries.insert(key, entry);
    }
    for (key, change) in writer.changes.range(dir.clone()..).take_while(|(key, _)| key.starts_with(dir)) {
        match change {
            Some(entry) => entries.insert(key.clone(), entry.clone()),
            None => entries.remove(key),
        };
    }
    Ok(entries)
}

/// Moves or copies a file, or a directory with its contents. Returns the number of entries.
async fn transfer(writer: &mut Writer, from: &[u8], to: &[u8], mode: Transfer) -> Result<u64, SessionError> {
    let wrong = |path: &[u8], is| Err(SessionError::WrongKind { path: lossy(path), is });
    let resolved = resolve_path(writer, from).await?;
    let is_dir = resolved.key.is_empty() || resolved.key.ends_with(b"/");
    let target = if is_dir { path::dir(to)? } else { path::file(to)? };
    if target == resolved.key {
        return Ok(0);
    }
    if is_dir && target.starts_with(&resolved.key) {
        return wrong(to, "inside the directory itself");
    }
    if !entries_below(writer, &path::dir(to)?).await?.is_empty() {
        return wrong(to, "a directory that already exists");
    }
    writer.check_put(&target).await?;
    let count = resolved.entries.len() as u64;
    for (key, entry) in resolved.entries {
        let moved = Bytes::from([&target, &key[resolved.key.len()..]].concat());
        path::check_key(&moved)?;
        writer.change(moved, Some(entry)).await?;
        if mode == Transfer::Move {
            writer.change(key, None).await?;
        }
    }
    Ok(count)
}

fn lossy(path: &[u8]) -> String {
    String::from_utf8_lossy(path).into_owned()
}
