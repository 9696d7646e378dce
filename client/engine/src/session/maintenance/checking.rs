//! The integrity check of a vault. It walks every tree and has the nodes *prove* that they hold the shards of every
//! stripe, by answering an audit challenge. On request, it also reads and verifies the file contents in a *portion* (a
//! sample) of the stripes.
//!
//! A check fetches the trees from the cluster even if the catalog has them. It records everything that it has verified
//! in a journal, so nothing is read twice, even after an interruption. If a concurrent prune deletes stripes of the
//! state being checked, the check continues with the newest state.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::stripe::Scheme;

use super::Maintenance;
use crate::cluster::ReadError;
use crate::cluster::missing::MAX_STRIPES_PER_REQUEST;
use crate::local::catalog::journal::JobJournal;
use crate::session::liveness::MAX_RESTARTS;
use crate::session::read::fetch::MetadataSource;
use crate::session::read::footprint::Footprint;
use crate::session::read::sample::StripeSample;
use crate::session::read::survey::TreeSurvey;
use crate::session::read::traversal::{Traversal, Visit, all_trees, chunk_fingerprint};
use crate::session::read::{READ_WINDOW, window_cost};
use crate::session::{Progress, Reader, Session, SessionError, State, UnreadablePart, VaultLosses};

/// The chunk reads that are in flight.
#[derive(Default)]
struct PendingReads {
    /// The fingerprints (hashes of the references) of the chunks in flight, and of the chunks that could not be read.
    fingerprints: HashSet<u128>,
    /// Their size, which `READ_WINDOW` limits.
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
    pub unproved: u64,
    /// Bytes that were read and compared.
    pub bytes_read: u64,
    /// Nodes that did not answer and may hold the missing shards.
    pub unavailable_nodes: usize,
    /// The tree nodes, chunk lists and chunks that cannot be read, in the order found.
    pub broken: Vec<UnreadablePart>,
    /// The entries that snapshots and the live files have lost below unreadable parts.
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
    /// Checks a state and all its snapshots, continuing past any damage. `read` selects the stripes whose file contents
    /// are read as well.
    ///
    /// An interrupted check resumes where it stopped. If a prune has deleted stripes of `state` in the meantime, the
    /// result describes the newest state.
    pub async fn check(
        self,
        state: &State,
        read: Option<StripeSample>,
        progress: &Progress,
    ) -> Result<CheckReport, SessionError> {
        let StripeSample { seed, from, to } = read.unwrap_or(StripeSample::random(0.0, 0));
        // Each kind of portion has its own journal. The seed is 0 unless the portion is random.
        let journal =
            Arc::new(self.session.journal(&[b"check", &from.to_le_bytes(), &to.to_le_bytes(), &[(seed == 0).into()]]));
        // An interrupted check of a random portion resumes with the same portion.
        let name = journal.name(&[b"seed"]);
        let seed = journal.number(name).unwrap_or(seed);
        journal.set(name, &seed.to_le_bytes());
        let read = read.map(|portion| StripeSample { seed, ..portion });
        CheckRun { session: self.session, journal, read, sampled: None, progress }.run(state.clone()).await
    }

    /// Like `check`, but reads and proves only the stripes in `portion`.
    pub(crate) async fn sample(
        self,
        state: &State,
        portion: StripeSample,
        progress: &Progress,
    ) -> Result<CheckReport, SessionError> {
        let journal = Arc::new(self.session.journal(&[b"sample"]));
        // A sample is short and must not skip what the previous sample verified, so it starts with an empty journal.
        journal.clear();
        CheckRun { session: self.session, journal, read: Some(portion), sampled: Some(portion), progress }
            .run(state.clone())
            .await
    }

    /// Adds the files that need an unreadable stripe to the report. Stripes in the `read` portion are skipped, because
    /// reading them has already reported their files.
    async fn add_unreadable_files(self, state: &State, read: Option<StripeSample>, checked: &mut CheckReport) {
        let unreadable: BTreeMap<_, _> = checked
            .degraded
            .iter()
            .filter(|degraded| degraded.tolerated_losses().is_none())
            .filter(|degraded| !read.is_some_and(|portion| portion.contains(&degraded.stripe)))
            .map(|degraded| (degraded.stripe, *degraded))
            .collect();
        if unreadable.is_empty() {
            return;
        }

        let reader = self.session.reader(state).with_catalog();
        let asked = self.session.inner.cluster.members().view().holders().len();
        let mut traversal = Traversal::of(reader.keys(), state.root.clone(), state.snapshots.clone());
        let mut seen_chunks = Footprint::default();
        while let Some(visit) = traversal.next(&reader).await {
            let Visit::Chunk(near, chunk) = visit else { continue };
            let Ok(at) = chunk.pointer.sealed() else { continue };
            let Some(&DegradedStripe { stripe, proved, scheme }) = unreadable.get(&at.stripe) else { continue };
            if seen_chunks.covers(&at) {
                continue;
            }
            seen_chunks.add(&at, false);

            // `near` is the file's path. Report each file only once.
            let is_reported = checked.broken.last().is_some_and(|last| last.near == near);
            if is_reported {
                continue;
            }
            let error = SessionError::Read(match scheme {
                Some(scheme) => ReadError::Unreadable { stripe, needed: scheme.k(), reachable: proved },
                None => ReadError::NotFound { stripe, asked },
            });
            checked.broken.push(UnreadablePart {
                tree: traversal.whose().clone(),
                near,
                object: None,
                entries: 1,
                error,
            });
        }
    }

