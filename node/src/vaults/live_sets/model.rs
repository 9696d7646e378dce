//! Model-checks the rules by which replicas accept heads and nodes follow live sets. Within small bounds it tries every
//! order in which a prune, a late writer, three head replicas and a node's disk can act, fail and restart.
//!
//! The vault has the file a in the stripe OLD. One device copies it to b and adds c in the stripe NEW. The other
//! removes a and prunes twice. Invariant: no stripe that an acknowledged state needs is ever deleted.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::sync::{LazyLock, Mutex};

use potluck_proto::cert::{DeviceCert, Rights};
use potluck_proto::head::{Causality, Head, SignedHead, VersionVector};
use potluck_proto::id::{ClusterId, Digest, StripeId};
use potluck_proto::key::SecretKey;
use potluck_proto::live_set::LiveSet;
use potluck_proto::placement::quorum::head_quorum;
use potluck_proto::replica::{Replica, ReplicaList};
use stateright::{Checker, Model, Property};

use super::agreed_on;

const REPLICAS: usize = 3;

const OLD: usize = 0;
const NEW: usize = 1;
const STRIPES: usize = 2;

const WRITER: usize = 0;
const PRUNER: usize = 1;

const KEPT: &str = "what an acknowledged state needs is there";

/// How many commits of each device a state includes. This determines its contents.
type Made = [u8; 2];

/// A live set's number, and a bit for each stripe that it lists.
type Swept = (u8, u8);

/// The stripes that a state needs.
fn needs(made: Made) -> [bool; STRIPES] {
    let written = made[WRITER] > 0;
    [made[PRUNER] == 0 || written, written]
}

fn bits(stripes: [bool; STRIPES]) -> u8 {
    stripes.iter().zip(0..).map(|(wanted, place)| u8::from(*wanted) << place).sum()
}

fn stripe(number: usize) -> StripeId {
    StripeId([number as u8 + 1; 32])
}

/// Calls the production rule.
fn condemns((number, listed): Swept, which: usize, born: u8, touched: u8) -> bool {
    let listed: Vec<StripeId> = (0..STRIPES).filter(|place| listed >> place & 1 == 1).map(stripe).collect();
    LiveSet::new(number.into(), &listed).is_unreferenced(&stripe(which), born.into(), touched.into())
}

fn head(made: Made, swept: Swept) -> SignedHead {
    static HEADS: LazyLock<Mutex<BTreeMap<(Made, Swept), SignedHead>>> = LazyLock::new(Mutex::default);
    let make = || {
        let key = SecretKey::from_seed(&[2; 32]);
        let device = DeviceCert::issue(&SecretKey::from_seed(&[1; 32]), key.public().into(), Rights::ALL, 0, 0);
        let mut vector = VersionVector::default();
        made.iter()
            .zip(1..)
            .filter(|(made, _)| **made > 0)
            .for_each(|(made, number)| vector.set(number, (*made).into()));
        let live_set_hash = Digest([swept.1; 32]);
        let cluster = ClusterId([3; 32]);
        let root = Vec::new();
        Head { cluster, device, vector, live_set: swept.0.into(), live_set_hash, created_ms: 0, root }.sign(&key)
    };
    HEADS.lock().unwrap().entry((made, swept)).or_insert_with(make).clone()
}

