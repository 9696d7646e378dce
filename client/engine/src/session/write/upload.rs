//! The upload pipeline: cuts, seals, packs, codes and places data concurrently.
//!
//! Data and spine go into separate stripes, because the spine has more parity. Small amounts of data share the spine's
//! stripe.
//!
//! Chunks are sealed in parallel and packed in order. Every stage applies backpressure, so memory is bounded for any
//! file size and network speed. Nothing here makes data visible.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use potluck_proto::id::{ChunkId, StripeId};
use potluck_proto::ring::stripe_target;
use potluck_proto::stripe::{DATA_LIMIT, Scheme};
use potluck_proto::sync::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;

use super::chunks::Chunks;
use super::destination::Destination;
use super::intake::Named;
use super::outcome::Stored;
use super::recording::{Contents, Recording};
use super::sealers::{LostStripes, Prepared, Preparer, Sealed, Sealers};
use crate::cluster::{Departure, Flow, Placed};
use crate::local::catalog::chunks::Index;
use crate::session::capacity::Allowance;
use crate::session::read::WINDOW;
use crate::session::read::fetch::Source;
use crate::session::{Progress, SessionError};
use crate::vault::content::{ContentBuilder, Piece, Pieces};
use crate::vault::entry::{ChunkRef, Content, Entry, Kind};
use crate::vault::pack::{self, OpenStripe, Packer, Placed as Packed, SealedStripe};
use crate::vault::pointer::{PendingPointer, Pointer, StripeRef, Unsealed};
use crate::vault::seal::{self, ReadyChunk, Sealer};
use crate::vault::tree::NodeCache;
use crate::vault::{NodeStore, StoredObject, VaultError};

/// Most batches being sealed or waiting to be packed.
const SEALING: usize = 3;

/// Most bytes of shards that one stripe may have, so that the next ones can be under way with it.
const CODED_LIMIT: usize = 26 << 20;

/// Most stripes that are being coded and sent, and most together with those that helpers have. Further ones wait.
pub(super) const STRIPES: usize = 3;
pub(super) const STRIPES_WITH_HELPERS: usize = 6;

/// Most chunks of a file's previous version loaded for deduplication.
const KNOWN_OF_OLD: usize = 1 << 13;

/// Up to this many bytes are flushed together with the commit instead of before it.
const LITTLE: usize = 1 << 20;

/// Up to this many data bytes share a new spine stripe. They take more space there, but a separate stripe costs each
/// home an extra record and sync. More would slow a search of the history, which fetches them with each commit.
const ALONG: usize = 16 << 10;

/// The status of the closed stripes.
#[derive(Default)]
struct Fates {
    /// Ids of coded stripes, by sequence number.
    coded: BTreeMap<u64, StripeId>,
    /// Stripes closed but not yet placed.
    pending: usize,
    /// Data bytes in the pending stripes.
    under_way: usize,
    /// The first placement error, which ends the upload.
    failed: Option<SessionError>,
    totals: Totals,
}

#[derive(Default)]
struct Board {
    fates: Mutex<Fates>,
    changed: Notify,
    sent: AtomicU64,
}

impl Board {
    fn change(&self, change: impl FnOnce(&mut Fates)) {
        change(&mut self.fates.lock());
        self.changed.notify_waiters();
    }

    /// Waits until `ready` returns a value or a stripe fails.
    async fn wait<T>(&self, mut ready: impl FnMut(&mut Fates) -> Option<T>) -> Result<T, SessionError> {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            // Subscribe before checking, so that no change is missed.
            changed.as_mut().enable();
            {
                let mut fates = self.fates.lock();
                if let Some(error) = fates.failed.take() {
                    // The first caller gets the real error, and the upload stays failed.
                    fates.failed = Some(SessionError::Internal("this upload has already failed".into()));
                    return Err(error);
                }
                if let Some(value) = ready(&mut fates) {
                    return Ok(value);
                }
            }
            changed.await;
        }
    }
}

