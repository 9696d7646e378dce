//! Repairs files and snapshots after the cluster has lost stripes, using duplicates of the lost chunks.
//!
//! The next backup stores lost chunks again, but older trees still point into the lost stripes. This module points
//! those trees to the duplicates, and stores lost tree nodes and chunk lists again from the catalog. Like a repack, it
//! changes only locations, so all ids, authors and times stay the same. It never drops data: a chunk without a
//! duplicate keeps its pointer, because the disk that held it may come back.
//!
//! A *duplicate* is a chunk with the same id in an intact stripe. A chunk without one can also be uploaded from a
//! *copy*, a replica of the vault in a local folder. The entry points are `repair` and `repair_from_copy`.
//!
//! A *survey* computes the *footprint* of trees: the byte ranges that they reference in each stripe. A *checkpoint* is
//! an intermediate commit.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::atomic::Ordering;

use futures_util::future::{BoxFuture, join_all};
use potluck_proto::id::{ChunkId, StripeId};

use super::repack;
use super::repack::{MAX_NEW_LOCATIONS_PER_CHECKPOINT, RepackJob};
use crate::cluster::ReadError;
use crate::session::read::fetch::MetadataSource;
use crate::session::read::footprint::Footprint;
use crate::session::read::survey::TreeSurvey;
use crate::session::read::traversal::{LabeledRoots, Traversal, TreeLabel, Visit};
use crate::session::read::{READ_WINDOW, window_cost};
use crate::session::write::writer::{CHECKPOINT_INTERVAL, Writer};
use crate::session::{CheckReport, Progress, Reader, Session, SessionError, UnreadableItem};
use crate::vault::entry::ChunkRef;
use crate::vault::pointer::PendingPointer;

/// The most lost chunks that one run searches for: about 1.7 TB of files, in 40 MB of memory. The next run handles the
/// rest.
const MAX_WANTED_CHUNKS: usize = 3_500_000;

/// The result of repairing a vault's trees.
#[derive(Debug, Default)]
pub(crate) struct TreeRepairReport {
    /// The stored bytes that were lost and have been repaired in every tree.
    pub(crate) repaired_bytes: u64,
    /// The trees that are still damaged. Empty if no stripe was lost.
    pub(crate) damaged: Vec<TreeLabel>,
    lost: HashSet<StripeId>,
}

impl TreeRepairReport {
    /// Removes the findings that the lost stripes explain from a check's report, so that only other faults remain.
    pub(crate) fn remove_explained_findings(&self, report: &mut CheckReport) {
        report.degraded.retain(|degraded| !self.lost.contains(&degraded.stripe));
        report.unreadable_parts.retain(|part| match &part.error {
            SessionError::Read(ReadError::NotFound { stripe, .. } | ReadError::Unreadable { stripe, .. }) => {
                !self.lost.contains(stripe)
            }
            _ => true,
        });
    }
}

/// Returns how many bytes of a footprint lie in these stripes.
fn bytes_among(footprint: &Footprint, stripes: &HashSet<StripeId>) -> u64 {
    footprint.iter().filter(|(stripe, _)| stripes.contains(*stripe)).map(|(_, stripe_usage)| stripe_usage.bytes()).sum()
}

/// Shortens an id to save memory in a large set. A collision only postpones one chunk to the next run.
fn id_prefix(id: &ChunkId) -> u64 {
    u64::from_le_bytes(id.0.as_chunks().0[0])
}

/// A search for intact duplicates of lost chunks.
#[derive(Default)]
struct DuplicateSearch {
    /// The id prefixes of the lost chunks that have no verified duplicate yet.
    missing_ids: HashSet<u64>,
    /// The candidates to read next.
    unverified: Vec<ChunkRef>,
    /// The size of those candidates. They are read once it reaches `READ_WINDOW`.
    unverified_bytes: u64,
    /// The locations of the duplicates that were verified since the last checkpoint.
    locations: HashMap<ChunkId, PendingPointer>,
}

