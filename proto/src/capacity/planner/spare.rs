//! Decides whether a scheme leaves a *spare node*, onto which repair can rebuild the shards of a node that has failed.
//!
//! A node holds at most one shard of each stripe. If stripes are as wide as the cluster, a dead node's shards therefore
//! have nowhere to go until a person adds a node, which may take months. A narrower scheme that is repaired within days
//! is more durable then, although it has less parity.

use super::{SchemePlanner, capacity_for_stripes};
use crate::stripe::Scheme;

/// The width of 2+2, the narrowest erasure code. Only plain copies are narrower, and they cost a third of the capacity.
/// So a scheme of this width needs no spare node, and only clusters of five or more nodes keep one.
const NARROWEST_CODE_WIDTH: usize = 4;

/// The fraction of a scheme's capacity that must remain without the largest node. Shares fill at most four fifths of
/// the capacity, and are seldom all full. The rule goes by capacity and not by the stored data, because a cluster
/// chooses its scheme while it is nearly empty, and does not give up parity later.
const MIN_CAPACITY_AFTER_FAILURE: f64 = 2.0 / 3.0;

impl SchemePlanner {
    /// Returns the most bytes of files for which the other nodes can rebuild the shards of any one node. It is 0 if
    /// stripes are as wide as the cluster.
    #[must_use]
    pub fn capacity_with_spare_node(&self, scheme: Scheme) -> u64 {
        let without_largest = self.nodes.iter().skip(1).map(|node| node.capacity);
        capacity_for_stripes(without_largest.collect(), scheme.k(), scheme.n())
    }

    /// Whether the other nodes have the capacity to rebuild the shards of any one node, if stripes have this scheme.
    #[must_use]
    pub fn leaves_spare_node(&self, scheme: Scheme) -> bool {
        let remaining_bytes = self.capacity_with_spare_node(scheme) as f64;
        remaining_bytes > 0.0 && remaining_bytes >= MIN_CAPACITY_AFTER_FAILURE * self.capacity(scheme) as f64
    }

    /// Whether a scheme is narrow enough to be a default: it leaves a spare node, or is no wider than 2+2.
    pub(crate) fn is_narrow_enough(&self, scheme: Scheme) -> bool {
        scheme.n() <= NARROWEST_CODE_WIDTH || self.leaves_spare_node(scheme)
    }

    /// Returns the scheme that an empty cluster adopts if all of these nodes join at once.
    pub(crate) fn founding_scheme(&self) -> Scheme {
        let best = self.ranked_schemes().into_iter().find(|scheme| self.is_narrow_enough(*scheme));
        best.unwrap_or(super::replication_scheme(1))
    }
}
