//! Model-checks the rules by which nodes move shards to their homes, trash the old copies and empty the trash. It tries
//! every order of events, within small bounds, while the ring changes, power fails and a disk silently loses a shard.
//!
//! There are three nodes and one stripe with two shards, whose homes are the first two nodes of its preference list.
//! The invariant: a shard is gone only if a disk lost its last copy.
//!
//! As in the real node, the moves come from [`super::moves_to_homes`] and [`shed_action`], and rest on the peers' last
//! `Answers`, which may be stale. A move either sends a shard to its home, or *releases* it: trashes the local copy
//! once the home has *proved*, by reading it, that it has one too. An overfull node *sheds* shards in the same two
//! ways.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use potluck_proto::id::NodeId;
use potluck_proto::stripe::Scheme;
use stateright::{Checker, Model, Property};

use super::{ShardMove, StripeFacts, moves_to_homes};
use crate::repair::policy::excess::{ShedAction, shed_action};

const NODES: usize = 3;

/// The stripe has one data shard and one parity shard.
const SHARDS: usize = 2;

/// The node that stores more than its capacity, in the variant that has one. It never considers itself a home.
const OVERFULL_NODE: usize = 0;

/// The stripe's preference list as the ring changes: a node joins and leaves again.
const PREFERENCE_LISTS: [[usize; NODES]; 3] = [[0, 1, 2], [2, 0, 1], [0, 1, 2]];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum ShardCopy {
    None,
    Live,
    Trash,
    /// Its node claims it but does not have it.
    Lost,
}

/// The answers that a node got when it last polled all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Answers {
    /// By node and index, whether the node says that it has the shard. It does not read the shard for that.
    claims: [[bool; SHARDS]; NODES],
    /// Whether each node considers itself a home of the stripe.
    is_home: [bool; NODES],
}

/// All inputs to a node's next moves. It is the key of their cache.
#[derive(PartialEq, Eq, Hash)]
struct Knowledge {
    node: usize,
    variant: Variant,
    ring_version: usize,
    answers: Option<Answers>,
    own_claims: [bool; SHARDS],
}

/// Variants of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Variant {
    Basic,
    /// Nodes also go down, and their peers may believe that they have either shard. A proved copy is trashed at once.
    NodesGoDown,
    /// One node stores more than its capacity. The ring does not change.
    OverfullNode,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    copies: [[ShardCopy; SHARDS]; NODES],
    /// Which preference list each node knows.
    ring_versions: [usize; NODES],
    answers: [Option<Answers>; NODES],
    /// For each node, the shard that a peer has proved to it, and that it will trash.
    proved: [Option<usize>; NODES],
    loss_count: u8,
    /// Shards whose last copy a disk lost.
    is_lost_by_disk: [bool; SHARDS],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// A node learns of the next ring.
    Learn(usize),
    /// A node polls all peers.
    Ask(usize),
    /// A node sends a shard home, or has its home prove it.
    Move { node: usize, index: usize, shard_move: ShardMove },
    /// A node trashes a proved shard, however old the proof.
    Trash(usize),
    /// A node deletes an expired copy after a peer proves its own. This is one step: the deletion follows the proof
    /// within moments, while any copy trashed meanwhile stays for days.
    Delete { node: usize, index: usize },
    /// A disk silently loses a shard.
    Lose { node: usize, index: usize },
    /// A node loses power. It forgets its answers, and any move to the trash that was not yet on disk.
    PowerLoss(usize),
}

fn id(node: usize) -> NodeId {
    NodeId([node as u8; 32])
}

impl State {
    fn claims(&self, node: usize, index: usize) -> bool {
        matches!(self.copies[node][index], ShardCopy::Live | ShardCopy::Lost)
    }

    /// Reads a shard, as for a proof, and returns whether it is there. The read revives a trashed shard and detects a
    /// lost one.
    fn read_shard(&mut self, node: usize, index: usize) -> bool {
        let copy = &mut self.copies[node][index];
        *copy = match *copy {
            ShardCopy::Live | ShardCopy::Trash => ShardCopy::Live,
            ShardCopy::None | ShardCopy::Lost => ShardCopy::None,
        };
        *copy == ShardCopy::Live
    }

    fn trash_proved(&mut self, node: usize) {
        let copy = self.proved[node].take().map(|index| &mut self.copies[node][index]);
        if let Some(copy) = copy.filter(|copy| **copy == ShardCopy::Live) {
            *copy = ShardCopy::Trash;
        }
    }

    fn exists(&self, index: usize) -> bool {
        self.copies.iter().any(|copies| matches!(copies[index], ShardCopy::Live | ShardCopy::Trash))
    }

