//! Computes how many bytes of files still fit into a cluster, and which nodes set that limit.
//!
//! A node holds at most one shard of each stripe. So a large disk is usable only as far as the other disks match it.

use std::cmp::Reverse;

use crate::human::format_size;
use crate::id::NodeId;
use crate::member::{MemberRecord, MemberTable};
use crate::placement::ring::points_of;
use crate::stripe::Scheme;
use crate::wire::StatusReply;

/// The bytes of its capacity that a node reserves for its log, but never more than a tenth.
const LOG_RESERVE: u64 = 512 << 20;

/// The limiting nodes are named if less than this fraction of all free space is usable.
const MIN_USABLE_FRACTION: f64 = 0.8;

/// The most nodes that the message names.
const MAX_NAMED_NODES: usize = 3;

/// With more nodes than this, the ring fills the disks nearly as well as any placement could.
const MAX_SIMULATED_NODES: usize = 64;

/// The capacity that is left in a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FreeCapacity {
    /// Bytes of files that fit with all their parity.
    pub bytes: u64,
    /// A sentence about the small nodes that keep the other disks from being used, if there are any.
    pub limit: Option<String>,
}

impl FreeCapacity {
    /// Computes the free capacity for a scheme. `report` returns a node's status reply; without one, its last record is
    /// used.
    pub fn of<'a>(table: &MemberTable, scheme: Scheme, report: impl Fn(&NodeId) -> Option<&'a StatusReply>) -> Self {
        let staying = table.members().filter(|record| !record.leaving);
        let mut nodes: Vec<_> =
            staying.map(|record| (free_shard_space(record, report(&record.node())), record)).collect();
        nodes.sort_by_key(|(free, _)| Reverse(*free));

        // Both figures are the bytes of one shard of each stripe.
        let with_ideal_placement = capacity_for_stripes(nodes.iter().map(|(free, _)| *free).collect(), 1, scheme.n());
        let with_ring = if nodes.len() > MAX_SIMULATED_NODES {
            with_ideal_placement
        } else {
            let disks = nodes
                .iter()
                .map(|(free, record)| RingDisk { weight: points_of(record.weight()) as f64, free: *free as f64 });
            simulate_fill(disks.collect(), scheme.n()).min(with_ideal_placement)
        };
        let bytes = with_ring.saturating_mul(scheme.k() as u64);

        let total_free = nodes.iter().map(|(free, _)| *free as f64).sum::<f64>();
        let is_space_wasted = with_ideal_placement as f64 * (scheme.n() as f64) < MIN_USABLE_FRACTION * total_free;
        // The nodes that would fill up completely are the limit.
        nodes.retain(|(free, _)| *free <= with_ideal_placement);
        if nodes.is_empty() || !is_space_wasted {
            return Self { bytes, limit: None };
        }

        let labels = table.names().labels();
        let mut parts = Vec::new();
        for (_, record) in nodes.iter().rev().take(MAX_NAMED_NODES) {
            let on_disk = report(&record.node()).and_then(|status| status.disk_holds).unwrap_or(u64::MAX);
            let label = labels.get(&record.node()).map_or("", String::as_str);
            parts.push(format!("the {} of {label}", format_size(record.weight().min(on_disk))));
        }
        if nodes.len() > MAX_NAMED_NODES {
            parts.push(format!("{} more", nodes.len() - MAX_NAMED_NODES));
        }
        let last_two = parts.split_off(parts.len().saturating_sub(2)).join(" and ");
        parts.push(last_two);
        Self { bytes, limit: Some(format!("{} limit the room", parts.join(", "))) }
    }
}

/// A disk as the ring sees it.
struct RingDisk {
    weight: f64,
    free: f64,
}

/// Simulates filling the disks through the ring until fewer than `n` have space. Returns the bytes that were placed,
/// counting one shard of each stripe.
///
/// The ring draws disks by their weights, and skips full ones. A draw never repeats a disk, so the small disks get more
/// than their proportion, and fill up first.
fn simulate_fill(mut disks: Vec<RingDisk>, n: usize) -> u64 {
    let mut placed = 0.0;
    loop {
        disks.retain(|disk| disk.free >= 1.0);
        if disks.len() < n {
            return f64::round(placed) as u64;
        }
        let parts = stripe_fractions(&disks, n);
        let until_full = |(disk, part): (&RingDisk, &f64)| disk.free / part;
        let step = disks.iter().zip(&parts).map(until_full).fold(f64::INFINITY, f64::min);
        for (disk, part) in disks.iter_mut().zip(&parts) {
            disk.free = (until_full((disk, part)) - step) * part;
        }
        placed += step;
    }
}

