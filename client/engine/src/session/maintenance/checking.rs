//! The integrity check of a vault. It walks every tree and has the nodes *prove* that they hold the shards of every
//! stripe, by answering an audit challenge. A stripe is *complete* if all its shards are proved, and *degraded*
//! otherwise. On request, the check also reads and verifies the file contents in a *sample* of the stripes.
//!
//! `CheckRun::check_state` has the three steps: survey the trees, walk them and read the chunks, and prove the stripes.
//!
//! A check fetches the trees from the cluster even if the catalog has them. It records everything that it has verified
//! in a journal, so nothing is read twice, even after an interruption. If a concurrent prune deletes stripes of the
//! state being checked, the check continues with the newest state.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::stripe::Scheme;

use super::Maintenance;
use super::repack::CHUNK_DEPTH;
use crate::cluster::ReadError;
use crate::cluster::missing::MAX_STRIPES_PER_REQUEST;
use crate::local::catalog::journal::JobJournal;
use crate::session::liveness::MAX_RESTARTS;
use crate::session::read::fetch::MetadataSource;
use crate::session::read::footprint::Footprint;
use crate::session::read::sample::StripeSample;
use crate::session::read::survey::TreeSurvey;
use crate::session::read::traversal::{LabeledRoots, Traversal, TreeLabel, Visit, all_trees, chunk_fingerprint};
use crate::session::read::{READ_WINDOW, window_cost};
use crate::session::{Progress, Reader, Session, SessionError, State, UnreadableItem, VaultLosses};
use crate::vault::entry::ChunkRef;

/// The journal records of the bytes read so far: as plaintext, and as stored in the stripes.
const PLAIN_BYTES_RECORD: &[u8] = b"read";
const STORED_BYTES_RECORD: &[u8] = b"stored";

/// Which stripes a check covers.
#[derive(Clone, Copy)]
enum CheckScope {
    /// Proves all stripes, and reads the file contents in the sample, if there is one.
    Full { contents: Option<StripeSample> },
    /// Proves and reads only the stripes in the sample.
    SampleOnly(StripeSample),
}

impl CheckScope {
    fn proves(self, stripe: &StripeId) -> bool {
        match self {
            Self::Full { .. } => true,
            Self::SampleOnly(sample) => sample.contains(stripe),
        }
    }

    /// Returns the stripes whose file contents are read.
    fn contents_sample(self) -> Option<StripeSample> {
        match self {
            Self::Full { contents } => contents,
            Self::SampleOnly(sample) => Some(sample),
        }
    }

    fn reads_contents_of(self, stripe: &StripeId) -> bool {
        self.contents_sample().is_some_and(|sample| sample.contains(stripe))
    }
}

/// The chunk reads that are in flight.
#[derive(Default)]
struct PendingReads {
    /// The fingerprints (hashes of the references) of the chunks in flight, and of the chunks that could not be read.
    fingerprints: HashSet<u128>,
    /// The size of the reads in flight, which `READ_WINDOW` limits.
    bytes: u64,
}

/// The result of a check.
#[derive(Debug, Default)]
pub struct CheckReport {
    /// Files, folders and links in all snapshots and the current files. Shared entries count once.
    pub entries: u64,
    /// The number of stripes that hold these entries.
    pub stripes: u64,
    /// The number of stripes whose shards were all proved.
    pub complete_stripes: u64,
    /// The stripes with at least one unproved shard.
    pub degraded: Vec<DegradedStripe>,
    /// Shards that a node claimed to hold but could not prove.
    pub failed_proofs: u64,
    /// The plaintext bytes of the chunks that were read and verified.
    pub bytes_read: u64,
    /// The number of nodes that may hold the missing shards: those that did not answer, and those that were declared
    /// lost.
    pub unavailable_nodes: usize,
    /// The tree nodes, chunk lists and chunks that cannot be read, in the order found.
    pub unreadable_parts: Vec<UnreadableItem>,
    /// The entries of snapshots and of the live files that are in subtrees that cannot be read.
    pub losses: VaultLosses,
}

/// A stripe with unproved shards. Nodes rebuild missing shards, but first wait a while for absent holders.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DegradedStripe {
    /// The stripe.
    pub stripe: StripeId,
    /// Distinct shards proved.
    pub proved: usize,
    /// The stripe's scheme; `None` if no reachable node knows it.
    pub scheme: Option<Scheme>,
}

