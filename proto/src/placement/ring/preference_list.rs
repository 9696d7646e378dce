//! Preference lists: the order of all nodes for one key, computed lazily by walking round the ring.
//!
//! The key is a position on the ring, such as a stripe's id, and the walk visits the nodes' virtual *points* from
//! there. To spread a stripe over *zones* (failure domains), the walk makes three passes. The first takes at most
//! `preferred_per_zone` nodes of each zone, the second at most `max_per_zone`, and the third all that remain.
//!
//! For example, with the limits 1 and 2 and the zones A and B, the walk A1 A2 A3 B1 B2 gives A1 B1, then A2 B2, then
//! A3.

use std::collections::VecDeque;

use super::{NODE_BITS, Ring};
use crate::id::NodeId;

/// All nodes in the order of one key. It is cheap to create, and each use walks from the start.
#[derive(Debug, Clone, Copy)]
pub struct PreferenceList<'a> {
    ring: &'a Ring,
    /// The first point at or after the key's position.
    start: usize,
    preferred_per_zone: usize,
    max_per_zone: usize,
    /// Restricts the walk to these nodes.
    among: Option<&'a PresentNodes>,
}

/// A subset of a ring's nodes, such as those that are up.
#[derive(Debug, Clone, Default)]
pub struct PresentNodes {
    /// Whether each node is present, by its number, which is its index in the ring's list of nodes.
    flags: Vec<bool>,
    /// Present nodes per zone.
    zone_sizes: Vec<u32>,
    count: usize,
}

impl Ring {
    /// Returns the subset of the nodes for which `is_present` is true.
    #[must_use]
    pub fn present(&self, is_present: impl Fn(&NodeId) -> bool) -> PresentNodes {
        let flags: Vec<bool> = self.nodes.iter().map(is_present).collect();
        let mut zone_sizes = vec![0; self.zone_sizes.len()];
        let mut count = 0;
        for (zone, is_present) in self.zones.iter().zip(&flags) {
            if *is_present {
                zone_sizes[*zone as usize] += 1;
                count += 1;
            }
        }
        PresentNodes { flags, zone_sizes, count }
    }

    /// Records that a node has come or gone. `present` must belong to this ring.
    pub fn set_present(&self, present: &mut PresentNodes, node: &NodeId, is_present: bool) {
        let Ok(number) = self.nodes.binary_search(node) else { return };
        if std::mem::replace(&mut present.flags[number], is_present) != is_present {
            let size = &mut present.zone_sizes[self.zones[number] as usize];
            if is_present {
                *size += 1;
                present.count += 1;
            } else {
                *size -= 1;
                present.count -= 1;
            }
        }
    }
}

impl<'a> PreferenceList<'a> {
    pub(crate) fn new(ring: &'a Ring, start: usize, preferred_per_zone: usize, max_per_zone: usize) -> Self {
        Self { ring, start, preferred_per_zone, max_per_zone, among: None }
    }

    /// Restricts the list as if only the `present` nodes were on the ring. Later nodes move up for the absent ones, and
    /// the limits per zone still hold. `present` must belong to the same ring.
    #[must_use]
    pub fn among(self, present: &'a PresentNodes) -> PreferenceList<'a> {
        Self { among: Some(present), ..self }
    }

    /// Returns the number of nodes in the list.
    fn len(&self) -> usize {
        self.among.map_or(self.ring.nodes.len(), |present| present.count)
    }

    fn zone_sizes(&self) -> &'a [u32] {
        self.among.map_or(&self.ring.zone_sizes, |present| &present.zone_sizes)
    }

    /// Iterates over all nodes in preference order.
    #[must_use]
    pub fn iter(&self) -> PreferenceIter<'a> {
        PreferenceIter::new(*self)
    }

    /// The first `count` nodes; fewer if the ring has fewer.
    #[must_use]
    pub fn take(&self, count: usize) -> Vec<NodeId> {
        self.iter().take(count).collect()
    }

    /// Whether the first `count` nodes (or all, if there are fewer) exceed `preferred_per_zone` in some zone. The
    /// cluster then has too few zones, and the operator should be warned.
    #[must_use]
    pub(crate) fn zones_crowded(&self, count: usize) -> bool {
        let mut steps = self.iter();
        // Those nodes exceed the limit if the first pass could not supply them all. Stop at the last one, because
        // asking for one more would start the next pass.
        steps.by_ref().take(count.min(self.len())).for_each(drop);
        steps.pass != Pass::Spread
    }
}

impl<'a> IntoIterator for PreferenceList<'a> {
    type Item = NodeId;
    type IntoIter = PreferenceIter<'a>;

