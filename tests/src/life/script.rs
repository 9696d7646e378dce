//! Generates the events of one simulation run (a *life*) from a seed, before the run starts.
//!
//! The main events are *acts*, which a user performs, and *blows*, which are failures or operator actions on machines.
//! Events select their targets in a way that is valid in any state, and are skipped where they make no sense. Every
//! subset of a script is therefore a valid script, which allows a failure to be shrunk.

use std::time::Duration;

use potluck_proto::stripe::Scheme;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::sim::{PortMapping, seed_of};

const DAY: Duration = Duration::from_secs(86_400);

/// The parameters and events of one life.
#[derive(Debug, Clone)]
pub struct Script {
    /// Seeds the network, the keys and the contents of files.
    pub seed: u64,
    /// Nodes have so little background budget that repair takes minutes.
    pub slow_repair: bool,
    /// What happens, in order.
    pub steps: Vec<Step>,
}

/// An event, and when it happens.
#[derive(Debug, Clone)]
pub struct Step {
    /// The step's position in the script before any shrinking. It seeds the event's random choices.
    pub number: usize,
    /// The event waits until no command runs.
    pub when_idle: bool,
    /// The pause before the event.
    pub pause: Duration,
    /// What happens.
    pub event: LifeEvent,
}

/// An event in a life.
#[derive(Debug, Clone, Copy)]
pub enum LifeEvent {
    /// A machine joins.
    Join(NewMachine),
    /// A member gets a vault and a nightly device.
    Enrol,
    /// The member with this number, modulo their count, does something.
    Member(usize, UserAction),
    /// A blow hits the selected machines.
    Machines(MachineSelector, MachineFailure),
    /// A member joins without contributing a disk, and stores as much as possible.
    Freeloader,
    /// The member with this number fills its share in one night.
    UseShare(usize),
    /// The member with this number locks the vault, and sets a deletion grace period of some days.
    Lock(usize),
    /// A thief uses this member's laptop to do as much damage as its rights allow. Days later the owner revokes it.
    Theft(usize),
    /// The machine with this number is stolen while it may invite, and admits a majority of large machines.
    Overrun(usize),
    /// The thief's machines stop permanently. The others must hold enough shards of every stripe.
    Abandon,
    /// A minority of the nodes' clocks goes two days back.
    SlowClocks,
    /// Stopped machines start, full disks are freed, pauses end, and dead machines are replaced or declared lost.
    RestoreMachines,
    /// A member and a node's web UI are asked for their verdicts.
    Ask,
    /// Nothing happens for a minute. Then verdicts must be exact, and the vaults' listings correct.
    Calm,
    /// Time passes without being simulated, as if all machines were paused. Connections time out, and timers fire.
    SkipTime(Duration),
    /// Like `SkipTime`, but the nodes do not count the period as running time, as when Windows sleeps.
    Standby(Duration),
}

/// A machine that joins.
#[derive(Debug, Clone, Copy)]
pub struct NewMachine {
    /// The capacity that the machine offers, in bytes.
    pub capacity: u64,
    /// Whether the machine is in the founder's zone and LAN.
    pub shares_zone: bool,
    /// The machine's router, or `None` if it is publicly reachable.
    pub router: Option<PortMapping>,
}

/// The role of one of a member's devices.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SimDeviceRole {
    /// Holds the vault's secret.
    Owner,
    /// Runs the profile that `join` writes.
    Nightly,
    /// Has all rights, and mounts the vault.
    Laptop,
    /// May only back up, and expires after some days.
    Guest,
}

/// What a member does.
#[derive(Debug, Clone, Copy)]
pub enum UserAction {
    /// Changes a device's folder and backs it up. `true` limits the upload, so that it takes many seconds.
    Backup(SimDeviceRole, bool),
    /// Stores a new file.
    Put,
    /// Stores a new file through the gateway's object store, bypassing HTTP.
    Upload,
    /// Renames a file.
    Rename,
    /// Removes a file.
    Remove,
    /// Keeps this many of each device's newest snapshots. `true` also prunes.
    Forget(usize, bool),
    /// Prunes.
    Prune,
    /// Re-encodes data whose scheme is too weak.
    Recode,
    /// Checks the vault.
    Check,
    /// Chooses a scheme, or lets the cluster's size decide.
    Choose(Option<Scheme>),
    /// Adds a device.
    Add(SimDeviceRole),
    /// Revokes a device.
    Revoke(SimDeviceRole),
    /// Replaces the nightly device, if all machines are up.
    RenewNightly,
    /// Copies the recovery sheet into the folder of the nightly backup.
    LeaveSheet,
    /// Appends to a file in the mount, or creates one. The change stays staged.
    Edit,
    /// Uploads the mount's changes.
    Flush,
    /// Unmounts without uploading.
    CloseLid,
    /// Sends Ctrl-C to the running commands.
    Interrupt,
    /// Kills the running commands.
    Kill,
}

