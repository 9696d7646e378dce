//! Moves the live contents of selected stripes into new stripes with the current scheme. Prune, recode and repair use
//! it.
//!
//! One traversal *copies* the chunks: it fetches them, *seals* (compresses and encrypts) them again, and *packs* them
//! into a new stripe. Every few minutes a *checkpoint* *links* the trees to the copies, by rewriting their pointers,
//! and commits. That reads only the subtrees that contain such a chunk. After an interruption, the copies that were not
//! committed are found through the deduplication index. Files, snapshots, their times and all ids stay the same.
//!
//! A *fingerprint* is a hash of a reference to a chunk or a subtree, including its location.

use std::collections::{HashMap, HashSet, VecDeque};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use potluck_proto::id::{ChunkId, StripeId};
use tokio::time::Instant;

use crate::session::error::is_loss;
use crate::session::read::footprint::Footprint;
use crate::session::read::traversal::{Traversal, Visit, chunk_fingerprint, node_fingerprint};
use crate::session::read::window_cost;
use crate::session::write::dedup;
use crate::session::write::upload::{MoveTask, Upload};
use crate::session::write::writer::{CHECKPOINT_INTERVAL, Writer};
use crate::session::{Progress, SessionError};
use crate::vault::entry::ChunkRef;
use crate::vault::pointer::{PendingPointer, Pointer, StripeRef};
use crate::vault::tree::{self, NodeCache, Relocated, Root, Subtree};
use crate::vault::{NodeStore, Relocate, StoredObject, VaultError};

/// The most bytes of chunks that are being fetched and sealed at once: two stripes.
const MAX_BYTES_IN_FLIGHT: u64 = 32 << 20;

/// The most copies between two checkpoints. Their locations take 25 MB of memory.
pub(super) const MAX_COPIES_PER_CHECKPOINT: usize = 200_000;

/// The result of repacking.
#[derive(Debug, Default)]
pub struct RepackReport {
    /// File chunks moved.
    pub chunks: u64,
    /// Chunks and tree parts left in place because they are currently unreadable.
    pub unreadable: u64,
    /// One of the errors.
    pub error: Option<SessionError>,
}

/// The stripes that a repack empties, and its deadline.
pub(super) struct RepackJob<'a> {
    /// The stripes whose live data is moved.
    pub(super) stripes: &'a HashSet<StripeId>,
    /// Lost stripes. A tree node in one is readable only if an identical node is stored elsewhere.
    pub(super) lost: &'a HashSet<StripeId>,
    /// The time at which the rest is left to a later run, in milliseconds since 1970.
    pub(super) until_ms: u64,
}

/// Returns the new location of a chunk, if it has one.
type NewLocation<'a> = &'a (dyn Fn(&ChunkRef) -> Option<PendingPointer> + Sync);

/// Copies the live chunks out of the stripes that are being emptied.
#[derive(Default)]
struct ChunkCopier {
    /// Healthy stripes that an interrupted run has stored. Copies in them are reused.
    adopted: HashSet<StripeId>,
    /// The chunks being fetched and sealed, oldest first, each with its old location.
    in_flight: VecDeque<(ChunkRef, Pointer, MoveTask)>,
    bytes_in_flight: u64,
    /// The old locations of all copied chunks.
    copied: Footprint,
    /// The fingerprints of the chunks that could not be read.
    failed: HashSet<u128>,
    /// The new locations since the last checkpoint, by the fingerprint of the chunk reference.
    locations: HashMap<u128, PendingPointer>,
    /// The stripes that chunks were copied out of since the last checkpoint.
    touched: HashSet<StripeId>,
    /// The totals so far.
    moved: RepackReport,
}

impl ChunkCopier {
    /// Starts copying the chunk stored at `at`, unless it has been handled already.
    async fn begin(
        &mut self,
        upload: &mut Upload,
        chunk: ChunkRef,
        at: Pointer,
        progress: &Progress,
    ) -> Result<(), SessionError> {
        let fingerprint = chunk_fingerprint(&chunk, 0);
        let is_in_flight = |(pending, _, _): &(ChunkRef, Pointer, MoveTask)| *pending == chunk;
        if self.copied.covers(&at) || self.failed.contains(&fingerprint) || self.in_flight.iter().any(is_in_flight) {
            return Ok(());
        }
        match upload.copy_of(&chunk, &self.adopted) {
            Some(copy) => self.record_copy(&chunk, &at, copy, progress),
            None => {
                self.bytes_in_flight += window_cost(chunk.size);
                self.in_flight.push_back((chunk.clone(), at, upload.begin_moving(chunk)));
            }
        }
        self.drain_to(MAX_BYTES_IN_FLIGHT, upload, progress).await
    }

