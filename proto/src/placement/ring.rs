//! The consistent-hashing ring, which determines the nodes for a stripe's shards and for a vault's head replicas.
//!
//! Each node has virtual *points* in proportion to its capacity. Walking clockwise from a key (a stripe's id, or a hash
//! of a vault's) gives that key's *preference list* of nodes, spread over *zones*, which are failure domains. The ring
//! is a pure function of its entries, so the same member table gives the same homes everywhere, whichever nodes are up.
//! Exact definition: FORMAT.md, "Ring".

mod preference_list;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use self::preference_list::{PreferenceIter, PreferenceList, PresentNodes};
use super::quorum::{head_quorum, head_replicas};
use crate::id::{Digest, NodeId, StripeId, VaultId};
use crate::stripe::Scheme;

/// Capacity that each virtual point stands for, in bytes: 256 MiB.
pub const BYTES_PER_POINT: u64 = 256 << 20;

/// The fewest virtual points of a node. With fewer, the load on the smallest nodes would vary too much.
pub const POINTS_MIN: u64 = 64;

/// The most virtual points of a node, reached at 16 TiB. So one node's claimed capacity costs the others at most
/// 512 KiB of memory, at 8 bytes a point. A ring takes 32 bytes per GiB offered, or 32 MiB for 1 PiB.
pub(crate) const POINTS_MAX: u64 = 65_536;

/// A point is its position in the upper bits and its node's number in the lower ones. Nodes are numbered in the order
/// of their ids, so that sorting points also breaks ties by node id.
const NODE_BITS: u32 = 24;

const POINTS_CONTEXT: &str = "potluck 1 ring points";
const HEADS_CONTEXT: &str = "potluck 1 ring heads";

/// A node as the ring sees it. The caller leaves out the nodes that are lost, evicted, or have left.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RingEntry {
    /// The node.
    pub node: NodeId,
    /// Its failure domain. A node with an empty zone name is a zone of its own.
    pub zone: String,
    /// Bytes that it offers.
    pub capacity: u64,
}

/// The virtual points of all nodes, in order.
#[derive(Clone, Default)]
pub struct Ring {
    /// The nodes in ascending order. A node's index here is its *number*.
    nodes: Vec<NodeId>,
    /// Each node's zone number.
    zones: Vec<u32>,
    /// Nodes per zone.
    zone_sizes: Vec<u32>,
    /// Points per node.
    point_counts: Vec<u32>,
    /// The points in ascending order, as `pack_point` builds them.
    points: Vec<u64>,
    /// Digest of the entries that it was built from.
    entries_digest: [u8; 32],
}

/// Virtual points of a node that offers `capacity` bytes.
///
/// The number does not depend on other nodes. A join or a change therefore never moves another node's points, and only
/// the shards that the newcomer should hold move.
#[must_use]
pub(crate) fn point_count_for(capacity: u64) -> u64 {
    #[cfg(feature = "testing")]
    let capacity = capacity.saturating_mul(MODEL_SCALE.get());
    (capacity / BYTES_PER_POINT).clamp(POINTS_MIN, POINTS_MAX)
}

/// Returns the most data that a writer gathers for one stripe. The ring fills disks evenly only if that is a small part
/// of each, so a simulation with scaled-down disks gets stripes of 512 KiB.
#[must_use]
pub fn target_stripe_bytes() -> usize {
    #[cfg(feature = "testing")]
    if MODEL_SCALE.get() > 1 {
        return 1 << 19;
    }
    crate::stripe::DATA_LIMIT
}

#[cfg(feature = "testing")]
thread_local! {
    /// The real bytes that one simulated byte on this thread represents. Unscaled, all disks below 16 GiB weigh the
    /// same.
    pub static MODEL_SCALE: std::cell::Cell<u64> = const { std::cell::Cell::new(1) };
}

/// The positions of a node's first `count` points, unsorted. Each is a `u64` with its lowest [`NODE_BITS`] bits cut.
pub(crate) fn positions(node: &NodeId, count: u64) -> impl Iterator<Item = u64> {
    let mut stream = blake3::Hasher::new_derive_key(POINTS_CONTEXT).update(node.as_bytes()).finalize_xof();
    (0..count).map(move |_| {
        let mut bytes = [0u8; 8];
        stream.fill(&mut bytes);
        position(bytes)
    })
}