impl DuplicateSearch {
    /// Starts a search for the chunks of `trees` that lie in the `lost` stripes.
    async fn for_chunks_in(lost: &HashSet<StripeId>, reader: &Reader, trees: LabeledRoots) -> Self {
        // The survey lists the subtrees that have no lost stripe, and those need no visit.
        let intact_subtrees =
            reader.survey_for(trees.clone(), &|stripe| lost.contains(stripe)).await.unaffected_subtrees;
        let mut damaged = Traversal::of_roots(reader.keys(), trees).with_visited(intact_subtrees);
        let mut missing_ids = HashSet::new();
        while missing_ids.len() < MAX_WANTED_CHUNKS
            && let Some(visit) = damaged.next(reader).await
        {
            if let (Some(location), Visit::Chunk(_, chunk)) = (visit.location(), visit)
                && lost.contains(&location.stripe)
            {
                missing_ids.insert(id_prefix(&chunk.id));
            }
        }
        Self { missing_ids, ..Self::default() }
    }

    /// Queues a chunk for verification if it has the id of a lost chunk.
    fn queue_if_candidate(&mut self, chunk: ChunkRef) {
        if self.missing_ids.contains(&id_prefix(&chunk.id)) && !self.unverified.contains(&chunk) {
            self.unverified_bytes += window_cost(chunk.size.max(chunk.pointer.len.into())).min(READ_WINDOW);
            self.unverified.push(chunk);
        }
    }

    /// Reads the queued candidates, and records the locations of the intact ones. A matching id is not enough, because
    /// any guest can write a reference that has the right id but points to other bytes.
    async fn verify(&mut self, session: &Session, progress: &Progress) {
        let candidates = std::mem::take(&mut self.unverified);
        self.unverified_bytes = 0;
        // The results are needed at once, which gives these reads the highest priority.
        let bytes_until_needed = 0;
        let reads = Vec::from_iter(
            candidates
                .iter()
                .map(|candidate| session.inner.fetcher.fetch_without_caching(candidate, bytes_until_needed)),
        );
        let results = join_all(reads).await;
        for (candidate, result) in candidates.iter().zip(results) {
            if let Err(error) = result {
                tracing::debug!(%error, "a copy of a lost chunk cannot be read either");
            } else if self.missing_ids.remove(&id_prefix(&candidate.id)) {
                self.locations.insert(candidate.id, candidate.pointer);
                Progress::add(&progress.bytes_read, candidate.pointer.len.into());
            }
        }
    }
}

/// The data in a copy: the trees of the states that it has saved, and its stripes.
#[derive(Default)]
pub(crate) struct CopiedData {
    pub(crate) trees: LabeledRoots,
    pub(crate) stripes: BTreeSet<StripeId>,
}

/// Repairs all trees as far as possible, and commits the result.
///
/// Data that offline nodes may hold does not count as lost and is left alone. The nodes keep reporting the lost stripes
/// as missing until the next prune.
pub(crate) fn repair<'a>(
    writer: &'a mut Writer,
    progress: &'a Progress,
) -> BoxFuture<'a, Result<TreeRepairReport, SessionError>> {
    repair_from_copy(writer, CopiedData::default(), progress)
}