/// The inverse of `head`.
fn read(head: &SignedHead) -> (Made, Swept) {
    ([1, 2].map(|number| head.vector.get(number) as u8), (head.live_set as u8, head.live_set_hash.0[0]))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Shard {
    Absent,
    Live { born: u8, touched: u8 },
    Trash { born: u8, touched: u8 },
    Deleted,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Device {
    /// The commits that its next one builds on.
    made: Made,
    /// The live set that it will name.
    swept: Swept,
    /// Parts of its state come from heads that follow another live set.
    mixed: bool,
    /// The head that is being written, and which replicas took and refused it.
    head: Option<(Made, Swept)>,
    took: u8,
    refused: u8,
    /// Commits and retries left.
    commits: u8,
    tries: u8,
}

impl Device {
    /// Retries the commit, if a retry is left. The counter is spent, since a head without a quorum may still surface.
    fn again(self) -> Option<Self> {
        let (made, swept) = self.head?;
        let tries = self.tries.checked_sub(1)?;
        let commits = self.commits;
        Some(Self { made, swept, mixed: self.mixed, commits, tries, ..Self::default() })
    }
}

#[derive(Clone, Debug)]
struct State {
    replicas: [Replica; REPLICAS],
    devices: [Device; 2],
    disk: [Shard; STRIPES],
    followed: Swept,
    acknowledged: Vec<(Made, Swept)>,
}

/// Everything that distinguishes one state from another.
type Key<'s> = (Vec<Vec<(Made, Swept)>>, [Device; 2], [Shard; STRIPES], Swept, &'s [(Made, Swept)]);

impl State {
    fn key(&self) -> Key<'_> {
        let heads = self.replicas.iter().map(|replica| replica.heads().iter().map(read).collect()).collect();
        (heads, self.devices, self.disk, self.followed, &self.acknowledged)
    }

    /// Sorts the replicas into a canonical order. They are symmetric, so one state stands for up to six.
    fn in_order(self) -> Self {
        let answered =
            |replica: usize| self.devices.map(|device| [device.took, device.refused].map(|of| of >> replica & 1));
        let mut order = [0, 1, 2];
        order.sort_by_cached_key(|&replica| {
            (self.replicas[replica].heads().iter().map(read).collect::<Vec<_>>(), answered(replica))
        });
        let renamed = |of: u8| order.iter().zip(0..).map(|(replica, place)| (of >> replica & 1) << place).sum();
        let devices = self.devices.map(|device| Device {
            took: renamed(device.took),
            refused: renamed(device.refused),
            ..device
        });
        let mut replicas = self.replicas.map(Some);
        // Each index occurs once.
        let replicas = order.map(|replica| replicas[replica].take().unwrap());
        Self { replicas, devices, ..self }
    }
}

impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.key().hash(hasher);
    }
}

impl PartialEq for State {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    /// The writer's data goes to the disk.
    Upload,
    /// A device reads the heads of two replicas.
    Read(usize, [usize; 2]),
    /// A device touches the needed stripes that its live set does not list.
    Hold(usize),
    /// A device makes a head.
    Make(usize),
    /// A device sends its head to a replica.
    Write(usize, usize),
    /// A replica tells another its heads.
    Exchange(usize, usize),
    /// The node follows what two replicas agree on.
    Follow([usize; 2]),
    Condemn(usize),
    Delete(usize),
    /// The node restarts and forgets all live sets.
    Restart,
    /// A device is killed during a commit. Replicas that accepted its head keep it.
    Kill(usize),
}

const PAIRS: [[usize; 2]; 3] = [[0, 1], [0, 2], [1, 2]];