    /// Returns a node's possible moves, from a cache.
    fn moves(&self, me: usize, variant: Variant) -> Vec<(usize, ShardMove)> {
        thread_local!(static MOVE_CACHE: RefCell<HashMap<Knowledge, Vec<(usize, ShardMove)>>> = RefCell::default());
        let own_claims = [0, 1].map(|index| self.claims(me, index));
        let knowledge = Knowledge {
            node: me,
            variant,
            ring_version: self.ring_versions[me],
            answers: self.answers[me],
            own_claims,
        };
        MOVE_CACHE
            .with_borrow_mut(|found| found.entry(knowledge).or_insert_with(|| self.find_moves(me, variant)).clone())
    }

    /// Returns the moves of `me` if all peers are up. If nodes can go down, adds the moves for each peer that may be
    /// down and each shard that it may be believed to have.
    fn find_moves(&self, me: usize, variant: Variant) -> Vec<(usize, ShardMove)> {
        let is_overfull = variant == Variant::OverfullNode && me == OVERFULL_NODE;
        let mut moves = self.moves_given_absent(me, &BTreeMap::new(), is_overfull);
        if variant == Variant::NodesGoDown {
            for peer in (0..NODES).filter(|node| *node != me) {
                for index in 0..SHARDS {
                    let absent = BTreeMap::from([(id(peer), BTreeSet::from([index]))]);
                    moves.extend(self.moves_given_absent(me, &absent, is_overfull));
                }
            }
        }
        moves.sort_unstable();
        moves.dedup();
        moves
    }

    /// Returns the moves of `me` if the `absent` nodes are down and believed to have the given shards.
    fn moves_given_absent(
        &self,
        me: usize,
        absent: &BTreeMap<NodeId, BTreeSet<usize>>,
        is_overfull: bool,
    ) -> Vec<(usize, ShardMove)> {
        let Some(Answers { claims, is_home: homes }) = &self.answers[me] else { return Vec::new() };
        let preference_list = PREFERENCE_LISTS[self.ring_versions[me]].map(id);
        let mut live: BTreeMap<NodeId, BTreeSet<usize>> = BTreeMap::new();
        for (node, claims) in claims.iter().enumerate() {
            let held = |index: &usize| if node == me { self.claims(me, *index) } else { claims[*index] };
            live.insert(id(node), (0..SHARDS).filter(held).collect());
        }
        live.retain(|node, held| !held.is_empty() && !absent.contains_key(node));
        let up = preference_list.iter().copied().filter(|node| !absent.contains_key(node)).collect();
        let none = BTreeMap::new();
        let scheme = Scheme::new(1, SHARDS - 1).unwrap();
        let facts = StripeFacts {
            scheme,
            preference_list: &preference_list,
            rebuild_targets: &preference_list,
            up: &up,
            live: &live,
            absent,
            trash: &none,
            uncounted: &none,
            was_ever_readable: true,
        };
        // As in the real node, a copy is released only to a node that considers itself a home. Any other might drop its
        // copy at the same time.
        let considers_itself_home = |home: &NodeId| homes[usize::from(home.0[0])];
        let moves = moves_to_homes(&facts, id(me)).into_iter();
        let moves = moves.filter(
            |(_, shard_move)| !matches!(shard_move, ShardMove::Release { home } if !considers_itself_home(home)),
        );
        let shed_moves = (0..SHARDS).filter(|index| is_overfull && self.claims(me, *index)).filter_map(|index| {
            let no_zone = |_: &NodeId| "";
            let shard_move = match shed_action(&facts, id(me), index, no_zone)? {
                ShedAction::Drop { keeper } => ShardMove::Release { home: keeper },
                ShedAction::SendFromFallback { targets } | ShedAction::SendFromHome { targets } => {
                    ShardMove::Send { home: targets[0] }
                }
            };
            Some((index, shard_move))
        });
        moves.chain(shed_moves).collect()
    }
}

/// The invariant.
const INVARIANT: &str = "a shard is gone only if a disk lost its last copy";

struct RebalanceModel {
    /// Drops copies without a proof, which must break the invariant.
    skips_proofs: bool,
    /// The most shards that disks lose silently.
    max_losses: u8,
    variant: Variant,
}

impl RebalanceModel {
    /// Returns whether `node`'s claim is accepted. Unless proofs are skipped, the node reads the shard, which may
    /// change `state`.
    fn verify_claim(&self, state: &mut State, node: usize, index: usize) -> bool {
        if self.skips_proofs { state.claims(node, index) } else { state.read_shard(node, index) }
    }
}

