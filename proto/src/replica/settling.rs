//! Decides whether a head replica has exchanged heads with enough nodes to *settle*, so that its answers count again.
//!
//! A *list* is the set of a vault's head replicas, of which up to `f` may lie. When the list changes from ABC to ABD,
//! ABC becomes a *past* list. A replica settles once a quorum of the current list and of each past list has answered.
//! Only nodes that already have the same current list count, since they refuse writes under any other. So once a quorum
//! of ABC has answered, ABC can acknowledge no more heads, and that quorum holds each head that it has acknowledged.
//!
//! There are four complications:
//!
//! - Other replicas name their past lists too. A list that at most `f` of them name may be invented. It delays settling
//!   only until all but `f` of the live nodes have answered.
//! - A node that has *forgotten*, by losing part of its store, may lack heads that it acknowledged. So enough *intact*
//!   nodes must be among those that answer.
//! - A replica keeps `PAST_LIMIT` past lists, and merges the oldest beyond that. A quorum of a merged list need not
//!   share a node with a quorum of its parts, so all of its nodes must answer.
//! - A list may have lost so many nodes that no quorum can ever answer. The replica is then *behind*: acknowledged
//!   heads may be lost for good. It is also behind if more than `f` others are, so that a loss is remembered.
//!
//! The past is *covered* if more than `f` other replicas are through with their past lists, and are not behind. They
//! have every earlier head, and substitute for a past list that is merged or gone.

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
    /// Whether the list may be the union of several lists.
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
    /// The number of the loss for which the node is behind ([`Replica::loss`]); 0 if it is not behind.
    pub loss: u64,
    /// Whether the node may have lost heads that it once held.
    pub forgotten: bool,
}

impl ReplicaAnswer {
    /// Extracts the replica's state from a reply; `None` if the reply has no list.
    #[must_use]
    pub fn read(reply: &wire::HeadsReply) -> Option<Self> {
        let ids = |list: &wire::ReplicaList| {
            ReplicaList::new(list.members.iter().take(LIST_LIMIT).filter_map(|id| NodeId::from_slice(id)))
        };
        let past = reply.past.iter().take(PAST_LIMIT).map(ids).collect();
        // A reply that is behind without a number counts as the first loss.
        let loss = if reply.behind { reply.loss.max(1) } else { 0 };
        let forgotten = reply.memory.is_some_and(|memory| memory.forgotten);
        Some(Self { list: Digest::from_slice(&reply.list)?, settled: reply.settled, past, loss, forgotten })
    }
}

/// The progress of settling.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SettleProgress {
    /// Enough nodes of every list have answered, so the replica may settle.
    Done,
    /// Settling cannot get further, and acknowledged heads may be lost. A quorum of a past list is gone for good, and
    /// no remaining node has exchanged heads with it in time.
    Behind,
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
    /// This replica knows the list, or more than `f` replicas name it.
    Certain,
    PossiblyInvented,
}

impl Replica {
    /// Returns the progress of settling on the node `me` after these answers. `is_gone` is true for nodes that have
    /// left, are lost or were evicted, but not for unknown ones. `silent_count` counts the other live members of the
    /// ring that gave no answer.
    #[must_use]
    pub fn settle_progress(
        &self,
        me: NodeId,
        answers: &BTreeMap<NodeId, ReplicaAnswer>,
        is_gone: impl Fn(&NodeId) -> bool,
        silent_count: usize,
    ) -> SettleProgress {
        let round = AnswerRound::new(self, me, answers);
        let is_past_covered = round.is_past_covered();
        let mut may_have_lost_heads = round.are_peers_behind();
        for (requirement, evidence) in round.required_lists() {
            let is_presumed_invented = evidence == Evidence::PossiblyInvented && silent_count <= round.max_liars;
            if round.has_quorum(requirement) || is_presumed_invented || (requirement.is_merged && is_past_covered) {
                continue;
            }

            // The list lacks a quorum. Keep waiting, unless all of its remaining nodes and all live members have
            // answered.
            let list = requirement.list;
            let answered_count = list.count_among(&round.answered_nodes);
            let remaining_count = list.members().filter(|node| !is_gone(node)).count();
            let is_hopeless = evidence == Evidence::Certain && answered_count == remaining_count && silent_count == 0;
            if !is_hopeless {
                return SettleProgress::Missing { list: list.clone(), heard: answered_count };
            }
            // Nothing substitutes for the heads that the current list has acknowledged.
            if requirement == round.current_list() || !is_past_covered {
                may_have_lost_heads = true;
            }
        }
        if may_have_lost_heads { SettleProgress::Behind } else { SettleProgress::Done }
    }
}

/// The answers that a replica has received in one attempt to settle.
struct AnswerRound<'a> {
    replica: &'a Replica,
    answers: &'a BTreeMap<NodeId, ReplicaAnswer>,
    /// The replica itself, and the nodes that have answered under the same current list.
    answered_nodes: BTreeSet<NodeId>,
    /// Those of them that have not forgotten.
    intact_nodes: BTreeSet<NodeId>,
    /// The answers under the same current list from the nodes of that list.
    peer_answers: Vec<&'a ReplicaAnswer>,
    /// `f` for the current list.
    max_liars: usize,
}

impl<'a> AnswerRound<'a> {
    fn new(replica: &'a Replica, me: NodeId, answers: &'a BTreeMap<NodeId, ReplicaAnswer>) -> Self {
        let list_id = replica.list.id();
        let under_same_list = || answers.iter().filter(|(_, answer)| answer.list == list_id);
        let answered_nodes: BTreeSet<NodeId> = under_same_list().map(|(node, _)| *node).chain([me]).collect();
        let has_forgotten = |node: &NodeId| match answers.get(node) {
            Some(answer) => answer.forgotten,
            None => *node == me && replica.forgotten,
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

    /// Whether more than `f` peers report a loss that this replica's heads have not accepted.
    fn are_peers_behind(&self) -> bool {
        let accepted_losses = self.replica.heads.losses();
        self.peer_answers.iter().filter(|answer| answer.loss > accepted_losses).count() > self.max_liars
    }

    /// Whether this replica has settled under the current list before, even before its last start, or more than `f`
    /// peers have.
    fn is_past_covered(&self) -> bool {
        let replica = self.replica;
        let has_settled_before = replica.past.is_empty() && !replica.behind && !replica.forgotten;
        let accepted_losses = replica.heads.losses();
        let has_all_heads =
            |answer: &ReplicaAnswer| answer.loss <= accepted_losses && answer.past.is_empty() && !answer.forgotten;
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
