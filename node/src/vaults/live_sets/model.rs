//! Model-checks the rules by which replicas accept heads and nodes follow live sets. Within small bounds it tries every
//! order in which a prune, a late writer, three head replicas and a node's disk can act, fail and restart.
//!
//! Each prune publishes a *live set* with the next number, which lists the stripes that are still needed. The rules
//! are:
//!
//! - Each head names a live set. A replica refuses a head that names an older one than its own heads do.
//! - A node *follows* a live set once a quorum of replicas hold only heads that name it.
//! - A shard has two live set numbers: `born` from its upload, and `touched` from its last reuse. The node *condemns*
//!   it, which moves it to the trash, if it follows a live set with a higher number that omits the stripe.
//! - A device that learns of a new live set places a *hold* on the omitted stripes that it needs, which raises
//!   `touched`.
//!
//! The vault has the file `a` in the stripe `OLD`. The `WRITER` device copies it to `b` and adds `c` in the stripe
//! `NEW`. The `PRUNER` removes `a` and prunes twice. Invariant: no stripe is ever deleted that the latest acknowledged
//! versions of the vault need.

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

use super::agreement::agreed_on;

const REPLICAS: usize = 3;

const OLD: usize = 0;
const NEW: usize = 1;
const STRIPES: usize = 2;

const WRITER: usize = 0;
const PRUNER: usize = 1;

const SAFETY_PROPERTY: &str = "what an acknowledged state needs is there";

/// A version of the vault: how many commits of each device it includes. This determines its contents.
type CommitCounts = [u8; 2];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct ModelLiveSet {
    number: u8,
    /// A bit for each stripe that it lists.
    listed_mask: u8,
}

impl ModelLiveSet {
    /// Stands for the time before the first prune.
    const NONE: Self = Self { number: 0, listed_mask: 0 };
}

/// A version of the vault, and the live set that its head names.
type ModelHead = (CommitCounts, ModelLiveSet);

/// The stripes that a version of the vault needs.
fn needed_stripes(commit_counts: CommitCounts) -> [bool; STRIPES] {
    let has_written = commit_counts[WRITER] > 0;
    let has_file_a = commit_counts[PRUNER] == 0;
    // `OLD` has the contents of `a` and `b`, and `NEW` those of `c`.
    [has_file_a || has_written, has_written]
}

/// Packs the stripes into a bit mask.
fn to_mask(stripes: [bool; STRIPES]) -> u8 {
    stripes.iter().zip(0..).map(|(wanted, index)| u8::from(*wanted) << index).sum()
}

fn stripe(number: usize) -> StripeId {
    StripeId([number as u8 + 1; 32])
}

/// Calls the production rule.
fn condemns(ModelLiveSet { number, listed_mask }: ModelLiveSet, stripe_index: usize, born: u8, touched: u8) -> bool {
    let listed: Vec<StripeId> = (0..STRIPES).filter(|index| listed_mask >> index & 1 == 1).map(stripe).collect();
    LiveSet::new(number.into(), &listed).is_unreferenced(&stripe(stripe_index), born.into(), touched.into())
}

/// Returns a real head for a version of the vault. The live set's mask stands in for its hash. Heads are cached, since
/// signing is slow.
fn head(commit_counts: CommitCounts, named_live_set: ModelLiveSet) -> SignedHead {
    static HEADS: LazyLock<Mutex<BTreeMap<ModelHead, SignedHead>>> = LazyLock::new(Mutex::default);
    let make = || {
        let key = SecretKey::from_seed(&[2; 32]);
        let device = DeviceCert::issue(&SecretKey::from_seed(&[1; 32]), key.public().into(), Rights::ALL, 0, 0);
        let mut vector = VersionVector::default();
        for (device_number, commit_count) in (1..).zip(commit_counts) {
            if commit_count > 0 {
                vector.set(device_number, commit_count.into());
            }
        }
        let ModelLiveSet { number: live_set_number, listed_mask } = named_live_set;
        let live_set_hash = Digest([listed_mask; 32]);
        let cluster = ClusterId([3; 32]);
        let root = Vec::new();
        Head { cluster, device, vector, live_set: live_set_number.into(), live_set_hash, created_ms: 0, root }
            .sign(&key)
    };
    HEADS.lock().unwrap().entry((commit_counts, named_live_set)).or_insert_with(make).clone()
}

