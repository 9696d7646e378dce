//! Sends the chunks of large files in stripes of their own, beside the writer's.
//!
//! No commit waits for these stripes. In return, the writer hears of a chunk only once its stripe is placed.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use potluck_proto::id::StripeId;
use potluck_proto::sync::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::error::ObjectError;
use super::queue::Queue;
use crate::cluster::{Departure, Flow};
use crate::session::write::destination::Destination;
use crate::session::write::sealers::{Preparer, Sealed, Sealers};
use crate::session::write::upload::{STRIPES, STRIPES_WITH_HELPERS, Unplaced, Upload, full_at};
use crate::session::{Session, SessionError};
use crate::vault::entry::ChunkRef;
use crate::vault::pack::{self, OpenStripe, Packer};

/// Bytes per second from which a line is quick. On a slower one, stripes leave one after the other.
const QUICK: f64 = 4e6;

/// How long an upload waits for the line, and how often it looks whether time has changed the order.
const PATIENCE: Duration = Duration::from_secs(3600);
const LOOK: Duration = Duration::from_millis(100);

struct State {
    /// It learns a stripe's id when that is placed.
    packer: Packer,
    signer: pack::Writer,
    queue: Queue,
    /// Stripes that are closed and not placed, those of them that still use the line, and those that helpers have.
    under_way: usize,
    leaving: usize,
    with_helpers: usize,
    is_quick: bool,
}

/// The large files' way to the nodes. It lives as long as one writer.
pub(super) struct Bulk {
    destination: Destination,
    pub(super) preparer: Preparer,
    /// A stripe is closed once it has this many bytes.
    full: usize,
    /// What the writer must count against the quota, as the nodes do not yet.
    unplaced: Unplaced,
    state: Mutex<State>,
    changed: Notify,
    /// Why this and its writer have ended.
    pub(super) fate: OnceLock<ObjectError>,
}

impl Bulk {
    pub(super) fn beside(session: &Session, upload: &Upload) -> Arc<Self> {
        let destination = Destination::of(session);
        let scheme = upload.scheme();
        let sealers = Arc::new(Sealers::new(destination.keys.clone(), session.inner.fetcher.clone()));
        let packer = Packer::new(scheme);
        let signer = upload.signer();
        let queue = Queue::default();
        Arc::new(Self {
            preparer: Preparer { executor: destination.executor.clone(), sealers },
            destination,
            full: full_at(scheme),
            unplaced: upload.unplaced_beside(),
            state: Mutex::new(State {
                packer,
                signer,
                queue,
                under_way: 0,
                leaving: 0,
                with_helpers: 0,
                is_quick: false,
            }),
            changed: Notify::new(),
            fate: OnceLock::new(),
        })
    }

    /// Stamps all further stripes with a newer live set, and stops counting on the chunks from before it.
    pub(super) fn follow_live_set(&self, live_set: u64) {
        let mut state = self.state.lock();
        state.signer.born = live_set;
        self.preparer.sealers.known.lock().clear();
    }

    /// See [`Sealers::verify`].
    pub(super) async fn verify(&self, chunks: Vec<Sealed>) -> Result<Vec<Sealed>, SessionError> {
        let placed = |sequence| self.state.lock().packer.resolve(sequence);
        let mut verified = Vec::with_capacity(chunks.len());
        for chunk in chunks {
            verified.push(self.preparer.sealers.verify(&self.destination, chunk, &placed).await?);
        }
        Ok(verified)
    }

    pub(super) fn is_sending(&self) -> bool {
        self.state.lock().under_way > 0
    }

