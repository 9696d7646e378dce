//! The walk round the ring: a total order of all nodes for each key, computed lazily.

use std::collections::VecDeque;

use super::{NODE_BITS, Ring};
use crate::id::NodeId;

/// All nodes in the order of one key. It is cheap to create, and each use walks from the start.
#[derive(Debug, Clone, Copy)]
pub struct Walk<'a> {
    ring: &'a Ring,
    /// The first point at or after the key's position.
    start: usize,
    zone_cap: usize,
    zone_limit: usize,
    /// Restricts the walk to these nodes.
    among: Option<&'a Present>,
}

/// The subset of a ring's nodes that are present.
#[derive(Debug, Clone, Default)]
pub struct Present {
    /// Indexed by node number.
    there: Vec<bool>,
    /// Present nodes per zone.
    zone_sizes: Vec<u32>,
    count: usize,
}

impl Ring {
    /// The nodes for which `is_there` is true.
    #[must_use]
    pub fn present(&self, is_there: impl Fn(&NodeId) -> bool) -> Present {
        let there: Vec<bool> = self.nodes.iter().map(is_there).collect();
        let mut zone_sizes = vec![0; self.zone_sizes.len()];
        let zones = self.zones.iter().zip(&there).filter(|(_, there)| **there);
        zones.for_each(|(zone, _)| zone_sizes[*zone as usize] += 1);
        let count = there.iter().filter(|there| **there).count();
        Present { there, zone_sizes, count }
    }

    /// Records that a node has come or gone. `present` must belong to this ring.
    pub fn note(&self, present: &mut Present, node: &NodeId, is_there: bool) {
        let Ok(number) = self.nodes.binary_search(node) else { return };
        if std::mem::replace(&mut present.there[number], is_there) != is_there {
            let size = &mut present.zone_sizes[self.zones[number] as usize];
            (*size, present.count) =
                if is_there { (*size + 1, present.count + 1) } else { (*size - 1, present.count - 1) };
        }
    }
}

impl<'a> Walk<'a> {
    pub(super) fn new(ring: &'a Ring, start: usize, zone_cap: usize, zone_limit: usize) -> Self {
        Self { ring, start, zone_cap, zone_limit, among: None }
    }

    /// The walk as if only the `present` nodes were on the ring. Each absent home gets a stand-in, and the zone rule
    /// still holds. `present` must belong to the same ring.
    #[must_use]
    pub fn among(self, present: &'a Present) -> Walk<'a> {
        Self { among: Some(present), ..self }
    }

    /// How many nodes it meets.
    fn len(&self) -> usize {
        self.among.map_or(self.ring.nodes.len(), |present| present.count)
    }

    fn zone_sizes(&self) -> &'a [u32] {
        self.among.map_or(&self.ring.zone_sizes, |present| &present.zone_sizes)
    }

    /// Iterates over all nodes in walk order.
    #[must_use]
    pub fn iter(&self) -> Steps<'a> {
        Steps::new(*self)
    }

    /// The first `count` nodes; fewer if the ring has fewer.
    #[must_use]
    pub fn take(&self, count: usize) -> Vec<NodeId> {
        self.iter().take(count).collect()
    }

    /// Whether the first `count` nodes (or all, if there are fewer) exceed the cap in some zone. The cluster then has
    /// too few zones, and the operator should be warned.
    #[must_use]
    pub fn zones_crowded(&self, count: usize) -> bool {
        let mut steps = self.iter();
        // Not past the last node: looking for one more would loosen the rule.
        steps.by_ref().take(count.min(self.len())).for_each(drop);
        steps.pass != Pass::Spread
    }
}

impl<'a> IntoIterator for Walk<'a> {
    type Item = NodeId;
    type IntoIter = Steps<'a>;

    fn into_iter(self) -> Steps<'a> {
        self.iter()
    }
}

/// How far the walk has loosened its rule on zones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pass {
    /// Up to the cap per zone.
    Spread,
    /// Up to the limit per zone.
    Crowded,
    /// All remaining nodes.
    Rest,
}

