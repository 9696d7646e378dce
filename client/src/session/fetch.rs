//! Fetches and opens stored chunks. Every chunk that a session reads passes through here.
//!
//! A bounded cache holds opened chunks under the keyed hash from their pointers: equal hashes mean equal plaintexts,
//! wherever they are stored. Decryption and verification run on the executor.

use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::id::{ChunkId, Digest, StripeId};
use potluck_proto::transport::Executor;
use tokio::time::Instant;

use super::SessionError;
use super::outage::{Outage, Until};
use crate::cluster::{Cluster, Proof, ReadError, StripeBytes};
use crate::lru::Lru;
use crate::vault::entry::ChunkRef;
use crate::vault::keys::VaultKeys;
use crate::vault::pointer::Pointer;
use crate::vault::seal::{OpenError, Opener};
use crate::vault::tree::NodeCache;
use crate::vault::{VaultError, seal};

/// Cache size for opened chunks and tree nodes.
const CACHE_BYTES: usize = 32 << 20;

/// Most idle openers kept for reuse.
const OPENERS: usize = 8;

/// Overhead per cache entry, in bytes.
const ENTRY_COST: usize = 128;

/// How long an unreadable stripe is not retried. It may hold many objects, and each would take seconds to fail.
const HOPELESS: Duration = Duration::from_secs(3);

/// Most unreadable stripes remembered.
const HOPELESS_STRIPES: usize = 1024;

pub(super) struct Fetcher {
    cluster: Cluster,
    executor: Executor,
    openers: Arc<Openers>,
    /// Plaintexts by hash.
    kept: Mutex<Lru<Digest, Bytes>>,
    /// Recent read failures, with their times.
    hopeless: Mutex<Lru<StripeId, (ReadError, Instant)>>,
    node_cache: NodeCache,
    outage: Arc<Outage>,
}

/// A pool of idle openers. Each thread needs its own.
struct Openers {
    keys: VaultKeys,
    idle: Mutex<Vec<Opener>>,
}

impl Openers {
    fn with<T>(&self, work: impl FnOnce(&mut Opener) -> Result<T, OpenError>) -> Result<T, OpenError> {
        let idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let mut opener = match idle {
            Some(opener) => opener,
            None => Opener::new(&self.keys)?,
        };
        let result = work(&mut opener);
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        if idle.len() < OPENERS {
            idle.push(opener);
        }
        result
    }
}

impl Fetcher {
    pub(super) fn new(cluster: Cluster, executor: Executor, keys: VaultKeys, outage: Arc<Outage>) -> Self {
        let openers = Arc::new(Openers { keys, idle: Mutex::new(Vec::new()) });
        let (kept, hopeless) = (Mutex::new(Lru::new(CACHE_BYTES)), Mutex::new(Lru::new(HOPELESS_STRIPES)));
        Self { cluster, executor, openers, kept, hopeless, node_cache: NodeCache::default(), outage }
    }

