//! Fetches stored chunks and *opens* (decrypts, decompresses and verifies) them. Every chunk that a session reads
//! passes through here. An *object* is a chunk of metadata: a tree node, a chunk list or a commit.
//!
//! A bounded cache holds opened chunks under the keyed hash from their pointers: equal hashes mean equal plaintexts,
//! wherever they are stored. Decryption and verification run on the executor. A session may add a cache on disk.
//!
//! A *lead* is the number of bytes that the caller consumes before it needs the result of a read. Reads with less lead
//! go first.

mod cataloged;
mod coalescing;
mod slots;

use std::collections::{HashMap, HashSet};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join_all};
use potluck_proto::id::{ChunkId, Digest, StripeId};
use potluck_sys::executor::Executor;
use tokio::time::Instant;

pub(in crate::session) use self::cataloged::MetadataSource;
use self::coalescing::{CoalescedRead, ReadCoalescer};
pub(super) use self::slots::ChunkSlot;
use self::slots::ChunkSlots;
use super::holes::{ZEROS, ZerosId};
use crate::cluster::{Cluster, ReadError, StripeBytes, VerifyWhen};
use crate::local::catalog::Catalog;
use crate::local::disk_cache::{DiskCache, WriteMode};
use crate::lru::Lru;
use crate::session::SessionError;
use crate::session::outage::{OutagePolicy, RetryDeadline};
use crate::vault::entry::ChunkRef;
use crate::vault::keys::VaultKeys;
use crate::vault::pages::PageCipher;
use crate::vault::pointer::Pointer;
use crate::vault::seal::{ChunkKey, OpenError, Opener};
use crate::vault::tree::NodeCache;
use crate::vault::{VaultError, seal};

/// Cache size for opened chunks and tree nodes.
const CACHE_BYTES: usize = 32 << 20;

/// Most idle openers kept for reuse.
const MAX_IDLE_OPENERS: usize = 8;

/// Overhead per cache entry, in bytes.
const ENTRY_COST: usize = 128;

/// For this long after a failed read, other reads of the same stripe use only the holders already found. A stripe may
/// hold many objects, and each search for more holders would take seconds to fail.
const SEARCH_PAUSE: Duration = Duration::from_secs(3);

/// Maximum number of recently failed stripes that are remembered.
const MAX_FAILED_STRIPES: usize = 1024;

/// Maximum number of stripes remembered whose objects could not be saved in the catalog.
const MAX_OVERFLOWED_STRIPES: usize = 4096;

/// A plaintext, with the chunk id that it was verified against.
type Plaintext = (Bytes, Option<ChunkId>);

/// Reads chunks and objects from memory, the disk cache, the catalog or the cluster. Each session has one.
pub(in crate::session) struct Fetcher {
    cluster: Cluster,
    executor: Executor,
    openers: Arc<OpenerPool>,
    /// Plaintexts by hash.
    kept: Mutex<Lru<Digest, Plaintext>>,
    /// Lets concurrent readers of a chunk share one fetch.
    slots: ChunkSlots,
    disk: OnceLock<Arc<DiskCache>>,
    /// Joins small reads into large ones. Set together with `disk`.
    coalescer: OnceLock<Arc<ReadCoalescer>>,
    /// The id of the all-zero chunk, of which holes in sparse files consist.
    zeros: ZerosId,
    /// When a read of each stripe last failed despite a search for holders.
    failed: potluck_proto::sync::Mutex<Lru<StripeId, Instant>>,
    node_cache: NodeCache,
    outage: Arc<OutagePolicy>,
    catalog: Arc<Catalog>,
    /// Stripes that may be lost. The catalog is bypassed for their objects, so that the loss is noticed.
    suspect_stripes: potluck_proto::sync::Mutex<HashSet<StripeId>>,
    /// Recent stripes whose objects could not be saved in the catalog, and are cached in memory instead.
    overflowed: potluck_proto::sync::Mutex<Lru<StripeId, ()>>,
}

/// A pool of idle openers, which hold the state for decryption and decompression. Each thread needs its own.
struct OpenerPool {
    keys: VaultKeys,
    idle: Mutex<Vec<Opener>>,
    /// The keys of the chunks of a gift (files that another member has shared), by the hashes in their pointers.
    given: OnceLock<HashMap<Digest, ChunkKey>>,
}

