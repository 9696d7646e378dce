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

use crate::sim::{Ports, seed_of};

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
    pub event: Event,
}

/// An event in a life.
#[derive(Debug, Clone, Copy)]
pub enum Event {
    /// A machine joins.
    Join(Newcomer),
    /// A member gets a vault and a nightly device.
    Enrol,
    /// The member with this number, modulo their count, does something.
    Member(usize, Act),
    /// A blow hits the selected machines.
    Machines(Whom, Blow),
    /// A member joins without contributing a disk, and stores as much as possible.
    Glutton,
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
    Morning,
    /// A member and a node's web UI are asked for their verdicts.
    Ask,
    /// Nothing happens for a minute. Then verdicts must be exact, and the vaults' listings correct.
    Calm,
    /// Time passes without being simulated, as if all machines were paused. Connections time out, and timers fire.
    Leap(Duration),
    /// Like `Leap`, but the nodes do not count the period as running time, as when Windows sleeps.
    Standby(Duration),
}

/// A machine that joins.
#[derive(Debug, Clone, Copy)]
pub struct Newcomer {
    /// The capacity that the machine offers, in bytes.
    pub capacity: u64,
    /// Whether the machine is in the founder's zone and LAN.
    pub shares_zone: bool,
    /// The machine's router, or `None` if it is publicly reachable.
    pub router: Option<Ports>,
}

/// The role of one of a member's devices.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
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
pub enum Act {
    /// Changes a device's folder and backs it up. `true` limits the upload, so that it takes many seconds.
    Backup(Role, bool),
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
    Add(Role),
    /// Revokes a device.
    Revoke(Role),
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
pub enum Whom {
    /// This many random running machines.
    Any(usize),
    /// This many holders of a recently written stripe.
    Holders(usize),
    /// All machines in the founder's zone.
    Zone,
    /// The machines that a thief has stolen or invited.
    Thiefs,
}

/// A failure or operator action on a machine. "The morning" is the next `Event::Morning`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Blow {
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
struct Draw {
    rng: StdRng,
    steps: Vec<Step>,
    blows: Vec<Blow>,
    acts: Vec<Act>,
    /// The maximum number of machines that one event hits.
    reach: usize,
    /// The probabilities that a new machine is behind a router, and that it is in the founder's zone.
    routers: f64,
    neighbours: f64,
}

impl Script {
    /// Generates a random life of two to three weeks.
    #[must_use]
    pub fn draw(seed: u64) -> Self {
        let mut draw = Draw::new(seed);
        let slow_repair = draw.rng.random_bool(0.3);
        let machines = *[1, 2, 3, 3, 4, 4, 5, 5, 5, 6, 6, 7, 8, 10, 12].choose(&mut draw.rng).unwrap_or(&1);
        let early = if draw.rng.random_bool(0.6) { machines } else { draw.rng.random_range(1..=machines) };
        (1..early).for_each(|_| draw.join());
        draw.idle(5.0, Event::Enrol);
        let mut late = machines - early;
        for day in 0..draw.rng.random_range(14..=21) {
            while late > 0 && draw.rng.random_bool(0.4) {
                draw.join();
                late -= 1;
            }
            if day == 2 && draw.rng.random_bool(0.3) {
                draw.idle(5.0, Event::Enrol);
            }
            draw.day();
        }
        if draw.rng.random_bool(0.5) {
            let first = draw.steps.iter().position(|step| matches!(step.event, Event::Enrol)).unwrap_or(0) + 1;
            let at = if draw.rng.random_bool(0.5) { first } else { draw.rng.random_range(first..draw.steps.len()) };
            draw.idle(5.0, Event::Lock(0));
            draw.steps[at..].rotate_right(1);
        }
        if draw.rng.random_bool(0.25) {
            for step in &mut draw.steps {
                if matches!(step.event, Event::Leap(DAY)) && draw.rng.random_bool(0.3) {
                    step.event = Event::Standby(DAY);
                }
            }
        }
        Self { seed, slow_repair, steps: draw.steps }
    }