    /// Packs the oldest chunks until at most `max_bytes` are in flight.
    async fn drain_to(&mut self, max_bytes: u64, upload: &mut Upload, progress: &Progress) -> Result<(), SessionError> {
        while self.bytes_in_flight > max_bytes
            && let Some((chunk, at, moving)) = self.in_flight.pop_front()
        {
            self.bytes_in_flight -= window_cost(chunk.size);
            match moving.await.map_err(|error| SessionError::Internal(error.to_string()))? {
                Ok(sealed) => self.record_copy(&chunk, &at, upload.pack_moved(&sealed, progress).await?, progress),
                Err(error) => {
                    self.failed.insert(chunk_fingerprint(&chunk, 0));
                    self.moved.unreadable += 1;
                    self.moved.error = Some(error);
                }
            }
            upload.report_progress(progress);
        }
        Ok(())
    }

    fn record_copy(&mut self, chunk: &ChunkRef, at: &Pointer, copy: PendingPointer, progress: &Progress) {
        self.locations.insert(chunk_fingerprint(chunk, 0), copy);
        self.copied.add(at, false);
        self.touched.insert(at.stripe);
        self.moved.chunks += 1;
        Progress::add(&progress.bytes_read, at.len.into());
    }
}

/// The tree nodes and chunk lists that could not be moved.
#[derive(Default)]
pub(super) struct UnreadableParts {
    count: u64,
    last_error: Option<SessionError>,
}
/// Wraps an upload to point trees to the copies, and to move the tree nodes and chunk lists themselves.
struct TreeLinker<'a> {
    upload: &'a mut Upload,
    job: &'a RepackJob<'a>,
    new_location: NewLocation<'a>,
    /// The fingerprints of the subtrees that are unaffected and can be skipped.
    others: HashSet<u128>,
    unreadable: UnreadableParts,
    /// When linking pauses for a checkpoint, provided that an object has been stored.
    until: Instant,
    has_stored: bool,
}

impl NodeStore for TreeLinker<'_> {
    async fn load(&self, pointer: &PendingPointer) -> Result<Bytes, VaultError> {
        self.upload.load(pointer).await
    }

    fn node_cache(&self) -> Option<&NodeCache> {
        self.upload.node_cache()
    }

    async fn store(&mut self, object: &dyn StoredObject) -> Result<(ChunkId, PendingPointer), VaultError> {
        self.has_stored = true;
        self.upload.store(object).await
    }
}

impl Relocate for TreeLinker<'_> {
    // Whether the pointer leads into a stripe that is being emptied.
    fn leaves(&self, pointer: &PendingPointer) -> bool {
        matches!(&pointer.stripe, StripeRef::Sealed(stripe) if self.job.stripes.contains(stripe))
    }

    fn must_move_object(&self, pointer: &PendingPointer) -> bool {
        self.leaves(pointer) || matches!(&pointer.stripe, StripeRef::Sealed(stripe) if self.job.lost.contains(stripe))
    }

    // Whether the subtree can be skipped.
    fn stays(&self, subtree: &Subtree) -> bool {
        self.others.contains(&node_fingerprint(subtree))
    }

    // Whether to pause for a checkpoint.
    fn is_enough(&self) -> bool {
        self.has_stored && Instant::now() >= self.until
    }

    // Counts an unreadable object, which stays where it is.
    fn leave(&mut self, why: VaultError) -> Result<(), VaultError> {
        let why = SessionError::from(why);
        if !is_loss(&why) {
            return Err(why.into());
        }
        self.unreadable.count += 1;
        self.unreadable.last_error = Some(why);
        Ok(())
    }

    async fn relocate(&mut self, mut chunks: Vec<ChunkRef>) -> Result<Vec<ChunkRef>, VaultError> {
        for chunk in &mut chunks {
            chunk.pointer = (self.new_location)(chunk).unwrap_or(chunk.pointer);
        }
        Ok(chunks)
    }
}

