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
//! The checker picks an `Action`, which changes the `ModelState`. That applies a `Transition` to each replica involved,
//! and `MemoizedReplicas` computes its result with the real `Replica`. What this file calls behind is
//! `Replica::has_lost_heads` there.

use std::collections::{BTreeMap, HashMap};
use std::sync::{LazyLock, Mutex, MutexGuard};

use potluck_proto::replica::{PAST_LIMIT, Replica, SettleProgress};
use stateright::{Checker, Model, Property};

use super::tests::{head, node};
use super::{QuorumTally, ReplicaAnswer, ReplicaList, ReplicaReply, SignedHead, WriteOutcome};

/// Most nodes in a scenario.
const NODES: usize = 6;

/// A node of the scenario, below `NODES`.
type NodeIndex = usize;

/// A position in `Scenario::lists`.
type ListIndex = usize;

/// Identifies one state that a replica can be in: a position in `MemoizedReplicas::replicas`.
type ReplicaId = u16;

/// A position in `MemoizedReplicas::answers`.
type AnswerId = u16;

/// How nodes drop out of the replica list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Departure {
    /// A node stops only after a quorum of a list without it has settled.
    Orderly,
    /// A node fails first, and is removed afterwards.
    Sudden,
}

/// How the ring changes.
#[derive(Debug)]
struct Scenario {
    /// The successive replica lists.
    lists: &'static [&'static [u8]],
    departure: Departure,
}

/// One node joins, then the first is lost for good.
const ONE_JOINS_ONE_LOST: Scenario =
    Scenario { lists: &[&[0, 1, 2], &[0, 1, 2, 3], &[1, 2, 3]], departure: Departure::Sudden };

/// The ring never changes.
const ALL_STAY: Scenario = Scenario { lists: &[&[0, 1, 2]], departure: Departure::Sudden };

/// A whole quorum is lost at once and replaced.
const TWO_ARE_LOST: Scenario = Scenario { lists: &[&[0, 1, 2], &[2, 3, 4]], departure: Departure::Sudden };

/// Two nodes leave in order and are replaced.
const TWO_LEAVE: Scenario = Scenario { lists: &[&[0, 1, 2, 3], &[1, 3, 4, 5]], departure: Departure::Orderly };

/// Three nodes join at once.
const THREE_JOIN: Scenario = Scenario { lists: &[&[0, 1, 2], &[0, 1, 2, 3, 4, 5]], departure: Departure::Sudden };

impl Scenario {
    /// Returns the first list that includes a node, or `None` if the node is not in the scenario.
    fn first_list_of(&self, node: NodeIndex) -> Option<ListIndex> {
        self.lists.iter().position(|list| list.contains(&(node as u8)))
    }

    /// Whether a node is in this list or in an earlier one.
    fn has_joined_by(&self, list: ListIndex, node: NodeIndex) -> bool {
        self.first_list_of(node).is_some_and(|first_list| first_list <= list)
    }

    fn nodes(&self) -> impl Iterator<Item = NodeIndex> {
        (0..NODES).filter(|node| self.first_list_of(*node).is_some())
    }

    /// Whether a node was in an earlier list but is not in this one.
    fn is_removed_in(&self, list: ListIndex, node: NodeIndex) -> bool {
        self.first_list_of(node).is_some_and(|first| first < list) && !self.lists[list].contains(&(node as u8))
    }

    /// Whether a node is missing from the last list.
    fn departs(&self, node: NodeIndex) -> bool {
        self.is_removed_in(self.lists.len() - 1, node)
    }
}

/// The invariants.
const HEAD_SURVIVES: &str = "an acknowledged head is known to every settled quorum";
const NEVER_BEHIND: &str = "nobody is behind without a loss";

/// Search depth where an exhaustive search would take hours.
const MAX_DEPTH: usize = 9;

static HEAD: LazyLock<SignedHead> = LazyLock::new(|| head(1));

/// The answer that was received from each node, if any.
type Answers = [Option<AnswerId>; NODES];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Node {
    replica: ReplicaId,
    /// The newest list that it has learned of.
    known_list: ListIndex,
    is_up: bool,
}

/// One replica's attempt to settle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct SettleAttempt {
    node: NodeIndex,
    replica_at_start: ReplicaId,
    list: ListIndex,
    answers: Answers,
}

/// A client that writes the head, under one list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Writer {
    list: ListIndex,
    /// The answers of the replicas that have accepted the head.
    acceptances: Answers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct ModelState {
    nodes: [Node; NODES],
    /// An attempt that proceeds step by step, interleaved with other events. All other attempts are atomic.
    slow_settle: Option<SettleAttempt>,
    writer: Option<Writer>,
    is_acknowledged: bool,
    budget: FaultBudget,
}

