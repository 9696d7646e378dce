//! Model-checks the real decision code of nodes and clients. Within small bounds, it tries every order in which
//! replicas join, settle and fail while a head is written.
//!
//! The ring follows a scenario, and each node learns of changes in its own time. No settled quorum of any list may lack
//! an acknowledged head unless it reports the vault as behind. It must never report that after orderly departures.

use std::collections::{BTreeMap, HashMap};
use std::sync::{LazyLock, Mutex, MutexGuard};

use potluck_proto::replica::{PAST_LIMIT, Replica, SettleProgress};
use stateright::{Checker, Model, Property};

use super::tests::{head, node};
use super::{QuorumTally, ReplicaAnswer, ReplicaList, ReplicaReply, SignedHead, WriteOutcome};

/// Most nodes in a story.
const NODES: usize = 6;

/// How the ring changes.
#[derive(Debug)]
struct Scenario {
    /// The successive replica lists.
    lists: &'static [&'static [u8]],
    /// Nodes leave only after a quorum of a list without them has settled. If false, they fail before removal.
    leave: bool,
}

/// One joins, then the first is lost for good.
const ONE_GOES: Scenario = Scenario { lists: &[&[0, 1, 2], &[0, 1, 2, 3], &[1, 2, 3]], leave: false };

/// The ring never changes.
const ALL_STAY: Scenario = Scenario { lists: &[&[0, 1, 2]], leave: false };

/// A whole quorum is lost at once and replaced.
const TWO_ARE_LOST: Scenario = Scenario { lists: &[&[0, 1, 2], &[2, 3, 4]], leave: false };

/// Two nodes leave in order and are replaced.
const TWO_LEAVE: Scenario = Scenario { lists: &[&[0, 1, 2, 3], &[1, 3, 4, 5]], leave: true };

/// Three nodes join at once.
const THREE_JOIN: Scenario = Scenario { lists: &[&[0, 1, 2], &[0, 1, 2, 3, 4, 5]], leave: false };

impl Scenario {
    /// The first list that a node knows of; `None` if it is not in the story.
    fn first(&self, number: usize) -> Option<usize> {
        self.lists.iter().position(|list| list.contains(&(number as u8)))
    }

    fn nodes(&self) -> impl Iterator<Item = usize> {
        (0..NODES).filter(|number| self.first(*number).is_some())
    }

    /// Whether a node was in an earlier list but is not in this one.
    fn is_left_out(&self, view: usize, number: usize) -> bool {
        self.first(number).is_some_and(|first| first < view) && !self.lists[view].contains(&(number as u8))
    }

    /// Whether a node is missing from the last list.
    fn goes(&self, number: usize) -> bool {
        self.is_left_out(self.lists.len() - 1, number)
    }
}

/// The invariants.
const REMEMBERED: &str = "an acknowledged head is known to every settled quorum";
const NEVER_BEHIND: &str = "nobody is behind without a loss";

/// Search depth where an exhaustive search would take hours.
const EVENTS: usize = 9;

static HEAD: LazyLock<SignedHead> = LazyLock::new(|| head(1));

/// Each node's answer, as an index into [`Interner::answers`].
type Answers = [Option<u16>; NODES];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Node {
    /// The number of its replica.
    replica: u16,
    /// The newest list that it has learned of.
    view: usize,
    up: bool,
}

/// A replica that settles step by step, interleaved with other events. The others settle atomically.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct SlowSettle {
    me: usize,
    before: u16,
    view: usize,
    answers: Answers,
}

/// A client that writes the head, under one list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Writer {
    list: usize,
    took: Answers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct ModelState {
    nodes: [Node; NODES],
    slow: Option<SlowSettle>,
    writer: Option<Writer>,
    acknowledged: bool,
    left: FaultBudget,
}

/// The remaining budget for each kind of event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct FaultBudget {
    /// Nodes fail, and may come back.
    failures: u8,
    /// Replicas settle step by step.
    slow: u8,
    /// An answer gets lost.
    losses: u8,
    /// A node is restored from a copy older than the head.
    copies: u8,
}

/// A replica's state transition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Transition {
    Follow { me: usize, view: usize },
    Learn,
    Write,
    Settle { view: usize, behind: bool },
    Unsettle,
    Forget { me: usize },
}

