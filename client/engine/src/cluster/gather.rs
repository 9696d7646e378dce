//! Decides which shards to request from which nodes in order to read ranges of a stripe. Sends nothing.
//!
//! Each wanted data shard is first requested from its likely holder. If that node is away or slow, the read requests
//! the *column*: the same range of k siblings, from which the missing range is rebuilt. If the likely holders do not
//! have the shard, the read searches for other holders in widening circles. The read begins with the column if
//! shards in this house make that cheaper.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use potluck_proto::id::NodeId;
use potluck_proto::stripe::Scheme;

/// How a fetch failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    /// The node is unreachable, timed out or is busy. It may have the shard.
    Away,
    /// The node answered that it does not have the shard, or sent something else.
    NotThere,
}

/// How far a search goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Circle {
    /// The first nodes of the walk.
    Walk,
    /// All nodes that are up.
    Up,
    /// All members, including those that seem to be away.
    All,
}

/// How far away a holder is. The steps are coarse, so that reads still spread over the friends' uplinks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Distance {
    House,
    Near,
    Far,
    /// There is no connection, so the node may be away.
    Unknown,
}

/// What to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    /// Ask `node` for bytes `range` of shard `index`.
    Fetch { index: usize, node: NodeId, range: Range<u64> },
    /// Ask the nodes in this circle which shards they hold.
    Search(Circle),
}

/// The result of a read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    /// Every wanted range has arrived.
    Direct,
    /// Rebuild the range `column` of the `missing` shards from the shards in `from`.
    Rebuild {
        /// Covers the wanted ranges of all missing shards.
        column: Range<u64>,
        /// k shards that were fetched.
        from: Vec<usize>,
        /// Wanted shards that were not fetched.
        missing: Vec<usize>,
    },
    /// No node is left to ask.
    Failed {
        /// Distinct shards fetched.
        reachable: usize,
    },
}

#[derive(Debug)]
struct Asked {
    index: usize,
    node: NodeId,
    range: Range<u64>,
    slow: bool,
}

/// A read in progress.
#[derive(Debug)]
pub(super) struct Gather {
    scheme: Scheme,
    wanted: BTreeMap<usize, Range<u64>>,
    got: Vec<(usize, Range<u64>)>,
    /// The range to request from siblings, once a rebuild is needed.
    column: Option<Range<u64>>,
    /// Each shard's possible holders, likeliest first, with their failures.
    holders: Vec<Vec<(NodeId, Option<Failure>)>>,
    /// The distances of the likely holders.
    distances: BTreeMap<NodeId, Distance>,
    /// The column takes fewer bytes over the line than the wanted ranges do.
    prefers_column: bool,
    asked: Vec<Asked>,
    searched: Option<Circle>,
    /// The widest circle allowed. Absent nodes cost time, so they are the last resort.
    widest: Circle,
    searching: bool,
    search_slow: bool,
}

fn covers(outer: &Range<u64>, inner: &Range<u64>) -> bool {
    outer.start <= inner.start && inner.end <= outer.end
}

impl Gather {
    /// A read of these ranges of data shards. `likely` lists the likely holders by shard index.
    pub(super) fn new(scheme: Scheme, wanted: BTreeMap<usize, Range<u64>>, likely: Vec<Vec<NodeId>>) -> Self {
        let mut holders: Vec<Vec<_>> =
            likely.into_iter().map(|nodes| nodes.into_iter().map(|node| (node, None)).collect()).collect();
        holders.resize_with(scheme.n(), Vec::new);
        Self {
            scheme,
            wanted,
            got: Vec::new(),
            column: None,
            holders,
            distances: BTreeMap::new(),
            prefers_column: false,
            asked: Vec::new(),
            searched: None,
            widest: Circle::Up,
            searching: false,
            search_slow: false,
        }
    }

