//! Moves the live contents of selected stripes into new stripes with the current scheme. Prune, recode and repair use
//! it. The entry point is `repack_stripes`.
//!
//! A repack has two phases, which alternate:
//!
//! 1. It *copies* chunks: it fetches them, compresses and encrypts (*seals*) them again, and appends them to a new
//!    stripe.
//! 2. It *repoints* the trees to the copies, by rewriting the subtrees that contain such a chunk. This also moves the
//!    tree nodes and chunk lists that lie in the selected stripes.
//!
//! Every few minutes it repoints and makes a *checkpoint*, an intermediate commit. After an interruption, the copies
//! that were not committed are found through the deduplication index. Files, snapshots, their times and all ids stay
//! the same.
//!
//! A *fingerprint* is a hash of a reference to a chunk or a subtree, including its location. An *object* is a tree node
//! or a chunk list.

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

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
pub(super) const MAX_NEW_LOCATIONS_PER_CHECKPOINT: usize = 200_000;

/// The depth of a reference to a data chunk. Chunk lists have greater depths.
pub(super) const CHUNK_DEPTH: u8 = 0;

/// How long repointing runs before it pauses for a checkpoint.
const REPOINT_INTERVAL: Duration = Duration::from_secs(CHECKPOINT_INTERVAL.as_secs() / 4);

/// The result of repacking.
#[derive(Debug, Default)]
pub struct RepackReport {
    /// File chunks moved.
    pub chunks: u64,
    /// Chunks and objects left in place because they are currently unreadable.
    pub unreadable: u64,
    /// One of the errors.
    pub error: Option<SessionError>,
}

/// The stripes that a repack empties, and its deadline.
pub(super) struct RepackJob<'a> {
    /// The stripes whose live data is moved.
    pub(super) stripes: &'a HashSet<StripeId>,
    /// Lost stripes. Objects in them are stored again if they can still be read, for example from the catalog. Chunks
    /// in them are not copied, because the catalog has no file contents.
    pub(super) lost: &'a HashSet<StripeId>,
    /// The time at which the rest is left to a later run, in milliseconds since 1970.
    pub(super) until_ms: u64,
}

impl<'a> RepackJob<'a> {
    /// Returns the job that moves both chunks and objects out of `lost` stripes, without a deadline.
    pub(super) fn for_lost(lost: &'a HashSet<StripeId>) -> Self {
        Self { stripes: lost, lost, until_ms: u64::MAX }
    }
}

/// Returns the new location of a chunk, if it has one.
type NewLocation<'a> = &'a (dyn Fn(&ChunkRef) -> Option<PendingPointer> + Sync);

/// A chunk that is being fetched and sealed.
struct PendingCopy {
    chunk: ChunkRef,
    old_location: Pointer,
    task: MoveTask,
}

/// Copies the live chunks out of the stripes that are being emptied.
#[derive(Default)]
struct ChunkCopier {
    /// Healthy stripes that an interrupted run has stored. Copies in them are reused.
    reusable_stripes: HashSet<StripeId>,
    /// The chunks being fetched and sealed, oldest first.
    in_flight: VecDeque<PendingCopy>,
    bytes_in_flight: u64,
    /// The old locations of all copied chunks, as byte ranges in their stripes.
    copied: Footprint,
    /// The fingerprints of the chunks that could not be read.
    failed: HashSet<u128>,
    /// The new locations since the last checkpoint, by the fingerprint of the chunk reference.
    new_locations: HashMap<u128, PendingPointer>,
    /// The stripes that chunks were copied out of since the last checkpoint.
    source_stripes: HashSet<StripeId>,
    /// The totals so far.
    report: RepackReport,
}

impl ChunkCopier {
    /// Starts copying the chunk stored at `old_location`, unless it has been handled already.
    async fn start_copy(
        &mut self,
        upload: &mut Upload,
        chunk: ChunkRef,
        old_location: Pointer,
        progress: &Progress,
    ) -> Result<(), SessionError> {
        let fingerprint = chunk_fingerprint(&chunk, CHUNK_DEPTH);
        let is_in_flight = |pending: &PendingCopy| pending.chunk == chunk;
        if self.copied.covers(&old_location)
            || self.failed.contains(&fingerprint)
            || self.in_flight.iter().any(is_in_flight)
        {
            return Ok(());
        }
        match upload.copy_of(&chunk, &self.reusable_stripes) {
            Some(copy) => self.record_copy(&chunk, &old_location, copy, progress),
            None => {
                self.bytes_in_flight += window_cost(chunk.size);
                let task = upload.begin_moving(chunk.clone());
                self.in_flight.push_back(PendingCopy { chunk, old_location, task });
            }
        }
        self.drain_to(MAX_BYTES_IN_FLIGHT, upload, progress).await
    }

