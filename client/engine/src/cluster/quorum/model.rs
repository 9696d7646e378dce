//! Model-checks the real decision code of nodes and clients. Within small bounds, it tries every order in which
//! replicas join, catch up and fail while a head is written.
//!
//! A vault's heads are kept by the nodes of its *replica list*, and a write needs a quorum of them. When the list
//! changes, a replica must *settle*: it exchanges heads with the other nodes until it has heard from enough of the
//! earlier lists. If too many of those are lost for good, it settles as *behind*, which warns that heads may be gone.
//!
//! A *scenario* is a sequence of replica lists, and the *founders* are the nodes of the first list. Each node learns of
//! the next list in its own time, and then *follows* it: it switches its replica to that list. The model checks two
//! invariants:
//!
//! - No settled quorum of any list lacks an acknowledged head, unless it reports that it is behind.
//! - No replica is behind if nodes only leave in an orderly way.
//!
//! At each step the checker (the crate `stateright`) picks an `Action`, which changes the `ModelState`. The replicas'
//! part of that change is computed by the real code, whose results `MemoizedReplicas` caches.

mod replicas;
mod scenario;
mod state;
mod tests;

use std::sync::{Mutex, MutexGuard};

use potluck_proto::replica::{Replica, ReplicaList};
use stateright::{Model, Property};

use self::replicas::{MemoizedReplicas, ReplicaFacts, Transition, Writer};
use self::scenario::{Departure, ListIndex, NODES, NodeIndex, Scenario};
use self::state::{AnswerFate, FaultBudget, ModelState, Node};
use super::tests::node;

/// The invariants.
const HEAD_SURVIVES: &str = "an acknowledged head is known to every settled quorum";
const NEVER_BEHIND: &str = "nobody is behind without a loss";

/// An event that the checker may choose next.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    /// A node learns of the next list.
    LearnList(NodeIndex),
    /// A replica settles atomically with all reachable nodes.
    Settle(NodeIndex),
    /// A replica begins to settle step by step, so that other events can come in between. Only one does at a time.
    BeginSlowSettle(NodeIndex),
    /// The replica that settles step by step exchanges heads with the given node.
    AskPeer(NodeIndex, AnswerFate),
    /// The replica that settles step by step decides whether it has enough answers.
    FinishSlowSettle,
    /// A client starts a write under a list.
    BeginWrite(ListIndex),
    /// The client sends the head to this node.
    SendHead(NodeIndex, AnswerFate),
    Fail(NodeIndex),
    Restart(NodeIndex),
    /// A node's data is restored from an older backup, and the others notify it of that.
    RollBack(NodeIndex),
}

/// A deliberate bug, which shows that the checker finds violations.
#[derive(Clone, Copy, Debug, PartialEq)]
enum InjectedBug {
    SettlesWithoutAsking,
    MissesRollback,
}

/// The model that the checker explores: one scenario, with a budget of faults.
#[derive(Debug)]
struct ReplicationModel {
    scenario: Scenario,
    budget: FaultBudget,
    /// The head starts out acknowledged by a minimal quorum, so that few events suffice to lose it.
    starts_acknowledged: bool,
    bug: Option<InjectedBug>,
    memo: Mutex<MemoizedReplicas>,
}

impl ReplicationModel {
    fn of(scenario: Scenario) -> Self {
        let to_list = |members: &&[u8]| ReplicaList::new(members.iter().copied().map(node));
        let memo = MemoizedReplicas::new(scenario.lists.iter().map(to_list).collect());
        Self { scenario, budget: FaultBudget::default(), starts_acknowledged: false, bug: None, memo: Mutex::new(memo) }
    }