impl DegradedStripe {
    /// Returns how many more shards the stripe can lose, or `None` if it is already unreadable.
    #[must_use]
    pub fn tolerated_losses(&self) -> Option<usize> {
        self.scheme.and_then(|scheme| self.proved.checked_sub(scheme.k()))
    }
}

impl Maintenance<'_> {
    /// Checks a state and all its snapshots, continuing past any damage. `contents` selects the stripes whose file
    /// contents are read as well.
    ///
    /// An interrupted check resumes where it stopped. If a prune has deleted stripes of `state` in the meantime, the
    /// result describes the newest state.
    pub async fn check(
        self,
        state: &State,
        contents: Option<StripeSample>,
        progress: &Progress,
    ) -> Result<CheckReport, SessionError> {
        // Each sample has its own journal. A check that reads no contents uses the journal of the empty sample.
        let empty_sample = StripeSample::random(0.0, 0);
        let (journal, seed) = open_check_journal(self.session, contents.unwrap_or(empty_sample));
        let scope = CheckScope::Full { contents: contents.map(|sample| StripeSample { seed, ..sample }) };
        CheckRun { session: self.session, journal, scope, progress }.run(state.clone()).await
    }

    /// Like `check`, but reads and proves only the stripes in `sample`.
    pub(crate) async fn check_sample(
        self,
        state: &State,
        sample: StripeSample,
        progress: &Progress,
    ) -> Result<CheckReport, SessionError> {
        let journal = Arc::new(self.session.journal(&[b"sample"]));
        // This check is short and must not skip what the previous one verified, so it starts with an empty journal.
        journal.clear();
        CheckRun { session: self.session, journal, scope: CheckScope::SampleOnly(sample), progress }
            .run(state.clone())
            .await
    }

    /// Adds the files that need an unreadable stripe to the report. Stripes whose contents were read are skipped,
    /// because reading them has already reported their files.
    async fn add_unreadable_files(self, state: &State, scope: CheckScope, report: &mut CheckReport) {
        let unreadable: BTreeMap<_, _> = report
            .degraded
            .iter()
            .filter(|degraded| degraded.tolerated_losses().is_none())
            .filter(|degraded| !scope.reads_contents_of(&degraded.stripe))
            .map(|degraded| (degraded.stripe, *degraded))
            .collect();
        if unreadable.is_empty() {
            return;
        }

        // Walk all trees again, and report each file that has a chunk in one of those stripes.
        let reader = self.session.reader(state).with_catalog();
        let asked = self.session.inner.cluster.members().view().all_members().len();
        let mut traversal = Traversal::of_all_trees(reader.keys(), state.root.clone(), state.snapshots.clone());
        // A footprint is a set of byte ranges in stripes. Here it only serves to visit each chunk once.
        let mut seen_chunks = Footprint::default();
        let is_metadata = false;
        while let Some(visit) = traversal.next(&reader).await {
            let Visit::Chunk(path, chunk) = visit else { continue };
            let Ok(location) = chunk.pointer.sealed() else { continue };
            let Some(&DegradedStripe { stripe, proved, scheme }) = unreadable.get(&location.stripe) else { continue };
            if seen_chunks.covers(&location) {
                continue;
            }
            seen_chunks.add(&location, is_metadata);

            // Report each file only once. For a chunk, `near` is the path of its file.
            let is_reported = report.unreadable_parts.last().is_some_and(|last| last.near == path);
            if is_reported {
                continue;
            }
            let error = SessionError::Read(match scheme {
                Some(scheme) => ReadError::Unreadable { stripe, needed: scheme.k(), reachable: proved },
                None => ReadError::NotFound { stripe, asked },
            });
            report.unreadable_parts.push(UnreadableItem {
                tree: traversal.current_tree().clone(),
                near: path,
                object: None,
                entries: 1,
                error,
            });
        }
    }

    /// Reports the degraded stripes of a state to the nodes, so that repair and the verdict take them into account.
    async fn report_degraded(self, state: &State, degraded: &[DegradedStripe]) {
        if degraded.is_empty() {
            return;
        }
        // The report names the number of the state's live set, or 0 if that is unknown. With 0, the nodes ignore the
        // report for any stripe that a live set has marked as unreferenced.
        let heads = self.session.history().read_heads().await.map(|heads| heads.heads).unwrap_or_default();
        let live_set =
            heads.iter().find(|head| Some(head.live_set_hash) == state.live_set).map_or(0, |head| head.live_set);
        let stripes = degraded.iter().map(|degraded| degraded.stripe);
        self.session
            .inner
            .cluster
            .writer()
            .report_needed_but_incomplete(self.session.vault_id(), stripes, live_set)
            .await;
    }
}

