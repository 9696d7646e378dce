//! Tracks the *holders*, the nodes that may have a stripe's shards, during a read. If they are too few, a *search* asks
//! more nodes which shards they have, and is widened step by step.
//!
//! The first holders are partly a guess: shard i is expected on the stripe's i-th home. All times are durations since
//! the read schedule began.

use std::time::Duration;

use potluck_proto::id::NodeId;

/// How long a read waits for a search before it rebuilds the missing range from other shards.
const SEARCH_WAIT: Duration = Duration::from_millis(500);

/// How far a search goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::cluster) enum SearchScope {
    /// The first nodes of the stripe's preference list.
    Preferred,
    /// All nodes that are up.
    Up,
    /// All members, including those that seem to be down.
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

/// The possible holders of one stripe and the progress of the search for more, shared by the stripe's current reads.
#[derive(Debug, Default)]
pub(super) struct HolderSearch {
    all: Vec<Holder>,
    /// The widest search that has begun.
    searched: Option<SearchScope>,
    /// When the running search began.
    searching_since: Option<Duration>,
    /// A search may also ask nodes that seem to be down. They cost time, so only a read's second attempt does.
    asks_absent: bool,
    /// A node lacked the shard that it was expected to have.
    guessed_wrong: bool,
}

impl HolderSearch {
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

    /// Records that a node has answered, but not with this shard.
    pub(super) fn on_refused(&mut self, index: usize, node: NodeId) {
        self.guessed_wrong = true;
        for holder in &mut self.all {
            holder.has_failed |= holder.index == index && holder.node == node;
        }
    }

    /// Records that a node is unreachable.
    pub(super) fn on_unreachable(&mut self, node: NodeId) {
        for holder in &mut self.all {
            holder.has_failed |= holder.node == node;
        }
    }

    /// Begins a second attempt. It forgets the holders that have failed, so that a new search can add them again, and
    /// lets that search reach nodes that seem to be down.
    pub(super) fn start_over(&mut self) {
        self.all.retain(|holder| !holder.has_failed);
        self.searched = None;
        self.asks_absent = true;
    }

    /// Whether a node has lacked its expected shard, which suggests that shards have moved, and no search has begun
    /// yet.
    pub(super) fn are_outdated(&self) -> bool {
        self.guessed_wrong && self.searched.is_none()
    }

    /// Begins the next wider search, if there is one. `may_succeed` says that a pending request could still complete
    /// the read, in which case nodes that seem to be down are not asked.
    pub(super) fn widen(&mut self, may_succeed: bool, now: Duration) -> Option<SearchScope> {
        let scope = match self.searched {
            _ if self.is_searching() => return None,
            None => SearchScope::Preferred,
            Some(SearchScope::Preferred) => SearchScope::Up,
            Some(SearchScope::Up) if self.asks_absent && !may_succeed => SearchScope::All,
            Some(_) => return None,
        };
        self.searched = Some(scope);
        self.searching_since = Some(now);
        Some(scope)
    }

    pub(super) fn search_ended(&mut self) {
        self.searching_since = None;
    }

    pub(super) fn is_searching(&self) -> bool {
        self.searching_since.is_some()
    }

    /// Whether a search has begun so recently that the read should wait for it.
    pub(super) fn is_worth_waiting(&self, now: Duration) -> bool {
        self.searching_since.is_some_and(|since| now < since + SEARCH_WAIT)
    }
}
