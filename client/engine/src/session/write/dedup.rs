//! Sets up deduplication: learns which chunks the vault has before a large upload, and which of them are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use potluck_proto::id::StripeId;
use rand::RngExt;

use super::writer::Writer;
use crate::cluster::Proved;
use crate::cluster::missing::ASKED_AT_ONCE;
use crate::local::catalog::chunks::{Basis, Followed, Index};
use crate::local::recovery;
use crate::session::read::survey::PARTS;
use crate::session::read::traversal::{Traversal, Trees, Visit, Whose, all_trees};
use crate::session::{Reader, Session, SessionError};
use crate::vault::content::References;
use crate::vault::entry::{ChunkRef, Entry};
use crate::vault::pointer::Pointer;
use crate::vault::tree::{Root, Subtree};

/// Chunks per write to the index.
const AT_ONCE: usize = 10_000;

/// How often a node that is up gets to prove an interrupted upload's stripes. It may be busy.
const PROOF_TRIES: usize = 3;

fn has_enough_shards(proved: &Proved) -> bool {
    proved.scheme.is_some_and(|scheme| proved.shards.len() >= scheme.k())
}

impl Writer {
    /// Deduplicates against the whole vault, including uploads that were never committed. With `everything`, first
    /// reads the parts of the vault's trees that the catalog lacks. Without it, only chunks already indexed count.
    ///
    /// Uploads work without an index, so a local disk failure is not an error.
    pub async fn know_chunks(&mut self, everything: bool) -> Result<(), SessionError> {
        open_index(self).await?;
        if everything { learn_all(self).await } else { Ok(()) }
    }

    /// Sets the zstd level, 1 to 19. Call it before preparing any file.
    pub fn compress(&self, level: i32) {
        self.upload.compress(level);
    }

    /// Like [`Writer::know_chunks`], but nodes must prove that they hold the chunks. Currently unreadable stripes may
    /// be lost, so their chunks are uploaded again if a local file still has them.
    pub async fn prove_chunks(&mut self) -> Result<(), SessionError> {
        self.know_chunks(true).await?;
        // The index may have gaps, and lacks the snapshots of other devices.
        let trees = all_trees(&self.base.root, &self.base.snapshots);
        let mut stripes = self.upload.index().map(|index| index.stripes()).unwrap_or_default();
        stripes.extend(self.session.reader(&self.base).with_catalog().survey(trees).await.footprint.stripes());
        for some in Vec::from_iter(stripes).chunks(ASKED_AT_ONCE) {
            let proved = self.session.cluster().auditor().prove(some, &mut BTreeSet::new()).await;
            count_as_lost(self, proved.into_iter().filter(|(_, it)| !has_enough_shards(it)).map(|it| it.0).collect());
        }
        Ok(())
    }
}

fn count_as_lost(writer: &Writer, stripes: Vec<StripeId>) {
    writer.session.inner.fetcher.doubt(stripes.iter().copied());
    writer.upload.lost().extend(stripes);
}

/// Stops counting on lost data in the index and in these `trees`, if there is a sign of any. Call it after
/// [`Writer::know_chunks`]. From then on, the writer reads trees through the catalog.
///
/// Data that sleeping nodes may have is not lost. Uploading it again would waste the line on many a night.
pub(crate) async fn avoid_lost(writer: &mut Writer, trees: Vec<Root>) {
    writer.upload.read_through_catalog();
    let session = &writer.session;
    let k = writer.upload.scheme().k();
    // The nodes take a while to notice a loss, and the catalog must not hide one meanwhile.
    let start = session.inner.with_rng(RngExt::random);
    let some = session.inner.fetcher.catalog().stripes_with_objects(start, ASKED_AT_ONCE);
    let (is_reported, missing) = tokio::join!(
        session.cluster().auditor().misses_data(session.vault_id()),
        session.cluster().auditor().missing_among_present(&some)
    );
    let missing = missing.lost(k);
    if !is_reported && missing.is_empty() {
        return;
    }
    let trees = trees.into_iter().map(|tree| (Whose::Files, tree)).collect();
    let survey = session.reader(&writer.base).with_catalog().survey(trees).await;
    if !is_reported && missing.iter().all(|stripe| survey.footprint.bytes_in(stripe) == 0) {
        return count_as_lost(writer, missing);
    }
    let mut known = writer.upload.index().map(|index| index.stripes()).unwrap_or_default();
    known.extend(survey.footprint.stripes());
    known.extend(survey.broken.iter().filter_map(|part| Some(part.object?.sealed().ok()?.stripe)));
    count_as_lost(writer, session.cluster().auditor().missing_among(&Vec::from_iter(known)).await.lost(k));
}

