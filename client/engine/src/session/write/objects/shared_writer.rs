//! Shares one `Writer` among the concurrent requests of a gateway, and replaces it after a failure or when it is idle.
//!
//! Callers use the writer one at a time. A commit queues behind those that are already waiting, and so includes their
//! changes. Work that must not be cancelled halfway runs in spawned tasks, since a caller may disconnect at any time.
//!
//! A *lease* is the open writer with the callers that wait for its commit. A *binding* ties a file upload to one
//! writer, and keeps that writer open. Each writer has a *bulk* uploader for large files, which also records the
//! failure that ends both.

use std::sync::{Arc, Weak};
use std::time::Duration;

use potluck_proto::head::Causality;
use potluck_proto::id::Digest;
use tokio::sync::{Mutex, OwnedMappedMutexGuard, OwnedMutexGuard, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::bulk::BulkUploader;
use super::error::ObjectError;
use crate::cluster::StaleReason;
use crate::session::history::merging::MergedState;
use crate::session::history::state::Heads;
use crate::session::write::rollback_guard::RollbackGuard;
use crate::session::write::sealers::SourcePreparer;
use crate::session::write::writer;
use crate::session::write::writer::Writer;
use crate::session::{Progress, Session, SessionError};

/// How long a caller waits for the writer. It may be queued behind many small files on a slow uplink.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1800);

/// How long the head replicas may take to agree.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long changes wait for the commit of a prune on this machine.
const PRUNE_TIMEOUT: Duration = Duration::from_secs(45);

/// A writer is closed after being idle for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// A busy writer is closed at this age, between two uploads, because it never updates its scheme and accumulates stripe
/// ids.
const MAX_WRITER_AGE: Duration = Duration::from_secs(600);

/// Ties an upload to the writer whose open stripes it points into, and to the live set that those stripes survive.
pub(super) struct UploadBinding {
    pub(super) preparer: SourcePreparer,
    live_set: (u64, Digest),
    /// Shared by all bindings to the same writer.
    pub(super) bulk: Arc<BulkUploader>,
}

/// An open writer, held until it fails or becomes idle.
pub(super) struct WriterLease {
    pub(super) writer: Writer,
    binding: Arc<UploadBinding>,
    /// The callers that wait for the next commit.
    waiting: Vec<oneshot::Sender<Result<(), ObjectError>>>,
    opened_at: Instant,
    used_at: Instant,
}

/// Opens a writer on demand, and gives callers exclusive access to it in turn.
pub(super) struct SharedWriter {
    pub(super) session: Session,
    current: Arc<Mutex<Option<WriterLease>>>,
    /// The newest upload binding, which callers can get without locking the writer.
    binding: potluck_proto::sync::Mutex<Weak<UploadBinding>>,
    /// The time and error of the last failure to prepare a writer. Callers that waited for that attempt share its
    /// error.
    last_failure: potluck_proto::sync::Mutex<Option<(Instant, ObjectError)>>,
}

/// Exclusive access to the writer.
pub(super) struct WriterGuard {
    shared_writer: Arc<SharedWriter>,
    pub(super) lease: OwnedMappedMutexGuard<Option<WriterLease>, WriterLease>,
}

/// Reads the heads, and retries until the replicas agree or `SETTLE_TIMEOUT` has passed. Fails if they were rolled
/// back. `footing` is the writer's check for that, if there is a writer.
pub(super) async fn settled_heads(
    session: &Session,
    mut footing: Option<&mut RollbackGuard>,
) -> Result<Heads, SessionError> {
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    loop {
        let heads = match &mut footing {
            Some(footing) => Box::pin(footing.read_heads(session)).await?,
            None => Box::pin(session.history().read_heads()).await?,
        };
        match (&heads.stale, &heads.rollback) {
            (None, None) => return Ok(heads),
            (None, Some(rollback)) => return Err(SessionError::RolledBack { seen_ms: rollback.seen_ms }),
            (Some(StaleReason::Unsettled { .. } | StaleReason::NotWrittenBack), _) if Instant::now() < deadline => {
                sleep(POLL_INTERVAL).await
            }
            (Some(stale), _) => return Err(SessionError::NoQuorum(stale.clone())),
        }
    }
}

impl SharedWriter {
    pub(super) fn new(session: Session) -> Arc<Self> {
        Arc::new(Self {
            session,
            current: Arc::default(),
            binding: Default::default(),
            last_failure: Default::default(),
        })
    }

    /// Returns a binding to the current writer, and opens a writer if necessary.
    pub(super) async fn binding(self: &Arc<Self>) -> Result<Arc<UploadBinding>, ObjectError> {
        let newest = self.binding.lock().upgrade();
        match newest.filter(|lease| lease.bulk.failure.get().is_none()) {
            Some(lease) => Ok(lease),
            None => Ok(self.lock(false).await?.lease.binding.clone()),
        }
    }

    /// Waits for exclusive access. For a caller that `reads` files, first merges what other devices have committed.
    pub(super) async fn lock(self: &Arc<Self>, reads: bool) -> Result<WriterGuard, ObjectError> {
        self.session.may_change()?;
        let requested_at = Instant::now();
        let desk = self.clone();
        let slot = timeout(LOCK_TIMEOUT, self.current.clone().lock_owned()).await;
        let mut slot = slot.map_err(|_| ObjectError::Busy)?;
        // Drop a writer that has failed.
        slot.take_if(|lease| lease.binding.bulk.failure.get().is_some());
        // Open a writer if there is none. Refresh it for a reader, unless changes are waiting: then it is recent.
        if slot.as_ref().is_none_or(|lease| reads && lease.waiting.is_empty()) {
            if let Some((_, error)) = self.last_failure.lock().as_ref().filter(|(at, _)| *at > requested_at) {
                return Err(error.clone());
            }
            let ready = tokio::spawn(async move {
                let ready = Box::pin(desk.prepare_writer(&mut slot)).await;
                ready
                    .map(|()| slot)
                    .inspect_err(|error| *desk.last_failure.lock() = Some((Instant::now(), error.clone())))
            });
            slot = ready.await.map_err(|_| ObjectError::Interrupted)??;
        }
        let mut lease = OwnedMutexGuard::try_map(slot, Option::as_mut).map_err(|_| ObjectError::Interrupted)?;
        lease.used_at = Instant::now();
        lease.writer.upload.may_exceed_quota = false;
        Ok(WriterGuard { shared_writer: self.clone(), lease })
    }

    /// Opens a writer if `slot` has none, and brings the writer up to date with the newest heads.
    async fn prepare_writer(self: &Arc<Self>, slot: &mut Option<WriterLease>) -> Result<(), ObjectError> {
        // Let a prune on this computer commit first. It might otherwise lose every race against our commits.
        let deadline = Instant::now() + PRUNE_TIMEOUT;
        while self.session.inner.folder.is_live_set_claimed() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        let shift = match slot {
            Some(shift) => shift,
            None => {
                let writer = writer::writer_with_timeout(&self.session, SETTLE_TIMEOUT).await?;
                let now = Instant::now();
                let bulk = BulkUploader::new(&self.session, &writer.upload);
                let lease = UploadBinding { preparer: writer.preparer(), live_set: writer.working.live_set, bulk };
                tokio::spawn(close_when_idle(Arc::downgrade(self), Arc::downgrade(&lease.bulk)));
                slot.insert(WriterLease {
                    writer,
                    binding: Arc::new(lease),
                    waiting: Vec::new(),
                    opened_at: now,
                    used_at: now,
                })
            }
        };
        let heads = match settled_heads(&self.session, Some(&mut shift.writer.rollback_guard)).await {
            Err(error @ SessionError::NoQuorum(_)) => return Err(error.into()),
            heads => shift.check(heads)?,
        };
        let own = &shift.writer.working.vector;
        if heads.heads.iter().any(|head| !head.is_from_guest() && head.vector.compare(own) == Causality::After) {
            // A newer head includes all that we have, and nothing waits to be committed, so start from that head alone.
            // A merge would keep our old pointers, and so undo a prune's or a recode's moves.
            shift.writer.working = MergedState { is_for_writer: true, ..MergedState::default() };
        }
        let taken = shift.writer.merge_heads(&heads).await;
        shift.check(taken)?;
        shift.writer.heads_read_at = Some(Instant::now());
        self.follow_live_set(shift);
        Ok(())
    }

    /// After a prune, stops new uploads from deduplicating against anything older.
    fn follow_live_set(&self, WriterLease { writer, binding, .. }: &mut WriterLease) {
        let live_set = writer.working.live_set;
        if live_set != binding.live_set {
            writer.upload.set_live_set(live_set.0);
            writer.upload.forget_chunks();
            binding.bulk.follow_live_set(live_set.0);
            *binding = Arc::new(UploadBinding { preparer: writer.preparer(), live_set, bulk: binding.bulk.clone() });
        }
        *self.binding.lock() = Arc::downgrade(binding);
    }

    /// Commits the pending changes, and sends the result to all waiting callers.
    async fn commit(self: Arc<Self>) {
        let mut slot = self.current.lock().await;
        let Some(shift) = slot.as_mut().filter(|shift| !shift.waiting.is_empty()) else { return };
        // After a failure, the writer may hold changes of a caller that has already been given the error.
        if let Some(error) = shift.binding.bulk.failure.get().cloned() {
            return shift.notify_waiting(&Err(error));
        }
        let committed = shift.writer.checkpoint(&Progress::default()).await;
        match committed {
            Ok(committed) => {
                if !committed.conflicts.is_empty() {
                    tracing::warn!("another device has changed the same files: both versions are kept");
                }
                shift.writer.checkpoint_totals = None;
                shift.notify_waiting(&Ok(()));
                self.follow_live_set(shift);
                if shift.opened_at.elapsed() >= MAX_WRITER_AGE {
                    slot.take_if(|shift| self.try_release(shift));
                }
            }
            Err(error) => _ = shift.fail(error),
        }
    }

    /// Returns whether the writer can be closed. If so, no further binding to it is handed out.
    fn try_release(&self, shift: &WriterLease) -> bool {
        let mut newest = self.binding.lock();
        // Any further reference belongs to an upload or a stripe in progress.
        let is_leased = Arc::strong_count(&shift.binding) > 1 || Arc::strong_count(&shift.binding.bulk) > 1;
        let is_free = shift.binding.bulk.failure.get().is_some() || (!is_leased && shift.waiting.is_empty());
        if is_free {
            *newest = Weak::new();
        }
        is_free
    }
}

/// Closes the writer that owns `bulk` once it is idle.
async fn close_when_idle(desk: Weak<SharedWriter>, bulk: Weak<BulkUploader>) {
    while bulk.strong_count() > 0 {
        sleep(IDLE_TIMEOUT).await;
        let Some(desk) = desk.upgrade() else { return };
        desk.current.lock().await.take_if(|shift| shift.used_at.elapsed() >= IDLE_TIMEOUT && desk.try_release(shift));
    }
}

impl WriterLease {
    /// Converts a result of the writer. Any error but a full quota ends the writer, and fails all waiting callers.
    pub(super) fn check<T>(&mut self, result: Result<T, impl Into<SessionError>>) -> Result<T, ObjectError> {
        result.map_err(|error| match error.into() {
            error @ SessionError::OverQuota(_) => error.into(),
            error => self.fail(error),
        })
    }

    fn fail(&mut self, error: SessionError) -> ObjectError {
        let error = self.binding.bulk.failure.get_or_init(|| error.into()).clone();
        self.notify_waiting(&Err(error.clone()));
        error
    }

    fn notify_waiting(&mut self, result: &Result<(), ObjectError>) {
        for sender in self.waiting.drain(..) {
            // The caller may have disconnected.
            let _ = sender.send(result.clone());
        }
    }

    /// Fails unless `binding` belongs to this writer. Returns whether the vault has been pruned since it was issued.
    pub(super) fn check_binding(&self, binding: &UploadBinding) -> Result<bool, ObjectError> {
        if !Arc::ptr_eq(&binding.bulk, &self.binding.bulk) {
            return Err(binding.bulk.failure.get().cloned().unwrap_or(ObjectError::Interrupted));
        }
        Ok(binding.live_set != self.writer.working.live_set)
    }
}

impl WriterGuard {
    /// Requests a commit, which begins after this guard is dropped. Returns a receiver for its result.
    pub(super) fn request_commit(&mut self) -> oneshot::Receiver<Result<(), ObjectError>> {
        let (sender, outcome) = oneshot::channel();
        match self.lease.binding.bulk.failure.get() {
            Some(error) => _ = sender.send(Err(error.clone())),
            None => self.lease.waiting.push(sender),
        }
        // The first waiting caller starts the commit. Later ones join it.
        if self.lease.waiting.len() == 1 {
            tokio::spawn(self.shared_writer.clone().commit());
        }
        outcome
    }
}