    fn memo(&self) -> MutexGuard<'_, MemoizedReplicas> {
        self.memo.lock().unwrap()
    }

    /// Whether a node may learn of the next list. A running node is never declared lost, so after sudden departures a
    /// list appears only once the nodes that it removes are down.
    fn may_learn_next_list(&self, state: &ModelState, node: NodeIndex) -> bool {
        let scenario = &self.scenario;
        let next_list = state.nodes[node].known_list + 1;
        let removes_running_node =
            || scenario.nodes().any(|peer| scenario.is_removed_in(next_list, peer) && state.nodes[peer].is_up);
        next_list < scenario.lists.len() && (scenario.departure == Departure::Orderly || !removes_running_node())
    }

    /// Whether a running node may stop now:
    ///
    /// - A node that stays in the list may, while the budget of failures lasts.
    /// - A node that departs suddenly may at any time.
    /// - A node that departs in an orderly way may, once a list without it has a settled quorum.
    fn may_fail(&self, memo: &MemoizedReplicas, state: &ModelState, node: NodeIndex) -> bool {
        let scenario = &self.scenario;
        if !scenario.departs(node) {
            return state.budget.failures > 0;
        }
        let has_settled_without_node =
            |list| scenario.is_removed_in(list, node) && state.has_settled_quorum(memo, list, |_| true);
        scenario.departure == Departure::Sudden || (0..scenario.lists.len()).any(has_settled_without_node)
    }

    /// Adds the possible actions that involve a running node.
    fn add_node_actions(
        &self,
        memo: &MemoizedReplicas,
        state: &ModelState,
        node: NodeIndex,
        actions: &mut Vec<Action>,
    ) {
        if self.may_learn_next_list(state, node) {
            actions.push(Action::LearnList(node));
        }
        if self.may_fail(memo, state, node) {
            actions.push(Action::Fail(node));
        }
        let is_founder = self.scenario.first_list_of(node) == Some(0);
        if is_founder && state.budget.rollbacks > 0 {
            actions.push(Action::RollBack(node));
        }

        // A node that is still a replica, and has not caught up with its list, may settle.
        let Node { replica, known_list, .. } = state.nodes[node];
        if !self.scenario.is_removed_in(known_list, node) && !memo.facts(replica).has_settled(known_list) {
            actions.push(Action::Settle(node));
            if state.slow_settle.is_none() && state.budget.slow_settles > 0 {
                actions.push(Action::BeginSlowSettle(node));
            }
        }

        // The settling replica and the client may each send a message to a node that has not answered them yet.
        let fates: &[AnswerFate] = if state.budget.lost_answers > 0 {
            &[AnswerFate::Delivered, AnswerFate::Lost]
        } else {
            &[AnswerFate::Delivered]
        };
        if state.slow_settle.is_some_and(|attempt| attempt.node != node && attempt.answers[node].is_none()) {
            actions.extend(fates.iter().map(|fate| Action::AskPeer(node, *fate)));
        }
        if !state.is_acknowledged && state.writer.is_some_and(|writer| writer.acceptances[node].is_none()) {
            actions.extend(fates.iter().map(|fate| Action::SendHead(node, *fate)));
        }
    }

    /// Lets a replica exchange heads with all running nodes and decide, in one step.
    fn settle_atomically(&self, memo: &mut MemoizedReplicas, state: &mut ModelState, node: NodeIndex) {
        let mut attempt = state.begin_settle(memo, node);
        if self.bug == Some(InjectedBug::SettlesWithoutAsking) {
            state.apply(memo, node, Transition::Settle { list: attempt.list, is_behind: false });
            return;
        }
        for peer in 0..NODES {
            if peer != node && state.nodes[peer].is_up {
                state.exchange(memo, &mut attempt, peer, AnswerFate::Delivered);
            }
        }
        state.finish_settle(memo, &self.scenario, attempt);
    }

    fn roll_back(&self, memo: &mut MemoizedReplicas, state: &mut ModelState, node: NodeIndex) {
        state.nodes[node].replica = memo.backed_up_replica;
        state.apply(memo, node, Transition::Unsettle);
        if self.bug != Some(InjectedBug::MissesRollback) {
            state.follow(memo, node);
            state.apply(memo, node, Transition::MarkRolledBack { node });
        }
        state.budget.rollbacks -= 1;
        state.abort_settle(node);
    }
}

impl Model for ReplicationModel {
    type State = ModelState;
    type Action = Action;