/// Moves all live data out of the job's stripes, and any readable tree parts out of the lost stripes. Unreadable data
/// stays where it is. Long runs make checkpoints, and `Writer::commit` commits the rest.
pub(super) fn repack_stripes<'a>(
    writer: &'a mut Writer,
    job: RepackJob<'a>,
    progress: &'a Progress,
) -> BoxFuture<'a, Result<RepackReport, SessionError>> {
    Box::pin(async move {
        writer.upload.ignore_quota();
        writer.upload.write_to_catalog();
        writer.upload.read_through_catalog();
        if job.stripes.is_empty() && job.lost.is_empty() {
            return Ok(RepackReport::default());
        }
        let scheme = writer.upload.scheme();
        let mut copier = ChunkCopier::default();
        // Opening the index returns the stripes of interrupted uploads, with the shards that the nodes have proved.
        for (stripe, proved) in dedup::open_index(writer).await? {
            let is_healthy = proved.scheme == Some(scheme) && proved.shards.len() >= scheme.degraded_minimum();
            if is_healthy && !job.stripes.contains(&stripe) {
                copier.adopted.insert(stripe);
            }
        }

        let is_complete = copy_all(writer, &job, &mut copier, progress).await?;
        // Link the remaining copies. After a complete run, also move all tree nodes and chunk lists out of the stripes.
        let wanted = |stripe: &StripeId| {
            if is_complete {
                job.stripes.contains(stripe) || job.lost.contains(stripe)
            } else {
                copier.touched.contains(stripe)
            }
        };
        let new_location = |chunk: &ChunkRef| copier.locations.get(&chunk_fingerprint(chunk, 0)).copied();
        let unreadable = link(writer, &job, &new_location, &wanted, progress).await?;
        Ok(RepackReport {
            unreadable: copier.moved.unreadable + unreadable.count,
            error: unreadable.last_error.or(copier.moved.error),
            ..copier.moved
        })
    })
}

/// Copies all live chunks out of the job's stripes. Returns false if the deadline passed first.
async fn copy_all(
    writer: &mut Writer,
    job: &RepackJob<'_>,
    copier: &mut ChunkCopier,
    progress: &Progress,
) -> Result<bool, SessionError> {
    let (reader, trees) = writer.stored_trees(progress).await?;
    let others = reader.survey_for(trees.clone(), &|stripe| job.stripes.contains(stripe)).await.unwanted_parts;
    let mut traversal = Traversal::over(reader.keys(), trees).without(others);
    let mut is_complete = true;
    while is_complete && let Some(visit) = traversal.next(&reader).await {
        // Unreadable parts are skipped here, and counted by `link`.
        let (Some(at), Visit::Chunk(_, chunk)) = (visit.location(), visit) else { continue };
        if !job.stripes.contains(&at.stripe) {
            continue;
        }
        copier.begin(&mut writer.upload, chunk, at, progress).await?;
        is_complete = writer.session.now_ms() < job.until_ms;
        if is_complete
            && (writer.is_checkpoint_due(CHECKPOINT_INTERVAL) || copier.locations.len() >= MAX_COPIES_PER_CHECKPOINT)
        {
            copier.drain_to(0, &mut writer.upload, progress).await?;
            let locations = std::mem::take(&mut copier.locations);
            let touched = std::mem::take(&mut copier.touched);
            let new_location = |chunk: &ChunkRef| locations.get(&chunk_fingerprint(chunk, 0)).copied();
            link(writer, job, &new_location, &|stripe| touched.contains(stripe), progress).await?;
            writer.try_checkpoint(progress).await?;
        }
    }
    copier.drain_to(0, &mut writer.upload, progress).await?;
    Ok(is_complete)
}

/// Rewrites the subtrees that refer to a `wanted` stripe, so that they point to the new locations. A long run makes
/// checkpoints, and starts each further round from the rewritten trees.
pub(super) async fn link(
    writer: &mut Writer,
    job: &RepackJob<'_>,
    new_location: NewLocation<'_>,
    wanted: &(dyn Fn(&StripeId) -> bool + Sync),
    progress: &Progress,
) -> Result<UnreadableParts, SessionError> {
    loop {
        let (mut reader, trees) = writer.stored_trees(progress).await?;
        reader.source = writer.upload.source.clone();
        let files = writer.working.files.clone();
        let snapshots = writer.working.snapshots.clone();
        let others = reader.survey_for(trees, wanted).await.unwanted_parts;
        let until = Instant::now() + CHECKPOINT_INTERVAL / 4;
        let mut linker = TreeLinker {
            upload: &mut writer.upload,
            job,
            new_location,
            others,
            unreadable: UnreadableParts::default(),
            until,
            has_stored: false,
        };
        let mut nodes = Relocated::new();
        let new_files = tree::relocate(&mut linker, reader.keys(), &files, &mut nodes).await?;
        let new_snapshots = tree::relocate(&mut linker, reader.keys(), &snapshots, &mut nodes).await?;
        let is_enough = linker.is_enough();
        let unreadable = linker.unreadable;
        let place = |root: &Root| root.as_ref().map(|root| root.pointer);
        if place(&new_files) != place(&files) || place(&new_snapshots) != place(&snapshots) {
            writer.working.files = new_files;
            writer.working.snapshots = new_snapshots;
            writer.dirty = true;
            writer.has_moved_data = true;
        }
        if !is_enough {
            return Ok(unreadable);
        }
        writer.try_checkpoint(progress).await?;
    }
}