impl OpenerPool {
    fn with<T>(&self, work: impl FnOnce(&mut Opener) -> Result<T, OpenError>) -> Result<T, OpenError> {
        let idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let mut opener = match idle {
            Some(opener) => opener,
            None => Opener::new(&self.keys)?,
        };
        let result = work(&mut opener);
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        if idle.len() < MAX_IDLE_OPENERS {
            idle.push(opener);
        }
        result
    }
}

impl Fetcher {
    pub(in crate::session) fn new(
        cluster: Cluster,
        executor: Executor,
        keys: VaultKeys,
        outage: Arc<OutagePolicy>,
        catalog: Catalog,
    ) -> Self {
        let openers = Arc::new(OpenerPool { keys, idle: Mutex::new(Vec::new()), given: OnceLock::new() });
        Self {
            cluster,
            executor,
            openers,
            kept: Mutex::new(Lru::new(CACHE_BYTES)),
            slots: ChunkSlots::default(),
            disk: OnceLock::new(),
            coalescer: OnceLock::new(),
            zeros: ZerosId::default(),
            failed: potluck_proto::sync::Mutex::new(Lru::new(MAX_FAILED_STRIPES)),
            node_cache: NodeCache::default(),
            outage,
            catalog: Arc::new(catalog),
            suspect_stripes: Default::default(),
            overflowed: potluck_proto::sync::Mutex::new(Lru::new(MAX_OVERFLOWED_STRIPES)),
        }
    }

    /// Enables a disk cache of up to `bytes` in `folder`. Only the first call with a nonzero size has an effect.
    pub(in crate::session) fn cache_on_disk(&self, folder: &Path, bytes: u64) -> io::Result<()> {
        if bytes > 0 && self.disk.get().is_none() {
            let opened = DiskCache::open(folder, bytes)?;
            let disk = self.disk.get_or_init(|| Arc::new(opened)).clone();
            self.coalescer.get_or_init(|| ReadCoalescer::new(self.cluster.clone(), self.openers.keys.clone(), disk));
        }
        Ok(())
    }

    pub(super) fn gift_keys(&self) -> &OnceLock<HashMap<Digest, ChunkKey>> {
        &self.openers.given
    }

    pub(in crate::session) fn has_disk(&self) -> bool {
        self.disk.get().is_some()
    }

    /// Waits briefly for writes to the disk cache.
    pub(in crate::session) async fn flush_disk_cache(&self) {
        if let Some(disk) = self.disk.get() {
            disk.flush().await;
        }
    }