/// The inverse of `head`.
fn decode_head(head: &SignedHead) -> ModelHead {
    let commit_counts = [1, 2].map(|device_number| head.vector.get(device_number) as u8);
    (commit_counts, ModelLiveSet { number: head.live_set as u8, listed_mask: head.live_set_hash.0[0] })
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
    commit_counts: CommitCounts,
    /// The live set that it will name.
    named_live_set: ModelLiveSet,
    /// The device has read heads that name another live set, so it must place a hold before it commits.
    needs_hold: bool,
    /// The head that is being written, and bit masks of the replicas that have accepted and refused it.
    head: Option<ModelHead>,
    accepted_by: u8,
    refused_by: u8,
    /// Commits and retries left.
    commits_left: u8,
    retries_left: u8,
}

impl Device {
    /// Retries the commit, if a retry is left. The failed head still counts as a commit, since it may yet surface on a
    /// replica.
    fn retry(self) -> Option<Self> {
        let (commit_counts, named_live_set) = self.head?;
        let retries_left = self.retries_left.checked_sub(1)?;
        let commits_left = self.commits_left;
        Some(Self {
            commit_counts,
            named_live_set,
            needs_hold: self.needs_hold,
            commits_left,
            retries_left,
            ..Self::default()
        })
    }
}

/// The state of the whole system, as the checker explores it.
#[derive(Clone, Debug)]
struct State {
    replicas: [Replica; REPLICAS],
    devices: [Device; 2],
    /// The node's shard of each stripe.
    disk: [Shard; STRIPES],
    /// The live set by which the node collects garbage.
    followed: ModelLiveSet,
    /// The heads that a quorum has accepted.
    acknowledged: Vec<ModelHead>,
}

/// Everything that distinguishes one state from another.
type Key<'s> = (Vec<Vec<ModelHead>>, [Device; 2], [Shard; STRIPES], ModelLiveSet, &'s [ModelHead]);

