//! The integrity check of a vault. It walks every tree and has the nodes prove that they hold the shards of every
//! stripe. On request, it also reads and verifies a portion of the file contents.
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
use crate::cluster::missing::ASKED_AT_ONCE;
use crate::local::catalog::journal::Journal;
use crate::session::liveness::OVERTAKEN_LIMIT;
use crate::session::read::fetch::Source;
use crate::session::read::footprint::Footprint;
use crate::session::read::portion::Portion;
use crate::session::read::survey::Survey;
use crate::session::read::traversal::{Traversal, Visit, all_trees, mark_chunk};
use crate::session::read::{WINDOW, window_cost};
use crate::session::{Broken, Losses, Progress, Reader, Session, SessionError, State};

/// The chunk reads that are in flight.
#[derive(Default)]
struct PendingReads {
    /// The fingerprints of the chunks in flight, and of the chunks that could not be read.
    fingerprints: HashSet<u128>,
    /// How much of the read window they occupy.
    bytes: u64,
}

/// The result of a check.
#[derive(Debug, Default)]
pub struct Checked {
    /// Files, folders and links in all snapshots and the current files. Shared entries count once.
    pub entries: u64,
    /// The number of stripes that hold these entries.
    pub stripes: u64,
    /// The number of stripes whose shards were all proved.
    pub whole: u64,
    /// The stripes with at least one unproved shard.
    pub lacking: Vec<Lacking>,
    /// Shards that a node claimed to hold but could not prove.
    pub unproved: u64,
    /// Bytes that were read and compared.
    pub read: u64,
    /// Nodes that did not answer and may hold the missing shards.
    pub away: usize,
    /// Unreadable parts, in the order found.
    pub wrong: Vec<Broken>,
    /// The entries that snapshots and the live files have lost below unreadable parts.
    pub losses: Losses,
}

/// A stripe with unproved shards. Nodes rebuild missing shards, but first wait a while for absent holders.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lacking {
    /// The stripe.
    pub stripe: StripeId,
    /// Distinct shards proved.
    pub proved: usize,
    /// The stripe's scheme; `None` if no reachable node knows it.
    pub scheme: Option<Scheme>,
}

impl Lacking {
    /// Returns how many more shards the stripe can lose, or `None` if it is already unreadable.
    #[must_use]
    pub fn spare(&self) -> Option<usize> {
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
        read: Option<Portion>,
        progress: &Progress,
    ) -> Result<Checked, SessionError> {
        let Portion { seed, from, to } = read.unwrap_or(Portion::random(0.0, 0));
        let journal =
            Arc::new(self.session.journal(&[b"check", &from.to_le_bytes(), &to.to_le_bytes(), &[(seed == 0).into()]]));
        // An interrupted check of a random portion resumes with the same portion.
        let name = journal.name(&[b"seed"]);
        let seed = journal.number(name).unwrap_or(seed);
        journal.set(name, &seed.to_le_bytes());
        let read = read.map(|portion| Portion { seed, ..portion });
        CheckRun { session: self.session, journal, read, sampled: None, progress }.run(state.clone()).await
    }

    /// Like `check`, but reads and proves only the stripes in `portion`.
    pub(crate) async fn sample(
        self,
        state: &State,
        portion: Portion,
        progress: &Progress,
    ) -> Result<Checked, SessionError> {
        let journal = Arc::new(self.session.journal(&[b"sample"]));
        // A sample is short and must not skip what the previous sample verified, so it starts with an empty journal.
        journal.end();
        CheckRun { session: self.session, journal, read: Some(portion), sampled: Some(portion), progress }
            .run(state.clone())
            .await
    }

