//! A cluster of real processes: the built `potluck`, real QUIC on loopback, real disks and signals.
//!
//! Dropping the cluster kills its processes and removes its temporary folder. In a panic it first prints the tail of
//! each log.

mod client;
mod program;
mod running;

use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use potluck_node::config::{HttpAddress, Settings};
use potluck_node::identity::LISTENING_FILE;
use potluck_proto::human::{ByteSize, Span};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

pub use self::client::Client;
pub use self::program::{build_folder, program};
pub use self::running::{FinishedProcess, ResourceUsage, RunningProcess, SlowdownGuard, cpu_time};
use crate::locks::TestLock;

/// Timeout for a node's start, its stop, and an operator's command.
const NODE_TIMEOUT: Duration = Duration::from_secs(60);

/// The most that `until_whole` waits for `repair_lazy_after`.
const MAX_REPAIR_DELAY_WAIT: Duration = Duration::from_secs(5);

const POLL: Duration = Duration::from_millis(200);

/// Default capacity of a node, in bytes: more than any test needs.
const CAPACITY: u64 = 64 << 30;

/// Lines of each log that are shown.
const LOG_LINES: usize = 40;

/// One node, running or not.
struct Slot {
    data: PathBuf,
    settings: Settings,
    running: Option<RunningProcess>,
}

/// Nodes as processes.
pub struct ProcessCluster {
    folder: TempDir,
    program: PathBuf,
    settings: Settings,
    slots: Vec<Slot>,
    /// Reservations that keep other tests from using the nodes' ports.
    ports: Vec<TestLock>,
    /// Timeout for a node's start and its stop.
    node_timeout: Duration,
}

/// Settings with a survey each second, short waits and a large budget, so that seconds suffice.
#[must_use]
pub fn quick() -> Settings {
    Settings {
        listen: Some(SocketAddr::from(([127, 0, 0, 1], 0))),
        http: Some(HttpAddress::Off),
        capacity: Some(ByteSize(CAPACITY)),
        background_budget: Some(ByteSize(100_000_000_000)),
        repair_lazy_after: Some(Span(Duration::from_secs(1))),
        survey_interval: Some(Span(Duration::from_secs(1))),
        ..Settings::default()
    }
}

impl ProcessCluster {
    /// Founds a cluster and starts its first node. `settings` apply to every node; see [`quick`].
    ///
    /// # Errors
    /// The program is not built, or the node does not start. The error includes its log.
    pub fn found(settings: Settings) -> Result<Self> {
        let folder = tempfile::Builder::new().prefix("potluck-test-").tempdir()?;
        let mut cluster = Self {
            program: program()?,
            folder,
            settings,
            slots: Vec::new(),
            ports: Vec::new(),
            node_timeout: NODE_TIMEOUT,
        };
        let data = cluster.path("node-0");
        let settings = Settings { zone: Some("zone-0".into()), ..cluster.settings.clone() };
        cluster.node(["init"], Some(&data), &settings)?.ok()?;
        cluster.slots.push(Slot { data, settings: cluster.settings.clone(), running: None });
        cluster.start(0)?;
        Ok(cluster)
    }

    /// Gives nodes with large stores this much time to start and to stop.
    pub fn set_node_timeout(&mut self, patience: Duration) {
        self.node_timeout = patience;
    }

    /// Adds nodes, round-robin over `zones` zones, up to `count`. Waits until the running nodes know each other.
    ///
    /// # Errors
    /// A node fails to join or start.
    pub fn grow(&mut self, count: usize, zones: usize) -> Result<()> {
        while self.slots.len() < count {
            let number = self.slots.len();
            self.add(self.path(&format!("node-{number}")), &format!("zone-{}", number % zones), Settings::default())?;
        }
        self.until_known().map(|_| ())
    }

    /// Adds a node in the folder `data` and returns its number. `settings` override the cluster's.
    ///
    /// # Errors
    /// It does not join or does not come up.
    pub fn add(&mut self, data: PathBuf, zone: &str, settings: Settings) -> Result<usize> {
        let token = self.invite(&["--zone", zone])?;
        let settings = settings.layered_over(self.settings.clone());
        self.node(["join", &token], Some(&data), &settings)?.ok()?;
        self.slots.push(Slot { data, settings, running: None });
        self.start(self.slots.len() - 1)?;
        Ok(self.slots.len() - 1)
    }

    /// An invite token from the founder: for a node, unless `options` say otherwise.
    ///
    /// # Errors
    /// The founder does not answer.
    pub fn invite(&self, options: &[&str]) -> Result<String> {
        let command = ["invite"].into_iter().chain(options.iter().copied());
        Ok(self.node(command, Some(&self.slots[0].data), &Settings::default())?.ok()?.out.trim().to_string())
    }

