//! Simulates membership changes: a cluster (*club* in the code) grows from one member to eight and shrinks to three.
//!
//! Each member (a `ClusterMember`) has one machine that runs a node, and a locked vault that fills half of the member's
//! share. A member's *room* is the number of file bytes that the share can hold. A *remedy* is the action that `status`
//! proposes for a problem. `changes` contains the members' decisions, `accidents` the failures of their machines,
//! `members` their backups and remedies, and `forecast` the check of previews. Vaults run the real commands, and nodes
//! receive the admin requests that their commands would send. These rules are checked:
//!
//! 1. A join stops no backups, and leaves every member at least a third of their room.
//! 2. A holiday changes neither the scheme nor the others' room. When a machine returns after months, so does the
//!    scheme. A holiday stops backups only if repair needs all of a small disk for data without a spare shard. `status`
//!    must then name that cause and the capacity that would help, and with that capacity the backups resume.
//! 3. A departure stops a backup only if its preview or a notification has warned of that.
//! 4. After any change, all backups resume within a day if the members apply the remedies. A member whose machine stays
//!    off for months is notified that the share is running out.
//! 5. A preview predicts the scheme, and the room of each member with a reliable machine to within 5 %.
//! 6. A disk that other files fill counts as smaller after some hours, and its owner is notified. Once freed, it counts
//!    in full again.
//! 7. The recovery phrase can retire a dead machine and admit its replacement. A stolen machine is reported to those
//!    who can evict it.
//! 8. No data is lost.

mod accidents;
mod changes;
mod forecast;
mod members;

use std::collections::BTreeSet;
use std::time::Duration;

use potluck_proto::stripe::Scheme;
use rand::RngExt;
use rand::rngs::StdRng;

use self::members::ClusterMember;
use super::desk::{self, ComputerFixture, DAY};
use super::{EventLog, LifeSeed};

const MB: u64 = 1_000_000;

/// The ring weights each disk as if it were this many times larger.
const SCALE: u64 = 20_000;

/// In days. This exceeds the vetting period, the deletion grace period, and the absence after which a node is lost.
const MONTH: u32 = 31;

/// The limit on a run's length, in days.
const DAYS: u32 = 3000;

/// The results of a run.
#[derive(Debug, Default)]
pub struct MembershipReport {
    /// Each change, with the resulting scheme, and the faults.
    pub chronicle: EventLog,
    /// The remedies that were carried out.
    pub remedies: BTreeSet<String>,
    /// How often a member's room was compared with a preview.
    pub capacities_compared: u32,
    /// How many files were compared after a restore.
    pub files_compared: u32,
    /// The bytes that the founder uploaded again while the cluster grew, per byte of its files.
    pub founder_recodes: f64,
}

struct MembershipLife {
    desk: ComputerFixture,
    /// The founder comes first, until it leaves.
    members: Vec<ClusterMember>,
    /// If set, all disks are equal, the founder adds hardly any data, and no accident happens while the cluster grows.
    is_plain: bool,
    /// The scheme that a member has last chosen explicitly.
    chosen: Option<Scheme>,
    seed: LifeSeed,
    step: usize,
    rng: StdRng,
    report: MembershipReport,
}

/// Simulates a cluster that grows to `most` members and shrinks again. With every tenth seed, all disks are equal.
pub fn live(seed: &LifeSeed, most: usize) -> anyhow::Result<MembershipReport> {
    desk::simulate("club", seed.seed, DAYS, async |network, top| {
        potluck_proto::placement::ring::MODEL_SCALE.set(SCALE);
        let mut life =
            MembershipLife::found(ComputerFixture::set_up(network, top, seed.seed, 1, "30d").await?, seed).await?;
        if let Err(error) = life.grow_and_shrink(most).await {
            life.fault("the life cannot go on", format!("{error:#}"));
        }
        life.report.chronicle.trace = life.desk.cluster.network.trace();
        Ok(life.report)
    })
}

impl MembershipLife {
    async fn found(desk: ComputerFixture, seed: &LifeSeed) -> anyhow::Result<Self> {
        let mut life = Self {
            desk,
            members: Vec::new(),
            is_plain: seed.seed.is_multiple_of(10),
            chosen: None,
            seed: seed.clone(),
            step: 0,
            rng: seed.rng(0),
            report: MembershipReport::default(),
        };
        let capacity = life.pick_disk_size();
        life.enrol("zone-0", 0, capacity, life.desk.sheet())?;
        life.desk.cluster.give_share(life.desk.vault.settings()?.vault, 0).await?;
        life.desk.cluster.delegate(0).await?;
        life.set_capacity(0, capacity).await?;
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
        self.report.founder_recodes = self.members[0].recoded as f64 / self.members[0].bytes as f64;
        for among in (4..=most).rev() {
            if self.takes_next_step() && self.members.len() > 3 {
                let other = self.rng.random_range(1..self.members.len());
                match self.rng.random_range(0..3) {
                    _ if among == founder_leaves_among => self.leave(0).await?,
                    0 if self.tolerates_a_failure().await? => self.vanish(other).await?,
                    _ => self.leave(other).await?,
                }
            }
            self.perhaps_an_accident().await?;
        }
        for at in 0..self.members.len() {
            self.compare_files(at).await?;
        }
        Ok(())
    }

    /// Advances to the next step, and returns whether the seed includes it.
    fn takes_next_step(&mut self) -> bool {
        self.step += 1;
        self.rng = self.seed.rng(self.step);
        self.seed.has(self.step)
    }

    async fn perhaps_an_accident(&mut self) -> anyhow::Result<()> {
        if !self.takes_next_step() {
            return Ok(());
        }
        let at = self.rng.random_range(0..self.members.len());
        match self.rng.random_range(0..12) {
            0 | 1 if self.tolerates_a_failure().await? => self.die_and_replace(at).await,
            2 => self.resize(at).await,
            3..=5 if self.members.len() > 2 && self.tolerates_a_failure().await? => self.go_away(at).await,
            6 => self.fill_disk(at).await,
            7 if self.members.len() > 2 && self.tolerates_a_failure().await? => self.steal(at).await,
            _ => Ok(()),
        }
    }

    /// Picks a disk size. Sizes differ by up to a factor of six.
    fn pick_disk_size(&mut self) -> u64 {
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
        self.desk.advance_clock(DAY * days).await;
        // A node's slowest background loops run once a minute.
        tokio::time::sleep(Duration::from_secs(if days > 1 { 65 } else { 0 })).await;
        self.settle().await;
    }
}
