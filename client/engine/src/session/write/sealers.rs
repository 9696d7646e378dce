//! Seals (compresses and encrypts) an upload's chunks on many threads, and skips those that the vault already has. The
//! chunks come from `chunk_reader`, and `upload` then packs them into stripes. A *source* is a reader of a file's
//! bytes.
//!
//! Duplicates are found in two places: among the chunks that this upload *remembers* in memory, and in the chunk
//! *index* of the local catalog. A chunk is *known* if either has it.

use std::collections::{HashMap, HashSet};
use std::io::Read;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use potluck_proto::id::{ChunkId, StripeId};
use potluck_proto::sync::Mutex;
use potluck_sys::executor::Executor;
use tokio::time::Instant;

use super::chunk_reader;
use super::chunk_reader::{ChunkReader, HashedChunk, SourceStart};
use crate::local::catalog::chunks::ChunkIndex;
use crate::local::disk_cache::WriteMode;
use crate::session::SessionError;
use crate::session::read::fetch::Fetcher;
use crate::vault::VaultError;
use crate::vault::content::inline_file;
use crate::vault::entry::{ChunkRef, Entry};
use crate::vault::keys::VaultKeys;
use crate::vault::pointer::{PendingPointer, StripeRef};
use crate::vault::seal::{self, ReadyChunk, SealError, Sealer};

/// Most chunks remembered for deduplication: about 10 MiB of memory, covering 32 GiB of files.
const MAX_REMEMBERED_CHUNKS: usize = 1 << 16;

/// Most idle sealers kept for reuse.
const MAX_IDLE_SEALERS: usize = 8;

/// How long a confirmation that a stripe is readable stays valid. It must expire, because a gateway's writer stays open
/// for minutes, during which nodes may fail.
const CONFIRMATION_LIFETIME: Duration = Duration::from_secs(10);

/// Most stripes whose confirmations are remembered.
const CONFIRMATION_LIMIT: usize = 4096;

/// Stripes that cannot be read. A writer stores their chunks again, even if the index or an older version has them.
#[derive(Default)]
pub(in crate::session) struct LostStripes(Mutex<HashSet<StripeId>>);

impl LostStripes {
    pub(in crate::session) fn extend(&self, stripes: impl IntoIterator<Item = StripeId>) {
        self.0.lock().extend(stripes);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    pub(super) fn contains(&self, stripe: &StripeId) -> bool {
        self.0.lock().contains(stripe)
    }

    pub(super) fn contains_chunk(&self, chunk: &ChunkRef) -> bool {
        matches!(&chunk.pointer.stripe, StripeRef::Sealed(stripe) if self.contains(stripe))
    }
}

/// The stripes that the nodes have recently confirmed as readable. `reuse.rs` consults them, so that it need not ask
/// the nodes for every duplicate chunk.
#[derive(Default)]
pub(super) struct ConfirmedStripes {
    confirmed_at: Mutex<HashMap<StripeId, Instant>>,
    trusts_all: AtomicBool,
}

impl ConfirmedStripes {
    /// Treats every stripe as confirmed, except for those already found to be lost. See `dedup::skip_reuse_checks`.
    pub(super) fn trust_all(&self) {
        self.trusts_all.store(true, Ordering::Relaxed);
    }

    pub(super) fn contains(&self, stripe: &StripeId) -> bool {
        let is_recent = |confirmed: &Instant| confirmed.elapsed() < CONFIRMATION_LIFETIME;
        self.trusts_all.load(Ordering::Relaxed) || self.confirmed_at.lock().get(stripe).is_some_and(is_recent)
    }

    pub(super) fn insert(&self, stripe: StripeId) {
        let mut confirmed_at = self.confirmed_at.lock();
        if confirmed_at.len() >= CONFIRMATION_LIMIT {
            confirmed_at.clear();
        }
        confirmed_at.insert(stripe, Instant::now());
    }
}

/// A pool of sealers, with the deduplication state that an upload's threads share.
pub(super) struct SealerPool {
    pub(super) keys: VaultKeys,
    pub(super) idle: Mutex<Vec<Sealer>>,
    /// The location and size of the chunks that this upload has stored, or found in the files' previous versions.
    pub(super) remembered: Mutex<HashMap<ChunkId, (PendingPointer, u64)>>,
    /// The vault's other chunks, if the caller enabled the index.
    pub(super) index: OnceLock<Arc<ChunkIndex>>,
    pub(super) lost: LostStripes,
    pub(super) confirmed: ConfirmedStripes,
    /// The zstd level, if it is not the default.
    pub(super) level: OnceLock<i32>,
    /// Each chunk is added to this fetcher's disk cache, if there is one.
    fetcher: Arc<Fetcher>,
}

/// A chunk after sealing.
pub(in crate::session) enum SealOutcome {
    /// A duplicate of a stored chunk. The plaintext is kept until `reseal_if_unreadable` in `reuse.rs` has found the
    /// stored chunk readable.
    Known {
        chunk: ChunkRef,
        plain: Bytes,
    },
    New(ReadyChunk),
}

impl SealerPool {
    pub(super) fn new(keys: VaultKeys, fetcher: Arc<Fetcher>) -> Self {
        Self {
            keys,
            idle: Mutex::default(),
            remembered: Mutex::default(),
            index: OnceLock::new(),
            lost: LostStripes::default(),
            confirmed: ConfirmedStripes::default(),
            level: OnceLock::new(),
            fetcher,
        }
    }

