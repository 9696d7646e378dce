//! Simulates weeks of a vault and its copy on an external disk, with backups, prunes, interrupted updates of the copy,
//! and days on which the disk is unplugged.
//!
//! It checks two rules. The copy alone restores the files of its last complete update. The copy also retains every
//! state that it had within the vault's deletion grace period.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::ensure;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::desk::{self, ComputerFixture, DAY, write_dated};
use super::members::path_string;
use super::processes::field;
use crate::sim::Network;
use crate::vaults::noise;

const GRACE_PERIOD_DAYS: u32 = 8;

type Files = BTreeMap<String, Vec<u8>>;

/// Coverage counters of a run.
#[derive(Debug, Default)]
pub struct CopyCoverage {
    /// Updates that ended without a new state.
    pub cut_short: u32,
    /// Stripes that were deleted from the copy.
    pub deleted: u64,
}

/// Simulates `days` days. A violated rule is returned as an error.
pub fn live(seed: u64, days: u32) -> anyhow::Result<CopyCoverage> {
    desk::simulate("copies", seed, days, |network, top| weeks(network, top, seed, days))
}

fn files_in(folder: &Path) -> std::io::Result<Files> {
    let file = |entry: fs::DirEntry| Ok((path_string(entry.file_name().as_ref()), fs::read(entry.path())?));
    fs::read_dir(folder)?.map(|entry| file(entry?)).collect()
}

/// Restores from the copy alone, with the additional arguments `more`, and returns the files.
async fn restored(desk: &mut ComputerFixture, more: &[&str]) -> anyhow::Result<Files> {
    let [copy, sheet, target] = ["copy", "sheet", "restored"].map(|name| path_string(&desk.top.join(name)));
    desk.run(&[&["restore", "--flat", "--from", &copy, "--words", &sheet, "--target", &target], more].concat()).await?;
    let files = files_in(target.as_ref())?;
    Ok(fs::remove_dir_all(target).map(|()| files)?)
}

async fn weeks(network: Network, top: PathBuf, seed: u64, days: u32) -> anyhow::Result<CopyCoverage> {
    let mut desk = ComputerFixture::set_up(network, top, seed, 3, &format!("{GRACE_PERIOD_DAYS}d")).await?;
    let mut rng = StdRng::seed_from_u64(seed);
    let [home, copy, drawer] = ["home", "copy", "drawer"].map(|name| desk.top.join(name));
    fs::create_dir(&home)?;
    // `states` has an entry for each state of the copy: its day, a time at which it was the newest, and its files.
    let mut seen = CopyCoverage::default();
    let mut states = Vec::<(u32, u64, Files)>::new();
    for day in 0..days {
        tokio::time::sleep(Duration::from_secs(20)).await;
        let size = if rng.random_ratio(1, 4) { 1_200_000 } else { 80_000 };
        write_dated(&home.join(day.to_string()), &noise(rng.random(), size), day.into())?;
        day.checked_sub(2).map(|old| fs::remove_file(home.join(old.to_string()))).transpose()?;
        let is_away = day > 0 && rng.random_ratio(1, 3);
        is_away.then(|| fs::rename(&copy, &drawer)).transpose()?;
        desk.run(&["backup", &path_string(&home)]).await?;
        if rng.random_ratio(1, 2) {
            desk.run(&["forget", "--keep-last", "1", "--prune"]).await?;
        }
        is_away.then(|| fs::rename(&drawer, &copy)).transpose()?;
        let files = files_in(&home)?;
        let is_cut = day > 0 && rng.random_ratio(1, 3);
        if is_cut {
            desk.processes.command(&desk.cluster, &desk.device, &["copy", &path_string(&copy)], ());
            tokio::time::sleep(Duration::from_millis(rng.random_range(1..700))).await;
            desk.processes.interrupt(|()| true);
            desk.processes.ended().await;
        } else {
            seen.deleted += field(&desk.run(&["copy", &path_string(&copy)]).await?, "deleted").as_u64().unwrap_or(0);
        }
        let got = restored(&mut desk, &[]).await?;
        if got == files {
            states.push((day, desk.cluster.clock()() + 60_000, files));
        } else {
            ensure!(is_cut && states.last().is_some_and(|last| last.2 == got), "day {day}: the copy has other files");
            seen.cut_short += 1;
        }
        if let Some((made, time_ms, files)) = states.iter().find(|(made, ..)| made + GRACE_PERIOD_DAYS > day) {
            let time = jiff::Timestamp::from_millisecond(*time_ms as i64)?.to_string();
            ensure!(
                restored(&mut desk, &["--at", &time]).await? == *files,
                "day {day}: the state of day {made} is gone"
            );
        }
        desk.advance_clock(DAY).await;
    }
    Ok(seen)
}