/// Reuses chunks without asking the nodes, apart from those that [`Writer::avoid_lost`] or
/// [`Writer::prove_chunks`] has found to be lost. This suits a backup: its files stay on the disk, so a later run
/// can still store them, and it must not upload them again whenever nodes are asleep.
pub(crate) fn skip_reuse_checks(writer: &Writer) {
    writer.upload.preparer().sealers.confirmed.trust_all();
}

/// Whether a stored file needs data that was found to be lost. It must then be read again, changed or not.
pub(crate) async fn has_lost(writer: &Writer, file: &Entry) -> bool {
    let keys = &writer.session.inner.keys;
    let lost = writer.upload.lost();
    let mut has_lost = false;
    let mut references = References::of(file);
    // A lost list is passed over, and not read.
    let mut note = |item: &ChunkRef, _| {
        has_lost |= lost.has(item);
        has_lost
    };
    while !lost.is_empty() && matches!(references.next_new(&writer.upload, keys, &mut note).await, Ok(Some(_))) {}
    has_lost
}

/// Whether the nodes that are up can serve all of a file. This writer's own new stripes count as readable.
pub(super) async fn is_readable(writer: &Writer, file: &Entry) -> bool {
    let mut references = References::of(file);
    let mut stripes = BTreeSet::new();
    loop {
        match references.next_new(&writer.upload, &writer.session.inner.keys, |_, _| false).await {
            Ok(Some((chunk, _))) => stripes.extend(chunk.pointer.sealed().map(|at| at.stripe)),
            Ok(None) => break,
            Err(_) => return false,
        }
    }
    writer.session.cluster().auditor().missing_among_present(&Vec::from_iter(stripes)).await.stripes.is_empty()
}

/// Opens the index for the newest live set. Returns the stripes of interrupted uploads that the nodes have proved.
pub(in crate::session) async fn open_index(writer: &mut Writer) -> Result<BTreeMap<StripeId, Proved>, SessionError> {
    writer.upload.write_to_catalog();
    if writer.upload.index().is_some() {
        return Ok(BTreeMap::new());
    }
    let session = writer.session.clone();
    let live_set = writer.joined.live_set;
    let list = if live_set.0 == 0 { None } else { Some(session.liveness().live_set_of(live_set).await) };
    let list = list.and_then(|list| {
        list.inspect_err(|error| tracing::debug!(%error, "without the sweep's list, only newer chunks count")).ok()
    });
    let owner = session.inner.folder.index_owner(session.device(), || session.inner.with_rng(RngExt::random));
    let catalog = session.inner.fetcher.catalog().clone();
    let owner = owner.inspect_err(|error| catalog.warn(error)).ok();
    let opened = session.inner.executor.run(move || Index::open(catalog, &owner?, Followed(live_set, list))).await?;
    let Some(index) = opened.map(Arc::new) else { return Ok(BTreeMap::new()) };
    writer.upload.use_index(index.clone());
    Ok(adopt_uncommitted(&session, &index).await)
}

/// Notes that a commit has followed all chunks that this writer has indexed.
pub(super) async fn chunks_are_committed(writer: &Writer) {
    if let Some(index) = writer.upload.index().cloned() {
        // Without it, the next writer has them proved.
        let _ = writer.session.inner.executor.run(move || index.set_committed()).await;
    }
}

/// Indexes the chunks of the vault's trees that are new to this device.
fn learn_all(writer: &mut Writer) -> BoxFuture<'_, Result<(), SessionError>> {
    Box::pin(async move {
        let Some(index) = writer.upload.index().cloned() else { return Ok(()) };
        let base = &writer.base;
        let session = &writer.session;
        let (listed, _) = session.snapshot_list().readable(base).await?;
        let table = session.cluster().members().table();
        let mut predecessors = recovery::predecessors(session.folder());
        predecessors.retain(|device| !table.vault_states().distrusts(session.vault_id(), *device));
        let trusted = listed.iter().filter(|it| {
            it.by.is_none_or(|by| predecessors.contains(&by))
                || session.snapshot_list().trusts(it)
                || session.snapshot_list().inherits(it)
        });
        let roots = [&base.root].into_iter().chain(trusted.map(|kept| &kept.snapshot.files));
        let basis = base.live_set.map_or(Basis::Unknown, Basis::Needed);
        let learner = Learner { session, reader: session.reader(base).with_catalog(), index, basis };
        if learner.learn(roots.map(|root| (Whose::Files, root.clone())).collect()).await? {
            writer.upload.indexes_all(true);
        }
        Ok(())
    })
}