    /// Generates some nights of a locked vault, a theft, and enough time for the grace period of the thief's prunes to
    /// end.
    #[must_use]
    pub fn robbed(seed: u64) -> Self {
        let mut draw = Draw::new(seed);
        for _ in 0..draw.rng.random_range(2..6) {
            draw.idle(2.0, Event::Join(Newcomer { capacity: 1 << 30, shares_zone: false, router: None }));
        }
        let [backup, put, laptop] =
            [Act::Backup(Role::Nightly, false), Act::Put, Act::Add(Role::Laptop)].map(|act| Event::Member(0, act));
        let day = [backup, put, Event::Leap(DAY), Event::Calm];
        let weeks = [Event::Leap(9 * DAY), Event::Calm].repeat(3);
        for event in [
            &[Event::Enrol, laptop][..],
            &day,
            &[Event::Lock(0)],
            &day,
            &day,
            &[Event::SlowClocks, Event::Theft(0)],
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
        let mut draw = Draw::new(seed);
        for _ in 0..draw.rng.random_range(2..5) {
            draw.idle(2.0, Event::Join(Newcomer { capacity: 1 << 30, shares_zone: false, router: None }));
        }
        let [backup, put, prune] =
            [Act::Backup(Role::Nightly, false), Act::Put, Act::Prune].map(|act| Event::Member(0, act));
        let day = [backup, put, Event::Leap(DAY), Event::Calm];
        // Without vetting, the older machines would have dropped their copies by the end of these weeks.
        let weeks = [Event::Leap(DAY), Event::Calm, Event::Leap(8 * DAY), Event::Calm, prune];
        let before = [Event::Calm, Event::Overrun(inviter), Event::Calm];
        let after = [Event::Abandon, Event::Calm];
        for event in [&[Event::Enrol][..], &day, &day, &before, &day, &weeks, &day, &after, &[Event::Morning]].concat()
        {
            draw.idle(5.0, event);
        }
        Self { seed, slow_repair: false, steps: draw.steps }
    }

    /// Generates a few days of four members on small disks, and a fifth who has no disk and stores as much as possible.
    #[must_use]
    pub fn greedy(seed: u64) -> Self {
        let mut draw = Draw::new(seed);
        for _ in 1..4 {
            // Nearly equal disks get 2+2. With 1+2, each stripe would need the founder's disk, which may be asleep.
            let capacity = draw.rng.random_range(24_000_000..26_000_000);
            draw.idle(2.0, Event::Join(Newcomer { capacity, shares_zone: false, router: None }));
        }
        for event in [Event::Enrol; 4].into_iter().chain([Event::Calm, Event::Glutton]) {
            draw.idle(5.0, event);
        }
        for member in 0..4 {
            let sleep = Event::Machines(Whom::Any(1), Blow::Sleep);
            for event in [sleep, Event::UseShare(member), Event::Morning, Event::Leap(DAY), Event::Calm] {
                draw.idle(5.0, event);
            }
        }
        Self { seed, slow_repair: false, steps: draw.steps }
    }
}

impl Draw {
    fn new(seed: u64) -> Self {
        use Blow::{DeleteSegments, Die, Fill, Kill, Leave, Reboot, Revert, Rot, Sleep, Wipe};
        let mut rng = StdRng::from_seed(seed_of(seed, 2_000_000));
        let mut blows = vec![Kill, Reboot, Wipe, Revert, DeleteSegments, Rot, Fill, Leave, Die];
        blows.retain(|_| rng.random_bool(0.3));
        blows.push(Sleep);
        blows.extend((seed % 4 == 3).then_some(Blow::Pause));
        let scheme = Scheme::new(rng.random_range(1..=3), rng.random_range(0..=3)).ok();
        let habits: [&[Act]; 8] = [
            &[Act::Forget(1, true), Act::Forget(3, false), Act::Forget(2, true)],
            &[Act::Put, Act::Upload, Act::Rename, Act::Remove, Act::Prune],
            &[Act::Add(Role::Laptop), Act::Put, Act::Edit, Act::Edit, Act::Flush, Act::CloseLid, Act::Rename],
            &[Act::Choose(scheme), Act::Choose(scheme), Act::Put, Act::Choose(None), Act::Recode],
            &[Act::Add(Role::Guest), Act::Backup(Role::Guest, false), Act::Backup(Role::Owner, false)],
            &[Act::Interrupt, Act::Kill],
            &[Act::Check, Act::Recode, Act::Prune],
            &[Act::Revoke(Role::Guest), Act::Revoke(Role::Laptop), Act::LeaveSheet, Act::RenewNightly],
        ];
        let acts = habits.into_iter().filter(|_| rng.random_bool(0.4)).flatten().copied().collect();
        let reach = *[1, 1, 2, 2, 3, 4].choose(&mut rng).unwrap_or(&1);
        let [routers, neighbours] =
            [(0.5, 0.9), (0.25, 0.6)].map(|(often, share)| f64::from(rng.random_bool(often)) * share);
        Self { rng, steps: Vec::new(), blows, acts, reach, routers, neighbours }
    }

