//! A *survey* computes the *footprint* of whole trees (the stripe ranges that they reference), at a cost proportional
//! to what has changed.
//!
//! A tree is divided into *parts*: the subtrees of height 1, with about a thousand files each. A part is immutable, so
//! its footprint is computed once and cached in the catalog, under a hash of its reference (its *fingerprint*). Parts
//! that the catalog lacks are fetched several at a time.

use std::collections::HashSet;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use potluck_proto::id::StripeId;

use super::fetch::MetadataSource;
use super::footprint::Footprint;
use super::reader::Reader;
use super::traversal::{LabeledRoots, Traversal, TreeLabel, UnreadablePart, Visit, node_fingerprint};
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
    pub(in crate::session) broken: Vec<UnreadablePart>,
    /// The fingerprints of the readable parts that use no wanted stripe, which a later traversal can skip.
    pub(in crate::session) unwanted_parts: HashSet<u128>,
}

impl TreeSurvey {
    async fn add_all(&mut self, traversal: &mut Traversal<'_>, reader: &Reader) {
        while let Some(visit) = traversal.next(reader).await {
            match visit {
                Visit::Unreadable(part) => self.broken.push(part),
                // Objects merged in memory are not in any stripe yet.
                visit => {
                    if let Some(at) = visit.location() {
                        self.footprint.add(&at, matches!(visit, Visit::Object(_)));
                    }
                }
            }
        }
    }
}

impl Reader {
    /// Surveys these trees. This is fast only if the reader uses the catalog.
    pub(in crate::session) async fn survey(&self, trees: LabeledRoots) -> TreeSurvey {
        self.survey_for(trees, &|_| true).await
    }

    /// Like `survey`, but also lists the parts without a `wanted` stripe, for a caller that then visits the others.
    pub(in crate::session) fn survey_for<'a>(
        &'a self,
        trees: LabeledRoots,
        wanted: &'a (dyn Fn(&StripeId) -> bool + Sync),
    ) -> BoxFuture<'a, TreeSurvey> {
        Box::pin(async move {
            let mut survey = TreeSurvey::default();
            let mut upper = Traversal::over(self.keys(), trees).collecting_parts();
            survey.add_all(&mut upper, self).await;
            let mut parts =
                stream::iter(upper.into_parts()).map(|part| self.survey_part(part)).buffered(MAX_CONCURRENT_PARTS);
            let mut reported = HashSet::new();
            while let Some((fingerprint, TreeSurvey { footprint, broken, .. })) = parts.next().await {
                if broken.is_empty() && !footprint.stripes().any(|stripe| wanted(&stripe)) {
                    survey.unwanted_parts.insert(fingerprint);
                }
                survey.footprint.merge(&footprint);
                // Several parts may share an unreadable chunk list, so report each location once.
                survey.broken.extend(broken.into_iter().filter(|it| it.object.is_none_or(|at| reported.insert(at))));
            }
            survey
        })
    }

    /// Surveys one part. Returns its fingerprint and its survey.
    pub(in crate::session) fn survey_part(
        &self,
        (whose, part): (TreeLabel, Subtree),
    ) -> BoxFuture<'_, (u128, TreeSurvey)> {
        Box::pin(async move {
            tokio::task::consume_budget().await;
            let fetcher = &self.shared.fetcher;
            let fingerprint = node_fingerprint(&part);
            let place = part.pointer.sealed().ok();
            let cached = place.and_then(|_| Footprint::decode(&fetcher.catalog().footprint(fingerprint)?).ok());
            // Ignore a cached footprint with metadata in a stripe that may be lost, so that the caller learns of the
            // loss.
            let cached =
                cached.filter(|it| !it.iter().any(|(stripe, used)| used.has_objects && fetcher.is_suspect(stripe)));
            if cached.is_none() || matches!(self.source, MetadataSource::Recheck(_)) {
                self.prefetch_part(&part).await;
            }
            if let Some(footprint) = cached {
                return (fingerprint, TreeSurvey { footprint, ..TreeSurvey::default() });
            }
            let mut survey = TreeSurvey::default();
            survey.add_all(&mut Traversal::over(self.keys(), vec![(whose, Some(part))]), self).await;
            if let Some(at) = place
                && survey.broken.is_empty()
            {
                let catalog = fetcher.catalog().clone();
                let footprint = survey.footprint.encode();
                let _ = self
                    .shared
                    .executor
                    .run(move || catalog.store_footprint(fingerprint, &at.stripe, &footprint))
                    .await;
            }
            (fingerprint, survey)
        })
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
                Err(_) if walk.skip().is_some() => {}
                Ok(None) | Err(_) => return self.prefetch(&lists).await,
            }
        }
    }
}