/// Has the nodes prove what interrupted uploads have stored, as no verdict covers that. Returns what they proved.
async fn adopt_uncommitted(session: &Session, index: &Index) -> BTreeMap<StripeId, Proved> {
    let mut adopted = BTreeMap::new();
    for some in Vec::from_iter(index.uncommitted()).chunks(ASKED_AT_ONCE) {
        let mut open = some.to_vec();
        for _ in 0..PROOF_TRIES {
            let mut silent = BTreeSet::new();
            adopted.extend(
                session
                    .cluster()
                    .auditor()
                    .prove(&open, &mut silent)
                    .await
                    .into_iter()
                    .filter(|it| has_enough_shards(&it.1)),
            );
            open.retain(|stripe| !adopted.contains_key(stripe));
            if silent.is_empty() {
                index.erase(&open);
            }
            // The stripes of absent nodes stay in the index for a later writer.
            if open.is_empty() || silent.iter().all(|node| session.cluster().is_away(node)) {
                break;
            }
        }
    }
    index.adopt(adopted.keys().copied());
    adopted
}

/// Enters trees into the index. It skips what the index covers, so an interrupted run loses little.
struct Learner<'a> {
    session: &'a Session,
    reader: Reader,
    index: Arc<Index>,
    basis: Basis,
}

impl Learner<'_> {
    /// Returns whether the index covers these trees now.
    async fn learn(&self, trees: Trees) -> Result<bool, SessionError> {
        let mut upper = self.traversal(trees).above_parts();
        let (mut is_whole, objects) = self.enter(&mut upper).await?;
        let mut parts = stream::iter(upper.into_parts()).map(|part| self.learn_part(part)).buffered(PARTS);
        while let Some(has_part) = parts.next().await {
            is_whole &= has_part?;
        }
        self.add(Vec::new(), if is_whole { objects } else { Vec::new() }).await?;
        let index = self.index.clone();
        self.session.inner.executor.run(move || index.settle()).await?;
        Ok(is_whole)
    }

    fn learn_part(&self, (whose, part): (Whose, Subtree)) -> BoxFuture<'_, Result<bool, SessionError>> {
        Box::pin(async move {
            self.reader.gather(&part).await;
            let (is_whole, objects) = self.enter(&mut self.traversal(vec![(whose, Some(part))])).await?;
            self.add(Vec::new(), if is_whole { objects } else { Vec::new() }).await?;
            Ok(is_whole)
        })
    }

    fn traversal(&self, trees: Trees) -> Traversal<'_> {
        Traversal::over(self.reader.keys(), trees).skipping(|object| self.index.covers(object))
    }

    /// Enters the chunks that it meets. Returns whether all could be read, and the objects that led to them.
    async fn enter(&self, traversal: &mut Traversal<'_>) -> Result<(bool, Vec<Pointer>), SessionError> {
        let mut is_whole = true;
        let mut objects = Vec::new();
        let mut chunks = Vec::new();
        while let Some(met) = traversal.next(&self.reader).await {
            match (met.place(), met) {
                (Some(at), Visit::Chunk(_, chunk)) => chunks.push((chunk, at)),
                (Some(at), Visit::Object(_)) => objects.push(at),
                // Chunks below an unreadable part will be uploaded again.
                (_, Visit::Wrong(part)) => {
                    tracing::debug!(error = %part.why, "cannot index a part of the vault");
                    is_whole = false;
                }
                _ => {}
            }
            if chunks.len() >= AT_ONCE {
                is_whole &= self.add(std::mem::take(&mut chunks), Vec::new()).await?;
            }
        }
        Ok((self.add(chunks, Vec::new()).await? && is_whole, objects))
    }

    /// Returns whether the index has taken them.
    async fn add(&self, mut chunks: Vec<(ChunkRef, Pointer)>, covered: Vec<Pointer>) -> Result<bool, SessionError> {
        if chunks.is_empty() && covered.is_empty() {
            return Ok(true);
        }
        let index = self.index.clone();
        let basis = self.basis;
        Ok(self.session.inner.executor.run(move || index.add(basis, &mut chunks, &covered)).await?)
    }
}