/// Like `repair`, but also uploads the lost chunks that a copy still has.
pub(crate) fn repair_from_copy<'a>(
    writer: &'a mut Writer,
    copied: CopiedData,
    progress: &'a Progress,
) -> BoxFuture<'a, Result<TreeRepairReport, SessionError>> {
    Box::pin(async move {
        // Rewriting existing snapshots takes the same right as pruning.
        writer.session.require_prune_right()?;
        // Cache the rewritten tree nodes in the catalog.
        writer.upload.enable_catalog_recording();

        // Find the lost stripes.
        let (mut reader, trees) = writer.stored_trees(progress).await?;
        // Read tree nodes from the catalog even if the cluster has lost them.
        reader.source = MetadataSource::Salvage;
        let TreeSurvey { footprint, unreadable, .. } = reader.survey(trees.clone()).await;
        let lost = find_lost_stripes(writer, &footprint, unreadable).await;
        if lost.is_empty() {
            return Ok(TreeRepairReport::default());
        }
        let lost_bytes = bytes_among(&footprint, &lost);
        progress.total.store(lost_bytes, Ordering::Relaxed);

        // Repair the trees and commit. The writer too must read lost tree nodes from the catalog, but only meanwhile.
        writer.upload.metadata_source = MetadataSource::Salvage;
        let replaced = replace_lost_chunks(writer, &lost, &reader, trees, copied, progress).await;
        writer.upload.metadata_source = MetadataSource::Catalog;
        replaced?;
        writer.checkpoint(progress).await?;

        // Measure what is still damaged.
        let (_, trees) = writer.stored_trees(progress).await?;
        let still_lost = bytes_among(&reader.survey(trees).await.footprint, &lost);
        let damaged = damaged_trees(writer, &lost, &reader).await?;
        Ok(TreeRepairReport { repaired_bytes: lost_bytes.saturating_sub(still_lost), damaged, lost })
    })
}

/// Points the trees to duplicates of the lost chunks, and uploads the remaining ones from the copy.
async fn replace_lost_chunks(
    writer: &mut Writer,
    lost: &HashSet<StripeId>,
    reader: &Reader,
    trees: LabeledRoots,
    copied: CopiedData,
    progress: &Progress,
) -> Result<(), SessionError> {
    let without_duplicate = repoint_to_duplicates(writer, lost, reader, trees, progress).await?;
    upload_from_copy(writer, without_duplicate, lost, reader, copied, progress).await
}

/// Asks the nodes which stripes are lost, among those of the `footprint` and those that hold the `unreadable` parts.
async fn find_lost_stripes(
    writer: &Writer,
    footprint: &Footprint,
    unreadable: Vec<UnreadableItem>,
) -> HashSet<StripeId> {
    let mut stripes = Vec::from_iter(footprint.stripes());
    stripes.extend(unreadable.into_iter().filter_map(|part| Some(part.object?.sealed().ok()?.stripe)));
    let missing = writer.session.cluster().auditor().find_missing_on_reachable(&stripes).await;
    HashSet::from_iter(missing.lost(writer.upload.scheme().k()))
}

/// Points all references into the `lost` stripes to the chunks' `new_locations`.
async fn repoint_chunks(
    writer: &mut Writer,
    lost: &HashSet<StripeId>,
    new_locations: HashMap<ChunkId, PendingPointer>,
    progress: &Progress,
) -> Result<(), SessionError> {
    let new_location = |chunk: &ChunkRef| new_locations.get(&chunk.id).copied();
    let job = RepackJob::for_lost(lost);
    repack::repoint_trees(writer, &job, &new_location, &|stripe| lost.contains(stripe), progress).await.map(drop)
}

/// Returns whether it is time for a checkpoint, given the number of new locations that wait in memory.
fn is_checkpoint_due(writer: &Writer, location_count: usize) -> bool {
    writer.is_checkpoint_due(CHECKPOINT_INTERVAL) || location_count >= MAX_NEW_LOCATIONS_PER_CHECKPOINT
}

