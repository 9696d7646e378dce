//! The agent's loop. It reads its files anew at each tick, so no change needs a restart.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use jiff::tz::TimeZone;
use potluck_engine::agent::{AgentFile, Circumstances, Hold, Journal, Next, Outcome, Settings, Told};
use potluck_engine::recovery::Recovery;
use potluck_proto::durable;

use super::copying::Copying;
use super::gateway::Gateway;
use super::worker::Worker;
use crate::machine::agent_folder::AgentFolder;
use crate::machine::agent_report::{Activity, Report};
use crate::machine::{line, now_ms, power};
use crate::page::Page;
use crate::session::{Home, VaultFolder};

/// The time between two ticks, while idle and while a worker runs or the page is open.
const TICK: Duration = Duration::from_secs(2);
const BUSY_TICK: Duration = Duration::from_millis(400);

/// How long the agent listens for a request to stop before it renews itself.
const LAST_CALL: Duration = Duration::from_millis(1);

/// How often the line and the battery are asked while work is due.
const SENSE_INTERVAL: Duration = Duration::from_secs(10);

/// How long a backup may take to store what it has read: if the line is wanted now, and otherwise.
const HASTE: Duration = Duration::from_secs(3);
const GRACE: Duration = Duration::from_secs(60);

/// How long a run may show no progress, and how long a look may take.
const WORK_DEADLINE: Duration = Duration::from_secs(20 * 3600);
const LOOK_DEADLINE: Duration = Duration::from_secs(600);

/// The rest after a worker that could not note its work, as on a full disk. A look would repeat its notices.
const WORK_REST_MS: u64 = 900_000;
const LOOK_REST_MS: u64 = 12 * 3_600_000;

/// The time between two looks for new members, while some data has no spare copy.
const FRIENDS_MS: u64 = 120_000;

/// Runs until `stop` resolves, or until nothing is left to look after. Returns false if another agent runs.
pub(crate) async fn run(home: Home, program: &Path, stop: impl Future<Output = ()>) -> io::Result<bool> {
    let (folder, mut keepers) = (AgentFolder::of(&home), BTreeMap::<String, Keeper>::new());
    let page = Page::serve(home.clone(), program.into()).await?;
    // It must listen before a command can find it.
    let mut stop = std::pin::pin!(stop);
    if tokio::time::timeout(Duration::ZERO, &mut stop).await.is_ok() {
        return Ok(true);
    }
    let Some(claim) = folder.claim(page.port).await? else { return Ok(false) };
    let is_for_house = page.announce();
    // A file's time says nothing: some systems give every program the same.
    let version = || crate::os::identity(program);
    let (own_version, mut is_ending) = (version(), false);
    loop {
        is_ending |= folder.has_lost(&claim);
        for vault in home.vaults().unwrap_or_default().iter().flat_map(|name| home.vault(name)) {
            keepers.entry(vault.name().into()).or_insert_with(|| Keeper::new(vault));
        }
        for keeper in keepers.values_mut() {
            keeper.tick(&folder, program, is_ending).await;
        }
        let has_workers = keepers
            .values()
            .any(|keeper| keeper.work.is_some() || keeper.look.is_some() || keeper.copying.worker.is_some());
        let is_busy = page.is_open() || has_workers;
        let may_renew = !is_busy && version().is_some() && !folder.awaits_visitor();
        let is_outdated = may_renew && version() != own_version;
        for Keeper { gateway, vault, .. } in keepers.values_mut() {
            gateway.tick(vault, program, is_ending || is_outdated).await;
        }
        let serves = keepers.values().any(|keeper| keeper.gateway.process.is_some());
        let has_duties = keepers.values().any(|keeper| keeper.settings.is_some() || keeper.gateway.wanted.is_some());
        let is_needless = !is_busy && !serves && page.is_forsaken() && !has_duties && !is_for_house;
        if (is_ending && !has_workers && !serves) || is_needless {
            return Ok(true);
        }
        if may_renew && !serves && (page.was_used() || is_outdated) {
            // The new process would not know of a request to stop that came during this tick.
            if tokio::time::timeout(LAST_CALL, &mut stop).await.is_ok() {
                return Ok(true);
            }
            renew(&folder, &home, program);
        }
        tokio::select! {
            () = &mut stop, if !is_ending => is_ending = true,
            () = tokio::time::sleep(if is_busy { BUSY_TICK } else { TICK }) => {}
        }
    }
}