    /// Lets the read prefer near holders.
    pub(super) fn with_distances(mut self, distance: impl Fn(&NodeId) -> Distance) -> Self {
        self.distances = self.holders.iter().flatten().map(|(node, _)| (*node, distance(node))).collect();
        let is_here = |index: usize| self.untried(index).is_some_and(|node| self.distances[&node] == Distance::House);
        let direct: u64 = self.missing().filter(|(index, _)| !is_here(*index)).map(|(_, it)| it.end - it.start).sum();
        let siblings = self.scheme.k().saturating_sub((0..self.scheme.n()).filter(|index| is_here(*index)).count());
        // A node without a connection may be in this house too.
        let crosses = self.distances.values().any(|it| matches!(it, Distance::Near | Distance::Far));
        self.prefers_column = crosses && self.span().is_some_and(|it| (it.end - it.start) * (siblings as u64) < direct);
        self
    }

    /// The range that covers all missing ones.
    fn span(&self) -> Option<Range<u64>> {
        Some(self.missing().map(|(_, range)| range.start).min()?..self.missing().map(|(_, range)| range.end).max()?)
    }

    fn missing(&self) -> impl Iterator<Item = (usize, &Range<u64>)> {
        self.wanted.iter().map(|(index, range)| (*index, range)).filter(|(index, range)| !self.has(*index, range))
    }

    fn has(&self, index: usize, range: &Range<u64>) -> bool {
        self.got.iter().any(|(got, bytes)| *got == index && covers(bytes, range))
    }

    /// A holder of shard `index` that has not failed and is not being asked for it.
    fn untried(&self, index: usize) -> Option<NodeId> {
        let idle = |node: &NodeId| !self.asked.iter().any(|asked| asked.index == index && asked.node == *node);
        self.holders[index].iter().find(|(node, failure)| failure.is_none() && idle(node)).map(|(node, _)| *node)
    }

    /// Whether a fetch that is not slow covers this range of shard `index`.
    fn pending(&self, index: usize, range: &Range<u64>) -> bool {
        self.asked.iter().any(|asked| asked.index == index && !asked.slow && covers(&asked.range, range))
    }

    /// Returns the next action and marks it as started.
    pub(super) fn next(&mut self) -> Option<Action> {
        if self.outcome().is_some() {
            return None;
        }
        if self.prefers_column {
            return self.next_of_column();
        }
        let mut column_needed = self.column.is_some();
        let mut search_needed = false;
        let mut direct = None;
        for (index, range) in self.missing() {
            if self.pending(index, range) {
                continue;
            }
            let slow = self.asked.iter().any(|asked| asked.index == index);
            match self.untried(index) {
                Some(node) if !slow => {
                    direct = Some(Action::Fetch { index, node, range: range.clone() });
                    break;
                }
                _ => {}
            }
            let not_there = !slow
                && !self.holders[index].is_empty()
                && self.holders[index].iter().all(|(_, failure)| *failure == Some(Failure::NotThere));
            if not_there && self.searched.is_none() {
                search_needed = true;
            } else if not_there && self.searching && !self.search_slow {
                // Wait for the search.
            } else {
                column_needed = true;
            }
        }
        if let Some(action) = direct {
            return Some(self.begin(action));
        }
        if search_needed {
            return Some(self.search());
        }
        if column_needed { self.next_of_column() } else { None }
    }

    fn next_of_column(&mut self) -> Option<Action> {
        let column = match &self.column {
            Some(column) => column.clone(),
            None => self.column.insert(self.span()?).clone(),
        };
        let covered = |index: usize| self.has(index, &column) || self.pending(index, &column);
        let n = self.scheme.n();
        if (0..n).filter(|&index| covered(index)).count() >= self.scheme.k() {
            return None;
        }
        let open: Vec<(usize, NodeId)> =
            (0..n).filter(|&index| !covered(index)).filter_map(|index| Some((index, self.untried(index)?))).collect();
        let found =
            open.into_iter().min_by_key(|(_, node)| self.distances.get(node).copied().unwrap_or(Distance::Near));
        match found {
            Some((index, node)) => Some(self.begin(Action::Fetch { index, node, range: column })),
            None if !self.searching && self.searched < Some(self.widest) => {
                // Ask absent nodes only when no fetch in flight could still help.
                (self.searched < Some(Circle::Up) || self.asked.is_empty()).then(|| self.search())
            }
            None => None,
        }
    }

