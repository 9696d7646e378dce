//! Decides which members the client trusts most.
//!
//! A node is *vetted* once it has been known for 30 days, or the cluster key has confirmed it. New nodes are trusted
//! less, since one inviter could add many at once. They are left out only if the cluster can work without them.

use std::collections::BTreeSet;

use potluck_proto::id::NodeId;
use potluck_proto::member::AgedNodes;

use super::Members;

impl Members {
    /// Sets which nodes have been members long enough to be vetted.
    pub(crate) fn set_aged_nodes(&self, aged_nodes: AgedNodes) {
        let mut state = self.state.lock();
        if state.aged_nodes != aged_nodes {
            state.aged_nodes = aged_nodes;
            state.capacity_models = None;
        }
    }

    /// Whether a node is vetted, and so no longer counts as new.
    pub(crate) fn is_vetted(&self, node: &NodeId) -> bool {
        let state = self.state.lock();
        state.aged_nodes.is_vetted(&state.table, node)
    }

    /// Whether some nodes are unvetted, and the vetted ones are enough to do without them.
    pub(crate) fn can_exclude_unvetted(&self) -> bool {
        let state = self.state.lock();
        state.aged_nodes.vetted_count_if_sufficient(&state.table).is_some()
    }

    /// Returns the members that are up, without the unvetted ones if those can be excluded.
    pub(crate) fn up_nodes_preferring_vetted(&self) -> BTreeSet<NodeId> {
        let mut up_nodes = self.view().up;
        if self.can_exclude_unvetted() {
            up_nodes.retain(|node| self.is_vetted(node));
        }
        up_nodes
    }
}