/// The machines that an event hits.
#[derive(Debug, Clone, Copy)]
pub enum MachineSelector {
    /// This many random running machines.
    Any(usize),
    /// This many holders of a recently written stripe.
    Holders(usize),
    /// All machines in the founder's zone.
    Zone,
    /// The machines that a thief has stolen or invited.
    OwnedByThief,
}

/// A failure or operator action on a machine. "The morning" is the next `LifeEvent::RestoreMachines`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MachineFailure {
    /// It shuts down, until the morning.
    Sleep,
    /// It loses power, until the morning.
    Kill,
    /// It loses power and starts again.
    Reboot,
    /// It starts again with an empty disk.
    Wipe,
    /// An image of its folder and disk is taken.
    Image,
    /// It restarts from that image.
    Revert,
    /// Its segment files are deleted while it runs.
    DeleteSegments,
    /// One shard on its disk is silently corrupted.
    Rot,
    /// Another program fills its disk, until the morning.
    Fill,
    /// Its user pauses it, until the morning.
    Pause,
    /// Its operator starts a graceful leave.
    Leave,
    /// Its operator cancels the leave, if that is still in progress.
    Stay,
    /// It never returns. On a later morning the founder declares it lost or invites a replacement.
    Die,
}

/// The generator of a script. Each life enables only some blows and acts, so that those occur often enough to interact.
struct ScriptGenerator {
    rng: StdRng,
    steps: Vec<Step>,
    blows: Vec<MachineFailure>,
    acts: Vec<UserAction>,
    /// The maximum number of machines that one event hits.
    reach: usize,
    /// The probabilities that a new machine is behind a router, and that it is in the founder's zone.
    routers: f64,
    neighbours: f64,
}

impl Script {
    /// Generates a random life of two to three weeks.
    #[must_use]
    pub fn generate(seed: u64) -> Self {
        let mut draw = ScriptGenerator::new(seed);
        let slow_repair = draw.rng.random_bool(0.3);
        let machines = *[1, 2, 3, 3, 4, 4, 5, 5, 5, 6, 6, 7, 8, 10, 12].choose(&mut draw.rng).unwrap_or(&1);
        let early = if draw.rng.random_bool(0.6) { machines } else { draw.rng.random_range(1..=machines) };
        (1..early).for_each(|_| draw.join());
        draw.idle(5.0, LifeEvent::Enrol);
        let mut late = machines - early;
        for day in 0..draw.rng.random_range(14..=21) {
            while late > 0 && draw.rng.random_bool(0.4) {
                draw.join();
                late -= 1;
            }
            if day == 2 && draw.rng.random_bool(0.3) {
                draw.idle(5.0, LifeEvent::Enrol);
            }
            draw.day();
        }
        if draw.rng.random_bool(0.5) {
            let first = draw.steps.iter().position(|step| matches!(step.event, LifeEvent::Enrol)).unwrap_or(0) + 1;
            let at = if draw.rng.random_bool(0.5) { first } else { draw.rng.random_range(first..draw.steps.len()) };
            draw.idle(5.0, LifeEvent::Lock(0));
            draw.steps[at..].rotate_right(1);
        }
        if draw.rng.random_bool(0.25) {
            for step in &mut draw.steps {
                if matches!(step.event, LifeEvent::SkipTime(DAY)) && draw.rng.random_bool(0.3) {
                    step.event = LifeEvent::Standby(DAY);
                }
            }
        }
        Self { seed, slow_repair, steps: draw.steps }
    }

