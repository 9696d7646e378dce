//! Reads *objects* (tree nodes, chunk lists and commits) through the catalog, and fills it in batches.
//!
//! The catalog is a local cache, so it can hide that the cluster has lost an object. That is harmless for a search. Any
//! other job asks the nodes itself, and marks missing stripes as *suspect*. Their objects are then read from the
//! cluster again, and fail as they would without the catalog.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use potluck_proto::coding::block_tree::BLOCK_LEN;
use potluck_proto::id::StripeId;

use super::Fetcher;
use crate::cluster::{ReadError, VerifyWhen};
use crate::local::catalog::Catalog;
use crate::local::catalog::journal::JobJournal;
use crate::session::{SessionError, StripeSample};
use crate::vault::VaultError;
use crate::vault::pointer::Pointer;

/// Maximum bytes in one read of several objects.
const MAX_RUN_LEN: u64 = 1 << 20;

/// Maximum concurrent reads of one batch.
const MAX_CONCURRENT_RUNS: usize = 32;

/// Where a reader gets tree nodes and chunk lists.
#[derive(Clone, Default)]
pub(in crate::session) enum MetadataSource {
    /// From the cluster. A session with a cache on disk tries the catalog first.
    #[default]
    Cluster,
    /// From the catalog. Objects that it lacks are fetched and added.
    Catalog,
    /// Like `Catalog`, but each object in the sampled stripes is fetched from the cluster once, which the journal
    /// records. An integrity check uses this.
    Recheck(Arc<(StripeSample, Arc<JobJournal>)>),
    /// From the catalog even if their stripe is suspect, for a job that stores lost objects again.
    Salvage,
    /// From the catalog alone. What it lacks counts as lost.
    CatalogOnly,
}

impl fmt::Debug for MetadataSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Cluster => "Cluster",
            Self::Catalog => "Catalog",
            Self::Recheck(_) => "Again",
            Self::Salvage => "Salvage",
            Self::CatalogOnly => "CatalogOnly",
        })
    }
}

impl MetadataSource {
    /// Returns the journal and the key under which a fetch of this object must be recorded, if any.
    fn journal_key(&self, at: &Pointer) -> Option<(&JobJournal, i64)> {
        let Self::Recheck(again) = self else { return None };
        let (portion, journal) = &**again;
        if !portion.contains(&at.stripe) {
            return None;
        }
        Some((&**journal, journal.name(&[b"object", &at.stripe.0, &at.offset.to_le_bytes()])))
    }
}

impl Fetcher {
    pub(in crate::session) fn catalog(&self) -> &Arc<Catalog> {
        &self.catalog
    }

    /// Bypasses the catalog for these stripes from now on. Returns whether any of them was not suspect before.
    pub(in crate::session) fn mark_suspect(&self, stripes: impl IntoIterator<Item = StripeId>) -> bool {
        let mut suspects = self.suspect_stripes.lock();
        let count_before = suspects.len();
        suspects.extend(stripes);
        suspects.len() > count_before
    }

    pub(in crate::session) fn is_suspect(&self, stripe: &StripeId) -> bool {
        self.suspect_stripes.lock().contains(stripe)
    }

    /// Returns whether the catalog may supply an object. It may not if the stripe is suspect, or if a recheck has yet
    /// to fetch the object.
    fn may_use_catalog(&self, at: &Pointer, source: &MetadataSource) -> bool {
        let is_trusted =
            matches!(source, MetadataSource::Salvage | MetadataSource::CatalogOnly) || !self.is_suspect(&at.stripe);
        is_trusted && source.journal_key(at).is_none_or(|(journal, name)| journal.has(name))
    }

