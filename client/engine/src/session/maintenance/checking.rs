//! Checks a vault: its trees must lead to all files, and nodes must prove that they hold the shards. On request, file
//! contents are read and verified too.
//!
//! A check fetches the trees from the cluster even if the catalog has them. Its journal names all that was found sound,
//! so nothing is read twice, not even after an interruption. If a prune overtakes it, it goes on with the newest state.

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

/// The chunks that a check is reading.
#[derive(Default)]
struct OpenReads {
    /// Their fingerprints, and those of the chunks that have failed.
    marks: HashSet<u128>,
    bytes: u64,
}

/// The result of a check.
#[derive(Debug, Default)]
pub struct Checked {
    /// Files, folders and links in all snapshots and the current files. Shared entries count once.
    pub entries: u64,
    /// Stripes that hold them.
    pub stripes: u64,
    /// Stripes with every shard proved.
    pub whole: u64,
    /// The remaining stripes.
    pub lacking: Vec<Lacking>,
    /// Shards that a node claimed to hold but could not prove.
    pub unproved: u64,
    /// Bytes that were read and compared.
    pub read: u64,
    /// Nodes that did not answer and may hold the missing shards.
    pub away: usize,
    /// Unreadable parts, in the order found.
    pub wrong: Vec<Broken>,
    /// Entries that snapshots and the current files have lost below unreadable parts.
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
    /// How many more shards the stripe can lose; `None` if it is already unreadable.
    #[must_use]
    pub fn spare(&self) -> Option<usize> {
        self.scheme.and_then(|scheme| self.proved.checked_sub(scheme.k()))
    }
}

impl Maintenance<'_> {
    /// Checks a state and all its snapshots, continuing past any damage. An interrupted check goes on where it was.
    /// If a prune has taken stripes of that state meanwhile, the result is about the newest state.
    pub async fn check(
        self,
        state: &State,
        read: Option<Portion>,
        progress: &Progress,
    ) -> Result<Checked, SessionError> {
        let Portion { seed, from, to } = read.unwrap_or(Portion::random(0.0, 0));
        let journal =
            Arc::new(self.session.journal(&[b"check", &from.to_le_bytes(), &to.to_le_bytes(), &[(seed == 0).into()]]));
        // An interrupted check of a random portion goes on with the same.
        let name = journal.name(&[b"seed"]);
        let seed = journal.number(name).unwrap_or(seed);
        journal.set(name, &seed.to_le_bytes());
        let read = read.map(|portion| Portion { seed, ..portion });
        Check { session: self.session, journal, read, sampled: None, progress }.run(state.clone()).await
    }

    /// Like [`Session::check`], but reads and proves only the stripes of this portion.
    pub(crate) async fn sample(
        self,
        state: &State,
        portion: Portion,
        progress: &Progress,
    ) -> Result<Checked, SessionError> {
        let journal = Arc::new(self.session.journal(&[b"sample"]));
        // It is short, and is to read anew what was sound last time.
        journal.end();
        Check { session: self.session, journal, read: Some(portion), sampled: Some(portion), progress }
            .run(state.clone())
            .await
    }

    /// Adds the files that need an unreadable stripe, unless the portion that was `read` has it.
    async fn name_unreadable(self, state: &State, read: Option<Portion>, checked: &mut Checked) {
        let is_open = |it: &&Lacking| it.spare().is_none() && !read.is_some_and(|portion| portion.has(&it.stripe));
        let open: BTreeMap<_, _> = checked.lacking.iter().filter(is_open).map(|it| (it.stripe, *it)).collect();
        if open.is_empty() {
            return;
        }
        let reader = self.session.reader(state).with_catalog();
        let asked = self.session.inner.cluster.members().view().holders().len();
        let mut traversal = Traversal::of(reader.keys(), state.root.clone(), state.snapshots.clone());
        let mut met_chunks = Footprint::default();
        while let Some(met) = traversal.next(&reader).await {
            let Visit::Chunk(near, chunk) = met else { continue };
            let at = chunk.pointer.sealed().ok().filter(|at| open.contains_key(&at.stripe) && !met_chunks.covers(at));
            at.iter().for_each(|at| met_chunks.add(at, false));
            let lacking = at.and_then(|at| open.get(&at.stripe));
            let is_named = checked.wrong.last().is_some_and(|last| last.near == near);
            let (Some(&Lacking { stripe, proved, scheme }), false) = (lacking, is_named) else { continue };
            let why = SessionError::Read(match scheme {
                Some(scheme) => ReadError::Unreadable { stripe, needed: scheme.k(), reachable: proved },
                None => ReadError::NotFound { stripe, asked },
            });
            checked.wrong.push(Broken { whose: traversal.whose().clone(), near, object: None, entries: 1, why });
        }
    }

    /// Tells the nodes which stripes of a state lack shards, so that repair and the verdict take them up.
    async fn report_lacking(self, state: &State, lacking: &[Lacking]) {
        if lacking.is_empty() {
            return;
        }
        // If the state's live set is not known, nodes take only the stripes that no live set condemns.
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
struct Check<'a> {
    session: &'a Session,
    journal: Arc<Journal>,
    read: Option<Portion>,
    /// The only stripes to look at, if this is a sample.
    sampled: Option<Portion>,
    progress: &'a Progress,
}

/// A chunk's fingerprint, its bytes in the file and in its stripe, and why it could not be read.
type Read = (u128, u64, u32, Option<Broken>);