    fn init_states(&self) -> Vec<ModelState> {
        let mut memo = self.memo();
        let empty = memo.intern_replica(Replica::default());
        let nodes = std::array::from_fn(|node| {
            let first_list = self.scenario.first_list_of(node);
            Node { replica: empty, known_list: first_list.unwrap_or(0), is_up: first_list.is_some() }
        });
        let mut state =
            ModelState { nodes, slow_settle: None, writer: None, is_acknowledged: false, budget: self.budget };
        for founder in 0..self.scenario.lists[0].len() {
            state.follow(&mut memo, founder);
            state.apply(&mut memo, founder, Transition::Settle { list: 0, is_behind: false });
        }
        // All founders are alike at this point, so any of them can stand for the backup.
        memo.backed_up_replica = state.nodes[0].replica;
        if self.starts_acknowledged {
            for founder in 0..memo.lists[0].quorum() {
                state.apply(&mut memo, founder, Transition::WriteHead);
            }
            state.is_acknowledged = true;
        }
        vec![state]
    }

    fn actions(&self, state: &ModelState, actions: &mut Vec<Action>) {
        let memo = self.memo();
        for node in self.scenario.nodes() {
            if state.nodes[node].is_up {
                self.add_node_actions(&memo, state, node, actions);
            } else if !self.scenario.departs(node) {
                actions.push(Action::Restart(node));
            }
        }
        if state.slow_settle.is_some() {
            actions.push(Action::FinishSlowSettle);
        }
        // Until it succeeds, the client may start over under any newer list that some node knows.
        if !state.is_acknowledged {
            let next_list = state.writer.map_or(0, |writer| writer.list + 1);
            let newest_list = state.nodes.iter().map(|node| node.known_list).max().unwrap_or(0);
            actions.extend((next_list..=newest_list).map(Action::BeginWrite));
        }
    }

    fn next_state(&self, state: &ModelState, action: Action) -> Option<ModelState> {
        let memo = &mut *self.memo();
        let mut next = *state;
        match action {
            Action::LearnList(node) => next.nodes[node].known_list += 1,
            Action::Fail(node) => {
                next.nodes[node].is_up = false;
                next.budget.failures -= u8::from(!self.scenario.departs(node));
                next.abort_settle(node);
            }
            Action::Restart(node) => {
                next.nodes[node].is_up = true;
                next.apply(memo, node, Transition::Unsettle);
            }
            Action::RollBack(node) => self.roll_back(memo, &mut next, node),
            Action::Settle(node) => self.settle_atomically(memo, &mut next, node),
            Action::BeginSlowSettle(node) => {
                next.slow_settle = Some(next.begin_settle(memo, node));
                next.budget.slow_settles -= 1;
            }
            Action::AskPeer(peer, fate) => {
                let mut attempt = next.slow_settle?;
                next.exchange(memo, &mut attempt, peer, fate);
                next.slow_settle = Some(attempt);
            }
            Action::FinishSlowSettle => {
                let attempt = next.slow_settle.take()?;
                next.finish_settle(memo, &self.scenario, attempt);
            }
            Action::BeginWrite(list) => next.writer = Some(Writer { list, acceptances: [None; NODES] }),
            Action::SendHead(node, fate) => next.send_head(memo, node, fate),
        }
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(HEAD_SURVIVES, |model: &Self, state: &ModelState| {
                let lacks_head_silently = |facts: &ReplicaFacts| !facts.has_head && !facts.is_behind;
                let has_lost_head = |list| state.has_settled_quorum(&model.memo(), list, lacks_head_silently);
                !state.is_acknowledged || !(0..model.scenario.lists.len()).any(has_lost_head)
            }),
            Property::always(NEVER_BEHIND, |model: &Self, state: &ModelState| {
                let memo = model.memo();
                let is_any_behind = state.nodes.iter().any(|node| memo.facts(node.replica).is_behind);
                model.scenario.departure == Departure::Sudden || !is_any_behind
            }),
            // The invariants must not hold merely because the model makes no progress.
            Property::sometimes(
                "the head is acknowledged and the last list has settled",
                |model: &Self, state: &ModelState| {
                    let memo = model.memo();
                    let last_list = model.scenario.lists.len() - 1;
                    let settled = state.nodes.iter().filter(|node| memo.facts(node.replica).has_settled(last_list));
                    state.is_acknowledged && settled.count() == memo.lists[last_list].len()
                },
            ),
        ]
    }
}
