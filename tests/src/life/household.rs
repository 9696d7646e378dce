//! A seeded year of one home folder under the agent, with an oracle that judges files.
//!
//! `folder` has the files and what happens to them, and `judge` has the rules. The oracle sees only what a member sees:
//! the notices, and the results of `status`, `restore` and `find`.

mod databases;
mod folder;
mod judge;

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::Context;
use potluck_engine::agent::{AgentFile, Journal, Outcome};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::folder::{Folder, Trouble};
use self::judge::Judge;
use super::desk::{self, DAY, Desk};
use crate::sim::Network;

/// With two others, a device can tell that its own clock is wrong.
const MACHINES: usize = 3;

/// Bytes of files that the vault's quota has room for.
const ROOM: u64 = 24 << 20;

const DAY_MS: i64 = DAY.as_millis() as i64;

/// What a year has shown.
#[derive(Debug, Default)]
pub struct Household {
    /// Each kind of fault, with the number of days that had it and the first example.
    pub faults: BTreeMap<&'static str, (u32, String)>,
    /// The day and the cause of each notice.
    pub notices: Vec<(u32, String)>,
    /// How many files were compared after a restore, and how many vanished ones were looked for.
    pub judged: (u64, u64),
    /// The most days in a row on which small files had no room, although no films came.
    pub crowded_days: u32,
}

/// Lives so many days. Without `has_trouble` the member only adds, edits and deletes a few files.
pub fn live(seed: u64, days: u32, has_trouble: bool) -> anyhow::Result<Household> {
    desk::simulate(seed, days, move |network| year(network, seed, days, has_trouble))
}

async fn year(network: Network, seed: u64, days: u32, has_trouble: bool) -> anyhow::Result<Household> {
    let (mut desk, mut rng) = (Desk::set_up(network, seed, MACHINES, "30d").await?, StdRng::seed_from_u64(seed));
    desk.run(&["vault", "scheme", "1+1"]).await?;
    let vault = desk.vault.profile()?.vault;
    desk.cluster.set_quota(vault, 2 * ROOM).await?;
    let (mut folder, mut judge) = (Folder::fill(&desk.top, rng.random())?, Judge::default());
    let mut off_until = 0;
    for day in 0..days {
        tokio::time::sleep(Duration::from_secs(20)).await;
        folder.begin_day(day)?;
        desk.processes.ahead_ms = 0;
        let event = if has_trouble && day > 2 { rng.random_range(0..150) } else { u32::MAX };
        tracing::info!(day, event, troubles = ?folder.troubles);
        let mut closes_after_ms = None;
        match event {
            0 | 1 => folder.begin(Trouble::Link)?,
            2 | 3 => folder.begin(Trouble::AbsentDisk)?,
            4 | 5 => folder.begin(Trouble::Download)?,
            6 | 7 => folder.begin(Trouble::RestlessFile)?,
            8 => folder.begin(Trouble::Films)?,
            9..=11 => folder.delete_many()?,
            12 | 13 => folder.scramble()?,
            14..=16 => folder.rename()?,
            17..=19 => folder.change_the_list(),
            20..=22 => desk.device.host = format!("desk-{day}.example"),
            23..=25 => desk.processes.ahead_ms = DAY_MS * [-9000, -40, 100, 4000][rng.random_range(0..4)],
            26 | 27 => off_until = day + rng.random_range(2..9),
            28..=33 => closes_after_ms = Some(rng.random_range(1..1500)),
            _ => {}
        }
        if day >= off_until {
            fs::write(desk.vault.nightly_profile(), folder.profile())?;
            let (before, run_before) = (folder.expected()?, last_run_ms(&desk));
            let writers = folder.start_writers();
            if let Some(after_ms) = closes_after_ms {
                shut_down_early(&mut desk, after_ms).await;
            }
            let notices = desk.wake().await?;
            writers.abort();
            writers.await.unwrap_or(Ok(())).context("the backup has harmed a program")?;
            let room =
                ROOM.saturating_sub((0..MACHINES).map(|it| desk.cluster.store(it).owned(&vault)).sum::<u64>() / 2);
            judge.hear(day, (&folder, &before), (room, desk.processes.ahead_ms != 0), notices);
            desk.processes.ahead_ms = 0;
            if last_run_ms(&desk) != run_before {
                judge.after_backup(&mut desk, &folder, before).await?;
            }
            judge.look_for_vanished(&mut desk, &mut rng).await?;
        }
        desk.sleep(DAY).await;
    }
    Ok(judge.end(has_trouble))
}

/// When the last run began whose backup was not cut short.
fn last_run_ms(desk: &Desk) -> Option<u64> {
    Journal::read(&desk.vault).runs.iter().rfind(|run| run.outcome != Outcome::PutOff).map(|run| run.begun_ms)
}

/// The lid closes so many milliseconds after a backup has begun. The agent goes on later that day.
async fn shut_down_early(desk: &mut Desk, after_ms: u64) {
    desk.processes.command(&desk.cluster, &desk.device, &["agent", "work"], ());
    tokio::time::sleep(Duration::from_millis(after_ms)).await;
    desk.processes.interrupt(|()| true);
    desk.processes.ended().await;
}
