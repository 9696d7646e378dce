//! Reads tree nodes and chunk lists through the catalog, and fills it in batches.
//!
//! The catalog can hide that the cluster has lost an object. That does no harm to a search. Any other job that reads
//! through it asks the nodes itself, and tells it which stripes to *doubt*. Their objects come from the cluster again,
//! or fail as they would have.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use potluck_proto::blocks::BLOCK_LEN;
use potluck_proto::id::StripeId;

use super::Fetcher;
use crate::cluster::{Proof, ReadError};
use crate::local::catalog::Catalog;
use crate::local::catalog::journal::Journal;
use crate::session::{Portion, SessionError};
use crate::vault::VaultError;
use crate::vault::pointer::Pointer;

/// Most bytes in one read of several objects, and most such reads of one batch in flight.
const RUN: u64 = 1 << 20;
const RUNS: usize = 32;

/// Where a reader gets tree nodes and chunk lists.
#[derive(Clone, Default)]
pub(in crate::session) enum Source {
    /// From the cluster. A session with a cache on disk tries the catalog first.
    #[default]
    Cluster,
    /// From the catalog, which keeps what it lacked.
    Catalog,
    /// The same, but each object in this portion comes from the cluster once more. The journal notes that.
    Again(Arc<(Portion, Arc<Journal>)>),
    /// From the catalog even if their stripe is doubted, for a job that stores lost objects again.
    Salvage,
    /// From the catalog alone. What it lacks counts as lost.
    CatalogOnly,
}

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Cluster => "Cluster",
            Self::Catalog => "Catalog",
            Self::Again(_) => "Again",
            Self::Salvage => "Salvage",
            Self::CatalogOnly => "CatalogOnly",
        })
    }
}

impl Source {
    /// The journal and the name under which it has to note that this object was fetched.
    fn note_of(&self, at: &Pointer) -> Option<(&Journal, i64)> {
        let Self::Again(again) = self else { return None };
        let (portion, journal) = &**again;
        portion
            .has(&at.stripe)
            .then(|| (&**journal, journal.name(&[b"object", &at.stripe.0, &at.offset.to_le_bytes()])))
    }
}

impl Fetcher {
    pub(in crate::session) fn catalog(&self) -> &Arc<Catalog> {
        &self.catalog
    }

    /// From now on, the catalog does not answer for these stripes. Returns whether that is news for any.
    pub(in crate::session) fn doubt(&self, stripes: impl IntoIterator<Item = StripeId>) -> bool {
        let mut doubted = self.doubted.lock();
        stripes.into_iter().fold(false, |is_news, stripe| doubted.insert(stripe) | is_news)
    }

    pub(in crate::session) fn doubts(&self, stripe: &StripeId) -> bool {
        self.doubted.lock().contains(stripe)
    }

    fn may_answer(&self, at: &Pointer, source: &Source) -> bool {
        let is_trusted = matches!(source, Source::Salvage | Source::CatalogOnly) || !self.doubts(&at.stripe);
        is_trusted && source.note_of(at).is_none_or(|(journal, name)| journal.has(name))
    }

    /// The plaintext of an object. The caller verifies the object's id.
    pub(in crate::session) fn object_from<'a>(
        &'a self,
        source: &'a Source,
        at: &'a Pointer,
    ) -> BoxFuture<'a, Result<Bytes, VaultError>> {
        Box::pin(async move {
            if matches!(source, Source::Cluster) {
                return self.object(at).await;
            }
            // A long walk of the catalog must not keep a deadline or a signal waiting.
            tokio::task::consume_budget().await;
            if self.may_answer(at, source) {
                if let Some(stored) = self.catalog.object(at).filter(|stored| stored.len() == at.len as usize)
                    && let Ok(plain) = self.open(at.hash, stored).await
                {
                    return Ok(plain);
                }
                if let Some(plain) = self.kept(&at.hash).filter(|_| self.overflows(at)) {
                    return Ok(plain);
                }
            }
            if matches!(source, Source::CatalogOnly) {
                return Err(SessionError::from(ReadError::NotFound { stripe: at.stripe, asked: 0 }).into());
            }
            let (stored, plain) = self.read_object(at).await?;
            self.enter(source, vec![(*at, stored, plain.clone())]).await;
            Ok(plain)
        })
    }

    /// Whether objects of this one's stripe were fetched, and the catalog could not take them.
    fn overflows(&self, at: &Pointer) -> bool {
        self.overflowed.lock().get(&at.stripe).is_some()
    }

    /// Keeps verified objects, each with its stored bytes and its plaintext.
    async fn enter(&self, source: &Source, objects: Vec<(Pointer, Bytes, Bytes)>) {
        let stored = Vec::from_iter(objects.iter().map(|(at, stored, _)| (*at, stored.clone())));
        let catalog = self.catalog.clone();
        let is_kept = self.executor.run(move || catalog.keep_objects(&stored)).await == Ok(true);
        for (at, _, plain) in objects {
            source.note_of(&at).into_iter().for_each(|(journal, name)| journal.set(name, &[]));
            if !is_kept {
                self.overflowed.lock().insert(at.stripe, (), 1);
                self.keep(at.hash, plain);
            }
        }
        if let Source::Again(again) = source {
            again.1.save_if_due();
        }
    }

    /// Fetches those of these objects that the catalog lacks. Neighbours share a read. It ignores failures.
    pub(in crate::session) fn prefetch<'a>(
        &'a self,
        source: &'a Source,
        mut wanted: Vec<Pointer>,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if matches!(source, Source::CatalogOnly) {
                return;
            }
            let is_here =
                |at: &Pointer| self.catalog.has_object(at) || (self.overflows(at) && self.kept(&at.hash).is_some());
            wanted.retain(|at| !(self.doubts(&at.stripe) || (self.may_answer(at, source) && is_here(at))));
            let reads = runs(wanted).into_iter().map(|run| self.fetch_run(source, run));
            stream::iter(Vec::from_iter(reads)).buffer_unordered(RUNS).count().await;
        })
    }

    async fn fetch_run(&self, source: &Source, run: Vec<Pointer>) -> Option<()> {
        let stripe = run.first()?.stripe;
        let start = run.first()?.range().start;
        let end = run.iter().map(|at| at.range().end).max()?;
        // A read that has to find the header would also fetch a block that is of no use here.
        if start >= BLOCK_LEN as u64 && !self.has_just_failed(&stripe) {
            self.cluster.reader().header(stripe).await.ok()?;
        }
        let bytes = self.read_alone(stripe, start..end, Proof::Now, 0).await.ok()?;
        let mut objects = Vec::new();
        for at in run {
            let stored = bytes.get((at.range().start - start) as usize..(at.range().end - start) as usize)?;
            objects.extend(self.open(at.hash, stored.clone()).await.ok().map(|plain| (at, stored, plain)));
        }
        self.enter(source, objects).await;
        Some(())
    }
}

/// Groups objects into reads. A gap of less than a block costs nothing, as nodes send whole blocks.
fn runs(mut objects: Vec<Pointer>) -> Vec<Vec<Pointer>> {
    objects.sort_unstable();
    objects.dedup();
    let mut runs: Vec<Vec<Pointer>> = Vec::new();
    for at in objects {
        let joins = |run: &&mut Vec<Pointer>| {
            let first = run[0];
            let last = run[run.len() - 1];
            first.stripe == at.stripe
                && at.range().start <= last.range().end + BLOCK_LEN as u64
                && at.range().end - first.range().start <= RUN
        };
        match runs.last_mut().filter(joins) {
            Some(run) => run.push(at),
            None => runs.push(vec![at]),
        }
    }
    runs
}
