//! Mends files and snapshots after a loss, from the same bytes in other places.
//!
//! A backup stores lost chunks again, but older trees still point into the lost stripes. This points them to the new
//! copies, and stores lost tree nodes and lists again from the catalog. Like a repack it changes only places, so all
//! ids, authors and times stay. It gives nothing up: a chunk without a copy keeps its pointer, as a disk may come back.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::atomic::Ordering;

use futures_util::future::{BoxFuture, join_all};
use potluck_proto::id::{ChunkId, StripeId};

use super::repack;
use super::repack::{COPIES, Vacating};
use crate::cluster::ReadError;
use crate::session::read::fetch::Source;
use crate::session::read::footprint::Footprint;
use crate::session::read::survey::Survey;
use crate::session::read::traversal::{Traversal, Trees, Visit, Whose};
use crate::session::read::{WINDOW, window_cost};
use crate::session::write::writer::{CHECKPOINT_INTERVAL, Writer};
use crate::session::{Checked, Progress, Reader, Session, SessionError};
use crate::vault::entry::ChunkRef;
use crate::vault::pointer::PendingPointer;

/// Most lost chunks that one run looks for: some 1.7 TB of files, in 40 MB of memory. The next run takes the rest.
const WANTED_LIMIT: usize = 3_500_000;

/// The result of mending.
#[derive(Debug, Default)]
pub(crate) struct Mended {
    /// Stored bytes that were lost, and that no tree lacks any more.
    pub(crate) bytes: u64,
    /// The trees that still lack something. It is empty if no stripe was lost.
    pub(crate) damaged: Vec<Whose>,
    lost: HashSet<StripeId>,
}

impl Mended {
    /// Takes out of a check's result what the lost stripes explain, so that only other faults remain.
    pub(crate) fn explain(&self, checked: &mut Checked) {
        checked.lacking.retain(|lacking| !self.lost.contains(&lacking.stripe));
        checked.wrong.retain(|part| match &part.why {
            SessionError::Read(ReadError::NotFound { stripe, .. } | ReadError::Unreadable { stripe, .. }) => {
                !self.lost.contains(stripe)
            }
            _ => true,
        });
    }
}

fn bytes_among(footprint: &Footprint, stripes: &HashSet<StripeId>) -> u64 {
    footprint.iter().filter(|(stripe, _)| stripes.contains(*stripe)).map(|(_, used)| used.bytes()).sum()
}

/// Stands for an id in a large set. Two ids with the same prefix only leave one chunk to the next run.
fn id_prefix(id: &ChunkId) -> u64 {
    u64::from_le_bytes(id.0.as_chunks().0[0])
}

/// Looks for sound copies of lost chunks.
#[derive(Default)]
struct CopySearch {
    /// The prefixes of the lost chunks that have no verified copy yet.
    wanted: HashSet<u64>,
    /// The copies to be read next, and what they take of the read window.
    unverified: Vec<ChunkRef>,
    unverified_bytes: u64,
    /// The copies that were verified since the last checkpoint.
    places: HashMap<ChunkId, PendingPointer>,
}

impl CopySearch {
    async fn for_chunks_in(lost: &HashSet<StripeId>, reader: &Reader, trees: Trees) -> Self {
        let sound = reader.survey_for(trees.clone(), &|stripe| lost.contains(stripe)).await.others;
        let mut damaged = Traversal::over(reader.keys(), trees).without(sound);
        let mut wanted = HashSet::new();
        while wanted.len() < WANTED_LIMIT
            && let Some(met) = damaged.next(reader).await
        {
            if let (Some(at), Visit::Chunk(_, chunk)) = (met.place(), met)
                && lost.contains(&at.stripe)
            {
                wanted.insert(id_prefix(&chunk.id));
            }
        }
        Self { wanted, ..Self::default() }
    }

    fn offer(&mut self, chunk: ChunkRef) {
        if self.wanted.contains(&id_prefix(&chunk.id)) && !self.unverified.contains(&chunk) {
            self.unverified_bytes += window_cost(chunk.size.max(chunk.pointer.len.into())).min(WINDOW);
            self.unverified.push(chunk);
        }
    }

    /// Reads the offered copies. Any guest can write a reference with the right id and other bytes behind it.
    async fn verify(&mut self, session: &Session, progress: &Progress) {
        let copies = std::mem::take(&mut self.unverified);
        self.unverified_bytes = 0;
        let reads = Vec::from_iter(copies.iter().map(|copy| session.inner.fetcher.obtain(copy, 0)));
        let results = join_all(reads).await;
        for (copy, result) in copies.iter().zip(results) {
            if let Err(error) = result {
                tracing::debug!(%error, "a copy of a lost chunk cannot be read either");
            } else if self.wanted.remove(&id_prefix(&copy.id)) {
                self.places.insert(copy.id, copy.pointer);
                Progress::add(&progress.bytes_read, copy.pointer.len.into());
            }
        }
    }
}

/// The trees of a copy's states, and the stripes that the copy has.
#[derive(Default)]
pub(in crate::session) struct CopiedData {
    pub(in crate::session) trees: Trees,
    pub(in crate::session) stripes: BTreeSet<StripeId>,
}

/// Mends all trees as far as it can, and commits that. Data that sleeping nodes may have is not lost, and stays.
/// The nodes miss the lost stripes until the next prune.
pub(crate) fn mend<'a>(writer: &'a mut Writer, progress: &'a Progress) -> BoxFuture<'a, Result<Mended, SessionError>> {
    mend_from(writer, CopiedData::default(), progress)
}

