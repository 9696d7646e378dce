//! A locked machine that nobody looks at: the agent's own commands, twice a day, among friends who sleep.
//!
//! Each month its disk is absent for a day, and all machines are off for four. The user rewrites one file each day.

use std::fs;
use std::time::Duration;

use anyhow::{Context, ensure};
use jiff::tz::TimeZone;
use potluck::cli::Exit;
use potluck::session::{Home, VaultFolder};
use potluck_engine::agent::{AgentFile, Circumstances, Journal, Next, Settings, Told};
use tokio::task::LocalSet;

use super::members::text;
use super::processes::{Device, Processes, objects};
use crate::cluster::{SimCluster, quick};
use crate::sim::{self, NetConfig, Network};
use crate::vaults::{noise, used};

/// The bytes that change each day.
pub const DAILY_BYTES: u64 = 100_000;

const MACHINES: usize = 4;
const DAY: Duration = Duration::from_secs(86_400);

/// The webhook is no address, so each notice stays in the outbox.
const SETTINGS: &str = "thin = true\n[notify]\nwebhook = 'nowhere'";

/// What has come of it.
#[derive(Debug, Default)]
pub struct Year {
    /// The day and the cause of each notice.
    pub notices: Vec<(u32, String)>,
    /// The snapshots, and the bytes on all nodes, at the end of each 30 days.
    pub months: Vec<(usize, u64)>,
}

struct Desk {
    cluster: SimCluster,
    processes: Processes<()>,
    device: Device,
}

/// Lives so many months of 30 days. The vault's delay is 3 days.
pub fn unattended(seed: u64, months: u32) -> anyhow::Result<Year> {
    let life = move |network| async move { LocalSet::new().run_until(live(network, seed, 30 * months)).await };
    let run = move || sim::run(seed, NetConfig::homes(), DAY * 31 * months, life);
    std::thread::Builder::new().stack_size(super::STACK).spawn(run)?.join().ok().context("the life has panicked")?
}

async fn live(network: Network, seed: u64, days: u32) -> anyhow::Result<Year> {
    let usual = potluck_node::config::Settings { http: quick().http, capacity: quick().capacity, ..Default::default() };
    let mut cluster = SimCluster::found(network, seed, usual).await?;
    cluster.grow(MACHINES, MACHINES).await?;
    cluster.settled(Duration::from_secs(120)).await?;
    let (top, token) = (cluster.new_folder()?, cluster.invite(true).await?.to_string());
    let device = Device { host: "desk".into(), ip: cluster.new_ip(), home: top.join("keys") };
    let (vault, sheet, files) =
        (Home::at(device.home.clone()).vault("default")?, text(&top.join("sheet")), top.join("files"));
    let (mut desk, mut year) = (Desk { cluster, processes: Processes::new(seed), device }, Year::default());
    desk.run(&["vault", "create", &token, "--no-passphrase", "--sheet", &sheet]).await?;
    desk.run(&["vault", "lock", "--words", &sheet]).await?;
    desk.run(&["vault", "delay", "3d", "--words", &sheet]).await?;
    fs::write(vault.nightly_profile(), format!("[backup]\npaths = [{:?}]\n", text(&files)))?;
    fs::write(vault.path().join("agent.toml"), SETTINGS)?;
    for half in 0..2 * days {
        let day = half / 2;
        fs::create_dir_all(&files)?;
        fs::write(files.join(format!("day-{day}")), noise(day.into(), DAILY_BYTES as usize))?;
        for number in 0..MACHINES {
            let sleeps = (20..24).contains(&(day % 30)) || (half % 3 != 2 && half as usize / 3 % MACHINES == number);
            match (sleeps, desk.cluster.node(number).is_some()) {
                (true, true) => desk.cluster.stop(number).await,
                (false, false) => desk.cluster.start(number).await?,
                _ => {}
            }
        }
        tokio::time::sleep(Duration::from_secs(60)).await;
        if day % 30 == 10 {
            fs::rename(&files, top.join(format!("absent-{half}")))?;
        }
        year.notices.extend(desk.wake(&vault).await?.into_iter().map(|cause| (day, cause)));
        if half % 60 == 59 {
            desk.run(&["check", "--read-data"]).await?;
            year.months.push((objects(&desk.run(&["snapshots"]).await?).len(), used(&desk.cluster)));
        }
        files.exists().then(|| fs::remove_dir_all(&files)).transpose()?;
        desk.cluster.network.lose_all();
        tokio::time::advance(DAY / 2 - Duration::from_millis(desk.cluster.clock()() % 3_600_000)).await;
    }
    Ok(year)
}

impl Desk {
    async fn run(&mut self, words: &[&str]) -> anyhow::Result<Exit> {
        self.processes.command(&self.cluster, &self.device, words, ());
        let (.., exit) = self.processes.ended().await.context("no process")?;
        ensure!(exit.code == 0, "{words:?}: {exit:?}");
        Ok(exit)
    }

    /// Does what the agent's loop does. Returns the causes of the new notices.
    async fn wake(&mut self, vault: &VaultFolder) -> anyhow::Result<Vec<String>> {
        let (clock, settings) = (self.cluster.clock(), Settings::read(vault)?.context("no settings")?);
        if Next::at(clock(), &TimeZone::UTC, &settings, &Journal::read(vault), Circumstances::default()).due_ms
            <= clock()
        {
            self.run(&["agent", "work"]).await?;
            tracing::info!(run = ?Journal::read(vault).runs.last());
        }
        if Told::read(vault).is_look_due(&Journal::read(vault), clock()) {
            self.run(&["agent", "look"]).await?;
        }
        let mut told = Told::read(vault);
        let causes =
            told.outbox.drain(..).inspect(|letter| tracing::info!(?letter)).map(|letter| letter.notice.cause).collect();
        told.write(vault)?;
        Ok(causes)
    }
}
