//! Decides whether a head replica has exchanged heads with enough nodes to *settle*.
//!
//! After a restart, or a change of a vault's replicas, a replica may lack heads that were acknowledged. Its answers to
//! devices therefore count towards no quorum until it has settled.
//!
//! A *list* is the set of a vault's r head replicas. Up to f = r / 7 of them may lie, and a quorum is more than
//! (r + f) / 2. When the list changes from ABC to ABD, ABC becomes a *past* list. A replica settles once a quorum of
//! the current list and of each past list has answered. Only nodes that already have the same current list count, since
//! they refuse writes under any other. So once a quorum of ABC has answered, ABC can acknowledge no more heads, and
//! that quorum holds each head that it has acknowledged.
//!
//! If a list has lost so many nodes that no quorum can ever answer, acknowledged heads may be lost for good. Such
//! *losses* are numbered from 1. Replicas report a loss until the vault's owner accepts it, by writing a head that
//! carries its number.

use std::collections::{BTreeMap, BTreeSet};

use super::{LIST_LIMIT, PAST_LIMIT, Replica, ReplicaList};
use crate::id::{Digest, NodeId};
use crate::placement::quorum::head_faults;
use crate::wire;

/// A list from which a replica needs answers before it can settle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequiredList<'a> {
    /// The list's nodes.
    pub list: &'a ReplicaList,
    /// Whether the list may be the union of several lists. A replica keeps `PAST_LIMIT` past lists, and merges the
    /// oldest beyond that. A quorum of the union need not share a node with a quorum of its parts, so all of its nodes
    /// must answer.
    is_merged: bool,
}

impl<'a> RequiredList<'a> {
    /// Returns the requirements for these past lists. Only the first of a full set of past lists can be a merged one.
    pub fn all(past: &'a [ReplicaList]) -> impl Iterator<Item = Self> {
        let lists = past.iter().enumerate().filter(|(_, list)| !list.is_empty());
        lists.map(|(index, list)| Self { list, is_merged: index == 0 && past.len() >= PAST_LIMIT })
    }

    /// Returns the fewest nodes that include a quorum of each list that this one stands for.
    #[must_use]
    pub fn quorum(&self) -> usize {
        if self.is_merged { self.list.len() } else { self.list.quorum() }
    }

    /// Returns how many of the nodes that answer must be *intact*, that is, not have lost any part of their store.
    /// That many nodes share an honest one with every quorum that has acknowledged a head: four of seven, for example.
    fn min_intact(&self) -> usize {
        if self.is_merged { self.list.len() } else { self.list.min_intact() }
    }
}

/// Another node's answer in an exchange of heads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaAnswer {
    /// The hash of that node's current list.
    pub list: Digest,
    /// Whether the node is settled under that list.
    pub settled: bool,
    /// The past lists that the node still waits for, if it is unsettled.
    pub past: Vec<ReplicaList>,
    /// The number of the loss that the node reports ([`Replica::loss_number`]); 0 if it reports none.
    pub loss_number: u64,
    /// Whether the node has lost a part of its store, and so may lack heads that it has acknowledged. It is not intact.
    pub forgotten: bool,
}

impl ReplicaAnswer {
    /// Extracts the replica's state from a reply; `None` if the reply has no list.
    #[must_use]
    pub fn read(reply: &wire::HeadsReply) -> Option<Self> {
        let decode_list = |list: &wire::ReplicaList| {
            ReplicaList::new(list.members.iter().take(LIST_LIMIT).filter_map(|id| NodeId::from_slice(id)))
        };
        let past = reply.past.iter().take(PAST_LIMIT).map(decode_list).collect();
        // A reply that reports a loss without a number means the first one.
        let loss_number = if reply.behind { reply.loss.max(1) } else { 0 };
        let forgotten = reply.memory.is_some_and(|memory| memory.forgotten);
        Some(Self { list: Digest::from_slice(&reply.list)?, settled: reply.settled, past, loss_number, forgotten })
    }
}