/// The same, and it also stores again the lost chunks that a copy has.
pub(in crate::session) fn mend_from<'a>(
    writer: &'a mut Writer,
    copied: CopiedData,
    progress: &'a Progress,
) -> BoxFuture<'a, Result<Mended, SessionError>> {
    Box::pin(async move {
        writer.session.may_remove()?;
        writer.upload.write_to_catalog();
        let (mut reader, trees) = writer.stored_trees(progress).await?;
        reader.source = Source::Salvage;
        let Survey { footprint: before, broken, .. } = reader.survey(trees.clone()).await;
        let mut stripes = Vec::from_iter(before.stripes());
        stripes.extend(broken.into_iter().filter_map(|part| Some(part.object?.sealed().ok()?.stripe)));
        let missing = writer.session.cluster().auditor().missing_among_present(&stripes).await;
        let lost = HashSet::from_iter(missing.lost(writer.upload.scheme().k()));
        if lost.is_empty() {
            return Ok(Mended::default());
        }
        let lost_bytes = bytes_among(&before, &lost);
        progress.total.store(lost_bytes, Ordering::Relaxed);

        writer.upload.source = Source::Salvage;
        let linked = async {
            let wanted = link_to_copies(writer, &lost, &reader, trees, progress).await?;
            store_again(writer, wanted, &lost, &reader, copied, progress).await
        }
        .await;
        writer.upload.read_through_catalog();
        linked?;
        writer.checkpoint(progress).await?;

        let (_, trees) = writer.stored_trees(progress).await?;
        let still_lost = bytes_among(&reader.survey(trees).await.footprint, &lost);
        let damaged = damaged_trees(writer, &lost, &reader).await?;
        Ok(Mended { bytes: lost_bytes.saturating_sub(still_lost), damaged, lost })
    })
}

/// Searches all trees for copies. A long search commits what it has found, so an interruption loses little.
/// Returns the prefixes of the chunks that have none.
async fn link_to_copies(
    writer: &mut Writer,
    lost: &HashSet<StripeId>,
    reader: &Reader,
    trees: Trees,
    progress: &Progress,
) -> Result<HashSet<u64>, SessionError> {
    let job = Vacating { leaving: lost, lost, until_ms: u64::MAX };
    let mut search = CopySearch::for_chunks_in(lost, reader, trees.clone()).await;
    let mut all = Traversal::over(reader.keys(), trees);
    loop {
        let met = if search.wanted.is_empty() { None } else { all.next(reader).await };
        let is_done = met.is_none();
        if let Some(Visit::Chunk(_, chunk)) = met
            && chunk.pointer.sealed().is_ok_and(|at| !lost.contains(&at.stripe))
        {
            search.offer(chunk);
        }
        if !is_done && search.unverified_bytes < WINDOW {
            continue;
        }
        search.verify(&writer.session, progress).await;
        if is_done || writer.is_checkpoint_due(CHECKPOINT_INTERVAL) || search.places.len() >= COPIES {
            let places = std::mem::take(&mut search.places);
            let new_place = |chunk: &ChunkRef| places.get(&chunk.id).copied();
            repack::link(writer, &job, &new_place, &|stripe| lost.contains(stripe), progress).await?;
            if is_done {
                return Ok(search.wanted);
            }
            writer.try_checkpoint(progress).await?;
        }
    }
}

/// The nodes would not keep a copy's stripes as they are, so their chunks need new places.
async fn store_again(
    writer: &mut Writer,
    mut wanted: HashSet<u64>,
    lost: &HashSet<StripeId>,
    reader: &Reader,
    copied: CopiedData,
    progress: &Progress,
) -> Result<(), SessionError> {
    let job = Vacating { leaving: lost, lost, until_ms: u64::MAX };
    let mut all = Traversal::over(reader.keys(), copied.trees);
    let mut places = HashMap::new();
    loop {
        let met = if wanted.is_empty() { None } else { all.next(reader).await };
        let is_done = met.is_none();
        if let Some(Visit::Chunk(_, chunk)) = met
            && wanted.contains(&id_prefix(&chunk.id))
            && chunk.pointer.sealed().is_ok_and(|at| copied.stripes.contains(&at.stripe))
        {
            let id = chunk.id;
            match writer.upload.begin_moving(chunk).await.map_err(|why| SessionError::Internal(why.to_string()))? {
                Ok(sealed) => {
                    // As for repair, no quota may stop this.
                    writer.upload.ignore_quota();
                    places.insert(id, writer.upload.pack_moved(&sealed, progress).await?);
                    wanted.remove(&id_prefix(&id));
                }
                Err(error) => tracing::debug!(%error, "an earlier place of a lost chunk cannot be read either"),
            }
        }
        if !places.is_empty() && (is_done || writer.is_checkpoint_due(CHECKPOINT_INTERVAL) || places.len() >= COPIES) {
            let places = std::mem::take(&mut places);
            let new_place = |chunk: &ChunkRef| places.get(&chunk.id).copied();
            repack::link(writer, &job, &new_place, &|stripe| lost.contains(stripe), progress).await?;
            writer.try_checkpoint(progress).await?;
        }
        if is_done {
            return Ok(());
        }
    }
}

async fn damaged_trees(writer: &Writer, lost: &HashSet<StripeId>, reader: &Reader) -> Result<Vec<Whose>, SessionError> {
    let (listed, _) = writer.session.snapshot_list().readable(&writer.base).await?;
    let mut trees = vec![(Whose::Files, writer.joined.files.clone())];
    trees.extend(listed.into_iter().map(|kept| (Whose::Snapshot(kept.id.into()), kept.snapshot.files)));
    let mut damaged = Vec::new();
    for (whose, root) in trees {
        let survey = reader.survey(vec![(whose.clone(), root)]).await;
        if !survey.broken.is_empty() || bytes_among(&survey.footprint, lost) > 0 {
            damaged.push(whose);
        }
    }
    Ok(damaged)
}