/// Totals over an upload's stripes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Totals {
    pub(super) stripes: u64,
    pub(super) bytes: u64,
    /// The least number of losses that a stripe survives; `None` if there is no stripe.
    pub(super) survived: Option<usize>,
    /// A stripe has fewer shards on disk than its scheme says.
    pub(super) degraded: bool,
}

/// Stripes of one scheme, the last of which is open.
struct Lane {
    scheme: Scheme,
    /// A stripe is closed once it has this many bytes of data.
    full: usize,
    packer: Packer,
    /// What the catalog is to hear of the open stripe.
    contents: Contents,
}

/// Selects a lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kept {
    Data,
    Spine,
}

/// One upload, with its open stripes and those in flight.
pub(in crate::session) struct Upload {
    destination: Arc<Destination>,
    writer: pack::Writer,
    scheme: Scheme,
    data: Lane,
    spine: Lane,
    /// A newer live set has appeared since the start, so known chunks may be condemned.
    swept: bool,
    /// A known chunk has been reused since that live set.
    doubted: bool,
    sealer: Sealer,
    sealers: Arc<Sealers>,
    board: Arc<Board>,
    budget: Arc<Semaphore>,
    turns: Arc<Semaphore>,
    /// Dropping the upload aborts these tasks.
    tasks: JoinSet<()>,
    reported: u64,
    /// Quota left for file contents. Trees are exempt, because removing files writes tree nodes too.
    allowance: Allowance,
    /// The contents that are being stored may exceed the quota by a little.
    pub(super) has_grace: bool,
    beside: Unplaced,
    recording: Recording,
    /// Where it reads trees.
    pub(in crate::session) source: Source,
}

/// Bytes that are charged to an upload's quota, but sent by somebody else, and not placed yet.
pub(super) type Unplaced = Arc<AtomicUsize>;

/// A batch of chunks being sealed.
pub(in crate::session) type Sealing = JoinHandle<Result<Vec<Sealed>, SessionError>>;

/// A chunk being fetched and sealed for another stripe.
pub(in crate::session) type Moving = JoinHandle<Result<ReadyChunk, SessionError>>;

impl Upload {
    /// Its stripes name the `signed` scheme, and take the room of the other.
    pub(super) fn new(
        destination: Destination,
        writer: pack::Writer,
        scheme: Scheme,
        signed: Scheme,
    ) -> Result<Self, SessionError> {
        let keys = destination.keys.clone();
        let schemes = [signed, pack::spine_scheme(signed)];
        let [data, spine] = Packer::pair(schemes[0], schemes[1]);
        let lane = |scheme, packer| Lane { scheme, full: full_at(scheme), packer, contents: Contents::default() };
        Ok(Self {
            writer,
            scheme,
            data: lane(schemes[0], data),
            spine: lane(schemes[1], spine),
            swept: false,
            doubted: false,
            sealer: Sealer::new(&keys).map_err(VaultError::from)?,
            sealers: Arc::new(Sealers::new(keys, destination.fetcher.clone())),
            board: Arc::default(),
            budget: Arc::new(Semaphore::new(STRIPES_WITH_HELPERS)),
            turns: Arc::new(Semaphore::new(STRIPES)),
            tasks: JoinSet::new(),
            reported: 0,
            allowance: Allowance::Unknown,
            has_grace: false,
            beside: Arc::default(),
            recording: if destination.keeps_names { Recording::On } else { Recording::Off },
            source: Source::Cluster,
            destination: Arc::new(destination),
        })
    }

    /// Looks chunks up in an index, and keeps it up to date.
    pub(super) fn use_index(&self, index: Arc<Index>) {
        let _ = self.sealers.index.set(index);
    }

    /// Enters the further stripes and their objects into the catalog. A short command does without that.
    pub(in crate::session) fn write_to_catalog(&mut self) {
        self.recording = self.recording.max(Recording::On);
    }

