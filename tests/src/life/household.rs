//! Simulates a *household*: a year in which the agent backs up one user's home folder, with everyday mishaps.
//!
//! The user is called the *member*. `folder` models the files, and `computers` the changes of computer. A *trouble* is
//! a condition that keeps files out of backups for some days. The checks (the *oracle*) are in `judge` for files,
//! `problems` for notifications and remedies, and `history` for the web UI's lists. They use only what the member can
//! see: notifications, local disks, those lists, and the output of commands.

mod background;
mod computers;
mod databases;
mod folder;
mod history;
mod judge;
mod problems;

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use anyhow::Context;
use potluck_engine::nightly::{AgentFile, AgentJournal, RunOutcome};
use rand::RngExt;
use rand::rngs::StdRng;

use self::computers::Laptop;
use self::folder::{GapCause, UserFiles};
use self::judge::BackupChecker;
use self::problems::NotificationChecker;
use super::desk::{self, ComputerFixture, DAY};
use super::{EventLog, LifeSeed};

/// The number of nodes. A device needs two other clocks to detect that its own is wrong.
const MACHINES: usize = 3;

/// The bytes of files that fit into the vault's quota.
const QUOTA_FILE_BYTES: u64 = 24 << 20;

const DAY_MS: i64 = DAY.as_millis() as i64;

/// The results of a run.
#[derive(Debug, Default)]
pub struct HouseholdReport {
    /// The events and faults. An event's number is its day.
    pub chronicle: EventLog,
    /// The day and the cause of each notification.
    pub notifications: Vec<(u32, String)>,
    /// How many files were compared after a restore, and how many vanished files were searched for.
    pub judged: (u64, u64),
    /// The longest run of days on which small files did not fit into the quota, although no films were being added.
    pub crowded_days: u32,
    /// How many files were compared after being recovered on a new computer.
    pub moved: u64,
    /// The total number of entries in the lists of deleted files.
    pub deletions_listed: u64,
    /// The kinds of problems whose remedy was carried out.
    pub remedied: BTreeSet<String>,
    /// The kinds of problems whose remedy was skipped because it needs real processes.
    pub untried: BTreeSet<String>,
}

/// The simulated user's state.
struct HouseholdUser {
    desk: ComputerFixture,
    folder: UserFiles,
    judge: BackupChecker,
    /// The inbox of the computer on the desk.
    inbox: NotificationChecker,
    laptop: Option<Laptop>,
    rng: StdRng,
    day: u32,
}

/// A random event of one day.
#[derive(Debug)]
enum Mishap {
    Begins(GapCause),
    ManyDeleted,
    Scrambled,
    PhotosMoved,
    ListChanged,
    ExclusionChanged,
    HostRenamed,
    ClockAhead { days: i64 },
    SwitchedOff { days: u32 },
    LidClosed { after_ms: u64 },
}

impl Mishap {
    /// Picks the day's mishap. About one day in four has one.
    fn draw(rng: &mut StdRng) -> Option<Self> {
        Some(match rng.random_range(0..150) {
            0 | 1 => Self::Begins(GapCause::Link),
            2 | 3 => Self::Begins(GapCause::AbsentDisk),
            4 | 5 => Self::Begins(GapCause::Download),
            6 | 7 => Self::Begins(GapCause::RestlessFile),
            8 => Self::Begins(GapCause::Films),
            9..=11 => Self::ManyDeleted,
            12 | 13 => Self::Scrambled,
            14..=16 => Self::PhotosMoved,
            17..=19 => Self::ListChanged,
            20..=22 => Self::HostRenamed,
            23..=25 => Self::ClockAhead { days: [-9000, -40, 100, 4000][rng.random_range(0..4)] },
            26 | 27 => Self::SwitchedOff { days: rng.random_range(2..9) },
            28..=33 => Self::LidClosed { after_ms: rng.random_range(1..1500) },
            34 => Self::Begins(GapCause::Server),
            35 | 36 => Self::Begins(GapCause::Rot),
            37..=39 => Self::ExclusionChanged,
            _ => return None,
        })
    }
}

/// Simulates `days` days. Without `has_trouble`, the member only changes a few files and sometimes the backup
/// selection.
pub fn live(life: &LifeSeed, days: u32, has_trouble: bool) -> anyhow::Result<HouseholdReport> {
    desk::simulate("year", life.seed, days, async |network, top| {
        year(ComputerFixture::set_up(network, top, life.seed, MACHINES, "30d").await?, life, days, has_trouble).await
    })
}

