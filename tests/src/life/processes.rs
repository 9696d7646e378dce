//! Simulated processes on the members' devices. Each is a local task, usually the real `potluck` command, with its own
//! sockets on the simulated network, so that it can be interrupted or killed separately.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use potluck::cli::{Exit, Hosted};
use potluck_engine::cluster::WallClock;
use potluck_engine::os::simulated;
use potluck_engine::session::{BindEndpoint, Environment};
use potluck_net::{Endpoint, EndpointLimits};
use potluck_proto::sync::Mutex;
use potluck_sys::executor::Executor;
use serde_json::Value;
use tokio::task::{AbortHandle, Id, JoinSet};
use tokio::time::Instant;

use crate::cluster::SimCluster;
use crate::sim::{Network, seed_of};

/// The exit code of a killed process.
const KILLED: u8 = 137;

/// One installation of the program.
#[derive(Clone)]
pub(super) struct SimInstallation {
    pub(super) host: String,
    pub(super) ip: IpAddr,
    /// The folder of its vaults.
    pub(super) home: PathBuf,
}

/// The sockets that a process has opened.
#[derive(Clone)]
pub(super) struct Sockets(Network, Arc<Mutex<Vec<SocketAddr>>>);

impl Sockets {
    pub(super) fn close(&self) {
        self.1.lock().drain(..).for_each(|address| self.0.kill(address));
    }
}

struct Process<T> {
    purpose: T,
    began: Instant,
    abort: AbortHandle,
    command: Option<Arc<Hosted>>,
    sockets: Option<Sockets>,
    is_interrupted: bool,
}

/// The running processes. Each carries a caller-defined *purpose* of type `T`, which is returned when it exits.
pub(super) struct SimProcesses<T> {
    seed: u64,
    /// Counts sessions and sockets. Each needs its own seed and port.
    counter: Arc<AtomicU64>,
    /// How far the clock of new processes is ahead of the nodes' clocks.
    pub(super) ahead_ms: i64,
    tasks: JoinSet<Exit>,
    running: BTreeMap<Id, Process<T>>,
}

impl<T: 'static> SimProcesses<T> {
    pub(super) fn new(seed: u64) -> Self {
        Self { seed, counter: Arc::default(), ahead_ms: 0, tasks: JoinSet::new(), running: BTreeMap::new() }
    }

    /// The clock of new processes.
    pub(super) fn clock(&self, cluster: &SimCluster) -> WallClock {
        let clock = cluster.clock();
        let ahead_ms = self.ahead_ms;
        Arc::new(move || clock().saturating_add_signed(ahead_ms))
    }

    /// Returns a factory for the session environments of one process at `ip`, and the sockets that they will open.
    pub(super) fn environments(
        &self,
        cluster: &SimCluster,
        ip: IpAddr,
    ) -> (impl Fn() -> Environment + use<T>, Sockets) {
        let seed = self.seed;
        let counter = self.counter.clone();
        let clock = self.clock(cluster);
        let sockets = Sockets(cluster.network.clone(), Arc::default());
        let next = move || 3_000_000 + counter.fetch_add(1, Ordering::Relaxed);
        let bind: BindEndpoint = Arc::new({
            let Sockets(network, opened) = sockets.clone();
            let next = next.clone();
            move |key, gate, limits| {
                let number = next();
                let address = SocketAddr::new(ip, 1024 + (number % 60_000) as u16);
                let (socket, runtime) = network.host_at(address);
                opened.lock().push(address);
                let limits = EndpointLimits { largest_packet: 1200, ..limits };
                Endpoint::with_socket(socket, runtime, Some(seed_of(seed, number)), key, gate, limits)
                    .inspect(|endpoint| endpoint.set_knock_sender(network.knock_sender(ip)))
            }
        });
        let environment = move || Environment {
            bind: bind.clone(),
            executor: Executor::inline(),
            clock: clock.clone(),
            seed: Some(seed << 24 ^ next()),
            speed: Default::default(),
            node: None,
            brief: false,
        };
        (environment, sockets)
    }

    /// Starts `potluck --json WORDS` on a device.
    pub(super) fn command(&mut self, cluster: &SimCluster, device: &SimInstallation, words: &[&str], purpose: T) -> Id {
        tracing::info!(device.host, "potluck {}", words.join(" "));
        let (environments, sockets) = self.environments(cluster, device.ip);
        let hosted = Hosted::new(environments);
        let mut line: Vec<OsString> = ["--json", "--quiet", "--home"].map(Into::into).into();
        line.push(device.home.clone().into());
        line.extend(words.iter().map(Into::into));
        let id = self.spawn_with(&device.host, sockets, hosted.clone().run(line), purpose);
        self.running.entry(id).and_modify(|process| process.command = Some(hosted));
        id
    }

    /// Starts a task whose sockets are closed when it exits or is killed.
    pub(super) fn spawn_with(
        &mut self,
        host: &str,
        sockets: Sockets,
        work: impl Future<Output = Exit> + 'static,
        purpose: T,
    ) -> Id {
        let id = self.spawn(host, work, purpose);
        self.running.entry(id).and_modify(|process| process.sockets = Some(sockets));
        id
    }

    /// Starts a task as a process on `host`.
    pub(super) fn spawn(&mut self, host: &str, work: impl Future<Output = Exit> + 'static, purpose: T) -> Id {
        let abort = self.tasks.spawn_local(simulated::on(host.into(), work));
        let id = abort.id();
        self.running.insert(
            id,
            Process { purpose, began: Instant::now(), abort, command: None, sockets: None, is_interrupted: false },
        );
        id
    }

    pub(super) fn purposes(&self) -> impl Iterator<Item = &T> {
        self.running.values().map(|process| &process.purpose)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.running.is_empty()
    }

    pub(super) fn interrupt(&mut self, fits: impl Fn(&T) -> bool) {
        for process in self.running.values_mut().filter(|process| fits(&process.purpose) && !process.is_interrupted) {
            process.is_interrupted = true;
            process.command.iter().for_each(|hosted| hosted.interrupt());
        }
    }

    pub(super) fn kill(&mut self, fits: impl Fn(&T) -> bool) {
        for process in self.running.values().filter(|process| fits(&process.purpose)) {
            process.sockets.iter().for_each(Sockets::close);
            process.abort.abort();
        }
    }

    /// Waits for a process to exit. Returns its id, start time, purpose and result, or `None` if none runs. Cancel
    /// safe.
    pub(super) async fn ended(&mut self) -> Option<(Id, Instant, T, Exit)> {
        let (id, exit) =
            self.tasks.join_next_with_id().await?.unwrap_or_else(|error| {
                (error.id(), Exit { code: KILLED, out: String::new(), err: error.to_string() })
            });
        let Process { purpose, began, sockets, .. } = self.running.remove(&id)?;
        sockets.iter().for_each(Sockets::close);
        tracing::info!(exit.code, exit.err, "a process has ended");
        tracing::debug!(exit.out);
        Some((id, began, purpose, exit))
    }
}

/// Returns the JSON objects that a command has printed.
pub(super) fn objects(exit: &Exit) -> Vec<Value> {
    exit.out.lines().flat_map(serde_json::from_str).collect()
}

/// Returns the field `name` of the first printed object that has it, or null.
pub(super) fn field(exit: &Exit, name: &str) -> Value {
    objects(exit).into_iter().find_map(|mut object| object.get_mut(name).map(Value::take)).unwrap_or_default()
}
