//! Who holds what: asks the nodes, in batches, about stripes held here.
//!
//! What they answer is what they say; it proves nothing ([`super::audit`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt};
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::stripe::Scheme;
use potluck_proto::transport::{Endpoint, Peer};
use potluck_proto::wire::{self, reply, request};
use tokio::time::Instant;

use super::inventory::Inventory;
use super::plan::StripeFacts;
use crate::core::Core;
use crate::membership::View;
use crate::store::segments::LINEAGE_LEN;
use crate::store::{ShardState, VaultTag};

/// Nodes asked at once.
pub(super) const ASKED_AT_ONCE: usize = 16;

/// How long one node may take to answer a batch.
pub(super) const ASK_DEADLINE: Duration = Duration::from_secs(10);

/// What the nodes say of one stripe.
#[derive(Debug, Clone)]
pub(crate) struct Holdings {
    pub(crate) scheme: Scheme,
    /// Bytes of each shard.
    pub(crate) len: u32,
    /// Whose it is.
    pub(crate) vault: VaultTag,
    pub(crate) complete: bool,
    pub(crate) live: BTreeMap<NodeId, BTreeSet<usize>>,
    pub(crate) trash: BTreeMap<NodeId, BTreeSet<usize>>,
    /// Indices that nodes say they hold which are evicted, and asked only about what cannot be rebuilt without them, or which did not prove
    /// others.
    pub(crate) evicted: BTreeMap<NodeId, BTreeSet<usize>>,
    /// Nodes that say that they are homes of the stripe.
    pub(crate) homes: BTreeSet<NodeId>,
    /// What nodes hold that are away for a while, as this one remembers, and nobody else does.
    pub(crate) asleep: BTreeMap<NodeId, BTreeSet<usize>>,
}

impl Holdings {
    /// What these nodes say that they hold counts for nothing; what they give may still be rebuilt from.
    pub(super) fn discount(&mut self, excluded: &BTreeSet<NodeId>) {
        for node in excluded {
            self.homes.remove(node);
            let held = [self.live.remove(node), self.trash.remove(node)].into_iter().flatten().flatten();
            let held: BTreeSet<usize> = held.collect();
            if !held.is_empty() {
                self.evicted.entry(*node).or_default().extend(held);
            }
        }
    }

    /// Whether a node says that it has a shard, in use or in the trash.
    pub(super) fn claims(&self, node: &NodeId, index: usize) -> bool {
        [&self.live, &self.trash].into_iter().filter_map(|held| held.get(node)).any(|held| held.contains(&index))
    }

    /// As [`Holdings::discount`], for one shard of a node.
    pub(super) fn disbelieve(&mut self, node: NodeId, index: usize) {
        for held in [&mut self.live, &mut self.trash] {
            let Some(indices) = held.get_mut(&node) else { continue };
            if indices.remove(&index) {
                self.evicted.entry(node).or_default().insert(index);
            }
            if indices.is_empty() {
                held.remove(&node);
            }
        }
    }

    /// Whether nodes that count hold k different indices, in use or in the trash.
    fn is_readable(&self) -> bool {
        let held: BTreeSet<usize> = self.live.values().chain(self.trash.values()).flatten().copied().collect();
        held.len() >= self.scheme.k()
    }

    /// Indices that a node names, but for those that the scheme does not have.
    fn indices(&self, named: &[u32]) -> BTreeSet<usize> {
        named.iter().map(|index| *index as usize).filter(|index| *index < self.scheme.n()).collect()
    }

    /// Of nobody it is said who may stand in for those that are away.
    pub(crate) fn facts<'a>(&'a self, walk: &'a [NodeId], up: &'a BTreeSet<NodeId>) -> StripeFacts<'a> {
        let (scheme, complete) = (self.scheme, self.complete);
        let (live, asleep, trash, evicted) = (&self.live, &self.asleep, &self.trash, &self.evicted);
        StripeFacts { scheme, walk, stand_ins: &[], up, live, asleep, trash, evicted, complete }
    }
}

