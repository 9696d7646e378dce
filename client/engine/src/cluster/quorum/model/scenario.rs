//! Test inputs for the model check of head replication. That check (`model.rs`) tries every order of events, to show
//! that an acknowledged head is never silently lost while nodes join and leave.
//!
//! A *scenario* says which nodes join and leave. It is a sequence of *replica lists*, each the set of nodes that keep
//! the vault's heads for a time. Nodes are numbered from 0, so `[[0, 1, 2], [1, 2, 3]]` says that node 3 replaces node
//! 0.

/// Most nodes in a scenario.
pub(super) const NODES: usize = 6;

/// A node of the scenario, below `NODES`.
pub(super) type NodeIndex = usize;

/// A position in `Scenario::lists`.
pub(super) type ListIndex = usize;

/// How nodes drop out of the replica list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Departure {
    /// A node is removed from the list first. It stops only after a quorum of the new list has caught up.
    Orderly,
    /// A node fails first, and is removed afterwards.
    Sudden,
}

/// How the replica list changes during one model check.
#[derive(Debug)]
pub(super) struct Scenario {
    /// The successive replica lists.
    pub(super) lists: &'static [&'static [u8]],
    pub(super) departure: Departure,
}

/// One node joins, then the first is lost for good.
pub(super) const ONE_JOINS_ONE_LOST: Scenario =
    Scenario { lists: &[&[0, 1, 2], &[0, 1, 2, 3], &[1, 2, 3]], departure: Departure::Sudden };

/// The replica list never changes.
pub(super) const ALL_STAY: Scenario = Scenario { lists: &[&[0, 1, 2]], departure: Departure::Sudden };

/// A whole quorum is lost at once and replaced.
pub(super) const TWO_ARE_LOST: Scenario = Scenario { lists: &[&[0, 1, 2], &[2, 3, 4]], departure: Departure::Sudden };

/// Two nodes leave in an orderly way, and are replaced.
pub(super) const TWO_LEAVE: Scenario =
    Scenario { lists: &[&[0, 1, 2, 3], &[1, 3, 4, 5]], departure: Departure::Orderly };

/// Three nodes join at once.
pub(super) const THREE_JOIN: Scenario =
    Scenario { lists: &[&[0, 1, 2], &[0, 1, 2, 3, 4, 5]], departure: Departure::Sudden };

impl Scenario {
    /// Returns the first list that includes a node, or `None` if the node is not in the scenario.
    pub(super) fn first_list_of(&self, node: NodeIndex) -> Option<ListIndex> {
        self.lists.iter().position(|list| list.contains(&(node as u8)))
    }

    /// Whether a node is in this list or in an earlier one.
    pub(super) fn has_joined_by(&self, list: ListIndex, node: NodeIndex) -> bool {
        self.first_list_of(node).is_some_and(|first_list| first_list <= list)
    }

    /// Returns the nodes that are in any of the lists.
    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeIndex> {
        (0..NODES).filter(|node| self.first_list_of(*node).is_some())
    }

    /// Whether a node was in an earlier list but is not in this one.
    pub(super) fn is_removed_in(&self, list: ListIndex, node: NodeIndex) -> bool {
        self.first_list_of(node).is_some_and(|first| first < list) && !self.lists[list].contains(&(node as u8))
    }

    /// Whether a node leaves for good: it was in some list, but is not in the last.
    pub(super) fn departs(&self, node: NodeIndex) -> bool {
        self.is_removed_in(self.lists.len() - 1, node)
    }
}