/// Cached properties of a replica.
#[derive(Clone, Copy, Debug)]
struct ReplicaFacts {
    /// The index of its list in the story, if any.
    list: Option<usize>,
    settled: bool,
    knows: bool,
    behind: bool,
    /// The nodes in its list, or in an earlier one that it must still hear from.
    members: [bool; NODES],
}

impl ReplicaFacts {
    fn of(replica: &Replica, all: &[ReplicaList]) -> Self {
        let lists = || replica.past().iter().chain([replica.list()]);
        Self {
            list: all.iter().position(|list| list == replica.list()),
            settled: replica.settled(),
            knows: replica.heads().contains(&HEAD.id()),
            behind: replica.behind(),
            members: std::array::from_fn(|number| number as u8)
                .map(|number| lists().any(|list| list.contains(&node(number)))),
        }
    }

    fn has_settled(&self, view: usize) -> bool {
        self.settled && self.list == Some(view)
    }
}

/// Interns replicas and answers, so that a state takes a few bytes. Also memoises transitions, so that the checked code
/// runs once per case.
#[derive(Debug, Default)]
struct Interner {
    lists: Vec<ReplicaList>,
    /// Lists that the founders see after the first one. They pass too fast for any replica to settle.
    churn: Vec<ReplicaList>,
    /// The replica that a founder has a copy of.
    copy: u16,
    replicas: Vec<Replica>,
    facts: Vec<ReplicaFacts>,
    answers: Vec<ReplicaAnswer>,
    /// Memoised transitions, by replica.
    changed: Vec<Vec<(Transition, u16)>>,
    told: HashMap<u16, u16>,
    settled: HashMap<(SlowSettle, usize, [bool; NODES]), Option<bool>>,
    written: HashMap<Writer, bool>,
}

/// Interns a value and returns its index.
fn number_of<T>(all: &mut Vec<T>, one: T, is_same: impl Fn(&T, &T) -> bool) -> u16 {
    let known = all.iter().position(|other| is_same(other, &one));
    let number = known.unwrap_or_else(|| {
        all.push(one);
        all.len() - 1
    });
    u16::try_from(number).unwrap()
}

impl Interner {
    fn list(&self, number: usize) -> ReplicaList {
        self.lists[number].clone()
    }

    fn replica(&self, number: u16) -> &Replica {
        &self.replicas[usize::from(number)]
    }

    fn facts(&self, of: Node) -> ReplicaFacts {
        self.facts[usize::from(of.replica)]
    }

    fn number(&mut self, replica: Replica) -> u16 {
        let number = number_of(&mut self.replicas, replica, Replica::eq);
        self.facts
            .extend(self.replicas[self.facts.len()..].iter().map(|replica| ReplicaFacts::of(replica, &self.lists)));
        self.changed.resize(self.replicas.len(), Vec::new());
        number
    }

    fn change(&mut self, number: u16, change: Transition) -> u16 {
        if let Some((_, changed)) = self.changed[usize::from(number)].iter().find(|(known, _)| *known == change) {
            return *changed;
        }
        let mut replica = self.replica(number).clone();
        match change {
            // A node follows the ring before it does anything else.
            Transition::Follow { me, view } => {
                let list = self.list(view);
                if view > 0 && *replica.list() == self.lists[0] {
                    self.churn.iter().for_each(|passing| _ = replica.switch_list(passing, None));
                }
                let before = ReplicaList::new(list.members().filter(|member| *member != node(me as u8)));
                let before = replica.list().is_empty().then_some(&before);
                replica.switch_list(&list, before);
            }
            Transition::Learn => _ = replica.learn([HEAD.clone()]),
            Transition::Write => _ = replica.write(HEAD.clone()),
            Transition::Settle { view, behind } => _ = replica.settle(&self.list(view), behind),
            Transition::Unsettle => replica.unsettle(),
            Transition::Forget { me } => replica.mark_forgotten(node(me as u8)),
        }
        let changed = self.number(replica);
        self.changed[usize::from(number)].push((change, changed));
        changed
    }

    /// A replica's answer about itself.
    fn describe(&mut self, number: u16) -> u16 {
        if let Some(told) = self.told.get(&number) {
            return *told;
        }
        let replica = self.replica(number);
        let list = replica.list().id();
        let settled = replica.settled();
        let past = replica.past().to_vec();
        let heard = ReplicaAnswer { list, settled, past, loss: replica.loss(), forgotten: replica.forgotten() };
        let told = number_of(&mut self.answers, heard, ReplicaAnswer::eq);
        self.told.insert(number, told);
        told
    }

