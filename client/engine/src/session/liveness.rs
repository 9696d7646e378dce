//! Determines which stripes are *live*, that is, referenced by a *state* (the vault's files and snapshots as of one
//! read of its heads). Prunes and checks need that. This module also loads the live sets that list such stripes.
//!
//! A *survey* walks some trees and computes their *footprint*: the byte ranges that they reference in each stripe. The
//! local catalog has nearly all of that information, and the main fields of each stripe's header. The nodes are only
//! asked whether they still have the stripes.

pub mod footprints;

use std::collections::HashSet;

use futures_util::future::BoxFuture;
use futures_util::stream;
use futures_util::stream::{BoxStream, StreamExt};
use potluck_proto::head::Causality;
use potluck_proto::id::{Digest, StripeId};
use potluck_proto::live_set::LiveSet;
use potluck_proto::stripe::SignedHeader;

use crate::cluster::ReadError;
use crate::cluster::missing::MissingStripes;
use crate::local::catalog::stripes::StripeHeaderFields;
use crate::session::read::footprint::Footprint;
use crate::session::read::survey::TreeSurvey;
use crate::session::read::traversal::{LabeledRoots, all_trees};
use crate::session::{Reader, Session, SessionError, State, UnreadableItem};
use crate::vault::unreadable;

/// Most concurrent header lookups.
const MAX_HEADER_LOOKUPS: usize = 64;

/// The number of stripes whose header fields are saved to the catalog together.
const HEADER_BATCH_LEN: usize = 1024;

/// The nodes are asked about all stripes if there are no more than this. That takes a second at most.
const CHECK_ALL_LIMIT: usize = 1024;

/// How often a check that has found a fault may restart on a newer state (see `newer_state_if_pruned`). Without a
/// limit, a thief who prunes repeatedly could keep it restarting, so that it never reports the fault.
pub(crate) const MAX_RESTARTS: usize = 3;

/// A handle for finding the stripes that a state needs, and for loading live sets.
#[derive(Clone, Copy)]
pub struct StripeLiveness<'a> {
    pub(crate) session: &'a Session,
}

impl Session {
    /// Returns the handle for finding the stripes that a state needs.
    #[must_use]
    pub fn liveness(&self) -> StripeLiveness<'_> {
        StripeLiveness { session: self }
    }
}

/// The stripes that some trees reference, and which of them are missing.
pub(crate) struct NeededStripes {
    /// The referenced byte ranges of each stripe.
    pub(in crate::session) footprint: Footprint,
    /// The tree nodes and chunk lists that cannot be read from the cluster now.
    pub(crate) unreadable: Vec<UnreadableItem>,
    /// The referenced stripes that no node has, among those that were checked.
    on_no_node: HashSet<StripeId>,
    /// Some of the metadata cannot be read, or some stripe has too few shards on the nodes that answer.
    pub(crate) lacks_data: bool,
}

impl<'a> StripeLiveness<'a> {
    /// Returns the newest state, if it can be read and the vault may have been pruned since `state` was read. A check
    /// of `state` must then restart, because a prune rightly deletes the stripes that only older states need.
    pub(crate) async fn newer_state_if_pruned(self, state: &State) -> Option<State> {
        let reads_only_local_folders = self.session.copies().has_only_folders();
        if reads_only_local_folders {
            // Without a cluster, no prune can interfere.
            return None;
        }
        let newest = self.session.state().await.ok()?;
        if newest.has_unmerged_owner {
            // The commit of a device with full rights cannot be read, so this is not the whole newest state.
            return None;
        }
        let is_newer = newest.vector.compare(&state.vector) == Causality::After;
        // Each prune publishes a new live set. If the newest state's is unknown, assume that it is new.
        let may_be_pruned = newest.live_set.is_none() || newest.live_set != state.live_set;
        (is_newer && may_be_pruned).then_some(newest)
    }

    /// Returns the stripes that a state and its snapshots reference.
    pub(crate) async fn survey_state(self, state: &State) -> NeededStripes {
        self.survey_trees(&self.session.reader(state).with_catalog(), all_trees(&state.root, &state.snapshots)).await
    }

