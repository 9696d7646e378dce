//! What people call the nodes of a table.

use std::collections::BTreeMap;

use super::MemberTable;
use crate::id::NodeId;
use crate::name::NodeName;

impl MemberTable {
    /// The name that a node gives itself. A sentence for people takes its [label](Self::labels) instead.
    #[must_use]
    pub fn name(&self, node: &NodeId) -> Option<&str> {
        self.named(node).map(NodeName::as_str)
    }

    /// A label for every node with a record: `"attic"`, or `"attic" (1a2b3c4d)` where two names are alike, or the short
    /// id of a node without a name.
    #[must_use]
    pub fn labels(&self) -> BTreeMap<NodeId, String> {
        let mut bearers = BTreeMap::<String, usize>::new();
        for name in self.records.keys().filter_map(|node| self.named(node)) {
            *bearers.entry(name.likeness()).or_default() += 1;
        }
        let label = |node: &NodeId| match self.named(node) {
            Some(name) if bearers.get(&name.likeness()) == Some(&1) => name.quoted(),
            Some(name) => format!("{} ({})", name.quoted(), node.short()),
            None => node.short(),
        };
        self.records.keys().map(|node| (*node, label(node))).collect()
    }

    fn named(&self, node: &NodeId) -> Option<&NodeName> {
        self.whereabouts(node)?.said.name.as_ref()
    }
}