    /// Appends the oldest chunks to the new stripe until at most `max_bytes` are in flight.
    async fn drain_to(&mut self, max_bytes: u64, upload: &mut Upload, progress: &Progress) -> Result<(), SessionError> {
        while self.bytes_in_flight > max_bytes
            && let Some(PendingCopy { chunk, old_location, task }) = self.in_flight.pop_front()
        {
            self.bytes_in_flight -= window_cost(chunk.size);
            match task.await.map_err(|error| SessionError::Internal(error.to_string()))? {
                Ok(sealed) => {
                    self.record_copy(&chunk, &old_location, upload.pack_moved(&sealed, progress).await?, progress)
                }
                Err(error) => {
                    self.failed.insert(chunk_fingerprint(&chunk, CHUNK_DEPTH));
                    self.report.unreadable += 1;
                    self.report.error = Some(error);
                }
            }
            upload.report_progress(progress);
        }
        Ok(())
    }

    fn record_copy(&mut self, chunk: &ChunkRef, old_location: &Pointer, copy: PendingPointer, progress: &Progress) {
        self.new_locations.insert(chunk_fingerprint(chunk, CHUNK_DEPTH), copy);
        let is_object = false;
        self.copied.add(old_location, is_object);
        self.source_stripes.insert(old_location.stripe);
        self.report.chunks += 1;
        Progress::add(&progress.bytes_read, old_location.len.into());
    }

    /// Finishes the copies in flight, points the trees to all new copies, and commits.
    async fn checkpoint(
        &mut self,
        writer: &mut Writer,
        job: &RepackJob<'_>,
        progress: &Progress,
    ) -> Result<(), SessionError> {
        self.drain_to(0, &mut writer.upload, progress).await?;
        let new_locations = std::mem::take(&mut self.new_locations);
        let source_stripes = std::mem::take(&mut self.source_stripes);
        let new_location = |chunk: &ChunkRef| new_locations.get(&chunk_fingerprint(chunk, CHUNK_DEPTH)).copied();
        repoint_trees(writer, job, &new_location, &|stripe| source_stripes.contains(stripe), progress).await?;
        writer.try_checkpoint(progress).await
    }
}

/// The tree nodes and chunk lists that could not be moved.
#[derive(Default)]
pub(super) struct UnreadableParts {
    count: u64,
    last_error: Option<SessionError>,
}

/// Wraps an upload to point trees to the copies, and to move the tree nodes and chunk lists themselves.
struct TreeRepointer<'a> {
    upload: &'a mut Upload,
    job: &'a RepackJob<'a>,
    new_location: NewLocation<'a>,
    /// The fingerprints of the subtrees that are unaffected and can be skipped.
    unaffected_subtrees: HashSet<u128>,
    unreadable: UnreadableParts,
    /// When repointing pauses for a checkpoint, provided that an object has been stored.
    pause_at: Instant,
    has_stored_object: bool,
}

impl NodeStore for TreeRepointer<'_> {
    async fn load(&self, pointer: &PendingPointer) -> Result<Bytes, VaultError> {
        self.upload.load(pointer).await
    }

    fn node_cache(&self) -> Option<&NodeCache> {
        self.upload.node_cache()
    }

    async fn store(&mut self, object: &dyn StoredObject) -> Result<(ChunkId, PendingPointer), VaultError> {
        self.has_stored_object = true;
        self.upload.store(object).await
    }
}

impl Relocate for TreeRepointer<'_> {
    // Whether the pointer leads into a stripe that is being emptied.
    fn must_move_chunk(&self, pointer: &PendingPointer) -> bool {
        matches!(&pointer.stripe, StripeRef::Sealed(stripe) if self.job.stripes.contains(stripe))
    }

    fn must_move_object(&self, pointer: &PendingPointer) -> bool {
        self.must_move_chunk(pointer)
            || matches!(&pointer.stripe, StripeRef::Sealed(stripe) if self.job.lost.contains(stripe))
    }

    // Whether the subtree can be skipped.
    fn can_skip_subtree(&self, subtree: &Subtree) -> bool {
        self.unaffected_subtrees.contains(&node_fingerprint(subtree))
    }

    // Whether to pause for a checkpoint.
    fn is_round_full(&self) -> bool {
        self.has_stored_object && Instant::now() >= self.pause_at
    }

    // Counts an unreadable object, which stays where it is.
    fn skip_unreadable(&mut self, why: VaultError) -> Result<(), VaultError> {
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

/// Moves all live data out of the job's stripes, and any readable objects out of the lost stripes. Unreadable data
/// stays where it is. Long runs make checkpoints, and `Writer::commit` commits the rest.
pub(super) fn repack_stripes<'a>(
    writer: &'a mut Writer,
    job: RepackJob<'a>,
    progress: &'a Progress,
) -> BoxFuture<'a, Result<RepackReport, SessionError>> {
    Box::pin(async move {
        // A repack frees the old copy of all that it stores, so the quota must not block it.
        writer.upload.ignore_quota();
        // It reads the trees many times, so it caches them in the catalog.
        writer.upload.enable_catalog_recording();
        writer.upload.enable_catalog_reads();
        if job.stripes.is_empty() && job.lost.is_empty() {
            return Ok(RepackReport::default());
        }
        let reusable_stripes = find_reusable_stripes(writer, &job).await?;
        let mut copier = ChunkCopier { reusable_stripes, ..ChunkCopier::default() };

        let is_complete = copy_all(writer, &job, &mut copier, progress).await?;
        // Repoint to the copies since the last checkpoint. If all chunks were copied, also move all objects out of the
        // job's stripes.
        let is_affected = |stripe: &StripeId| {
            if is_complete {
                job.stripes.contains(stripe) || job.lost.contains(stripe)
            } else {
                copier.source_stripes.contains(stripe)
            }
        };
        let new_location = |chunk: &ChunkRef| copier.new_locations.get(&chunk_fingerprint(chunk, CHUNK_DEPTH)).copied();
        let unreadable = repoint_trees(writer, &job, &new_location, &is_affected, progress).await?;
        Ok(RepackReport {
            unreadable: copier.report.unreadable + unreadable.count,
            error: unreadable.last_error.or(copier.report.error),
            ..copier.report
        })
    })
}