    /// Reports the degraded stripes of a state to the nodes, so that repair and the verdict take them into account.
    async fn report_degraded(self, state: &State, lacking: &[DegradedStripe]) {
        if lacking.is_empty() {
            return;
        }
        // The report names the number of the state's live set, or 0 if that is unknown. With 0, nodes accept only
        // stripes that no live set has marked as unreferenced.
        let heads = self.session.history().read_heads().await.map(|heads| heads.heads).unwrap_or_default();
        let live_set =
            heads.iter().find(|head| Some(head.live_set_hash) == state.live_set).map_or(0, |head| head.live_set);
        self.session
            .inner
            .cluster
            .writer()
            .enroll_lacking(self.session.vault_id(), lacking.iter().map(|it| it.stripe), live_set)
            .await;
    }
}

/// One run of a check.
struct CheckRun<'a> {
    session: &'a Session,
    journal: Arc<JobJournal>,
    /// The stripes whose file contents are read.
    read: Option<StripeSample>,
    /// The only stripes to check, if this run is a sample.
    sampled: Option<StripeSample>,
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
    failure: Option<UnreadablePart>,
}

impl<'a> CheckRun<'a> {
    /// Checks `state`. If problems are found and the vault has been pruned since, checks the newer state instead.
    fn run(self, mut state: State) -> BoxFuture<'a, Result<CheckReport, SessionError>> {
        Box::pin(async move {
            let mut checked = self.check_state(&state).await;
            for _ in 0..MAX_RESTARTS {
                if checked.broken.is_empty() && checked.degraded.is_empty() {
                    break;
                }
                let Some(newer) = self.session.liveness().pruned_since(&state).await else { break };
                state = newer;
                self.progress.bytes_read.store(0, Ordering::Relaxed);
                self.progress.files.store(0, Ordering::Relaxed);
                checked = self.check_state(&state).await;
            }

            checked.losses = self.session.maintenance().losses(&state, &checked.broken).await?;
            self.session.maintenance().report_degraded(&state, &checked.degraded).await;
            self.session.maintenance().add_unreadable_files(&state, self.read, &mut checked).await;
            self.journal.clear();
            Ok(checked)
        })
    }

    /// Reads and proves the parts of a state that the journal does not list as verified.
    async fn check_state(&self, state: &State) -> CheckReport {
        let trees = all_trees(&state.root, &state.snapshots);
        let mut reader = self.session.reader(state);
        reader.source =
            MetadataSource::Recheck(Arc::new((self.sampled.unwrap_or(StripeSample::all()), self.journal.clone())));
        let TreeSurvey { footprint, unwanted_parts, .. } = match self.sampled {
            None => TreeSurvey { unwanted_parts: HashSet::new(), ..reader.survey(trees.clone()).await },
            Some(portion) => {
                // As a side effect, this records in the catalog which trees the nodes have lost.
                drop(self.session.liveness().needed(state).await);
                reader.clone().with_catalog().survey_for(trees.clone(), &|stripe| portion.contains(stripe)).await
            }
        };
        // Progress counts the bytes read, or the bytes proved if no contents are read.
        let counted = footprint.iter().filter(|(stripe, _)| self.read.is_none_or(|portion| portion.contains(stripe)));
        self.progress.total.store(counted.map(|(_, used)| used.bytes()).sum(), Ordering::Relaxed);
        let mut checked = CheckReport::default();
        let stripes =
            self.walk(&reader, Traversal::over(reader.keys(), trees).without(unwanted_parts), &mut checked).await;
        let silent = self.prove(stripes, &footprint, &mut checked).await;
        checked.unavailable_nodes = self.session.maintenance().with_lost_nodes(silent).len();
        checked
    }

    /// Walks the trees and reads their chunks. Returns the stripes to prove.
    async fn walk(
        &self,
        reader: &Reader,
        mut traversal: Traversal<'_>,
        checked: &mut CheckReport,
    ) -> BTreeSet<StripeId> {
        let mut stripes = BTreeSet::new();
        let mut reads = FuturesUnordered::new();
        // Continue the totals of an interrupted run: the bytes read, as plaintext and as stored.
        let journaled = |key: &[u8]| self.journal.number(self.journal.name(&[key])).unwrap_or(0);
        checked.bytes_read = journaled(b"read");
        Progress::add(&self.progress.bytes_read, journaled(b"stored"));
        let mut pending = PendingReads::default();
        loop {
            let visit = {
                let mut next = std::pin::pin!(traversal.next(reader));
                loop {
                    // Keep polling the reads: they hold locks that the traversal may need.
                    tokio::select! {
                        biased;
                        Some(done) = reads.next() => self.record_read(done, &mut pending, checked),
                        visit = &mut next => break visit,
                    }
                }
            };
            let Some(visit) = visit else { break };
            // Objects merged in memory are not in any stripe yet.
            let stripe = visit.location().map(|at| at.stripe);
            if let Some(stripe) = stripe
                && !stripes.contains(&stripe)
                && self.sampled.is_none_or(|portion| portion.contains(&stripe))
            {
                stripes.insert(stripe);
            }
            let (near, chunk) = match visit {
                Visit::Chunk(near, chunk) if self.read.zip(stripe).is_some_and(|(it, stripe)| it.contains(&stripe)) => {
                    (near, chunk)
                }
                Visit::Entry => {
                    checked.entries += 1;
                    Progress::add(&self.progress.files, 1);
                    continue;
                }
                Visit::Unreadable(part) => {
                    checked.broken.push(part);
                    continue;
                }
                Visit::Chunk(..) | Visit::Object(_) => continue,
            };
            let fingerprint = chunk_fingerprint(&chunk, 0);
            let tree = traversal.whose().clone();
            if self.journal.has(self.journal_key(fingerprint)) || !pending.fingerprints.insert(fingerprint) {
                continue;
            }
            pending.bytes += window_cost(chunk.pointer.len.into());
            while pending.bytes > READ_WINDOW
                && let Some(done) = reads.next().await
            {
                self.record_read(done, &mut pending, checked);
            }
            reads.push(async move {
                let error = self.session.inner.fetcher.fetch_uncached(&chunk, READ_WINDOW).await.err();
                ChunkRead {
                    fingerprint,
                    plain_len: chunk.size,
                    stored_len: chunk.pointer.len,
                    failure: error.map(|error| UnreadablePart { tree, near, object: None, entries: 1, error }),
                }
            });
        }
        while let Some(done) = reads.next().await {
            self.record_read(done, &mut pending, checked);
        }
        stripes
    }

    fn journal_key(&self, fingerprint: u128) -> i64 {
        self.journal.name(&[b"chunk", &fingerprint.to_le_bytes()])
    }

    /// Adds a finished read to the report and, if it succeeded, to the journal.
    fn record_read(&self, read: ChunkRead, pending: &mut PendingReads, checked: &mut CheckReport) {
        pending.bytes -= window_cost(read.stored_len.into());
        if let Some(part) = read.failure {
            checked.broken.push(part);
            return;
        }

        pending.fingerprints.remove(&read.fingerprint);
        checked.bytes_read += read.plain_len;
        Progress::add(&self.progress.bytes_read, read.stored_len.into());
        self.journal.set(self.journal_key(read.fingerprint), &[]);
        for (name, bytes) in
            [(&b"read"[..], checked.bytes_read), (b"stored", self.progress.bytes_read.load(Ordering::Relaxed))]
        {
            self.journal.set(self.journal.name(&[name]), &bytes.to_le_bytes());
        }
        self.journal.save_if_due();
    }

    /// Has the nodes prove the stripes that no earlier run has found complete. Returns the nodes that did not answer.
    async fn prove(
        &self,
        stripes: BTreeSet<StripeId>,
        footprint: &Footprint,
        checked: &mut CheckReport,
    ) -> BTreeSet<NodeId> {
        let name = |stripe: &StripeId| self.journal.name(&[b"whole", stripe.as_bytes()]);
        let advance = |stripe: &StripeId| {
            Progress::add(&self.progress.bytes_read, if self.read.is_none() { footprint.bytes_in(stripe) } else { 0 });
        };
        checked.stripes = stripes.len() as u64;
        let (whole, pending): (Vec<_>, Vec<_>) = stripes.into_iter().partition(|stripe| self.journal.has(name(stripe)));
        whole.iter().for_each(advance);
        checked.complete_stripes = whole.len() as u64;
        let mut silent = BTreeSet::new();
        for batch in pending.chunks(MAX_STRIPES_PER_REQUEST) {
            for (stripe, proved) in self.session.inner.cluster.auditor().prove(batch, &mut silent).await {
                advance(&stripe);
                checked.unproved += proved.failed.len() as u64;
                let scheme = proved.scheme;
                let proved = proved.shards.len();
                if scheme.is_some_and(|scheme| proved == scheme.n()) {
                    checked.complete_stripes += 1;
                    self.journal.set(name(&stripe), &[]);
                } else {
                    checked.degraded.push(DegradedStripe { stripe, proved, scheme });
                }
            }
            self.journal.save_if_due();
        }
        silent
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
