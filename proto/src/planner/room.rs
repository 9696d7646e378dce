//! How many bytes of files still fit on the machines, and which of them set that limit.

use std::cmp::Reverse;

use crate::human::rough;
use crate::id::NodeId;
use crate::member::{MemberRecord, MemberTable};
use crate::ring::points_of;
use crate::stripe::Scheme;
use crate::wire::StatusReply;

/// Most bytes of its capacity that a node reserves for its log, and never more than a tenth.
const SET_ASIDE: u64 = 512 << 20;

/// Machines are named as a limit if the room uses less than this part of all free space.
const WELL_USED: f64 = 0.8;

/// Most machines that a sentence names.
const NAMED: usize = 3;

/// Among more machines than this, the ring fills the disks nearly as well as any placing could.
const UNEVEN_UP_TO: usize = 64;

/// The room that is left on a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Room {
    /// Bytes of files that fit with all their parity.
    pub bytes: u64,
    /// A sentence about the machines that keep the others' disks from being used, if there are any.
    pub limit: Option<String>,
}

impl Room {
    /// The room for a scheme. A member without a `report` counts by its last record.
    pub fn of<'a>(table: &MemberTable, scheme: Scheme, report: impl Fn(&NodeId) -> Option<&'a StatusReply>) -> Self {
        let staying = table.members().filter(|record| !record.leaving);
        let mut all: Vec<_> = staying.map(|record| (free_on(record, report(&record.node())), record)).collect();
        all.sort_by_key(|(free, _)| Reverse(*free));
        let each = room_for_shards(all.iter().map(|(free, _)| *free).collect(), 1, scheme.n());
        let disks =
            all.iter().map(|(free, record)| RingDisk { weight: points_of(record.weight()) as f64, free: *free as f64 });
        let reached = if all.len() > UNEVEN_UP_TO { each } else { reach(disks.collect(), scheme.n()).min(each) };
        let bytes = reached.saturating_mul(scheme.k() as u64);
        let free = all.iter().map(|(free, _)| *free as f64).sum::<f64>();
        all.retain(|(free, _)| *free <= each);
        let limit = (!all.is_empty() && each as f64 * (scheme.n() as f64) < WELL_USED * free).then(|| {
            let labels = table.labels();
            let named = all.iter().rev().take(NAMED).map(|(_, record)| {
                let on_disk = report(&record.node()).and_then(|status| status.disk_holds).unwrap_or(u64::MAX);
                let label = labels.get(&record.node()).map_or("", String::as_str);
                format!("the {} of {label}", rough(record.weight().min(on_disk)))
            });
            let more = (all.len() > NAMED).then(|| format!("{} more", all.len() - NAMED));
            let mut parts: Vec<String> = named.chain(more).collect();
            let last = parts.split_off(parts.len().saturating_sub(2)).join(" and ");
            parts.push(last);
            format!("{} limit the room", parts.join(", "))
        });
        Self { bytes, limit }
    }
}

/// A disk as the ring sees it.
struct RingDisk {
    weight: f64,
    free: f64,
}

/// The bytes of one shard of each stripe that the ring places before fewer than `n` disks have room.
///
/// The ring draws disks by their weights, and passes over full ones. A draw never repeats a disk, so the small disks
/// get more than their part, and fill up first.
fn reach(mut disks: Vec<RingDisk>, n: usize) -> u64 {
    let mut placed = 0.0;
    loop {
        disks.retain(|disk| disk.free >= 1.0);
        if disks.len() < n {
            return f64::round(placed) as u64;
        }
        let parts = parts_of_stripes(&disks, n);
        let until_full = |(disk, part): (&RingDisk, &f64)| disk.free / part;
        let step = disks.iter().zip(&parts).map(until_full).fold(f64::INFINITY, f64::min);
        for (disk, part) in disks.iter_mut().zip(&parts) {
            disk.free = (until_full((disk, part)) - step) * part;
        }
        placed += step;
    }
}