    fn begin(&mut self, action: Action) -> Action {
        if let Action::Fetch { index, node, range } = &action {
            self.asked.push(Asked { index: *index, node: *node, range: range.clone(), slow: false });
        }
        action
    }

    fn search(&mut self) -> Action {
        let circle = match self.searched {
            None => Circle::Walk,
            Some(Circle::Walk) => Circle::Up,
            Some(_) => Circle::All,
        };
        (self.searched, self.searching, self.search_slow) = (Some(circle), true, false);
        Action::Search(circle)
    }

    /// A fetch returned the requested bytes.
    pub(super) fn arrived(&mut self, index: usize, node: NodeId, range: Range<u64>) {
        self.asked.retain(|asked| !(asked.index == index && asked.node == node));
        self.got.push((index, range));
    }

    pub(super) fn failed(&mut self, index: usize, node: NodeId, failure: Failure) {
        self.asked.retain(|asked| !(asked.index == index && asked.node == node));
        if let Some(holder) = self.holders[index].iter_mut().find(|(holder, _)| *holder == node) {
            holder.1 = Some(failure);
        }
    }

    /// A fetch takes longer than usual.
    pub(super) fn slow(&mut self, index: usize, node: NodeId) {
        let asked = self.asked.iter_mut().filter(|asked| asked.index == index && asked.node == node);
        asked.for_each(|asked| asked.slow = true);
    }

    /// A search found that `node` holds these shards.
    pub(super) fn found(&mut self, node: NodeId, indices: impl IntoIterator<Item = usize>) {
        for index in indices {
            if let Some(holders) = self.holders.get_mut(index)
                && !holders.iter().any(|(holder, _)| *holder == node)
            {
                holders.push((node, None));
            }
        }
    }

    /// Stops waiting for a slow search.
    pub(super) fn search_slow(&mut self) {
        self.search_slow = true;
    }

    pub(super) fn search_ended(&mut self) {
        self.searching = false;
    }

    /// Starts another round: retries the nodes that were away, and widens the search to absent nodes.
    pub(super) fn again(&mut self) {
        (self.searched, self.widest) = (None, Circle::All);
        for holder in self.holders.iter_mut().flatten() {
            if holder.1 == Some(Failure::Away) {
                holder.1 = None;
            }
        }
    }

    /// The result, once enough has arrived. Only [`Gather::verdict`] reports failure.
    pub(super) fn outcome(&self) -> Option<Outcome> {
        let missing: BTreeSet<usize> = self.missing().map(|(index, _)| index).collect();
        if missing.is_empty() {
            return Some(Outcome::Direct);
        }
        let column = self.column.as_ref()?;
        let from: Vec<usize> =
            (0..self.scheme.n()).filter(|&index| self.has(index, column)).take(self.scheme.k()).collect();
        if from.len() == self.scheme.k() {
            return Some(Outcome::Rebuild { column: column.clone(), from, missing: missing.into_iter().collect() });
        }
        None
    }

    /// The result, once [`Gather::next`] returns nothing; `None` while calls are in flight.
    pub(super) fn verdict(&self) -> Option<Outcome> {
        self.outcome().or_else(|| {
            let idle = self.asked.is_empty() && !self.searching;
            let different: BTreeSet<usize> = self.got.iter().map(|(index, _)| *index).collect();
            idle.then_some(Outcome::Failed { reachable: different.len() })
        })
    }
}

#[cfg(test)]
mod tests;