    fn plaintexts(&self) -> MutexGuard<'_, Lru<Digest, Plaintext>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(in crate::session) fn node_cache(&self) -> &NodeCache {
        &self.node_cache
    }

    /// Caches a plaintext that is likely to be read again soon.
    pub(in crate::session) fn cache(&self, hash: Digest, plain: Bytes) {
        self.keep_as(hash, plain, None);
    }

    fn keep_as(&self, hash: Digest, plain: Bytes, id: Option<ChunkId>) {
        let cost = plain.len() + ENTRY_COST;
        self.plaintexts().insert(hash, (plain, id), cost);
    }

    /// Offers the disk cache chunks that were verified against these ids.
    pub(super) fn cache_verified_on_disk<'a>(
        &self,
        chunks: impl IntoIterator<Item = (&'a ChunkId, &'a Bytes)>,
        route: WriteMode,
    ) {
        if let Some(disk) = self.disk.get() {
            let keys = &self.openers.keys;
            disk.keep(chunks.into_iter().map(|(id, plain)| (PageCipher::of_chunk(keys, id), plain.clone())), route);
        }
    }

    /// Offers the disk cache chunks that are being stored, each with the id that was computed from it.
    pub(in crate::session) fn cache_written<'a>(
        &self,
        chunks: impl IntoIterator<Item = (&'a ChunkId, &'a Bytes)>,
        route: WriteMode,
    ) {
        if let Some(disk) = self.disk.get() {
            let keys = &self.openers.keys;
            disk.keep_once(
                chunks.into_iter().map(|(id, plain)| (PageCipher::of_chunk(keys, id), plain.clone())),
                route,
            );
        }
    }

    /// Returns the cached plaintext with this hash.
    pub(in crate::session) fn kept(&self, hash: &Digest) -> Option<Bytes> {
        self.plaintexts().get(hash).map(|(plain, _)| plain.clone())
    }

    /// Returns the plaintext of an object. The caller verifies the object's id.
    pub(in crate::session) async fn object(&self, pointer: &Pointer) -> Result<Bytes, VaultError> {
        if let Some(plain) = self.kept(&pointer.hash) {
            return Ok(plain);
        }
        let plain = self.load(pointer).await?;
        self.cache(pointer.hash, plain.clone());
        Ok(plain)
    }

    /// Loads an object from the cluster. If the session has a disk cache, the catalog is tried first.
    fn load<'a>(&'a self, pointer: &'a Pointer) -> BoxFuture<'a, Result<Bytes, VaultError>> {
        let at = *pointer;
        let disk = self.disk.get();
        let fetch = Box::pin(async move {
            if let Some(neighbours) = self.coalescer.get() {
                neighbours.report_whole_fetch(at.len.into());
            }
            let (stored, plain) = self.read_object(&at).await?;
            if let Some(disk) = disk {
                // Queue the object for the catalog. Copy its bytes, so that the queue does not keep a whole block in
                // memory.
                let catalog = self.catalog.clone();
                let objects = [(at, Bytes::copy_from_slice(&stored))];
                disk.keep_other(stored.len(), move || _ = catalog.store_objects(&objects));
            }
            Ok(plain)
        });
        let Some(disk) = disk.filter(|_| !self.is_suspect(&at.stripe)) else { return fetch };
        let catalog = self.catalog.clone();
        let openers = self.openers.clone();
        let find = move || catalog.object(&at).and_then(|stored| openers.with(|it| it.open(&at.hash, &stored)).ok());
        Box::pin(disk.find_or(find, fetch))
    }

    fn has_just_failed(&self, stripe: &StripeId) -> bool {
        self.failed.lock().get(stripe).is_some_and(|since| since.elapsed() < SEARCH_PAUSE)
    }

    /// Returns whether any of these stripes has too few shards on the nodes that are up.
    pub(super) async fn is_any_unreadable(&self, stripes: &[StripeId]) -> bool {
        !self.cluster.is_local_only()
            && !self.cluster.auditor().find_missing_on_reachable(stripes).await.stripes.is_empty()
    }

    /// Reads a range of a stripe from the cluster, retrying after an outage. With a disk cache, nearby reads are
    /// coalesced. `proof` says whether the bytes must be verified against the stripe's hashes at once.
    async fn read(
        &self,
        stripe: StripeId,
        range: Range<u64>,
        proof: VerifyWhen,
        lead: u64,
    ) -> Result<StripeBytes, ReadError> {
        let Some(neighbours) = self.coalescer.get() else {
            return self.read_directly(stripe, range, proof, lead).await;
        };
        let parts = neighbours.read(stripe, range, lead).await.into_iter().map(async |part| match part {
            CoalescedRead::Cached(bytes) => Ok(bytes.into()),
            CoalescedRead::Uncached(range) => self.read_directly(stripe, range, proof, lead).await,
        });
        Ok(Box::pin(try_join_all(Vec::from_iter(parts))).await?.into_iter().collect())
    }

    /// Reads exactly `range`, without coalescing it with nearby reads.
    async fn read_directly(
        &self,
        stripe: StripeId,
        range: Range<u64>,
        proof: VerifyWhen,
        lead: u64,
    ) -> Result<StripeBytes, ReadError> {
        if self.has_just_failed(&stripe) {
            return self.cluster.reader().read_after_failure(stripe, range, proof, lead).await;
        }
        let mut until = RetryDeadline::default();
        loop {
            match self.cluster.reader().read_ahead(stripe, range.clone(), proof, lead).await {
                Err(error @ (ReadError::Unreadable { .. } | ReadError::NotFound { .. })) => {
                    if !self.outage.wait_for_retry(&mut until).await {
                        self.failed.lock().insert(stripe, Instant::now(), 1);
                        return Err(error);
                    }
                }
                read => return read,
            }
        }
    }

    /// Fetches an object from the cluster, and returns its stored bytes and its plaintext.
    async fn read_object(&self, at: &Pointer) -> Result<(Bytes, Bytes), VaultError> {
        let stored = self.read(at.stripe, at.range(), VerifyWhen::Now, 0).await.map_err(SessionError::from)?.join();
        let error = match self.open(at.hash, stored.clone()).await {
            Ok(plain) => return Ok((stored, plain)),
            Err(error) => error,
        };
        // The bytes may have been decoded from bad parity, so try again without parity.
        let stored =
            Box::pin(self.cluster.reader().read_without_parity(at.stripe, at.range())).await.ok_or(error)?.join();
        Ok((stored.clone(), self.open(at.hash, stored).await?))
    }

    /// Opens an object's stored bytes.
    pub(in crate::session) async fn open(&self, hash: Digest, stored: Bytes) -> Result<Bytes, VaultError> {
        let openers = self.openers.clone();
        let len = stored.len();
        let opened = self.executor.run_sized(len, move || openers.with(|opener| opener.open(&hash, &stored))).await;
        Ok(opened.map_err(SessionError::from)??)
    }

    /// Returns a range of a data chunk from memory, the disk cache or the cluster. Holes are not fetched.
    pub(in crate::session) async fn chunk_range(
        &self,
        chunk: &ChunkRef,
        range: Range<usize>,
    ) -> Result<Bytes, SessionError> {
        let Range { start, end } = range;
        if let Some(plain) = self.in_memory(chunk) {
            return slice_chunk(&plain, start, end);
        }
        let fetch = async { slice_chunk(&self.chunk(chunk).await?, start, end) };
        match self.disk.get() {
            Some(disk) if !self.slots.is_held(&chunk.id) => {
                let part = disk.read_or(PageCipher::of_chunk(&self.openers.keys, &chunk.id), range, fetch).await?;
                slice_chunk(&part, 0, end - start)
            }
            _ => fetch.await,
        }
    }

    fn in_memory(&self, chunk: &ChunkRef) -> Option<Bytes> {
        let is_hole = chunk.size == ZEROS.len() as u64 && chunk.id == self.zeros.get(&self.openers.keys);
        if is_hole { Some(ZEROS.clone()) } else { self.verified(chunk) }
    }

    fn verified(&self, chunk: &ChunkRef) -> Option<Bytes> {
        let mut plaintexts = self.plaintexts();
        let (plain, id) = plaintexts.get(&chunk.pointer.hash)?;
        (*id == Some(chunk.id)).then(|| plain.clone())
    }

    /// Returns whether the chunk can probably be read without the cluster. If it is in the disk cache, it is
    /// prefetched.
    pub(super) async fn is_cached(&self, chunk: &ChunkRef) -> bool {
        match (self.in_memory(chunk), self.disk.get()) {
            (None, Some(disk)) => disk.prefetch(PageCipher::of_chunk(&self.openers.keys, &chunk.id)).await,
            (found, _) => found.is_some(),
        }
    }

    /// Reports that a program has started reading a file of `size` bytes, whose first chunk is `first`. Uncached small
    /// files make the coalescer prefetch their neighbours.
    pub(super) async fn report_file_start(&self, size: u64, first: &ChunkRef) {
        if let Some(neighbours) = self.coalescer.get()
            && size <= coalescing::SMALL_READ_LEN
            && !self.is_cached(first).await
        {
            neighbours.report_whole_fetch(size);
        }
    }

    /// Returns the slot through which concurrent readers share this chunk, for as long as somebody holds it.
    pub(in crate::session) fn slot(&self, id: ChunkId) -> Arc<ChunkSlot> {
        self.slots.hold(id)
    }

    /// Returns the plaintext of a data chunk, verified against its id and cached. Concurrent callers share one fetch.
    /// The disk cache is not read.
    async fn chunk(&self, chunk: &ChunkRef) -> Result<Bytes, SessionError> {
        let slot = self.slot(chunk.id);
        let mut slot = slot.lock().await;
        if let Some(plain) = slot.clone().or_else(|| self.verified(chunk)) {
            return Ok(plain);
        }
        let plain = self.fetch_uncached(chunk, 0).await?;
        self.keep_as(chunk.pointer.hash, plain.clone(), Some(chunk.id));
        self.cache_verified_on_disk([(&chunk.id, &plain)], WriteMode::Buffered);
        Ok(slot.insert(plain).clone())
    }

    /// Fetches and verifies a data chunk without caching it, for a job that reads each chunk once.
    pub(in crate::session) fn fetch_uncached<'a>(
        &'a self,
        chunk: &'a ChunkRef,
        lead: u64,
    ) -> BoxFuture<'a, Result<Bytes, SessionError>> {
        Box::pin(async move {
            let pointer = chunk.pointer.sealed().map_err(VaultError::from)?;
            if let Some(plain) = self.kept(&pointer.hash) {
                // Equal hashes mean equal plaintexts, but the reference's id may still be wrong.
                let openers = self.openers.clone();
                let check = plain.clone();
                let id = self.executor.run_sized(plain.len(), move || seal::chunk_id(&openers.keys, &check)).await?;
                return if id == chunk.id { Ok(plain) } else { Err(SessionError::Vault(OpenError::Id.into())) };
            }
            let mut opened =
                self.fetch_chunks(pointer.stripe, pointer.range(), vec![(chunk.id, pointer)], lead).await?;
            opened.pop().ok_or_else(|| SessionError::Internal("no chunk was opened".into()))
        })
    }

    /// Returns the plaintexts of data chunks within `range` of one stripe, fetched in one read and not cached.
    pub(in crate::session) async fn fetch_chunks(
        &self,
        stripe: StripeId,
        range: Range<u64>,
        wanted: Vec<(ChunkId, Pointer)>,
        lead: u64,
    ) -> Result<Vec<Bytes>, SessionError> {
        self.fetch_chunks_in_turn(stripe, range, wanted, lead, async {}).await
    }

    /// Like `fetch_chunks`, but opens the fetched bytes only once `turn` has resolved.
    pub(super) async fn fetch_chunks_in_turn(
        &self,
        stripe: StripeId,
        range: Range<u64>,
        wanted: Vec<(ChunkId, Pointer)>,
        lead: u64,
        turn: impl Future<Output = ()>,
    ) -> Result<Vec<Bytes>, SessionError> {
        let start = range.start;
        let wanted: Arc<[_]> = wanted.into();
        let stored = self.read(stripe, range.clone(), VerifyWhen::Later, lead).await?;
        turn.await;
        // Opening verifies every byte, through the cipher's tag and the chunk's id.
        if let Ok(opened) = self.open_chunks(start, stored, wanted.clone()).await? {
            return Ok(opened);
        }
        // The bytes came from a damaged local copy, or were decoded from bad parity. Read them another way.
        let stored = match Box::pin(self.cluster.reader().read_without_parity(stripe, range.clone())).await {
            Some(stored) => stored,
            None => self.cluster.reader().read_segments(stripe, range, VerifyWhen::Now).await?,
        };
        Ok(self.open_chunks(start, stored, wanted).await?.map_err(VaultError::from)?)
    }

    /// Opens data chunks; `stored` begins at `start` of their stripe.
    async fn open_chunks(
        &self,
        start: u64,
        stored: StripeBytes,
        wanted: Arc<[(ChunkId, Pointer)]>,
    ) -> Result<Result<Vec<Bytes>, OpenError>, SessionError> {
        let openers = self.openers.clone();
        let len = wanted.iter().map(|(_, pointer)| pointer.len as usize).sum();
        let open = move || {
            openers.with(|opener| {
                let mut opened = Vec::with_capacity(wanted.len());
                for (id, pointer) in wanted.iter() {
                    let begin = (u64::from(pointer.offset) - start) as usize;
                    // The cluster returns the full range. A short one would fail the tag.
                    let bytes = stored.get(begin..begin + pointer.len as usize).unwrap_or_default();
                    opened.push(match openers.given.get().and_then(|keys| keys.get(&pointer.hash)) {
                        Some(key) => opener.open_gift_chunk(key, &bytes)?,
                        None => opener.open_chunk(id, &pointer.hash, &bytes)?,
                    });
                }
                Ok(opened)
            })
        };
        Ok(self.executor.run_sized(len, open).await?)
    }
}

/// Slices a verified chunk.
pub(in crate::session) fn slice_chunk(plain: &Bytes, from: usize, to: usize) -> Result<Bytes, SessionError> {
    if from > to || to > plain.len() {
        return Err(SessionError::Vault(VaultError::WrongId("a chunk shorter than its reference says")));
    }
    Ok(plain.slice(from..to))
}