    /// Says whether the index has the chunks of all trees on which this upload builds.
    pub(super) fn indexes_all(&mut self, all: bool) {
        self.recording = if all { Recording::Covering } else { self.recording.min(Recording::On) };
    }

    /// See [`Source::Catalog`].
    pub(in crate::session) fn read_through_catalog(&mut self) {
        self.source = Source::Catalog;
    }

    /// Sets the zstd level. Only the first call counts, and only before the first file.
    pub(super) fn compress(&self, level: i32) {
        let _ = self.sealers.level.set(level);
    }

    /// For repacking, which frees the old copy of everything that it stores.
    pub(in crate::session) fn ignore_quota(&mut self) {
        self.allowance = Allowance::Any;
    }

    pub(super) fn index(&self) -> Option<&Arc<Index>> {
        self.sealers.index.get()
    }

    pub(in crate::session) fn lost(&self) -> &LostStripes {
        &self.sealers.lost
    }

    pub(super) fn signer(&self) -> pack::Writer {
        self.writer.clone()
    }

    pub(super) fn unplaced_beside(&self) -> Unplaced {
        self.beside.clone()
    }

    pub(super) fn preparer(&self) -> Preparer {
        Preparer { executor: self.destination.executor.clone(), sealers: self.sealers.clone() }
    }

