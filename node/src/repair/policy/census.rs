//! A *census* records which node claims which shards of a stripe.
//!
//! An *assessment* asks peers about a batch of stripes and fills in their censuses, from which repair is planned. An
//! answer is only a claim; audits verify it. A shard is *live* if it is not in its holder's trash.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::stripe::Scheme;
use tokio::time::Instant;

use super::plan::StripeFacts;
use crate::store::{ShardInfo, ShardState, VaultTag};
use crate::throttle::cost::shard_cost;

/// A set of nodes for each stripe.
pub(crate) type NodesByStripe = BTreeMap<StripeId, BTreeSet<NodeId>>;

/// Shard indices, by the node that has them.
type Indices = BTreeMap<NodeId, BTreeSet<usize>>;

/// The result of asking peers about a batch of stripes.
#[derive(Debug, Default)]
pub(crate) struct CensusBatch {
    /// The nodes that were asked about each stripe at first. A search that finds too few shards goes on to ask all
    /// other nodes, which are not added here.
    pub(crate) asked: NodesByStripe,
    /// The census of each of those stripes that this node holds.
    pub(crate) stripes: BTreeMap<StripeId, Census>,
    /// The lineage of this node and of each node asked, or `None` if that node did not answer. A lineage is an id of a
    /// node's store that changes whenever shards may have been lost.
    pub(crate) lineages: BTreeMap<NodeId, Option<Bytes>>,
}

impl CensusBatch {
    pub(super) fn was_asked(&self, node: &NodeId, stripe: &StripeId) -> bool {
        self.asked.get(stripe).is_some_and(|nodes| nodes.contains(node))
    }

    /// Returns the stripes that have too few distinct shards, live or in the trash. `enough` gives the number that a
    /// stripe should have, and `believed` says whether a node's claim to the shard with some index counts.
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

/// What the inventory says about a stripe that is not known to have had k shards: does a committed head refer to it? If
/// not, it may be an abandoned upload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HeadReference {
    /// No. This node's inventory is up to date and does not list the stripe, though a later head may refer to it.
    Unreferenced,
    /// Probably not. This node's inventory does not list the stripe, but may have missed a head.
    InventoryIncomplete,
    /// Unknown, because this node does not keep the vault's inventory.
    NoInventory,
}

/// Which node claims which shards of one stripe.
#[derive(Debug, Clone)]
pub(crate) struct Census {
    pub(crate) scheme: Scheme,
    /// Bytes of each shard.
    pub(crate) shard_len: u32,
    pub(crate) vault: VaultTag,
    /// Whether the vault is scheduled for deletion.
    pub(crate) is_vault_being_deleted: bool,
    /// Whether some holder has once confirmed k shards, or lists the stripe in its inventory. If not, missing shards
    /// need not mean a loss, because the upload may never have finished.
    pub(crate) was_ever_readable: bool,
    /// Only meaningful if `was_ever_readable` is false.
    pub(crate) head_reference: HeadReference,
    /// The time until which the writer may still be uploading the other shards.
    pub(crate) upload_deadline: Option<Instant>,
    /// The live shards that count.
    pub(crate) live: Indices,
    /// The shards in the trash, from which they can be revived.
    pub(crate) trash: Indices,
    /// Claims of evicted or distrusted nodes, and claims that have failed an audit. They do not count, but repair may
    /// read these shards.
    pub(crate) uncounted: Indices,
    /// Shards that only temporarily absent nodes have, as far as this node remembers.
    pub(crate) absent: Indices,
    /// Nodes that consider themselves homes of the stripe.
    pub(crate) homes: BTreeSet<NodeId>,
}

impl Census {
    /// Starts a census with this node's own shards. Returns `None` if there are none.
    pub(crate) fn new(me: NodeId, held: &[ShardInfo], is_vault_being_deleted: bool) -> Option<Self> {
        let &ShardInfo { scheme, len, vault, .. } = held.first()?;
        let mut census = Self {
            scheme,
            shard_len: len,
            vault,
            is_vault_being_deleted,
            was_ever_readable: held.iter().any(|shard| shard.complete),
            head_reference: HeadReference::NoInventory,
            upload_deadline: None,
            live: Indices::new(),
            trash: Indices::new(),
            uncounted: Indices::new(),
            absent: Indices::new(),
            homes: BTreeSet::new(),
        };
        for shard in held {
            let claims = if shard.state == ShardState::Live { &mut census.live } else { &mut census.trash };
            claims.entry(me).or_default().insert(shard.index);
        }
        Some(census)
    }

    /// Adds a peer's answer. Ignores indices that the scheme does not have.
    pub(crate) fn add(&mut self, node: NodeId, live: &[u32], trash: &[u32]) {
        for (claims, indices) in [(&mut self.live, live), (&mut self.trash, trash)] {
            for index in indices.iter().map(|index| *index as usize).filter(|index| *index < self.scheme.n()) {
                claims.entry(node).or_default().insert(index);
            }
        }
    }

    /// Stops counting anything that `node` claims.
    pub(crate) fn ignore_node(&mut self, node: NodeId) {
        self.homes.remove(&node);
        for index in [self.live.remove(&node), self.trash.remove(&node)].into_iter().flatten().flatten() {
            self.uncounted.entry(node).or_default().insert(index);
        }
    }

    /// Stops counting one shard that `node` claims.
    pub(crate) fn ignore_claim(&mut self, node: NodeId, index: usize) {
        for held in [&mut self.live, &mut self.trash] {
            let Some(indices) = held.get_mut(&node) else { continue };
            if indices.remove(&index) {
                self.uncounted.entry(node).or_default().insert(index);
            }
            if indices.is_empty() {
                held.remove(&node);
            }
        }
    }

    /// Returns whether a node claims a shard, live or in its trash.
    pub(crate) fn claims(&self, node: &NodeId, index: usize) -> bool {
        has(&self.live, node, index) || has(&self.trash, node, index)
    }

    /// Returns the planner's input, with empty `rebuild_targets`.
    pub(super) fn facts<'a>(&'a self, preference_list: &'a [NodeId], up: &'a BTreeSet<NodeId>) -> StripeFacts<'a> {
        let &Self { scheme, was_ever_readable, ref live, ref absent, ref trash, ref uncounted, .. } = self;
        StripeFacts {
            scheme,
            preference_list,
            rebuild_targets: &[],
            up,
            live,
            absent,
            trash,
            uncounted,
            was_ever_readable,
        }
    }
}

/// Returns whether `node` has the shard with this index.
pub(crate) fn has(held: &Indices, node: &NodeId, index: usize) -> bool {
    held.get(node).is_some_and(|indices| indices.contains(&index))
}

/// Iterates over all shards, each as its node and index.
pub(crate) fn shards(held: &Indices) -> impl Iterator<Item = (NodeId, usize)> {
    held.iter().flat_map(|(node, indices)| indices.iter().map(|index| (*node, *index)))
}

/// Iterates over the indices of the shards that are not in the trash.
pub(crate) fn live_indices(held: &[ShardInfo]) -> impl Iterator<Item = usize> {
    held.iter().filter(|held| held.state == ShardState::Live).map(|held| held.index)
}

/// Returns the bytes that a stripe's repair is charged to the background rate limit: k shards are fetched, and one is
/// placed for each of the plan's `steps`.
pub(crate) fn repair_cost(census: &Census, steps: usize) -> u64 {
    (shard_cost(census.shard_len as usize) * (census.scheme.k() + steps)) as u64
}
