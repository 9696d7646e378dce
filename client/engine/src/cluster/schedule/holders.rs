//! The nodes that may hold a stripe's shards, and the search for more of them in widening circles. Sends nothing.

use std::time::Duration;

use potluck_proto::id::NodeId;

/// How long a read waits for a search before it rebuilds the missing range from other shards.
const SEARCH_PATIENCE: Duration = Duration::from_millis(500);

/// How far a search goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::cluster) enum Circle {
    /// The first nodes of the walk.
    Walk,
    /// All nodes that are up.
    Up,
    /// All members, including those that seem to be away.
    All,
}

#[derive(Debug)]
struct Holder {
    index: usize,
    node: NodeId,
    has_failed: bool,
    /// Some blocks of its shard are damaged.
    is_damaged: bool,
}

/// What the current reads of one stripe know about its holders.
#[derive(Debug, Default)]
pub(super) struct Holders {
    all: Vec<Holder>,
    searched: Option<Circle>,
    /// When the running search began.
    searching: Option<Duration>,
    /// Absent nodes cost time, so only a second attempt asks them.
    asks_absent: bool,
    /// A node lacked the shard that it was expected to have.
    guessed_wrong: bool,
}

impl Holders {
    pub(super) fn add(&mut self, index: usize, node: NodeId) {
        if !self.all.iter().any(|holder| holder.index == index && holder.node == node) {
            self.all.push(Holder { index, node, has_failed: false, is_damaged: false });
        }
    }

    pub(super) fn add_damaged(&mut self, index: usize, node: NodeId) {
        self.add(index, node);
        for holder in &mut self.all {
            holder.is_damaged |= holder.index == index && holder.node == node;
        }
    }

    pub(super) fn is_damaged(&self, index: usize, node: NodeId) -> bool {
        self.all.iter().any(|holder| holder.is_damaged && holder.index == index && holder.node == node)
    }

    /// The holders that have not failed, each with the index of its shard.
    pub(super) fn usable(&self) -> impl Iterator<Item = (usize, NodeId)> {
        self.all.iter().filter(|holder| !holder.has_failed).map(|holder| (holder.index, holder.node))
    }

    pub(super) fn refused(&mut self, index: usize, node: NodeId) {
        self.guessed_wrong = true;
        for holder in &mut self.all {
            holder.has_failed |= holder.index == index && holder.node == node;
        }
    }

    pub(super) fn went_away(&mut self, node: NodeId) {
        for holder in &mut self.all {
            holder.has_failed |= holder.node == node;
        }
    }

    /// Begins a second attempt, in which every node can be found and asked again.
    pub(super) fn start_over(&mut self) {
        self.all.retain(|holder| !holder.has_failed);
        self.searched = None;
        self.asks_absent = true;
    }

    /// Whether shards have moved, and no search has looked for them yet.
    pub(super) fn are_outdated(&self) -> bool {
        self.guessed_wrong && self.searched.is_none()
    }

    /// Begins the next search, if there is one. Absent nodes are asked only if no request can still help.
    pub(super) fn widen(&mut self, has_hope: bool, now: Duration) -> Option<Circle> {
        let circle = match self.searched {
            _ if self.is_searching() => return None,
            None => Circle::Walk,
            Some(Circle::Walk) => Circle::Up,
            Some(Circle::Up) if self.asks_absent && !has_hope => Circle::All,
            Some(_) => return None,
        };
        self.searched = Some(circle);
        self.searching = Some(now);
        Some(circle)
    }

    pub(super) fn search_ended(&mut self) {
        self.searching = None;
    }

    pub(super) fn is_searching(&self) -> bool {
        self.searching.is_some()
    }

    pub(super) fn is_worth_waiting(&self, now: Duration) -> bool {
        self.searching.is_some_and(|since| now < since + SEARCH_PATIENCE)
    }
}
