//! Test code for the model check of head replication, which tries every order in which replicas join, catch up and
//! fail while one head is written. This file runs the real decision code for it, `Replica` for the nodes and
//! `QuorumTally` for the client, and caches the results.
//!
//! A *list* is the set of nodes that keep the vault's heads, and the *founders* are the nodes of the first list. After
//! a change of the list, a replica *settles*: it catches up by asking the nodes of the earlier lists. If too many of
//! those are lost, it settles as *behind*, which warns that heads may be gone.

use std::collections::{BTreeMap, HashMap};
use std::sync::LazyLock;

use potluck_proto::head::SignedHead;
use potluck_proto::id::NodeId;
use potluck_proto::replica::{Replica, ReplicaAnswer, ReplicaList, SettleProgress};

use super::scenario::{ListIndex, NODES, NodeIndex};
use crate::cluster::quorum::tests::{head, node};
use crate::cluster::quorum::{QuorumTally, ReplicaReply, WriteOutcome};

/// Identifies one state that a replica can be in: a position in `MemoizedReplicas::replicas`.
pub(super) type ReplicaId = u16;

/// A position in `MemoizedReplicas::answers`.
pub(super) type AnswerId = u16;

/// The one head that is written.
static HEAD: LazyLock<SignedHead> = LazyLock::new(|| head(1));

/// The answer that was received from each node, if any.
pub(super) type Answers = [Option<AnswerId>; NODES];

/// One replica's attempt to settle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct SettleAttempt {
    pub(super) node: NodeIndex,
    pub(super) replica_at_start: ReplicaId,
    pub(super) list: ListIndex,
    pub(super) answers: Answers,
}

/// A client that writes the head, under one list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Writer {
    pub(super) list: ListIndex,
    /// The answers of the replicas that have accepted the head.
    pub(super) acceptances: Answers,
}

/// A change of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Transition {
    /// The replica of `node` switches to `list`.
    Follow { node: NodeIndex, list: ListIndex },
    /// It receives the head from another replica.
    LearnHead,
    /// It receives the head from the client.
    WriteHead,
    /// It has caught up with `list`.
    Settle { list: ListIndex, is_behind: bool },
    /// It has restarted, and must settle again.
    Unsettle,
    /// It learns that the data of its node was restored from a backup, so it may have forgotten heads.
    MarkRolledBack { node: NodeIndex },
}

/// Cached properties of a replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplicaFacts {
    /// `None` if its list is not one of the scenario's.
    pub(super) list: Option<ListIndex>,
    is_settled: bool,
    pub(super) has_head: bool,
    pub(super) is_behind: bool,
    /// Which nodes are in its list, or in an earlier one that it must still hear from.
    pub(super) members: [bool; NODES],
}

impl ReplicaFacts {
    fn of(replica: &Replica, scenario_lists: &[ReplicaList]) -> Self {
        let is_member =
            |index: NodeIndex| replica.past().iter().chain([replica.list()]).any(|list| list.contains(&node_id(index)));
        Self {
            list: scenario_lists.iter().position(|list| list == replica.list()),
            is_settled: replica.settled(),
            has_head: replica.heads().contains(&HEAD.id()),
            is_behind: replica.has_lost_heads(),
            members: std::array::from_fn(is_member),
        }
    }

    pub(super) fn has_settled(&self, list: ListIndex) -> bool {
        self.is_settled && self.list == Some(list)
    }
}

fn node_id(index: NodeIndex) -> NodeId {
    node(index as u8)
}

pub(super) fn node_index(id: &NodeId) -> NodeIndex {
    usize::from(id.0[0])
}

/// The result of an attempt to settle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SettleOutcome {
    CaughtUp,
    Behind,
    TooFewAnswers,
}

/// Runs the real decision code, once for each case, and remembers the results. It also stores each distinct replica and
/// answer once, so that a model state holds only their ids and takes a few bytes.
#[derive(Debug, Default)]
pub(super) struct MemoizedReplicas {
    /// The scenario's successive lists.
    pub(super) lists: Vec<ReplicaList>,
    /// Extra lists that the founders pass through between the first list and the second, without settling. Empty,
    /// except in the test that overflows a replica's memory of earlier lists.
    pub(super) transient_lists: Vec<ReplicaList>,
    /// A founder's replica before the head was written. A rollback restores it.
    pub(super) backed_up_replica: ReplicaId,
    replicas: Vec<Replica>,
    /// The facts of each of the `replicas`.
    facts: Vec<ReplicaFacts>,
    answers: Vec<ReplicaAnswer>,
    /// The memoised results of `apply`, for each of the `replicas`.
    transition_cache: Vec<Vec<(Transition, ReplicaId)>>,
    answer_cache: HashMap<ReplicaId, AnswerId>,
    /// The memoised results of `settle_outcome`, by its arguments.
    settle_cache: HashMap<(SettleAttempt, usize, [bool; NODES]), SettleOutcome>,
    write_cache: HashMap<Writer, bool>,
}

/// Returns the position of `value`, and appends it first if it is new.
fn intern<T: PartialEq>(values: &mut Vec<T>, value: T) -> u16 {
    let position = values.iter().position(|known| *known == value).unwrap_or_else(|| {
        values.push(value);
        values.len() - 1
    });
    u16::try_from(position).unwrap()
}

impl MemoizedReplicas {
    pub(super) fn new(lists: Vec<ReplicaList>) -> Self {
        Self { lists, ..Self::default() }
    }

