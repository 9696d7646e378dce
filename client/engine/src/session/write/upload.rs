//! The upload pipeline: cuts, seals, packs, codes and places data concurrently.
//!
//! Each `Writer` has one `Upload`. To *seal* a chunk is to compress and encrypt it, to *pack* it is to append it to an
//! open stripe, and to *place* a stripe is to store its shards on nodes. A stripe gets its id when it is closed and
//! coded. Until then, a *sequence* number identifies it.
//!
//! Data and metadata go into separate stripes, in two *lanes*, because metadata has more parity. Small amounts of data
//! share the metadata's stripe.
//!
//! Chunks are sealed in parallel and packed in order. Every stage applies backpressure, so memory is bounded for any
//! file size and network speed. Nothing here makes data visible.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use potluck_proto::id::{ChunkId, StripeId};
use potluck_proto::placement::ring::stripe_target;
use potluck_proto::stripe::{DATA_LIMIT, Scheme};
use potluck_proto::sync::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;

use super::chunk_reader::HashedChunk;
use super::chunks::FileChunks;
use super::destination::UploadDestination;
use super::outcome::UploadStats;
use super::recording::{CatalogRecording, StripeContents};
use super::sealers::{LostStripes, PreparedSource, SealOutcome, SealerPool, SourcePreparer};
use crate::cluster::{SentTo, StripePlacement, UploadContext};
use crate::local::catalog::chunks::ChunkIndex;
use crate::session::capacity::QuotaAllowance;
use crate::session::read::READ_WINDOW;
use crate::session::read::fetch::MetadataSource;
use crate::session::{Progress, SessionError};
use crate::vault::content::{ContentBuilder, FilePart, FileParts};
use crate::vault::entry::{ChunkRef, Content, Entry, EntryKind};
use crate::vault::pack::{self, ClosedStripe, PackOutcome as Packed, Packer, SealedStripe};
use crate::vault::pointer::{PendingPointer, Pointer, StripeRef, Unsealed};
use crate::vault::seal::{self, ReadyChunk, Sealer};
use crate::vault::tree::NodeCache;
use crate::vault::{NodeStore, StoredObject, VaultError};

/// Most batches being sealed or waiting to be packed.
const MAX_SEALING_BATCHES: usize = 3;

/// Maximum bytes of shards in one stripe, so that several stripes can be in flight within bounded memory.
const CODED_LIMIT: usize = 26 << 20;

/// Maximum stripes that this device codes and sends at once. Further ones wait.
pub(super) const MAX_SENDING_STRIPES: usize = 3;
/// Maximum stripes in flight, including those that helper nodes are distributing.
pub(super) const MAX_STRIPES_IN_FLIGHT: usize = 6;

/// Most chunks of a file's previous version loaded for deduplication.
const MAX_OLD_VERSION_CHUNKS: usize = 1 << 13;

/// Up to this many bytes are flushed together with the commit instead of before it.
const SMALL_FLUSH_LIMIT: usize = 1 << 20;

/// Up to this many data bytes share a new metadata stripe. They take more space there, but a separate stripe costs each
/// home an extra record and sync. More would slow a search of the history, which fetches them with each commit.
const SHARED_STRIPE_DATA_LIMIT: usize = 16 << 10;

/// The status of the closed stripes.
#[derive(Default)]
struct StripeStatus {
    /// Ids of coded stripes, by sequence number.
    coded: BTreeMap<u64, StripeId>,
    /// Stripes closed but not yet placed.
    pending: usize,
    /// Data bytes in the pending stripes.
    bytes_in_flight: usize,
    /// The first placement error, which ends the upload.
    failed: Option<SessionError>,
    totals: UploadTotals,
}

/// The state that an upload shares with the tasks that place its stripes.
#[derive(Default)]
struct StripeTracker {
    status: Mutex<StripeStatus>,
    changed: Notify,
    /// Bytes of shards that have been placed.
    sent: AtomicU64,
}

impl StripeTracker {
    fn change(&self, change: impl FnOnce(&mut StripeStatus)) {
        change(&mut self.status.lock());
        self.changed.notify_waiters();
    }