    /// Adds an event that comes within `seconds` of the last one. Short pauses are the most likely.
    fn within(&mut self, seconds: f64, when_idle: bool, event: Event) {
        let pause = Duration::from_millis((1000.0 * seconds * self.rng.random::<f64>().powi(3)) as u64);
        self.steps.push(Step { number: self.steps.len(), when_idle, pause, event });
    }

    /// Like `within`, but the event first waits until no command runs.
    fn idle(&mut self, seconds: f64, event: Event) {
        self.within(seconds, true, event);
    }

    fn join(&mut self) {
        let capacity = (20e6 * 100_f64.powf(self.rng.random())) as u64;
        let ports = if self.rng.random_bool(0.8) { Ports::Kept } else { Ports::Changed };
        let router = self.rng.random_bool(self.routers).then_some(ports);
        let shares_zone = self.rng.random_bool(self.neighbours);
        self.idle(2.0, Event::Join(Newcomer { capacity, shares_zone, router }));
    }

    fn day(&mut self) {
        if self.blows.contains(&Blow::Revert) && self.rng.random_bool(0.3) {
            self.idle(1.0, Event::Machines(Whom::Any(12), Blow::Image));
        }
        let member = self.rng.random_range(0..3);
        let is_slow = self.rng.random_bool(0.4);
        self.within(20.0, false, Event::Member(member, Act::Backup(Role::Nightly, is_slow)));
        for _ in 0..self.rng.random_range(0..6) {
            let event = self.trouble(member);
            let when_idle = self.rng.random_bool(0.6);
            self.within(10.0, when_idle, event);
            if matches!(event, Event::Machines(_, Blow::Leave)) && self.rng.random_bool(0.4) {
                self.within(10.0, false, Event::Machines(Whom::Any(12), Blow::Stay));
            }
            if self.rng.random_bool(0.3) {
                self.within(40.0, false, Event::Ask);
            }
        }
        if self.rng.random_bool(0.3) {
            self.idle(0.0, Event::Calm);
        }
        if self.rng.random_bool(0.6) {
            self.idle(5.0, Event::Morning);
        }
        let days = if self.rng.random_bool(0.05) { 9 } else { 1 };
        self.idle(10.0, Event::Leap(DAY * days));
        if days > 1 {
            self.idle(0.0, Event::Calm);
        }
    }

    fn trouble(&mut self, member: usize) -> Event {
        let act = self.acts.choose(&mut self.rng).copied().filter(|_| self.rng.random_bool(0.7));
        if let Some(act) = act {
            return Event::Member(member, act);
        }
        let count = self.rng.random_range(1..=self.reach);
        let whom = match self.rng.random_range(0..10) {
            0 => Whom::Zone,
            1..5 => Whom::Holders(count),
            _ => Whom::Any(count),
        };
        Event::Machines(whom, *self.blows.choose(&mut self.rng).unwrap_or(&Blow::Sleep))
    }
}
