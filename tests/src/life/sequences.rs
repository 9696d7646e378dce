//! Tests how features interact: one user with two computers goes through a random *sequence* of events, followed by
//! months of nightly backups that apply retention.
//!
//! `script` generates the events, and `events` runs them with the real commands on the `computers` and their `files`.
//! Commands run on the computer that is currently *on the desk*. The `model` tracks which file versions are *owed*,
//! that is, must be restorable. `checks` compares the vault with the model:
//!
//! 1. Each owed version can be restored, from the cluster or with the help of the copy.
//! 2. The latest backup has the computer's files, including those of an absent disk. It contains a corrupted file only
//!    if the user was notified.
//! 3. An erased file is in no backup, until the erase is undone or a computer stores the file again.
//! 4. The verdict is not Yes while a disk is absent, another computer has erased this one's files, or owed data is
//!    lost.
//! 5. No folder counts as absent without a cause.
//!
//! Daily `work` happens between those events: `programs` change the `contents` of the disks and of both computers'
//! `mounts`. A *file group* is a set of files that is only consistent as a whole, such as a database and its log.
//! `invariants` compares all contents before and after each event:
//!
//! 6. Contents that were on a disk or readable in the vault still exist, unless the user deleted them deliberately.
//! 7. Every file group is in a state that one computer really had. Reading a group does not change it.
//! 8. An undelete restores deleted files. It reverts other files only after a mass rewrite, or with `--revert`. A
//!    recovery from theft undoes the thief's changes.
//! 9. An edit follows another computer's rename, or is reported as a conflict.

mod checks;
mod computers;
mod contents;
mod events;
mod files;
mod invariants;
mod model;
mod mounts;
mod programs;
mod script;
mod work;

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

use self::computers::OwnComputer;
use self::events::OpenGift;
use self::invariants::ContentLedger;
use self::model::VaultModel;
pub use self::script::SequenceEvent;
use self::work::OfflinePeriod;
use super::desk::{self, Computer, ComputerFixture, DAY};
use super::members::path_string;
use super::{EventLog, LifeSeed};

const MACHINES: usize = 4;

/// The schemes for new data and for a recode. With both, metadata is stored as plain replicas.
const WEAK_SCHEME: &str = "2+1";
const STRONG_SCHEME: &str = "2+2";

/// The days before each of the final nights. In sum they exceed the deletion grace period, and then the 90 days for
/// which a deleted file is retained.
const LAST_PAUSES: [u32; 8] = [31, 1, 1, 70, 1, 1, 1, 40];

/// The limit on a sequence's length, in days.
const DAYS: u32 = 1000;

/// The results of a sequence.
#[derive(Debug, Default)]
pub struct SequenceReport {
    /// Its events and faults.
    pub chronicle: EventLog,
    /// The events that have followed one another, with only nights and daily work in between.
    pub pairs: BTreeSet<[SequenceEvent; 2]>,
    /// How many files were compared after a restore.
    pub compared: usize,
    /// How many backups were removed by retention.
    pub removed_by_retention: usize,
    /// How often the verdict was Yes.
    pub yeses: usize,
}

struct SequenceLife {
    desk: ComputerFixture,
    /// The computer on the desk, and the member's other one.
    here: OwnComputer,
    other: OwnComputer,
    /// The computer of the member who receives the gifts.
    friend: Computer,
    gift: Option<OpenGift>,
    offline: Option<OfflinePeriod>,
    model: VaultModel,
    ledger: ContentLedger,
    rng: StdRng,
    report: SequenceReport,
}

/// Generates a sequence from the seed, and runs it.
pub fn live(seed: &LifeSeed) -> anyhow::Result<SequenceReport> {
    let steps = script::draw(seed).into_iter().enumerate().filter(|(step, _)| seed.has(*step));
    live_steps(seed.seed, &Vec::from_iter(steps))
}

