//! Seals an upload's chunks on many threads, and skips those that the vault has.

use std::collections::HashMap;
use std::io::Read;
use std::sync::{Arc, OnceLock};

use potluck_proto::id::{ChunkId, StripeId};
use potluck_proto::sync::Mutex;
use potluck_proto::transport::Executor;

use super::intake::{self, Begun, Intake, Named};
use crate::session::SessionError;
use crate::session::local::index::{Index, LostStripes};
use crate::vault::VaultError;
use crate::vault::content::inline_file;
use crate::vault::entry::{ChunkRef, Entry};
use crate::vault::keys::VaultKeys;
use crate::vault::pointer::PendingPointer;
use crate::vault::seal::{self, ReadyChunk, SealError, Sealer};

/// Most chunks remembered for deduplication: about 10 MiB of memory, covering 32 GiB of files.
const KNOWN: usize = 1 << 16;

/// Most idle sealers kept for reuse.
const SEALERS: usize = 8;

/// Seals chunks on the executor's threads.
pub(super) struct Sealers {
    pub(super) keys: VaultKeys,
    pub(super) idle: Mutex<Vec<Sealer>>,
    pub(super) known: Mutex<HashMap<ChunkId, (PendingPointer, u64)>>,
    /// The vault's other chunks, if the caller enabled the index.
    pub(super) index: OnceLock<Index>,
    pub(super) lost: LostStripes,
    /// The zstd level, if it is not the default.
    pub(super) level: OnceLock<i32>,
}

/// A chunk after sealing.
pub(in crate::session) enum Sealed {
    /// A duplicate of an existing chunk.
    Known(ChunkRef),
    New(ReadyChunk),
}

impl Sealers {
    pub(super) fn known(&self, id: &ChunkId) -> Option<ChunkRef> {
        let known = self.known.lock().get(id).copied();
        match known {
            Some((pointer, size)) => Some(ChunkRef { id: *id, size, pointer }),
            None => self.index.get()?.find(id).filter(|chunk| !self.lost.has(chunk)),
        }
    }

    pub(super) fn remember(&self, chunk: &ChunkRef) {
        let mut known = self.known.lock();
        if known.len() < KNOWN && !self.lost.has(chunk) {
            known.insert(chunk.id, (chunk.pointer, chunk.size));
        }
    }

    /// Reads a source's beginning, and seals it if it is a single chunk.
    fn prepare<R: Read>(&self, source: R) -> Result<Prepared<R>, SessionError> {
        let bytes = match intake::begin(source, &self.keys).map_err(SessionError::Source)? {
            Begun::More(intake) => return Ok(Prepared::Longer(intake)),
            Begun::Whole(bytes) => bytes,
        };
        if let Some(entry) = inline_file(&bytes) {
            return Ok(Prepared::Inline(entry));
        }
        let (id, length) = (seal::chunk_id(&self.keys, &bytes), bytes.len());
        let chunk = Named { id, plain: bytes.into() };
        let sealed = self.with_sealer(|sealer| self.seal_one(sealer, chunk)).map_err(VaultError::from)?;
        Ok(Prepared::Single(sealed, length))
    }

    pub(super) fn seal(&self, chunks: Vec<Named>) -> Result<Vec<Sealed>, SealError> {
        self.with_sealer(|sealer| chunks.into_iter().map(|chunk| self.seal_one(sealer, chunk)).collect())
    }

    pub(super) fn seal_one(&self, sealer: &mut Sealer, Named { id, plain }: Named) -> Result<Sealed, SealError> {
        match self.known(&id) {
            Some(known) => Ok(Sealed::Known(known)),
            None => Ok(Sealed::New(sealer.seal_chunk(id, plain)?)),
        }
    }

    /// Indexes the chunks of a stripe that has been stored.
    pub(super) fn placed(&self, stripe: StripeId, chunks: Vec<ChunkRef>) {
        let Some(index) = self.index.get() else { return };
        let placed = chunks.into_iter().filter_map(|chunk| {
            let at = chunk.pointer.resolve(|_| Some(stripe)).ok()?;
            Some((chunk, at))
        });
        if let Err(error) = index.add(placed) {
            tracing::warn!(%error, "the index of chunks cannot be written: some may be uploaded again later");
        }
    }

    fn with_sealer<T>(&self, work: impl FnOnce(&mut Sealer) -> Result<T, SealError>) -> Result<T, SealError> {
        let idle = self.idle.lock().pop();
        let mut sealer = match idle {
            Some(sealer) => sealer,
            None => Sealer::with_level(&self.keys, self.level.get().copied().unwrap_or(seal::ZSTD_LEVEL))?,
        };
        let sealed = work(&mut sealer)?;
        let mut idle = self.idle.lock();
        if idle.len() < SEALERS {
            idle.push(sealer);
        }
        Ok(sealed)
    }
}

/// A source whose beginning was read.
pub(in crate::session) enum Prepared<R> {
    /// Short enough to be stored in its entry.
    Inline(Entry),
    /// A source too short to cut, as a single chunk with its length.
    Single(Sealed, usize),
    /// There is more.
    Longer(Box<Intake<R>>),
}

/// Starts reading files concurrently.
#[derive(Clone)]
pub(super) struct Preparer {
    pub(super) executor: Executor,
    pub(super) sealers: Arc<Sealers>,
}

impl Preparer {
    /// Reads a source's beginning on the executor, and seals a source that is a single chunk.
    pub(in crate::session) async fn prepare<R: Read + Send + 'static>(
        self,
        source: R,
    ) -> Result<Prepared<R>, SessionError> {
        self.executor.run(move || self.sealers.prepare(source)).await?
    }
}