impl State {
    fn key(&self) -> Key<'_> {
        let heads = self.replicas.iter().map(|replica| replica.heads().iter().map(decode_head).collect()).collect();
        (heads, self.devices, self.disk, self.followed, &self.acknowledged)
    }

    /// Returns whether no acknowledged version of the vault builds on this one.
    fn is_latest(&self, commit_counts: CommitCounts) -> bool {
        let vector = |counts| head(counts, ModelLiveSet::NONE).vector.clone();
        let is_newer = |other_counts| vector(other_counts).compare(&vector(commit_counts)) == Causality::After;
        !self.acknowledged.iter().any(|(other_counts, _)| is_newer(*other_counts))
    }

    /// The safety property: the disk has each stripe that one of the latest acknowledged versions needs.
    fn has_all_needed_stripes(&self) -> bool {
        let is_on_disk = |stripe: usize| !matches!(self.disk[stripe], Shard::Absent | Shard::Deleted);
        let is_readable = |counts| (0..STRIPES).all(|stripe| !needed_stripes(counts)[stripe] || is_on_disk(stripe));
        self.acknowledged.iter().all(|(counts, _)| !self.is_latest(*counts) || is_readable(*counts))
    }

    /// Sorts the replicas into a canonical order. They are symmetric, so one state stands for up to six.
    fn canonical(self) -> Self {
        let answered = |replica: usize| {
            self.devices.map(|device| [device.accepted_by, device.refused_by].map(|mask| mask >> replica & 1))
        };
        let mut order = [0, 1, 2];
        order.sort_by_cached_key(|&replica| {
            (self.replicas[replica].heads().iter().map(decode_head).collect::<Vec<_>>(), answered(replica))
        });
        let permute_mask =
            |mask: u8| order.iter().zip(0..).map(|(replica, index)| (mask >> replica & 1) << index).sum();
        let devices = self.devices.map(|device| Device {
            accepted_by: permute_mask(device.accepted_by),
            refused_by: permute_mask(device.refused_by),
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
    Read { device_index: usize, replicas: [usize; 2] },
    /// A device touches the needed stripes that its live set does not list.
    Hold { device_index: usize },
    /// A device makes a head.
    MakeHead { device_index: usize },
    /// A device sends its head to a replica.
    Write { device_index: usize, replica: usize },
    /// One replica learns the heads of another.
    Exchange { receiver: usize, sender: usize },
    /// The node follows what two replicas agree on.
    Follow([usize; 2]),
    /// The node moves a stripe's shard to the trash, if the followed live set makes it garbage.
    Condemn(usize),
    /// The node deletes a stripe's shard from the trash.
    Delete(usize),
    /// The node restarts and forgets all live sets.
    Restart,
    /// A device is killed during a commit. Replicas that accepted its head keep it.
    Kill { device_index: usize },
}

const PAIRS: [[usize; 2]; 3] = [[0, 1], [0, 2], [1, 2]];

/// The rules, or one of them broken.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Rules {
    Sound,
    /// Devices do not touch the stripes that a live set omits.
    WithoutHold,
    /// Nodes consider only the newest live set among each replica's heads, even if another of its heads names an older
    /// one.
    NewestHeadOnly,
}

/// Places a hold on each stripe that the device's next commit needs and its live set omits.
fn place_holds(rules: Rules, state: &mut State, device_index: usize) {
    let device = &mut state.devices[device_index];
    let ModelLiveSet { number: live_set_number, listed_mask } = device.named_live_set;
    let mut next_commit = device.commit_counts;
    next_commit[device_index] += 1;
    let is_needed_but_omitted = |stripe: &usize| needed_stripes(next_commit)[*stripe] && listed_mask >> stripe & 1 == 0;
    for stripe in (0..STRIPES).filter(is_needed_but_omitted) {
        match state.disk[stripe] {
            _ if rules == Rules::WithoutHold => {}
            Shard::Live { born, touched } | Shard::Trash { born, touched } => {
                state.disk[stripe] = Shard::Live { born, touched: touched.max(live_set_number) };
            }
            // The device learns that the stripe is gone, and gives up.
            Shard::Absent | Shard::Deleted => {
                device.commits_left = 0;
                return;
            }
        }
    }
    device.needs_hold = false;
}

/// Sends a device's head to one replica. Returns `None` if the commit has thereby failed, and no retry is left.
fn write_head(state: &mut State, device_index: usize, replica: usize) -> Option<()> {
    let device = &mut state.devices[device_index];
    let (commit_counts, named_live_set) = device.head?;
    match state.replicas[replica].write(head(commit_counts, named_live_set)) {
        Ok(_) => device.accepted_by |= 1 << replica,
        Err(_) => device.refused_by |= 1 << replica,
    }
    let quorum = head_quorum(REPLICAS) as u32;
    if device.accepted_by.count_ones() >= quorum {
        state.acknowledged.push((commit_counts, named_live_set));
        *device = Device {
            commit_counts,
            named_live_set,
            commits_left: device.commits_left - 1,
            retries_left: device.retries_left,
            ..Device::default()
        };
    } else if device.refused_by.count_ones() > REPLICAS as u32 - quorum {
        *device = device.retry()?;
    }
    Some(())
}

impl Model for Rules {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let device = |commits_left| Device { commits_left, retries_left: 1, ..Device::default() };
        // Each replica starts caught up with the others, so that it accepts heads.
        let settled = || {
            let mut replica = Replica::default();
            let is_behind = false;
            assert!(replica.settle(&ReplicaList::default(), is_behind));
            replica
        };
        vec![State {
            replicas: [settled(), settled(), settled()],
            devices: [device(1), device(2)],
            disk: [Shard::Live { born: 0, touched: 0 }, Shard::Absent],
            followed: ModelLiveSet::NONE,
            acknowledged: Vec::new(),
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.disk[NEW] == Shard::Absent {
            actions.push(Action::Upload);
        }
        for (device_index, device) in state.devices.iter().enumerate().filter(|(_, device)| device.commits_left > 0) {
            match device.head {
                Some(_) => {
                    actions.push(Action::Kill { device_index });
                    let has_not_answered =
                        |replica: &usize| (device.accepted_by | device.refused_by) >> replica & 1 == 0;
                    actions.extend(
                        (0..REPLICAS).filter(has_not_answered).map(|replica| Action::Write { device_index, replica }),
                    );
                }
                None if device_index == WRITER && state.disk[NEW] == Shard::Absent => {}
                None => {
                    actions.extend(PAIRS.map(|replicas| Action::Read { device_index, replicas }));
                    actions.push(if device.needs_hold {
                        Action::Hold { device_index }
                    } else {
                        Action::MakeHead { device_index }
                    });
                }
            }
        }
        for receiver in 0..REPLICAS {
            actions.extend((0..REPLICAS).map(|sender| Action::Exchange { receiver, sender }));
        }
        actions.extend(PAIRS.map(Action::Follow));
        actions.push(Action::Restart);
        actions.extend((0..STRIPES).flat_map(|stripe| [Action::Condemn(stripe), Action::Delete(stripe)]));
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        match action {
            Action::Upload => {
                let born = state.devices[WRITER].named_live_set.number;
                next.disk[NEW] = Shard::Live { born, touched: born };
            }
            Action::Read { device_index, replicas: pair } => {
                let device = &mut next.devices[device_index];
                for (commit_counts, named_live_set) in
                    pair.iter().flat_map(|replica| state.replicas[*replica].heads().iter().map(decode_head))
                {
                    device.needs_hold |= named_live_set != device.named_live_set;
                    device.named_live_set = device.named_live_set.max(named_live_set);
                    device.commit_counts = [0, 1].map(|index| device.commit_counts[index].max(commit_counts[index]));
                }
            }
            Action::Hold { device_index } => place_holds(*self, &mut next, device_index),
            Action::MakeHead { device_index } => {
                let device = &mut next.devices[device_index];
                device.commit_counts[device_index] += 1;
                if device_index == PRUNER {
                    let listed_mask = to_mask(needed_stripes(device.commit_counts));
                    device.named_live_set = ModelLiveSet { number: device.named_live_set.number + 1, listed_mask };
                }
                device.head = Some((device.commit_counts, device.named_live_set));
            }
            Action::Write { device_index, replica } => write_head(&mut next, device_index, replica)?,
            Action::Kill { device_index } => next.devices[device_index] = state.devices[device_index].retry()?,
            Action::Restart => next.followed = ModelLiveSet::NONE,
            Action::Exchange { receiver, sender } => {
                let heads: Vec<SignedHead> = state.replicas[sender].heads().iter().cloned().collect();
                next.replicas[receiver].learn(heads).unwrap();
            }
            Action::Follow(pair) => {
                let named = pair.map(|replica| {
                    let heads = state.replicas[replica].heads().iter().map(|head| (head.live_set, head.live_set_hash));
                    if *self == Rules::NewestHeadOnly { heads.max().into_iter().collect() } else { heads.collect() }
                });
                let (number, StripeId(hash)) = agreed_on(named, head_quorum(REPLICAS))?;
                next.followed = next.followed.max(ModelLiveSet { number: number as u8, listed_mask: hash[0] });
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
        Some(next.canonical()).filter(|next| next != state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(SAFETY_PROPERTY, |_, state: &State| state.has_all_needed_stripes()),
            Property::sometimes("space comes back", |_, state: &State| state.disk[OLD] == Shard::Deleted),
            Property::sometimes("all three commits are acknowledged", |_, state: &State| state.acknowledged.len() == 3),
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
    for rules in [Rules::WithoutHold, Rules::NewestHeadOnly] {
        let checked = rules.checker().threads(2).spawn_bfs().join();
        println!("{rules:?}: {} states", checked.unique_state_count());
        checked.assert_any_discovery(SAFETY_PROPERTY);
    }
}
