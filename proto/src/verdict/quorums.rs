//! Whether enough of a vault's head replicas answer to acknowledge a commit.
//!
//! A majority is not always enough: seven replicas need five. This goes only by the member table and by which nodes
//! answer, so it holds for nodes of every version.

use std::cell::OnceCell;

use super::Heard;
use crate::id::{NodeId, VaultId};
use crate::member::MemberTable;
use crate::quorum::{head_quorum, head_replicas};
use crate::ring::Ring;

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
    known_ring: Option<&'a Ring>,
    built_ring: OnceCell<Ring>,
}

impl<'a> Quorums<'a> {
    pub(super) fn of(table: &'a MemberTable, heard: &'a Heard<'a>, known_ring: Option<&'a Ring>) -> Self {
        let staying = table.members().filter(|record| !record.leaving);
        let on_ring: Vec<NodeId> = staying.map(|record| record.node()).collect();
        let silent = on_ring.iter().filter(|node| !heard.contains_key(*node)).count();
        Self { table, heard, on_ring, silent, known_ring, built_ring: OnceCell::new() }
    }

    pub(super) fn missing(&self, vault: &VaultId) -> Option<MissingQuorum> {
        let replicas = head_replicas(self.on_ring.len());
        let answers = |node: &NodeId| self.heard.contains_key(node);
        if replicas == self.on_ring.len() {
            return MissingQuorum::among(&self.on_ring, answers);
        }
        if self.silent + head_quorum(replicas) <= replicas {
            return None;
        }
        let ring = self.known_ring.unwrap_or_else(|| self.built_ring.get_or_init(|| self.table.ring()));
        MissingQuorum::among(&ring.head_replicas(vault), answers)
    }
}
