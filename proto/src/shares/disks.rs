//! How much of each disk a scheme can use, and sums over all nodes from the answers of some.

use std::collections::BTreeMap;

use crate::id::NodeId;
use crate::member::MemberTable;
use crate::planner::{for_shards, room_for_shards};
use crate::stripe::Scheme;

/// The bytes of shards that each node of the ring holds once the cluster is full.
#[derive(Debug, Clone)]
pub struct Disks {
    usable: BTreeMap<NodeId, u64>,
    room: u64,
    /// What each node could hold if the others matched it.
    offered: BTreeMap<NodeId, u64>,
    shards: usize,
}

impl Disks {
    /// No disk takes more than one shard of each stripe, however large it is.
    #[must_use]
    pub fn of(table: &MemberTable, scheme: Scheme) -> Self {
        let staying = table.members().filter(|record| !record.leaving);
        let offered: BTreeMap<_, _> = staying.map(|record| (record.node(), for_shards(record.weight()))).collect();
        let most = room_for_shards(offered.values().copied().collect(), 1, scheme.n());
        let usable: BTreeMap<_, _> = offered.iter().map(|(node, bytes)| (*node, most.min(*bytes))).collect();
        Self { room: usable.values().copied().fold(0, u64::saturating_add), usable, offered, shards: scheme.n() }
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
        let free = self.offered.iter().map(|(node, all)| all.saturating_sub(*held.get(node).unwrap_or(&usual(node))));
        let left = room_for_shards(free.collect(), 1, self.shards) as f64 * self.shards as f64;
        (taken + left - self.room as f64).max(0.0)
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
        let (per_byte, per_node) = (honest(|it| if it.0 > 0.0 { it.1 / it.0 } else { 0.0 }), honest(|it| it.1));
        let believed = answers.iter().map(|(usable, bytes)| bytes.min(per_node.max(per_byte * usable)));
        let (held, most) = believed.fold((0.0, 0.0), |(held, most), bytes| (held + bytes, bytes.max(most)));
        let heard: f64 = answers.iter().map(|it| it.0).sum();
        (held + (held * (self.room as f64 - heard) / heard.max(1.0)).clamp(0.0, most * silent as f64)) as u64
    }
}