    /// Waits until `ready` returns a value or a stripe fails.
    async fn wait<T>(&self, mut ready: impl FnMut(&mut StripeStatus) -> Option<T>) -> Result<T, SessionError> {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            // Subscribe before checking, so that no change is missed.
            changed.as_mut().enable();
            {
                let mut status = self.status.lock();
                if let Some(error) = status.failed.take() {
                    // The first caller gets the real error, and the upload stays failed.
                    status.failed = Some(SessionError::Internal("this upload has already failed".into()));
                    return Err(error);
                }
                if let Some(value) = ready(&mut status) {
                    return Ok(value);
                }
            }
            changed.await;
        }
    }
}

/// Totals over an upload's stripes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct UploadTotals {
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
    stripe_limit: usize,
    packer: Packer,
    /// What to record in the catalog about the open stripe.
    contents: StripeContents,
}

/// Selects a lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LaneKind {
    Data,
    Metadata,
}

/// One upload, with its open stripes and those in flight.
pub(in crate::session) struct Upload {
    destination: Arc<UploadDestination>,
    signer: pack::StripeSigner,
    scheme: Scheme,
    data: Lane,
    metadata: Lane,
    /// A newer live set has appeared since the start, so known chunks may be unreferenced.
    was_pruned: bool,
    /// A known chunk has been reused since that live set.
    reused_after_prune: bool,
    sealer: Sealer,
    sealers: Arc<SealerPool>,
    tracker: Arc<StripeTracker>,
    /// One permit for each stripe in flight.
    in_flight_permits: Arc<Semaphore>,
    /// One permit for each stripe that this device is still coding or sending.
    uplink_permits: Arc<Semaphore>,
    /// Dropping the upload aborts these tasks.
    tasks: JoinSet<()>,
    /// The bytes sent that have been added to the caller's `Progress`.
    reported: u64,
    /// Quota left for file contents. Trees are exempt, because removing files writes tree nodes too.
    allowance: QuotaAllowance,
    /// The contents that are being stored may exceed the quota by a little.
    pub(super) may_exceed_quota: bool,
    /// Bytes that the object store's bulk uploader has packed but not placed.
    unplaced_bulk: UnplacedBytes,
    recording: CatalogRecording,
    /// Where tree nodes are read from.
    pub(in crate::session) source: MetadataSource,
}

/// Bytes that are charged to an upload's quota, but sent separately and not placed yet.
pub(super) type UnplacedBytes = Arc<AtomicUsize>;

/// A batch of chunks being sealed.
pub(in crate::session) type SealTask = JoinHandle<Result<Vec<SealOutcome>, SessionError>>;

/// A chunk being fetched and sealed for another stripe.
pub(in crate::session) type MoveTask = JoinHandle<Result<ReadyChunk, SessionError>>;

impl Upload {
    /// Creates an upload whose stripe headers name the `signed` scheme, while space is accounted by `scheme`.
    pub(super) fn new(
        destination: UploadDestination,
        signer: pack::StripeSigner,
        scheme: Scheme,
        signed: Scheme,
    ) -> Result<Self, SessionError> {
        let keys = destination.keys.clone();
        let schemes = [signed, pack::metadata_scheme(signed)];
        let [data, metadata] = Packer::pair(schemes[0], schemes[1]);
        let lane = |scheme, packer| Lane {
            scheme,
            stripe_limit: stripe_data_limit(scheme),
            packer,
            contents: StripeContents::default(),
        };
        Ok(Self {
            signer,
            scheme,
            data: lane(schemes[0], data),
            metadata: lane(schemes[1], metadata),
            was_pruned: false,
            reused_after_prune: false,
            sealer: Sealer::new(&keys).map_err(VaultError::from)?,
            sealers: Arc::new(SealerPool::new(keys, destination.fetcher.clone())),
            tracker: Arc::default(),
            in_flight_permits: Arc::new(Semaphore::new(MAX_STRIPES_IN_FLIGHT)),
            uplink_permits: Arc::new(Semaphore::new(MAX_SENDING_STRIPES)),
            tasks: JoinSet::new(),
            reported: 0,
            allowance: QuotaAllowance::Unknown,
            may_exceed_quota: false,
            unplaced_bulk: Arc::default(),
            recording: if destination.has_offline_state { CatalogRecording::On } else { CatalogRecording::Off },
            source: MetadataSource::Cluster,
            destination: Arc::new(destination),
        })
    }