    /// Uploads a file, skipping the known chunks of its `old` version.
    pub(in crate::session) async fn file<R: Read + Send + 'static>(
        &mut self,
        source: Prepared<R>,
        old: Option<&Entry>,
        progress: &Progress,
    ) -> Result<(Entry, Stored), SessionError> {
        self.admit(source.inline(), old, progress).await?;
        if let Prepared::Inline(entry) = source {
            let stored = Stored { size: entry.size, chunks: 0, new_bytes: entry.size };
            return Ok((entry, stored));
        }
        let mut file = ContentBuilder::new();
        let stored = self.append(source, &mut file, progress).await?;
        let (size, content) = file.finish(self).await?;
        Ok((Entry { size, content, ..Entry::inline(Kind::File, Bytes::new()) }, Stored { size, ..stored }))
    }

    /// Charges an `inline` file. For any other, remembers the chunks of its `old` version.
    pub(super) async fn admit(
        &mut self,
        inline: Option<&Entry>,
        old: Option<&Entry>,
        progress: &Progress,
    ) -> Result<(), SessionError> {
        match (inline, old) {
            (Some(entry), _) => {
                if old.is_none_or(|old| old.content != entry.content) {
                    self.make_room(entry.size).await?;
                }
                Progress::add(&progress.bytes_read, entry.size);
                Progress::add(&progress.bytes_new, entry.size);
            }
            (_, Some(old)) => self.recognise(old).await,
            (_, None) => {}
        }
        Ok(())
    }

    /// Uploads a source as the next chunks of a file.
    pub(in crate::session) async fn append<R: Read + Send + 'static>(
        &mut self,
        source: Prepared<R>,
        file: &mut ContentBuilder,
        progress: &Progress,
    ) -> Result<Stored, SessionError> {
        let mut chunks = Chunks::default();
        std::mem::swap(&mut chunks.content, file);
        let appended = self.append_until(source, &mut chunks, None, progress).await;
        *file = chunks.content;
        appended.map(|_| chunks.stored)
    }

    /// The same, but it pauses soon after `until`, and returns the rest of the source.
    pub(super) async fn append_until<R: Read + Send + 'static>(
        &mut self,
        source: Prepared<R>,
        file: &mut Chunks,
        until: Option<Instant>,
        progress: &Progress,
    ) -> Result<Option<Prepared<R>>, SessionError> {
        let mut intake = match source {
            Prepared::Inline(_) => return Err(SessionError::Internal("a part of a file was made inline".into())),
            Prepared::Single(chunk, length) => {
                self.pack_all(vec![chunk], file, progress).await?;
                Progress::add(&progress.bytes_read, length as u64);
                return Ok(None);
            }
            Prepared::Longer(intake) => intake,
        };
        let mut sealing = VecDeque::new();
        loop {
            let part;
            (part, intake) = self.destination.executor.run(move || (intake.next(), intake)).await?;
            let part = part.map_err(SessionError::Source)?;
            sealing.push_back((self.begin_sealing(part.chunks), part.read));
            let pauses = part.last || until.is_some_and(|until| Instant::now() >= until);
            while (pauses || sealing.len() >= SEALING)
                && let Some((next, read)) = sealing.pop_front()
            {
                let sealed = next.await.map_err(|error| SessionError::Internal(error.to_string()))??;
                self.pack_all(sealed, file, progress).await?;
                // Any sooner, these bytes would pass for uploaded, as they are not among the waiting ones yet.
                Progress::add(&progress.bytes_read, read as u64);
            }
            if pauses {
                return Ok((!part.last).then_some(Prepared::Longer(intake)));
            }
        }
    }

    /// Remembers the chunks of an older version.
    async fn recognise(&mut self, old: &Entry) {
        if matches!(old.content, Content::Inline(_)) {
            return;
        }
        let keys = self.destination.keys.clone();
        let mut pieces = Pieces::whole(old);
        for _ in 0..KNOWN_OF_OLD {
            // An unreadable old version must not block the new one.
            match pieces.next(&*self, &keys).await {
                Ok(Some(Piece::Chunk { chunk, .. })) => self.sealers.remember(&chunk),
                Ok(Some(Piece::Inline(_))) => {}
                Ok(None) => break,
                Err(error) => {
                    tracing::debug!(%error, "the older version's chunks are not known");
                    break;
                }
            }
        }
    }

    /// Uploads a few bytes as one chunk.
    pub(in crate::session) async fn chunk(
        &mut self,
        plain: Bytes,
        progress: &Progress,
    ) -> Result<ChunkRef, SessionError> {
        Progress::add(&progress.bytes_read, plain.len() as u64);
        let named = Named { id: seal::chunk_id(&self.destination.keys, &plain), plain };
        self.sealers.cache(std::slice::from_ref(&named));
        let sealed = self.sealers.seal_one(&mut self.sealer, named).map_err(VaultError::from)?;
        self.pack_new(sealed, &mut Stored::default(), progress).await
    }

    /// Starts sealing chunks on another thread.
    pub(super) fn begin_sealing(&self, chunks: Vec<Named>) -> Sealing {
        let executor = self.destination.executor.clone();
        let sealers = self.sealers.clone();
        tokio::spawn(async move {
            let sealed = executor.run(move || sealers.seal(chunks)).await?;
            sealed.map_err(|error| SessionError::Vault(error.into()))
        })
    }

    /// Starts fetching a chunk and resealing it for another stripe.
    pub(in crate::session) fn begin_moving(&self, chunk: ChunkRef) -> Moving {
        let destination = self.destination.clone();
        let sealers = self.sealers.clone();
        tokio::spawn(async move {
            let plain = destination.fetcher.obtain(&chunk, WINDOW).await?;
            let sealed =
                destination.executor.run(move || sealers.with_sealer(|it| it.seal_chunk(chunk.id, plain))).await?;
            sealed.map_err(|error| SessionError::Vault(error.into()))
        })
    }

    /// A copy of a chunk that this upload has stored, or that lies in one of these stripes.
    pub(in crate::session) fn copy_of(
        &mut self,
        chunk: &ChunkRef,
        stripes: &HashSet<StripeId>,
    ) -> Option<PendingPointer> {
        let indexed = || self.index().filter(|_| !stripes.is_empty())?.find(&chunk.id, &|it| stripes.contains(it));
        let own = self.sealers.remembered(&chunk.id).filter(|it| matches!(it.pointer.stripe, StripeRef::Open(_)));
        let copy = own.or_else(indexed).filter(|copy| copy.size == chunk.size)?;
        self.doubted |= self.swept;
        Some(copy.pointer)
    }

    /// Packs a chunk that has moved, whatever other copies the vault has.
    pub(in crate::session) async fn pack_moved(
        &mut self,
        chunk: &ReadyChunk,
        progress: &Progress,
    ) -> Result<PendingPointer, SessionError> {
        Progress::add(&progress.bytes_new, chunk.stored_len() as u64);
        Progress::add(&progress.bytes_stored, chunk.stored_len() as u64);
        Ok(self.pack(chunk).await?.pointer)
    }

    /// The chunk with this id, if the vault has it.
    pub(super) fn reuse(&mut self, id: &ChunkId) -> Option<ChunkRef> {
        self.sealers.known(id).inspect(|_| self.doubted |= self.swept)
    }

    /// Packs the next chunks of a file.
    async fn pack_all(
        &mut self,
        sealed: Vec<Sealed>,
        file: &mut Chunks,
        progress: &Progress,
    ) -> Result<(), SessionError> {
        for chunk in sealed {
            let chunk = self.pack_new(chunk, &mut file.stored, progress).await?;
            file.push(self, chunk).await?;
        }
        self.report(progress);
        Ok(())
    }

    /// Packs a chunk unless it is a duplicate.
    pub(in crate::session) async fn pack_new(
        &mut self,
        chunk: Sealed,
        stored: &mut Stored,
        progress: &Progress,
    ) -> Result<ChunkRef, SessionError> {
        stored.chunks += 1;
        let placed = |sequence| self.placed_stripe(sequence);
        let new = match self.sealers.verify(&self.destination, chunk, &placed).await? {
            Sealed::Known { chunk, .. } => {
                self.doubted |= self.swept;
                return Ok(chunk);
            }
            Sealed::New(new) => new,
        };
        // An equal chunk may have been packed since this one was sealed.
        if let Some(known) = self.sealers.just_known(&new.id)
            && self.sealers.confirm_readable(&self.destination.cluster, &known, &placed).await
        {
            self.doubted |= self.swept;
            return Ok(known);
        }
        self.make_room(new.stored_len() as u64).await?;
        stored.new_bytes += u64::from(new.plain_len);
        Progress::add(&progress.bytes_new, new.plain_len.into());
        Progress::add(&progress.bytes_stored, new.stored_len() as u64);
        self.pack(&new).await
    }

    /// The id of one of this upload's stripes, if that is certain to be on the nodes.
    fn placed_stripe(&self, sequence: u64) -> Option<StripeId> {
        let is_idle = self.board.fates.lock().pending == 0;
        if is_idle { self.spine.packer.resolve(sequence) } else { None }
    }

    /// Charges `bytes` to the quota, or fails if they do not fit.
    pub(super) async fn make_room(&mut self, bytes: u64) -> Result<(), SessionError> {
        if self.allowance.take(bytes) {
            return Ok(());
        }
        // Space may have been freed since we last asked. Wait for stripes in flight, which nodes do not count yet.
        self.board.wait(|fates| (fates.pending == 0).then_some(())).await?;
        let Destination { cluster, keys, .. } = &*self.destination;
        let scheme = self.scheme;
        let open = self.data.packer.open_len() + self.beside.load(Ordering::Relaxed);
        self.allowance = Allowance::ask(cluster, keys.vault(), scheme, open).await;
        if !self.allowance.take(bytes)
            && let Allowance::Left(_, quota) = self.allowance
            && !(self.has_grace && open as u64 + bytes <= quota.room_with_grace(scheme))
        {
            return Err(SessionError::OverQuota(quota));
        }
        Ok(())
    }

    async fn pack(&mut self, chunk: &ReadyChunk) -> Result<ChunkRef, SessionError> {
        let open = self.data.packer.open_len();
        if open > 0 && open + chunk.stored_len() > self.data.full {
            self.close_stripe(Kept::Data).await?;
        }
        let pointer = match self.data.packer.append(chunk) {
            Some(pointer) => pointer,
            None => {
                self.close_stripe(Kept::Data).await?;
                let full = || SessionError::Internal("a chunk is longer than a block".into());
                self.data.packer.append(chunk).ok_or_else(full)?
            }
        };
        let chunk = ChunkRef { id: chunk.id, size: chunk.plain_len.into(), pointer };
        self.sealers.remember(&chunk);
        if self.index().is_some() {
            self.data.contents.chunks.push(chunk.clone());
        }
        Ok(chunk)
    }

    /// Adds the bytes stored since the last call to `progress`.
    pub(in crate::session) fn report(&mut self, progress: &Progress) {
        let sent = self.board.sent.load(Ordering::Relaxed);
        Progress::add(&progress.bytes_sent, sent - self.reported);
        self.reported = sent;
        let waiting = self.board.fates.lock().under_way + self.data.packer.open_len();
        let scheme = self.scheme;
        progress.bytes_waiting.store((waiting / scheme.k() * scheme.n()) as u64, Ordering::Relaxed);
    }

    fn lane(&mut self, kept: Kept) -> &mut Lane {
        match kept {
            Kept::Data => &mut self.data,
            Kept::Spine => &mut self.spine,
        }
    }

    /// Closes a lane's open stripe and starts placing it, once the budget allows.
    async fn close_stripe(&mut self, kept: Kept) -> Result<(), SessionError> {
        self.close(kept, true).await
    }

    /// The same, for a stripe that may be the last for now.
    async fn close(&mut self, kept: Kept, is_followed: bool) -> Result<(), SessionError> {
        let len = self.lane(kept).packer.open_len();
        // Stop here if a stripe has failed, rather than wait for budget.
        self.board.wait(|_| Some(())).await?;
        let ended = |_| SessionError::Internal("the upload has ended".into());
        let turn = Mutex::new(Some(self.turns.clone().acquire_owned().await.map_err(ended)?));
        let room = self.budget.clone().acquire_owned().await.map_err(ended)?;
        let lane = self.lane(kept);
        let Some(open) = lane.packer.close() else { return Ok(()) };
        let contents = std::mem::take(&mut lane.contents);
        self.board.change(|fates| (fates.pending, fates.under_way) = (fates.pending + 1, fates.under_way + len));
        // Reap finished tasks.
        while self.tasks.try_join_next().is_some() {}
        let destination = self.destination.clone();
        let writer = self.writer.clone();
        let board = self.board.clone();
        let index = self.index().cloned();
        let recording = self.recording;
        self.tasks.spawn(async move {
            let record = |stripe| recording.record(&destination, index, stripe, contents);
            let left = |departure| drop(turn.lock().take_if(|_| departure == Departure::ToHelper));
            let flow = Flow { is_followed, left: &left };
            let result = place(&destination, writer, (open, len), flow, &board, record).await;
            drop((turn, room));
            board.change(|fates| {
                fates.pending -= 1;
                if let Err(error) = result {
                    fates.failed.get_or_insert(error);
                }
            });
        });
        Ok(())
    }

    /// Closes the open stripes and waits until all stripes are stored.
    pub(in crate::session) async fn flush(&mut self, progress: &Progress) -> Result<(), SessionError> {
        self.flush_over(0, progress).await
    }

    /// Like [`Upload::flush`], but leaves a small remainder to go with the commit, which saves a round trip.
    pub(super) async fn flush_most(&mut self, progress: &Progress) -> Result<(), SessionError> {
        let open = self.data.packer.open_len() + self.spine.packer.open_len();
        if self.board.fates.lock().under_way + open <= LITTLE {
            Ok(())
        } else {
            self.flush_over(LITTLE, progress).await
        }
    }

    /// Flushes everything except an open spine stripe of at most `little` bytes.
    async fn flush_over(&mut self, little: usize, progress: &Progress) -> Result<(), SessionError> {
        for (kept, least) in [(Kept::Data, 0), (Kept::Spine, little)] {
            if self.lane(kept).packer.open_len() > least {
                self.close(kept, false).await?;
            }
        }
        let mut left = usize::MAX;
        loop {
            left = self.board.wait(|fates| (fates.pending < left).then_some(fates.pending)).await?;
            self.report(progress);
            if left == 0 {
                self.learn();
                return Ok(());
            }
        }
    }

    /// Stamps all further stripes with this live set.
    pub(in crate::session) fn name_live_set(&mut self, live_set: u64) {
        self.swept |= self.writer.born != live_set;
        self.writer.born = live_set;
    }

    /// Stops counting on the chunks that it has met. It must have no index.
    pub(super) fn forget_chunks(&mut self) {
        self.sealers.known.lock().clear();
        self.swept = false;
    }

    /// Whether a chunk that a newer live set may not list has been reused since the last call.
    pub(super) fn take_doubt(&mut self) -> bool {
        std::mem::take(&mut self.doubted)
    }

    /// Puts an unencrypted stripe, which nodes can read.
    pub(in crate::session) async fn put_plain(&self, data: Vec<u8>) -> Result<StripeId, SessionError> {
        if data.len() > DATA_LIMIT {
            return Err(SessionError::TooManyStripes);
        }
        // Very long contents would take too much memory with the spine's parity.
        let scheme = if data.len() <= self.spine.full { self.spine.scheme } else { self.data.scheme };
        let writer = self.writer.clone();
        let now = self.destination.clock.now_ms();
        let live_set = writer.born;
        let coded = self.destination.executor.run(move || pack::plain_stripe(scheme, &data, &writer, now)).await?;
        let (header, shards) = coded.map_err(|error| SessionError::Internal(error.to_string()))?;
        self.destination
            .cluster
            .writer()
            .put(&header, shards, live_set, true, Flow::ALONE)
            .await
            .map_err(SessionError::Put)?;
        Ok(header.id())
    }

    /// The scheme of data stripes.
    pub(in crate::session) fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// The totals since the last call.
    pub(super) fn take_totals(&mut self) -> Totals {
        std::mem::take(&mut self.board.fates.lock().totals)
    }

    /// Resolves a pointer into a stripe that has been placed.
    pub(in crate::session) fn resolve(&self, pointer: &PendingPointer) -> Result<Pointer, Unsealed> {
        pointer.resolve(|sequence| self.spine.packer.resolve(sequence))
    }

    /// Tells the packers the ids of stripes that were coded meanwhile.
    fn learn(&mut self) {
        for (sequence, id) in std::mem::take(&mut self.board.fates.lock().coded) {
            self.data.packer.finished(sequence, id);
            self.spine.packer.finished(sequence, id);
        }
    }
}

