//! Randomized whole-system simulation: real nodes and real commands run for weeks of virtual time.
//!
//! Terms used in this module and its submodules:
//!
//! - A *life* is one simulation run. Its seed determines everything in it, so a failure can be replayed and shrunk.
//! - A *member* is a simulated user with one vault and several devices. A *machine* is a host that runs a node.
//! - An *act* is something that a member does, such as a backup. A *blow* is a failure or an operator action that is
//!   injected on a machine. A *morning* restarts stopped machines and ends temporary failures.
//! - The *oracle* is an independent checker that reads the nodes' disks. A *fault* is a violation that it has found.
//! - The cluster is *calm* when all machines have been up, with free space, for a minute.
//!
//! This file runs the main kind of life. `script` generates the events, `machines` and `acts` apply them, and `audit`
//! compares the output of commands with the oracle. `tests/README.md` states the five checks that comments refer to by
//! number, and what a life does not cover. `club`, `copies`, `household`, `sequences`, `stopping` and `year` are other
//! kinds of life. They are built on `desk` and have their own checks.

mod acts;
mod audit;
mod chronicle;
pub mod club;
pub mod copies;
mod desk;
mod greed;
pub mod household;
mod machines;
mod members;
mod oracle;
mod processes;
mod report;
pub mod script;
pub mod sequences;
mod shrink;
pub mod stopping;
mod theft;
pub mod year;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Once;
use std::time::Duration;
use std::{panic, thread};

use anyhow::Context;
use potluck::cli::Exit;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use tokio::task::{Id, LocalSet};
use tokio::time::{Instant, sleep_until};

use self::acts::Deed;
pub use self::chronicle::{Chronicle, LifeSeed};
use self::machines::Machines;
use self::members::Member;
use self::oracle::{Answer, Asker, Oracle};
use self::processes::{Device, Processes, field};
pub use self::report::{Fault, Report, Tally};
use self::script::{Blow, Event, Script, Whom};
pub use self::shrink::shrink;
use crate::sim::{self, NetConfig, Network};
use crate::turn::FixedFolder;

/// How long after the last change to a machine verdicts must be exact.
const CALM: Duration = Duration::from_secs(60);

/// How long a script waits for commands before it kills them, as a user would. A backup would wait for 15 minutes.
const PATIENCE: Duration = Duration::from_secs(150);

/// How often the simulated service managers and operators check their nodes.
const TENDING: Duration = Duration::from_secs(5);

/// `status` must not answer Yes to a member whose nightly backup has not run for this long.
const OVERDUE: Duration = Duration::from_secs(3 * 86_400);

/// The limit on a life's virtual time.
const LONGEST: Duration = Duration::from_secs(365 * 86_400);

/// The stack size of a life's thread, in bytes. Unoptimised commands need more than a test thread has.
const STACK: usize = 64 << 20;

thread_local! {
    static PANICS: Cell<usize> = const { Cell::new(0) };
}

/// Phrases with which a message blames absent machines. None may appear while the cluster is calm.
const BLAME: [&str; 7] =
    ["are down", "is down", "are away", "to come back", "too few nodes answer", "Bring machines back", "do not answer"];

/// Why a simulated process was started, which decides how its result is checked.
enum Purpose {
    Deed(Deed),
    Ask(Asker),
    /// The caller waits for the process and checks the result itself.
    Awaited,
}

impl Purpose {
    fn deed(&self) -> Option<&Deed> {
        if let Self::Deed(deed) = self { Some(deed) } else { None }
    }
}

/// The state of one run of a script.
struct Life {
    /// The folder of the members' local files.
    files: PathBuf,
    machines: Machines,
    members: Vec<Member>,
    processes: Processes<Purpose>,
    /// The results of processes that ended during this step.
    exits: BTreeMap<Id, Exit>,
    oracle: Oracle,
    /// When a machine last changed state.
    stirred: Instant,
}

/// Runs a script. The same script always produces the same report.
///
/// # Errors
///
/// If the folder for the members' files cannot be made.
pub fn live(script: &Script) -> std::io::Result<Report> {
    let lived = simulate("life", script.seed, LONGEST, |network, files| Life::live(network, script, files))?;
    let panic = Fault { kind: "a panic", step: 0, text: "see its message".into() };
    Ok(lived.unwrap_or_else(|| Report { faults: vec![panic], ..Report::default() }))
}

