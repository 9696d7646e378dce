//! How much of each disk a scheme can use, and sums over all nodes from the answers of some.

use std::collections::BTreeMap;

use super::SHARED;
use crate::id::NodeId;
use crate::member::{MemberTable, SignedRecord, Standing};
use crate::planner::{Machine, for_shards, room_for_shards};
use crate::stripe::Scheme;

/// The bytes of shards that each node of the ring holds once the cluster is full.
#[derive(Debug, Clone)]
pub struct Disks {
    usable: BTreeMap<NodeId, u64>,
    room: u64,
    all: Vec<Disk>,
    shards: usize,
    /// What the largest disk can hold.
    most: u64,
    /// The part of the room that is shared out. The rest is for the copies that the next machines will bring.
    pub(crate) part: f64,
}

/// A machine that counts for its member's share.
#[derive(Debug, Clone)]
pub(crate) struct Disk {
    pub(crate) node: NodeId,
    pub(crate) machine: Machine,
    /// If not, it is lost, and what it has earned falls slowly.
    pub(crate) is_on_ring: bool,
}

impl Disk {
    /// All but the machines that have left, are leaving, or have a successor.
    pub(crate) fn all(table: &MemberTable) -> Vec<Self> {
        let replaced = Vec::from_iter(table.replaced().map(|(node, _)| node));
        let has_successor = |record: &SignedRecord| {
            let is_later = |other: &SignedRecord| {
                other.cert.zone() == record.cert.zone() && other.cert.issued_ms > record.cert.issued_ms
            };
            let is_evicted = table.standing(&record.node()) == Some(Standing::Evicted);
            replaced.contains(&record.node()) || (is_evicted && table.records().any(is_later))
        };
        let disk = |record: &SignedRecord| {
            let is_on_ring = table.standing(&record.node()) == Some(Standing::Member);
            (is_on_ring || !has_successor(record)).then(|| Self {
                node: record.node(),
                machine: Machine::of(table, record),
                is_on_ring,
            })
        };
        table.records().filter(|record| !record.left && !record.leaving).filter_map(disk).collect()
    }

    /// The bytes of shards that it could hold if the others matched it.
    pub(crate) fn offered(&self) -> u64 {
        for_shards(self.machine.capacity)
    }
}

/// What the machines of one member give, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Contribution {
    pub(crate) given: u64,
    pub(crate) usable: f64,
    /// The most that it can have earned. That includes its lost machines.
    pub(crate) earnable: f64,
}

impl Disks {
    /// No disk takes more than one shard of each stripe, however large it is.
    #[must_use]
    pub fn of(table: &MemberTable, scheme: Scheme) -> Self {
        Self::new(Disk::all(table), scheme, 1.0)
    }

    pub(crate) fn new(all: Vec<Disk>, scheme: Scheme, part: f64) -> Self {
        let ring = || all.iter().filter(|disk| disk.is_on_ring);
        let most = room_for_shards(ring().map(Disk::offered).collect(), 1, scheme.n());
        let usable = BTreeMap::from_iter(ring().map(|disk| (disk.node, most.min(disk.offered()))));
        let room = usable.values().copied().fold(0, u64::saturating_add);
        Self { usable, room, all, shards: scheme.n(), most, part }
    }

    /// By member.
    pub(crate) fn contributions(&self) -> BTreeMap<&str, Contribution> {
        let mut all = BTreeMap::<_, Contribution>::new();
        for disk in &self.all {
            let sum = all.entry(disk.machine.zone.as_str()).or_default();
            sum.earnable += self.most.min(disk.offered()) as f64;
            if disk.is_on_ring {
                sum.given = sum.given.saturating_add(disk.machine.capacity);
                sum.usable += self.usable(&disk.node) as f64;
            }
        }
        all
    }

    /// The share of a member with these machines, which have `earned` so many bytes.
    pub(crate) fn share(&self, own: Contribution, earned: f64) -> f64 {
        self.part * earned.min(SHARED * own.earnable)
    }