    /// Adds the files that need an unreadable stripe to the report. Stripes in the `read` portion are skipped, because
    /// reading them has already reported their files.
    async fn add_unreadable_files(self, state: &State, read: Option<Portion>, checked: &mut Checked) {
        let unreadable: BTreeMap<_, _> = checked
            .lacking
            .iter()
            .filter(|degraded| degraded.spare().is_none())
            .filter(|degraded| !read.is_some_and(|portion| portion.has(&degraded.stripe)))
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
            let Some(&Lacking { stripe, proved, scheme }) = unreadable.get(&at.stripe) else { continue };
            if seen_chunks.covers(&at) {
                continue;
            }
            seen_chunks.add(&at, false);

            let is_reported = checked.wrong.last().is_some_and(|last| last.near == near);
            if is_reported {
                continue;
            }
            let why = SessionError::Read(match scheme {
                Some(scheme) => ReadError::Unreadable { stripe, needed: scheme.k(), reachable: proved },
                None => ReadError::NotFound { stripe, asked },
            });
            checked.wrong.push(Broken { whose: traversal.whose().clone(), near, object: None, entries: 1, why });
        }
    }

    /// Reports the degraded stripes of a state to the nodes, so that repair and the verdict take them into account.
    async fn report_degraded(self, state: &State, lacking: &[Lacking]) {
        if lacking.is_empty() {
            return;
        }
        // If the state's live set is unknown, nodes accept only stripes that no live set has marked as unreferenced.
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
    journal: Arc<Journal>,
    read: Option<Portion>,
    /// The only stripes to check, if this run is a sample.
    sampled: Option<Portion>,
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
    failure: Option<Broken>,
}