    /// Runs a `potluck node` command on the folder `data`, with `settings` as flags.
    ///
    /// # Errors
    /// The command times out. The caller checks the exit code.
    pub fn node<'a>(
        &self,
        words: impl IntoIterator<Item = &'a str>,
        data: Option<&Path>,
        settings: &Settings,
    ) -> Result<FinishedProcess> {
        let mut command = self.node_command(words);
        data.map(|data| command.arg("--data").arg(data));
        command.args(flags(settings)?);
        RunningProcess::capture(command)?.wait(NODE_TIMEOUT)
    }

    fn node_command<'a>(&self, words: impl IntoIterator<Item = &'a str>) -> Command {
        let mut command = clean(&self.program);
        command.arg("node");
        command.args(words).stdin(Stdio::null());
        command
    }

    /// Starts a node, at the address that it had before, and returns when it answers its operator.
    ///
    /// # Errors
    /// The node exits or does not answer in time. The error includes its log.
    pub fn start(&mut self, number: usize) -> Result<()> {
        let slot = &self.slots[number];
        ensure!(slot.running.is_none(), "node {number} runs already");
        let mut command = self.node_command(["run"]);
        let log = OpenOptions::new().create(true).append(true).open(log_of(&slot.data))?;
        let mut listen = self.address(number).ok().or(slot.settings.listen);
        if let Some(address) = listen.as_mut().filter(|address| address.port() == 0) {
            let (port, turn) = TestLock::take_port()?;
            address.set_port(port);
            self.ports.push(turn);
        }
        let settings = Settings { listen, ..slot.settings.clone() };
        command.arg("--data").arg(&slot.data).args(flags(&settings)?);
        command.stdout(Stdio::null()).stderr(log);
        self.slots[number].running = Some(RunningProcess::start(command)?);
        let began = Instant::now();
        loop {
            if let Ok(status) = self.status(number)
                && status["uptime_ms"].as_u64().is_some_and(|up| Duration::from_millis(up) <= began.elapsed())
            {
                return Ok(());
            }
            let alive = self.slots[number].running.as_mut().is_some_and(RunningProcess::is_alive);
            if !alive || began.elapsed() > self.node_timeout {
                self.slots[number].running = None;
                bail!("node {number} {}:\n{}", if alive { "does not answer" } else { "has ended" }, self.log(number));
            }
            std::thread::sleep(POLL);
        }
    }

    /// Starts a node at a new address.
    ///
    /// # Errors
    /// As [`ProcessCluster::start`].
    pub fn start_elsewhere(&mut self, number: usize) -> Result<()> {
        std::fs::remove_file(self.slots[number].data.join(LISTENING_FILE))?;
        self.start(number)
    }

    /// Kills a node with SIGKILL; its folder stays.
    ///
    /// # Errors
    /// The node is not running.
    pub fn kill(&mut self, number: usize) -> Result<()> {
        self.take(number)?.kill()
    }

    /// Stops a node with SIGTERM and waits for a successful exit.
    ///
    /// # Errors
    /// The node is not running, does not exit in time, or fails.
    pub fn stop(&mut self, number: usize) -> Result<()> {
        let running = self.take(number)?;
        running.signal(Signal::TERM)?;
        let done = running.wait(self.node_timeout)?;
        ensure!(done.code == Some(0), "node {number} ended with {:?}:\n{}", done.code, self.log(number));
        Ok(())
    }

    /// Pauses a node with SIGSTOP. Its sockets stay open.
    ///
    /// # Errors
    /// The node is not running.
    pub fn pause(&self, number: usize) -> Result<()> {
        self.running(number)?.signal(Signal::STOP)
    }

    /// Lets a node run only a fifth of the time until the guard is dropped. Drop it before killing the node.
    ///
    /// # Errors
    /// The node is not running.
    pub fn slow_down(&self, number: usize) -> Result<SlowdownGuard> {
        self.running(number)?.slow_down()
    }

    /// Resumes a paused node.
    ///
    /// # Errors
    /// The node is not running.
    pub fn resume(&self, number: usize) -> Result<()> {
        self.running(number)?.signal(Signal::CONT)
    }

    /// Deletes a stopped node's folder, identity included. The node can never run again.
    ///
    /// # Errors
    /// It still runs, or its folder cannot be deleted.
    pub fn wipe(&mut self, number: usize) -> Result<()> {
        ensure!(self.slots[number].running.is_none(), "node {number} runs");
        std::fs::remove_dir_all(&self.slots[number].data).context("a node's folder cannot be deleted")
    }

    /// A node's `status --json`.
    ///
    /// # Errors
    /// It does not answer.
    pub fn status(&self, number: usize) -> Result<Value> {
        let done = self.node(["status", "--json"], Some(&self.slots[number].data), &Settings::default())?.ok()?;
        serde_json::from_str(&done.out).context("the status is not JSON")
    }

    /// The statuses of all running nodes, with their numbers.
    ///
    /// # Errors
    /// A node does not answer.
    pub fn statuses(&self) -> Result<Vec<(usize, Value)>> {
        self.up().into_iter().map(|number| Ok((number, self.status(number)?))).collect()
    }

    /// Polls until `condition` holds. An error counts as "not yet", and is reported on timeout.
    ///
    /// # Errors
    /// `node_timeout` runs out. The error names `what`.
    pub fn until(
        &self,
        what: &str,
        patience: Duration,
        mut condition: impl FnMut(&Self) -> Result<bool>,
    ) -> Result<Duration> {
        let began = Instant::now();
        loop {
            let looked = condition(self);
            if matches!(looked, Ok(true)) {
                return Ok(began.elapsed());
            }
            if began.elapsed() > patience {
                let why = looked.err().map(|error| format!(" ({error:#})")).unwrap_or_default();
                bail!("timed out after {patience:?}: {what}{why}");
            }
            std::thread::sleep(POLL);
        }
    }

    /// Waits until every running node sees exactly the running nodes as up. Returns the time taken.
    ///
    /// # Errors
    /// That takes too long.
    pub fn until_known(&self) -> Result<Duration> {
        let everyone = self.up().len() as u64;
        self.until(&format!("all {everyone} nodes know each other"), NODE_TIMEOUT, |cluster| {
            let statuses = cluster.statuses()?;
            Ok(statuses.iter().all(|(_, status)| status["members_up"] == everyone))
        })
    }

    /// Waits until surveys begun after this call find every stripe whole. Returns the number of stripes and the time
    /// taken. `stripes` is the expected number, if known.
    ///
    /// # Errors
    /// That takes longer than `node_timeout`.
    pub fn until_whole(&self, stripes: Option<u64>, patience: Duration) -> Result<(u64, Duration)> {
        let began = Instant::now();
        self.until_known()?;
        // The shards of a node that just left still count for a while, so earlier surveys prove nothing.
        let nap = self.settings.repair_lazy_after.map_or(Duration::ZERO, |nap| nap.0.min(MAX_REPAIR_DELAY_WAIT));
        self.surveyed_whole(stripes, Instant::now() + nap, patience)?;
        // Those surveys may have begun too early; the next ones cannot have.
        let whole = self.surveyed_whole(stripes, Instant::now(), patience)?;
        Ok((whole, began.elapsed()))
    }

    /// Waits until surveys that ended after `since` have found each stripe whole.
    fn surveyed_whole(&self, stripes: Option<u64>, since: Instant, patience: Duration) -> Result<u64> {
        let everyone = self.up().len() as u64;
        let mut whole = 0;
        self.until("all stripes are whole", patience, |cluster| {
            let statuses = cluster.statuses()?;
            let sum =
                |state: &str| statuses.iter().filter_map(|(_, node)| node["stripes"][state].as_u64()).sum::<u64>();
            let states = ["waiting", "degraded", "at_risk", "unreadable", "unconfirmed", "malformed", "unknown"];
            let wrong: u64 = states.iter().map(|state| sum(state)).sum();
            whole = sum("whole");
            let elapsed = Instant::now().saturating_duration_since(since).as_millis() as u64;
            let fresh = |node: &Value| {
                node["survey_outdated"] == false && node["survey_age_ms"].as_u64().is_some_and(|age| age < elapsed)
            };
            let surveyed = statuses.iter().all(|(_, node)| fresh(node) && node["members_up"] == everyone);
            ensure!(wrong == 0 && surveyed, "{wrong} stripes are not whole; {whole} are; all surveyed: {surveyed}");
            let excluded =
                || statuses.iter().map(|(number, node)| format!("{number}: {} {}", node["stripes"], node["excluded"]));
            ensure!(
                stripes.is_none_or(|stripes| stripes == whole),
                "{whole} stripes are counted, not {stripes:?}; each node's count, and whom it excludes: {:?}",
                excluded().collect::<Vec<_>>()
            );
            Ok(true)
        })?;
        Ok(whole)
    }

    /// Returns a client with its own home folder, named `name`.
    #[must_use]
    pub fn client(&self, name: &str) -> Client {
        Client::new(self.program.clone(), self.path(name))
    }

    /// A running node's CPU time and peak memory.
    ///
    /// # Errors
    /// The node is not running.
    pub fn used(&mut self, number: usize) -> Result<ResourceUsage> {
        Ok(self.slots[number].running.as_mut().with_context(|| format!("node {number} does not run"))?.used())
    }

    /// The numbers of the running nodes.
    #[must_use]
    pub fn up(&self) -> BTreeSet<usize> {
        (0..self.slots.len()).filter(|number| self.slots[*number].running.is_some()).collect()
    }

    /// The data folder of a node.
    #[must_use]
    pub fn data(&self, number: usize) -> &Path {
        &self.slots[number].data
    }

    /// A node's current or last UDP address.
    ///
    /// # Errors
    /// It never ran.
    pub fn address(&self, number: usize) -> Result<SocketAddr> {
        Ok(std::fs::read_to_string(self.slots[number].data.join(LISTENING_FILE))?.trim().parse()?)
    }

    /// A path in the cluster's temporary folder.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// The end of a node's log.
    #[must_use]
    pub fn log(&self, number: usize) -> String {
        let text = self.whole_log(number);
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
    }

    /// All of a node's log, over all its starts; empty if there is none.
    #[must_use]
    pub fn whole_log(&self, number: usize) -> String {
        let text = std::fs::read(log_of(&self.slots[number].data)).unwrap_or_default();
        String::from_utf8_lossy(&text).into_owned()
    }

    fn running(&self, number: usize) -> Result<&RunningProcess> {
        self.slots[number].running.as_ref().with_context(|| format!("node {number} does not run"))
    }

    fn take(&mut self, number: usize) -> Result<RunningProcess> {
        self.slots[number].running.take().with_context(|| format!("node {number} does not run"))
    }
}

