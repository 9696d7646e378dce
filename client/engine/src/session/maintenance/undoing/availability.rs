//! Checks whether the nodes still have all data of an earlier snapshot or file, before an undo restores it. Data in the
//! nodes' trash counts as available.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::id::StripeId;

use crate::session::read::traversal::TreeLabel;
use crate::session::{Reader, Session};
use crate::vault::content::ContentRefs;
use crate::vault::entry::Entry;
use crate::vault::tree::Root;

/// Caches the availability of stripes, so that the nodes are asked about each stripe only once.
pub(super) struct AvailabilityCache<'a> {
    session: &'a Session,
    is_available: BTreeMap<StripeId, bool>,
}

impl<'a> AvailabilityCache<'a> {
    pub(super) fn new(session: &'a Session) -> Self {
        Self { session, is_available: BTreeMap::new() }
    }

    /// Returns whether a tree can be read completely, and all stripes that it references are available.
    pub(super) async fn has_tree(&mut self, reader: &Reader, files: &Root) -> bool {
        let survey = reader.clone().with_catalog().survey(vec![(TreeLabel::Files, files.clone())]).await;
        survey.unreadable.is_empty() && self.has_all(survey.footprint.stripes().collect()).await
    }

    /// Returns whether a file's chunk lists can be read, and the stripes of all its chunks are available.
    pub(super) async fn has_file(&mut self, reader: &Reader, file: &Entry) -> bool {
        let mut references = ContentRefs::of(file);
        let mut stripes = BTreeSet::new();
        loop {
            // The closure selects the references to skip: none.
            match references.next_unless(reader, &self.session.inner.keys, |_, _| false).await {
                Ok(Some((chunk, _))) => stripes.extend(chunk.pointer.sealed().map(|at| at.stripe)),
                Ok(None) => return self.has_all(stripes).await,
                Err(_) => return false,
            }
        }
    }

    async fn has_all(&mut self, stripes: BTreeSet<StripeId>) -> bool {
        let new = Vec::from_iter(stripes.iter().copied().filter(|stripe| !self.is_available.contains_key(stripe)));
        if !new.is_empty() {
            let missing = self.session.cluster().auditor().find_missing(&new).await.stripes;
            self.is_available.extend(new.into_iter().map(|stripe| (stripe, !missing.contains_key(&stripe))));
        }
        stripes.iter().all(|stripe| self.is_available[stripe])
    }
}
