//! Model-checks the nodes' rules for sending shards home, trashing displaced copies and emptying the trash. It tries
//! every order, within small bounds, while the ring changes, power fails and a disk silently loses a shard.
//!
//! The invariant: a shard is gone only if a disk lost its last copy. The decisions of [`super::surplus`] and
//! [`shed_action`] are carried out as in `repair::rebuild` and `trash`: on stale answers, and only after a proof.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use potluck_proto::id::NodeId;
use potluck_proto::stripe::Scheme;
use stateright::{Checker, Model, Property};

use super::{StripeFacts, Surplus, surplus};
use crate::repair::policy::excess::{ShedAction, shed_action};

const NODES: usize = 3;

/// A stripe of 1+1.
const SHARDS: usize = 2;

/// The node that offers less than it holds, if any. It never calls itself a home.
const SMALL: usize = 0;

/// The stripe's preference list as the ring changes: a node joins and leaves again.
const WALKS: [[usize; NODES]; 3] = [[0, 1, 2], [2, 0, 1], [0, 1, 2]];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Copy {
    None,
    Live,
    Trash,
    /// Its node claims it but does not have it.
    Lost,
}

/// The answers that a node got: the shards that each peer claims, and whether it calls itself a home.
type Heard = ([[bool; SHARDS]; NODES], [bool; NODES]);

/// All inputs to a node's next moves: its number, the variant, its view, the answers, and its own shards.
type Knowledge = (usize, Others, usize, Option<Heard>, [bool; SHARDS]);

/// Variants of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Others {
    Nothing,
    /// Nodes also go down, and peers may remember anything about them. A proved copy is trashed at once.
    Sleepers,
    /// One node offers less than it holds. The ring does not change.
    Small,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    copies: [[Copy; SHARDS]; NODES],
    /// Which preference list each node knows.
    views: [usize; NODES],
    heard: [Option<Heard>; NODES],
    /// For each node, the shard that a peer has proved to it, and that it will trash.
    proved: [Option<usize>; NODES],
    losses: u8,
    /// Shards whose last copy a disk lost.
    excused: [bool; SHARDS],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// A node learns of the next ring.
    Learn(usize),
    /// A node polls all peers.
    Ask(usize),
    /// A node sends a shard home, or has its home prove it.
    Move(usize, usize, Surplus),
    /// A node trashes a proved shard, however old the proof.
    Trash(usize),
    /// A node deletes an expired copy after a peer proves its own. This is one step: the deletion follows the proof
    /// within moments, while any copy trashed meanwhile stays for days.
    Delete(usize, usize),
    /// A disk silently loses a shard.
    Lose(usize, usize),
    /// A node loses power. It forgets its answers, and any move to the trash that was not yet on disk.
    Fail(usize),
}

fn id(node: usize) -> NodeId {
    NodeId([node as u8; 32])
}

impl State {
    fn says(&self, node: usize, index: usize) -> bool {
        matches!(self.copies[node][index], Copy::Live | Copy::Lost)
    }

    /// Answers a challenge. The read revives a trashed shard and detects a lost one.
    fn proves(&mut self, node: usize, index: usize) -> bool {
        let copy = &mut self.copies[node][index];
        *copy = match *copy {
            Copy::Live | Copy::Trash => Copy::Live,
            Copy::None | Copy::Lost => Copy::None,
        };
        *copy == Copy::Live
    }

    fn trash_proved(&mut self, node: usize) {
        let copy = self.proved[node].take().map(|index| &mut self.copies[node][index]);
        if let Some(copy) = copy.filter(|copy| **copy == Copy::Live) {
            *copy = Copy::Trash;
        }
    }

    fn exists(&self, index: usize) -> bool {
        self.copies.iter().any(|copies| matches!(copies[index], Copy::Live | Copy::Trash))
    }