/// Data bytes at which a stripe is closed. Schemes with much parity close early to bound memory.
pub(super) fn full_at(scheme: Scheme) -> usize {
    let most = (CODED_LIMIT / scheme.n() * scheme.k()).clamp(1 << 18, stripe_target());
    // A length that needs no padding.
    most - most % (most.next_power_of_two() / 16)
}

/// Codes a stripe and puts it on the ring. It counts as sent once it is recorded too.
async fn place<F: Future<Output = Result<(), SessionError>>>(
    destination: &Destination,
    writer: pack::Writer,
    (open, len): (OpenStripe, usize),
    flow: Flow<'_>,
    board: &Board,
    record: impl FnOnce(SealedStripe) -> F,
) -> Result<(), SessionError> {
    let now = destination.clock.now_ms();
    let live_set = writer.born;
    let coded = destination.executor.run(move || open.seal(&writer, now)).await?;
    let coded = coded.map_err(|error| SessionError::Internal(error.to_string()))?;
    board.change(|fates| {
        fates.coded.insert(coded.sequence, coded.header.id());
    });
    let shard = coded.shards.first().map_or(0, Bytes::len) as u64;
    let Placed { nodes, losses_survived, degraded } =
        destination.put(&coded.header, &coded.shards, live_set, flow).await?;
    record(coded).await?;
    let bytes = shard * nodes.len() as u64;
    board.sent.fetch_add(bytes, Ordering::Relaxed);
    board.change(|fates| {
        fates.under_way -= len;
        let totals = &mut fates.totals;
        totals.stripes += 1;
        totals.bytes += bytes;
        totals.survived = Some(totals.survived.map_or(losses_survived, |least| least.min(losses_survived)));
        totals.degraded |= degraded;
    });
    Ok(())
}