/// Asks all live nodes what they hold of these stripes.
pub(crate) async fn ask(core: &Arc<Core>, view: &View, stripes: &[StripeId]) -> BTreeMap<StripeId, Holdings> {
    ask_about(core, view, stripes, |_, _| true).await.0
}

/// As [`ask`], but asks each node only about the stripes that `wanted` picks. Also gives the lineages of all who were asked, this node
/// included; `None` of those who did not answer.
pub(super) async fn ask_about(
    core: &Arc<Core>,
    view: &View,
    stripes: &[StripeId],
    wanted: impl Fn(&NodeId, &StripeId) -> bool,
) -> (BTreeMap<StripeId, Holdings>, BTreeMap<NodeId, Option<Bytes>>) {
    let mut holdings = BTreeMap::new();
    let mut lineages = BTreeMap::from([(view.me, Some(core.store.lineage()))]);
    for stripe in stripes {
        let held = core.store.held(stripe);
        let Some(first) = held.first() else { continue };
        let of = |live: bool| -> BTreeSet<usize> {
            held.iter().filter(|held| (held.state == ShardState::Live) == live).map(|held| held.index).collect()
        };
        let mine = |set: BTreeSet<usize>| BTreeMap::from_iter((!set.is_empty()).then_some((view.me, set)));
        let complete = held.iter().any(|held| held.complete);
        let (live, trash) = (mine(of(true)), mine(of(false)));
        let (evicted, homes, asleep) = (BTreeMap::new(), BTreeSet::new(), BTreeMap::new());
        let (scheme, len, vault) = (first.scheme, first.len, first.vault);
        let holding = Holdings { scheme, len, vault, complete, live, trash, evicted, homes, asleep };
        holdings.insert(*stripe, holding);
    }
    let ids: Vec<StripeId> = holdings.keys().copied().collect();
    let asked = view.others_up().filter_map(|node| {
        let stripes: Vec<StripeId> = ids.iter().filter(|stripe| wanted(&node, stripe)).copied().collect();
        (!stripes.is_empty()).then_some((node, stripes))
    });
    let mut answers = ask_each(core, view, asked);
    while let Some((node, stripes, answer)) = answers.next().await {
        lineages.insert(node, answer.as_ref().map(|answer| answer.lineage.clone()));
        for (stripe, holding) in stripes.iter().zip(answer.into_iter().flat_map(|answer| answer.holdings)) {
            let Some(entry) = holdings.get_mut(stripe) else { continue };
            let (live, trash) = (entry.indices(&holding.live), entry.indices(&holding.trash));
            if !live.is_empty() {
                entry.live.insert(node, live);
            }
            if !trash.is_empty() {
                entry.trash.insert(node, trash);
            }
            if holding.home {
                entry.homes.insert(node);
            }
            entry.complete |= holding.complete;
        }
    }
    (holdings, lineages)
}

/// The nodes that are likely to hold shards of a stripe: those that would be its homes if nobody were on the ring who is away, and where some
/// of them are full, as many more.
pub(super) fn likely(view: &View, stripe: &StripeId, scheme: Scheme) -> BTreeSet<NodeId> {
    likely_if(view, stripe, scheme, |_| true)
}

/// As [`likely`], and as many more where nodes are not `trusted` with shards either.
pub(super) fn likely_if(
    view: &View,
    stripe: &StripeId,
    scheme: Scheme,
    trusted: impl Fn(&NodeId) -> bool,
) -> BTreeSet<NodeId> {
    let mut takers = 0;
    let is_one = |node: &NodeId| {
        let wanted = takers < scheme.n();
        takers += usize::from(view.table.takes_shards(node) && trusted(node));
        wanted
    };
    view.ring.walk_stripe(stripe, scheme).among(view.present()).iter().take_while(is_one).collect()
}

