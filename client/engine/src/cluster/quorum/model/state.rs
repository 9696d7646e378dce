//! Test code for the model check of head replication, which tries every order in which replicas join, catch up and
//! fail while one head is written. This file has one state of that search, and the protocol steps that change it:
//!
//! - A node *follows* a new *list*, the set of nodes that keep the vault's heads, by switching its replica to it.
//! - The replica then *settles*: it catches up by exchanging heads with the other nodes. If too many of those are lost,
//!   it settles as *behind*, which warns that heads may be gone.
//! - A client sends the head to the replicas, until it counts the write as acknowledged.
//!
//! A state has only the ids of its replicas. `memo` maps those to real `Replica` values, and runs their code.

use super::replicas::{
    MemoizedReplicas, ReplicaFacts, ReplicaId, SettleAttempt, SettleOutcome, Transition, Writer, node_index,
};
use super::scenario::{ListIndex, NODES, NodeIndex, Scenario};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Node {
    pub(super) replica: ReplicaId,
    /// The newest list that it has learned of.
    pub(super) known_list: ListIndex,
    pub(super) is_up: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct ModelState {
    pub(super) nodes: [Node; NODES],
    /// The one attempt to settle that proceeds step by step, between other events. All other attempts are atomic.
    pub(super) slow_settle: Option<SettleAttempt>,
    /// The client, once it has begun to write the head.
    pub(super) writer: Option<Writer>,
    pub(super) is_acknowledged: bool,
    pub(super) budget: FaultBudget,
}

/// How often each kind of event may still happen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct FaultBudget {
    /// A node fails, and may come back.
    pub(super) failures: u8,
    /// A replica settles step by step.
    pub(super) slow_settles: u8,
    pub(super) lost_answers: u8,
    /// A node of the first list is restored from a backup that is older than the head.
    pub(super) rollbacks: u8,
}

/// What becomes of the answer to a message. The message itself always arrives.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum AnswerFate {
    Delivered,
    Lost,
}

impl ModelState {
    pub(super) fn apply(&mut self, memo: &mut MemoizedReplicas, node: NodeIndex, transition: Transition) {
        self.nodes[node].replica = memo.apply(self.nodes[node].replica, transition);
    }

    /// Switches a node's replica to the newest list that the node knows. A node does this before anything else.
    pub(super) fn follow(&mut self, memo: &mut MemoizedReplicas, node: NodeIndex) {
        self.apply(memo, node, Transition::Follow { node, list: self.nodes[node].known_list });
    }

    pub(super) fn begin_settle(&mut self, memo: &mut MemoizedReplicas, node: NodeIndex) -> SettleAttempt {
        self.follow(memo, node);
        let Node { replica, known_list, .. } = self.nodes[node];
        SettleAttempt { node, replica_at_start: replica, list: known_list, answers: [None; NODES] }
    }

    /// The settling replica sends its heads to `peer`, and gets the peer's back unless the answer is lost.
    pub(super) fn exchange(
        &mut self,
        memo: &mut MemoizedReplicas,
        attempt: &mut SettleAttempt,
        peer: NodeIndex,
        fate: AnswerFate,
    ) {
        self.follow(memo, peer);
        if memo.facts(attempt.replica_at_start).has_head {
            self.apply(memo, peer, Transition::LearnHead);
        }
        if fate == AnswerFate::Lost {
            self.budget.lost_answers -= 1;
            return;
        }
        attempt.answers[peer] = Some(memo.answer_of(self.nodes[peer].replica));
        if memo.facts(self.nodes[peer].replica).has_head {
            self.apply(memo, attempt.node, Transition::LearnHead);
        }
    }

    /// Ends an attempt, and settles the replica if it has enough answers.
    pub(super) fn finish_settle(&mut self, memo: &mut MemoizedReplicas, scenario: &Scenario, attempt: SettleAttempt) {
        let known_nodes = scenario.nodes().filter(|node| scenario.has_joined_by(attempt.list, *node));
        let unanswered_nodes = known_nodes
            .filter(|node| *node != attempt.node && self.nodes[*node].is_up && attempt.answers[*node].is_none());
        // A node is lost for good once it is down and has been removed from the list.
        let is_lost = std::array::from_fn(|node| !self.nodes[node].is_up && scenario.is_removed_in(attempt.list, node));
        let outcome = memo.settle_outcome(attempt, unanswered_nodes.count(), is_lost);
        if outcome != SettleOutcome::TooFewAnswers {
            let is_behind = outcome == SettleOutcome::Behind;
            self.apply(memo, attempt.node, Transition::Settle { list: attempt.list, is_behind });
        }
    }

    /// Drops the step-by-step attempt if it is this node's.
    pub(super) fn abort_settle(&mut self, node: NodeIndex) {
        self.slow_settle.take_if(|attempt| attempt.node == node);
    }

    /// The client sends the head to a node, which accepts it only under the client's list.
    pub(super) fn send_head(&mut self, memo: &mut MemoizedReplicas, node: NodeIndex, fate: AnswerFate) {
        self.budget.lost_answers -= u8::from(fate == AnswerFate::Lost);
        let Some(mut writer) = self.writer else { return };
        self.follow(memo, node);
        let receiver = memo.facts(self.nodes[node].replica);
        let has_clients_list = receiver.list == Some(writer.list);
        let is_current_or_past_replica = receiver.members[node];
        if !has_clients_list || !is_current_or_past_replica {
            return;
        }
        self.apply(memo, node, Transition::WriteHead);
        if fate == AnswerFate::Delivered {
            writer.acceptances[node] = Some(memo.answer_of(self.nodes[node].replica));
            self.is_acknowledged |= memo.is_acknowledged(writer);
            self.writer = Some(writer);
        }
    }

    /// Whether a quorum of a list's replicas has settled on it and meets the `condition`.
    pub(super) fn has_settled_quorum(
        &self,
        memo: &MemoizedReplicas,
        list: ListIndex,
        condition: fn(&ReplicaFacts) -> bool,
    ) -> bool {
        let members = memo.lists[list].members().map(|member| memo.facts(self.nodes[node_index(&member)].replica));
        members.filter(|facts| facts.has_settled(list) && condition(facts)).count() >= memo.lists[list].quorum()
    }
}