    fn plaintexts(&self) -> MutexGuard<'_, Lru<Digest, Bytes>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn node_cache(&self) -> &NodeCache {
        &self.node_cache
    }

    /// Caches a plaintext that is likely to be read again soon.
    pub(super) fn keep(&self, hash: Digest, plain: Bytes) {
        let cost = plain.len() + ENTRY_COST;
        self.plaintexts().insert(hash, plain, cost);
    }

    /// The cached plaintext with this hash.
    pub(super) fn kept(&self, hash: &Digest) -> Option<Bytes> {
        self.plaintexts().get(hash).map(|plain| plain.clone())
    }

    /// Whether a stripe is best read whole: see [`Cluster::lacks_data`].
    pub(super) fn lacks_data(&self, stripe: &StripeId) -> bool {
        self.cluster.lacks_data(stripe)
    }

    /// The plaintext of an object. The caller verifies the object's id.
    pub(super) async fn object(&self, pointer: &Pointer) -> Result<Bytes, VaultError> {
        if let Some(plain) = self.kept(&pointer.hash) {
            return Ok(plain);
        }
        let start = u64::from(pointer.offset);
        let range = start..start + u64::from(pointer.len);
        let stored = self.read(pointer.stripe, range, Proof::Now).await.map_err(SessionError::from)?.join();
        let plain = self.open(pointer.hash, stored).await?;
        self.keep(pointer.hash, plain.clone());
        Ok(plain)
    }

    /// Reads from the cluster, retrying after an outage. Fails at once for a stripe that has just failed.
    async fn read(&self, stripe: StripeId, range: Range<u64>, proof: Proof) -> Result<StripeBytes, ReadError> {
        let hopeless = || self.hopeless.lock().unwrap_or_else(PoisonError::into_inner);
        let known = hopeless().get(&stripe).map(|known| known.clone());
        if let Some((why, since)) = known
            && since.elapsed() < HOPELESS
        {
            return Err(why);
        }
        let mut until = Until::default();
        loop {
            match self.cluster.read_pieces(stripe, range.clone(), proof).await {
                Err(why @ (ReadError::Unreadable { .. } | ReadError::NotFound { .. })) => {
                    if !self.outage.has_passed(&mut until).await {
                        hopeless().insert(stripe, (why.clone(), Instant::now()), 1);
                        return Err(why);
                    }
                }
                read => return read,
            }
        }
    }

    /// Opens an object's stored bytes.
    pub(super) async fn open(&self, hash: Digest, stored: Bytes) -> Result<Bytes, VaultError> {
        let (openers, len) = (self.openers.clone(), stored.len());
        let opened = self.executor.run_on(len, move || openers.with(|opener| opener.open(&hash, &stored))).await;
        Ok(opened.map_err(SessionError::from)??)
    }

    /// The plaintext of a data chunk, verified against its id and cached.
    pub(super) async fn chunk(&self, chunk: &ChunkRef) -> Result<Bytes, SessionError> {
        let pointer = chunk.pointer.sealed().map_err(VaultError::from)?;
        if let Some(plain) = self.kept(&pointer.hash) {
            // Equal hashes mean equal plaintexts, but the reference's id may still be wrong.
            let (keys, id) = (self.openers.clone(), chunk.id);
            let check = plain.clone();
            let right = self.executor.run_on(plain.len(), move || seal::chunk_id(&keys.keys, &check) == id).await?;
            return if right { Ok(plain) } else { Err(SessionError::Vault(OpenError::Id.into())) };
        }
        let start = u64::from(pointer.offset);
        let range = start..start + u64::from(pointer.len);
        let mut opened = self.chunks(pointer.stripe, range, vec![(chunk.id, pointer)]).await?;
        let plain = opened.pop().ok_or_else(|| SessionError::Internal("no chunk was opened".into()))?;
        self.keep(pointer.hash, plain.clone());
        Ok(plain)
    }

    /// The plaintexts of data chunks within `range` of one stripe, fetched in one read and not cached.
    pub(super) async fn chunks(
        &self,
        stripe: StripeId,
        range: Range<u64>,
        wanted: Vec<(ChunkId, Pointer)>,
    ) -> Result<Vec<Bytes>, SessionError> {
        let start = range.start;
        let wanted: Arc<[_]> = wanted.into();
        let stored = self.read(stripe, range.clone(), Proof::Later).await?;
        // Opening verifies every byte, through the cipher's tag and the chunk's id.
        if let Ok(opened) = self.open_chunks(start, stored, wanted.clone()).await? {
            return Ok(opened);
        }
        let stored = self.cluster.read_pieces(stripe, range, Proof::Now).await?;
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
                    opened.push(opener.open_chunk(id, &pointer.hash, &bytes)?);
                }
                Ok(opened)
            })
        };
        Ok(self.executor.run_on(len, open).await?)
    }
}
