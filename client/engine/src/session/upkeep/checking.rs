//! Checks a vault: its trees must lead to all files, and nodes must prove that they hold the shards. On request, file
//! contents are read and verified too.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::stream::{FuturesUnordered, StreamExt};
use potluck_proto::id::StripeId;
use potluck_proto::stripe::Scheme;

use crate::cluster::ReadError;
use crate::session::read::traversal::{Traversal, Visit};
use crate::session::{Broken, Losses, Progress, Session, SessionError, State};
use crate::vault::pointer::StripeRef;

/// Most concurrent chunk reads.
const READS: usize = 16;

/// Stripes per batch of proofs.
const STRIPES: usize = 256;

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

/// The share of stripes to read, as a range of hashes of their ids.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Portion {
    seed: u64,
    from: f64,
    to: f64,
}

impl Portion {
    /// Everything.
    #[must_use]
    pub fn all() -> Self {
        Self::random(1.0, 0)
    }

    /// A share of this size (0 to 1). Each seed selects different stripes.
    #[must_use]
    pub fn random(share: f64, seed: u64) -> Self {
        Self { seed, from: 0.0, to: share }
    }

    /// One of `of` equal parts, counted from 1. Together the parts cover every stripe.
    #[must_use]
    pub fn nth(number: u64, of: u64) -> Self {
        let part = |number: u64| number as f64 / of as f64;
        Self { seed: 0, from: part(number - 1), to: part(number) }
    }

    /// Whether a stripe is among them.
    #[must_use]
    pub fn has(&self, stripe: &StripeId) -> bool {
        let hash = blake3::Hasher::new().update(&self.seed.to_le_bytes()).update(stripe.as_bytes()).finalize();
        // Read four bytes as a fraction, which is always below 1.
        let place = hash.as_bytes()[..4].iter().rev().fold(0.0, |place, byte| (place + f64::from(*byte)) / 256.0);
        (self.from..self.to).contains(&place)
    }
}

pub(in crate::session) async fn check(
    session: &Session,
    state: &State,
    read: Option<Portion>,
    progress: &Progress,
) -> Result<Checked, SessionError> {
    let (mut checked, mut stripes, mut reads) = (Checked::default(), BTreeSet::new(), FuturesUnordered::new());
    let reader = session.reader(state);
    let mut traversal = Traversal::of(&session.inner.keys, state.root.clone(), state.snapshots.clone());
    loop {
        let met = {
            let mut next = std::pin::pin!(traversal.next(&reader));
            loop {
                // Keep polling the reads: they hold budget that the traversal may need.
                tokio::select! {
                    biased;
                    Some(done) = reads.next() => note(done, &mut checked, progress),
                    met = &mut next => break met,
                }
            }
        };
        let Some(met) = met else { break };
        let (pointer, chunk) = match met {
            Visit::Object(pointer) => (pointer, None),
            Visit::Chunk(key, chunk) => (chunk.pointer, Some((traversal.whose().clone(), key, chunk))),
            Visit::Entry => {
                checked.entries += 1;
                Progress::add(&progress.files, 1);
                continue;
            }
            Visit::Wrong(part) => {
                checked.wrong.push(part);
                continue;
            }
        };
        // Objects merged in memory are not in any stripe yet.
        let StripeRef::Sealed(stripe) = pointer.stripe else { continue };
        stripes.insert(stripe);
        let Some((whose, near, chunk)) = chunk.filter(|_| read.is_some_and(|portion| portion.has(&stripe))) else {
            continue;
        };
        if reads.len() >= READS
            && let Some(done) = reads.next().await
        {
            note(done, &mut checked, progress);
        }
        reads.push(async move {
            let read = session.inner.fetcher.chunk(&chunk).await;
            read.map(|_| chunk.size).map_err(|why| Broken { whose, near, object: None, entries: 1, why })
        });
    }
    while let Some(done) = reads.next().await {
        note(done, &mut checked, progress);
    }
    checked.losses = session.losses(state, &checked.wrong).await?;
    let stripes: Vec<StripeId> = stripes.into_iter().collect();
    checked.stripes = stripes.len() as u64;
    let mut silent = BTreeSet::new();
    for some in stripes.chunks(STRIPES) {
        for (stripe, proved) in session.inner.cluster.prove(some, &mut silent).await {
            checked.unproved += proved.failed.len() as u64;
            let (scheme, proved) = (proved.scheme, proved.shards.len());
            if scheme.is_some_and(|scheme| proved == scheme.n()) {
                checked.whole += 1;
            } else {
                checked.lacking.push(Lacking { stripe, proved, scheme });
            }
        }
    }
    session.report_lacking(state, &checked.lacking).await;
    checked.away = session.with_those_called_lost(silent).len();
    session.name_unreadable(state, read, &mut checked).await;
    Ok(checked)
}

impl Session {
    /// Adds the files that need an unreadable stripe, unless the portion that was `read` has it.
    async fn name_unreadable(&self, state: &State, read: Option<Portion>, checked: &mut Checked) {
        let is_open = |it: &&Lacking| it.spare().is_none() && !read.is_some_and(|portion| portion.has(&it.stripe));
        let open: BTreeMap<_, _> = checked.lacking.iter().filter(is_open).map(|it| (it.stripe, *it)).collect();
        if open.is_empty() {
            return;
        }
        let (reader, asked) = (self.reader(state), self.inner.cluster.members().view().holders().len());
        let mut traversal = Traversal::of(&self.inner.keys, state.root.clone(), state.snapshots.clone());
        while let Some(met) = traversal.next(&reader).await {
            let Visit::Chunk(near, chunk) = met else { continue };
            let lacking = chunk.pointer.sealed().ok().and_then(|at| open.get(&at.stripe));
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
    async fn report_lacking(&self, state: &State, lacking: &[Lacking]) {
        if lacking.is_empty() {
            return;
        }
        // If the state's sweep is not known, nodes take only the stripes that no sweep condemns.
        let heads = self.read_heads().await.map(|heads| heads.heads).unwrap_or_default();
        let sweep = heads.iter().find(|head| Some(head.sweep_hash) == state.sweep).map_or(0, |head| head.sweep);
        self.inner.cluster.enroll_lacking(self.vault_id(), lacking.iter().map(|it| it.stripe), sweep).await;
    }
}

fn note(read: Result<u64, Broken>, checked: &mut Checked, progress: &Progress) {
    match read {
        Ok(size) => {
            checked.read += size;
            Progress::add(&progress.bytes_read, size);
        }
        Err(part) => checked.wrong.push(part),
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
