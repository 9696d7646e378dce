//! Checks whether enough of a vault's head replicas answer to acknowledge a commit.
//!
//! A majority is not always enough: seven replicas need five, because one of them may lie. After the set of replicas
//! has changed, a replica must first exchange heads with the former ones. If it has to wait for absent nodes to do
//! that, it is *stalled*: it reports a `Stall`, and does not count.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use super::{Replies, short_id_prefix, vault_prefix};
use crate::id::{NodeId, VaultId};
use crate::member::MemberTable;
use crate::placement::quorum::{head_quorum, head_replicas};
use crate::placement::ring::Ring;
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
    /// Returns `None` if a quorum of these replicas answers.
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
    replies: &'a Replies<'a>,
    on_ring: Vec<NodeId>,
    /// The number of nodes on the ring that have not answered.
    silent: usize,
    /// Keyed by the prefix of the vault's id, then by the stalled replica.
    stalls: BTreeMap<u64, BTreeMap<NodeId, &'a Stall>>,
    known_ring: Option<&'a Ring>,
    built_ring: OnceCell<Ring>,
}

impl<'a> Quorums<'a> {
    pub(super) fn of(table: &'a MemberTable, replies: &'a Replies<'a>, known_ring: Option<&'a Ring>) -> Self {
        let staying = table.members().filter(|record| !record.leaving);
        let on_ring: Vec<NodeId> = staying.map(|record| record.node()).collect();
        let silent = on_ring.iter().filter(|node| !replies.contains_key(*node)).count();
        let mut stalls: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for (node, status) in replies {
            for stall in &status.stalls {
                stalls.entry(stall.vault).or_default().insert(*node, stall);
            }
        }
        Self { table, replies, on_ring, silent, stalls, known_ring, built_ring: OnceCell::new() }
    }

    /// Returns what a vault lacks for a quorum; `None` if it has one.
    pub(super) fn missing(&self, vault: &VaultId) -> Option<MissingQuorum> {
        let replicas = head_replicas(self.on_ring.len());
        let stalls = self.stalls.get(&vault_prefix(vault));
        let list = if replicas == self.on_ring.len() {
            self.on_ring.clone()
        } else if self.silent + stalls.map_or(0, BTreeMap::len) + head_quorum(replicas) <= replicas {
            // There is a quorum even if all silent and stalled nodes are replicas of this vault.
            return None;
        } else {
            self.known_ring.unwrap_or_else(|| self.built_ring.get_or_init(|| self.table.ring())).head_replicas(vault)
        };
        MissingQuorum::among(&list, |node| self.replies.contains_key(node)).or_else(|| self.stalled(&list, stalls?))
    }

    /// If the replicas in `list` that answer and are not stalled are too few for a quorum, returns the nodes that the
    /// stalled ones wait for. By falsely reporting a stall, a node achieves no more than by not answering.
    fn stalled(&self, list: &[NodeId], stalls: &BTreeMap<NodeId, &Stall>) -> Option<MissingQuorum> {
        let is_usable = |node: &NodeId| self.replies.contains_key(node) && !stalls.contains_key(node);
        let needed = MissingQuorum::among(list, is_usable)?.needed;
        let stall = list.iter().filter_map(|node| stalls.get(node)).min_by_key(|stall| stall.awaited.len())?;
        let silent = self.table.members().map(|record| record.node()).filter(|node| !self.replies.contains_key(node));
        let away = Vec::from_iter(silent.filter(|node| stall.awaited.contains(&short_id_prefix(&node.0))));
        // Some of them may have come back since the replica last asked.
        let back = stall.awaited.len().saturating_sub(away.len());
        let lacking = (stall.lacking as usize).saturating_sub(back).min(away.len()).min(needed);
        (lacking > 0).then_some(MissingQuorum { up: needed - lacking, needed, away })
    }
}