/// The rules, or one of them broken.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Rules {
    Sound,
    /// Devices do not touch the stripes that a live set omits.
    WithoutHold,
    /// Nodes follow the newest live set that a quorum has heard of, whatever else they hold.
    Hearsay,
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let device = |commits| Device { commits, tries: 1, ..Device::default() };
        let settled = || {
            let mut replica = Replica::default();
            assert!(replica.settle(&ReplicaList::default(), false));
            replica
        };
        vec![State {
            replicas: [settled(), settled(), settled()],
            devices: [device(1), device(2)],
            disk: [Shard::Live { born: 0, touched: 0 }, Shard::Absent],
            followed: (0, 0),
            acknowledged: Vec::new(),
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.disk[NEW] == Shard::Absent {
            actions.push(Action::Upload);
        }
        for (number, device) in state.devices.iter().enumerate().filter(|(_, device)| device.commits > 0) {
            match device.head {
                Some(_) => {
                    actions.push(Action::Kill(number));
                    let left = |replica: &usize| (device.took | device.refused) >> replica & 1 == 0;
                    actions.extend((0..REPLICAS).filter(left).map(|replica| Action::Write(number, replica)));
                }
                None if number == WRITER && state.disk[NEW] == Shard::Absent => {}
                None => {
                    actions.extend(PAIRS.map(|pair| Action::Read(number, pair)));
                    actions.push(if device.mixed { Action::Hold(number) } else { Action::Make(number) });
                }
            }
        }
        for (one, other) in (0..REPLICAS).flat_map(|one| (0..REPLICAS).map(move |other| (one, other))) {
            actions.push(Action::Exchange(one, other));
        }
        actions.extend(PAIRS.map(Action::Follow));
        actions.push(Action::Restart);
        actions.extend((0..STRIPES).flat_map(|stripe| [Action::Condemn(stripe), Action::Delete(stripe)]));
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        match action {
            Action::Upload => {
                let born = state.devices[WRITER].swept.0;
                next.disk[NEW] = Shard::Live { born, touched: born };
            }
            Action::Read(number, pair) => {
                let device = &mut next.devices[number];
                for (made, swept) in pair.iter().flat_map(|replica| state.replicas[*replica].heads().iter().map(read)) {
                    device.mixed |= swept != device.swept;
                    device.swept = device.swept.max(swept);
                    device.made = [0, 1].map(|place| device.made[place].max(made[place]));
                }
            }
            Action::Hold(number) => {
                let device = &mut next.devices[number];
                let mut made = device.made;
                made[number] += 1;
                for stripe in (0..STRIPES).filter(|stripe| needs(made)[*stripe] && device.swept.1 >> stripe & 1 == 0) {
                    next.disk[stripe] = match next.disk[stripe] {
                        _ if *self == Rules::WithoutHold => next.disk[stripe],
                        Shard::Live { born, touched } | Shard::Trash { born, touched } => {
                            Shard::Live { born, touched: touched.max(device.swept.0) }
                        }
                        // The device learns that the stripe is gone, and gives up.
                        Shard::Absent | Shard::Deleted => {
                            device.commits = 0;
                            return Some(next.in_order());
                        }
                    };
                }
                device.mixed = false;
            }
            Action::Make(number) => {
                let device = &mut next.devices[number];
                device.made[number] += 1;
                if number == PRUNER {
                    device.swept = (device.swept.0 + 1, bits(needs(device.made)));
                }
                device.head = Some((device.made, device.swept));
            }
            Action::Write(number, replica) => {
                let device = &mut next.devices[number];
                let (made, swept) = device.head?;
                match next.replicas[replica].write(head(made, swept)) {
                    Ok(_) => device.took |= 1 << replica,
                    Err(_) => device.refused |= 1 << replica,
                }
                let quorum = head_quorum(REPLICAS) as u32;
                if device.took.count_ones() >= quorum {
                    next.acknowledged.push((made, swept));
                    *device =
                        Device { made, swept, commits: device.commits - 1, tries: device.tries, ..Device::default() };
                } else if device.refused.count_ones() > REPLICAS as u32 - quorum {
                    *device = device.again()?;
                }
            }
            Action::Kill(number) => next.devices[number] = state.devices[number].again()?,
            Action::Restart => next.followed = (0, 0),
            Action::Exchange(one, other) => {
                let heads: Vec<SignedHead> = state.replicas[other].heads().iter().cloned().collect();
                next.replicas[one].learn(heads).unwrap();
            }
            Action::Follow(pair) => {
                let named = pair.map(|replica| {
                    let heads = state.replicas[replica].heads().iter().map(|head| (head.live_set, head.live_set_hash));
                    if *self == Rules::Hearsay { heads.max().into_iter().collect() } else { heads.collect() }
                });
                let (live_set, list) = agreed_on(named, head_quorum(REPLICAS))?;
                next.followed = next.followed.max((live_set as u8, list.0[0]));
            }
            Action::Condemn(stripe) => match state.disk[stripe] {
                Shard::Live { born, touched } if condemns(state.followed, stripe, born, touched) => {
                    next.disk[stripe] = Shard::Trash { born, touched };
                }
                _ => return None,
            },
            Action::Delete(stripe) => match state.disk[stripe] {
                Shard::Trash { .. } => next.disk[stripe] = Shard::Deleted,
                _ => return None,
            },
        }
        Some(next.in_order()).filter(|next| next != state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(KEPT, |_, state: &State| {
                let newest = |made: &Made| {
                    let newer = |(other, _): &(Made, Swept)| {
                        head(*other, (0, 0)).vector.compare(&head(*made, (0, 0)).vector) == Causality::After
                    };
                    !state.acknowledged.iter().any(newer)
                };
                let needed = state.acknowledged.iter().filter(|(made, _)| newest(made)).flat_map(|(made, _)| {
                    let needs = needs(*made);
                    (0..STRIPES).filter(move |stripe| needs[*stripe])
                });
                needed.into_iter().all(|stripe| !matches!(state.disk[stripe], Shard::Absent | Shard::Deleted))
            }),
            Property::sometimes("space comes back", |_, state: &State| state.disk[OLD] == Shard::Deleted),
            Property::sometimes("all are through", |_, state: &State| state.acknowledged.len() == 3),
        ]
    }
}

#[test]
#[ignore = "slow"]
fn no_order_of_events_deletes_what_an_acknowledged_state_needs() {
    let checked = Rules::Sound.checker().threads(2).spawn_bfs().join();
    println!("{} states", checked.unique_state_count());
    checked.assert_properties();
}

#[test]
#[ignore = "slow"]
fn broken_rules_are_found_to_lose_data() {
    for rules in [Rules::WithoutHold, Rules::Hearsay] {
        let checked = rules.checker().threads(2).spawn_bfs().join();
        println!("{rules:?}: {} states", checked.unique_state_count());
        checked.assert_any_discovery(KEPT);
    }
}