/// Searches all trees for duplicates and points the damaged trees to them. A long search makes checkpoints, so an
/// interruption loses little. Returns the id prefixes of the chunks that have no duplicate.
async fn repoint_to_duplicates(
    writer: &mut Writer,
    lost: &HashSet<StripeId>,
    reader: &Reader,
    trees: LabeledRoots,
    progress: &Progress,
) -> Result<HashSet<u64>, SessionError> {
    let mut search = DuplicateSearch::for_chunks_in(lost, reader, trees.clone()).await;
    let mut traversal = Traversal::of_roots(reader.keys(), trees);
    while !search.missing_ids.is_empty()
        && let Some(visit) = traversal.next(reader).await
    {
        if let Visit::Chunk(_, chunk) = visit
            && chunk.pointer.sealed().is_ok_and(|location| !lost.contains(&location.stripe))
        {
            search.queue_if_candidate(chunk);
        }
        if search.unverified_bytes >= READ_WINDOW {
            search.verify(&writer.session, progress).await;
            if is_checkpoint_due(writer, search.locations.len()) {
                repoint_chunks(writer, lost, std::mem::take(&mut search.locations), progress).await?;
                writer.try_checkpoint(progress).await?;
            }
        }
    }
    search.verify(&writer.session, progress).await;
    repoint_chunks(writer, lost, search.locations, progress).await?;
    Ok(search.missing_ids)
}

/// Uploads the chunks with the `missing_ids` id prefixes from a copy. They are packed into new stripes, because the
/// nodes would not keep a stripe that a prune has omitted or that a revoked device has signed.
async fn upload_from_copy(
    writer: &mut Writer,
    mut missing_ids: HashSet<u64>,
    lost: &HashSet<StripeId>,
    reader: &Reader,
    copied: CopiedData,
    progress: &Progress,
) -> Result<(), SessionError> {
    let mut traversal = Traversal::of_roots(reader.keys(), copied.trees);
    let mut locations = HashMap::new();
    while !missing_ids.is_empty()
        && let Some(visit) = traversal.next(reader).await
    {
        if let Visit::Chunk(_, chunk) = visit
            && missing_ids.contains(&id_prefix(&chunk.id))
            && chunk.pointer.sealed().is_ok_and(|location| copied.stripes.contains(&location.stripe))
        {
            let id = chunk.id;
            if let Some(location) = store_again(writer, chunk, progress).await? {
                locations.insert(id, location);
                missing_ids.remove(&id_prefix(&id));
            }
        }
        if !locations.is_empty() && is_checkpoint_due(writer, locations.len()) {
            repoint_chunks(writer, lost, std::mem::take(&mut locations), progress).await?;
            writer.try_checkpoint(progress).await?;
        }
    }
    if !locations.is_empty() {
        repoint_chunks(writer, lost, locations, progress).await?;
        writer.try_checkpoint(progress).await?;
    }
    Ok(())
}

/// Reads a chunk and packs it into a new stripe. Returns its new location, or `None` if it cannot be read.
async fn store_again(
    writer: &mut Writer,
    chunk: ChunkRef,
    progress: &Progress,
) -> Result<Option<PendingPointer>, SessionError> {
    match writer.upload.begin_moving(chunk).await.map_err(|why| SessionError::Internal(why.to_string()))? {
        Ok(encrypted) => {
            // As with repair on the nodes, the quota must not block this.
            writer.upload.ignore_quota();
            Ok(Some(writer.upload.pack_moved(&encrypted, progress).await?))
        }
        Err(error) => {
            tracing::debug!(%error, "an earlier place of a lost chunk cannot be read either");
            Ok(None)
        }
    }
}

/// Returns the trees that still have unreadable parts or point into a lost stripe.
async fn damaged_trees(
    writer: &Writer,
    lost: &HashSet<StripeId>,
    reader: &Reader,
) -> Result<Vec<TreeLabel>, SessionError> {
    let (listed, _) = writer.session.snapshot_list().readable(&writer.base).await?;
    let mut trees = vec![(TreeLabel::Files, writer.working.files.clone())];
    trees.extend(listed.into_iter().map(|listed| (TreeLabel::Snapshot(listed.id.into()), listed.snapshot.files)));
    let mut damaged = Vec::new();
    for (label, root) in trees {
        let survey = reader.survey(vec![(label.clone(), root)]).await;
        if !survey.unreadable.is_empty() || bytes_among(&survey.footprint, lost) > 0 {
            damaged.push(label);
        }
    }
    Ok(damaged)
}