/// Hashes everything that a ring depends on.
fn digest(entries: &BTreeMap<NodeId, RingEntry>) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    for (node, entry) in entries {
        let zone = entry.zone.as_bytes();
        hasher.update(node.as_bytes()).update(&point_count_for(entry.capacity).to_le_bytes());
        hasher.update(&(zone.len() as u64).to_le_bytes()).update(zone);
    }
    *hasher.finalize().as_bytes()
}

/// Converts eight bytes of a hash to a position on the ring.
fn position(bytes: [u8; 8]) -> u64 {
    u64::from_le_bytes(bytes) >> NODE_BITS
}

/// Builds a point from its position and its node's number.
fn pack_point(position: u64, node_number: u64) -> u64 {
    position << NODE_BITS | node_number
}

fn position_of(point: u64) -> u64 {
    point >> NODE_BITS
}

fn node_number_of(point: u64) -> usize {
    (point & ((1 << NODE_BITS) - 1)) as usize
}

impl Ring {
    /// Builds the ring of these nodes. A node's last entry wins. Beyond 2^24 nodes, only the lowest ids count.
    #[must_use]
    pub fn new(entries: impl IntoIterator<Item = RingEntry>) -> Ring {
        Self::build(entries.into_iter().map(|entry| (entry.node, entry)).collect(), &Ring::default())
    }

    /// Like [`Ring::new`], but returns `old` if the ring is unchanged, as it is after most changes to nodes.
    #[must_use]
    pub fn rebuild_if_changed(old: &Arc<Ring>, entries: impl IntoIterator<Item = RingEntry>) -> Arc<Ring> {
        let entries = entries.into_iter().map(|entry| (entry.node, entry)).collect();
        if old.entries_digest == digest(&entries) { old.clone() } else { Arc::new(Self::build(entries, old)) }
    }

    /// Builds a ring, reusing the points of `old`, because computing points takes most of the time.
    fn build(entries: BTreeMap<NodeId, RingEntry>, old: &Ring) -> Ring {
        let mut ring = Ring { entries_digest: digest(&entries), ..Ring::default() };
        let mut zone_numbers: BTreeMap<String, u32> = BTreeMap::new();
        for entry in entries.into_values().take(1 << NODE_BITS) {
            ring.push_node(entry, &mut zone_numbers);
        }
        ring.fill_points(old);
        ring
    }

    /// Appends a node without its points. `zone_numbers` has the named zones of the earlier nodes.
    fn push_node(&mut self, entry: RingEntry, zone_numbers: &mut BTreeMap<String, u32>) {
        let next_zone = self.zone_sizes.len() as u32;
        let zone = if entry.zone.is_empty() { next_zone } else { *zone_numbers.entry(entry.zone).or_insert(next_zone) };
        if zone == next_zone {
            self.zone_sizes.push(0);
        }
        self.zone_sizes[zone as usize] += 1;
        self.zones.push(zone);
        self.nodes.push(entry.node);
        self.point_counts.push(point_count_for(entry.capacity) as u32);
    }

    /// Adds the points of all nodes. Those of a node that is unchanged since the `old` ring are copied from there.
    fn fill_points(&mut self, old: &Ring) {
        // Compute the points of new and resized nodes. For the others, map each old number to the new one.
        let mut new_numbers = vec![None; old.nodes.len()];
        for (number, (node, &count)) in (0_u64..).zip(self.nodes.iter().zip(&self.point_counts)) {
            match old.nodes.binary_search(node) {
                Ok(old_number) if old.point_counts[old_number] == count => new_numbers[old_number] = Some(number),
                _ => self.points.extend(positions(node, count.into()).map(|position| pack_point(position, number))),
            }
        }
        self.points.sort_unstable();

        // Copy the points of the unchanged nodes.
        let renumber = |&point: &u64| Some(pack_point(position_of(point), new_numbers[node_number_of(point)]?));
        // The copied points stay in order, so the sort merges two ascending runs in one pass.
        self.points.extend(old.points.iter().filter_map(renumber));
        self.points.sort();
    }

    /// Returns the number of nodes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Whether the ring has no node.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Whether `node` is on the ring.
    #[must_use]
    pub fn contains(&self, node: &NodeId) -> bool {
        self.nodes.binary_search(node).is_ok()
    }