    fn replica(&self, id: ReplicaId) -> &Replica {
        &self.replicas[usize::from(id)]
    }

    pub(super) fn facts(&self, replica: ReplicaId) -> ReplicaFacts {
        self.facts[usize::from(replica)]
    }

    pub(super) fn intern_replica(&mut self, replica: Replica) -> ReplicaId {
        let id = intern(&mut self.replicas, replica);
        let new_replicas = &self.replicas[self.facts.len()..];
        self.facts.extend(new_replicas.iter().map(|replica| ReplicaFacts::of(replica, &self.lists)));
        self.transition_cache.resize(self.replicas.len(), Vec::new());
        id
    }

    /// Returns the replica that results from a transition.
    pub(super) fn apply(&mut self, id: ReplicaId, transition: Transition) -> ReplicaId {
        let cached = &self.transition_cache[usize::from(id)];
        if let Some((_, result)) = cached.iter().find(|(known, _)| *known == transition) {
            return *result;
        }
        let mut replica = self.replica(id).clone();
        match transition {
            Transition::Follow { node, list } => self.switch_list(&mut replica, node, list),
            Transition::LearnHead => _ = replica.learn([HEAD.clone()]),
            Transition::WriteHead => _ = replica.write(HEAD.clone()),
            Transition::Settle { list, is_behind } => _ = replica.settle(&self.lists[list], is_behind),
            Transition::Unsettle => replica.unsettle(),
            Transition::MarkRolledBack { node } => replica.mark_forgotten(node_id(node)),
        }
        let result = self.intern_replica(replica);
        self.transition_cache[usize::from(id)].push((transition, result));
        result
    }

    /// Switches the replica of `node` to a list. A founder passes through the transient lists on the way.
    fn switch_list(&self, replica: &mut Replica, node: NodeIndex, list_index: ListIndex) {
        let leaves_first_list = list_index > 0 && *replica.list() == self.lists[0];
        if leaves_first_list {
            for transient_list in &self.transient_lists {
                replica.switch_list(transient_list, None);
            }
        }
        // A new replica must catch up with the list as it was without its own node.
        let list = &self.lists[list_index];
        let list_without_node = ReplicaList::new(list.members().filter(|member| *member != node_id(node)));
        let is_new_replica = replica.list().is_empty();
        let earlier_list = is_new_replica.then_some(&list_without_node);
        replica.switch_list(list, earlier_list);
    }

    /// Returns a replica's answer about itself.
    pub(super) fn answer_of(&mut self, id: ReplicaId) -> AnswerId {
        if let Some(answer_id) = self.answer_cache.get(&id) {
            return *answer_id;
        }
        let replica = self.replica(id);
        let answer = ReplicaAnswer {
            list: replica.list().id(),
            settled: replica.settled(),
            // The earlier lists that the replica has yet to catch up with.
            past: replica.past().to_vec(),
            // What it knows of lost heads, and of its own rollback.
            loss_number: replica.loss_number(),
            forgotten: replica.forgotten(),
        };
        let answer_id = intern(&mut self.answers, answer);
        self.answer_cache.insert(id, answer_id);
        answer_id
    }

    /// Turns the ids of answers into the answers, by their senders.
    fn resolve(&self, answers: &Answers) -> BTreeMap<NodeId, ReplicaAnswer> {
        let received = answers.iter().enumerate().filter_map(|(sender, id)| Some((sender, (*id)?)));
        received.map(|(sender, id)| (node_id(sender), self.answers[usize::from(id)].clone())).collect()
    }

    /// Decides an attempt to settle. `unanswered_count` running nodes have not answered, and `is_lost` marks the nodes
    /// that are lost for good.
    pub(super) fn settle_outcome(
        &mut self,
        attempt: SettleAttempt,
        unanswered_count: usize,
        is_lost: [bool; NODES],
    ) -> SettleOutcome {
        let key = (attempt, unanswered_count, is_lost);
        if let Some(outcome) = self.settle_cache.get(&key) {
            return *outcome;
        }
        let answers = self.resolve(&attempt.answers);
        let is_lost_node = |id: &NodeId| is_lost[node_index(id)];
        let replica = self.replica(attempt.replica_at_start);
        let outcome = match replica.settle_progress(node_id(attempt.node), &answers, is_lost_node, unanswered_count) {
            SettleProgress::Done => SettleOutcome::CaughtUp,
            SettleProgress::HeadsLost => SettleOutcome::Behind,
            SettleProgress::Missing { .. } => SettleOutcome::TooFewAnswers,
        };
        self.settle_cache.insert(key, outcome);
        outcome
    }

    /// Whether a client with these answers considers the head acknowledged.
    pub(super) fn is_acknowledged(&mut self, writer: Writer) -> bool {
        if let Some(is_acknowledged) = self.write_cache.get(&writer) {
            return *is_acknowledged;
        }
        let mut tally = QuorumTally::new(self.lists[writer.list].clone());
        for (sender, status) in self.resolve(&writer.acceptances) {
            let heads = vec![HEAD.clone()];
            tally.record(sender, ReplicaReply::Heads { status, heads, revoked: Vec::new(), accepted: true });
        }
        let is_acknowledged = matches!(tally.write_outcome(&HEAD), WriteOutcome::Acknowledged { .. });
        self.write_cache.insert(writer, is_acknowledged);
        is_acknowledged
    }
}