    /// Waits for the stripes under way.
    pub(super) async fn settle(&self) -> Result<(), ObjectError> {
        self.until(|state| (state.under_way == 0).then_some(())).await
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock());
        self.changed.notify_waiters();
    }

    async fn until<T>(&self, mut ready: impl FnMut(&mut State) -> Option<T>) -> Result<T, ObjectError> {
        let over = Instant::now() + PATIENCE;
        while Instant::now() < over {
            let mut changed = pin!(self.changed.notified());
            changed.as_mut().enable();
            if let Some(error) = self.fate.get() {
                return Err(error.clone());
            }
            if let Some(value) = ready(&mut self.state.lock()) {
                return Ok(value);
            }
            // Look again on either outcome.
            let _ = timeout(LOOK, changed).await;
        }
        Err(ObjectError::Busy)
    }

    /// Sends the open stripe if the line has room. One that is not full waits for an idle line, and fills meanwhile.
    fn close(self: &Arc<Self>, state: &mut State, is_full: bool) -> Option<()> {
        let most = STRIPES_WITH_HELPERS.min(STRIPES + state.with_helpers);
        if state.under_way >= most || (state.leaving > 0 && !(is_full && state.is_quick)) {
            return None;
        }
        let sequence = state.packer.sequence();
        let len = state.packer.open_len();
        let open = state.packer.close()?;
        let signer = state.signer.clone();
        let bulk = self.clone();
        (state.under_way, state.leaving) = (state.under_way + 1, state.leaving + 1);
        let is_followed = is_full || state.queue.first(Instant::now(), state.is_quick).is_some();
        tokio::spawn(async move {
            let began = Instant::now();
            let departed = OnceLock::new();
            let left = |departure| {
                if departed.set(departure).is_ok() {
                    let is_quick = len as f64 >= QUICK * began.elapsed().as_secs_f64();
                    bulk.change(|state| {
                        (state.leaving, state.is_quick) = (state.leaving - 1, is_quick);
                        state.with_helpers += usize::from(departure == Departure::ToHelper);
                    });
                }
            };
            let placed = Box::pin(bulk.place(open, signer, Flow { is_followed, left: &left })).await;
            let placed = placed.map_err(|error| bulk.fate.get_or_init(|| error.into()));
            left(Departure::ToHolders);
            bulk.unplaced.fetch_sub(len, Ordering::Relaxed);
            bulk.change(|state| {
                state.under_way -= 1;
                state.with_helpers -= usize::from(departed.get() == Some(&Departure::ToHelper));
                placed.into_iter().for_each(|id| state.packer.finished(sequence, id));
            });
        });
        Some(())
    }

    async fn place(&self, open: OpenStripe, signer: pack::Writer, flow: Flow<'_>) -> Result<StripeId, SessionError> {
        let now = self.destination.clock.now_ms();
        let live_set = signer.born;
        let coded = self.destination.executor.run(move || open.seal(&signer, now)).await?;
        let coded = coded.map_err(|error| SessionError::Internal(error.to_string()))?;
        self.destination.put(&coded.header, &coded.shards, live_set, flow).await?;
        Ok(coded.header.id())
    }
}

/// One large file on its way.
pub(super) struct Shipment {
    bulk: Arc<Bulk>,
    ticket: u64,
    /// Its packed chunks that were not handed out yet, in order.
    packed: VecDeque<ChunkRef>,
}

impl Shipment {
    pub(super) fn new(bulk: Arc<Bulk>) -> Self {
        let ticket = bulk.state.lock().queue.ticket();
        Self { bulk, ticket, packed: VecDeque::new() }
    }

    fn is_first(&self, state: &State) -> bool {
        state.queue.first(Instant::now(), state.is_quick) == Some(self.ticket)
    }

    /// Waits behind the older files.
    pub(super) async fn queue(&self) -> Result<(), ObjectError> {
        self.bulk.change(|state| state.queue.wait(self.ticket, Instant::now()));
        self.bulk.until(|state| self.is_first(state).then_some(())).await
    }

    /// Packs the file's next chunks, after [`Shipment::queue`]. It waits while the line is busy.
    pub(super) async fn pack(&mut self, chunks: Vec<Sealed>) -> Result<(), ObjectError> {
        for chunk in chunks {
            let packed = self.bulk.until(|state| self.try_pack(state, &chunk)).await?;
            self.packed.push_back(packed);
        }
        self.bulk.change(|state| state.queue.step_away(self.ticket, Instant::now()));
        Ok(())
    }

    fn try_pack(&self, state: &mut State, chunk: &Sealed) -> Option<ChunkRef> {
        let bulk = &self.bulk;
        let sealers = &self.bulk.preparer.sealers;
        let new = match chunk {
            Sealed::Known { chunk, .. } => return Some(chunk.clone()),
            Sealed::New(new) => new,
        };
        if let Some(known) = sealers.remembered(&new.id) {
            return Some(known);
        }
        self.is_first(state).then_some(())?;
        let open = state.packer.open_len();
        if open > 0 && open + new.stored_len() > bulk.full {
            bulk.close(state, true)?;
        }
        let packed = ChunkRef { id: new.id, size: new.plain_len.into(), pointer: state.packer.append(new)? };
        bulk.unplaced.fetch_add(new.stored_len(), Ordering::Relaxed);
        sealers.remember(&packed);
        Some(packed)
    }

    /// The file's next chunks that are on the nodes' disks.
    pub(super) fn placed(&mut self) -> Vec<ChunkRef> {
        let state = self.bulk.state.lock();
        let mut placed = Vec::new();
        while let Some(chunk) = self.packed.front()
            && let Ok(pointer) = chunk.pointer.resolve(|sequence| state.packer.resolve(sequence))
        {
            placed.push(ChunkRef { pointer: pointer.into(), ..chunk.clone() });
            self.packed.pop_front();
        }
        placed
    }

    /// Ends the file, and waits until all its chunks are placed.
    pub(super) async fn deliver(&self) -> Result<(), ObjectError> {
        self.bulk.change(|state| state.queue.leave(self.ticket));
        let is_placed = |state: &mut State| {
            let unplaced = |it: &ChunkRef| it.pointer.resolve(|sequence| state.packer.resolve(sequence)).err();
            let last = self.packed.iter().filter_map(unplaced).map(|unsealed| unsealed.0).max();
            if last == Some(state.packer.sequence()) {
                self.bulk.close(state, false);
            }
            last.is_none().then_some(())
        };
        self.bulk.until(is_placed).await
    }
}

impl Drop for Shipment {
    fn drop(&mut self) {
        self.bulk.change(|state| state.queue.leave(self.ticket));
    }
}