impl Drop for ProcessCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for number in 0..self.slots.len() {
                eprintln!("---- the end of node {number}'s log\n{}", self.log(number));
            }
        }
        // Kill the nodes first, so that none writes while the folder is deleted.
        self.slots.iter_mut().for_each(|slot| slot.running = None);
    }
}

/// Runs a bash script in an empty folder, with `potluck` on its path and none of the user's settings.
///
/// # Errors
/// The program is not built, or the script times out. The caller checks the exit code.
pub fn run_script(script: &str, patience: Duration) -> Result<FinishedProcess> {
    let folder = tempfile::tempdir()?;
    let program = program()?;
    let beside = program.canonicalize()?.parent().context("the program has no parent folder")?.to_path_buf();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::join_paths(std::iter::once(beside).chain(std::env::split_paths(&path)))?;
    let mut command = clean(Path::new("bash"));
    command.args(["-c", script]).env("PATH", path).env("HOME", folder.path()).current_dir(folder.path());
    command.stdin(Stdio::null());
    RunningProcess::capture(command)?.wait(patience)
}

/// A command that cannot reach the home folder, settings or desktop of the user who runs the tests.
#[must_use]
pub fn clean(program: &Path) -> Command {
    let mut command = Command::new(program);
    // Not even root can create a file below this path.
    command.env("HOME", "/dev/null");
    // A job must not ask the real desktop to stay awake.
    command.envs(["DBUS_SESSION_BUS_ADDRESS", "DBUS_SYSTEM_BUS_ADDRESS"].map(|name| (name, "unix:path=/dev/null")));
    for (name, _) in std::env::vars_os() {
        if ["POTLUCK_", "XDG_"].iter().any(|prefix| name.as_encoded_bytes().starts_with(prefix.as_bytes())) {
            command.env_remove(name);
        }
    }
    // Tests must not contact the public DHT.
    command.env("POTLUCK_DHT_BOOTSTRAP", "");
    command
}

/// A node's log is outside its folder, because that may be wiped or full.
fn log_of(data: &Path) -> PathBuf {
    data.with_extension("log")
}

/// Settings as flags, from their names in the configuration file.
fn flags(settings: &Settings) -> Result<Vec<String>> {
    let Value::Object(settings) = serde_json::to_value(settings)? else { bail!("the settings are not a table") };
    let mut flags = Vec::new();
    for (name, value) in settings {
        let value = match value {
            Value::Null => continue,
            Value::String(text) => text,
            Value::Array(list) => list.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(","),
            other => other.to_string(),
        };
        flags.extend([format!("--{}", name.replace('_', "-")), value]);
    }
    Ok(flags)
}