    /// Whether a founder is alone, and keeps room for friends.
    pub(super) fn awaits_friends(&self) -> bool {
        self.usable.len() == 1 && self.part < 1.0
    }

    /// Whether there are too many nodes to read all books. Those that were not asked are no guess about an absence.
    pub(super) fn are_sampled(&self) -> bool {
        self.usable.len() > super::BOOKS_READ
    }

    /// What one node can hold; nothing if it is not on the ring.
    #[must_use]
    pub fn usable(&self, node: &NodeId) -> u64 {
        self.usable.get(node).copied().unwrap_or(0)
    }

    /// What all can hold.
    #[must_use]
    pub fn room(&self) -> u64 {
        self.room
    }

    /// The part of the `taken` bytes that uses no room, as a founder's first backups on a disk that the others cannot
    /// match. `held` is what some of the nodes hold.
    pub(super) fn beside_room(&self, taken: f64, held: &BTreeMap<NodeId, u64>) -> f64 {
        let usual = |node| (taken * self.usable(node) as f64 / self.room.max(1) as f64) as u64;
        let ring = self.all.iter().filter(|disk| disk.is_on_ring);
        let free = ring.map(|disk| disk.offered().saturating_sub(*held.get(&disk.node).unwrap_or(&usual(&disk.node))));
        let left = room_for_shards(free.collect(), 1, self.shards) as f64 * self.shards as f64;
        (taken + left - self.room as f64).max(0.0)
    }

    /// The bytes on these nodes that whole stripes of the scheme cannot explain.
    pub(super) fn uneven(&self, spread: &BTreeMap<NodeId, u64>) -> f64 {
        let even = room_for_shards(spread.values().copied().collect(), 1, self.shards) as f64 * self.shards as f64;
        (spread.values().map(|bytes| *bytes as f64).sum::<f64>() - even).max(0.0)
    }

    /// The least that each silent node holds of data with this `spread`: for its size, as much as the emptiest of those
    /// that were `heard`.
    pub(super) fn least_on_silent(
        &self,
        spread: &BTreeMap<NodeId, u64>,
        heard: &BTreeMap<NodeId, u64>,
    ) -> Vec<(NodeId, u64)> {
        let (heard, silent): (Vec<_>, Vec<_>) = self.usable.iter().partition(|(node, _)| heard.contains_key(*node));
        let fill = |(node, usable): (&NodeId, &u64)| *spread.get(node).unwrap_or(&0) as f64 / (*usable).max(1) as f64;
        let least = heard.into_iter().map(fill).reduce(f64::min).unwrap_or(0.0);
        silent.into_iter().map(|(node, usable)| (*node, (least * *usable as f64) as u64)).collect()
    }

    /// Estimates the bytes on all nodes. Up to a third of the `answers` may exaggerate to use up somebody's room, so
    /// each counts as at most twice the others', per node or per usable byte.
    #[must_use]
    pub fn sum(&self, answers: &[(NodeId, u64)]) -> u64 {
        let silent =
            self.usable.len().saturating_sub(answers.iter().filter(|it| self.usable.contains_key(&it.0)).count());
        let answers: Vec<(f64, f64)> =
            answers.iter().map(|(node, bytes)| (self.usable(node) as f64, *bytes as f64)).collect();
        let honest = |figure: fn(&(f64, f64)) -> f64| {
            let mut all: Vec<f64> = answers.iter().map(figure).collect();
            all.sort_by(|left, right| right.total_cmp(left));
            2.0 * all.get(all.len() / 3).copied().unwrap_or(0.0)
        };
        let per_byte = honest(|it| if it.0 > 0.0 { it.1 / it.0 } else { 0.0 });
        let per_node = honest(|it| it.1);
        let believed = answers.iter().map(|(usable, bytes)| bytes.min(per_node.max(per_byte * usable)));
        let (held, most) = believed.fold((0.0, 0.0), |(held, most), bytes| (held + bytes, bytes.max(most)));
        let heard: f64 = answers.iter().map(|it| it.0).sum();
        (held + (held * (self.room as f64 - heard) / heard.max(1.0)).clamp(0.0, most * silent as f64)) as u64
    }
}
