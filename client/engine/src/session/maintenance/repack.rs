//! Repacks the live contents of some stripes into new stripes with the current scheme.
//!
//! One walk copies the chunks. Every few minutes the trees are pointed to the copies and committed, which reads only
//! the parts that have such a chunk. After an interruption, the chunk index has the copies that were not committed.
//! Files, snapshots, their times and all ids stay the same.

use std::collections::{HashMap, HashSet, VecDeque};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use potluck_proto::id::{ChunkId, StripeId};
use tokio::time::Instant;

use crate::session::error::is_loss;
use crate::session::read::footprint::Footprint;
use crate::session::read::traversal::{Traversal, Visit, mark_chunk, mark_node};
use crate::session::read::window_cost;
use crate::session::write::dedup;
use crate::session::write::upload::{Moving, Upload};
use crate::session::write::writer::{CHECKPOINT_INTERVAL, Writer};
use crate::session::{Progress, SessionError};
use crate::vault::entry::ChunkRef;
use crate::vault::pointer::{PendingPointer, Pointer, StripeRef};
use crate::vault::tree::{self, NodeCache, Relocated, Root, Subtree};
use crate::vault::{NodeStore, Relocate, StoredObject, VaultError};

/// Bytes of chunks that are fetched and sealed at once: two stripes.
const AHEAD: u64 = 32 << 20;

/// Most copies between two checkpoints. They take 25 MB of memory.
pub(super) const COPIES: usize = 200_000;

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

/// What is to move.
pub(super) struct Vacating<'a> {
    pub(super) leaving: &'a HashSet<StripeId>,
    /// Lost stripes. A tree node in one is readable only if an identical node is stored elsewhere.
    pub(super) lost: &'a HashSet<StripeId>,
    /// The time of day at which the rest is left for a later run, in milliseconds since 1970.
    pub(super) until_ms: u64,
}

/// The new place of a chunk, if it has one.
type NewPlace<'a> = &'a (dyn Fn(&ChunkRef) -> Option<PendingPointer> + Sync);

/// Copies the chunks of the leaving stripes.
#[derive(Default)]
struct Copier {
    /// Sound stripes that an interrupted run has stored.
    adopted: HashSet<StripeId>,
    under_way: VecDeque<(ChunkRef, Pointer, Moving)>,
    bytes_under_way: u64,
    /// The old places of all chunks that were copied, and the fingerprints of those that could not be.
    copied: Footprint,
    failed: HashSet<u128>,
    /// Since the last checkpoint: the new places by the references' fingerprints, and the stripes that were left.
    places: HashMap<u128, PendingPointer>,
    touched: HashSet<StripeId>,
    moved: Moved,
}

impl Copier {
    async fn begin(
        &mut self,
        upload: &mut Upload,
        chunk: ChunkRef,
        at: Pointer,
        progress: &Progress,
    ) -> Result<(), SessionError> {
        let mark = mark_chunk(&chunk, 0);
        if self.copied.covers(&at) || self.failed.contains(&mark) || self.under_way.iter().any(|it| it.0 == chunk) {
            return Ok(());
        }
        match upload.copy_of(&chunk, &self.adopted) {
            Some(copy) => self.note(&chunk, &at, copy, progress),
            None => {
                self.bytes_under_way += window_cost(chunk.size);
                self.under_way.push_back((chunk.clone(), at, upload.begin_moving(chunk)));
            }
        }
        self.finish_to(AHEAD, upload, progress).await
    }

    /// Packs the oldest chunks until only so many bytes are under way.
    async fn finish_to(&mut self, most: u64, upload: &mut Upload, progress: &Progress) -> Result<(), SessionError> {
        while self.bytes_under_way > most
            && let Some((chunk, at, moving)) = self.under_way.pop_front()
        {
            self.bytes_under_way -= window_cost(chunk.size);
            match moving.await.map_err(|error| SessionError::Internal(error.to_string()))? {
                Ok(sealed) => self.note(&chunk, &at, upload.pack_moved(&sealed, progress).await?, progress),
                Err(error) => {
                    self.failed.insert(mark_chunk(&chunk, 0));
                    (self.moved.left, self.moved.why) = (self.moved.left + 1, Some(error));
                }
            }
            upload.report(progress);
        }
        Ok(())
    }

    fn note(&mut self, chunk: &ChunkRef, at: &Pointer, copy: PendingPointer, progress: &Progress) {
        self.places.insert(mark_chunk(chunk, 0), copy);
        self.copied.add(at, false);
        self.touched.insert(at.stripe);
        self.moved.chunks += 1;
        Progress::add(&progress.bytes_read, at.len.into());
    }
}

/// An upload that points trees to the copies, and moves their own nodes and lists.
struct Linker<'a> {
    upload: &'a mut Upload,
    job: &'a Vacating<'a>,
    new_place: NewPlace<'a>,
    /// The parts that need no look.
    others: HashSet<u128>,
    /// The unreadable nodes and lists, and one of the errors.
    left: (u64, Option<SessionError>),
    /// When the next checkpoint is due, provided that `any` object has moved.
    until: Instant,
    any: bool,
}

impl NodeStore for Linker<'_> {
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