    /// Whether there are so few zones that some stripes of this scheme get more than ceil(m/2) homes in one zone,
    /// judging by a sample of stripes.
    #[must_use]
    pub fn has_few_zones(&self, scheme: Scheme) -> bool {
        const SAMPLE: u8 = 64;
        let is_crowded = |number| {
            let stripe = StripeId(Digest::of(&[number]).0);
            self.stripe_preference_list(&stripe, scheme).zones_crowded(scheme.n())
        };
        scheme.m() > 0 && self.len() >= scheme.n() && (0..SAMPLE).any(is_crowded)
    }

    /// All nodes, in the order of their ids.
    #[must_use]
    pub fn nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    /// The fraction of the ring's weight that `node` has, from 0 (not on the ring) to 1.
    #[must_use]
    pub fn share(&self, node: &NodeId) -> f64 {
        match self.nodes.binary_search(node) {
            Ok(number) => f64::from(self.point_counts[number]) / self.points.len() as f64,
            Err(_) => 0.0,
        }
    }

    /// Returns the preference list of `key`, which has all nodes.
    ///
    /// The walk goes clockwise from the key's position and meets each node once. It lists the nodes in three passes:
    ///
    /// 1. It takes each node whose zone has fewer than `preferred_per_zone` nodes in the list so far.
    /// 2. Of the skipped nodes, it takes each whose zone has fewer than `max_per_zone`.
    /// 3. It takes the rest.
    ///
    /// For example, with the limits 1 and 2 and the zones A and B, the walk A1 A2 A3 B1 B2 gives A1 B1, A2 B2, A3.
    #[must_use]
    pub fn preference_list(
        &self,
        key: &[u8; 32],
        preferred_per_zone: usize,
        max_per_zone: usize,
    ) -> PreferenceList<'_> {
        let &[a, b, c, d, e, f, g, h, ..] = key;
        let start = pack_point(position([a, b, c, d, e, f, g, h]), 0);
        PreferenceList::new(self, self.first_point_from(start), preferred_per_zone, max_per_zone)
    }

    /// The index of the first point at or after `from`. Points are spread evenly, so this searches around an
    /// interpolated guess. A binary search of the whole ring would miss the cache at every step.
    fn first_point_from(&self, from: u64) -> usize {
        let points = &self.points[..];
        let count = self.points.len();
        let guess = ((u128::from(from) * count as u128) >> 64) as usize;
        let mut width = 32;
        loop {
            let low = guess.saturating_sub(width);
            let high = (guess + width).min(count);
            let contains_answer = (low == 0 || points[low - 1] < from) && (high == count || points[high] >= from);
            if contains_answer {
                return low + points[low..high].partition_point(|&point| point < from);
            }
            width *= 4;
        }
    }

    /// Returns the preference list of a stripe. Its first n nodes are the stripe's homes. If possible, a zone gets at
    /// most ceil(m/2) shards, and failing that at most m, so that the stripe survives the loss of that zone. For 4+4,
    /// those limits are 2 and 4.
    #[must_use]
    pub fn stripe_preference_list(&self, stripe: &StripeId, scheme: Scheme) -> PreferenceList<'_> {
        self.preference_list(stripe.as_bytes(), scheme.zone_cap(), scheme.m())
    }

    /// Returns the preference list of a vault's heads, whose first `replica_count` nodes are the replicas. They are
    /// spread over zones by the same rule as a stripe's shards.
    #[must_use]
    pub(crate) fn head_preference_list(&self, vault: &VaultId, replica_count: usize) -> PreferenceList<'_> {
        let key = blake3::derive_key(HEADS_CONTEXT, vault.as_bytes());
        let tolerated_failures = replica_count.saturating_sub(head_quorum(replica_count));
        self.preference_list(&key, tolerated_failures.div_ceil(2).max(1), tolerated_failures)
    }

    /// Returns the head replicas of a vault, in preference order.
    #[must_use]
    pub fn head_replicas(&self, vault: &VaultId) -> Vec<NodeId> {
        let replica_count = head_replicas(self.len());
        self.head_preference_list(vault, replica_count).take(replica_count)
    }
}

impl std::fmt::Debug for Ring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Ring({} nodes, {} zones, {} points)", self.nodes.len(), self.zone_sizes.len(), self.points.len())
    }
}

#[cfg(test)]
mod tests;