    /// A node's possible moves, given answers from all peers, or from all but an absent one with any remembered shard.
    fn moves(&self, me: usize, others: Others) -> Vec<(usize, Surplus)> {
        thread_local!(static FOUND: RefCell<HashMap<Knowledge, Vec<(usize, Surplus)>>> = RefCell::default());
        let known = (me, others, self.views[me], self.heard[me], [0, 1].map(|index| self.says(me, index)));
        FOUND.with_borrow_mut(|found| found.entry(known).or_insert_with(|| self.find_moves(me, others)).clone())
    }

    fn find_moves(&self, me: usize, others: Others) -> Vec<(usize, Surplus)> {
        let remembered = (0..NODES)
            .filter(|node| others == Others::Sleepers && *node != me)
            .flat_map(|node| (0..SHARDS).map(move |index| (node, index)));
        let asleep = remembered.map(|(node, index)| BTreeMap::from([(id(node), BTreeSet::from([index]))]));
        let is_small = others == Others::Small && me == SMALL;
        let mut moves = self.moves_while(me, &BTreeMap::new(), is_small);
        for asleep in asleep {
            moves.extend(self.moves_while(me, &asleep, false));
        }
        moves.sort_unstable();
        moves.dedup();
        moves
    }

    fn moves_while(
        &self,
        me: usize,
        absent: &BTreeMap<NodeId, BTreeSet<usize>>,
        is_small: bool,
    ) -> Vec<(usize, Surplus)> {
        let Some((says, homes)) = &self.heard[me] else { return Vec::new() };
        let walk = WALKS[self.views[me]].map(id);
        let mut live: BTreeMap<NodeId, BTreeSet<usize>> = BTreeMap::new();
        for (node, says) in says.iter().enumerate() {
            let held = |index: &usize| if node == me { self.says(me, *index) } else { says[*index] };
            live.insert(id(node), (0..SHARDS).filter(held).collect());
        }
        live.retain(|node, held| !held.is_empty() && !absent.contains_key(node));
        let up = walk.iter().copied().filter(|node| !absent.contains_key(node)).collect();
        let none = BTreeMap::new();
        let scheme = Scheme::new(1, SHARDS - 1).unwrap();
        let facts = StripeFacts {
            scheme,
            preference_list: &walk,
            fallbacks: &walk,
            up: &up,
            live: &live,
            absent,
            trash: &none,
            evicted: &none,
            complete: true,
        };
        let says_home = |home: &NodeId| homes[usize::from(home.0[0])];
        let moves = surplus(&facts, id(me)).into_iter();
        let moves = moves.filter(|(_, what)| !matches!(what, Surplus::Release { home } if !says_home(home)));
        let reliefs = (0..SHARDS).filter(|index| is_small && self.says(me, *index)).filter_map(|index| {
            let what = match shed_action(&facts, id(me), index, |_| "")? {
                ShedAction::Drop { keeper } => Surplus::Release { home: keeper },
                ShedAction::Pass { targets } | ShedAction::Move { targets } => Surplus::Send { home: targets[0] },
            };
            Some((index, what))
        });
        moves.chain(reliefs).collect()
    }
}

/// The invariant.
const KEPT: &str = "a shard is gone only if a disk lost its last copy";

struct Shards {
    /// Drops copies without a proof, which must break the invariant.
    credulous: bool,
    /// Total number of silent losses.
    losses: u8,
    others: Others,
}

impl Shards {
    /// Whether `node`'s claim is accepted.
    fn trusts(&self, state: &mut State, node: usize, index: usize) -> bool {
        if self.credulous { state.says(node, index) } else { state.proves(node, index) }
    }
}

