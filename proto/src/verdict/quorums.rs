//! Whether enough of a vault's head replicas answer to acknowledge a commit.
//!
//! A majority is not always enough: seven replicas need five. The member table and the nodes that answer tell that,
//! whatever their version. From 0.5 on, a replica that waits for former replicas says so, and does not count.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use super::{Heard, long_mark, mark};
use crate::id::{NodeId, VaultId};
use crate::member::MemberTable;
use crate::quorum::{head_quorum, head_replicas};
use crate::ring::Ring;
use crate::wire::Stall;

/// Too few of a vault's head replicas answer, so no backup of that vault can be saved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingQuorum {
    /// How many replicas answer.
    pub up: usize,
    /// How many must answer.
    pub needed: usize,
    /// The replicas that do not answer.
    pub away: Vec<NodeId>,
}

impl MissingQuorum {
    /// `None` if a quorum of these replicas answers.
    #[must_use]
    pub fn among(replicas: &[NodeId], answers: impl Fn(&NodeId) -> bool) -> Option<Self> {
        let away: Vec<NodeId> = replicas.iter().copied().filter(|node| !answers(node)).collect();
        let up = replicas.len() - away.len();
        let needed = head_quorum(replicas.len());
        (up < needed).then_some(Self { up, needed, away })
    }
}

/// Finds each vault's replicas. A ring is slow to build, so this builds one only if the answer depends on it.
pub(super) struct Quorums<'a> {
    table: &'a MemberTable,
    heard: &'a Heard<'a>,
    on_ring: Vec<NodeId>,
    silent: usize,
    /// By the vault's mark, and by the node that reports it.
    stalls: BTreeMap<u64, BTreeMap<NodeId, &'a Stall>>,
    known_ring: Option<&'a Ring>,
    built_ring: OnceCell<Ring>,
}

impl<'a> Quorums<'a> {
    pub(super) fn of(table: &'a MemberTable, heard: &'a Heard<'a>, known_ring: Option<&'a Ring>) -> Self {
        let staying = table.members().filter(|record| !record.leaving);
        let on_ring: Vec<NodeId> = staying.map(|record| record.node()).collect();
        let silent = on_ring.iter().filter(|node| !heard.contains_key(*node)).count();
        let mut stalls: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for (node, status) in heard {
            for stall in &status.stalls {
                stalls.entry(stall.vault).or_default().insert(*node, stall);
            }
        }
        Self { table, heard, on_ring, silent, stalls, known_ring, built_ring: OnceCell::new() }
    }

    pub(super) fn missing(&self, vault: &VaultId) -> Option<MissingQuorum> {
        let replicas = head_replicas(self.on_ring.len());
        let stalls = self.stalls.get(&long_mark(vault));
        let list = if replicas == self.on_ring.len() {
            self.on_ring.clone()
        } else if self.silent + stalls.map_or(0, BTreeMap::len) + head_quorum(replicas) <= replicas {
            return None;
        } else {
            self.known_ring.unwrap_or_else(|| self.built_ring.get_or_init(|| self.table.ring())).head_replicas(vault)
        };
        MissingQuorum::among(&list, |node| self.heard.contains_key(node)).or_else(|| self.stalled(&list, stalls?))
    }

    /// What the replicas wait for, if those that do not wait are no quorum. A liar achieves no more than by silence.
    fn stalled(&self, list: &[NodeId], stalls: &BTreeMap<NodeId, &Stall>) -> Option<MissingQuorum> {
        let counts = |node: &NodeId| self.heard.contains_key(node) && !stalls.contains_key(node);
        let needed = MissingQuorum::among(list, counts)?.needed;
        let stall = list.iter().filter_map(|node| stalls.get(node)).min_by_key(|stall| stall.awaited.len())?;
        let silent = self.table.members().map(|record| record.node()).filter(|node| !self.heard.contains_key(node));
        let away = Vec::from_iter(silent.filter(|node| stall.awaited.contains(&mark(&node.0))));
        // Some of them may have come back since the replica last asked.
        let back = stall.awaited.len().saturating_sub(away.len());
        let lacking = (stall.lacking as usize).saturating_sub(back).min(away.len()).min(needed);
        (lacking > 0).then_some(MissingQuorum { up: needed - lacking, needed, away })
    }
}
