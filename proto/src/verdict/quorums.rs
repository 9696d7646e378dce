//! Checks whether enough of a vault's head replicas answer to acknowledge a commit.
//!
//! Of r replicas, f = r / 7 may lie, and a quorum is more than (r + f) / 2. So of seven replicas one may lie, and a
//! quorum is more than (7 + 1) / 2 = 4, which is five.
//!
//! After the set of replicas has changed, a replica must first exchange heads with the former ones. If it has to wait
//! for absent nodes to do that, it is *stalled*, and does not count. It then reports a `Stall`, which names the absent
//! nodes that it waits for, and how many of them must return. To stay small, a `Stall` has only the first bytes of ids.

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
    /// The number of replicas that answer, so that `quorum_size - up` nodes must return. If the cause is a stall, this
    /// is no count of replicas, but is chosen to make that difference right.
    pub up: usize,
    /// The size of a quorum.
    pub quorum_size: usize,
    /// The absent nodes whose return would help: replicas that do not answer, or nodes that a stalled replica waits
    /// for.
    pub awaited_nodes: Vec<NodeId>,
}

impl MissingQuorum {
    /// Checks whether a quorum of these replicas answers. Returns what is missing, or `None` if nothing is.
    #[must_use]
    pub fn check(replicas: &[NodeId], has_answered: impl Fn(&NodeId) -> bool) -> Option<Self> {
        let awaited_nodes: Vec<NodeId> = replicas.iter().copied().filter(|node| !has_answered(node)).collect();
        let answering_count = replicas.len() - awaited_nodes.len();
        let quorum = head_quorum(replicas.len());
        (answering_count < quorum).then_some(Self { up: answering_count, quorum_size: quorum, awaited_nodes })
    }
}

/// Checks each vault's quorum. That needs the vault's replicas, and so the ring. A ring is slow to build, so this
/// builds one only if the answer depends on it.
pub(super) struct Quorums<'a> {
    table: &'a MemberTable,
    replies: &'a Replies<'a>,
    ring_nodes: Vec<NodeId>,
    /// The number of nodes on the ring that have not answered.
    silent_count: usize,
    /// Keyed by the prefix of the vault's id, then by the stalled replica.
    stalls: BTreeMap<u64, BTreeMap<NodeId, &'a Stall>>,
    /// The ring, if the caller has one already.
    known_ring: Option<&'a Ring>,
    /// The ring that is otherwise built on first use.
    built_ring: OnceCell<Ring>,
}

impl<'a> Quorums<'a> {
    pub(super) fn of(table: &'a MemberTable, replies: &'a Replies<'a>, known_ring: Option<&'a Ring>) -> Self {
        let ring_records = table.members().filter(|record| !record.leaving);
        let ring_nodes: Vec<NodeId> = ring_records.map(|record| record.node()).collect();
        let silent_count = ring_nodes.iter().filter(|node| !replies.contains_key(*node)).count();
        let mut stalls: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for (node, status) in replies {
            for stall in &status.stalls {
                stalls.entry(stall.vault).or_default().insert(*node, stall);
            }
        }
        Self { table, replies, ring_nodes, silent_count, stalls, known_ring, built_ring: OnceCell::new() }
    }

    /// Returns what a vault lacks for a quorum; `None` if it has one.
    pub(super) fn missing(&self, vault: &VaultId) -> Option<MissingQuorum> {
        let replica_count = head_replicas(self.ring_nodes.len());
        let stalls = self.stalls.get(&vault_prefix(vault));
        let unusable_count = self.silent_count + stalls.map_or(0, BTreeMap::len);
        let replicas = if replica_count == self.ring_nodes.len() {
            // In a small cluster, every node is a replica.
            self.ring_nodes.clone()
        } else if unusable_count + head_quorum(replica_count) <= replica_count {
            // There is a quorum even if all silent and stalled nodes are replicas of this vault.
            return None;
        } else {
            self.known_ring.unwrap_or_else(|| self.built_ring.get_or_init(|| self.table.ring())).head_replicas(vault)
        };
        let missing_due_to_silence = MissingQuorum::check(&replicas, |node| self.replies.contains_key(node));
        missing_due_to_silence.or_else(|| self.missing_due_to_stalls(&replicas, stalls?))
    }

    /// If the `replicas` that answer and are not stalled are too few for a quorum, returns the nodes that must come
    /// back.
    ///
    /// For example, a stalled replica needs two of the nodes A, B and C. If A answers again by now, one of B and C is
    /// still missing. By falsely reporting a stall, a node achieves no more than by not answering.
    fn missing_due_to_stalls(&self, replicas: &[NodeId], stalls: &BTreeMap<NodeId, &Stall>) -> Option<MissingQuorum> {
        let is_usable = |node: &NodeId| self.replies.contains_key(node) && !stalls.contains_key(node);
        let quorum = head_quorum(replicas.len());
        if replicas.iter().filter(|node| is_usable(node)).count() >= quorum {
            return None;
        }
        // Report the stall that names the fewest nodes, as it gives the most specific advice.
        let stall = replicas.iter().filter_map(|node| stalls.get(node)).min_by_key(|stall| stall.awaited.len())?;
        let silent_nodes =
            self.table.members().map(|record| record.node()).filter(|node| !self.replies.contains_key(node));
        let awaited_nodes =
            Vec::from_iter(silent_nodes.filter(|node| stall.awaited.contains(&short_id_prefix(&node.0))));

        // In the example, `lacking` is 2 and A has returned, which leaves a claim for one more node.
        let returned_count = stall.awaited.len().saturating_sub(awaited_nodes.len());
        let claimed_count = (stall.lacking as usize).saturating_sub(returned_count);
        // The stalled replica may exaggerate, so cap its claim at the nodes that are away, and at a quorum.
        let must_return_count = claimed_count.min(awaited_nodes.len()).min(quorum);
        (must_return_count > 0).then_some(MissingQuorum {
            up: quorum - must_return_count,
            quorum_size: quorum,
            awaited_nodes,
        })
    }
}
