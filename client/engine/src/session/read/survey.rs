//! A *survey* computes the *footprint* of whole trees (the stripe ranges that they reference), at a cost proportional
//! to what has changed.
//!
//! A tree is divided into *parts*: the subtrees of height 1, with about a thousand files each. A part is immutable, so
//! its footprint is computed once and cached in the catalog, under a hash of its reference (its *fingerprint*). A
//! survey traverses the levels above the parts, and then fetches the parts that the catalog lacks, several at a time.
//!
//! A stripe's *metadata* is its tree nodes and chunk lists.

use std::collections::HashSet;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use potluck_proto::id::StripeId;

use super::fetch::MetadataSource;
use super::footprint::Footprint;
use super::reader::Reader;
use super::traversal::{LabeledRoots, Traversal, TreeLabel, UnreadableItem, Visit, node_fingerprint};
use crate::vault::NodeStore;
use crate::vault::entry::Content;
use crate::vault::tree::{Subtree, TreeItem, Walk};

/// Parts that are read at once.
pub(in crate::session) const MAX_CONCURRENT_PARTS: usize = 16;

/// The footprint of some trees, and the errors met while computing it.
#[derive(Default)]
pub(in crate::session) struct TreeSurvey {
    pub(in crate::session) footprint: Footprint,
    /// The unreadable subtrees and lists. What lies below them is not in the footprint.
    pub(in crate::session) unreadable: Vec<UnreadableItem>,
    /// The fingerprints of the readable parts that use none of the stripes which the caller of `survey_for` is looking
    /// for. A later traversal can skip them.
    pub(in crate::session) unaffected_subtrees: HashSet<u128>,
}

impl TreeSurvey {
    /// Runs a traversal to its end, and adds what it visits.
    async fn add_all(&mut self, traversal: &mut Traversal<'_>, reader: &Reader) {
        while let Some(visit) = traversal.next(reader).await {
            // An object that a merge has built in memory has no location yet.
            if let Some(pointer) = visit.location() {
                let is_metadata = matches!(visit, Visit::Object(_));
                self.footprint.add(&pointer, is_metadata);
            } else if let Visit::Unreadable(unreadable) = visit {
                self.unreadable.push(unreadable);
            }
        }
    }
}

impl Reader {
    /// Surveys these trees. This is fast only if the reader uses the catalog.
    pub(in crate::session) async fn survey(&self, trees: LabeledRoots) -> TreeSurvey {
        self.survey_for(trees, &|_| true).await
    }

    /// Like `survey`, but also fills `unaffected_subtrees` with the parts that use no `wanted` stripe. A prune, for
    /// example, wants the stripes that it repacks, and then visits only the other parts.
    pub(in crate::session) fn survey_for<'a>(
        &'a self,
        trees: LabeledRoots,
        wanted: &'a (dyn Fn(&StripeId) -> bool + Sync),
    ) -> BoxFuture<'a, TreeSurvey> {
        Box::pin(async move {
            let mut survey = TreeSurvey::default();
            let mut upper_levels = Traversal::of_roots(self.keys(), trees).collecting_parts();
            survey.add_all(&mut upper_levels, self).await;

            let mut parts = stream::iter(upper_levels.into_parts())
                .map(|part| self.survey_part(part))
                .buffered(MAX_CONCURRENT_PARTS);
            let mut reported = HashSet::new();
            while let Some((fingerprint, TreeSurvey { footprint, unreadable: broken, .. })) = parts.next().await {
                if broken.is_empty() && !footprint.stripes().any(|stripe| wanted(&stripe)) {
                    survey.unaffected_subtrees.insert(fingerprint);
                }
                survey.footprint.merge(&footprint);
                // Several parts may share an unreadable chunk list, so report each location once.
                for unreadable in broken {
                    if unreadable.object.is_none_or(|pointer| reported.insert(pointer)) {
                        survey.unreadable.push(unreadable);
                    }
                }
            }
            survey
        })
    }

    /// Surveys one part. Returns its fingerprint and its survey.
    pub(in crate::session) fn survey_part(
        &self,
        (tree, part): (TreeLabel, Subtree),
    ) -> BoxFuture<'_, (u128, TreeSurvey)> {
        Box::pin(async move {
            // Yield to the runtime, because a run of cached parts never waits.
            tokio::task::consume_budget().await;
            let fingerprint = node_fingerprint(&part);
            // A part that exists only in memory has no stored location, and is not cached.
            let stored_location = part.pointer.sealed().ok();
            let cached = stored_location.and_then(|_| self.cached_footprint(fingerprint));
            // An integrity check must fetch the metadata from the nodes even if the footprint is cached. The reader's
            // source limits that to the stripes in the check's sample.
            let is_integrity_check = matches!(self.source, MetadataSource::Recheck(_));
            if cached.is_none() || is_integrity_check {
                self.prefetch_part(&part).await;
            }
            if let Some(footprint) = cached {
                return (fingerprint, TreeSurvey { footprint, ..TreeSurvey::default() });
            }

            // Compute the footprint, and cache it if the whole part could be read.
            let mut survey = TreeSurvey::default();
            survey.add_all(&mut Traversal::of_roots(self.keys(), vec![(tree, Some(part))]), self).await;
            if let Some(location) = stored_location
                && survey.unreadable.is_empty()
            {
                let catalog = self.shared.fetcher.catalog().clone();
                let footprint = survey.footprint.encode();
                let cache_footprint = move || catalog.store_footprint(fingerprint, &location.stripe, &footprint);
                let _ = self.shared.executor.run(cache_footprint).await;
            }
            (fingerprint, survey)
        })
    }

    /// Returns a part's footprint from the catalog. Ignores one with metadata in a *suspect* stripe (one that the
    /// cluster may have lost), so that the caller reads that metadata and learns of the loss.
    fn cached_footprint(&self, fingerprint: u128) -> Option<Footprint> {
        let fetcher = &self.shared.fetcher;
        let footprint = Footprint::decode(&fetcher.catalog().footprint(fingerprint)?).ok()?;
        let may_be_lost = footprint.iter().any(|(stripe, used)| used.has_metadata && fetcher.is_suspect(stripe));
        (!may_be_lost).then_some(footprint)
    }

    /// Fetches a part's leaves, and then their chunk lists, in batches. The walk that follows reports any failure.
    pub(in crate::session) async fn prefetch_part(&self, part: &Subtree) {
        let mut walk = Walk::new(self.keys(), &Some(part.clone()));
        let mut lists = Vec::new();
        loop {
            match walk.next(self).await {
                Ok(Some(TreeItem::Entry(_, entry))) => {
                    if let Content::List { list, .. } = entry.content {
                        lists.push(list.pointer);
                    }
                }
                Ok(Some(TreeItem::Subtree(..))) => {}
                Ok(None) => break,
                Err(_) => {
                    let has_skipped_subtree = walk.skip().is_some();
                    if !has_skipped_subtree {
                        break;
                    }
                }
            }
        }
        self.prefetch(&lists).await;
    }
}