/// The progress of settling.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SettleProgress {
    /// Enough nodes of every list have answered, so the replica may settle.
    Done,
    /// Settling cannot get further, and acknowledged heads may be lost. A quorum of a list is gone for good, and no
    /// remaining replica fetched that list's heads before it went.
    HeadsLost,
    /// Too few nodes of this list have answered.
    Missing {
        /// The list.
        list: ReplicaList,
        /// How many have answered.
        heard: usize,
    },
}

/// Whether a past list is known to have existed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Evidence {
    /// This replica knows the list, or more than f replicas name it.
    Certain,
    /// At most f replicas name the list, and they may all be lying.
    PossiblyInvented,
}

/// What the answers so far mean for one required list.
enum ListStatus {
    /// The replica has all heads that the list has acknowledged.
    Satisfied,
    /// More of the list's nodes may still answer.
    Waiting,
    /// No quorum can ever answer, so heads that the list has acknowledged may be lost.
    Hopeless,
}

impl Replica {
    /// Returns the progress of settling on `local_node` after these answers. `is_gone` is true for nodes that have
    /// left, are lost or were evicted, but not for unknown ones. `silent_count` counts the other live members of the
    /// ring that gave no answer.
    #[must_use]
    pub fn settle_progress(
        &self,
        local_node: NodeId,
        answers: &BTreeMap<NodeId, ReplicaAnswer>,
        is_gone: impl Fn(&NodeId) -> bool,
        silent_count: usize,
    ) -> SettleProgress {
        let round = AnswerRound::new(self, local_node, answers);
        let mut may_have_lost_heads = round.do_peers_report_loss();
        for (requirement, evidence) in round.required_lists() {
            match round.status_of(requirement, evidence, &is_gone, silent_count) {
                ListStatus::Satisfied => {}
                ListStatus::Hopeless => may_have_lost_heads = true,
                ListStatus::Waiting => {
                    let answered_count = requirement.list.count_among(&round.answered_nodes);
                    return SettleProgress::Missing { list: requirement.list.clone(), heard: answered_count };
                }
            }
        }
        if may_have_lost_heads { SettleProgress::HeadsLost } else { SettleProgress::Done }
    }
}

/// The answers that a replica has received in one attempt to settle.
struct AnswerRound<'a> {
    replica: &'a Replica,
    answers: &'a BTreeMap<NodeId, ReplicaAnswer>,
    /// The replica itself, and the nodes that have answered under the same current list.
    answered_nodes: BTreeSet<NodeId>,
    /// Those of them that have lost no part of their store.
    intact_nodes: BTreeSet<NodeId>,
    /// The answers under the same current list from the nodes of that list.
    peer_answers: Vec<&'a ReplicaAnswer>,
    /// How many nodes of the current list may lie: f.
    max_liars: usize,
}

impl<'a> AnswerRound<'a> {
    fn new(replica: &'a Replica, local_node: NodeId, answers: &'a BTreeMap<NodeId, ReplicaAnswer>) -> Self {
        let list_id = replica.list.id();
        let under_same_list = || answers.iter().filter(|(_, answer)| answer.list == list_id);
        let answered_nodes: BTreeSet<NodeId> = under_same_list().map(|(node, _)| *node).chain([local_node]).collect();
        let has_forgotten = |node: &NodeId| match answers.get(node) {
            Some(answer) => answer.forgotten,
            None => *node == local_node && replica.forgotten,
        };
        let intact_nodes = answered_nodes.iter().filter(|node| !has_forgotten(node)).copied().collect();
        let peer_answers =
            under_same_list().filter(|(node, _)| replica.list.contains(node)).map(|(_, answer)| answer).collect();
        Self {
            replica,
            answers,
            answered_nodes,
            intact_nodes,
            peer_answers,
            max_liars: head_faults(replica.list.len()),
        }
    }