    /// Generates some nights of a locked vault, a theft, and enough time for the grace period of the thief's prunes to
    /// end.
    #[must_use]
    pub fn with_theft(seed: u64) -> Self {
        let mut draw = ScriptGenerator::new(seed);
        for _ in 0..draw.rng.random_range(2..6) {
            draw.idle(2.0, LifeEvent::Join(NewMachine { capacity: 1 << 30, shares_zone: false, router: None }));
        }
        let [backup, put, laptop] = [
            UserAction::Backup(SimDeviceRole::Nightly, false),
            UserAction::Put,
            UserAction::Add(SimDeviceRole::Laptop),
        ]
        .map(|act| LifeEvent::Member(0, act));
        let day = [backup, put, LifeEvent::SkipTime(DAY), LifeEvent::Calm];
        let weeks = [LifeEvent::SkipTime(9 * DAY), LifeEvent::Calm].repeat(3);
        for event in [
            &[LifeEvent::Enrol, laptop][..],
            &day,
            &[LifeEvent::Lock(0)],
            &day,
            &day,
            &[LifeEvent::SlowClocks, LifeEvent::Theft(0)],
            &day,
            &weeks,
        ]
        .concat()
        {
            draw.idle(5.0, event);
        }
        Self { seed, slow_repair: false, steps: draw.steps }
    }

    /// Generates some nights before and after a stolen `inviter` admits a majority of machines, which later vanish.
    #[must_use]
    pub fn overrun(seed: u64, inviter: usize) -> Self {
        let mut draw = ScriptGenerator::new(seed);
        for _ in 0..draw.rng.random_range(2..5) {
            draw.idle(2.0, LifeEvent::Join(NewMachine { capacity: 1 << 30, shares_zone: false, router: None }));
        }
        let [backup, put, prune] =
            [UserAction::Backup(SimDeviceRole::Nightly, false), UserAction::Put, UserAction::Prune]
                .map(|act| LifeEvent::Member(0, act));
        let day = [backup, put, LifeEvent::SkipTime(DAY), LifeEvent::Calm];
        // Without vetting, the older machines would have dropped their copies by the end of these weeks.
        let weeks = [LifeEvent::SkipTime(DAY), LifeEvent::Calm, LifeEvent::SkipTime(8 * DAY), LifeEvent::Calm, prune];
        let before = [LifeEvent::Calm, LifeEvent::Overrun(inviter), LifeEvent::Calm];
        let after = [LifeEvent::Abandon, LifeEvent::Calm];
        for event in
            [&[LifeEvent::Enrol][..], &day, &day, &before, &day, &weeks, &day, &after, &[LifeEvent::RestoreMachines]]
                .concat()
        {
            draw.idle(5.0, event);
        }
        Self { seed, slow_repair: false, steps: draw.steps }
    }

    /// Generates a few days of four members on small disks, and a fifth who has no disk and stores as much as possible.
    #[must_use]
    pub fn greedy(seed: u64) -> Self {
        let mut draw = ScriptGenerator::new(seed);
        for _ in 1..4 {
            // Nearly equal disks get 2+2. With 1+2, each stripe would need the founder's disk, which may be asleep.
            let capacity = draw.rng.random_range(24_000_000..26_000_000);
            draw.idle(2.0, LifeEvent::Join(NewMachine { capacity, shares_zone: false, router: None }));
        }
        for event in [LifeEvent::Enrol; 4].into_iter().chain([LifeEvent::Calm, LifeEvent::Freeloader]) {
            draw.idle(5.0, event);
        }
        for member in 0..4 {
            let sleep = LifeEvent::Machines(MachineSelector::Any(1), MachineFailure::Sleep);
            for event in [
                sleep,
                LifeEvent::UseShare(member),
                LifeEvent::RestoreMachines,
                LifeEvent::SkipTime(DAY),
                LifeEvent::Calm,
            ] {
                draw.idle(5.0, event);
            }
        }
        Self { seed, slow_repair: false, steps: draw.steps }
    }
}