impl NodeStore for Upload {
    async fn load(&self, pointer: &PendingPointer) -> Result<Bytes, VaultError> {
        let fetcher = &self.destination.fetcher;
        if let Some(plain) = fetcher.kept(&pointer.hash) {
            return Ok(plain);
        }
        let open = [&self.data, &self.spine].into_iter().find_map(|lane| lane.packer.read_open(pointer));
        if let Some(chunk) = open {
            return fetcher.open(pointer.hash, chunk.stored()?.into()).await;
        }
        if let StripeRef::Open(sequence) = pointer.stripe
            && self.spine.packer.resolve(sequence).is_none()
        {
            self.board.wait(|fates| fates.coded.contains_key(&sequence).then_some(())).await?;
        }
        let coded = |sequence| self.board.fates.lock().coded.get(&sequence).copied();
        let sealed = pointer.resolve(|sequence| self.spine.packer.resolve(sequence).or_else(|| coded(sequence)))?;
        if pointer.stripe != StripeRef::Sealed(sealed.stripe) {
            // The stripe may still be in flight.
            self.board.wait(|fates| (fates.pending == 0).then_some(())).await?;
        }
        fetcher.object_from(&self.source, &sealed).await
    }

    fn node_cache(&self) -> Option<&NodeCache> {
        Some(self.destination.fetcher.node_cache())
    }