/// How often each kind of event may still happen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct FaultBudget {
    /// A node fails, and may come back.
    failures: u8,
    /// A replica settles step by step.
    slow_settles: u8,
    lost_answers: u8,
    /// A founder's data is restored from a backup that is older than the head.
    rollbacks: u8,
}

/// A change of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Transition {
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
struct ReplicaFacts {
    /// `None` if its list is not one of the scenario's.
    list: Option<ListIndex>,
    is_settled: bool,
    has_head: bool,
    is_behind: bool,
    /// Which nodes are in its list, or in an earlier one that it must still hear from.
    members: [bool; NODES],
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

    fn has_settled(&self, list: ListIndex) -> bool {
        self.is_settled && self.list == Some(list)
    }
}

fn node_id(index: NodeIndex) -> super::NodeId {
    node(index as u8)
}

fn node_index(id: &super::NodeId) -> NodeIndex {
    usize::from(id.0[0])
}

/// The result of an attempt to settle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SettleOutcome {
    CaughtUp,
    Behind,
    TooFewAnswers,
}

/// Runs the real decision code, once for each case, and remembers the results. It also stores each distinct replica and
/// answer once, so that a model state holds only their ids and takes a few bytes.
#[derive(Debug, Default)]
struct MemoizedReplicas {
    lists: Vec<ReplicaList>,
    /// Lists that the founders see after the first one. They pass too fast for any replica to settle. Only the test
    /// with more list changes than a replica keeps has any.
    transient_lists: Vec<ReplicaList>,
    /// A founder's replica before the head was written. A rollback restores it.
    backed_up_replica: ReplicaId,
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
    fn replica(&self, id: ReplicaId) -> &Replica {
        &self.replicas[usize::from(id)]
    }

    fn facts(&self, replica: ReplicaId) -> ReplicaFacts {
        self.facts[usize::from(replica)]
    }

    fn intern_replica(&mut self, replica: Replica) -> ReplicaId {
        let id = intern(&mut self.replicas, replica);
        let new_replicas = &self.replicas[self.facts.len()..];
        self.facts.extend(new_replicas.iter().map(|replica| ReplicaFacts::of(replica, &self.lists)));
        self.transition_cache.resize(self.replicas.len(), Vec::new());
        id
    }

    /// Returns the replica that results from a transition.
    fn apply(&mut self, id: ReplicaId, transition: Transition) -> ReplicaId {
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
        if list_index > 0 && *replica.list() == self.lists[0] {
            for transient_list in &self.transient_lists {
                replica.switch_list(transient_list, None);
            }
        }
        // A new replica must catch up with the list as it was without its own node.
        let list = &self.lists[list_index];
        let list_without_node = ReplicaList::new(list.members().filter(|member| *member != node_id(node)));
        let earlier_list = replica.list().is_empty().then_some(&list_without_node);
        replica.switch_list(list, earlier_list);
    }