    /// Looks chunks up in an index, and keeps it up to date.
    pub(super) fn use_index(&self, index: Arc<ChunkIndex>) {
        let _ = self.sealers.index.set(index);
    }

    /// Records all further stripes and their tree nodes in the catalog. Short commands skip this.
    pub(in crate::session) fn write_to_catalog(&mut self) {
        self.recording = self.recording.max(CatalogRecording::On);
    }

    /// Sets whether the chunk index has the chunks of all trees on which this upload builds. If so, its new tree nodes
    /// are marked as completely indexed.
    pub(super) fn set_index_complete(&mut self, all: bool) {
        self.recording = if all { CatalogRecording::Covering } else { self.recording.min(CatalogRecording::On) };
    }

    /// Makes the upload read tree nodes through the catalog.
    pub(in crate::session) fn read_through_catalog(&mut self) {
        self.source = MetadataSource::Catalog;
    }

    /// Sets the zstd level. Only the first call counts, and only before the first file.
    pub(super) fn set_compression_level(&self, level: i32) {
        let _ = self.sealers.level.set(level);
    }

    /// Disables the quota check. Repacking needs this, and frees the old copy of everything that it stores.
    pub(in crate::session) fn ignore_quota(&mut self) {
        self.allowance = QuotaAllowance::Any;
    }

    pub(super) fn index(&self) -> Option<&Arc<ChunkIndex>> {
        self.sealers.index.get()
    }

    pub(in crate::session) fn lost(&self) -> &LostStripes {
        &self.sealers.lost
    }

    pub(super) fn signer(&self) -> pack::StripeSigner {
        self.signer.clone()
    }

    pub(super) fn unplaced_bulk_bytes(&self) -> UnplacedBytes {
        self.unplaced_bulk.clone()
    }

    pub(super) fn preparer(&self) -> SourcePreparer {
        SourcePreparer { executor: self.destination.executor.clone(), sealers: self.sealers.clone() }
    }