    /// Looks up a chunk in memory, then in the index.
    pub(super) fn find(&self, id: &ChunkId) -> Option<ChunkRef> {
        self.remembered(id).or_else(|| self.index.get()?.find(id, &|stripe| !self.lost.contains(stripe)))
    }

    /// Like `find`, but searches only the index's most recent entries.
    pub(super) fn find_recent(&self, id: &ChunkId) -> Option<ChunkRef> {
        self.remembered(id).or_else(|| self.index.get()?.find_recent(id, &|stripe| !self.lost.contains(stripe)))
    }

    /// Looks up a chunk in memory only.
    pub(super) fn remembered(&self, id: &ChunkId) -> Option<ChunkRef> {
        self.remembered.lock().get(id).map(|&(pointer, size)| ChunkRef { id: *id, size, pointer })
    }

    /// Remembers a stored chunk for deduplication, unless its stripe is lost or the memory is full.
    pub(super) fn remember(&self, chunk: &ChunkRef) {
        let mut remembered = self.remembered.lock();
        if remembered.len() < MAX_REMEMBERED_CHUNKS && !self.lost.contains_chunk(chunk) {
            remembered.insert(chunk.id, (chunk.pointer, chunk.size));
        }
    }

    /// Reads a source's beginning, and seals it if it is a single chunk.
    pub(super) fn prepare<R: Read>(&self, source: R) -> Result<PreparedSource<R>, SessionError> {
        let bytes = match chunk_reader::begin(source, &self.keys).map_err(SessionError::Source)? {
            SourceStart::More(reader) => return Ok(PreparedSource::ManyChunks(reader)),
            SourceStart::Whole(bytes) => bytes,
        };
        if let Some(entry) = inline_file(&bytes) {
            return Ok(PreparedSource::Inline(entry));
        }
        let id = seal::chunk_id(&self.keys, &bytes);
        let length = bytes.len();
        let chunk = HashedChunk { id, plain: bytes.into() };
        self.cache(std::slice::from_ref(&chunk));
        let sealed = self.with_sealer(|sealer| self.seal_one(sealer, chunk)).map_err(VaultError::from)?;
        Ok(PreparedSource::OneChunk(sealed, length))
    }

    /// Caches chunks so that a mount can read its own writes locally. A large file's chunks bypass the page cache.
    pub(super) fn cache(&self, chunks: &[HashedChunk]) {
        let mode = if chunks.len() > 1 { WriteMode::Direct } else { WriteMode::Buffered };
        self.fetcher.cache_written(chunks.iter().map(|chunk| (&chunk.id, &chunk.plain)), mode);
    }

    /// Caches a batch of chunks, and seals those that are not known.
    pub(super) fn seal(&self, chunks: Vec<HashedChunk>) -> Result<Vec<SealOutcome>, SealError> {
        self.cache(&chunks);
        self.with_sealer(|sealer| chunks.into_iter().map(|chunk| self.seal_one(sealer, chunk)).collect())
    }

    /// Seals a chunk, unless it is known.
    pub(super) fn seal_one(
        &self,
        sealer: &mut Sealer,
        HashedChunk { id, plain }: HashedChunk,
    ) -> Result<SealOutcome, SealError> {
        match self.find(&id) {
            Some(chunk) => Ok(SealOutcome::Known { chunk, plain }),
            None => Ok(SealOutcome::New(sealer.seal_chunk(id, plain)?)),
        }
    }

    /// Runs `work` with a sealer from the pool, or with a new one.
    pub(super) fn with_sealer<T>(
        &self,
        work: impl FnOnce(&mut Sealer) -> Result<T, SealError>,
    ) -> Result<T, SealError> {
        let idle = self.idle.lock().pop();
        let mut sealer = match idle {
            Some(sealer) => sealer,
            None => Sealer::with_level(&self.keys, self.level.get().copied().unwrap_or(seal::ZSTD_LEVEL))?,
        };
        let sealed = work(&mut sealer)?;
        let mut idle = self.idle.lock();
        if idle.len() < MAX_IDLE_SEALERS {
            idle.push(sealer);
        }
        Ok(sealed)
    }
}

/// A source whose beginning was read.
pub(in crate::session) enum PreparedSource<R> {
    /// Short enough to be stored in its entry.
    Inline(Entry),
    /// A source too short to cut, as a single chunk with its length.
    OneChunk(SealOutcome, usize),
    /// A longer source, the rest of which remains to be read.
    ManyChunks(Box<ChunkReader<R>>),
}

impl<R> PreparedSource<R> {
    /// Returns the entry if the source is stored inline.
    pub(super) fn inline(&self) -> Option<&Entry> {
        if let Self::Inline(entry) = self { Some(entry) } else { None }
    }
}

/// A handle for reading and sealing the beginnings of files on the executor's threads, so that many are prepared at
/// once.
#[derive(Clone)]
pub(super) struct SourcePreparer {
    pub(super) executor: Executor,
    pub(super) sealers: Arc<SealerPool>,
}

impl SourcePreparer {
    /// Reads a source's beginning on the executor, and seals a source that is a single chunk.
    pub(in crate::session) async fn prepare<R: Read + Send + 'static>(
        self,
        source: R,
    ) -> Result<PreparedSource<R>, SessionError> {
        self.executor.run(move || self.sealers.prepare(source)).await?
    }
}