/// Returns the fraction of all stripes of which each disk gets a shard. It uses the approximation of Rosén (1972) for
/// drawing without replacement: each disk is drawn at a random time, at the rate of its weight, and the draw ends at
/// the time when `n` disks are expected to have been drawn.
fn stripe_fractions(disks: &[RingDisk], n: usize) -> Vec<f64> {
    let parts = |time: f64| disks.iter().map(move |disk| -(-disk.weight * time).exp_m1());
    // Find that time by bisection. No weight is below 64, so every disk has appeared by the time 1.
    let mut early = 0.0;
    let mut late = 1.0;
    for _ in 0..48 {
        let middle = f64::midpoint(early, late);
        if parts(middle).sum::<f64>() <= n as f64 {
            early = middle;
        } else {
            late = middle;
        }
    }
    parts(late).collect()
}

/// Whether `stored` bytes of shards fit on nodes with these `capacities`, if each stripe has `n` shards. A stripe that
/// is too wide for the nodes omits some shards. A tenth stays free for the backups that continue meanwhile.
///
/// The durability estimate, leaving and shrinking a node all use this for the nodes that would remain.
#[must_use]
pub fn shards_fit(capacities: impl IntoIterator<Item = u64>, n: usize, stored: u64) -> bool {
    let capacities = Vec::from_iter(capacities);
    let width = n.min(capacities.len());
    capacity_for_stripes(capacities, n, width) / 10 * 9 >= stored
}

/// Returns the bytes of an offer that a node fills with shards.
pub(crate) fn shard_space(offered: u64) -> u64 {
    offered - LOG_RESERVE.min(offered / 10)
}

/// Returns the bytes of shards that a node can still take, by its record and by its report if there is one.
#[must_use]
pub fn free_shard_space(record: &MemberRecord, report: Option<&StatusReply>) -> u64 {
    let by_record = shard_space(record.weight()).saturating_sub(record.used());
    match report {
        None => by_record,
        Some(status) if status.full || status.leaving => 0,
        Some(status) => {
            // Shards in the trash occupy space, except for those that may be deleted already.
            let taken = status.used.saturating_add(status.trash.saturating_sub(status.trash_ready));
            let on_disk = status.disk_holds.map_or(u64::MAX, shard_space);
            shard_space(record.capacity).min(on_disk).saturating_sub(taken).min(by_record)
        }
    }
}

/// Returns the bytes of files that fit into the nodes' `free` space, if each stripe of `k` data shards needs `n` nodes.
#[must_use]
pub fn capacity_for_stripes(mut free: Vec<u64>, k: usize, n: usize) -> u64 {
    free.sort_unstable_by(|left, right| right.cmp(left));
    // For each number of largest nodes, those take at most one shard of each stripe, and the others must hold the
    // remaining shards. The tightest of these bounds is the capacity.
    let bounds = (0..n).map(|large| free.iter().skip(large).copied().fold(0, u64::saturating_add) / (n - large) as u64);
    bounds.min().unwrap_or(0).saturating_mul(k as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Digest, StripeId};
    use crate::placement::ring::{Ring, RingEntry};

    const TB: u64 = 1_000_000_000_000;

    /// Places stripes with shards of a gigabyte by the real ring, until one lacks a shard.
    fn fill(sizes: &[u64], scheme: Scheme) -> u64 {
        const SHARD: u64 = 1_000_000_000;
        let entry = |(number, &capacity)| RingEntry { node: NodeId([number; 32]), zone: String::new(), capacity };
        let ring = Ring::new((0..).zip(sizes).map(entry));
        let mut free = sizes.to_vec();
        for placed in 0_u64.. {
            let walk = ring.stripe_preference_list(&StripeId(Digest::of(&placed.to_le_bytes()).0), scheme);
            let disks = walk.iter().map(|node| usize::from(node.0[0]));
            let homes = Vec::from_iter(disks.filter(|disk| free[*disk] >= SHARD).take(scheme.n()));
            if homes.len() < scheme.n() {
                return placed * SHARD;
            }
            homes.into_iter().for_each(|disk| free[disk] -= SHARD);
        }
        unreachable!()
    }

    #[test]
    fn the_simulated_fill_matches_the_real_ring() {
        for (terabytes, k) in [(&[1, 1, 2, 2, 2][..], 2), (&[2; 6], 3), (&[1, 2, 4, 8], 2), (&[1, 1, 2, 2, 3, 4, 4], 2)]
        {
            let sizes = Vec::from_iter(terabytes.iter().map(|size| size * TB));
            let disks = sizes.iter().map(|size| RingDisk { weight: points_of(*size) as f64, free: *size as f64 });
            let estimated = simulate_fill(disks.collect(), 2 * k);
            let real = fill(&sizes, Scheme::new(k, k).unwrap());
            assert!(estimated.abs_diff(real) < real / 15, "{terabytes:?}: {estimated}, not {real}");
        }
    }
}
