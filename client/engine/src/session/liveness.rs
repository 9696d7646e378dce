//! What a state needs of the cluster: its stripes, their facts, and the live set that lists them.
//!
//! The catalog knows nearly all of that. The nodes are asked only what it cannot know: whether they still have it.

pub mod footprints;

use std::collections::HashSet;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt};
use potluck_proto::head::Causality;
use potluck_proto::id::{Digest, StripeId};
use potluck_proto::live_set::LiveSet;
use potluck_proto::stripe::SignedHeader;

use crate::cluster::ReadError;
use crate::local::catalog::stripes::Facts;
use crate::session::read::footprint::Footprint;
use crate::session::read::survey::Survey;
use crate::session::read::traversal::{Trees, all_trees};
use crate::session::{Broken, Reader, Session, SessionError, State};
use crate::vault::unreadable;

/// Most concurrent header lookups.
const HEADERS: usize = 64;

/// Facts that are saved together.
const SAVED_AT_ONCE: usize = 1024;

/// The nodes are asked about all stripes if there are no more than this. That takes a second at most.
const FEW: usize = 1024;

/// How often a job that has found a fault turns to a newer state. A thief who keeps pruning cannot put it off for ever.
pub(crate) const OVERTAKEN_LIMIT: usize = 3;

/// Finds the stripes that a state needs, and protects them from garbage collection.
#[derive(Clone, Copy)]
pub struct Liveness<'a> {
    pub(crate) session: &'a Session,
}

impl Session {
    /// Finds the stripes that a state needs, and protects them from garbage collection.
    #[must_use]
    pub fn liveness(&self) -> Liveness<'_> {
        Liveness { session: self }
    }
}

/// What some trees need.
pub(crate) struct Needed {
    pub(crate) footprint: Footprint,
    /// The parts that cannot be read from the cluster now.
    pub(crate) broken: Vec<Broken>,
    /// The needed stripes that no node knows, as far as the nodes were asked.
    vanished: HashSet<StripeId>,
    /// Some part cannot be read, or some stripe has too few shards on the nodes that answer.
    pub(crate) lacks_data: bool,
}

impl<'a> Liveness<'a> {
    /// The newest state, if the vault may have been pruned since `state` was read. A prune rightly condemns stripes
    /// that only older states need, so a fault in those says nothing. `None` also if the newest cannot be read.
    pub(crate) async fn pruned_since(self, state: &State) -> Option<State> {
        if self.session.copies().has_only_folders() {
            return None;
        }
        let newest = self.session.state().await.ok().filter(|newest| !newest.unread)?;
        let is_newer = newest.vector.compare(&state.vector) == Causality::After;
        (is_newer && (newest.live_set.is_none() || newest.live_set != state.live_set)).then_some(newest)
    }

    /// What a state and its snapshots need.
    pub(crate) async fn needed(self, state: &State) -> Needed {
        self.needed_by(&self.session.reader(state).with_catalog(), all_trees(&state.root, &state.snapshots)).await
    }