/// Runs `live` on its own thread, with a new network and a folder named after `kind` and `seed`. Returns `None` if any
/// task has panicked.
fn simulate<T: Send, F: Future<Output = T>>(
    kind: &str,
    seed: u64,
    longest: Duration,
    live: impl FnOnce(Network, PathBuf) -> F + Send,
) -> std::io::Result<Option<T>> {
    let files = FixedFolder::take(&format!("{kind}-{seed}"))?;
    count_panics();
    let life = |network| async { LocalSet::new().run_until(live(network, files.path().into())).await };
    let run = || Some(sim::run(seed, NetConfig::homes(), longest, life)).filter(|_| PANICS.get() == 0);
    let lived =
        thread::scope(|scope| thread::Builder::new().stack_size(STACK).spawn_scoped(scope, run).map(|it| it.join()))?;
    Ok(lived.ok().flatten())
}

/// Installs a hook that counts panics, because the runtime swallows those of tasks that are never joined.
fn count_panics() {
    static HOOKED: Once = Once::new();
    HOOKED.call_once(|| {
        let usual = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            PANICS.set(PANICS.get() + 1);
            usual(info);
        }));
    });
}

impl Life {
    async fn live(network: Network, script: &Script, files: PathBuf) -> Report {
        let mut oracle = Oracle::new();
        match Machines::found(network.clone(), script).await {
            Ok(machines) => {
                let processes = Processes::new(script.seed);
                let exits = BTreeMap::new();
                let stirred = Instant::now();
                let mut life = Self { files, machines, members: Vec::new(), processes, exits, oracle, stirred };
                if let Err(error) = life.follow(script).await {
                    life.oracle.fault("the life cannot go on", format!("{error:#}"));
                }
                oracle = life.oracle;
            }
            Err(error) => oracle.fault("the life cannot go on", format!("{error:#}")),
        }
        Report { faults: oracle.faults, tally: oracle.tally, trace: network.trace() }
    }

    /// Runs the script's steps, and then the final audit.
    async fn follow(&mut self, script: &Script) -> anyhow::Result<()> {
        let rng = |number| LifeSeed::whole(script.seed).rng(number);
        for step in &script.steps {
            if step.when_idle {
                self.until_idle().await?;
            }
            self.until(Instant::now() + step.pause).await?;
            tracing::info!(step.number, "{:?}", step.event);
            self.exits.clear();
            self.oracle.step = step.number;
            self.happen(step.event, &mut rng(step.number)).await?;
        }
        self.oracle.step = 1000;
        self.end(&mut rng(1000)).await
    }

    /// Applies one event, or skips it if it makes no sense in the current state.
    async fn happen(&mut self, event: Event, rng: &mut StdRng) -> anyhow::Result<()> {
        match event {
            Event::Join(newcomer) if self.machines.can_invite() => {
                let joined = self.machines.join(newcomer).await;
                self.stir();
                joined.or_else(|error| if self.machines.are_all_up() { Err(error.context("joining")) } else { Ok(()) })
            }
            Event::Enrol if self.machines.can_invite() && self.machines.are_all_up() => self.enrol().await,
            Event::Member(number, act) if !self.members.is_empty() => {
                self.act(number % self.members.len(), act, rng).await.map(drop)
            }
            Event::Join(_) | Event::Enrol | Event::Member(..) => Ok(()),
            Event::Machines(whom, blow) => self.strike(whom, blow, rng).await,
            Event::Glutton => self.devour(rng).await,
            Event::UseShare(number) if number >= self.members.len() => Ok(()),
            Event::UseShare(number) => self.use_share(number, rng).await,
            Event::Lock(number) | Event::Theft(number) if number >= self.members.len() => Ok(()),
            Event::Lock(number) => self.lock(number).await,
            Event::Theft(number) => self.rob(number, rng).await,
            Event::Overrun(inviter) => self.overrun(inviter % self.machines.all.len()).await,
            Event::Abandon => self.abandon(rng).await,
            Event::SlowClocks => {
                self.slow_clocks_down();
                Ok(())
            }
            Event::Morning => self.morning().await,
            Event::Ask => {
                self.ask(rng);
                Ok(())
            }
            Event::Calm => self.calm(rng).await,
            Event::Leap(time) | Event::Standby(time) => {
                self.until_idle().await?;
                if matches!(event, Event::Standby(_)) {
                    self.machines.cluster.running().for_each(|node| node.context().sleep_through(time));
                }
                // A packet that arrived afterwards would count as a round trip of a day.
                self.machines.cluster.network.lose_all();
                tokio::time::advance(time).await;
                self.stir();
                Ok(())
            }
        }
    }