/// The nodes of a walk, one after the other.
///
/// A pass ends as soon as no eligible node is left, and the next pass continues the scan from there. So finding the
/// first nodes does not take a full circle, even if they are all in one zone.
#[derive(Debug, Clone)]
pub struct Steps<'a> {
    walk: Walk<'a>,
    next_point: usize,
    points_left: usize,
    /// A bit for each node: whether the scan of the points has met it.
    met: Vec<u64>,
    /// Nodes taken per zone.
    taken: Vec<u32>,
    pass: Pass,
    /// Untaken nodes whose zone is still below this pass's limit.
    eligible: usize,
    /// Skipped in an earlier pass and not yet examined in this one; in ring order.
    waiting: VecDeque<u32>,
    /// Passed over in this pass; in ring order.
    passed: Vec<u32>,
}

impl<'a> Steps<'a> {
    fn new(walk: Walk<'a>) -> Self {
        let ring = walk.ring;
        let mut steps = Steps {
            walk,
            next_point: walk.start,
            points_left: ring.points.len(),
            met: vec![0; ring.nodes.len().div_ceil(64)],
            taken: vec![0; ring.zone_sizes.len()],
            pass: Pass::Spread,
            eligible: 0,
            waiting: VecDeque::new(),
            passed: Vec::new(),
        };
        // No node has been taken yet.
        steps.eligible = if walk.zone_cap > 0 { walk.len() } else { 0 };
        steps
    }

    /// Most nodes of a zone in this pass.
    fn limit(&self) -> usize {
        match self.pass {
            Pass::Spread => self.walk.zone_cap,
            Pass::Crowded => self.walk.zone_limit,
            Pass::Rest => usize::MAX,
        }
    }

    fn count_eligible(&self) -> usize {
        let limit = self.limit();
        let zones = self.walk.zone_sizes().iter().zip(&self.taken);
        zones.filter(|&(_, &taken)| (taken as usize) < limit).map(|(size, taken)| (size - taken) as usize).sum()
    }

    /// The next node that the scan of the points meets for the first time.
    fn meet(&mut self) -> Option<u32> {
        let points = &self.walk.ring.points;
        while self.points_left > 0 {
            if self.next_point >= points.len() {
                self.next_point = 0;
            }
            let number = points[self.next_point] & ((1 << NODE_BITS) - 1);
            self.next_point += 1;
            self.points_left -= 1;
            let word = (number / 64) as usize;
            let bit = 1u64 << (number % 64);
            if self.met[word] & bit == 0 {
                self.met[word] |= bit;
                if self.walk.among.is_none_or(|present| present.there[number as usize]) {
                    return Some(number as u32);
                }
            }
        }
        None
    }

    fn loosen(&mut self, pass: Pass) {
        self.pass = pass;
        self.eligible = self.count_eligible();
        for number in self.passed.drain(..).rev() {
            self.waiting.push_front(number);
        }
    }
}

impl Iterator for Steps<'_> {
    type Item = NodeId;

    fn next(&mut self) -> Option<NodeId> {
        loop {
            if self.eligible == 0 {
                match self.pass {
                    Pass::Spread => self.loosen(Pass::Crowded),
                    Pass::Crowded => self.loosen(Pass::Rest),
                    Pass::Rest => return None,
                }
                continue;
            }
            let number = match self.waiting.pop_front() {
                Some(number) => number,
                None => self.meet()?,
            };
            let ring = self.walk.ring;
            let zone = ring.zones[number as usize] as usize;
            let limit = self.limit();
            if self.taken[zone] as usize >= limit {
                self.passed.push(number);
                continue;
            }
            self.taken[zone] += 1;
            self.eligible -= 1;
            if self.taken[zone] as usize == limit {
                // The rest of this zone must wait for a later pass.
                self.eligible -= (self.walk.zone_sizes()[zone] - self.taken[zone]) as usize;
            }
            return Some(ring.nodes[number as usize]);
        }
    }
}