/// Returns the stripes of interrupted uploads that have the current scheme and as many shards as a new write needs.
async fn find_reusable_stripes(writer: &mut Writer, job: &RepackJob<'_>) -> Result<HashSet<StripeId>, SessionError> {
    let scheme = writer.upload.scheme();
    let mut reusable = HashSet::new();
    // Opening the deduplication index has the nodes prove which shards of those stripes they hold.
    for (stripe, audit) in dedup::open_index(writer).await? {
        let is_healthy = audit.scheme == Some(scheme) && audit.shards.len() >= scheme.degraded_minimum();
        if is_healthy && !job.stripes.contains(&stripe) {
            reusable.insert(stripe);
        }
    }
    Ok(reusable)
}

/// Copies all live chunks out of the job's stripes. Returns false if the deadline passed first.
async fn copy_all(
    writer: &mut Writer,
    job: &RepackJob<'_>,
    copier: &mut ChunkCopier,
    progress: &Progress,
) -> Result<bool, SessionError> {
    let (reader, trees) = writer.stored_trees(progress).await?;
    // A subtree that references none of the job's stripes has nothing to copy, so the traversal skips it.
    let unaffected_subtrees =
        reader.survey_for(trees.clone(), &|stripe| job.stripes.contains(stripe)).await.unaffected_subtrees;
    let mut traversal = Traversal::of_roots(reader.keys(), trees).with_visited(unaffected_subtrees);
    let mut is_complete = true;
    while is_complete && let Some(visit) = traversal.next(&reader).await {
        // Unreadable parts are skipped here, and counted by `repoint_trees`.
        let (Some(old_location), Visit::Chunk(_, chunk)) = (visit.location(), visit) else { continue };
        if !job.stripes.contains(&old_location.stripe) {
            continue;
        }
        copier.start_copy(&mut writer.upload, chunk, old_location, progress).await?;
        if writer.session.now_ms() >= job.until_ms {
            is_complete = false;
        } else if writer.is_checkpoint_due(CHECKPOINT_INTERVAL)
            || copier.new_locations.len() >= MAX_NEW_LOCATIONS_PER_CHECKPOINT
        {
            copier.checkpoint(writer, job, progress).await?;
        }
    }
    copier.drain_to(0, &mut writer.upload, progress).await?;
    Ok(is_complete)
}

/// Rewrites the subtrees that refer to a stripe for which `is_affected` is true, so that they point to the new
/// locations. A long run makes checkpoints, and starts each further round from the rewritten trees.
pub(super) async fn repoint_trees(
    writer: &mut Writer,
    job: &RepackJob<'_>,
    new_location: NewLocation<'_>,
    is_affected: &(dyn Fn(&StripeId) -> bool + Sync),
    progress: &Progress,
) -> Result<UnreadableParts, SessionError> {
    loop {
        let (mut reader, trees) = writer.stored_trees(progress).await?;
        reader.source = writer.upload.metadata_source.clone();
        let files = writer.working.files.clone();
        let snapshots = writer.working.snapshots.clone();
        let unaffected_subtrees = reader.survey_for(trees, is_affected).await.unaffected_subtrees;
        let pause_at = Instant::now() + REPOINT_INTERVAL;
        let mut repointer = TreeRepointer {
            upload: &mut writer.upload,
            job,
            new_location,
            unaffected_subtrees,
            unreadable: UnreadableParts::default(),
            pause_at,
            has_stored_object: false,
        };

        // Rewrite both trees, until they are done or it is time to pause.
        let mut rewritten_nodes = Relocated::new();
        let new_files = tree::relocate(&mut repointer, reader.keys(), &files, &mut rewritten_nodes).await?;
        let new_snapshots = tree::relocate(&mut repointer, reader.keys(), &snapshots, &mut rewritten_nodes).await?;
        let has_paused = repointer.is_round_full();
        let unreadable = repointer.unreadable;

        // A rewrite changes the trees' locations, but not their ids.
        let location_of = |root: &Root| root.as_ref().map(|root| root.pointer);
        if location_of(&new_files) != location_of(&files) || location_of(&new_snapshots) != location_of(&snapshots) {
            writer.working.files = new_files;
            writer.working.snapshots = new_snapshots;
            writer.needs_commit = true;
            writer.has_moved_data = true;
        }
        if !has_paused {
            return Ok(unreadable);
        }
        writer.try_checkpoint(progress).await?;
    }
}
