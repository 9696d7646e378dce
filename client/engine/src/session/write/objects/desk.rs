//! Lends one writer to many callers in turn, and replaces it after a failure or a rest.
//!
//! A commit queues behind the callers that already wait, and so takes their changes along. Work that must not stop
//! halfway runs in tasks of its own, since a caller may hang up at any time.

use std::sync::{Arc, Weak};
use std::time::Duration;

use potluck_proto::head::Causality;
use potluck_proto::id::Digest;
use tokio::sync::{Mutex, OwnedMappedMutexGuard, OwnedMutexGuard, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::bulk::Bulk;
use super::error::ObjectError;
use crate::cluster::Stale;
use crate::session::history::merging::Joined;
use crate::session::history::state::Heads;
use crate::session::write::footing::Footing;
use crate::session::write::sealers::Preparer;
use crate::session::write::writer;
use crate::session::write::writer::Writer;
use crate::session::{Progress, Session, SessionError};

/// How long a caller waits for its turn, behind many small files on a slow line.
const TURN_WAIT: Duration = Duration::from_secs(1800);

/// How long replicas may take to agree, and how often they are asked meanwhile.
const SETTLE_WAIT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(100);

/// How long changes wait for the commit of a prune on this machine.
const LIVE_SET_WAIT: Duration = Duration::from_secs(45);

/// A writer gives up its seat after this much rest. A busy one does so at this age, between two uploads, because it
/// keeps its scheme and remembers its stripes.
const REST: Duration = Duration::from_secs(3);
const AGE: Duration = Duration::from_secs(600);

/// Ties an upload to a writer, whose open stripes it points into, and to the live set that those outlive.
pub(super) struct Lease {
    pub(super) preparer: Preparer,
    live_set: (u64, Digest),
    /// One for each writer.
    pub(super) bulk: Arc<Bulk>,
}

/// A writer, from its start to its failure or rest.
pub(super) struct Shift {
    pub(super) writer: Writer,
    lease: Arc<Lease>,
    /// Those who wait for the next commit.
    waiting: Vec<oneshot::Sender<Result<(), ObjectError>>>,
    begun: Instant,
    used: Instant,
}

pub(super) struct Desk {
    pub(super) session: Session,
    shift: Arc<Mutex<Option<Shift>>>,
    /// The newest lease, which needs no turn.
    lease: potluck_proto::sync::Mutex<Weak<Lease>>,
    /// The last failure to get a writer ready. Those who waited for that try share it.
    refusal: potluck_proto::sync::Mutex<Option<(Instant, ObjectError)>>,
}

/// The sole use of the writer.
pub(super) struct Turn {
    desk: Arc<Desk>,
    pub(super) shift: OwnedMappedMutexGuard<Option<Shift>, Shift>,
}

/// The heads of a settled quorum.
pub(super) async fn settled_heads(session: &Session, mut footing: Option<&mut Footing>) -> Result<Heads, SessionError> {
    let over = Instant::now() + SETTLE_WAIT;
    loop {
        let heads = match &mut footing {
            Some(footing) => Box::pin(footing.read_heads(session)).await?,
            None => Box::pin(session.history().read_heads()).await?,
        };
        match (&heads.stale, &heads.rollback) {
            (None, None) => return Ok(heads),
            (None, Some(rollback)) => return Err(SessionError::RolledBack { seen_ms: rollback.seen_ms }),
            (Some(Stale::Unsettled { .. } | Stale::NotWrittenBack), _) if Instant::now() < over => sleep(PAUSE).await,
            (Some(stale), _) => return Err(SessionError::NoQuorum(stale.clone())),
        }
    }
}

impl Desk {
    pub(super) fn new(session: Session) -> Arc<Self> {
        let (shift, lease, refusal) = Default::default();
        Arc::new(Self { session, shift, lease, refusal })
    }

    pub(super) async fn lease(self: &Arc<Self>) -> Result<Arc<Lease>, ObjectError> {
        let newest = self.lease.lock().upgrade();
        match newest.filter(|lease| lease.bulk.fate.get().is_none()) {
            Some(lease) => Ok(lease),
            None => Ok(self.turn(false).await?.shift.lease.clone()),
        }
    }

    /// Waits for the writer. For a caller that `reads` files, it first takes in what other devices have committed.
    pub(super) async fn turn(self: &Arc<Self>, reads: bool) -> Result<Turn, ObjectError> {
        self.session.may_change()?;
        let asked = Instant::now();
        let desk = self.clone();
        let place = timeout(TURN_WAIT, self.shift.clone().lock_owned()).await;
        let mut place = place.map_err(|_| ObjectError::Busy)?;
        place.take_if(|shift| shift.lease.bulk.fate.get().is_some());
        if place.as_ref().is_none_or(|shift| reads && shift.waiting.is_empty()) {
            if let Some((_, why)) = self.refusal.lock().as_ref().filter(|(at, _)| *at > asked) {
                return Err(why.clone());
            }
            let ready = tokio::spawn(async move {
                let ready = Box::pin(desk.get_ready(&mut place)).await;
                ready.map(|()| place).inspect_err(|why| *desk.refusal.lock() = Some((Instant::now(), why.clone())))
            });
            place = ready.await.map_err(|_| ObjectError::Interrupted)??;
        }
        let mut shift = OwnedMutexGuard::try_map(place, Option::as_mut).map_err(|_| ObjectError::Interrupted)?;
        (shift.used, shift.writer.upload.has_grace) = (Instant::now(), false);
        Ok(Turn { desk: self.clone(), shift })
    }

    async fn get_ready(self: &Arc<Self>, place: &mut Option<Shift>) -> Result<(), ObjectError> {
        let over = Instant::now() + LIVE_SET_WAIT;
        while self.session.inner.folder.is_live_set_claimed() && Instant::now() < over {
            sleep(PAUSE).await;
        }
        let shift = match place {
            Some(shift) => shift,
            None => {
                let writer = writer::writer_within(&self.session, SETTLE_WAIT).await?;
                let now = Instant::now();
                let bulk = Bulk::beside(&self.session, &writer.upload);
                let lease = Lease { preparer: writer.preparer(), live_set: writer.joined.live_set, bulk };
                tokio::spawn(retire(Arc::downgrade(self), Arc::downgrade(&lease.bulk)));
                place.insert(Shift { writer, lease: Arc::new(lease), waiting: Vec::new(), begun: now, used: now })
            }
        };
        let heads = match settled_heads(&self.session, Some(&mut shift.writer.footing)).await {
            Err(error @ SessionError::NoQuorum(_)) => return Err(error.into()),
            heads => shift.judge(heads)?,
        };
        let own = &shift.writer.joined.vector;
        if heads.heads.iter().any(|head| !head.is_guests() && head.vector.compare(own) == Causality::After) {
            // Nothing waits to be committed. A merge would keep our pointers, and so undo a repack or a recode.
            shift.writer.joined = Joined { is_base: true, ..Joined::default() };
        }
        let taken = shift.writer.take_in(&heads).await;
        shift.judge(taken)?;
        shift.writer.heard = Some(Instant::now());
        self.follow_live_set(shift);
        Ok(())
    }

    /// After a prune, new uploads count on nothing that came before it.
    fn follow_live_set(&self, Shift { writer, lease, .. }: &mut Shift) {
        let live_set = writer.joined.live_set;
        if live_set != lease.live_set {
            writer.upload.name_live_set(live_set.0);
            writer.upload.forget_chunks();
            lease.bulk.follow_live_set(live_set.0);
            *lease = Arc::new(Lease { preparer: writer.preparer(), live_set, bulk: lease.bulk.clone() });
        }
        *self.lease.lock() = Arc::downgrade(lease);
    }

    async fn commit(self: Arc<Self>) {
        let mut place = self.shift.lock().await;
        let Some(shift) = place.as_mut().filter(|shift| !shift.waiting.is_empty()) else { return };
        // A caller who has been told of that failure may have changes here.
        if let Some(error) = shift.lease.bulk.fate.get() {
            return shift.waiting.drain(..).for_each(|told| _ = told.send(Err(error.clone())));
        }
        let committed = shift.writer.checkpoint(&Progress::default()).await;
        match committed {
            Ok(committed) => {
                if !committed.conflicts.is_empty() {
                    tracing::warn!("another device has changed the same files: both versions are kept");
                }
                shift.writer.before = None;
                shift.waiting.drain(..).for_each(|told| _ = told.send(Ok(())));
                self.follow_live_set(shift);
                if shift.begun.elapsed() >= AGE {
                    place.take_if(|shift| self.releases(shift));
                }
            }
            Err(error) => _ = shift.fail(error),
        }
    }

    /// Whether nobody needs the writer. If so, nobody gets a lease on it any more.
    fn releases(&self, shift: &Shift) -> bool {
        let mut newest = self.lease.lock();
        let is_leased = Arc::strong_count(&shift.lease) > 1 || Arc::strong_count(&shift.lease.bulk) > 1;
        let is_free = shift.lease.bulk.fate.get().is_some() || (!is_leased && shift.waiting.is_empty());
        if is_free {
            *newest = Weak::new();
        }
        is_free
    }
}

/// Drops the writer with this `bulk` once it has rested.
async fn retire(desk: Weak<Desk>, bulk: Weak<Bulk>) {
    while bulk.strong_count() > 0 {
        sleep(REST).await;
        let Some(desk) = desk.upgrade() else { return };
        desk.shift.lock().await.take_if(|shift| shift.used.elapsed() >= REST && desk.releases(shift));
    }
}

impl Shift {
    /// Passes on a result of the writer. Any failure but a full quota ends the writer, and all that waits in it.
    pub(super) fn judge<T>(&mut self, result: Result<T, impl Into<SessionError>>) -> Result<T, ObjectError> {
        result.map_err(|error| match error.into() {
            error @ SessionError::OverQuota(_) => error.into(),
            error => self.fail(error),
        })
    }

    fn fail(&mut self, error: SessionError) -> ObjectError {
        let error = self.lease.bulk.fate.get_or_init(|| error.into()).clone();
        self.waiting.drain(..).for_each(|told| _ = told.send(Err(error.clone())));
        error
    }

    /// Fails unless this writer has given the lease. Returns whether a prune has come since.
    pub(super) fn honours(&self, lease: &Lease) -> Result<bool, ObjectError> {
        match Arc::ptr_eq(&lease.bulk, &self.lease.bulk) {
            true => Ok(lease.live_set != self.writer.joined.live_set),
            false => Err(lease.bulk.fate.get().cloned().unwrap_or(ObjectError::Interrupted)),
        }
    }
}

impl Turn {
    /// Asks for a commit. It begins after this turn.
    pub(super) fn order_commit(&mut self) -> oneshot::Receiver<Result<(), ObjectError>> {
        let (told, outcome) = oneshot::channel();
        match self.shift.lease.bulk.fate.get() {
            Some(error) => _ = told.send(Err(error.clone())),
            None => self.shift.waiting.push(told),
        }
        if self.shift.waiting.len() == 1 {
            tokio::spawn(self.desk.clone().commit());
        }
        outcome
    }
}
