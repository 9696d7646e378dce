//! What people call the nodes of a table.

use std::collections::BTreeMap;

use super::MemberTable;
use crate::human::harmless;
use crate::id::NodeId;
use crate::name::{NodeName, is_one_word};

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
        self.labels_by(NodeName::quoted)
    }

    /// The same, but a name of one word has no quotes. Any other name could add a statement of its own.
    pub(crate) fn word_labels(&self) -> BTreeMap<NodeId, String> {
        self.labels_by(|name| if is_one_word(name.as_str()) { name.as_str().into() } else { name.quoted() })
    }

    fn labels_by(&self, show: impl Fn(&NodeName) -> String) -> BTreeMap<NodeId, String> {
        let mut bearers = BTreeMap::<String, usize>::new();
        for node in self.records.keys() {
            *bearers.entry(self.named(node).map_or_else(|| node.short(), NodeName::likeness)).or_default() += 1;
        }
        let label = |node: &NodeId| match self.named(node) {
            Some(name) if bearers.get(&name.likeness()) == Some(&1) => show(name),
            Some(name) => format!("{} ({})", show(name), node.short()),
            None => node.short(),
        };
        self.records.keys().map(|node| (*node, label(node))).collect()
    }

    /// What a member's page calls a node: `attic`, or `attic (Ann's)` where two names are alike, or its owner's name if
    /// it has none. It has no id, so it need not be unique.
    #[must_use]
    pub fn plain_label(&self, node: &NodeId) -> String {
        let owner = self.record(node).map_or("unknown".into(), |record| harmless(record.cert.zone()));
        let Some(name) = self.named(node) else { return owner };
        let is_alike = |other: &NodeId| self.named(other).is_some_and(|other| other.likeness() == name.likeness());
        match self.members().map(|record| record.node()).any(|other| other != *node && is_alike(&other)) {
            true => format!("{} ({owner}'s)", harmless(name.as_str())),
            false => harmless(name.as_str()),
        }
    }

    fn named(&self, node: &NodeId) -> Option<&NodeName> {
        self.advertisement(node)?.said.name.as_ref()
    }
}