    fn current_list(&self) -> RequiredList<'a> {
        RequiredList { list: &self.replica.list, is_merged: false }
    }

    /// Decides whether the replica still has to wait for a list. `is_gone` and `silent_count` are as in
    /// `settle_progress`.
    fn status_of(
        &self,
        requirement: RequiredList<'a>,
        evidence: Evidence,
        is_gone: impl Fn(&NodeId) -> bool,
        silent_count: usize,
    ) -> ListStatus {
        // A list that may be invented delays settling only until all but f of the ring's live nodes have answered.
        // Waiting for all of them would let a liar block settling by staying silent.
        let is_presumed_invented = evidence == Evidence::PossiblyInvented && silent_count <= self.max_liars;
        let has_past_heads = self.has_heads_of_past_lists();
        // A merged list has a quorum only if all of its nodes answer, which may never happen. So it is not waited for
        // if the replica has the past lists' heads already.
        let is_merged_list_covered = requirement.is_merged && has_past_heads;
        if self.has_quorum(requirement) || is_presumed_invented || is_merged_list_covered {
            return ListStatus::Satisfied;
        }

        // Any other list is waited for as long as somebody may still answer. After that, a past list is satisfied if
        // the replica has its heads already. The current list always needs a quorum.
        let answered_count = requirement.list.count_among(&self.answered_nodes);
        let remaining_count = requirement.list.members().filter(|node| !is_gone(node)).count();
        let has_everybody_answered = answered_count == remaining_count && silent_count == 0;
        if evidence == Evidence::PossiblyInvented || !has_everybody_answered {
            ListStatus::Waiting
        } else if has_past_heads && requirement != self.current_list() {
            ListStatus::Satisfied
        } else {
            ListStatus::Hopeless
        }
    }

    /// Whether more than f peers report a loss that the owner has not accepted. This replica then reports it too, so
    /// that a loss is remembered when the replicas change.
    fn do_peers_report_loss(&self) -> bool {
        let accepted_losses = self.replica.heads.accepted_loss_count();
        self.peer_answers.iter().filter(|answer| answer.loss_number > accepted_losses).count() > self.max_liars
    }

    /// Whether this replica has the heads of all past lists without asking those lists. There are two ways:
    ///
    /// - It has settled under the current list before.
    /// - More than f peers have done so, and it has just exchanged heads with them.
    ///
    /// Settling clears a replica's past lists. So a replica without any counts as having settled before, even if it is
    /// unsettled again now.
    fn has_heads_of_past_lists(&self) -> bool {
        let replica = self.replica;
        let has_settled_before = replica.past.is_empty() && !replica.has_lost_heads && !replica.forgotten;
        let accepted_losses = replica.heads.accepted_loss_count();
        let has_all_heads = |answer: &ReplicaAnswer| {
            answer.loss_number <= accepted_losses && answer.past.is_empty() && !answer.forgotten
        };
        has_settled_before || self.peer_answers.iter().filter(|answer| has_all_heads(answer)).count() > self.max_liars
    }

    /// Returns the current list, this replica's past lists, and those that unsettled nodes have named.
    fn required_lists(&self) -> BTreeMap<RequiredList<'a>, Evidence> {
        let mut nodes_by_named_list: BTreeMap<RequiredList<'a>, BTreeSet<NodeId>> = BTreeMap::new();
        for (node, answer) in self.answers {
            if self.answered_nodes.contains(node) && !answer.settled {
                for requirement in RequiredList::all(&answer.past) {
                    nodes_by_named_list.entry(requirement).or_default().insert(*node);
                }
            }
        }

        let mut required = BTreeMap::new();
        for (requirement, naming_nodes) in nodes_by_named_list {
            let is_certain = self.replica.list.count_among(&naming_nodes) > self.max_liars;
            required.insert(requirement, if is_certain { Evidence::Certain } else { Evidence::PossiblyInvented });
        }
        for requirement in RequiredList::all(&self.replica.past).chain([self.current_list()]) {
            required.insert(requirement, Evidence::Certain);
        }
        required
    }

    fn has_quorum(&self, requirement: RequiredList<'_>) -> bool {
        requirement.list.count_among(&self.answered_nodes) >= requirement.quorum()
            && requirement.list.count_among(&self.intact_nodes) >= requirement.min_intact()
    }
}
