//! The fixture for simulations that follow a user's computer: a simulated cluster, a locked vault and its agent.
//!
//! The *desk* holds the one computer on which commands currently run. A simulation with several computers swaps them
//! on and off the desk. No agent loop runs: `ComputerFixture::run_agent` calls the agent's real commands when they are
//! due.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use jiff::tz::TimeZone;
use potluck::cli::Exit;
use potluck_engine::health::NotificationState;
use potluck_engine::local::home::{Home, VaultFolder};
use potluck_engine::nightly::{AgentFile, AgentJournal, AgentSettings, NextRun, RunConditions};
use potluck_engine::os::simulated;
use potluck_engine::session::Environment;
use potluck_proto::notification::Notification;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps};

use super::members::path_string;
use super::processes::{SimInstallation, SimProcesses};
use crate::cluster::{SimCluster, quick};
use crate::sim::Network;

pub(super) const DAY: Duration = Duration::from_secs(86_400);

/// The agent's settings. The webhook is not a valid address, so every notification stays in the outbox.
const SETTINGS: &str = "thin = true\n[notify]\nwebhook = 'nowhere'";

/// A computer that can be swapped onto the desk.
#[derive(Clone)]
pub(super) struct Computer {
    pub(super) device: SimInstallation,
    vault: VaultFolder,
}

/// A simulated cluster, and the computer on which commands currently run.
pub(super) struct ComputerFixture {
    pub(super) cluster: SimCluster,
    pub(super) processes: SimProcesses<()>,
    pub(super) device: SimInstallation,
    pub(super) vault: VaultFolder,
    /// A folder for the user's files.
    pub(super) top: PathBuf,
}

/// Runs a simulation of about `days` days, and passes it a folder for its files.
pub(super) fn simulate<T: Send, F: Future<Output = anyhow::Result<T>>>(
    kind: &str,
    seed: u64,
    days: u32,
    live: impl FnOnce(Network, PathBuf) -> F + Send,
) -> anyhow::Result<T> {
    super::simulate(kind, seed, DAY * (days + days / 30 + 1), live)?.context("the life has panicked")?
}

/// Writes a file with a modification time of `seconds` since 1970. The real time would differ from run to run.
pub(super) fn write_dated(path: &Path, bytes: &[u8], seconds: u64) -> std::io::Result<()> {
    path.parent().map(fs::create_dir_all).transpose()?;
    fs::write(path, bytes)?;
    set_date(path, seconds)
}