    /// Returns the plaintext of an object from `source`. The caller verifies the object's id.
    pub(in crate::session) fn object_from<'a>(
        &'a self,
        source: &'a MetadataSource,
        at: &'a Pointer,
    ) -> BoxFuture<'a, Result<Bytes, VaultError>> {
        Box::pin(async move {
            if matches!(source, MetadataSource::Cluster) {
                return self.object(at).await;
            }
            // Yield to the runtime, so that a long traversal of the catalog does not delay timeouts and signals.
            tokio::task::consume_budget().await;
            if self.may_use_catalog(at, source) {
                if let Some(stored) = self.catalog.object(at).filter(|stored| stored.len() == at.len as usize)
                    && let Ok(plain) = self.open(at.hash, stored).await
                {
                    return Ok(plain);
                }
                if let Some(plain) = self.kept(&at.hash).filter(|_| self.has_overflowed(at)) {
                    return Ok(plain);
                }
            }
            if matches!(source, MetadataSource::CatalogOnly) {
                return Err(SessionError::from(ReadError::NotFound { stripe: at.stripe, asked: 0 }).into());
            }
            let (stored, plain) = self.read_object(at).await?;
            self.save_objects(source, vec![(*at, stored, plain.clone())]).await;
            Ok(plain)
        })
    }

    /// Returns whether objects of this stripe were fetched but could not be saved in the catalog.
    fn has_overflowed(&self, at: &Pointer) -> bool {
        self.overflowed.lock().get(&at.stripe).is_some()
    }

    /// Saves verified objects in the catalog, or in memory if that fails. Each has its stored bytes and its plaintext.
    async fn save_objects(&self, source: &MetadataSource, objects: Vec<(Pointer, Bytes, Bytes)>) {
        let stored = Vec::from_iter(objects.iter().map(|(at, stored, _)| (*at, stored.clone())));
        let catalog = self.catalog.clone();
        let is_saved = self.executor.run(move || catalog.store_objects(&stored)).await == Ok(true);
        for (at, _, plain) in objects {
            if let Some((journal, name)) = source.journal_key(&at) {
                journal.set(name, &[]);
            }
            if !is_saved {
                self.overflowed.lock().insert(at.stripe, (), 1);
                self.cache(at.hash, plain);
            }
        }
        if let MetadataSource::Recheck(again) = source {
            again.1.save_if_due();
        }
    }

    /// Fetches the `wanted` objects that the catalog lacks. Adjacent objects share a read. Failures are ignored.
    pub(in crate::session) fn prefetch<'a>(
        &'a self,
        source: &'a MetadataSource,
        mut wanted: Vec<Pointer>,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if matches!(source, MetadataSource::CatalogOnly) {
                return;
            }
            let is_cached = |at: &Pointer| {
                self.catalog.has_object(at) || (self.has_overflowed(at) && self.kept(&at.hash).is_some())
            };
            wanted.retain(|at| !(self.is_suspect(&at.stripe) || (self.may_use_catalog(at, source) && is_cached(at))));
            let reads = runs(wanted).into_iter().map(|run| self.fetch_run(source, run));
            stream::iter(Vec::from_iter(reads)).buffer_unordered(MAX_CONCURRENT_RUNS).count().await;
        })
    }

    /// Fetches a *run* (nearby objects of one stripe, sorted by offset) in one read, and saves the valid ones.
    async fn fetch_run(&self, source: &MetadataSource, run: Vec<Pointer>) -> Option<()> {
        let stripe = run.first()?.stripe;
        let start = run.first()?.range().start;
        let end = run.iter().map(|at| at.range().end).max()?;
        // Fetch the stripe's header separately. A read that has to find the header would also fetch the first block,
        // which is of no use here.
        if start >= BLOCK_LEN as u64 && !self.has_just_failed(&stripe) {
            self.cluster.reader().header(stripe).await.ok()?;
        }
        let bytes = self.read_directly(stripe, start..end, VerifyWhen::Now, 0).await.ok()?;
        let mut objects = Vec::new();
        for at in run {
            let stored = bytes.get((at.range().start - start) as usize..(at.range().end - start) as usize)?;
            objects.extend(self.open(at.hash, stored.clone()).await.ok().map(|plain| (at, stored, plain)));
        }
        self.save_objects(source, objects).await;
        Some(())
    }
}

/// Groups objects into reads. A gap of less than a block costs nothing, as nodes send whole blocks.
fn runs(mut objects: Vec<Pointer>) -> Vec<Vec<Pointer>> {
    objects.sort_unstable();
    objects.dedup();
    let mut runs: Vec<Vec<Pointer>> = Vec::new();
    for at in objects {
        let extends = |run: &&mut Vec<Pointer>| {
            let first = run[0];
            let last = run[run.len() - 1];
            first.stripe == at.stripe
                && at.range().start <= last.range().end + BLOCK_LEN as u64
                && at.range().end - first.range().start <= MAX_RUN_LEN
        };
        match runs.last_mut().filter(extends) {
            Some(run) => run.push(at),
            None => runs.push(vec![at]),
        }
    }
    runs
}