    /// Uploads a file, skipping the known chunks of its `old` version.
    pub(in crate::session) async fn upload_file<R: Read + Send + 'static>(
        &mut self,
        source: PreparedSource<R>,
        old: Option<&Entry>,
        progress: &Progress,
    ) -> Result<(Entry, UploadStats), SessionError> {
        self.begin_file(source.inline(), old, progress).await?;
        if let PreparedSource::Inline(entry) = source {
            let stored = UploadStats { size: entry.size, chunks: 0, new_bytes: entry.size };
            return Ok((entry, stored));
        }
        let mut file = ContentBuilder::new();
        let stored = self.append(source, &mut file, progress).await?;
        let (size, content) = file.finish(self).await?;
        Ok((Entry { size, content, ..Entry::inline(EntryKind::File, Bytes::new()) }, UploadStats { size, ..stored }))
    }

    /// Charges an `inline` file to the quota. For any other file, loads the chunks of its `old` version for
    /// deduplication.
    pub(super) async fn begin_file(
        &mut self,
        inline: Option<&Entry>,
        old: Option<&Entry>,
        progress: &Progress,
    ) -> Result<(), SessionError> {
        match (inline, old) {
            (Some(entry), _) => {
                if old.is_none_or(|old| old.content != entry.content) {
                    self.charge_quota(entry.size).await?;
                }
                Progress::add(&progress.bytes_read, entry.size);
                Progress::add(&progress.bytes_new, entry.size);
            }
            (_, Some(old)) => self.remember_chunks_of(old).await,
            (_, None) => {}
        }
        Ok(())
    }

    /// Uploads a source as the next chunks of a file.
    pub(in crate::session) async fn append<R: Read + Send + 'static>(
        &mut self,
        source: PreparedSource<R>,
        file: &mut ContentBuilder,
        progress: &Progress,
    ) -> Result<UploadStats, SessionError> {
        let mut chunks = FileChunks::default();
        std::mem::swap(&mut chunks.content, file);
        let appended = self.append_until(source, &mut chunks, None, progress).await;
        *file = chunks.content;
        appended.map(|_| chunks.stored)
    }

    /// Like `append`, but pauses soon after `until`, and then returns the rest of the source.
    pub(super) async fn append_until<R: Read + Send + 'static>(
        &mut self,
        source: PreparedSource<R>,
        file: &mut FileChunks,
        until: Option<Instant>,
        progress: &Progress,
    ) -> Result<Option<PreparedSource<R>>, SessionError> {
        let mut intake = match source {
            PreparedSource::Inline(_) => return Err(SessionError::Internal("a part of a file was made inline".into())),
            PreparedSource::Single(chunk, length) => {
                self.pack_all(vec![chunk], file, progress).await?;
                Progress::add(&progress.bytes_read, length as u64);
                return Ok(None);
            }
            PreparedSource::Longer(intake) => intake,
        };
        let mut sealing = VecDeque::new();
        loop {
            let part;
            (part, intake) = self.destination.executor.run(move || (intake.next(), intake)).await?;
            let part = part.map_err(SessionError::Source)?;
            sealing.push_back((self.begin_sealing(part.chunks), part.bytes_read));
            let pauses = part.is_last || until.is_some_and(|until| Instant::now() >= until);
            while (pauses || sealing.len() >= MAX_SEALING_BATCHES)
                && let Some((next, read)) = sealing.pop_front()
            {
                let sealed = next.await.map_err(|error| SessionError::Internal(error.to_string()))??;
                self.pack_all(sealed, file, progress).await?;
                // Count the bytes as read only once they are packed. Before that, the progress would show them as
                // uploaded.
                Progress::add(&progress.bytes_read, read as u64);
            }
            if pauses {
                return Ok((!part.is_last).then_some(PreparedSource::Longer(intake)));
            }
        }
    }

    /// Loads the chunk references of a file's older version, for deduplication.
    async fn remember_chunks_of(&mut self, old: &Entry) {
        if matches!(old.content, Content::Inline(_)) {
            return;
        }
        let keys = self.destination.keys.clone();
        let mut pieces = FileParts::whole(old);
        for _ in 0..MAX_OLD_VERSION_CHUNKS {
            // An unreadable old version must not block the new one.
            match pieces.next(&*self, &keys).await {
                Ok(Some(FilePart::Chunk { chunk, .. })) => self.sealers.remember(&chunk),
                Ok(Some(FilePart::Inline(_))) => {}
                Ok(None) => break,
                Err(error) => {
                    tracing::debug!(%error, "the older version's chunks are not known");
                    break;
                }
            }
        }
    }

    /// Uploads a few bytes as one chunk.
    pub(in crate::session) async fn upload_chunk(
        &mut self,
        plain: Bytes,
        progress: &Progress,
    ) -> Result<ChunkRef, SessionError> {
        Progress::add(&progress.bytes_read, plain.len() as u64);
        let named = HashedChunk { id: seal::chunk_id(&self.destination.keys, &plain), plain };
        self.sealers.cache(std::slice::from_ref(&named));
        let sealed = self.sealers.seal_one(&mut self.sealer, named).map_err(VaultError::from)?;
        self.pack_new(sealed, &mut UploadStats::default(), progress).await
    }

    /// Starts sealing chunks on another thread.
    pub(super) fn begin_sealing(&self, chunks: Vec<HashedChunk>) -> SealTask {
        let executor = self.destination.executor.clone();
        let sealers = self.sealers.clone();
        tokio::spawn(async move {
            let sealed = executor.run(move || sealers.seal(chunks)).await?;
            sealed.map_err(|error| SessionError::Vault(error.into()))
        })
    }

    /// Starts fetching a chunk and resealing it for another stripe.
    pub(in crate::session) fn begin_moving(&self, chunk: ChunkRef) -> MoveTask {
        let destination = self.destination.clone();
        let sealers = self.sealers.clone();
        tokio::spawn(async move {
            let plain = destination.fetcher.fetch_uncached(&chunk, READ_WINDOW).await?;
            let sealed =
                destination.executor.run(move || sealers.with_sealer(|it| it.seal_chunk(chunk.id, plain))).await?;
            sealed.map_err(|error| SessionError::Vault(error.into()))
        })
    }

    /// Finds another copy of a chunk, which this upload has stored or which is in one of these `stripes`.
    pub(in crate::session) fn copy_of(
        &mut self,
        chunk: &ChunkRef,
        stripes: &HashSet<StripeId>,
    ) -> Option<PendingPointer> {
        let indexed = || {
            if stripes.is_empty() {
                return None;
            }
            self.index()?.find(&chunk.id, &|stripe| stripes.contains(stripe))
        };
        let own = self.sealers.remembered(&chunk.id).filter(|own| matches!(own.pointer.stripe, StripeRef::Open(_)));
        let copy = own.or_else(indexed).filter(|copy| copy.size == chunk.size)?;
        self.reused_after_prune |= self.was_pruned;
        Some(copy.pointer)
    }

    /// Packs a chunk that is being moved to a new stripe, without deduplication.
    pub(in crate::session) async fn pack_moved(
        &mut self,
        chunk: &ReadyChunk,
        progress: &Progress,
    ) -> Result<PendingPointer, SessionError> {
        Progress::add(&progress.bytes_new, chunk.stored_len() as u64);
        Progress::add(&progress.bytes_stored, chunk.stored_len() as u64);
        Ok(self.pack(chunk).await?.pointer)
    }

    /// Returns a reference to the chunk with this id, if the vault has it.
    pub(super) fn reuse(&mut self, id: &ChunkId) -> Option<ChunkRef> {
        let chunk = self.sealers.known(id)?;
        self.reused_after_prune |= self.was_pruned;
        Some(chunk)
    }

    /// Packs the next chunks of a file.
    async fn pack_all(
        &mut self,
        sealed: Vec<SealOutcome>,
        file: &mut FileChunks,
        progress: &Progress,
    ) -> Result<(), SessionError> {
        for chunk in sealed {
            let chunk = self.pack_new(chunk, &mut file.stored, progress).await?;
            file.push(self, chunk).await?;
        }
        self.report_progress(progress);
        Ok(())
    }

    /// Packs a chunk unless it is a duplicate.
    pub(in crate::session) async fn pack_new(
        &mut self,
        chunk: SealOutcome,
        stored: &mut UploadStats,
        progress: &Progress,
    ) -> Result<ChunkRef, SessionError> {
        stored.chunks += 1;
        let placed = |sequence| self.placed_stripe(sequence);
        let new = match self.sealers.verify(&self.destination, chunk, &placed).await? {
            SealOutcome::Known { chunk, .. } => {
                self.reused_after_prune |= self.was_pruned;
                return Ok(chunk);
            }
            SealOutcome::New(new) => new,
        };
        // An equal chunk may have been packed since this one was sealed.
        if let Some(known) = self.sealers.find_recent(&new.id)
            && self.sealers.confirm_readable(&self.destination.cluster, &known, &placed).await
        {
            self.reused_after_prune |= self.was_pruned;
            return Ok(known);
        }
        self.charge_quota(new.stored_len() as u64).await?;
        stored.new_bytes += u64::from(new.plain_len);
        Progress::add(&progress.bytes_new, new.plain_len.into());
        Progress::add(&progress.bytes_stored, new.stored_len() as u64);
        self.pack(&new).await
    }

    /// The id of one of this upload's stripes, if that is certain to be on the nodes.
    fn placed_stripe(&self, sequence: u64) -> Option<StripeId> {
        let is_idle = self.tracker.status.lock().pending == 0;
        if is_idle { self.metadata.packer.resolve(sequence) } else { None }
    }

    /// Charges `bytes` to the quota, or fails if they do not fit.
    pub(super) async fn charge_quota(&mut self, bytes: u64) -> Result<(), SessionError> {
        if self.allowance.take(bytes) {
            return Ok(());
        }
        // Space may have been freed since we last asked. Wait for stripes in flight, which nodes do not count yet.
        self.tracker.wait(|status| (status.pending == 0).then_some(())).await?;
        let UploadDestination { cluster, keys, .. } = &*self.destination;
        let scheme = self.scheme;
        let open = self.data.packer.open_len() + self.unplaced_bulk.load(Ordering::Relaxed);
        self.allowance = QuotaAllowance::ask(cluster, keys.vault(), scheme, open).await;
        if !self.allowance.take(bytes)
            && let QuotaAllowance::Left(_, quota) = self.allowance
            && !(self.may_exceed_quota && open as u64 + bytes <= quota.free_with_excess(scheme))
        {
            return Err(SessionError::OverQuota(quota));
        }
        Ok(())
    }

    /// Appends a new chunk to the open data stripe, closing that stripe first if it is full.
    async fn pack(&mut self, chunk: &ReadyChunk) -> Result<ChunkRef, SessionError> {
        let open = self.data.packer.open_len();
        if open > 0 && open + chunk.stored_len() > self.data.stripe_limit {
            self.close_stripe(LaneKind::Data).await?;
        }
        let pointer = match self.data.packer.append(chunk) {
            Some(pointer) => pointer,
            None => {
                self.close_stripe(LaneKind::Data).await?;
                let stripe_limit = || SessionError::Internal("a chunk is longer than a block".into());
                self.data.packer.append(chunk).ok_or_else(stripe_limit)?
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
    pub(in crate::session) fn report_progress(&mut self, progress: &Progress) {
        let sent = self.tracker.sent.load(Ordering::Relaxed);
        Progress::add(&progress.bytes_sent, sent - self.reported);
        self.reported = sent;
        let waiting = self.tracker.status.lock().bytes_in_flight + self.data.packer.open_len();
        let scheme = self.scheme;
        progress.bytes_waiting.store((waiting / scheme.k() * scheme.n()) as u64, Ordering::Relaxed);
    }

    fn lane(&mut self, kept: LaneKind) -> &mut Lane {
        match kept {
            LaneKind::Data => &mut self.data,
            LaneKind::Metadata => &mut self.metadata,
        }
    }

    /// Closes a lane's open stripe and starts placing it, once the budget allows.
    async fn close_stripe(&mut self, kept: LaneKind) -> Result<(), SessionError> {
        self.close(kept, true).await
    }

    /// Like `close_stripe`. `has_more_stripes` says whether more stripes will follow at once, which affects the use of
    /// helpers.
    async fn close(&mut self, kept: LaneKind, has_more_stripes: bool) -> Result<(), SessionError> {
        let len = self.lane(kept).packer.open_len();
        // Stop here if a stripe has failed, rather than wait for permits.
        self.tracker.wait(|_| Some(())).await?;
        let ended = |_| SessionError::Internal("the upload has ended".into());
        let uplink_permit = Mutex::new(Some(self.uplink_permits.clone().acquire_owned().await.map_err(ended)?));
        let in_flight_permit = self.in_flight_permits.clone().acquire_owned().await.map_err(ended)?;
        let lane = self.lane(kept);
        let Some(open) = lane.packer.close() else { return Ok(()) };
        let contents = std::mem::take(&mut lane.contents);

        self.tracker.change(|status| {
            status.pending += 1;
            status.bytes_in_flight += len;
        });
        // Reap finished tasks.
        while self.tasks.try_join_next().is_some() {}
        let destination = self.destination.clone();
        let signer = self.signer.clone();
        let tracker = self.tracker.clone();
        let index = self.index().cloned();
        let recording = self.recording;
        self.tasks.spawn(async move {
            let record = |stripe| recording.record(&destination, index, stripe, contents);
            let left = |departure| {
                // Once a helper has the data, this device can start sending the next stripe.
                if departure == SentTo::Helper {
                    *uplink_permit.lock() = None;
                }
            };
            let flow = UploadContext { has_more_stripes, on_sent: &left };
            let result = place(&destination, signer, (open, len), flow, &tracker, record).await;
            drop((uplink_permit, in_flight_permit));
            tracker.change(|status| {
                status.pending -= 1;
                if let Err(error) = result {
                    status.failed.get_or_insert(error);
                }
            });
        });
        Ok(())
    }

    /// Closes the open stripes and waits until all stripes are stored.
    pub(in crate::session) async fn flush(&mut self, progress: &Progress) -> Result<(), SessionError> {
        self.flush_except(0, progress).await
    }

    /// Like [`Upload::flush`], but leaves a small remainder to go with the commit, which saves a round trip.
    pub(super) async fn flush_most(&mut self, progress: &Progress) -> Result<(), SessionError> {
        let open = self.data.packer.open_len() + self.metadata.packer.open_len();
        if self.tracker.status.lock().bytes_in_flight + open <= SMALL_FLUSH_LIMIT {
            Ok(())
        } else {
            self.flush_except(SMALL_FLUSH_LIMIT, progress).await
        }
    }

    /// Flushes everything except an open metadata stripe of at most `max_unflushed` bytes.
    async fn flush_except(&mut self, max_unflushed: usize, progress: &Progress) -> Result<(), SessionError> {
        for (kept, least) in [(LaneKind::Data, 0), (LaneKind::Metadata, max_unflushed)] {
            if self.lane(kept).packer.open_len() > least {
                self.close(kept, false).await?;
            }
        }
        // Wake up whenever a stripe has been placed, in order to report progress.
        let mut left = usize::MAX;
        loop {
            left = self.tracker.wait(|status| (status.pending < left).then_some(status.pending)).await?;
            self.report_progress(progress);
            if left == 0 {
                self.collect_stripe_ids();
                return Ok(());
            }
        }
    }

    /// Writes this live set number into all further stripes, which makes them survive all live sets up to it.
    pub(in crate::session) fn set_live_set(&mut self, live_set: u64) {
        self.was_pruned |= self.signer.born != live_set;
        self.signer.born = live_set;
    }

    /// Stops deduplicating against the chunks seen so far. The upload must have no index.
    pub(super) fn forget_chunks(&mut self) {
        self.sealers.known.lock().clear();
        self.was_pruned = false;
    }

    /// Whether a chunk that a newer live set may not list has been reused since the last call.
    pub(super) fn take_reused_after_prune(&mut self) -> bool {
        std::mem::take(&mut self.reused_after_prune)
    }

    /// Stores `data` as a stripe of its own, without encrypting it. A live set is stored this way, so that nodes can
    /// read it.
    pub(in crate::session) async fn put_plain(&self, data: Vec<u8>) -> Result<StripeId, SessionError> {
        if data.len() > DATA_LIMIT {
            return Err(SessionError::TooManyStripes);
        }
        // Very long contents would take too much memory with the metadata's parity.
        let scheme = if data.len() <= self.metadata.stripe_limit { self.metadata.scheme } else { self.data.scheme };
        let signer = self.signer.clone();
        let now = self.destination.clock.now_ms();
        let live_set = signer.born;
        let coded = self.destination.executor.run(move || pack::plain_stripe(scheme, &data, &signer, now)).await?;
        let (header, shards) = coded.map_err(|error| SessionError::Internal(error.to_string()))?;
        self.destination
            .cluster
            .writer()
            .put(&header, shards, live_set, true, UploadContext::SINGLE)
            .await
            .map_err(SessionError::Put)?;
        Ok(header.id())
    }

    /// The scheme of data stripes.
    pub(in crate::session) fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// The totals since the last call.
    pub(super) fn take_totals(&mut self) -> UploadTotals {
        std::mem::take(&mut self.tracker.status.lock().totals)
    }

    /// Resolves a pointer into a stripe that has been placed.
    pub(in crate::session) fn resolve(&self, pointer: &PendingPointer) -> Result<Pointer, Unsealed> {
        pointer.resolve(|sequence| self.metadata.packer.resolve(sequence))
    }

    /// Passes the ids of newly coded stripes to the packers.
    fn collect_stripe_ids(&mut self) {
        for (sequence, id) in std::mem::take(&mut self.tracker.status.lock().coded) {
            self.data.packer.record_id(sequence, id);
            self.metadata.packer.record_id(sequence, id);
        }
    }
}

/// Data bytes at which a stripe is closed. Schemes with much parity close early to bound memory.
pub(super) fn stripe_data_limit(scheme: Scheme) -> usize {
    let most = (CODED_LIMIT / scheme.n() * scheme.k()).clamp(1 << 18, stripe_target());
    // Round down to a length that needs no padding.
    most - most % (most.next_power_of_two() / 16)
}

/// Codes a closed stripe with `len` bytes of data, stores it on the nodes, and calls `record` with it. Only then does
/// it count as sent.
async fn place<F: Future<Output = Result<(), SessionError>>>(
    destination: &UploadDestination,
    signer: pack::StripeSigner,
    (open, len): (ClosedStripe, usize),
    flow: UploadContext<'_>,
    tracker: &StripeTracker,
    record: impl FnOnce(SealedStripe) -> F,
) -> Result<(), SessionError> {
    let now = destination.clock.now_ms();
    let live_set = signer.born;
    let coded = destination.executor.run(move || open.seal(&signer, now)).await?;
    let coded = coded.map_err(|error| SessionError::Internal(error.to_string()))?;
    tracker.change(|status| {
        status.coded.insert(coded.sequence, coded.header.id());
    });
    let shard = coded.shards.first().map_or(0, Bytes::len) as u64;
    let StripePlacement { nodes, losses_survived, degraded } =
        destination.put(&coded.header, &coded.shards, live_set, flow).await?;
    record(coded).await?;
    let bytes = shard * nodes.len() as u64;
    tracker.sent.fetch_add(bytes, Ordering::Relaxed);
    tracker.change(|status| {
        status.bytes_in_flight -= len;
        let totals = &mut status.totals;
        totals.stripes += 1;
        totals.bytes += bytes;
        totals.survived = Some(totals.survived.map_or(losses_survived, |least| least.min(losses_survived)));
        totals.degraded |= degraded;
    });
    Ok(())
}

impl NodeStore for Upload {
    // An object may be cached, in an open stripe, in a stripe that is in flight, or on the nodes.
    async fn load(&self, pointer: &PendingPointer) -> Result<Bytes, VaultError> {
        let fetcher = &self.destination.fetcher;
        if let Some(plain) = fetcher.kept(&pointer.hash) {
            return Ok(plain);
        }
        let open = [&self.data, &self.metadata].into_iter().find_map(|lane| lane.packer.read_open(pointer));
        if let Some(chunk) = open {
            return fetcher.open(pointer.hash, chunk.stored()?.into()).await;
        }
        if let StripeRef::Open(sequence) = pointer.stripe
            && self.metadata.packer.resolve(sequence).is_none()
        {
            self.tracker.wait(|status| status.coded.contains_key(&sequence).then_some(())).await?;
        }
        let coded = |sequence| self.tracker.status.lock().coded.get(&sequence).copied();
        let sealed = pointer.resolve(|sequence| self.metadata.packer.resolve(sequence).or_else(|| coded(sequence)))?;
        if pointer.stripe != StripeRef::Sealed(sealed.stripe) {
            // The stripe may still be in flight.
            self.tracker.wait(|status| (status.pending == 0).then_some(())).await?;
        }
        fetcher.object_from(&self.source, &sealed).await
    }

    fn node_cache(&self) -> Option<&NodeCache> {
        Some(self.destination.fetcher.node_cache())
    }

    async fn store(&mut self, object: &dyn StoredObject) -> Result<(ChunkId, PendingPointer), VaultError> {
        let id = object.id(self.sealer.keys());
        let kept = if object.needs_extra_parity() { LaneKind::Metadata } else { LaneKind::Data };
        // Move a small amount of data into the new metadata stripe.
        if kept == LaneKind::Metadata
            && self.metadata.packer.open_len() == 0
            && self.data.packer.open_len() <= SHARED_STRIPE_DATA_LIMIT
        {
            self.data.packer.swap_open(&mut self.metadata.packer);
            std::mem::swap(&mut self.data.contents, &mut self.metadata.contents);
        }
        if self.lane(kept).packer.open_len() >= self.lane(kept).stripe_limit {
            self.close_stripe(kept).await?;
        }
        loop {
            self.collect_stripe_ids();
            let lane = if kept == LaneKind::Metadata { &mut self.metadata } else { &mut self.data };
            match lane.packer.place(&mut self.sealer, id, object)? {
                Packed::At(pointer) => {
                    if self.recording != CatalogRecording::Off {
                        lane.contents.objects.push(pointer);
                    }
                    return Ok((id, pointer));
                }
                Packed::Full => self.close_stripe(kept).await?,
                Packed::NeedsStripeId(Unsealed(sequence)) => {
                    // The object points into another stripe that has no id yet, so close that one and wait until it is
                    // coded. This adds no round trip, since both are sent concurrently.
                    for other in [LaneKind::Data, LaneKind::Metadata] {
                        if self.lane(other).packer.sequence() == sequence {
                            self.close(other, false).await?;
                        }
                    }
                    self.tracker.wait(|status| status.coded.contains_key(&sequence).then_some(())).await?;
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
            let coded = shard_len(padded_len(stripe_data_limit(scheme)), k) * (k + m);
            assert!(coded <= CODED_LIMIT + CODED_LIMIT / 4, "{scheme}: {coded}");
            assert!(stripe_data_limit(scheme) >= 1 << 18, "{scheme}");
        }
        assert_eq!(stripe_data_limit(Scheme::new(10, 4).unwrap()), DATA_LIMIT);
    }
}