    /// Surveys trees, and asks the nodes about the stripes that hold their metadata. If the nodes miss any data, they
    /// are asked about all.
    pub(crate) fn needed_by(self, reader: &'a Reader, trees: Trees) -> BoxFuture<'a, Needed> {
        Box::pin(async move {
            let mut survey = reader.survey(trees.clone()).await;
            let all = survey.footprint.iter().len() <= FEW
                || self.session.cluster().auditor().misses_data(self.session.vault_id()).await;
            let asked = survey.footprint.iter().filter(|(_, used)| all || used.has_objects).map(|(stripe, _)| *stripe);
            let missing = self.session.cluster().auditor().missing_among_present(&Vec::from_iter(asked)).await.stripes;
            let hidden =
                survey.footprint.iter().filter(|(stripe, used)| used.has_objects && missing.contains_key(stripe));
            if self.session.inner.fetcher.doubt(hidden.map(|(stripe, _)| *stripe)) {
                drop(survey);
                survey = reader.survey(trees).await;
            }
            let Survey { footprint, broken, .. } = survey;
            let lacks_data = !missing.is_empty() || !broken.is_empty();
            let vanished = missing.into_iter().filter_map(|(stripe, lacking)| lacking.is_none().then_some(stripe));
            Needed { footprint, broken, vanished: vanished.collect(), lacks_data }
        })
    }

    /// Calls `take` with each needed stripe's live bytes and facts. It has no facts if no node has its header.
    pub(crate) async fn each_stripe(
        self,
        needed: &Needed,
        take: &mut (dyn FnMut(StripeId, u64, Option<Facts>) + Send),
    ) {
        let catalog = self.session.inner.fetcher.catalog();
        let mut unknown = Vec::new();
        for (stripe, used) in needed.footprint.iter() {
            tokio::task::consume_budget().await;
            match catalog.facts(stripe).filter(|_| !needed.vanished.contains(stripe)) {
                Some(facts) => take(*stripe, used.bytes(), Some(facts)),
                None => unknown.push(*stripe),
            }
        }
        let mut batches = self.headers(unknown).chunks(SAVED_AT_ONCE);
        while let Some(batch) = batches.next().await {
            let mut learnt = Vec::new();
            for (stripe, header) in batch {
                let facts = header.ok().map(|header| Facts::of(&header));
                take(stripe, needed.footprint.bytes_in(&stripe), facts);
                learnt.extend(facts.map(|facts| (stripe, facts)));
            }
            let catalog = catalog.clone();
            let _ = self.session.inner.executor.run(move || catalog.keep_facts(&learnt)).await;
        }
    }

    /// Streams stripe headers, because a large vault's would not all fit in memory.
    pub(crate) fn headers(
        self,
        mut stripes: Vec<StripeId>,
    ) -> BoxStream<'a, (StripeId, Result<SignedHeader, ReadError>)> {
        // Stripes with neighbouring ids have the same first home, whose disk would do all the work.
        stripes.sort_unstable_by(|left, right| left.0[16..].cmp(&right.0[16..]));
        let cluster = &self.session.inner.cluster;
        let headers =
            stream::iter(stripes).map(move |stripe| async move { (stripe, cluster.reader().header(stripe).await) });
        headers.buffer_unordered(HEADERS).boxed()
    }

    /// The needed stripes that a live set may condemn: it does not list them, and they are not known to be younger.
    pub(crate) fn left_out_by(self, live_set: &LiveSet, needed: impl Iterator<Item = StripeId>) -> Vec<StripeId> {
        let born = |stripe: &StripeId| self.session.inner.fetcher.catalog().facts(stripe).map_or(0, |facts| facts.born);
        needed.filter(|stripe| !live_set.lists(stripe) && born(stripe) < live_set.number()).collect()
    }

    /// The list of the live set that a head names. The catalog follows that live set from now on.
    pub(crate) async fn live_set_of(self, (_, list): (u64, Digest)) -> Result<LiveSet, SessionError> {
        match self.session.inner.fetcher.catalog().live_set(&list) {
            Some(live_set) => Ok(live_set),
            None => self.follow_in_catalog(list, self.fetch_live_set(list).await?).await,
        }
    }

    pub(crate) async fn follow_in_catalog(self, list: Digest, live_set: LiveSet) -> Result<LiveSet, SessionError> {
        let catalog = self.session.inner.fetcher.catalog().clone();
        let spared = self.session.offline().stripes_needed_offline().await;
        Ok(self.session.inner.executor.run(move || (catalog.follow(&list, &live_set, &spared), live_set).1).await?)
    }

    pub(crate) async fn fetch_live_set(self, list: Digest) -> Result<LiveSet, SessionError> {
        let list = StripeId(list.0);
        let header = self.session.inner.cluster.reader().header(list).await?;
        let data = self.session.inner.cluster.reader().read(list, 0..u64::from(header.data_len)).await?;
        Ok(LiveSet::decode(&data).map_err(unreadable("the list of the last prune"))?)
    }
}