async fn year(
    mut desk: ComputerFixture,
    life: &LifeSeed,
    days: u32,
    has_trouble: bool,
) -> anyhow::Result<HouseholdReport> {
    desk.run(&["vault", "scheme", "1+1"]).await?;
    desk.cluster.set_quota(desk.vault.settings()?.vault, 2 * QUOTA_FILE_BYTES).await?;
    let mut rng = life.rng(0);
    let folder = UserFiles::fill(&desk.top, rng.random())?;
    let mut member = HouseholdUser {
        desk,
        folder,
        judge: BackupChecker::default(),
        inbox: NotificationChecker::default(),
        laptop: None,
        rng,
        day: 0,
    };
    let laptop_days = days / 4..days * 4 / 9;
    let replaced_on = days / 3;
    let lost_on = days * 3 / 4;
    let mut off_until = 0;
    for day in 0..days {
        tokio::time::sleep(Duration::from_secs(20)).await;
        member.day = day;
        member.rng = life.rng(day as usize);
        member.judge.day = day;
        member.desk.processes.ahead_ms = 0;
        member.use_laptop(&laptop_days, has_trouble).await?;
        let HouseholdUser { desk, folder, judge, rng, .. } = &mut member;
        folder.begin_day(day, rng.random())?;
        let changes_computer = day == replaced_on || day == lost_on;
        if changes_computer {
            off_until = day;
            folder.end_troubles(|_| true)?;
        }
        if day == lost_on && has_trouble {
            folder.scramble()?;
        }
        // Each recovery follows a change of the selection, and the selection changes again on the new computer.
        if [replaced_on, lost_on].iter().any(|on| day + 2 == *on || day == on + 3) {
            folder.change_the_list();
            folder.change_the_exclusion();
        }
        let may_happen = has_trouble && day > 2 && !changes_computer && life.has(day as usize);
        let mut closes_after_ms = None;
        if let Some(mishap) = Mishap::draw(rng).filter(|_| may_happen) {
            judge.year.chronicle.event(day as usize, format!("{mishap:?}"));
            match mishap {
                Mishap::Begins(trouble) => folder.begin(trouble, desk.cluster.clock()())?,
                Mishap::ManyDeleted => folder.delete_many()?,
                Mishap::Scrambled => folder.scramble()?,
                Mishap::PhotosMoved => folder.rename()?,
                Mishap::ListChanged => folder.change_the_list(),
                Mishap::ExclusionChanged => folder.change_the_exclusion(),
                Mishap::HostRenamed => desk.device.host = format!("desk-{day}.example"),
                Mishap::ClockAhead { days } => desk.processes.ahead_ms = DAY_MS * days,
                Mishap::SwitchedOff { days } => off_until = day + days,
                Mishap::LidClosed { after_ms } => closes_after_ms = Some(after_ms),
            }
        }
        if day >= off_until {
            fs::write(desk.vault.nightly_profile(), folder.profile())?;
            member.night(closes_after_ms).await?;
            member.try_a_remedy().await?;
            if day % 50 == 9 {
                member.erase_modules().await?;
            }
            member.judge.look_for_vanished(&mut member.desk, &mut member.rng).await?;
        }
        if day == replaced_on {
            member.replace_computer().await?;
        } else if day == lost_on {
            member.lose_computer().await?;
        }
        member.desk.advance_clock(DAY).await;
    }
    member.judge.year.chronicle.trace = member.desk.cluster.network.trace();
    Ok(member.judge.end(has_trouble))
}

impl HouseholdUser {
    /// Erases a folder from all snapshots. The judge still expects all other files in them, and no notification.
    async fn erase_modules(&mut self) -> anyhow::Result<()> {
        let path = self.desk.top.join(background::MODULES);
        let exit = self.desk.try_run(&["forget", "--erase", &path.to_string_lossy()]).await?;
        tracing::info!(exit.code, exit.err, "an erasure");
        let again = self.desk.try_run(&["forget", "--dry-run", "--erase", &path.to_string_lossy()]).await?;
        // A full share refuses the new snapshots.
        anyhow::ensure!(
            again.code != 0 || ["quota", "share"].iter().any(|word| exit.err.contains(word)),
            "the snapshots still have the folder: {}",
            exit.err
        );
        Ok(())
    }

    /// Runs the agent's due work on the desk's computer, and checks the result.
    async fn night(&mut self, closes_after_ms: Option<u64>) -> anyhow::Result<()> {
        let Self { desk, folder, judge, inbox, .. } = self;
        let before = folder.expected();
        let run_before = last_run_ms(desk);
        let writers = folder.start_writers();
        if let Some(after_ms) = closes_after_ms {
            shut_down_early(desk, after_ms).await;
        }
        let notices = desk.run_agent().await?;
        writers.abort();
        writers.await.unwrap_or(Ok(())).context("the backup has harmed a program")?;
        let status = inbox.compare(desk, &notices, judge).await?;
        let vault = desk.vault.settings()?.vault;
        let room = QUOTA_FILE_BYTES
            .saturating_sub((0..MACHINES).map(|it| desk.cluster.store(it).vault_bytes(&vault)).sum::<u64>() / 2);
        judge.check_notifications(folder, (room, desk.processes.ahead_ms != 0), notices);
        desk.processes.ahead_ms = 0;
        if last_run_ms(desk) != run_before {
            judge.after_backup(desk, folder, before, &status).await?;
            if self.day % 5 == 1 {
                self.check_history().await?;
            }
        }
        Ok(())
    }
}

/// Returns the start time of the last run that was not postponed.
fn last_run_ms(desk: &ComputerFixture) -> Option<u64> {
    AgentJournal::read(&desk.vault)
        .runs
        .iter()
        .rfind(|run| run.outcome != RunOutcome::Postponed)
        .map(|run| run.begun_ms)
}

/// Interrupts a backup after `after_ms`, as closing the lid does. The agent resumes later that day.
async fn shut_down_early(desk: &mut ComputerFixture, after_ms: u64) {
    desk.processes.command(&desk.cluster, &desk.device, &["agent", "work"], ());
    tokio::time::sleep(Duration::from_millis(after_ms)).await;
    desk.processes.interrupt(|()| true);
    desk.processes.ended().await;
}
