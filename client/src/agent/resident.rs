//! The agent's loop. It reads its files anew at each tick, so no change needs a restart.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use jiff::tz::TimeZone;
use potluck_engine::health::Told;
use potluck_engine::nightly::{
    AgentFile, Circumstances, Hold, Journal, Next, Outcome, SelectionLog, Settings, awaits_friends,
};
use potluck_engine::recovery::Recovery;
use potluck_engine::session::{Home, VaultFolder};
use potluck_sys::durable;
use tokio::task::JoinHandle;

use super::hung_shares::HungShares;
use super::worker::{Worker, WorkerExit};
use crate::page::Page;
use crate::system::agent_folder::AgentFolder;
use crate::system::agent_report::{Activity, Report};
use crate::system::{copies, line, now_ms, power};

/// The time between two ticks, while idle and while a worker runs or the page is open.
const TICK: Duration = Duration::from_secs(2);
const BUSY_TICK: Duration = Duration::from_millis(400);

/// How long the agent listens for a request to stop before it renews itself.
const LAST_CALL: Duration = Duration::from_millis(1);

/// How often the line and the battery are asked while work is due.
const SENSE_INTERVAL: Duration = Duration::from_secs(10);

/// How long a worker may take to end.
const HASTE: Duration = Duration::from_secs(3);

/// The same for a run, which stops its backup within seconds, and then runs the profile's `after`. The first limit
/// holds if somebody waits for the end.
const SHORT_GRACE: Duration = Duration::from_secs(15);
const GRACE: Duration = Duration::from_secs(60);

/// How long each worker may show no progress.
const WORK_DEADLINE: Duration = Duration::from_secs(20 * 3600);
const LOOK_DEADLINE: Duration = Duration::from_secs(600);
const COPY_DEADLINE: Duration = Duration::from_secs(6 * 3600);

/// The rest of a worker that could not note its work, as on a full disk. A look would repeat its notices.
const WORK_REST: Duration = Duration::from_secs(900);
const LOOK_REST: Duration = Duration::from_secs(12 * 3600);
const COPY_REST: Duration = Duration::from_secs(3600);
const GATEWAY_REST: Duration = Duration::from_secs(15);

/// The time between two searches for a copy's disk.
const DISK_SEARCH_MS: u64 = 10_000;

/// The time between two looks for new members, while some data has no spare copy.
const FRIENDS_MS: u64 = 120_000;