impl Relocate for Linker<'_> {
    fn leaves(&self, pointer: &PendingPointer) -> bool {
        matches!(&pointer.stripe, StripeRef::Sealed(stripe) if self.job.leaving.contains(stripe))
    }

    fn leaves_object(&self, pointer: &PendingPointer) -> bool {
        self.leaves(pointer) || matches!(&pointer.stripe, StripeRef::Sealed(stripe) if self.job.lost.contains(stripe))
    }

    fn stays(&self, subtree: &Subtree) -> bool {
        self.others.contains(&mark_node(subtree))
    }

    fn is_enough(&self) -> bool {
        self.any && Instant::now() >= self.until
    }

    fn leave(&mut self, why: VaultError) -> Result<(), VaultError> {
        let why = SessionError::from(why);
        if !is_loss(&why) {
            return Err(why.into());
        }
        self.left = (self.left.0 + 1, Some(why));
        Ok(())
    }

    async fn relocate(&mut self, mut chunks: Vec<ChunkRef>) -> Result<Vec<ChunkRef>, VaultError> {
        for chunk in &mut chunks {
            chunk.pointer = (self.new_place)(chunk).unwrap_or(chunk.pointer);
        }
        Ok(chunks)
    }
}

/// Moves all live data out of the leaving stripes, and any readable tree parts out of the lost ones. Unreadable
/// data stays. Long runs make checkpoints, and [`Writer::commit`] commits the rest.
pub(super) fn vacate<'a>(
    writer: &'a mut Writer,
    job: Vacating<'a>,
    progress: &'a Progress,
) -> BoxFuture<'a, Result<Moved, SessionError>> {
    Box::pin(async move {
        writer.upload.ignore_quota();
        writer.upload.write_to_catalog();
        writer.upload.read_through_catalog();
        if job.leaving.is_empty() && job.lost.is_empty() {
            return Ok(Moved::default());
        }
        let scheme = writer.upload.scheme();
        let mut copier = Copier::default();
        for (stripe, proved) in dedup::open_index(writer).await? {
            let is_sound = proved.scheme == Some(scheme) && proved.shards.len() >= scheme.degraded_minimum();
            copier.adopted.extend(Some(stripe).filter(|stripe| is_sound && !job.leaving.contains(stripe)));
        }
        let is_whole = copy_all(writer, &job, &mut copier, progress).await?;
        let wanted = |it: &StripeId| match is_whole {
            true => job.leaving.contains(it) || job.lost.contains(it),
            false => copier.touched.contains(it),
        };
        let new_place = |chunk: &ChunkRef| copier.places.get(&mark_chunk(chunk, 0)).copied();
        let (left, why) = link(writer, &job, &new_place, &wanted, progress).await?;
        Ok(Moved { left: copier.moved.left + left, why: why.or(copier.moved.why), ..copier.moved })
    })
}

/// Returns false if the time was up before the end.
async fn copy_all(
    writer: &mut Writer,
    job: &Vacating<'_>,
    copier: &mut Copier,
    progress: &Progress,
) -> Result<bool, SessionError> {
    let (reader, trees) = writer.stored_trees(progress).await?;
    let others = reader.survey_for(trees.clone(), &|stripe| job.leaving.contains(stripe)).await.others;
    let mut all = Traversal::over(reader.keys(), trees).without(others);
    let mut is_whole = true;
    while is_whole && let Some(met) = all.next(&reader).await {
        // Linking counts the unreadable parts.
        let (Some(at), Visit::Chunk(_, chunk)) = (met.place(), met) else { continue };
        if !job.leaving.contains(&at.stripe) {
            continue;
        }
        copier.begin(&mut writer.upload, chunk, at, progress).await?;
        is_whole = writer.session.now_ms() < job.until_ms;
        if is_whole && (writer.is_checkpoint_due(CHECKPOINT_INTERVAL) || copier.places.len() >= COPIES) {
            copier.finish_to(0, &mut writer.upload, progress).await?;
            let places = std::mem::take(&mut copier.places);
            let touched = std::mem::take(&mut copier.touched);
            let new_place = |chunk: &ChunkRef| places.get(&mark_chunk(chunk, 0)).copied();
            link(writer, job, &new_place, &|stripe| touched.contains(stripe), progress).await?;
            writer.try_checkpoint(progress).await?;
        }
    }
    copier.finish_to(0, &mut writer.upload, progress).await?;
    Ok(is_whole)
}

/// Rewrites the parts that have a `wanted` stripe. Returns how many nodes and lists are unreadable, and why.
pub(super) async fn link(
    writer: &mut Writer,
    job: &Vacating<'_>,
    new_place: NewPlace<'_>,
    wanted: &(dyn Fn(&StripeId) -> bool + Sync),
    progress: &Progress,
) -> Result<(u64, Option<SessionError>), SessionError> {
    loop {
        let (mut reader, trees) = writer.stored_trees(progress).await?;
        reader.source = writer.upload.source.clone();
        let files = writer.joined.files.clone();
        let snapshots = writer.joined.snapshots.clone();
        let others = reader.survey_for(trees, wanted).await.others;
        let until = Instant::now() + CHECKPOINT_INTERVAL / 4;
        let mut linker =
            Linker { upload: &mut writer.upload, job, new_place, others, left: (0, None), until, any: false };
        let mut nodes = Relocated::new();
        let new_files = tree::relocate(&mut linker, reader.keys(), &files, &mut nodes).await?;
        let new_snapshots = tree::relocate(&mut linker, reader.keys(), &snapshots, &mut nodes).await?;
        let is_enough = linker.is_enough();
        let left = linker.left;
        let place = |root: &Root| root.as_ref().map(|root| root.pointer);
        if place(&new_files) != place(&files) || place(&new_snapshots) != place(&snapshots) {
            (writer.joined.files, writer.joined.snapshots) = (new_files, new_snapshots);
            (writer.dirty, writer.moved) = (true, true);
        }
        if !is_enough {
            return Ok(left);
        }
        writer.try_checkpoint(progress).await?;
    }
}
