//! Checking a vault: whether its trees lead to all files, whether nodes prove that they hold what the files are made of, and,
//! if that is wanted, whether the files' bytes are right.

use std::collections::BTreeSet;

use futures_util::stream::{FuturesUnordered, StreamExt};
use potluck_proto::id::StripeId;
use potluck_proto::stripe::Scheme;

use super::traversal::{Traversal, Visit};
use super::{Broken, Losses, Progress, Session, SessionError, State};
use crate::vault::pointer::StripeRef;

/// Chunks that are read at once.
const READS: usize = 16;

/// Stripes that nodes prove at once.
const STRIPES: usize = 256;

/// What a check has found.
#[derive(Debug, Default)]
pub struct Checked {
    /// Files, folders and links, in all snapshots and the present files; what several share counts once.
    pub entries: u64,
    /// Stripes that they are made of.
    pub stripes: u64,
    /// Those with every shard in its place.
    pub whole: u64,
    /// The others.
    pub lacking: Vec<Lacking>,
    /// Shards that a node said to hold and could not prove.
    pub unproved: u64,
    /// Bytes that were read and compared.
    pub read: u64,
    /// Nodes that did not answer, and may have what is lacking.
    pub away: usize,
    /// What is wrong, in the order in which it was noticed.
    pub wrong: Vec<Broken>,
    /// What snapshots and the present files lack by that, where it leads to more.
    pub losses: Losses,
}

/// A stripe of which not all shards were proved: nodes rebuild what is gone, and wait for a while for who is away.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lacking {
    /// Which one.
    pub stripe: StripeId,
    /// Different shards that nodes have proved.
    pub proved: usize,
    /// How it is coded; `None` if no node that can be reached knows it.
    pub scheme: Option<Scheme>,
}

impl Lacking {
    /// How many more shards may be lost before it cannot be read; `None` if it cannot now.
    #[must_use]
    pub fn spare(&self) -> Option<usize> {
        self.scheme.and_then(|scheme| self.proved.checked_sub(scheme.k()))
    }
}

/// Which part of all stripes is to be read: a range of hashes of their ids.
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

    /// A part of this size, 0 to 1: another one with each seed.
    #[must_use]
    pub fn random(share: f64, seed: u64) -> Self {
        Self { seed, from: 0.0, to: share }
    }

    /// One of `of` equal parts, counted from 1: all of them together are everything.
    #[must_use]
    pub fn nth(number: u64, of: u64) -> Self {
        let part = |number: u64| number as f64 / of as f64;
        Self { seed: 0, from: part(number - 1), to: part(number) }
    }

    fn has(&self, stripe: &StripeId) -> bool {
        let hash = blake3::Hasher::new().update(&self.seed.to_le_bytes()).update(stripe.as_bytes()).finalize();
        // Four bytes are below 1 as a fraction, whatever they are.
        let place = hash.as_bytes()[..4].iter().rev().fold(0.0, |place, byte| (place + f64::from(*byte)) / 256.0);
        (self.from..self.to).contains(&place)
    }
}

impl Session {
    /// Checks a state and all its snapshots. What is wrong does not end it.
    pub async fn check(
        &self,
        state: &State,
        read: Option<Portion>,
        progress: &Progress,
    ) -> Result<Checked, SessionError> {
        let (mut checked, mut stripes, mut reads) = (Checked::default(), BTreeSet::new(), FuturesUnordered::new());
        let reader = self.reader(state);
        let mut traversal = Traversal::of(&self.inner.keys, state.root.clone(), state.snapshots.clone());
        loop {
            let met = {
                let mut next = std::pin::pin!(traversal.next(&reader));
                loop {
                    // Those that are under way hold room that the next of the tree may need.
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
            // What is merged in memory is nowhere else yet.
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
                let read = self.inner.fetcher.chunk(&chunk).await;
                read.map(|_| chunk.size).map_err(|why| Broken { whose, near, object: None, entries: 1, why })
            });
        }
        while let Some(done) = reads.next().await {
            note(done, &mut checked, progress);
        }
        checked.losses = self.losses(state, &checked.wrong).await?;
        let stripes: Vec<StripeId> = stripes.into_iter().collect();
        checked.stripes = stripes.len() as u64;
        let mut silent = BTreeSet::new();
        for some in stripes.chunks(STRIPES) {
            for (stripe, proved) in self.inner.cluster.prove(some, &mut silent).await {
                checked.unproved += proved.failed.len() as u64;
                let (scheme, proved) = (proved.scheme, proved.shards.len());
                if scheme.is_some_and(|scheme| proved == scheme.n()) {
                    checked.whole += 1;
                } else {
                    checked.lacking.push(Lacking { stripe, proved, scheme });
                }
            }
        }
        checked.away = self.with_those_called_lost(silent).len();
        Ok(checked)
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