    fn heard(&self, answers: &Answers) -> BTreeMap<usize, ReplicaAnswer> {
        let told = answers.iter().enumerate().filter_map(|(from, told)| Some((from, (*told)?)));
        told.map(|(from, told)| (from, self.answers[usize::from(told)].clone())).collect()
    }

    /// `Some(behind)` if the replica has heard enough to settle. `gone` marks nodes that are lost for good.
    fn settles(&mut self, slow: SlowSettle, unheard: usize, gone: [bool; NODES]) -> Option<bool> {
        if let Some(settled) = self.settled.get(&(slow, unheard, gone)) {
            return *settled;
        }
        let answers = self.heard(&slow.answers).into_iter().map(|(from, heard)| (node(from as u8), heard)).collect();
        let is_gone = |id: &super::NodeId| gone[usize::from(id.0[0])];
        let settled = match self.replica(slow.before).settling(node(slow.me as u8), &answers, is_gone, unheard) {
            SettleProgress::Done => Some(false),
            SettleProgress::Behind => Some(true),
            SettleProgress::Missing { .. } => None,
        };
        self.settled.insert((slow, unheard, gone), settled);
        settled
    }

    /// Whether a client with these answers considers the head acknowledged.
    fn is_written(&mut self, writer: Writer) -> bool {
        if let Some(written) = self.written.get(&writer) {
            return *written;
        }
        let mut tally = QuorumTally::new(self.list(writer.list));
        for (from, heard) in self.heard(&writer.took) {
            let heads = vec![HEAD.clone()];
            let told = ReplicaReply::Heads { heard, heads, revoked: Vec::new(), accepted: true };
            tally.record(node(from as u8), told);
        }
        let written = matches!(tally.write_outcome(&HEAD), WriteOutcome::Acknowledged { .. });
        self.written.insert(writer, written);
        written
    }
}

impl ModelState {
    fn change(&mut self, interner: &mut Interner, of: usize, change: Transition) {
        self.nodes[of].replica = interner.change(self.nodes[of].replica, change);
    }

    fn follow(&mut self, interner: &mut Interner, me: usize) {
        self.change(interner, me, Transition::Follow { me, view: self.nodes[me].view });
    }

    /// One replica sends its heads to another and gets the other's back, unless the answer is lost.
    fn exchange(&mut self, interner: &mut Interner, slow: &mut SlowSettle, other: usize, is_lost: bool) {
        self.follow(interner, other);
        if interner.facts[usize::from(slow.before)].knows {
            self.change(interner, other, Transition::Learn);
        }
        if is_lost {
            return;
        }
        slow.answers[other] = Some(interner.describe(self.nodes[other].replica));
        if interner.facts(self.nodes[other]).knows {
            self.change(interner, slow.me, Transition::Learn);
        }
    }

    /// Settles a replica if it has heard enough.
    fn settle(&mut self, interner: &mut Interner, scenario: &Scenario, slow: SlowSettle) {
        let known = scenario.nodes().filter(|of| scenario.first(*of) <= Some(slow.view));
        let unheard = known.filter(|of| *of != slow.me && self.nodes[*of].up && slow.answers[*of].is_none());
        let gone = std::array::from_fn(|of| !self.nodes[of].up && scenario.is_left_out(slow.view, of));
        if let Some(behind) = interner.settles(slow, unheard.count(), gone) {
            self.change(interner, slow.me, Transition::Settle { view: slow.view, behind });
        }
    }

    fn put(&mut self, interner: &mut Interner, to: usize, is_lost: bool) {
        let Some(mut writer) = self.writer else { return };
        self.follow(interner, to);
        let taker = interner.facts(self.nodes[to]);
        if taker.list != Some(writer.list) || !taker.members[to] {
            return;
        }
        self.change(interner, to, Transition::Write);
        if !is_lost {
            writer.took[to] = Some(interner.describe(self.nodes[to].replica));
            self.acknowledged |= interner.is_written(writer);
            self.writer = Some(writer);
        }
    }