impl<'a> Check<'a> {
    fn run(self, mut state: State) -> BoxFuture<'a, Result<Checked, SessionError>> {
        Box::pin(async move {
            let mut checked = self.pass(&state).await;
            for _ in 0..OVERTAKEN_LIMIT {
                if checked.wrong.is_empty() && checked.lacking.is_empty() {
                    break;
                }
                let Some(newer) = self.session.liveness().pruned_since(&state).await else { break };
                state = newer;
                self.progress.bytes_read.store(0, Ordering::Relaxed);
                self.progress.files.store(0, Ordering::Relaxed);
                checked = self.pass(&state).await;
            }
            checked.losses = self.session.maintenance().losses(&state, &checked.wrong).await?;
            self.session.maintenance().report_lacking(&state, &checked.lacking).await;
            self.session.maintenance().name_unreadable(&state, self.read, &mut checked).await;
            self.journal.end();
            Ok(checked)
        })
    }

    /// Reads and proves those parts of a state that the journal does not name as sound.
    async fn pass(&self, state: &State) -> Checked {
        let trees = all_trees(&state.root, &state.snapshots);
        let mut reader = self.session.reader(state);
        reader.source = Source::Again(Arc::new((self.sampled.unwrap_or(Portion::all()), self.journal.clone())));
        let Survey { footprint, others, .. } = match self.sampled {
            None => Survey { others: HashSet::new(), ..reader.survey(trees.clone()).await },
            Some(portion) => {
                // This tells the catalog which trees the nodes have lost.
                drop(self.session.liveness().needed(state).await);
                reader.clone().with_catalog().survey_for(trees.clone(), &|stripe| portion.has(stripe)).await
            }
        };
        // The progress is that of the reading, if there is any, and else that of the proofs.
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
        let [read, stored] = [&b"read"[..], b"stored"].map(|it| self.journal.number(self.journal.name(&[it])));
        checked.read = read.unwrap_or(0);
        Progress::add(&self.progress.bytes_read, stored.unwrap_or(0));
        let mut open = OpenReads::default();
        loop {
            let met = {
                let mut next = std::pin::pin!(traversal.next(reader));
                loop {
                    // Keep polling the reads: they hold locks that the traversal may need.
                    tokio::select! {
                        biased;
                        Some(done) = reads.next() => self.note(done, &mut open, checked),
                        met = &mut next => break met,
                    }
                }
            };
            let Some(met) = met else { break };
            // Objects merged in memory are not in any stripe yet.
            let stripe = met.place().map(|at| at.stripe);
            stripes.extend(
                stripe.filter(|stripe| !stripes.contains(stripe) && self.sampled.is_none_or(|it| it.has(stripe))),
            );
            let (near, chunk) = match met {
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
            let mark = mark_chunk(&chunk, 0);
            let whose = traversal.whose().clone();
            if self.journal.has(self.name_of(mark)) || !open.marks.insert(mark) {
                continue;
            }
            open.bytes += window_cost(chunk.pointer.len.into());
            while open.bytes > WINDOW
                && let Some(done) = reads.next().await
            {
                self.note(done, &mut open, checked);
            }
            reads.push(async move {
                let why = self.session.inner.fetcher.obtain(&chunk, WINDOW).await.err();
                (
                    mark,
                    chunk.size,
                    chunk.pointer.len,
                    why.map(|why| Broken { whose, near, object: None, entries: 1, why }),
                )
            });
        }
        while let Some(done) = reads.next().await {
            self.note(done, &mut open, checked);
        }
        stripes
    }

    fn name_of(&self, mark: u128) -> i64 {
        self.journal.name(&[b"chunk", &mark.to_le_bytes()])
    }

    fn note(&self, (mark, size, stored, broken): Read, open: &mut OpenReads, checked: &mut Checked) {
        open.bytes -= window_cost(stored.into());
        if let Some(part) = broken {
            return checked.wrong.push(part);
        }
        open.marks.remove(&mark);
        checked.read += size;
        Progress::add(&self.progress.bytes_read, stored.into());
        self.journal.set(self.name_of(mark), &[]);
        for (name, bytes) in
            [(&b"read"[..], checked.read), (b"stored", self.progress.bytes_read.load(Ordering::Relaxed))]
        {
            self.journal.set(self.journal.name(&[name]), &bytes.to_le_bytes());
        }
        self.journal.save_if_due();
    }

    /// Has the nodes prove the stripes that no earlier run has found whole. Returns the nodes that did not answer.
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
        let (whole, open): (Vec<_>, Vec<_>) = stripes.into_iter().partition(|stripe| self.journal.has(name(stripe)));
        checked.whole = whole.into_iter().inspect(advance).count() as u64;
        let mut silent = BTreeSet::new();
        for some in open.chunks(ASKED_AT_ONCE) {
            for (stripe, proved) in self.session.inner.cluster.auditor().prove(some, &mut silent).await {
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
    fn a_portion_has_its_size_and_all_together_are_everything() {
        let stripes: Vec<StripeId> =
            (0..1000u32).map(|n| StripeId(*blake3::hash(&n.to_le_bytes()).as_bytes())).collect();
        let some = |portion: Portion| -> Vec<_> { stripes.iter().filter(|id| portion.has(id)).collect() };
        assert_eq!((some(Portion::random(0.0, 1)).len(), some(Portion::all()).len()), (0, 1000));
        assert!((200..300).contains(&some(Portion::random(0.25, 1)).len()));
        assert_ne!(some(Portion::random(0.25, 1)), some(Portion::random(0.25, 2)));
        assert_eq!((1..=7).map(|number| some(Portion::nth(number, 7)).len()).sum::<usize>(), 1000);
    }
}