impl<'a> CheckRun<'a> {
    /// Checks `state`. If problems are found and the vault has been pruned since, checks the newer state instead.
    fn run(self, mut state: State) -> BoxFuture<'a, Result<Checked, SessionError>> {
        Box::pin(async move {
            let mut checked = self.check_state(&state).await;
            for _ in 0..OVERTAKEN_LIMIT {
                if checked.wrong.is_empty() && checked.lacking.is_empty() {
                    break;
                }
                let Some(newer) = self.session.liveness().pruned_since(&state).await else { break };
                state = newer;
                self.progress.bytes_read.store(0, Ordering::Relaxed);
                self.progress.files.store(0, Ordering::Relaxed);
                checked = self.check_state(&state).await;
            }

            checked.losses = self.session.maintenance().losses(&state, &checked.wrong).await?;
            self.session.maintenance().report_degraded(&state, &checked.lacking).await;
            self.session.maintenance().add_unreadable_files(&state, self.read, &mut checked).await;
            self.journal.end();
            Ok(checked)
        })
    }

    /// Reads and proves the parts of a state that the journal does not list as verified.
    async fn check_state(&self, state: &State) -> Checked {
        let trees = all_trees(&state.root, &state.snapshots);
        let mut reader = self.session.reader(state);
        reader.source = Source::Again(Arc::new((self.sampled.unwrap_or(Portion::all()), self.journal.clone())));
        let Survey { footprint, others, .. } = match self.sampled {
            None => Survey { others: HashSet::new(), ..reader.survey(trees.clone()).await },
            Some(portion) => {
                // As a side effect, this records in the catalog which trees the nodes have lost.
                drop(self.session.liveness().needed(state).await);
                reader.clone().with_catalog().survey_for(trees.clone(), &|stripe| portion.has(stripe)).await
            }
        };
        // Progress counts the bytes read, or the bytes proved if no contents are read.
        let counted = footprint.iter().filter(|(stripe, _)| self.read.is_none_or(|portion| portion.has(stripe)));
        self.progress.total.store(counted.map(|(_, used)| used.bytes()).sum(), Ordering::Relaxed);
        let mut checked = Checked::default();
        let stripes = self.walk(&reader, Traversal::over(reader.keys(), trees).without(others), &mut checked).await;
        let silent = self.prove(stripes, &footprint, &mut checked).await;
        checked.away = self.session.maintenance().with_those_called_lost(silent).len();
        checked
    }

    /// Walks the trees and reads their chunks. Returns the stripes to prove.
    async fn walk(&self, reader: &Reader, mut traversal: Traversal<'_>, checked: &mut Checked) -> BTreeSet<StripeId> {
        let mut stripes = BTreeSet::new();
        let mut reads = FuturesUnordered::new();
        let journaled = |key: &[u8]| self.journal.number(self.journal.name(&[key])).unwrap_or(0);
        checked.read = journaled(b"read");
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
            let stripe = visit.place().map(|at| at.stripe);
            if let Some(stripe) = stripe
                && !stripes.contains(&stripe)
                && self.sampled.is_none_or(|portion| portion.has(&stripe))
            {
                stripes.insert(stripe);
            }
            let (near, chunk) = match visit {
                Visit::Chunk(near, chunk) if self.read.zip(stripe).is_some_and(|(it, stripe)| it.has(&stripe)) => {
                    (near, chunk)
                }
                Visit::Entry => {
                    checked.entries += 1;
                    Progress::add(&self.progress.files, 1);
                    continue;
                }
                Visit::Wrong(part) => {
                    checked.wrong.push(part);
                    continue;
                }
                Visit::Chunk(..) | Visit::Object(_) => continue,
            };
            let fingerprint = mark_chunk(&chunk, 0);
            let whose = traversal.whose().clone();
            if self.journal.has(self.journal_key(fingerprint)) || !pending.fingerprints.insert(fingerprint) {
                continue;
            }
            pending.bytes += window_cost(chunk.pointer.len.into());
            while pending.bytes > WINDOW
                && let Some(done) = reads.next().await
            {
                self.record_read(done, &mut pending, checked);
            }
            reads.push(async move {
                let why = self.session.inner.fetcher.obtain(&chunk, WINDOW).await.err();
                ChunkRead {
                    fingerprint: fingerprint,
                    plain_len: chunk.size,
                    stored_len: chunk.pointer.len,
                    failure: why.map(|why| Broken { whose, near, object: None, entries: 1, why }),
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
    fn record_read(&self, read: ChunkRead, pending: &mut PendingReads, checked: &mut Checked) {
        pending.bytes -= window_cost(read.stored_len.into());
        if let Some(part) = read.failure {
            checked.wrong.push(part);
            return;
        }

        pending.fingerprints.remove(&read.fingerprint);
        checked.read += read.plain_len;
        Progress::add(&self.progress.bytes_read, read.stored_len.into());
        self.journal.set(self.journal_key(read.fingerprint), &[]);
        for (name, bytes) in
            [(&b"read"[..], checked.read), (b"stored", self.progress.bytes_read.load(Ordering::Relaxed))]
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
        checked: &mut Checked,
    ) -> BTreeSet<NodeId> {
        let name = |stripe: &StripeId| self.journal.name(&[b"whole", stripe.as_bytes()]);
        let advance = |stripe: &StripeId| {
            Progress::add(&self.progress.bytes_read, if self.read.is_none() { footprint.bytes_in(stripe) } else { 0 });
        };
        checked.stripes = stripes.len() as u64;
        let (whole, pending): (Vec<_>, Vec<_>) = stripes.into_iter().partition(|stripe| self.journal.has(name(stripe)));
        whole.iter().for_each(advance);
        checked.whole = whole.len() as u64;
        let mut silent = BTreeSet::new();
        for batch in pending.chunks(ASKED_AT_ONCE) {
            for (stripe, proved) in self.session.inner.cluster.auditor().prove(batch, &mut silent).await {
                advance(&stripe);
                checked.unproved += proved.failed.len() as u64;
                let scheme = proved.scheme;
                let proved = proved.shards.len();
                if scheme.is_some_and(|scheme| proved == scheme.n()) {
                    checked.whole += 1;
                    self.journal.set(name(&stripe), &[]);
                } else {
                    checked.lacking.push(Lacking { stripe, proved, scheme });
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
        let some = |portion: Portion| -> Vec<_> { stripes.iter().filter(|id| portion.has(id)).collect() };
        assert_eq!((some(Portion::random(0.0, 1)).len(), some(Portion::all()).len()), (0, 1000));
        assert!((200..300).contains(&some(Portion::random(0.25, 1)).len()));
        assert_ne!(some(Portion::random(0.25, 1)), some(Portion::random(0.25, 2)));
        assert_eq!((1..=7).map(|number| some(Portion::nth(number, 7)).len()).sum::<usize>(), 1000);
    }
}