    /// Whether a quorum of settled replicas of a list has never heard of the head.
    fn forgotten(&self, interner: &Interner, number: usize) -> bool {
        let members =
            interner.lists[number].members().map(|member| interner.facts(self.nodes[usize::from(member.0[0])]));
        let blind = members.filter(|facts| facts.has_settled(number) && !facts.behind && !facts.knows);
        blind.count() >= interner.lists[number].quorum()
    }

    fn has_settled(&self, interner: &Interner, number: usize) -> bool {
        let members =
            interner.lists[number].members().map(|member| interner.facts(self.nodes[usize::from(member.0[0])]));
        members.filter(|facts| facts.has_settled(number)).count() >= interner.lists[number].quorum()
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    /// A node learns of the next list.
    Learn(usize),
    /// A replica settles atomically with all reachable nodes.
    Settle(usize),
    /// The steps of a slow settle: begin, ask another replica (whose answer may be lost), decide.
    Begin(usize),
    Hear(usize, bool),
    Decide,
    /// A client starts a write under a list, and sends the head to a replica, whose answer may be lost.
    Write(usize),
    Put(usize, bool),
    /// A node fails, and comes back.
    Fail(usize),
    Return(usize),
    /// A node's folder is restored from an older copy, and the others tell it so.
    SetBack(usize),
}

#[derive(Debug)]
struct Replicas {
    scenario: Scenario,
    bounds: FaultBudget,
    /// The head starts out acknowledged by a minimal quorum, so that few events suffice to lose it.
    written: bool,
    /// An injected bug: replicas settle without asking any other.
    hasty: bool,
    /// An injected bug: a node does not learn that it was restored.
    unaware: bool,
    interner: Mutex<Interner>,
}

impl Replicas {
    fn of(scenario: Scenario) -> Self {
        let made = |members: &&[u8]| ReplicaList::new(members.iter().map(|number| node(*number)));
        let interner = Interner { lists: scenario.lists.iter().map(made).collect(), ..Interner::default() };
        Self {
            scenario,
            bounds: FaultBudget::default(),
            written: false,
            hasty: false,
            unaware: false,
            interner: Mutex::new(interner),
        }
    }

    fn interner(&self) -> MutexGuard<'_, Interner> {
        self.interner.lock().unwrap()
    }
}

impl Model for Replicas {
    type State = ModelState;
    type Action = Action;

    fn init_states(&self) -> Vec<ModelState> {
        let mut interner = self.interner();
        let empty = interner.number(Replica::default());
        let nodes = std::array::from_fn(|number| {
            let first = self.scenario.first(number);
            Node { replica: empty, view: first.unwrap_or(0), up: first.is_some() }
        });
        let mut state = ModelState { nodes, slow: None, writer: None, acknowledged: false, left: self.bounds };
        for founder in 0..self.scenario.lists[0].len() {
            state.follow(&mut interner, founder);
            state.change(&mut interner, founder, Transition::Settle { view: 0, behind: false });
        }
        interner.copy = state.nodes[0].replica;
        if self.written {
            (0..interner.list(0).quorum()).for_each(|founder| state.change(&mut interner, founder, Transition::Write));
            state.acknowledged = true;
        }
        vec![state]
    }

    fn actions(&self, state: &ModelState, actions: &mut Vec<Action>) {
        let interner = self.interner();
        let scenario = &self.scenario;
        for (number, node) in scenario.nodes().map(|number| (number, &state.nodes[number])) {
            // A running node is never declared lost, and a lost one never returns.
            let may_leave_out = |view| {
                scenario.leave
                    || scenario.nodes().all(|other| !scenario.is_left_out(view, other) || !state.nodes[other].up)
            };
            let may_learn = node.view + 1 < scenario.lists.len() && may_leave_out(node.view + 1);
            if !node.up {
                if !scenario.goes(number) {
                    actions.push(Action::Return(number));
                }
                continue;
            }
            if may_learn {
                actions.push(Action::Learn(number));
            }
            // Permanent departures do not use the budget.
            let may_go = match scenario.goes(number) {
                true if scenario.leave => (0..scenario.lists.len())
                    .any(|view| scenario.is_left_out(view, number) && state.has_settled(&interner, view)),
                true => true,
                false => state.left.failures > 0,
            };
            if may_go {
                actions.push(Action::Fail(number));
            }
            if state.left.copies > 0 && scenario.first(number) == Some(0) {
                actions.push(Action::SetBack(number));
            }
            if !scenario.is_left_out(node.view, number) && !interner.facts(*node).has_settled(node.view) {
                actions.push(Action::Settle(number));
                if state.slow.is_none() && state.left.slow > 0 {
                    actions.push(Action::Begin(number));
                }
            }
            let answers = [false, true].into_iter().filter(|is_lost| !is_lost || state.left.losses > 0);
            if state.slow.is_some_and(|slow| slow.me != number && slow.answers[number].is_none()) {
                actions.extend(answers.clone().map(|is_lost| Action::Hear(number, is_lost)));
            }
            if !state.acknowledged && state.writer.is_some_and(|writer| writer.took[number].is_none()) {
                actions.extend(answers.map(|is_lost| Action::Put(number, is_lost)));
            }
        }
        if state.slow.is_some() {
            actions.push(Action::Decide);
        }
        let next = state.writer.map_or(0, |writer| writer.list + 1);
        let known = state.nodes.iter().map(|node| node.view).max().unwrap_or(0);
        actions.extend((next..=known).filter(|_| !state.acknowledged).map(Action::Write));
    }