/// Opens the journal of a full check that reads this sample, and returns it with the seed to use. An interrupted check
/// of a random sample resumes with its earlier seed, and so with the same stripes.
fn open_check_journal(session: &Session, sample: StripeSample) -> (Arc<JobJournal>, u64) {
    // The journal is identified by the sample's range, and by whether the sample is fixed (seed 0) or random.
    let is_fixed = sample.seed == 0;
    let journal = Arc::new(session.journal(&[
        b"check",
        &sample.from.to_le_bytes(),
        &sample.to.to_le_bytes(),
        &[is_fixed.into()],
    ]));
    let seed_key = journal.key_for(&[b"seed"]);
    let seed = journal.number(seed_key).unwrap_or(sample.seed);
    journal.set(seed_key, &seed.to_le_bytes());
    (journal, seed)
}

/// One run of a check.
struct CheckRun<'a> {
    session: &'a Session,
    journal: Arc<JobJournal>,
    scope: CheckScope,
    progress: &'a Progress,
}

/// The outcome of reading one chunk.
struct ChunkRead {
    fingerprint: u128,
    /// The chunk's length in the file.
    plain_len: u64,
    /// The chunk's length in its stripe.
    stored_len: u32,
    /// Set if the chunk could not be read.
    failure: Option<UnreadableItem>,
}

