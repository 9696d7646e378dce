//! Simulates months of an unattended computer with a locked vault. Its agent wakes twice a day, and the nodes take
//! turns being off.
//!
//! Each month the backed-up folder is absent for a day, and all nodes are off for four. One file is rewritten every
//! day.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use super::desk::{self, ComputerFixture, DAY, write_dated};
use super::members::path_string;
use super::processes::objects;
use crate::sim::Network;
use crate::vaults::{noise, used};

/// The bytes that change each day.
pub const DAILY_BYTES: u64 = 100_000;

const MACHINES: usize = 4;

/// The results of a run.
#[derive(Debug, Default)]
pub struct UnattendedReport {
    /// The day and the cause of each notification.
    pub notices: Vec<(u32, String)>,
    /// The number of snapshots, and the bytes on all nodes, at the end of each month.
    pub months: Vec<(usize, u64)>,
}

/// Simulates `months` months of 30 days. The vault's deletion grace period is 3 days.
pub fn unattended(seed: u64, months: u32) -> anyhow::Result<UnattendedReport> {
    desk::simulate("unattended", seed, 30 * months, |network, top| live(network, top, seed, 30 * months))
}

async fn live(network: Network, top: PathBuf, seed: u64, days: u32) -> anyhow::Result<UnattendedReport> {
    let mut desk = ComputerFixture::set_up(network, top, seed, MACHINES, "3d").await?;
    let mut year = UnattendedReport::default();
    let top = desk.top.clone();
    let files = desk.top.join("files");
    fs::write(desk.vault.nightly_profile(), format!("[backup]\npaths = [{:?}]\n", path_string(&files)))?;
    for half in 0..2 * days {
        let day = half / 2;
        write_dated(&files.join("diary"), &noise(day.into(), DAILY_BYTES as usize), day.into())?;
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
        year.notices.extend(desk.run_agent().await?.into_iter().map(|notice| (day, notice.cause)));
        if half % 60 == 59 {
            desk.run(&["check", "--read-data"]).await?;
            year.months.push((objects(&desk.run(&["snapshots"]).await?).len(), used(&desk.cluster)));
        }
        files.exists().then(|| fs::remove_dir_all(&files)).transpose()?;
        desk.advance_clock(DAY / 2).await;
    }
    Ok(year)
}