/// Becomes a new process. Only that gives all memory back, and it is also the new version. Returns if that fails.
fn renew(folder: &AgentFolder, home: &Home, program: &Path) {
    if let Err(error) = folder.begin_renewal() {
        tracing::debug!(%error, "commands may miss the agent while it renews itself");
    }
    let mut agent = std::process::Command::new(program);
    let error = crate::os::become_process(agent.args(["agent", "--home"]).arg(home.path()));
    folder.end_renewal();
    tracing::debug!(%error, "the agent cannot renew itself now");
}

/// Looks after one vault.
struct Keeper {
    vault: VaultFolder,
    /// The last that could be read. A slip in the file must not stop the backups.
    settings: Option<Settings>,
    work: Option<Worker>,
    /// A person has asked for that work, during the pause with this end. Only another pause stops it.
    asked_during: Option<u64>,
    look: Option<Worker>,
    gateway: Gateway,
    copying: Copying,
    /// When the last work began, and the times before which no work and no look begins.
    begun_ms: u64,
    work_from_ms: u64,
    look_from_ms: u64,
    /// When it last asked itself whether to look for new members.
    friends_ms: u64,
    sensed: Option<(Instant, Circumstances)>,
    shown: (Option<Activity>, String),
}

impl Keeper {
    fn new(vault: VaultFolder) -> Self {
        let (settings, work, asked_during, look, gateway, sensed, shown) = Default::default();
        Self {
            vault,
            settings,
            work,
            asked_during,
            look,
            gateway,
            copying: Copying::default(),
            begun_ms: 0,
            work_from_ms: 0,
            look_from_ms: 0,
            friends_ms: now_ms(),
            sensed,
            shown,
        }
    }

    async fn tick(&mut self, folder: &AgentFolder, program: &Path, is_ending: bool) {
        self.reap().await;
        self.settings = match Settings::read(&self.vault) {
            Ok(settings) => settings.filter(|it| it.enabled),
            Err(_) => Some(self.settings.take().unwrap_or_default()),
        };
        let Some(settings) = self.settings.clone().filter(|_| !is_ending) else {
            return self
                .work
                .iter_mut()
                .chain(&mut self.look)
                .chain(&mut self.copying.worker)
                .for_each(|worker| worker.stop(HASTE));
        };
        let (journal, told, now_ms) = (Journal::read(&self.vault), Told::read(&self.vault), now_ms());
        let is_recovering = Recovery::is_pending(&self.vault);
        let next = |mut how: Circumstances| {
            how.is_recovering = is_recovering;
            Next::at(now_ms, &TimeZone::system(), &settings, &journal, how)
        };
        // A rest that ends too late comes from a clock that was set back.
        let has_rested = |from_ms: u64| !(now_ms..=now_ms + LOOK_REST_MS).contains(&from_ms);
        let may_spread = told
            .spreadable_ms
            .is_some_and(|ms| ms <= now_ms && journal.runs.last().is_none_or(|run| run.begun_ms < ms));
        let is_due = (may_spread || next(Circumstances::default()).due_ms <= now_ms) && has_rested(self.work_from_ms);
        let mut how = if is_due || self.work.is_some() || self.copying.is_wanted() {
            self.sense().await
        } else {
            Circumstances::default()
        };
        how.paused_until_ms = folder.paused_until_ms();
        let hold = next(how).hold;
        if let Some(work) = &mut self.work {
            match (hold, self.asked_during) {
                _ if work.stalled() > WORK_DEADLINE => work.stop(Duration::ZERO),
                (Some(Hold::Paused), asked) if asked != Some(how.paused_until_ms) => work.stop(HASTE),
                (Some(hold), None) => work.stop(if hold == Hold::Metered { HASTE } else { GRACE }),
                _ => {}
            }
        } else {
            self.asked_during = folder.take_request(&self.vault).then_some(how.paused_until_ms);
            if self.asked_during.is_some() || (is_due && hold.is_none()) {
                (self.begun_ms, self.work_from_ms) = (now_ms, now_ms + WORK_REST_MS);
                self.work = self.start(program, "work");
            }
        }
        // A backup has the line to itself, and gives its new data to the copies anyway.
        let may_copy = hold.is_none() && self.work.is_none() && !is_recovering;
        self.copying.tick((&self.vault, program), may_copy, now_ms);
        let progress = self.work.as_ref().and_then(Worker::progress);
        self.show(
            folder,
            &settings,
            Activity {
                working: self.work.is_some(),
                begun_ms: self.begun_ms,
                progress,
                waits_for: hold.filter(|_| is_due),
            },
        );
        let mut awaits_friends = false;
        if now_ms.abs_diff(self.friends_ms) >= FRIENDS_MS {
            (self.friends_ms, awaits_friends) =
                (now_ms, told.spreadable_ms.is_none() && potluck_engine::nightly::awaits_friends(&self.vault));
        }
        match &mut self.look {
            Some(look) if look.stalled() > LOOK_DEADLINE => look.stop(HASTE),
            None if has_rested(self.look_from_ms) && (awaits_friends || told.is_look_due(&journal, now_ms)) => {
                (self.look, self.look_from_ms) = (self.start(program, "look"), now_ms + LOOK_REST_MS);
            }
            _ => {}
        }
    }