    /// Returns a replica's answer about itself.
    fn answer_of(&mut self, id: ReplicaId) -> AnswerId {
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
    fn resolve(&self, answers: &Answers) -> BTreeMap<super::NodeId, ReplicaAnswer> {
        let received = answers.iter().enumerate().filter_map(|(sender, id)| Some((sender, (*id)?)));
        received.map(|(sender, id)| (node_id(sender), self.answers[usize::from(id)].clone())).collect()
    }

    /// Decides an attempt to settle. `unanswered_count` running nodes have not answered, and `is_lost` marks the nodes
    /// that are lost for good.
    fn settle_outcome(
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
        let is_lost_node = |id: &super::NodeId| is_lost[node_index(id)];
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
    fn is_acknowledged(&mut self, writer: Writer) -> bool {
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

/// What becomes of the answer to a message. The message itself always arrives.
#[derive(Clone, Copy, Debug, PartialEq)]
enum AnswerFate {
    Delivered,
    Lost,
}

impl ModelState {
    fn apply(&mut self, memo: &mut MemoizedReplicas, node: NodeIndex, transition: Transition) {
        self.nodes[node].replica = memo.apply(self.nodes[node].replica, transition);
    }

    /// Switches a node's replica to the newest list that the node knows. A node does this before anything else.
    fn follow(&mut self, memo: &mut MemoizedReplicas, node: NodeIndex) {
        self.apply(memo, node, Transition::Follow { node, list: self.nodes[node].known_list });
    }

    fn begin_settle(&mut self, memo: &mut MemoizedReplicas, node: NodeIndex) -> SettleAttempt {
        self.follow(memo, node);
        let Node { replica, known_list, .. } = self.nodes[node];
        SettleAttempt { node, replica_at_start: replica, list: known_list, answers: [None; NODES] }
    }

    /// The settling replica sends its heads to `peer`, and gets the peer's back unless the answer is lost.
    fn exchange(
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
    fn finish_settle(&mut self, memo: &mut MemoizedReplicas, scenario: &Scenario, attempt: SettleAttempt) {
        let known_nodes = scenario.nodes().filter(|node| scenario.has_joined_by(attempt.list, *node));
        let unanswered_nodes = known_nodes
            .filter(|node| *node != attempt.node && self.nodes[*node].is_up && attempt.answers[*node].is_none());
        let is_lost = std::array::from_fn(|node| !self.nodes[node].is_up && scenario.is_removed_in(attempt.list, node));
        let outcome = memo.settle_outcome(attempt, unanswered_nodes.count(), is_lost);
        if outcome != SettleOutcome::TooFewAnswers {
            let is_behind = outcome == SettleOutcome::Behind;
            self.apply(memo, attempt.node, Transition::Settle { list: attempt.list, is_behind });
        }
    }

    /// Drops the step-by-step attempt if it is this node's.
    fn abort_settle(&mut self, node: NodeIndex) {
        self.slow_settle.take_if(|attempt| attempt.node == node);
    }

    /// The client sends the head to a node, which accepts it only under the client's list.
    fn send_head(&mut self, memo: &mut MemoizedReplicas, node: NodeIndex, fate: AnswerFate) {
        self.budget.lost_answers -= u8::from(fate == AnswerFate::Lost);
        let Some(mut writer) = self.writer else { return };
        self.follow(memo, node);
        let receiver = memo.facts(self.nodes[node].replica);
        if receiver.list != Some(writer.list) || !receiver.members[node] {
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
    fn has_settled_quorum(
        &self,
        memo: &MemoizedReplicas,
        list: ListIndex,
        condition: fn(&ReplicaFacts) -> bool,
    ) -> bool {
        let members = memo.lists[list].members().map(|member| memo.facts(self.nodes[node_index(&member)].replica));
        members.filter(|facts| facts.has_settled(list) && condition(facts)).count() >= memo.lists[list].quorum()
    }
}

/// An event that the checker may choose next.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    /// A node learns of the next list.
    LearnList(NodeIndex),
    /// A replica settles atomically with all reachable nodes.
    Settle(NodeIndex),
    /// A replica begins to settle step by step.
    BeginSlowSettle(NodeIndex),
    /// That replica exchanges heads with this node.
    AskPeer(NodeIndex, AnswerFate),
    /// That replica decides whether it has enough answers.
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
        let memo =
            MemoizedReplicas { lists: scenario.lists.iter().map(to_list).collect(), ..MemoizedReplicas::default() };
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

    /// Whether a running node may stop now. Permanent departures do not use the budget.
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

        let Node { replica, known_list, .. } = state.nodes[node];
        if !self.scenario.is_removed_in(known_list, node) && !memo.facts(replica).has_settled(known_list) {
            actions.push(Action::Settle(node));
            if state.slow_settle.is_none() && state.budget.slow_settles > 0 {
                actions.push(Action::BeginSlowSettle(node));
            }
        }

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

const ONE_FAULT_EACH: FaultBudget = FaultBudget { failures: 1, slow_settles: 1, lost_answers: 1, rollbacks: 0 };

/// One node fails and returns, and one answer is lost.
#[test]
#[ignore = "slow"]
fn an_acknowledged_head_survives_a_failure_and_a_lost_answer() {
    let budget = FaultBudget { slow_settles: 0, ..ONE_FAULT_EACH };
    let exhaustive =
        ReplicationModel { budget, ..ReplicationModel::of(ONE_JOINS_ONE_LOST) }.checker().spawn_bfs().join();
    println!("{} states", exhaustive.unique_state_count());
    exhaustive.assert_properties();
}

#[test]
#[ignore = "slow"]
fn an_acknowledged_head_survives_settling_step_by_step() {
    let budget = FaultBudget { lost_answers: 0, ..ONE_FAULT_EACH };
    let exhaustive = ReplicationModel { budget, starts_acknowledged: true, ..ReplicationModel::of(ONE_JOINS_ONE_LOST) }
        .checker()
        .spawn_bfs()
        .join();
    println!("{} states", exhaustive.unique_state_count());
    exhaustive.assert_properties();
    // Combining all faults with a concurrent write needs a depth limit.
    let depth_limited = ReplicationModel { budget: ONE_FAULT_EACH, ..ReplicationModel::of(ONE_JOINS_ONE_LOST) }
        .checker()
        .target_max_depth(MAX_DEPTH)
        .spawn_bfs()
        .join();
    println!("{} states within {MAX_DEPTH} events", depth_limited.unique_state_count());
    depth_limited.assert_no_discovery(HEAD_SURVIVES);
}

/// A loss stays known until it is accepted, even if all other replicas have joined since.
#[test]
fn the_loss_of_a_quorum_is_always_reported() {
    let budget = FaultBudget { failures: 1, ..FaultBudget::default() };
    let exhaustive = ReplicationModel { budget, starts_acknowledged: true, ..ReplicationModel::of(TWO_ARE_LOST) }
        .checker()
        .spawn_bfs()
        .join();
    println!("{} states", exhaustive.unique_state_count());
    exhaustive.assert_properties();
}

/// One other node is away in the meantime.
#[test]
fn orderly_departures_are_never_reported_as_a_loss() {
    let budget = FaultBudget { failures: 1, ..FaultBudget::default() };
    let exhaustive = ReplicationModel { budget, starts_acknowledged: true, ..ReplicationModel::of(TWO_LEAVE) }
        .checker()
        .spawn_bfs()
        .join();
    println!("{} states", exhaustive.unique_state_count());
    exhaustive.assert_properties();
}

#[test]
#[ignore = "slow"]
fn an_acknowledged_head_survives_the_rollback_of_a_node() {
    let budget = FaultBudget { failures: 1, rollbacks: 1, ..FaultBudget::default() };
    for scenario in [ALL_STAY, ONE_JOINS_ONE_LOST] {
        let exhaustive = ReplicationModel { budget, starts_acknowledged: true, ..ReplicationModel::of(scenario) }
            .checker()
            .spawn_bfs()
            .join();
        println!("{} states", exhaustive.unique_state_count());
        exhaustive.assert_properties();
    }
    let unaware = ReplicationModel {
        budget,
        starts_acknowledged: true,
        bug: Some(InjectedBug::MissesRollback),
        ..ReplicationModel::of(ALL_STAY)
    };
    unaware.checker().spawn_bfs().join().assert_any_discovery(HEAD_SURVIVES);
}

/// The founders see more lists than the `PAST_LIMIT` that a replica keeps. Each of those lists has a quorum without the
/// two nodes that hold the head.
#[test]
#[ignore = "slow"]
fn an_acknowledged_head_survives_more_list_changes_than_a_replica_keeps() {
    // A set of nodes is a bit mask, in which bits 0 and 1 are the two nodes that hold the head.
    let subset = |bits: u8| ReplicaList::new((0..NODES as u8).filter(|number| bits >> number & 1 == 1).map(node));
    let has_quorum_without_head = |bits: &u8| (bits >> 2).count_ones() as usize >= subset(*bits).quorum();
    let model = ReplicationModel {
        budget: FaultBudget { failures: 2, ..FaultBudget::default() },
        starts_acknowledged: true,
        ..ReplicationModel::of(THREE_JOIN)
    };
    let proper_subsets = 1..(1u8 << NODES) - 1;
    model.memo().transient_lists =
        proper_subsets.rev().filter(has_quorum_without_head).take(PAST_LIMIT).map(subset).collect();
    assert_eq!(model.memo().transient_lists.len(), PAST_LIMIT);
    let exhaustive = model.checker().spawn_bfs().join();
    println!("{} states", exhaustive.unique_state_count());
    exhaustive.assert_properties();
}

#[test]
#[ignore = "slow"]
fn replicas_that_settle_without_asking_are_found_to_forget() {
    let hasty = || ReplicationModel {
        bug: Some(InjectedBug::SettlesWithoutAsking),
        ..ReplicationModel::of(ONE_JOINS_ONE_LOST)
    };
    hasty().checker().spawn_bfs().join().assert_any_discovery(HEAD_SURVIVES);
    // The depth-limited search finds the bug too.
    let hasty = ReplicationModel { budget: ONE_FAULT_EACH, starts_acknowledged: true, ..hasty() };
    hasty.checker().target_max_depth(MAX_DEPTH).spawn_bfs().join().assert_any_discovery(HEAD_SURVIVES);
}
