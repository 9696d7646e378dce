//! What peers answer when they are asked about a stripe. An answer is only a claim; audits check it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::stripe::Scheme;
use tokio::time::Instant;

use super::plan::StripeFacts;
use crate::store::{Held, ShardState, VaultTag};

/// Some nodes for each of some stripes.
pub type NodesByStripe = BTreeMap<StripeId, BTreeSet<NodeId>>;

/// Shard indices by the node that has them.
type Indices = BTreeMap<NodeId, BTreeSet<usize>>;

/// The result of asking about a batch of stripes.
#[derive(Debug, Default)]
pub struct Answers {
    /// The nodes that were asked first about each stripe.
    pub asked: NodesByStripe,
    /// The answers about each stripe that this node holds.
    pub stripes: BTreeMap<StripeId, Census>,
    /// The lineage of this node and of each node asked, or `None` if it did not answer.
    pub lineages: BTreeMap<NodeId, Option<Bytes>>,
}

impl Answers {
    pub(super) fn was_asked(&self, node: &NodeId, stripe: &StripeId) -> bool {
        self.asked.get(stripe).is_some_and(|nodes| nodes.contains(node))
    }

    /// The stripes with fewer than `enough` different shards among the claims that are `believed`.
    pub(crate) fn short_of(
        &self,
        enough: impl Fn(&StripeId, Scheme) -> usize,
        believed: impl Fn(&StripeId, NodeId, usize) -> bool,
    ) -> Vec<StripeId> {
        let short = self.stripes.iter().filter(|(stripe, census)| {
            let claims = shards(&census.live).chain(shards(&census.trash));
            let found = claims.filter(|(node, index)| believed(stripe, *node, *index)).map(|(_, index)| index);
            found.collect::<BTreeSet<_>>().len() < enough(stripe, census.scheme)
        });
        short.map(|(stripe, _)| *stripe).collect()
    }
}

/// What is known of a head that needs a stripe which is not complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Claim {
    /// There is none yet: this node lists every acknowledged stripe, and not this one.
    Pending,
    /// This node keeps the vault's inventory, and has heard of none. It may have missed one.
    Unheard,
    /// This node would not hear of one.
    Unknown,
}

/// Which node claims which shards of one stripe.
#[derive(Debug, Clone)]
pub struct Census {
    pub(crate) scheme: Scheme,
    /// Bytes of each shard.
    pub(crate) len: u32,
    pub(crate) vault: VaultTag,
    /// The cluster's key has ended the vault.
    pub(crate) is_ending: bool,
    /// Some holder has once seen k shards proved, or lists the stripe.
    pub(crate) complete: bool,
    pub(crate) claim: Claim,
    /// Its writer may be sending the other shards until then.
    pub(crate) arrives_until: Option<Instant>,
    pub(crate) live: Indices,
    pub(crate) trash: Indices,
    /// Claims of evicted or distrusted nodes. They do not count, but repair may read from them.
    pub(crate) evicted: Indices,
    /// Shards that only sleeping nodes have, as far as this node remembers.
    pub(crate) asleep: Indices,
    /// Nodes that consider themselves homes of the stripe.
    pub(crate) homes: BTreeSet<NodeId>,
}

impl Census {
    /// Starts with the shards `held` by this node; `None` if there are none.
    pub(crate) fn new(me: NodeId, held: &[Held], is_ending: bool) -> Option<Self> {
        let &Held { scheme, len, vault, .. } = held.first()?;
        let [mut live, mut trash, evicted, asleep]: [Indices; 4] = Default::default();
        for shard in held {
            let place = if shard.state == ShardState::Live { &mut live } else { &mut trash };
            place.entry(me).or_default().insert(shard.index);
        }
        let complete = held.iter().any(|shard| shard.complete);
        let claim = Claim::Unknown;
        let homes = BTreeSet::new();
        let arrives_until = None;
        Some(Self {
            scheme,
            len,
            vault,
            is_ending,
            complete,
            claim,
            arrives_until,
            live,
            trash,
            evicted,
            asleep,
            homes,
        })
    }

    /// Adds a peer's answer, without the indices that the scheme does not have.
    pub(crate) fn add(&mut self, node: NodeId, live: &[u32], trash: &[u32]) {
        for (place, named) in [(&mut self.live, live), (&mut self.trash, trash)] {
            for index in named.iter().map(|index| *index as usize).filter(|index| *index < self.scheme.n()) {
                place.entry(node).or_default().insert(index);
            }
        }
    }

    /// Stops counting anything that `node` claims.
    pub(crate) fn discount(&mut self, node: NodeId) {
        self.homes.remove(&node);
        for index in [self.live.remove(&node), self.trash.remove(&node)].into_iter().flatten().flatten() {
            self.evicted.entry(node).or_default().insert(index);
        }
    }

    /// Stops counting one shard that `node` claims.
    pub(crate) fn disbelieve(&mut self, node: NodeId, index: usize) {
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

    /// Whether a node claims a shard, live or in its trash.
    pub(crate) fn claims(&self, node: &NodeId, index: usize) -> bool {
        has(&self.live, node, index) || has(&self.trash, node, index)
    }

    /// The facts for a plan, without stand-ins.
    pub(super) fn facts<'a>(&'a self, walk: &'a [NodeId], up: &'a BTreeSet<NodeId>) -> StripeFacts<'a> {
        let &Self { scheme, complete, ref live, ref asleep, ref trash, ref evicted, .. } = self;
        StripeFacts { scheme, walk, stand_ins: &[], up, live, asleep, trash, evicted, complete }
    }
}

pub(crate) fn has(held: &Indices, node: &NodeId, index: usize) -> bool {
    held.get(node).is_some_and(|indices| indices.contains(&index))
}

/// Each shard with its node.
pub(crate) fn shards(held: &Indices) -> impl Iterator<Item = (NodeId, usize)> {
    held.iter().flat_map(|(node, indices)| indices.iter().map(|index| (*node, *index)))
}

/// The indices of the shards that are not in the trash.
pub(crate) fn live_indices(held: &[Held]) -> impl Iterator<Item = usize> {
    held.iter().filter(|held| held.state == ShardState::Live).map(|held| held.index)
}