/// Runs the given events. The seed and each event's step number determine its details.
pub fn live_steps(seed: u64, steps: &[(usize, SequenceEvent)]) -> anyhow::Result<SequenceReport> {
    let seed = &LifeSeed::whole(seed);
    desk::simulate("sequence", seed.seed, DAYS, async |network, top| {
        let desk = ComputerFixture::set_up(network, top, seed.seed, MACHINES, "30d").await?;
        let mut life = SequenceLife::set_up(desk, seed.rng(1000)).await?;
        if let Err(error) = life.follow(seed, steps).await {
            life.fault("the life cannot go on", format!("{error:#}"));
        }
        life.report.chronicle.trace = life.desk.cluster.network.trace();
        Ok(life.report)
    })
}

impl SequenceLife {
    async fn set_up(mut desk: ComputerFixture, rng: StdRng) -> anyhow::Result<Self> {
        desk.run(&["vault", "scheme", WEAK_SCHEME]).await?;
        desk.cluster.give_share(desk.vault.settings()?.vault, 0).await?;
        let mut friend = desk.new_computer("friend")?;
        desk.swap(&mut friend);
        let token = desk.cluster.invite(true).await?.to_string();
        desk.create_vault(&token, &path_string(&desk.top.join("friends-sheet"))).await?;
        desk.cluster.give_share(desk.vault.settings()?.vault, 1).await?;
        desk.swap(&mut friend);
        let mut life = Self {
            here: OwnComputer::new(desk.computer(), true),
            other: OwnComputer::new(desk.new_computer("laptop")?, false),
            desk,
            friend,
            gift: None,
            offline: None,
            model: VaultModel::default(),
            ledger: ContentLedger::default(),
            rng,
            report: SequenceReport::default(),
        };
        life.set_computers_up().await?;
        Ok(life)
    }

    async fn follow(&mut self, seed: &LifeSeed, steps: &[(usize, SequenceEvent)]) -> anyhow::Result<()> {
        self.night(1).await?;
        let mut last = None;
        for &(step, event) in steps {
            self.rng = seed.rng(step);
            if self.rng.random_ratio(2, 3) != self.here.is_first {
                self.switch_computers()?;
            }
            self.report.chronicle.event(step, format!("{event:?} on {}", self.desk.device.host));
            if event == SequenceEvent::Night {
                self.night(1).await?;
            } else if SequenceEvent::PAIRED.contains(&event) {
                let happened = self.apply_event(event).await?.then_some(event);
                self.report.pairs.extend(last.zip(happened).map(<[_; 2]>::from));
                last = happened;
            } else {
                self.apply_event(event).await?;
            }
            if event.may_change_snapshots() {
                if self.is_offline() {
                    self.switch_computers()?;
                }
                self.check_lists().await?;
            }
        }
        self.rng = seed.rng(1001);
        for days in LAST_PAUSES {
            self.night(days).await?;
            self.check_lists().await?;
        }
        self.update_copy().await?;
        self.audit().await?;
        self.check_contents().await?;
        self.count_removed_by_retention().await
    }

    /// Skips `days` days, and runs both agents. A computer may stay offline for one night, and then makes no backup.
    async fn night(&mut self, days: u32) -> anyhow::Result<()> {
        if self.offline.is_some() && (days > 1 || self.rng.random()) {
            self.reconnect().await?;
        }
        self.receive_gift_that_ends_within(days).await?;
        self.desk.advance_clock(DAY * days).await;
        tokio::time::sleep(Duration::from_secs(20)).await;
        if !self.is_offline() {
            self.back_up().await?;
        }
        self.switch_computers()?;
        if !self.is_offline() {
            self.back_up().await?;
        }
        self.audit().await
    }

    fn now_ms(&self) -> u64 {
        self.desk.cluster.clock()()
    }

    fn fault(&mut self, kind: &'static str, example: String) {
        let now = jiff::Timestamp::from_millisecond(self.now_ms().cast_signed()).unwrap_or_default();
        self.report.chronicle.fault(kind, format!("{} at {now}: {example}", self.desk.device.host));
    }
}
