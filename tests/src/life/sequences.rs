//! Seeded sequences of what one member with two computers does and suffers, followed by nights of thinning.
//!
//! `script` draws the events. `events` carries them out with the real commands, on the `computers` and their `files`.
//! The `model` says what the vault owes, and `checks` hold the vault to that:
//!
//! 1. Each owed version comes back, from the club or by way of the copy.
//! 2. The latest backup has the computer's files, and those of its absent disk. It has rot only if the member is told.
//! 3. An erased file is in no backup, until the erasure is undone or a computer stores it again.
//! 4. The answer is no Yes while a disk is absent, another computer has erased this one's files, or owed data is lost.
//! 5. No folder counts as absent without a cause.

mod checks;
mod computers;
mod events;
mod files;
mod model;
mod script;

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

use self::computers::OwnComputer;
use self::events::OpenGift;
use self::model::VaultModel;
pub use self::script::SequenceEvent;
use super::desk::{self, Computer, DAY, Desk};
use super::members::text;
use super::{Chronicle, LifeSeed};

const MACHINES: usize = 4;

/// The scheme of new data, and that of a recode. With both, the lists of files are plain copies.
const WEAK_SCHEME: &str = "2+1";
const STRONG_SCHEME: &str = "2+2";

/// The days before each of the last nights. They outlast the vault's delay, and then the 90 days of a deleted file.
const LAST_PAUSES: [u32; 8] = [31, 1, 1, 70, 1, 1, 1, 40];

/// No sequence takes more days.
const DAYS: u32 = 1000;

/// What a sequence has shown.
#[derive(Debug, Default)]
pub struct SequenceReport {
    /// Its events and faults.
    pub chronicle: Chronicle,
    /// The events that have followed one another, with at most a night in between.
    pub pairs: BTreeSet<[SequenceEvent; 2]>,
    /// How many files were compared after a restore.
    pub compared: usize,
    /// How many backups were thinned out.
    pub thinned: usize,
    /// How often the answer was Yes.
    pub yeses: usize,
}

struct SequenceLife {
    desk: Desk,
    /// The computer on the desk, and the member's other one.
    here: OwnComputer,
    other: OwnComputer,
    /// The computer of the member who gets the gifts.
    friend: Computer,
    gift: Option<OpenGift>,
    model: VaultModel,
    rng: StdRng,
    report: SequenceReport,
}

/// Lives a sequence.
pub fn live(seed: &LifeSeed) -> anyhow::Result<SequenceReport> {
    desk::simulate("sequence", seed.seed, DAYS, async |network, top| {
        let desk = Desk::set_up(network, top, seed.seed, MACHINES, "30d").await?;
        let mut life = SequenceLife::set_up(desk, seed.rng(1000)).await?;
        if let Err(error) = life.follow(seed).await {
            life.fault("the life cannot go on", format!("{error:#}"));
        }
        life.report.chronicle.trace = life.desk.cluster.network.trace();
        Ok(life.report)
    })
}

impl SequenceLife {
    async fn set_up(mut desk: Desk, rng: StdRng) -> anyhow::Result<Self> {
        desk.run(&["vault", "scheme", WEAK_SCHEME]).await?;
        desk.cluster.give_share(desk.vault.profile()?.vault, 0).await?;
        let mut friend = desk.buy("friend")?;
        desk.swap(&mut friend);
        let token = desk.cluster.invite(true).await?.to_string();
        desk.create_vault(&token, &text(&desk.top.join("friends-sheet"))).await?;
        desk.cluster.give_share(desk.vault.profile()?.vault, 1).await?;
        desk.swap(&mut friend);
        let mut life = Self {
            here: OwnComputer::new(desk.computer(), true),
            other: OwnComputer::new(desk.buy("laptop")?, false),
            desk,
            friend,
            gift: None,
            model: VaultModel::default(),
            rng,
            report: SequenceReport::default(),
        };
        life.set_computers_up().await?;
        Ok(life)
    }

    async fn follow(&mut self, seed: &LifeSeed) -> anyhow::Result<()> {
        self.night(1).await?;
        let mut last = None;
        for (step, event) in script::draw(seed).into_iter().enumerate().filter(|(step, _)| seed.has(*step)) {
            self.rng = seed.rng(step);
            if self.rng.random_ratio(2, 3) != self.here.is_first {
                self.change_seats()?;
            }
            self.report.chronicle.event(step, format!("{event:?} on {}", self.desk.device.host));
            if event == SequenceEvent::Night {
                self.night(1).await?;
            } else {
                let happened = self.happen(event).await?.then_some(event);
                self.report.pairs.extend(last.zip(happened).map(<[_; 2]>::from));
                last = happened;
            }
            self.check_lists().await?;
        }
        self.rng = seed.rng(1001);
        for days in LAST_PAUSES {
            self.night(days).await?;
            self.check_lists().await?;
        }
        self.update_copy().await?;
        self.check_contents().await?;
        self.count_thinned().await
    }

    /// So many days pass, and then both agents run.
    async fn night(&mut self, days: u32) -> anyhow::Result<()> {
        self.receive_gift_that_ends_within(days).await?;
        self.desk.sleep(DAY * days).await;
        tokio::time::sleep(Duration::from_secs(20)).await;
        self.back_up().await?;
        self.change_seats()?;
        self.back_up().await
    }

    fn now_ms(&self) -> u64 {
        self.desk.cluster.clock()()
    }

    fn fault(&mut self, kind: &'static str, example: String) {
        let now = jiff::Timestamp::from_millisecond(self.now_ms().cast_signed()).unwrap_or_default();
        self.report.chronicle.fault(kind, format!("{} at {now}: {example}", self.desk.device.host));
    }
}