    fn next_state(&self, state: &ModelState, action: Action) -> Option<ModelState> {
        let interner = &mut *self.interner();
        let mut next = *state;
        match action {
            Action::Learn(number) => next.nodes[number].view += 1,
            Action::Fail(number) => {
                next.nodes[number].up = false;
                next.left.failures -= u8::from(!self.scenario.goes(number));
                next.slow = next.slow.filter(|slow| slow.me != number);
            }
            Action::Return(number) => {
                next.nodes[number].up = true;
                next.change(interner, number, Transition::Unsettle);
            }
            Action::SetBack(number) => {
                next.nodes[number].replica = interner.copy;
                next.change(interner, number, Transition::Unsettle);
                if !self.unaware {
                    next.follow(interner, number);
                    next.change(interner, number, Transition::Forget { me: number });
                }
                next.left.copies -= 1;
                next.slow = next.slow.filter(|slow| slow.me != number);
            }
            Action::Settle(me) | Action::Begin(me) => {
                next.follow(interner, me);
                let Node { replica: before, view, .. } = next.nodes[me];
                let mut slow = SlowSettle { me, before, view, answers: [None; NODES] };
                if action == Action::Begin(me) {
                    (next.slow, next.left.slow) = (Some(slow), next.left.slow - 1);
                } else if self.hasty {
                    next.change(interner, me, Transition::Settle { view, behind: false });
                } else {
                    for other in (0..NODES).filter(|other| *other != me && state.nodes[*other].up) {
                        next.exchange(interner, &mut slow, other, false);
                    }
                    next.settle(interner, &self.scenario, slow);
                }
            }
            Action::Hear(other, is_lost) => {
                let mut slow = next.slow?;
                next.exchange(interner, &mut slow, other, is_lost);
                next.slow = Some(slow);
                next.left.losses -= u8::from(is_lost);
            }
            Action::Decide => {
                let slow = next.slow.take()?;
                next.settle(interner, &self.scenario, slow);
            }
            Action::Write(list) => next.writer = Some(Writer { list, took: [None; NODES] }),
            Action::Put(number, is_lost) => {
                next.put(interner, number, is_lost);
                next.left.losses -= u8::from(is_lost);
            }
        }
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(REMEMBERED, |model: &Self, state: &ModelState| {
                let lists = 0..model.scenario.lists.len();
                !state.acknowledged || !lists.into_iter().any(|list| state.forgotten(&model.interner(), list))
            }),
            Property::always(NEVER_BEHIND, |model: &Self, state: &ModelState| {
                let interner = model.interner();
                !model.scenario.leave || !state.nodes.iter().any(|node| interner.facts(*node).behind)
            }),
            Property::sometimes(
                "the head is acknowledged and the last list has settled",
                |model: &Self, state: &ModelState| {
                    let (interner, last) = (model.interner(), model.scenario.lists.len() - 1);
                    let settled = |node: &&Node| interner.facts(**node).has_settled(last);
                    state.acknowledged && state.nodes.iter().filter(settled).count() == interner.lists[last].len()
                },
            ),
        ]
    }
}

const ONCE: FaultBudget = FaultBudget { failures: 1, slow: 1, losses: 1, copies: 0 };