    /// Surveys trees, and asks the nodes whether they still have the referenced stripes.
    pub(crate) fn survey_trees(self, reader: &'a Reader, trees: LabeledRoots) -> BoxFuture<'a, NeededStripes> {
        Box::pin(async move {
            let mut survey = reader.survey(trees.clone()).await;
            let missing = self.find_missing(&survey.footprint).await;

            // The catalog may have supplied metadata that the cluster has lost. If so, mark those stripes as suspect,
            // which bypasses the catalog for them, and survey again.
            let lost_metadata = survey
                .footprint
                .iter()
                .filter(|(stripe, stripe_usage)| stripe_usage.has_metadata && missing.stripes.contains_key(stripe));
            let has_new_suspects = self.session.inner.fetcher.mark_suspect(lost_metadata.map(|(stripe, _)| *stripe));
            if has_new_suspects {
                // Free the first survey's memory before building the second.
                drop(survey);
                survey = reader.survey(trees).await;
            }

            let TreeSurvey { footprint, unreadable, .. } = survey;
            let lacks_data = !missing.stripes.is_empty() || !unreadable.is_empty();
            let mut on_no_node = HashSet::new();
            for (stripe, lacking_shards) in missing.stripes {
                // The number of lacking shards is unknown only if no node has any shard.
                if lacking_shards.is_none() {
                    on_no_node.insert(stripe);
                }
            }
            NeededStripes { footprint, unreadable, on_no_node, lacks_data }
        })
    }

    /// Asks the nodes about the footprint's stripes that hold metadata. It asks about all its stripes if there are few,
    /// or if the nodes report any missing data.
    async fn find_missing(self, footprint: &Footprint) -> MissingStripes {
        let cluster = self.session.cluster();
        let should_check_all =
            footprint.iter().len() <= CHECK_ALL_LIMIT || cluster.auditor().has_lost_data(self.session.vault_id()).await;
        let to_check = footprint
            .iter()
            .filter(|(_, stripe_usage)| should_check_all || stripe_usage.has_metadata)
            .map(|(stripe, _)| *stripe);
        cluster.auditor().find_missing_on_reachable(&Vec::from_iter(to_check)).await
    }

    /// Calls `visit` with each referenced stripe's id, live bytes and header fields. The fields are `None` if no node
    /// has the header. Fields that the catalog lacks are fetched and saved there.
    pub(crate) async fn for_each_stripe(
        self,
        needed: &NeededStripes,
        visit: &mut (dyn FnMut(StripeId, u64, Option<StripeHeaderFields>) + Send),
    ) {
        let catalog = self.session.inner.fetcher.catalog();
        let mut not_in_catalog = Vec::new();
        for (stripe, stripe_usage) in needed.footprint.iter() {
            tokio::task::consume_budget().await;
            match catalog.header_fields(stripe).filter(|_| !needed.on_no_node.contains(stripe)) {
                Some(fields) => visit(*stripe, stripe_usage.bytes(), Some(fields)),
                None => not_in_catalog.push(*stripe),
            }
        }
        let mut batches = self.headers(not_in_catalog).chunks(HEADER_BATCH_LEN);
        while let Some(batch) = batches.next().await {
            let mut new_fields = Vec::new();
            for (stripe, header) in batch {
                let fields = header.ok().map(|header| StripeHeaderFields::of(&header));
                visit(stripe, needed.footprint.bytes_in(&stripe), fields);
                new_fields.extend(fields.map(|fields| (stripe, fields)));
            }
            let catalog = catalog.clone();
            let _ = self.session.inner.executor.run(move || catalog.store_header_fields(&new_fields)).await;
        }
    }

    /// Streams stripe headers, because a large vault's would not all fit in memory.
    pub(crate) fn headers(
        self,
        mut stripes: Vec<StripeId>,
    ) -> BoxStream<'a, (StripeId, Result<SignedHeader, ReadError>)> {
        // Sort by the id's tail to spread the load. Stripes with neighbouring ids have the same first home, whose disk
        // would do all the work.
        stripes.sort_unstable_by(|left, right| left.0[16..].cmp(&right.0[16..]));
        let cluster = &self.session.inner.cluster;
        let headers =
            stream::iter(stripes).map(move |stripe| async move { (stripe, cluster.reader().header(stripe).await) });
        headers.buffer_unordered(MAX_HEADER_LOOKUPS).boxed()
    }

    /// Returns those of the `needed` stripes that the nodes may delete by this live set: those that it does not list,
    /// and that were written before it. A stripe that the catalog does not know counts as written before.
    pub(crate) fn unlisted_stripes(self, live_set: &LiveSet, needed: impl Iterator<Item = StripeId>) -> Vec<StripeId> {
        // A stripe's header has the number of the newest live set that its writer knew.
        let live_set_at_write = |stripe: &StripeId| {
            self.session.inner.fetcher.catalog().header_fields(stripe).map_or(0, |fields| fields.live_set_at_write)
        };
        needed.filter(|stripe| !live_set.contains(stripe) && live_set_at_write(stripe) < live_set.number()).collect()
    }

    /// Returns the live set with this hash. A live set that is new to the catalog is saved there, and evicts the
    /// stripes that it omits.
    pub(crate) async fn load_live_set(self, hash: Digest) -> Result<LiveSet, SessionError> {
        match self.session.inner.fetcher.catalog().live_set(&hash) {
            Some(live_set) => Ok(live_set),
            None => self.save_live_set_and_evict(hash, self.fetch_live_set(hash).await?).await,
        }
    }

    /// Saves a live set, whose hash is `hash`, in the catalog. Drops from the catalog what it omits, except for the
    /// metadata that offline mounts need.
    pub(crate) async fn save_live_set_and_evict(
        self,
        hash: Digest,
        live_set: LiveSet,
    ) -> Result<LiveSet, SessionError> {
        let catalog = self.session.inner.fetcher.catalog().clone();
        let needed_offline = self.session.offline().stripes_needed_offline().await;
        let save_and_evict = move || {
            catalog.apply_live_set(&hash, &live_set, &needed_offline);
            live_set
        };
        Ok(self.session.inner.executor.run(save_and_evict).await?)
    }

    /// Fetches a live set from the cluster. Its `hash` is the id of the stripe that holds it.
    pub(crate) async fn fetch_live_set(self, hash: Digest) -> Result<LiveSet, SessionError> {
        let stripe = StripeId(hash.0);
        let header = self.session.inner.cluster.reader().header(stripe).await?;
        let data = self.session.inner.cluster.reader().read(stripe, 0..u64::from(header.data_len)).await?;
        Ok(LiveSet::decode(&data).map_err(unreadable("the list of the last prune"))?)
    }
}