impl Model for RebalanceModel {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut copies = [[ShardCopy::None; SHARDS]; NODES];
        (copies[0][0], copies[1][1]) = (ShardCopy::Live, ShardCopy::Live);
        vec![State {
            copies,
            ring_versions: [0; NODES],
            answers: [None; NODES],
            proved: [None; NODES],
            loss_count: 0,
            is_lost_by_disk: [false; SHARDS],
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for node in 0..NODES {
            if self.variant != Variant::OverfullNode && state.ring_versions[node] + 1 < PREFERENCE_LISTS.len() {
                actions.push(Action::Learn(node));
            }
            actions.extend([Action::Ask(node), Action::PowerLoss(node)]);
            actions.extend(state.moves(node, self.variant).into_iter().map(|(index, shard_move)| Action::Move {
                node,
                index,
                shard_move,
            }));
            actions.extend(state.proved[node].map(|_| Action::Trash(node)));
            for index in 0..SHARDS {
                match state.copies[node][index] {
                    ShardCopy::Trash => actions.push(Action::Delete { node, index }),
                    ShardCopy::Live if state.loss_count < self.max_losses => actions.push(Action::Lose { node, index }),
                    ShardCopy::None | ShardCopy::Live | ShardCopy::Lost => {}
                }
            }
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        match action {
            Action::Learn(node) => next.ring_versions[node] += 1,
            Action::PowerLoss(node) => {
                (next.answers[node], next.proved[node]) = (None, None);
                next.copies[node] =
                    next.copies[node].map(|copy| if copy == ShardCopy::Trash { ShardCopy::Live } else { copy });
            }
            Action::Ask(node) => {
                let claims = [0, 1, 2].map(|other| [0, 1].map(|index| state.claims(other, index)));
                let is_overfull = |other| self.variant == Variant::OverfullNode && other == OVERFULL_NODE;
                let homes = [0, 1, 2].map(|other| {
                    !is_overfull(other) && PREFERENCE_LISTS[state.ring_versions[other]][..SHARDS].contains(&other)
                });
                next.answers[node] = Some(Answers { claims, is_home: homes });
            }
            Action::Move { node, index, shard_move: ShardMove::Send { home } } => {
                // A shard is verified before it is sent.
                if next.read_shard(node, index) {
                    next.copies[usize::from(home.0[0])][index] = ShardCopy::Live;
                }
            }
            Action::Move { node, index, shard_move: ShardMove::Release { home } } => {
                if self.verify_claim(&mut next, usize::from(home.0[0]), index) {
                    next.proved[node] = Some(index);
                    if self.variant == Variant::NodesGoDown {
                        next.trash_proved(node);
                    }
                }
            }
            Action::Trash(node) => {
                next.trash_proved(node);
            }
            Action::Delete { node, index } => {
                let other = (0..NODES).find(|other| *other != node && state.claims(*other, index))?;
                if self.verify_claim(&mut next, other, index) {
                    next.copies[node][index] = ShardCopy::None;
                }
            }
            Action::Lose { node, index } => {
                next.copies[node][index] = ShardCopy::Lost;
                next.loss_count += 1;
                next.is_lost_by_disk[index] |= !next.exists(index);
            }
        }
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(INVARIANT, |_, state: &State| {
                (0..SHARDS).all(|index| state.is_lost_by_disk[index] || state.exists(index))
            }),
            Property::sometimes("a displaced copy is deleted", |model: &Self, state: &State| {
                // Node 2 joins the ring and displaces node 1, or it takes the overfull node's shard.
                let new_holder = 2;
                let old_holder = if model.variant == Variant::OverfullNode { OVERFULL_NODE } else { 1 };
                // Each node starts with the shard of its own number.
                let index = old_holder;
                state.copies[old_holder][index] == ShardCopy::None
                    && state.copies[new_holder][index] == ShardCopy::Live
                    && state.loss_count == 0
            }),
        ]
    }
}

#[test]
#[ignore = "slow"]
fn no_order_of_events_deletes_the_last_copy() {
    // The last variant is too large to check completely. This many events suffice for two nodes to delete their copies
    // while each relies on the other's. A depth of 0 is unlimited. Combining absent nodes with a loss passes too, but
    // takes ten to twenty times as long.
    const EVENTS: usize = 11;
    for (loss_count, variant, events) in
        [(1, Variant::Basic, 0), (0, Variant::NodesGoDown, 0), (0, Variant::OverfullNode, EVENTS)]
    {
        let model = RebalanceModel { skips_proofs: false, max_losses: loss_count, variant };
        let checker = model.checker().threads(2).target_max_depth(events).spawn_bfs().join();
        println!("{} states", checker.unique_state_count());
        checker.assert_properties();
    }
}

#[test]
fn the_model_finds_the_loss_if_proofs_are_skipped() {
    let checker = RebalanceModel { skips_proofs: true, max_losses: 1, variant: Variant::Basic }
        .checker()
        .threads(2)
        .spawn_bfs()
        .join();
    checker.assert_any_discovery(INVARIANT);
}