impl<'a> CheckRun<'a> {
    /// Checks `state`. If problems are found and the vault has been pruned since, checks the newer state instead.
    fn run(self, mut state: State) -> BoxFuture<'a, Result<CheckReport, SessionError>> {
        Box::pin(async move {
            let mut report = self.check_state(&state).await;
            for _ in 0..MAX_RESTARTS {
                if report.unreadable_parts.is_empty() && report.degraded.is_empty() {
                    break;
                }
                let Some(newer) = self.session.liveness().newer_state_if_pruned(&state).await else { break };
                state = newer;
                self.progress.bytes_read.store(0, Ordering::Relaxed);
                self.progress.files.store(0, Ordering::Relaxed);
                report = self.check_state(&state).await;
            }

            report.losses = self.session.maintenance().losses(&state, &report.unreadable_parts).await?;
            self.session.maintenance().report_degraded(&state, &report.degraded).await;
            self.session.maintenance().add_unreadable_files(&state, self.scope, &mut report).await;
            self.journal.clear();
            Ok(report)
        })
    }

    /// Reads and proves the parts of a state that the journal does not list as verified.
    async fn check_state(&self, state: &State) -> CheckReport {
        let trees = all_trees(&state.root, &state.snapshots);
        let mut reader = self.session.reader(state);
        let stripes_to_prove = match self.scope {
            CheckScope::Full { .. } => StripeSample::all(),
            CheckScope::SampleOnly(sample) => sample,
        };
        // Make the reader fetch the metadata in those stripes from the cluster once, even if the catalog has it.
        reader.source = MetadataSource::recheck(stripes_to_prove, self.journal.clone());
        let TreeSurvey { footprint, unaffected_subtrees: skipped_subtrees, .. } =
            self.survey(state, &reader, trees.clone()).await;

        // Progress counts the bytes read, or the bytes proved if no contents are read.
        let contents = self.scope.contents_sample();
        let counted = footprint.iter().filter(|(stripe, _)| contents.is_none_or(|sample| sample.contains(stripe)));
        self.progress.total.store(counted.map(|(_, stripe_usage)| stripe_usage.bytes()).sum(), Ordering::Relaxed);

        let mut report = CheckReport::default();
        let traversal = Traversal::of_roots(reader.keys(), trees).with_visited(skipped_subtrees);
        let stripes = self.walk_and_read(&reader, traversal, &mut report).await;
        let silent_nodes = self.prove(stripes, &footprint, &mut report).await;
        report.unavailable_nodes = self.session.maintenance().plus_declared_lost_nodes(silent_nodes).len();
        report
    }

    /// Surveys the trees before the walk. That yields their footprint (the bytes that they use in each stripe), which
    /// the progress needs as its total, and the subtrees that the walk can skip because they have no stripe in the
    /// sample.
    async fn survey(&self, state: &State, reader: &Reader, trees: LabeledRoots) -> TreeSurvey {
        match self.scope {
            CheckScope::Full { .. } => TreeSurvey { unaffected_subtrees: HashSet::new(), ..reader.survey(trees).await },
            CheckScope::SampleOnly(sample) => {
                // Only the side effect is needed. This finds the metadata that the nodes have lost but the catalog
                // still has, and marks its stripes as suspect. Later reads then bypass the catalog for those stripes,
                // and so report the loss.
                drop(self.session.liveness().survey_state(state).await);
                reader.clone().with_catalog().survey_for(trees, &|stripe| sample.contains(stripe)).await
            }
        }
    }

    /// Walks the trees, and reads the chunks in the sample, several at once. Returns the stripes to prove.
    async fn walk_and_read(
        &self,
        reader: &Reader,
        mut traversal: Traversal<'_>,
        report: &mut CheckReport,
    ) -> BTreeSet<StripeId> {
        let mut stripes = BTreeSet::new();
        let mut reads = FuturesUnordered::new();
        self.resume_totals(report);
        let mut pending = PendingReads::default();
        loop {
            // Take the next step of the traversal, and meanwhile record the reads that finish.
            let next_visit = {
                let mut next_visit = std::pin::pin!(traversal.next(reader));
                loop {
                    // Keep polling the reads: they hold locks that the traversal may need.
                    tokio::select! {
                        biased;
                        Some(done) = reads.next() => self.record_read(done, &mut pending, report),
                        visit = &mut next_visit => break visit,
                    }
                }
            };
            let Some(visit) = next_visit else { break };
            let Some((path, chunk)) = self.record_visit(visit, &mut stripes, report) else { continue };
            let fingerprint = chunk_fingerprint(&chunk, CHUNK_DEPTH);
            let tree = traversal.current_tree().clone();
            // Skip a chunk that is verified already, is being read, or has failed.
            if self.journal.has(self.verified_chunk_key(fingerprint)) || !pending.fingerprints.insert(fingerprint) {
                continue;
            }
            // Wait until the read fits into the read-ahead window.
            pending.bytes += window_cost(chunk.pointer.len.into());
            while pending.bytes > READ_WINDOW
                && let Some(done) = reads.next().await
            {
                self.record_read(done, &mut pending, report);
            }
            reads.push(self.read_chunk(tree, path, chunk, fingerprint));
        }
        while let Some(done) = reads.next().await {
            self.record_read(done, &mut pending, report);
        }
        stripes
    }

    /// Continues the byte counts of an interrupted run.
    fn resume_totals(&self, report: &mut CheckReport) {
        let journaled = |record: &[u8]| self.journal.number(self.journal.key_for(&[record])).unwrap_or(0);
        report.bytes_read = journaled(PLAIN_BYTES_RECORD);
        Progress::add(&self.progress.bytes_read, journaled(STORED_BYTES_RECORD));
    }

    /// Adds a visit to the report, and its stripe to `stripes_to_prove`. If it is a chunk whose contents are to be
    /// read, returns it with its file's path.
    fn record_visit(
        &self,
        visit: Visit,
        stripes_to_prove: &mut BTreeSet<StripeId>,
        report: &mut CheckReport,
    ) -> Option<(Bytes, ChunkRef)> {
        // Tree nodes from an in-memory merge are not in any stripe yet.
        let stripe = visit.location().map(|location| location.stripe);
        if let Some(stripe) = stripe
            && !stripes_to_prove.contains(&stripe)
            && self.scope.proves(&stripe)
        {
            stripes_to_prove.insert(stripe);
        }
        match visit {
            Visit::Chunk(path, chunk) if stripe.is_some_and(|stripe| self.scope.reads_contents_of(&stripe)) => {
                return Some((path, chunk));
            }
            Visit::Entry => {
                report.entries += 1;
                Progress::add(&self.progress.files, 1);
            }
            Visit::Unreadable(part) => report.unreadable_parts.push(part),
            Visit::Chunk(..) | Visit::Object(_) => {}
        }
        None
    }

    /// Fetches and verifies a chunk of the file at `path` in `tree`.
    async fn read_chunk(&self, tree: TreeLabel, path: Bytes, chunk: ChunkRef, fingerprint: u128) -> ChunkRead {
        let error = self.session.inner.fetcher.fetch_without_caching(&chunk, READ_WINDOW).await.err();
        let failure = error.map(|error| UnreadableItem { tree, near: path, object: None, entries: 1, error });
        ChunkRead { fingerprint, plain_len: chunk.size, stored_len: chunk.pointer.len, failure }
    }

    /// Returns the key under which the journal marks a chunk as verified.
    fn verified_chunk_key(&self, fingerprint: u128) -> i64 {
        self.journal.key_for(&[b"chunk", &fingerprint.to_le_bytes()])
    }

    /// Adds a finished read to the report and, if it succeeded, to the journal.
    fn record_read(&self, read: ChunkRead, pending: &mut PendingReads, report: &mut CheckReport) {
        pending.bytes -= window_cost(read.stored_len.into());
        if let Some(part) = read.failure {
            report.unreadable_parts.push(part);
            return;
        }

        pending.fingerprints.remove(&read.fingerprint);
        report.bytes_read += read.plain_len;
        Progress::add(&self.progress.bytes_read, read.stored_len.into());
        self.journal.set(self.verified_chunk_key(read.fingerprint), &[]);
        let stored_bytes = self.progress.bytes_read.load(Ordering::Relaxed);
        self.journal.set(self.journal.key_for(&[PLAIN_BYTES_RECORD]), &report.bytes_read.to_le_bytes());
        self.journal.set(self.journal.key_for(&[STORED_BYTES_RECORD]), &stored_bytes.to_le_bytes());
        self.journal.save_if_due();
    }

    /// Has the nodes prove the stripes that no earlier run has found complete. Returns the nodes that did not answer.
    async fn prove(
        &self,
        stripes: BTreeSet<StripeId>,
        footprint: &Footprint,
        report: &mut CheckReport,
    ) -> BTreeSet<NodeId> {
        let complete_key = |stripe: &StripeId| self.journal.key_for(&[b"whole", stripe.as_bytes()]);
        let reads_contents = self.scope.contents_sample().is_some();
        let advance_progress = |stripe: &StripeId| {
            Progress::add(&self.progress.bytes_read, if reads_contents { 0 } else { footprint.bytes_in(stripe) });
        };
        report.stripes = stripes.len() as u64;
        let (complete, to_prove): (Vec<_>, Vec<_>) =
            stripes.into_iter().partition(|stripe| self.journal.has(complete_key(stripe)));
        complete.iter().for_each(advance_progress);
        report.complete_stripes = complete.len() as u64;
        let mut silent_nodes = BTreeSet::new();
        for batch in to_prove.chunks(MAX_STRIPES_PER_REQUEST) {
            for (stripe, audit) in self.session.inner.cluster.auditor().prove(batch, &mut silent_nodes).await {
                advance_progress(&stripe);
                report.failed_proofs += audit.failed.len() as u64;
                let scheme = audit.scheme;
                let proved = audit.shards.len();
                if scheme.is_some_and(|scheme| proved == scheme.n()) {
                    report.complete_stripes += 1;
                    self.journal.set(complete_key(&stripe), &[]);
                } else {
                    report.degraded.push(DegradedStripe { stripe, proved, scheme });
                }
            }
            self.journal.save_if_due();
        }
        silent_nodes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn portions_have_the_requested_size_and_cover_all_stripes() {
        let stripes: Vec<StripeId> =
            (0..1000u32).map(|n| StripeId(*blake3::hash(&n.to_le_bytes()).as_bytes())).collect();
        let some = |portion: StripeSample| -> Vec<_> { stripes.iter().filter(|id| portion.contains(id)).collect() };
        assert_eq!((some(StripeSample::random(0.0, 1)).len(), some(StripeSample::all()).len()), (0, 1000));
        assert!((200..300).contains(&some(StripeSample::random(0.25, 1)).len()));
        assert_ne!(some(StripeSample::random(0.25, 1)), some(StripeSample::random(0.25, 2)));
        assert_eq!((1..=7).map(|number| some(StripeSample::nth(number, 7)).len()).sum::<usize>(), 1000);
    }
}
