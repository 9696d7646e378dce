//! The inputs of repair's decisions besides the stripes themselves: the membership view, peer scores, settings and
//! time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::stripe::Scheme;
use tokio::time::Instant;

use super::refusals::{Refusals, RefusingNodes};
use crate::config::Config;
use crate::membership::View;
use crate::membership::scores::{PeerScores, Trust};

/// The cluster as one node sees it at one moment.
pub(crate) struct RepairContext<'a> {
    /// The members, and which of them are up.
    pub(crate) view: Arc<View>,
    /// How far each peer is trusted.
    pub(crate) scores: &'a PeerScores,
    /// The peers that refused shards lately.
    pub(crate) refusals: &'a Refusals,
    /// The operator's settings.
    pub(crate) config: &'a Config,
    /// Whether this node is leaving the cluster.
    pub(crate) leaving: bool,
    /// Whether this node has so little free space that it gives up old copies of moved shards early.
    pub(crate) is_short_of_space: bool,
    /// Time since this node started.
    pub(crate) uptime: Duration,
    /// The current time.
    pub(crate) now: Instant,
}

impl RepairContext<'_> {
    /// Returns the stripe's preference list: all nodes of the ring in its order.
    pub(crate) fn preference_list(&self, stripe: &StripeId, scheme: Scheme) -> Vec<NodeId> {
        self.view.ring.stripe_preference_list(stripe, scheme).iter().collect()
    }

    /// Returns whether a node's shards can count: it is up, is still a member, and is not excluded for failing audits.
    pub(crate) fn is_usable(&self, node: &NodeId) -> bool {
        self.view.is_up(node) && !self.view.is_gone(node) && self.scores.trust(node) != Trust::Excluded
    }

    /// Returns whether `node` has free space and is not among those `refusing`.
    pub(crate) fn accepts(&self, node: &NodeId, refusing: &RefusingNodes) -> bool {
        self.view.table.takes_shards(node) && !refusing.contains(node)
    }

    /// Returns whether too few nodes are up to hold all n shards of a stripe. A node qualifies if it already holds a
    /// shard or has free space. Two nodes suffice for three copies, if the cluster has settled on two.
    pub(crate) fn lacks_rebuild_targets(&self, scheme: Scheme, holds_shard: impl Fn(&NodeId) -> bool) -> bool {
        let can_hold_shard = |node: &&NodeId| holds_shard(node) || self.view.table.takes_shards(node);
        let possible_holders = self.view.up.keys().filter(can_hold_shard).take(scheme.n()).count();
        possible_holders < scheme.n() && !self.view.lacks_only_optional_copy(scheme, possible_holders)
    }

    /// Returns the nodes that an upload of the stripe would choose now, and the full ones that it would skip.
    pub(crate) fn likely_holders(&self, stripe: &StripeId, scheme: Scheme) -> BTreeSet<NodeId> {
        self.first_preferred(stripe, scheme, scheme.n(), |_| true)
    }

    /// Returns the nodes worth searching for the stripe's shards: the likely holders, the next n nodes, which may once
    /// have been their fallbacks, and the nodes that are leaving.
    pub(crate) fn nearby(&self, stripe: &StripeId, scheme: Scheme) -> BTreeSet<NodeId> {
        let mut nodes = self.first_preferred(stripe, scheme, 2 * scheme.n(), |_| true);
        nodes.extend(self.view.up_off_ring());
        nodes
    }

    /// Walks the stripe's preference list, skipping the nodes that are down, until it has passed `count` nodes that
    /// have free space and are `trusted`. Returns all nodes passed, including the full and the untrusted ones.
    pub(crate) fn first_preferred(
        &self,
        stripe: &StripeId,
        scheme: Scheme,
        count: usize,
        trusted: impl Fn(&NodeId) -> bool,
    ) -> BTreeSet<NodeId> {
        let mut nodes = BTreeSet::new();
        let mut eligible_count = 0;
        for node in self.view.ring.stripe_preference_list(stripe, scheme).among(self.view.up_on_ring()).iter() {
            if eligible_count == count {
                break;
            }
            if self.view.table.takes_shards(&node) && trusted(&node) {
                eligible_count += 1;
            }
            nodes.insert(node);
        }
        nodes
    }
}