/// The part of all stripes that each disk gets a shard of, by the approximation of Rosén (1972) for drawing without
/// replacement: each disk turns up at the rate of its weight, and the draw ends when `n` are expected to have.
fn parts_of_stripes(disks: &[RingDisk], n: usize) -> Vec<f64> {
    let parts = |time: f64| disks.iter().map(move |disk| -(-disk.weight * time).exp_m1());
    // No weight is below 64, so by the time 1 each disk has turned up.
    let mut early = 0.0;
    let mut late = 1.0;
    for _ in 0..48 {
        let middle = f64::midpoint(early, late);
        *if parts(middle).sum::<f64>() <= n as f64 { &mut early } else { &mut late } = middle;
    }
    parts(late).collect()
}

/// Whether so many `stored` bytes of shards fit on machines that each `hold` so many, if each stripe has `n` shards.
/// A stripe that is too wide for them does without some. A tenth stays free, for the backups that go on meanwhile.
///
/// The odds, a leave and a smaller offer all ask this of the machines that would remain.
#[must_use]
pub fn fits(hold: impl IntoIterator<Item = u64>, n: usize, stored: u64) -> bool {
    let hold = Vec::from_iter(hold);
    let width = n.min(hold.len());
    room_for_shards(hold, n, width) / 10 * 9 >= stored
}

/// The bytes of an offer that a node fills with shards.
pub(crate) fn for_shards(offered: u64) -> u64 {
    offered - SET_ASIDE.min(offered / 10)
}

/// Bytes of shards that a node still takes, by its record and by its report if there is one.
#[must_use]
pub fn free_on(record: &MemberRecord, report: Option<&StatusReply>) -> u64 {
    let by_record = for_shards(record.weight()).saturating_sub(record.used());
    match report {
        None => by_record,
        Some(status) if status.full || status.leaving => 0,
        Some(status) => {
            let taken = status.used.saturating_add(status.trash.saturating_sub(status.trash_ready));
            let on_disk = status.disk_holds.map_or(u64::MAX, for_shards);
            for_shards(record.capacity).min(on_disk).saturating_sub(taken).min(by_record)
        }
    }
}

/// Bytes of files that fit into the nodes' `free` space, if each stripe of `k` data shards lies on `n` of them.
#[must_use]
pub fn room_for_shards(mut free: Vec<u64>, k: usize, n: usize) -> u64 {
    free.sort_unstable_by(|left, right| right.cmp(left));
    // However large the largest nodes are, the others must take the remaining shards.
    let bounds = (0..n).map(|large| free.iter().skip(large).copied().fold(0, u64::saturating_add) / (n - large) as u64);
    bounds.min().unwrap_or(0).saturating_mul(k as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Digest, StripeId};
    use crate::ring::{Ring, RingEntry};

    const TB: u64 = 1_000_000_000_000;

    /// Places stripes with shards of a gigabyte by the real ring, until one lacks a shard.
    fn fill(sizes: &[u64], scheme: Scheme) -> u64 {
        const SHARD: u64 = 1_000_000_000;
        let entry = |(number, &capacity)| RingEntry { node: NodeId([number; 32]), zone: String::new(), capacity };
        let ring = Ring::new((0..).zip(sizes).map(entry));
        let mut free = sizes.to_vec();
        for placed in 0_u64.. {
            let walk = ring.walk_stripe(&StripeId(Digest::of(&placed.to_le_bytes()).0), scheme);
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
    fn the_room_is_what_the_ring_reaches() {
        for (terabytes, k) in [(&[1, 1, 2, 2, 2][..], 2), (&[2; 6], 3), (&[1, 2, 4, 8], 2), (&[1, 1, 2, 2, 3, 4, 4], 2)]
        {
            let sizes = Vec::from_iter(terabytes.iter().map(|size| size * TB));
            let disks = sizes.iter().map(|size| RingDisk { weight: points_of(*size) as f64, free: *size as f64 });
            let said = reach(disks.collect(), 2 * k);
            let real = fill(&sizes, Scheme::new(k, k).unwrap());
            assert!(said.abs_diff(real) < real / 15, "{terabytes:?}: {said}, not {real}");
        }
    }
}
