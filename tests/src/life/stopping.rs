//! Interrupts uploads on a slow uplink, and measures in virtual time how long they take to stop.

use std::fs;
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::time::Instant;

use super::desk::{self, ComputerFixture, write_dated};
use super::members::path_string;
use crate::vaults::noise;

/// The uplink's rate in bytes per second. At this rate, uploading the file takes over half a minute.
const UPLINK: u64 = 125_000;
const FILE_BYTES: usize = 4 << 20;

/// Interrupts `backup`, `run` and `put`. Returns each command's name and the time from the signal to its exit.
pub fn on_a_slow_uplink(seed: u64) -> anyhow::Result<Vec<(String, Duration)>> {
    desk::simulate("stopping", seed, 1, |network, top| async move {
        let mut desk = ComputerFixture::set_up(network, top, seed, 2, "3d").await?;
        desk.cluster.network.limit_uplink(desk.device.ip, UPLINK, UPLINK / 2);
        let film = desk.top.join("film");
        write_dated(&film, &noise(seed, FILE_BYTES), 0)?;
        let film = path_string(&film);
        let profile = path_string(&desk.top.join("profile.toml"));
        fs::write(&profile, format!("[backup]\npaths = [{film:?}]\n"))?;
        let mut times = Vec::new();
        for words in [&["backup", &film][..], &["run", &profile], &["put", &film, "film"]] {
            desk.processes.command(&desk.cluster, &desk.device, words, ());
            tokio::time::sleep(Duration::from_secs(10)).await;
            let signalled = Instant::now();
            desk.processes.interrupt(|()| true);
            let (.., exit) = desk.processes.ended().await.context("no process")?;
            ensure!(exit.code == 130, "{words:?}: {exit:?}");
            times.push((words[0].to_owned(), signalled.elapsed()));
        }
        desk.cluster.network.limit_uplink(desk.device.ip, 100 * UPLINK, UPLINK);
        desk.run(&["backup", &film]).await?;
        desk.run(&["check", "--read-data"]).await?;
        Ok(times)
    })
}