/// Asks evicted nodes about stripes of which the others hold too little to rebuild anything. Nobody has to answer: an evicted
/// node may be off for good, and what it gives proves itself by its hash.
pub(super) async fn ask_evicted(core: &Arc<Core>, view: &View, holdings: &mut BTreeMap<StripeId, Holdings>) {
    let short: Vec<StripeId> =
        holdings.iter().filter(|(_, holding)| !holding.is_readable()).map(|(stripe, _)| *stripe).collect();
    if short.is_empty() {
        return;
    }
    let mut answers = ask_each(core, view, view.evicted().map(|node| (node, short.clone())));
    while let Some((node, _, answer)) = answers.next().await {
        for (stripe, holding) in short.iter().zip(answer.into_iter().flat_map(|answer| answer.holdings)) {
            let Some(entry) = holdings.get_mut(stripe) else { continue };
            // Reading what lies in its trash revives it.
            let indices = &entry.indices(&holding.live) | &entry.indices(&holding.trash);
            if !indices.is_empty() {
                entry.evicted.insert(node, indices);
            }
        }
    }
}

/// Asks each of these nodes, a few at a time, what it holds of its stripes; `None` where no answer came.
pub(crate) fn ask_each<'a>(
    core: &'a Core,
    view: &'a View,
    asked: impl Iterator<Item = (NodeId, Vec<StripeId>)> + 'a,
) -> impl Stream<Item = (NodeId, Vec<StripeId>, Option<wire::HaveShardsReply>)> + Unpin + 'a {
    let answers = asked.map(move |(node, stripes)| async move {
        let answer = match view.peer(&node) {
            Some(peer) => ask_one(&core.endpoint, &peer, &stripes).await,
            None => None,
        };
        (node, stripes, answer)
    });
    Box::pin(stream::iter(answers).buffer_unordered(ASKED_AT_ONCE))
}

async fn ask_one(endpoint: &Endpoint, peer: &Peer, stripes: &[StripeId]) -> Option<wire::HaveShardsReply> {
    let call = request::Kind::HaveShards(wire::HaveShards {
        stripes: stripes.iter().map(|stripe| Bytes::copy_from_slice(stripe.as_bytes())).collect(),
        hold: None,
    });
    match endpoint.call(peer, call, Vec::new(), ASK_DEADLINE).await {
        Ok((reply::Kind::HaveShards(reply), _))
            if reply.holdings.len() == stripes.len() && reply.lineage.len() == LINEAGE_LEN =>
        {
            // It is kept for long, and is a part of the whole answer.
            Some(wire::HaveShardsReply { lineage: Bytes::copy_from_slice(&reply.lineage), ..reply })
        }
        Ok(_) => None,
        Err(error) => {
            tracing::debug!(%error, "a node did not say what it holds");
            None
        }
    }
}

/// What nobody was found to have of a stripe is taken to be with the homes that have been away since this node began.
pub(super) fn suppose(core: &Core, view: &View, inventory: &mut Inventory, stripe: &StripeId, homes: &[NodeId]) {
    let mut unsure: BTreeSet<usize> = inventory.unsure(stripe).collect();
    if unsure.is_empty() {
        return;
    }
    for (place, home) in homes.iter().enumerate() {
        if view.is_up(home) || inventory.has_heard(home) {
            continue;
        }
        // A put gives each its own place.
        let Some(index) = unsure.take(&place).or_else(|| unsure.pop_first()) else { return };
        let generation = view.table.record(home).map(|record| record.generation);
        let since = core.scores.away_since(home, generation, Instant::now());
        inventory.suppose(stripe, index, *home, since);
    }
}

/// The index and place of each of my live shards of a stripe.
pub(crate) fn live_indices(held: &[crate::store::Held]) -> impl Iterator<Item = usize> + '_ {
    held.iter().filter(|held| held.state == ShardState::Live).map(|held| held.index)
}