/// Sets a file's times without opening it, because closing it would release a database's locks.
pub(super) fn set_date(path: &Path, seconds: u64) -> std::io::Result<()> {
    let time = Timespec { tv_sec: seconds.cast_signed(), tv_nsec: 0 };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// Creates a computer's Potluck folder, and returns a symbolic link to it. Backups record the path, so it must be the
/// same in every run. The link points into `TMPDIR`, where a sync may be cheaper.
fn folder_for_keys(cluster: &SimCluster, top: &Path, host: &str) -> anyhow::Result<PathBuf> {
    let link = top.join(format!("keys-{host}"));
    std::os::unix::fs::symlink(cluster.new_folder()?, &link)?;
    Ok(link)
}

impl ComputerFixture {
    /// Creates a cluster of `machines` nodes, and a vault whose deletion grace period is `delay`.
    pub(super) async fn set_up(
        network: Network,
        top: PathBuf,
        seed: u64,
        machines: usize,
        delay: &str,
    ) -> anyhow::Result<Self> {
        let usual =
            potluck_node::config::Settings { http: quick().http, capacity: quick().capacity, ..Default::default() };
        let mut cluster = SimCluster::found(network, seed, usual).await?;
        cluster.grow(machines, machines).await?;
        cluster.settled(Duration::from_secs(120)).await?;
        let token = cluster.invite(true).await?.to_string();
        let device = SimInstallation {
            host: "desk".into(),
            ip: cluster.new_ip(),
            home: folder_for_keys(&cluster, &top, "desk")?,
        };
        let vault = Home::at(device.home.clone()).vault("default")?;
        let sheet = path_string(&top.join("sheet"));
        let mut desk = Self { cluster, processes: SimProcesses::new(seed), device, vault, top };
        desk.create_vault(&token, &sheet).await?;
        desk.run(&["vault", "delay", delay, "--words", &sheet]).await?;
        Ok(desk)
    }

    /// Gives the computer on the desk a locked vault of its own.
    pub(super) async fn create_vault(&mut self, token: &str, sheet: &str) -> anyhow::Result<()> {
        self.run(&["vault", "create", token, "--no-passphrase", "--sheet", sheet]).await?;
        self.run(&["vault", "lock", "--words", sheet]).await?;
        Ok(self.set_agent_up()?)
    }

    pub(super) fn set_agent_up(&self) -> std::io::Result<()> {
        fs::write(self.vault.path().join("agent.toml"), SETTINGS)
    }

    /// Starts recovering the computer named `lost`. The agent's next run fetches the files.
    pub(super) async fn recover(&mut self, lost: &str, target: &Path, flags: &[&str]) -> anyhow::Result<()> {
        let recover = ["recover", "--yes", "--no-service", "--sheet", &self.sheet(), "--target", &path_string(target)];
        let exit = self.try_run(&[&recover[..], &["--computer", lost], flags].concat()).await?;
        // The command exits where it would start to watch the agent, because the desk runs no agent process.
        ensure!(exit.err.contains("the agent has stopped"), "{exit:?}");
        Ok(())
    }

    /// Returns the computer on the desk.
    pub(super) fn computer(&self) -> Computer {
        Computer { device: self.device.clone(), vault: self.vault.clone() }
    }

    /// Returns the path of the recovery sheet.
    pub(super) fn sheet(&self) -> String {
        path_string(&self.top.join("sheet"))
    }

    /// Creates a computer on which nothing is set up yet.
    pub(super) fn new_computer(&mut self, host: &str) -> anyhow::Result<Computer> {
        let home = folder_for_keys(&self.cluster, &self.top, host)?;
        // This file marks a container. There the setup does not start an agent, which would be a real process.
        fs::write(home.join(".node.kept"), "")?;
        let vault = Home::at(home.clone()).vault("default")?;
        Ok(Computer { device: SimInstallation { host: host.into(), ip: self.cluster.new_ip(), home }, vault })
    }

    /// Exchanges the computer on the desk with `other`.
    pub(super) fn swap(&mut self, other: &mut Computer) {
        std::mem::swap(&mut self.device, &mut other.device);
        std::mem::swap(&mut self.vault, &mut other.vault);
    }

    /// Runs a command that may fail.
    pub(super) async fn try_run(&mut self, words: &[&str]) -> anyhow::Result<Exit> {
        self.processes.command(&self.cluster, &self.device, words, ());
        Ok(self.processes.ended().await.context("no process")?.3)
    }

    /// Runs a command that must succeed.
    pub(super) async fn run(&mut self, words: &[&str]) -> anyhow::Result<Exit> {
        let exit = self.try_run(words).await?;
        ensure!(exit.code == 0, "{words:?}: {exit:?}");
        Ok(exit)
    }

    /// Runs `work` as one process of a device.
    pub(super) async fn as_process<T>(
        &self,
        device: &SimInstallation,
        work: impl AsyncFnOnce(Environment, VaultFolder) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let (environment, sockets) = self.processes.environments(&self.cluster, device.ip);
        let folder = Home::at(device.home.clone()).vault("default")?;
        let result = simulated::on(device.host.clone(), Box::pin(work(environment(), folder))).await;
        sockets.close();
        result
    }

    /// Runs one iteration of the agent's loop. Returns the new notifications.
    pub(super) async fn run_agent(&mut self) -> anyhow::Result<Vec<Notification>> {
        let vault = self.vault.clone();
        let clock = self.processes.clock(&self.cluster);
        let settings = AgentSettings::read(&vault)?.context("no settings")?;
        let next =
            NextRun::at(clock(), &TimeZone::UTC, &settings, &AgentJournal::read(&vault), RunConditions::default());
        if next.due_ms <= clock() {
            self.run(&["agent", "work"]).await?;
            tracing::info!(run = ?AgentJournal::read(&vault).runs.last());
        }
        if NotificationState::read(&vault).is_check_due(&AgentJournal::read(&vault), clock()) {
            self.run(&["agent", "look"]).await?;
        }
        let mut told = NotificationState::read(&vault);
        let notices =
            told.outbox.drain(..).inspect(|letter| tracing::info!(?letter)).map(|it| it.notification).collect();
        told.write(&vault)?;
        Ok(notices)
    }

    /// Advances the clock to `time` after the last full hour, and drops the packets in flight.
    pub(super) async fn advance_clock(&mut self, time: Duration) {
        self.cluster.network.drop_all_packets();
        tokio::time::advance(time - Duration::from_millis(self.cluster.clock()() % 3_600_000)).await;
    }
}