    fn into_iter(self) -> PreferenceIter<'a> {
        self.iter()
    }
}

/// How far the walk has loosened its rule on zones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pass {
    /// Up to `preferred_per_zone` nodes of each zone.
    Spread,
    /// Up to `max_per_zone` nodes of each zone.
    Crowded,
    /// All remaining nodes.
    Rest,
}

/// The iterator over a preference list.
///
/// A pass ends as soon as no eligible node is left, and the next pass continues the scan from there. So finding the
/// first nodes does not take a full circle, even if they are all in one zone.
#[derive(Debug, Clone)]
pub struct PreferenceIter<'a> {
    list: PreferenceList<'a>,
    /// The index at which the scan of the ring's points continues, and how many points remain of its one circle.
    next_point: usize,
    points_left: usize,
    /// A bit for each node: whether the scan of the points has met it.
    seen: Vec<u64>,
    /// Nodes taken per zone.
    taken: Vec<u32>,
    pass: Pass,
    /// The number of untaken nodes whose zone is still below this pass's limit.
    eligible: usize,
    /// Nodes that an earlier pass has skipped and this one has not examined yet, in ring order.
    waiting: VecDeque<u32>,
    /// Nodes that this pass has skipped, in ring order.
    skipped: Vec<u32>,
}

impl<'a> PreferenceIter<'a> {
    fn new(list: PreferenceList<'a>) -> Self {
        let ring = list.ring;
        let mut steps = PreferenceIter {
            list,
            next_point: list.start,
            points_left: ring.points.len(),
            seen: vec![0; ring.nodes.len().div_ceil(64)],
            taken: vec![0; ring.zone_sizes.len()],
            pass: Pass::Spread,
            eligible: 0,
            waiting: VecDeque::new(),
            skipped: Vec::new(),
        };
        // No node has been taken yet.
        steps.eligible = if list.preferred_per_zone > 0 { list.len() } else { 0 };
        steps
    }

    /// Most nodes of a zone in this pass.
    fn limit(&self) -> usize {
        match self.pass {
            Pass::Spread => self.list.preferred_per_zone,
            Pass::Crowded => self.list.max_per_zone,
            Pass::Rest => usize::MAX,
        }
    }

    fn count_eligible(&self) -> usize {
        let limit = self.limit();
        let zones = self.list.zone_sizes().iter().zip(&self.taken);
        zones.filter(|&(_, &taken)| (taken as usize) < limit).map(|(size, taken)| (size - taken) as usize).sum()
    }

    /// Scans the points for the next present node that has not been seen yet.
    fn next_unseen(&mut self) -> Option<u32> {
        let points = &self.list.ring.points;
        while self.points_left > 0 {
            if self.next_point >= points.len() {
                self.next_point = 0;
            }
            // A point has its node's number in its low bits.
            let number = points[self.next_point] & ((1 << NODE_BITS) - 1);
            self.next_point += 1;
            self.points_left -= 1;
            let word = (number / 64) as usize;
            let bit = 1u64 << (number % 64);
            if self.seen[word] & bit == 0 {
                self.seen[word] |= bit;
                if self.list.among.is_none_or(|present| present.flags[number as usize]) {
                    return Some(number as u32);
                }
            }
        }
        None
    }

    /// Raises the limit per zone, and queues the skipped nodes to be examined again.
    fn start_pass(&mut self, pass: Pass) {
        self.pass = pass;
        self.eligible = self.count_eligible();
        for number in self.skipped.drain(..).rev() {
            self.waiting.push_front(number);
        }
    }
}

impl Iterator for PreferenceIter<'_> {
    type Item = NodeId;

    fn next(&mut self) -> Option<NodeId> {
        loop {
            if self.eligible == 0 {
                match self.pass {
                    Pass::Spread => self.start_pass(Pass::Crowded),
                    Pass::Crowded => self.start_pass(Pass::Rest),
                    Pass::Rest => return None,
                }
                continue;
            }
            // The nodes that earlier passes have skipped come first, since they are earlier on the ring.
            let number = match self.waiting.pop_front() {
                Some(number) => number,
                None => self.next_unseen()?,
            };
            let ring = self.list.ring;
            let zone = ring.zones[number as usize] as usize;
            let limit = self.limit();
            if self.taken[zone] as usize >= limit {
                self.skipped.push(number);
                continue;
            }
            self.taken[zone] += 1;
            self.eligible -= 1;
            if self.taken[zone] as usize == limit {
                // The rest of this zone must wait for a later pass.
                self.eligible -= (self.list.zone_sizes()[zone] - self.taken[zone]) as usize;
            }
            return Some(ring.nodes[number as usize]);
        }
    }
}