impl Model for Shards {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut copies = [[Copy::None; SHARDS]; NODES];
        (copies[0][0], copies[1][1]) = (Copy::Live, Copy::Live);
        vec![State {
            copies,
            views: [0; NODES],
            heard: [None; NODES],
            proved: [None; NODES],
            losses: 0,
            excused: [false; SHARDS],
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for node in 0..NODES {
            if self.others != Others::Small && state.views[node] + 1 < WALKS.len() {
                actions.push(Action::Learn(node));
            }
            actions.extend([Action::Ask(node), Action::Fail(node)]);
            actions.extend(
                state.moves(node, self.others).into_iter().map(|(index, what)| Action::Move(node, index, what)),
            );
            actions.extend(state.proved[node].map(|_| Action::Trash(node)));
            for index in 0..SHARDS {
                match state.copies[node][index] {
                    Copy::Trash => actions.push(Action::Delete(node, index)),
                    Copy::Live if state.losses < self.losses => actions.push(Action::Lose(node, index)),
                    Copy::None | Copy::Live | Copy::Lost => {}
                }
            }
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        match action {
            Action::Learn(node) => next.views[node] += 1,
            Action::Fail(node) => {
                (next.heard[node], next.proved[node]) = (None, None);
                next.copies[node] = next.copies[node].map(|copy| if copy == Copy::Trash { Copy::Live } else { copy });
            }
            Action::Ask(node) => {
                let says = [0, 1, 2].map(|other| [0, 1].map(|index| state.says(other, index)));
                let is_small = |other| self.others == Others::Small && other == SMALL;
                let homes =
                    [0, 1, 2].map(|other| !is_small(other) && WALKS[state.views[other]][..SHARDS].contains(&other));
                next.heard[node] = Some((says, homes));
            }
            Action::Move(node, index, Surplus::Send { home }) => {
                // A shard is verified before it is sent.
                if next.proves(node, index) {
                    next.copies[usize::from(home.0[0])][index] = Copy::Live;
                }
            }
            Action::Move(node, index, Surplus::Release { home }) => {
                if self.trusts(&mut next, usize::from(home.0[0]), index) {
                    next.proved[node] = Some(index);
                    if self.others == Others::Sleepers {
                        next.trash_proved(node);
                    }
                }
            }
            Action::Trash(node) => {
                next.trash_proved(node);
            }
            Action::Delete(node, index) => {
                let other = (0..NODES).find(|other| *other != node && state.says(*other, index))?;
                if self.trusts(&mut next, other, index) {
                    next.copies[node][index] = Copy::None;
                }
            }
            Action::Lose(node, index) => {
                next.copies[node][index] = Copy::Lost;
                next.losses += 1;
                next.excused[index] |= !next.exists(index);
            }
        }
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(KEPT, |_, state: &State| {
                (0..SHARDS).all(|index| state.excused[index] || state.exists(index))
            }),
            Property::sometimes("a displaced copy is deleted", |model: &Self, state: &State| {
                let (from, index) = if model.others == Others::Small { (SMALL, 0) } else { (1, 1) };
                state.copies[from][index] == Copy::None && state.copies[2][index] == Copy::Live && state.losses == 0
            }),
        ]
    }
}

#[test]
#[ignore = "slow"]
fn no_order_of_events_deletes_the_last_copy() {
    // Sleepers combined with a loss or with late trashing pass too, but take ten to twenty times as long. With a small
    // node, this depth lets two nodes each drop and delete its copy in favour of the other's. A depth of 0 is
    // unlimited.
    const EVENTS: usize = 11;
    for (losses, others, events) in [(1, Others::Nothing, 0), (0, Others::Sleepers, 0), (0, Others::Small, EVENTS)] {
        let model = Shards { credulous: false, losses, others };
        let checker = model.checker().threads(2).target_max_depth(events).spawn_bfs().join();
        println!("{} states", checker.unique_state_count());
        checker.assert_properties();
    }
}

#[test]
fn the_model_finds_the_loss_if_proofs_are_skipped() {
    let checker =
        Shards { credulous: true, losses: 1, others: Others::Nothing }.checker().threads(2).spawn_bfs().join();
    checker.assert_any_discovery(KEPT);
}
