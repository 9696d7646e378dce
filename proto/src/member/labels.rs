//! The labels by which messages and the web UI refer to nodes.
//!
//! Nodes choose their own names, which need not be unique. A *label* is a name that is safe to put into a sentence.

use std::collections::BTreeMap;

use super::MemberTable;
use crate::human::escape_controls;
use crate::id::NodeId;
use crate::text::node_name::{NodeName, is_one_word};

/// A read-only view of the nodes' names and labels.
#[derive(Debug, Clone, Copy)]
pub struct NodeNames<'a> {
    pub(super) table: &'a MemberTable,
}

impl MemberTable {
    /// Returns a view of the nodes' names and labels.
    #[must_use]
    pub fn names(&self) -> NodeNames<'_> {
        NodeNames { table: self }
    }
}

impl<'a> NodeNames<'a> {
    /// Returns the name that a node gives itself. Text for people uses a label instead.
    #[must_use]
    pub fn name(self, node: &NodeId) -> Option<&'a str> {
        self.node_name(node).map(NodeName::as_str)
    }

    /// Returns a label for every node with a record: `"attic"`, or `"attic" (1a2b3c4d)` if two names are alike, or the
    /// short id of a node without a name.
    #[must_use]
    pub fn labels(self) -> BTreeMap<NodeId, String> {
        self.labels_by(NodeName::quoted)
    }

    /// Like `labels`, but a name of one word has no quotes. Any other name could pass for a part of the sentence.
    pub(crate) fn word_labels(self) -> BTreeMap<NodeId, String> {
        self.labels_by(|name| if is_one_word(name.as_str()) { name.as_str().into() } else { name.quoted() })
    }

    fn labels_by(self, show: impl Fn(&NodeName) -> String) -> BTreeMap<NodeId, String> {
        let mut name_counts = BTreeMap::<String, usize>::new();
        for node in self.table.records.keys() {
            *name_counts
                .entry(self.node_name(node).map_or_else(|| node.short(), NodeName::comparison_key))
                .or_default() += 1;
        }
        let label = |node: &NodeId| match self.node_name(node) {
            Some(name) if name_counts.get(&name.comparison_key()) == Some(&1) => show(name),
            Some(name) => format!("{} ({})", show(name), node.short()),
            None => node.short(),
        };
        self.table.records.keys().map(|node| (*node, label(node))).collect()
    }

    /// Returns a node's label for the web UI: its bare name, such as `attic`, or its owner's name if it has none. If
    /// two names are alike, the owner follows in brackets. It never includes an id, so it may not be unique.
    #[must_use]
    pub fn plain_label(self, node: &NodeId) -> String {
        // A node's zone is the name of its owner.
        let owner = self.table.record(node).map_or("unknown".into(), |record| escape_controls(record.cert.zone()));
        let Some(name) = self.node_name(node) else { return owner };
        let is_alike =
            |other: &NodeId| self.node_name(other).is_some_and(|other| other.comparison_key() == name.comparison_key());
        let is_ambiguous =
            self.table.members().map(|record| record.node()).any(|other| other != *node && is_alike(&other));
        if is_ambiguous {
            format!("{} ({owner}'s)", escape_controls(name.as_str()))
        } else {
            escape_controls(name.as_str())
        }
    }

    pub(super) fn node_name(self, node: &NodeId) -> Option<&'a NodeName> {
        self.table.advertisement(node)?.content.display_name.as_ref()
    }
}