/// Runs until `stop` resolves, or until nothing is left to look after. Returns false if another agent runs.
pub(crate) async fn run(home: Home, program: &Path, stop: impl Future<Output = ()>) -> io::Result<bool> {
    let folder = AgentFolder::of(&home);
    let mut keepers = BTreeMap::<String, Keeper>::new();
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
    let own_version = version();
    let mut is_ending = false;
    loop {
        is_ending |= folder.has_lost(&claim);
        for vault in home.vaults().unwrap_or_default().iter().flat_map(|name| home.vault(name)) {
            keepers.entry(vault.name().into()).or_insert_with(|| Keeper::new(vault));
        }
        for keeper in keepers.values_mut() {
            keeper.tick(&folder, program, is_ending).await;
        }
        let has_workers = keepers.values().any(|it| it.work.runs() || it.look.runs() || it.copy.runs());
        let is_busy = page.is_open() || has_workers;
        let may_renew = !is_busy && version().is_some() && !folder.awaits_visitor();
        let is_outdated = may_renew && version() != own_version;
        for keeper in keepers.values_mut() {
            keeper.tick_gateway(program, is_ending || is_outdated).await;
        }
        let serves = keepers.values().any(|keeper| keeper.gateway.runs());
        let has_duties = keepers.values().any(|keeper| keeper.settings.is_some() || keeper.served.is_some());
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

/// Supervises the workers of one vault.
struct Keeper {
    vault: VaultFolder,
    /// The last that could be read. A slip in a file must not stop the backups or the gateway.
    settings: Option<Settings>,
    served: Option<potluck_gateway::Settings>,
    work: Worker,
    look: Worker,
    copy: Worker,
    gateway: Worker,
    hung_shares: HungShares,
    /// A person has asked for the work, during the pause with this end. Only another pause stops it.
    asked_during: Option<u64>,
    /// A share may hang, so another thread searches for the copies' disks, and only one at a time.
    disk_search: Option<JoinHandle<bool>>,
    disk_search_ms: u64,
    /// When it last asked itself whether to look for new members.
    friends_ms: u64,
    sensed: Option<(Instant, Circumstances)>,
    shown: (Option<Activity>, String),
}

impl Keeper {
    fn new(vault: VaultFolder) -> Self {
        // An earlier version has not noted its selection, and a person may edit the profile before the next run.
        if vault.nightly_profile().exists()
            && let Err(error) = SelectionLog::ensure_baseline(&vault, now_ms())
        {
            tracing::debug!(%error, "the selected folders cannot be noted");
        }
        Self {
            vault,
            settings: None,
            served: None,
            work: Worker::new("work", WORK_DEADLINE, WORK_REST),
            look: Worker::new("look", LOOK_DEADLINE, LOOK_REST),
            copy: Worker::new("copy", COPY_DEADLINE, COPY_REST),
            gateway: Worker::new("serve", Duration::MAX, GATEWAY_REST),
            hung_shares: HungShares::default(),
            asked_during: None,
            disk_search: None,
            disk_search_ms: 0,
            friends_ms: now_ms(),
            sensed: None,
            shown: Default::default(),
        }
    }

    async fn tick(&mut self, folder: &AgentFolder, program: &Path, is_ending: bool) {
        self.look.reap().await;
        self.copy.reap().await;
        if let Some(exit) = self.work.reap().await {
            if !exit.was_stopped {
                self.hung_shares.clear();
            }
            self.work.is_resting = !self.note_exit(exit);
        }
        if self.hung_shares.hold_up(&self.vault, self.work.standstill()) {
            tracing::warn!("a share has stopped answering: the backup starts again without it");
            self.work.stop(SHORT_GRACE);
        }
        self.settings = match Settings::read(&self.vault) {
            Ok(settings) => settings.filter(|it| it.enabled),
            Err(_) => Some(self.settings.take().unwrap_or_default()),
        };
        let Some(settings) = self.settings.clone().filter(|_| !is_ending) else {
            self.work.stop(SHORT_GRACE);
            self.look.stop(HASTE);
            self.copy.stop(HASTE);
            return;
        };
        let journal = Journal::read(&self.vault);
        let told = Told::read(&self.vault);
        let now_ms = now_ms();
        let is_recovering = Recovery::is_pending(&self.vault);
        let selection_changed_ms = SelectionLog::pending_change_ms(&self.vault, &journal);
        let next = |mut how: Circumstances| {
            how.is_recovering = is_recovering;
            how.spreadable_ms = told.spreadable_ms;
            how.selection_changed_ms = selection_changed_ms;
            Next::at(now_ms, &TimeZone::system(), &settings, &journal, how)
        };
        let is_due = next(Circumstances::default()).due_ms <= now_ms && self.work.has_rested();
        let is_copy_due = self.is_copy_due(now_ms);
        let needs_line = is_due || is_copy_due || self.work.runs() || self.copy.runs();
        let mut how = if needs_line { self.sense().await } else { Circumstances::default() };
        how.paused_until_ms = folder.paused_until_ms();
        let hold = next(how).hold;
        if !self.work.runs() {
            self.asked_during = folder.take_request(&self.vault).then_some(how.paused_until_ms);
            self.work.is_resting &= self.asked_during.is_none();
        }
        match (hold, self.asked_during) {
            (Some(Hold::Paused), asked) if asked != Some(how.paused_until_ms) => self.work.stop(SHORT_GRACE),
            (Some(hold), None) => self.work.stop(if hold == Hold::Metered { SHORT_GRACE } else { GRACE }),
            (_, asked) if is_due || asked.is_some() => self.work.start(program, &self.vault),
            _ => {}
        }
        // A backup has the line to itself, and gives its new data to the copies anyway. A copy goes on where it was.
        if hold.is_some() || self.work.runs() || is_recovering {
            self.copy.stop(Duration::ZERO);
        } else if is_copy_due {
            self.copy.start(program, &self.vault);
        }
        let working = self.work.runs();
        let progress = self.work.progress().filter(|_| working);
        let activity = Activity { working, begun_ms: self.work.begun_ms, progress, waits_for: hold.filter(|_| is_due) };
        self.show(folder, &settings, activity);
        let mut is_look_due = told.is_look_due(&journal, now_ms);
        if now_ms.abs_diff(self.friends_ms) >= FRIENDS_MS {
            self.friends_ms = now_ms;
            is_look_due |= told.spreadable_ms.is_none() && awaits_friends(&self.vault);
        }
        if is_look_due {
            self.look.start(program, &self.vault);
        }
    }

    async fn tick_gateway(&mut self, program: &Path, must_end: bool) {
        let wanted = potluck_gateway::Settings::read(&self.vault).unwrap_or_else(|_| self.served.clone());
        if must_end || wanted != self.served {
            self.gateway.stop(HASTE);
            self.gateway.is_resting = false;
            self.served = wanted;
        }
        self.gateway.reap().await;
        if !must_end && self.served.is_some() {
            self.gateway.start(program, &self.vault);
        }
    }

    /// Whether a search has just found the disk of a copy that is due.
    fn is_copy_due(&mut self, now_ms: u64) -> bool {
        let may_search = self.disk_search.is_none() && !self.copy.runs() && self.copy.has_rested();
        if may_search && now_ms.abs_diff(self.disk_search_ms) >= DISK_SEARCH_MS {
            let vault = self.vault.clone();
            self.disk_search = Some(tokio::task::spawn_blocking(move || !copies::due(&vault, now_ms).is_empty()));
            self.disk_search_ms = now_ms;
        }
        let ended = self.disk_search.take_if(|search| search.is_finished());
        matches!(ended.and_then(FutureExt::now_or_never), Some(Ok(true)))
    }

    async fn sense(&mut self) -> Circumstances {
        if let Some((_, how)) = self.sensed.filter(|(at, _)| at.elapsed() < SENSE_INTERVAL) {
            return how;
        }
        let mut how = Circumstances::default();
        (how.is_metered, how.is_battery_low) = (line::is_metered().await, power::is_battery_low());
        self.sensed.insert((Instant::now(), how)).1
    }

    /// Adds to the journal what a run could not note itself. Returns whether the journal may time the next run.
    fn note_exit(&self, WorkerExit { status, was_stopped }: WorkerExit) -> bool {
        let mut journal = Journal::read(&self.vault);
        if journal.runs.last().is_none_or(|run| run.begun_ms < self.work.begun_ms) {
            return was_stopped;
        }
        if let Some(progress) = self.work.progress().filter(|it| it["bytes"].as_u64() > Some(0)) {
            journal.chores.note_progress(progress["progress"].as_str().unwrap_or_default(), now_ms());
        }
        journal.end(if was_stopped { Outcome::PutOff } else { Outcome::Failed }, 0, now_ms());
        let signal = status.code().is_none().then(|| format!("It was ended by {status}."));
        journal.detail(self.work.said.iter().cloned().chain(signal).filter(|_| !was_stopped));
        let written = journal.write(&self.vault).inspect_err(|error| tracing::error!(%error, "a run cannot be noted"));
        // A run that somebody else has interrupted would be due again at once.
        written.is_ok() && (was_stopped || journal.runs.last().is_some_and(|run| run.outcome != Outcome::PutOff))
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