    async fn store(&mut self, object: &dyn StoredObject) -> Result<(ChunkId, PendingPointer), VaultError> {
        let id = object.id(self.sealer.keys());
        let kept = if object.is_spine() { Kept::Spine } else { Kept::Data };
        if kept == Kept::Spine && self.spine.packer.open_len() == 0 && self.data.packer.open_len() <= ALONG {
            self.data.packer.swap_open(&mut self.spine.packer);
            std::mem::swap(&mut self.data.contents, &mut self.spine.contents);
        }
        if self.lane(kept).packer.open_len() >= self.lane(kept).full {
            self.close_stripe(kept).await?;
        }
        loop {
            self.learn();
            let lane = if kept == Kept::Spine { &mut self.spine } else { &mut self.data };
            match lane.packer.place(&mut self.sealer, id, object)? {
                Packed::At(pointer) => {
                    lane.contents.objects.extend(Some(pointer).filter(|_| self.recording != Recording::Off));
                    return Ok((id, pointer));
                }
                Packed::Full => self.close_stripe(kept).await?,
                Packed::Waits(Unsealed(sequence)) => {
                    // A stripe gets its id when closed. This adds no round trip, since both are sent concurrently.
                    for other in [Kept::Data, Kept::Spine] {
                        if self.lane(other).packer.sequence() == sequence {
                            self.close(other, false).await?;
                        }
                    }
                    self.board.wait(|fates| fates.coded.contains_key(&sequence).then_some(())).await?;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use potluck_proto::stripe::{padded_len, shard_len};

    use super::*;

    #[test]
    fn no_scheme_fills_the_memory() {
        for (k, m) in [(1, 0), (1, 3), (2, 2), (4, 4), (1, 19), (1, 126), (29, 51), (64, 64)] {
            let scheme = Scheme::new(k, m).unwrap();
            let coded = shard_len(padded_len(full_at(scheme)), k) * (k + m);
            assert!(coded <= CODED_LIMIT + CODED_LIMIT / 4, "{scheme}: {coded}");
            assert!(full_at(scheme) >= 1 << 18, "{scheme}");
        }
        assert_eq!(full_at(Scheme::new(10, 4).unwrap()), DATA_LIMIT);
    }
}
