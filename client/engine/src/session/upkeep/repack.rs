//! Repacks the live contents of some stripes into new stripes with the current scheme.
//!
//! Chunks are fetched and sealed concurrently. Files, snapshots, their times and all ids stay the same.

use std::collections::{HashMap, HashSet, VecDeque};

use bytes::Bytes;
use potluck_proto::id::{ChunkId, StripeId};
use tokio::time::Instant;

use crate::session::error::is_loss;
use crate::session::read::traversal::mark_chunk;
use crate::session::write::outcome::Stored;
use crate::session::write::upload::{Sealing, Upload};
use crate::session::write::writer::{CHECKPOINT_INTERVAL, Writer};
use crate::session::{Progress, SessionError};
use crate::vault::entry::ChunkRef;
use crate::vault::pointer::{PendingPointer, StripeRef};
use crate::vault::tree::{self, NodeCache, Relocated, Root};
use crate::vault::{NodeStore, Relocate, StoredObject, VaultError};

/// Chunks that are fetched and sealed at once.
const AHEAD: usize = 32;

/// The result of repacking.
#[derive(Debug, Default)]
pub struct Moved {
    /// File chunks moved.
    pub chunks: u64,
    /// Chunks and tree parts left in place because they are currently unreadable.
    pub left: u64,
    /// One of the errors.
    pub why: Option<SessionError>,
}

/// An upload that relocates chunks.
struct Mover<'a> {
    upload: &'a mut Upload,
    leaving: &'a HashSet<StripeId>,
    /// Lost stripes. A tree node in one is readable only if an identical node is stored elsewhere.
    lost: &'a HashSet<StripeId>,
    /// New locations by reference fingerprint, since several trees may share a chunk.
    known: &'a mut HashMap<u128, PendingPointer>,
    moved: &'a mut Moved,
    /// When the next checkpoint is due, provided that `any` object has moved.
    until: Instant,
    any: bool,
    progress: &'a Progress,
}

impl NodeStore for Mover<'_> {
    async fn load(&self, pointer: &PendingPointer) -> Result<Bytes, VaultError> {
        self.upload.load(pointer).await
    }

    fn node_cache(&self) -> Option<&NodeCache> {
        self.upload.node_cache()
    }

    async fn store(&mut self, object: &dyn StoredObject) -> Result<(ChunkId, PendingPointer), VaultError> {
        self.any = true;
        self.upload.store(object).await
    }
}

impl Relocate for Mover<'_> {
    fn leaves(&self, pointer: &PendingPointer) -> bool {
        matches!(&pointer.stripe, StripeRef::Sealed(stripe) if self.leaving.contains(stripe))
    }

    fn leaves_object(&self, pointer: &PendingPointer) -> bool {
        self.leaves(pointer) || matches!(&pointer.stripe, StripeRef::Sealed(stripe) if self.lost.contains(stripe))
    }

    fn is_enough(&self) -> bool {
        self.any && Instant::now() >= self.until
    }

    fn leave(&mut self, why: VaultError) -> Result<(), VaultError> {
        let why = SessionError::from(why);
        if !is_loss(&why) {
            return Err(why.into());
        }
        (self.moved.left, self.moved.why) = (self.moved.left + 1, Some(why));
        Ok(())
    }

    async fn relocate(&mut self, chunks: Vec<ChunkRef>) -> Result<Vec<ChunkRef>, VaultError> {
        let mut placed = Vec::with_capacity(chunks.len());
        let mut under_way: VecDeque<(ChunkRef, Option<Sealing>)> = VecDeque::new();
        let mut chunks = chunks.into_iter();
        loop {
            while under_way.len() < AHEAD
                && let Some(chunk) = chunks.next()
            {
                let known = self.known.contains_key(&mark_chunk(&chunk, 0));
                let sealing = (!known).then(|| self.upload.begin_moving(chunk.clone()));
                under_way.push_back((chunk, sealing));
            }
            let Some((chunk, sealing)) = under_way.pop_front() else { return Ok(placed) };
            let pointer = match sealing {
                None => self.known.get(&mark_chunk(&chunk, 0)).copied().unwrap_or(chunk.pointer),
                Some(sealing) => self.put(&chunk, sealing).await?,
            };
            self.known.insert(mark_chunk(&chunk, 0), pointer);
            placed.push(ChunkRef { pointer, ..chunk });
        }
    }
}

impl Mover<'_> {
    /// Packs a fetched chunk. Returns its new location, or the old one if the fetch failed.
    async fn put(&mut self, chunk: &ChunkRef, sealing: Sealing) -> Result<PendingPointer, SessionError> {
        Progress::add(&self.progress.bytes_read, chunk.size);
        let sealed = sealing.await.map_err(|error| SessionError::Internal(error.to_string()))?;
        let pointer = match sealed.map(|sealed| sealed.into_iter().next()) {
            Ok(Some(sealed)) => {
                (self.moved.chunks, self.any) = (self.moved.chunks + 1, true);
                self.upload.pack_new(sealed, &mut Stored::default(), self.progress).await?.pointer
            }
            Ok(None) => chunk.pointer,
            Err(error) => {
                (self.moved.left, self.moved.why) = (self.moved.left + 1, Some(error));
                chunk.pointer
            }
        };
        self.upload.report(self.progress);
        Ok(pointer)
    }
}

impl Writer {
    /// Moves all live data out of the `leaving` stripes, and any readable tree parts out of the `lost` ones. Unreadable
    /// data stays. Long runs make checkpoints, and [`Writer::commit`] commits the rest.
    pub(super) async fn vacate(
        &mut self,
        leaving: &HashSet<StripeId>,
        lost: &HashSet<StripeId>,
        progress: &Progress,
    ) -> Result<Moved, SessionError> {
        let keys = self.session.inner.keys.clone();
        let (mut moved, mut known) = (Moved::default(), HashMap::new());
        self.upload.ignore_quota();
        loop {
            self.fold().await?;
            let (files, snapshots) = (self.joined.files.clone(), self.joined.snapshots.clone());
            let until = Instant::now() + CHECKPOINT_INTERVAL;
            let (upload, known, moved_now) = (&mut self.upload, &mut known, &mut moved);
            let mut mover = Mover { upload, leaving, lost, known, moved: moved_now, until, any: false, progress };
            let mut nodes = Relocated::new();
            let new_files = tree::relocate(&mut mover, &keys, &files, &mut nodes).await?;
            let new_snapshots = tree::relocate(&mut mover, &keys, &snapshots, &mut nodes).await?;
            let is_enough = mover.is_enough();
            let place = |root: &Root| root.as_ref().map(|root| root.pointer);
            if place(&new_files) != place(&files) || place(&new_snapshots) != place(&snapshots) {
                (self.joined.files, self.joined.snapshots) = (new_files, new_snapshots);
                (self.dirty, self.moved) = (true, true);
            }
            if !is_enough {
                return Ok(moved);
            }
            self.checkpoint(progress).await?;
        }
    }
}
