//! A cluster's life: from one member to eight and back to three, with locked members whose shares are half full.
//!
//! `changes` has what the members decide, `accidents` what befalls their machines, and `members` what each does at
//! night and about its problems. Vaults run the real commands, and nodes get the calls that their commands send. The
//! oracle has these rules:
//!
//! 1. A join stops nobody's backups, and leaves everybody a third of their room.
//! 2. A holiday changes neither the scheme nor the others' room. After months away, a machine brings the scheme back.
//! 3. An exit stops a backup only if its preview or a notice has said so.
//! 4. After any change, all backups go on within a day if the members do what their problems say. A member whose
//!    machine stays off for months is told that the share runs out.
//! 5. A preview names the right scheme, and the room of each member who has served well within a twentieth.
//! 6. A filled disk counts as smaller after hours, and its owner is told. It counts again once it is freed.
//! 7. The words retire a dead machine and bring its successor. A stolen one is shown to those who can evict it.
//! 8. Nothing is lost.

mod accidents;
mod changes;
mod forecast;
mod members;

use std::collections::BTreeSet;
use std::time::Duration;

use potluck_proto::stripe::Scheme;
use rand::RngExt;
use rand::rngs::StdRng;

use self::members::Friend;
use super::desk::{self, DAY, Desk};
use super::{Chronicle, LifeSeed};

const MB: u64 = 1_000_000;

/// The ring weighs each disk as if it were so many times as large.
const SCALE: u64 = 20_000;

/// Longer than vetting, than the vaults' delay, and than an absence that counts as a loss.
const MONTH: u32 = 31;

/// No life takes more days.
const DAYS: u32 = 3000;

/// What a cluster's life has shown.
#[derive(Debug, Default)]
pub struct ClubReport {
    /// Each change, with the scheme after it.
    pub chronicle: Chronicle,
    /// The remedies that were carried out.
    pub remedies: BTreeSet<String>,
    /// How many members' rooms were compared with a forecast.
    pub rooms_compared: u32,
    /// How many files were compared after a restore.
    pub files_compared: u32,
    /// The bytes that the founder has uploaded again while the cluster grew, for each byte of its files.
    pub founder_recodes: f64,
}

struct ClubLife {
    desk: Desk,
    /// The founder comes first, until it leaves.
    friends: Vec<Friend>,
    /// All disks are equal, the founder adds hardly anything, and no machine dies while the cluster grows.
    is_plain: bool,
    /// What a person has last chosen.
    chosen: Option<Scheme>,
    seed: LifeSeed,
    step: usize,
    rng: StdRng,
    report: ClubReport,
}

/// Lives a cluster that grows to `most` members. That of each tenth seed has equal disks.
pub fn live(seed: &LifeSeed, most: usize) -> anyhow::Result<ClubReport> {
    desk::simulate("club", seed.seed, DAYS, async |network, top| {
        potluck_proto::placement::ring::MODEL_SCALE.set(SCALE);
        let mut life = ClubLife::found(Desk::set_up(network, top, seed.seed, 1, "30d").await?, seed).await?;
        if let Err(error) = life.grow_and_shrink(most).await {
            life.fault("the life cannot go on", format!("{error:#}"));
        }
        life.report.chronicle.trace = life.desk.cluster.network.trace();
        Ok(life.report)
    })
}

impl ClubLife {
    async fn found(desk: Desk, seed: &LifeSeed) -> anyhow::Result<Self> {
        let mut life = Self {
            desk,
            friends: Vec::new(),
            is_plain: seed.seed.is_multiple_of(10),
            chosen: None,
            seed: seed.clone(),
            step: 0,
            rng: seed.rng(0),
            report: ClubReport::default(),
        };
        let capacity = life.draw_disk();
        life.enrol("zone-0", 0, capacity, life.desk.sheet())?;
        life.desk.cluster.give_share(life.desk.vault.profile()?.vault, 0).await?;
        life.desk.cluster.delegate(0).await?;
        life.give(0, capacity).await?;
        life.fill_half_of_each_share().await?;
        Ok(life)
    }

    async fn grow_and_shrink(&mut self, most: usize) -> anyhow::Result<()> {
        let founder_leaves_among = self.rng.random_range(4..=most);
        for _ in 1..most {
            if self.takes_next_step() {
                self.join().await?;
                self.fill_half_of_each_share().await?;
            }
            if !self.is_plain {
                self.perhaps_an_accident().await?;
            }
        }
        self.report.founder_recodes = self.friends[0].recoded as f64 / self.friends[0].bytes as f64;
        for among in (4..=most).rev() {
            if self.takes_next_step() && self.friends.len() > 3 {
                let other = self.rng.random_range(1..self.friends.len());
                match self.rng.random_range(0..3) {
                    _ if among == founder_leaves_among => self.leave(0).await?,
                    0 if self.bears_a_loss().await? => self.vanish(other).await?,
                    _ => self.leave(other).await?,
                }
            }
            self.perhaps_an_accident().await?;
        }
        for at in 0..self.friends.len() {
            self.compare_files(at).await?;
        }
        Ok(())
    }

    fn takes_next_step(&mut self) -> bool {
        self.step += 1;
        self.rng = self.seed.rng(self.step);
        self.seed.has(self.step)
    }

    async fn perhaps_an_accident(&mut self) -> anyhow::Result<()> {
        if !self.takes_next_step() {
            return Ok(());
        }
        let at = self.rng.random_range(0..self.friends.len());
        match self.rng.random_range(0..12) {
            0 | 1 if self.bears_a_loss().await? => self.die_and_replace(at).await,
            2 => self.resize(at).await,
            3..=5 if self.friends.len() > 2 && self.bears_a_loss().await? => self.go_away(at).await,
            6 => self.fill_disk(at).await,
            7 if self.friends.len() > 2 && self.bears_a_loss().await? => self.steal(at).await,
            _ => Ok(()),
        }
    }

    /// Disks differ sixfold.
    fn draw_disk(&mut self) -> u64 {
        if self.is_plain { 16 * MB } else { [6, 12, 16, 16, 20, 24, 36][self.rng.random_range(0..7)] * MB }
    }

    fn fault(&mut self, kind: &'static str, example: String) {
        self.report.chronicle.fault(kind, example);
    }

    /// Lets the nodes run until no shard has moved for a while.
    async fn settle(&self) {
        let cluster = &self.desk.cluster;
        let held = || Vec::from_iter(cluster.running().map(|node| node.store().usage().live));
        for _ in 0..30 {
            let before = held();
            tokio::time::sleep(Duration::from_secs(35)).await;
            if held() == before {
                break;
            }
        }
    }

    async fn pass_days(&mut self, days: u32) {
        self.desk.sleep(DAY * days).await;
        // The slowest loops of a node take a minute.
        tokio::time::sleep(Duration::from_secs(if days > 1 { 65 } else { 0 })).await;
        self.settle().await;
    }
}