impl ScriptGenerator {
    fn new(seed: u64) -> Self {
        use MachineFailure::{DeleteSegments, Die, Fill, Kill, Leave, Reboot, Revert, Rot, Sleep, Wipe};
        let mut rng = StdRng::from_seed(seed_of(seed, 2_000_000));
        let mut blows = vec![Kill, Reboot, Wipe, Revert, DeleteSegments, Rot, Fill, Leave, Die];
        blows.retain(|_| rng.random_bool(0.3));
        blows.push(Sleep);
        blows.extend((seed % 4 == 3).then_some(MachineFailure::Pause));
        let scheme = Scheme::new(rng.random_range(1..=3), rng.random_range(0..=3)).ok();
        let habits: [&[UserAction]; 8] = [
            &[UserAction::Forget(1, true), UserAction::Forget(3, false), UserAction::Forget(2, true)],
            &[UserAction::Put, UserAction::Upload, UserAction::Rename, UserAction::Remove, UserAction::Prune],
            &[
                UserAction::Add(SimDeviceRole::Laptop),
                UserAction::Put,
                UserAction::Edit,
                UserAction::Edit,
                UserAction::Flush,
                UserAction::CloseLid,
                UserAction::Rename,
            ],
            &[
                UserAction::Choose(scheme),
                UserAction::Choose(scheme),
                UserAction::Put,
                UserAction::Choose(None),
                UserAction::Recode,
            ],
            &[
                UserAction::Add(SimDeviceRole::Guest),
                UserAction::Backup(SimDeviceRole::Guest, false),
                UserAction::Backup(SimDeviceRole::Owner, false),
            ],
            &[UserAction::Interrupt, UserAction::Kill],
            &[UserAction::Check, UserAction::Recode, UserAction::Prune],
            &[
                UserAction::Revoke(SimDeviceRole::Guest),
                UserAction::Revoke(SimDeviceRole::Laptop),
                UserAction::LeaveSheet,
                UserAction::RenewNightly,
            ],
        ];
        let acts = habits.into_iter().filter(|_| rng.random_bool(0.4)).flatten().copied().collect();
        let reach = *[1, 1, 2, 2, 3, 4].choose(&mut rng).unwrap_or(&1);
        let [routers, neighbours] =
            [(0.5, 0.9), (0.25, 0.6)].map(|(often, share)| f64::from(rng.random_bool(often)) * share);
        Self { rng, steps: Vec::new(), blows, acts, reach, routers, neighbours }
    }

    /// Adds an event that comes within `seconds` of the last one. Short pauses are the most likely.
    fn within(&mut self, seconds: f64, when_idle: bool, event: LifeEvent) {
        let pause = Duration::from_millis((1000.0 * seconds * self.rng.random::<f64>().powi(3)) as u64);
        self.steps.push(Step { number: self.steps.len(), when_idle, pause, event });
    }

    /// Like `within`, but the event first waits until no command runs.
    fn idle(&mut self, seconds: f64, event: LifeEvent) {
        self.within(seconds, true, event);
    }

    fn join(&mut self) {
        let capacity = (20e6 * 100_f64.powf(self.rng.random())) as u64;
        let ports = if self.rng.random_bool(0.8) { PortMapping::Preserved } else { PortMapping::Symmetric };
        let router = self.rng.random_bool(self.routers).then_some(ports);
        let shares_zone = self.rng.random_bool(self.neighbours);
        self.idle(2.0, LifeEvent::Join(NewMachine { capacity, shares_zone, router }));
    }

    fn day(&mut self) {
        if self.blows.contains(&MachineFailure::Revert) && self.rng.random_bool(0.3) {
            self.idle(1.0, LifeEvent::Machines(MachineSelector::Any(12), MachineFailure::Image));
        }
        let member = self.rng.random_range(0..3);
        let is_slow = self.rng.random_bool(0.4);
        self.within(20.0, false, LifeEvent::Member(member, UserAction::Backup(SimDeviceRole::Nightly, is_slow)));
        for _ in 0..self.rng.random_range(0..6) {
            let event = self.trouble(member);
            let when_idle = self.rng.random_bool(0.6);
            self.within(10.0, when_idle, event);
            if matches!(event, LifeEvent::Machines(_, MachineFailure::Leave)) && self.rng.random_bool(0.4) {
                self.within(10.0, false, LifeEvent::Machines(MachineSelector::Any(12), MachineFailure::Stay));
            }
            if self.rng.random_bool(0.3) {
                self.within(40.0, false, LifeEvent::Ask);
            }
        }
        if self.rng.random_bool(0.3) {
            self.idle(0.0, LifeEvent::Calm);
        }
        if self.rng.random_bool(0.6) {
            self.idle(5.0, LifeEvent::RestoreMachines);
        }
        let days = if self.rng.random_bool(0.05) { 9 } else { 1 };
        self.idle(10.0, LifeEvent::SkipTime(DAY * days));
        if days > 1 {
            self.idle(0.0, LifeEvent::Calm);
        }
    }

    fn trouble(&mut self, member: usize) -> LifeEvent {
        let act = self.acts.choose(&mut self.rng).copied().filter(|_| self.rng.random_bool(0.7));
        if let Some(act) = act {
            return LifeEvent::Member(member, act);
        }
        let count = self.rng.random_range(1..=self.reach);
        let whom = match self.rng.random_range(0..10) {
            0 => MachineSelector::Zone,
            1..5 => MachineSelector::Holders(count),
            _ => MachineSelector::Any(count),
        };
        LifeEvent::Machines(whom, *self.blows.choose(&mut self.rng).unwrap_or(&MachineFailure::Sleep))
    }
}