    fn start(&self, program: &Path, verb: &str) -> Option<Worker> {
        Worker::start(program, verb, &self.vault)
            .inspect_err(|error| tracing::error!(%error, verb, "cannot start"))
            .ok()
    }

    async fn sense(&mut self) -> Circumstances {
        if let Some((_, how)) = self.sensed.filter(|(at, _)| at.elapsed() < SENSE_INTERVAL) {
            return how;
        }
        let mut how = Circumstances::default();
        (how.is_metered, how.is_battery_low) = (line::is_metered().await, power::is_battery_low());
        self.sensed.insert((Instant::now(), how)).1
    }

    async fn reap(&mut self) {
        self.copying.reap(&self.vault).await;
        if let Some(look) = &mut self.look
            && let Some((status, said)) = look.ended().await
        {
            self.look = None;
            if status.success() { self.look_from_ms = 0 } else { tracing::warn!(%status, ?said, "a look has failed") }
        }
        let Some(work) = &mut self.work else { return };
        let Some((status, mut said)) = work.ended().await else { return };
        let (mut journal, was_stopped) =
            (Journal::read(&self.vault), work.is_stopping() && work.stalled() <= WORK_DEADLINE);
        if let Some(progress) = work.progress().filter(|it| it["bytes"].as_u64() > Some(0)) {
            journal.chores.note_progress(progress["progress"].as_str().unwrap_or_default(), now_ms());
        }
        self.work = None;
        if journal.runs.last().is_none_or(|run| run.begun_ms < self.begun_ms) && !was_stopped {
            return tracing::warn!(%status, ?said, "a run has not begun");
        }
        journal.end(if was_stopped { Outcome::PutOff } else { Outcome::Failed }, 0, now_ms());
        said.extend(status.code().is_none().then(|| format!("It was ended by {status}.")));
        journal.detail(said.into_iter().filter(|_| !was_stopped));
        match journal.write(&self.vault) {
            // Somebody else has interrupted it.
            Ok(()) if !was_stopped && journal.runs.last().is_some_and(|run| run.outcome == Outcome::PutOff) => {}
            Ok(()) => self.work_from_ms = 0,
            Err(error) => tracing::error!(%error, "a run cannot be noted"),
        }
    }

    /// Writes what has changed.
    fn show(&mut self, folder: &AgentFolder, settings: &Settings, activity: Activity) {
        if self.shown.0.as_ref() != Some(&activity) && folder.write(&Activity::file(&self.vault), &activity).is_ok() {
            self.shown.0 = Some(activity);
        }
        if !settings.metrics.as_os_str().is_empty()
            && let Ok(Some(report)) = Report::of(&self.vault, now_ms())
        {
            let text = report.metrics(&self.vault);
            let is_new = text != self.shown.1;
            if (is_new || !settings.metrics.exists())
                && let Err(error) = durable::publish(&settings.metrics, text.as_bytes())
                && is_new
            {
                tracing::warn!(%error, "the metrics cannot be written");
            }
            self.shown.1 = text;
        }
    }
}