    /// Injects `blow` on the machines that `whom` selects.
    async fn strike(&mut self, whom: Whom, blow: Blow, rng: &mut StdRng) -> anyhow::Result<()> {
        self.oracle.look(&self.machines);
        let (mut victims, count) = match whom {
            Whom::Any(count) => (self.machines.those(|number, _| self.machines.runs(number)), count),
            Whom::Holders(count) => (self.oracle.recent_holders(rng), count),
            Whom::Thiefs => (self.machines.those(|_, machine| machine.is_thiefs), usize::MAX),
            Whom::Zone => (self.machines.those(|_, machine| machine.zone == 0), usize::MAX),
        };
        victims.shuffle(rng);
        victims.truncate(count);
        for number in victims.iter().copied() {
            self.processes.kill(|purpose| matches!(purpose, Purpose::Ask(Asker::Page(page)) if *page == number));
            if self.machines.hit(number, blow).await? {
                tracing::info!(number, node = %self.machines.cluster.id(number).short(), "{blow:?}");
                self.oracle.suffer(&self.machines, number, blow, rng);
                if matches!(blow, Blow::Reboot | Blow::Wipe | Blow::Revert) {
                    self.machines.start(number).await?;
                }
            }
        }
        self.stir();
        Ok(())
    }

    async fn morning(&mut self) -> anyhow::Result<()> {
        if !self.machines.are_all_up() || self.machines.all.iter().any(|machine| machine.is_full || machine.is_paused) {
            self.machines.morning().await?;
            self.stir();
        }
        Ok(())
    }

    /// Records that a machine has changed state, which restarts the wait for calm.
    fn stir(&mut self) {
        self.stirred = Instant::now();
        self.oracle.look(&self.machines);
    }

    /// Returns whether all machines have been up, with free space, for a minute.
    fn is_calm(&self) -> bool {
        self.was_calm_at(Instant::now())
    }

    fn was_calm_at(&self, at: Instant) -> bool {
        at >= self.stirred + CALM
            && self.machines.are_all_up()
            && self.machines.all.iter().all(|one| !one.is_full || !one.exists())
    }

    fn now_ms(&self) -> u64 {
        (self.machines.cluster.clock())()
    }

    /// Lets time pass until a process ends, or until `deadline`.
    async fn tick(&mut self, deadline: Instant) -> anyhow::Result<()> {
        tokio::select! {
            biased;
            Some((id, began, purpose, exit)) = self.processes.ended() => {
                self.ended(began, purpose, &exit);
                self.exits.insert(id, exit);
            }
            () = sleep_until(deadline.min(Instant::now() + TENDING)) => if self.machines.tend().await? {
                self.stir();
            },
        }
        Ok(())
    }

    /// Checks the result of a process that has exited.
    fn ended(&mut self, began: Instant, purpose: Purpose, exit: &Exit) {
        self.oracle.look(&self.machines);

        let mut said = exit.err.clone();
        match purpose {
            Purpose::Deed(deed) => {
                // No member of a life needs more than its share.
                if exit.code != 0 && said.contains(greed::REFUSED) {
                    self.oracle.fault("a share is refused", said.clone());
                }
                self.conclude(deed, exit);
            }
            Purpose::Ask(asker) => {
                if let Some(answer) = Answer::of(exit) {
                    self.oracle.hear(&self.machines, asker, began, &answer);
                    if let Asker::Member(member) = asker
                        && answer.is_yes()
                        && began > self.members[member].last_night + OVERDUE
                    {
                        self.oracle.fault("yes without backups", format!("member {member} hears {:?}", answer.text));
                    }
                    said += &format!("{} {}", answer.text, field(exit, "waiting"));
                }
            }
            Purpose::Awaited => {}
        }
        // Check 5. A command that started before the cluster became calm may have had a reason to warn.
        if self.was_calm_at(began) && BLAME.iter().any(|words| said.contains(words)) {
            self.oracle.fault("absent machines are blamed", said);
        }
    }

    async fn until(&mut self, deadline: Instant) -> anyhow::Result<()> {
        while Instant::now() < deadline {
            self.tick(deadline).await?;
        }
        Ok(())
    }

    async fn until_idle(&mut self) -> anyhow::Result<()> {
        let deadline = Instant::now() + PATIENCE;
        while !self.processes.is_idle() {
            if Instant::now() >= deadline {
                self.processes.kill(|_| true);
            }
            self.tick(deadline.max(Instant::now() + Duration::from_millis(1))).await?;
        }
        Ok(())
    }

    /// Waits until no command runs, and no machine has changed for a minute.
    async fn until_calm(&mut self) -> anyhow::Result<()> {
        self.until_idle().await?;
        while self.stirred.elapsed() < CALM {
            self.until(self.stirred + CALM).await?;
        }
        Ok(())
    }

    async fn until_ended(&mut self, process: Id) -> anyhow::Result<Exit> {
        self.until_idle().await?;
        self.exits.remove(&process).context("a process has no result")
    }

    /// Runs a command to completion.
    async fn run(&mut self, device: &Device, words: &[&str]) -> anyhow::Result<Exit> {
        let process = self.processes.command(&self.machines.cluster, device, words, Purpose::Awaited);
        self.until_ended(process).await
    }
}