/// One node fails and returns, and one answer is lost.
#[test]
#[ignore = "slow"]
fn no_order_of_events_makes_replicas_forget_an_acknowledged_head() {
    let bounds = FaultBudget { slow: 0, ..ONCE };
    let all = Replicas { bounds, ..Replicas::of(ONE_GOES) }.checker().spawn_bfs().join();
    println!("{} states", all.unique_state_count());
    all.assert_properties();
}

#[test]
#[ignore = "slow"]
fn no_order_of_events_makes_a_replica_that_settles_step_by_step_forget() {
    let bounds = FaultBudget { losses: 0, ..ONCE };
    let all = Replicas { bounds, written: true, ..Replicas::of(ONE_GOES) }.checker().spawn_bfs().join();
    println!("{} states", all.unique_state_count());
    all.assert_properties();
    // Combining all faults with a concurrent write needs a depth limit.
    let some =
        Replicas { bounds: ONCE, ..Replicas::of(ONE_GOES) }.checker().target_max_depth(EVENTS).spawn_bfs().join();
    println!("{} states within {EVENTS} events", some.unique_state_count());
    some.assert_no_discovery(REMEMBERED);
}

/// A loss stays known until it is accepted, even if all other replicas have joined since.
#[test]
fn no_order_of_events_hides_that_too_many_were_lost() {
    let bounds = FaultBudget { failures: 1, ..FaultBudget::default() };
    let all = Replicas { bounds, written: true, ..Replicas::of(TWO_ARE_LOST) }.checker().spawn_bfs().join();
    println!("{} states", all.unique_state_count());
    all.assert_properties();
}

/// One other node is away in the meantime.
#[test]
fn no_order_of_events_makes_a_loss_of_nodes_that_leave_in_good_order() {
    let bounds = FaultBudget { failures: 1, ..FaultBudget::default() };
    let all = Replicas { bounds, written: true, ..Replicas::of(TWO_LEAVE) }.checker().spawn_bfs().join();
    println!("{} states", all.unique_state_count());
    all.assert_properties();
}

#[test]
#[ignore = "slow"]
fn no_order_of_events_hides_a_head_from_which_a_node_was_set_back() {
    let bounds = FaultBudget { failures: 1, copies: 1, ..FaultBudget::default() };
    for scenario in [ALL_STAY, ONE_GOES] {
        let all = Replicas { bounds, written: true, ..Replicas::of(scenario) }.checker().spawn_bfs().join();
        println!("{} states", all.unique_state_count());
        all.assert_properties();
    }
    let unaware = Replicas { bounds, written: true, unaware: true, ..Replicas::of(ALL_STAY) };
    unaware.checker().spawn_bfs().join().assert_any_discovery(REMEMBERED);
}

/// The founders see more lists than they can keep. Each of those has a quorum without the two nodes that hold the head.
#[test]
#[ignore = "slow"]
fn no_order_of_events_hides_a_head_behind_more_lists_than_a_replica_keeps() {
    let subset = |bits: u8| ReplicaList::new((0..NODES as u8).filter(|number| bits >> number & 1 == 1).map(node));
    let is_blind = |bits: &u8| (bits >> 2).count_ones() as usize >= subset(*bits).quorum();
    let model = Replicas {
        bounds: FaultBudget { failures: 2, ..FaultBudget::default() },
        written: true,
        ..Replicas::of(THREE_JOIN)
    };
    model.interner().churn = (1..63).rev().filter(is_blind).take(PAST_LIMIT).map(subset).collect();
    assert_eq!(model.interner().churn.len(), PAST_LIMIT);
    let all = model.checker().spawn_bfs().join();
    println!("{} states", all.unique_state_count());
    all.assert_properties();
}

#[test]
#[ignore = "slow"]
fn replicas_that_settle_without_asking_are_found_to_forget() {
    let hasty = || Replicas { hasty: true, ..Replicas::of(ONE_GOES) };
    hasty().checker().spawn_bfs().join().assert_any_discovery(REMEMBERED);
    // The depth-limited search finds the bug too.
    let hasty = Replicas { bounds: ONCE, written: true, ..hasty() };
    hasty.checker().target_max_depth(EVENTS).spawn_bfs().join().assert_any_discovery(REMEMBERED);
}
