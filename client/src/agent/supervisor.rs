//! The agent's main loop, and the supervision of each vault's workers.
//!
//! A *worker* runs one kind of work in a child process. A vault has four: the backup, the health check (which sends
//! notifications), the update of *copies* (replicas of the vault on local disks), and the gateway. A *tick* is one pass
//! of the loop. It reads the settings again, so no change needs a restart. To *renew* is to re-execute the agent. A
//! *hold* is a reason not to back up now, such as a pause or a metered connection. The *journal* records past runs.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use jiff::tz::TimeZone;
use potluck_engine::health::NotificationState;
use potluck_engine::local::home::{Home, VaultFolder};
use potluck_engine::nightly::{
    AgentFile, AgentJournal, AgentSettings, HoldReason, NextRun, RunConditions, RunOutcome, SelectionLog,
    lacks_redundancy,
};
use potluck_engine::recovery::Recovery;
use potluck_sys::durable;
use tokio::task::JoinHandle;

use super::hung_shares::HungShareDetector;
use super::worker::{Worker, WorkerExit};
use crate::system::agent_folder::AgentFolder;
use crate::system::agent_report::{AgentActivity, AgentReport};
use crate::system::{copies, metered, migrate, now_ms, power};
use crate::web_ui::WebUiServer;

/// The time between two ticks while idle, and while a worker runs or the web UI is open.
const TICK: Duration = Duration::from_secs(2);
const BUSY_TICK: Duration = Duration::from_millis(400);

/// How long the agent waits for a stop signal before it renews itself.
const SIGNAL_WAIT: Duration = Duration::from_millis(1);

/// How often the connection and the battery are checked while work is due.
const CIRCUMSTANCES_INTERVAL: Duration = Duration::from_secs(10);

/// How long a worker gets to exit before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a backup gets to exit. It stops within seconds, but then runs the user's `after` command. The short limit
/// applies when somebody is waiting for it, or the connection is metered.
const SHORT_BACKUP_STOP_TIMEOUT: Duration = Duration::from_secs(15);
const BACKUP_STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// How long each worker may run without progress.
const BACKUP_STALL_TIMEOUT: Duration = Duration::from_secs(20 * 3600);
const CHECK_STALL_TIMEOUT: Duration = Duration::from_secs(600);
const COPY_STALL_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// The delay before restarting a worker that could not record its work, as on a full disk. It is longest for the health
/// check, which would repeat its notifications.
const BACKUP_BACKOFF: Duration = Duration::from_secs(900);
const CHECK_BACKOFF: Duration = Duration::from_secs(12 * 3600);
const COPY_BACKOFF: Duration = Duration::from_secs(3600);
const GATEWAY_BACKOFF: Duration = Duration::from_secs(15);

/// The time between two searches for a copy's disk.
const DISK_SEARCH_INTERVAL_MS: u64 = 10_000;

/// The time between two checks for new members, while some data has no redundancy.
const MEMBER_CHECK_INTERVAL_MS: u64 = 120_000;

/// Runs until `stop` resolves, or no vault needs the agent any more. Returns false if another agent is running.
pub(crate) async fn run(home: Home, program: &Path, stop: impl Future<Output = ()>) -> io::Result<bool> {
    let folder = AgentFolder::of(&home);
    let mut supervisors = BTreeMap::<String, VaultSupervisor>::new();
    let page = WebUiServer::serve(home.clone(), program.into()).await?;
    // Poll `stop` once, so that the signal handler is installed before a command can find this process.
    let mut stop = std::pin::pin!(stop);
    if tokio::time::timeout(Duration::ZERO, &mut stop).await.is_ok() {
        return Ok(true);
    }
    let Some(claim) = folder.lock_agent(page.port).await? else { return Ok(false) };
    let serves_lan = page.announce();
    // Detect an upgrade by the file's identity, because some systems give every executable the same modification time.
    let version = || crate::os::identity(program);
    let own_version = version();
    let mut is_ending = false;
    loop {
        is_ending |= folder.is_lock_file_gone(&claim);
        for vault in home.vaults().unwrap_or_default().iter().flat_map(|name| home.vault(name)) {
            supervisors.entry(vault.name().into()).or_insert_with(|| VaultSupervisor::new(vault));
        }
        for supervisor in supervisors.values_mut() {
            supervisor.tick(&folder, program, is_ending).await;
        }

        // When nothing is running, renew after an upgrade, or to free the memory that the web UI (`page`) has used.
        let has_workers = supervisors.values().any(|it| it.backup.runs() || it.health_check.runs() || it.copy.runs());
        let is_busy = page.is_open() || has_workers;
        let may_renew = !is_busy && version().is_some() && !folder.has_unused_code();
        let is_outdated = may_renew && version() != own_version;
        for supervisor in supervisors.values_mut() {
            supervisor.tick_gateway(program, is_ending || is_outdated).await;
        }

        let serves = supervisors.values().any(|supervisor| supervisor.gateway.runs());
        let has_duties = supervisors
            .values()
            .any(|supervisor| supervisor.settings.is_some() || supervisor.gateway_settings.is_some());
        let is_unneeded = !is_busy && !serves && page.is_idle() && !has_duties && !serves_lan;
        if (is_ending && !has_workers && !serves) || is_unneeded {
            return Ok(true);
        }
        if may_renew && !serves && (page.was_used() || is_outdated) {
            // The new process would miss a stop signal that arrived during this tick.
            if tokio::time::timeout(SIGNAL_WAIT, &mut stop).await.is_ok() {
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

/// Re-executes the agent, which returns all its memory and loads any new version. Returns only if that fails.
fn renew(folder: &AgentFolder, home: &Home, program: &Path) {
    if let Err(error) = folder.begin_renewal() {
        tracing::debug!(%error, "commands may miss the agent while it renews itself");
    }
    let mut agent = std::process::Command::new(program);
    let error = crate::os::exec_replacing(agent.args(["agent", "--home"]).arg(home.path()));
    folder.end_renewal();
    tracing::debug!(%error, "the agent cannot renew itself now");
}

/// Supervises the workers of one vault.
struct VaultSupervisor {
    vault: VaultFolder,
    /// The last settings that could be read. A typo in a file must not stop the backups or the gateway.
    settings: Option<AgentSettings>,
    gateway_settings: Option<potluck_gateway::GatewaySettings>,
    backup: Worker,
    health_check: Worker,
    copy: Worker,
    gateway: Worker,
    hung_shares: HungShareDetector,
    /// Set while a backup runs on the user's request, which overrides any hold. The value is when the pause that was in
    /// force then ends. Only a different, newer pause stops that backup.
    requested_during_pause: Option<u64>,
    /// The search for the copies' disks. It runs on another thread, one at a time, because a share may hang.
    disk_search: Option<JoinHandle<bool>>,
    disk_search_ms: u64,
    /// When the need to check for new members was last evaluated.
    member_check_ms: u64,
    /// The last readings of the connection and the battery, with their time.
    cached_circumstances: Option<(Instant, RunConditions)>,
    published_activity: Option<AgentActivity>,
    published_metrics: String,
}

impl VaultSupervisor {
    fn new(vault: VaultFolder) -> Self {
        migrate::record_selection_baseline(&vault);
        Self {
            vault,
            settings: None,
            gateway_settings: None,
            backup: Worker::new("work", BACKUP_STALL_TIMEOUT, BACKUP_BACKOFF),
            health_check: Worker::new("look", CHECK_STALL_TIMEOUT, CHECK_BACKOFF),
            copy: Worker::new("copy", COPY_STALL_TIMEOUT, COPY_BACKOFF),
            gateway: Worker::new("serve", Duration::MAX, GATEWAY_BACKOFF),
            hung_shares: HungShareDetector::default(),
            requested_during_pause: None,
            disk_search: None,
            disk_search_ms: 0,
            member_check_ms: now_ms(),
            cached_circumstances: None,
            published_activity: None,
            published_metrics: String::new(),
        }
    }

    /// Reaps finished workers, and starts or stops workers according to the schedule.
    async fn tick(&mut self, folder: &AgentFolder, program: &Path, is_ending: bool) {
        self.health_check.reap().await;
        self.copy.reap().await;
        if let Some(exit) = self.backup.reap().await {
            if !exit.was_stopped {
                self.hung_shares.clear();
            }
            self.backup.is_backing_off = !self.record_exit(exit);
        }
        if self.hung_shares.should_restart_backup(&self.vault, self.backup.stalled_for()) {
            tracing::warn!("a share has stopped answering: the backup starts again without it");
            self.backup.stop(SHORT_BACKUP_STOP_TIMEOUT);
        }

        self.settings = match AgentSettings::read(&self.vault) {
            Ok(settings) => settings.filter(|it| it.enabled),
            Err(_) => Some(self.settings.take().unwrap_or_default()),
        };
        let Some(settings) = self.settings.clone().filter(|_| !is_ending) else {
            self.backup.stop(SHORT_BACKUP_STOP_TIMEOUT);
            self.health_check.stop(STOP_TIMEOUT);
            self.copy.stop(STOP_TIMEOUT);
            return;
        };

        let journal = AgentJournal::read(&self.vault);
        let told = NotificationState::read(&self.vault);
        let now_ms = now_ms();
        let is_recovering = Recovery::is_pending(&self.vault);
        let selection_changed_ms = SelectionLog::pending_change_ms(&self.vault, &journal);
        let next = |mut circumstances: RunConditions| {
            circumstances.is_recovering = is_recovering;
            circumstances.redundancy_possible_since_ms = told.redundancy_possible_since_ms;
            circumstances.selection_changed_ms = selection_changed_ms;
            NextRun::at(now_ms, &TimeZone::system(), &settings, &journal, circumstances)
        };
        let is_due = next(RunConditions::default()).due_ms <= now_ms && self.backup.has_backoff_elapsed();
        let is_copy_due = self.is_copy_due(now_ms);
        let needs_network = is_due || is_copy_due || self.backup.runs() || self.copy.runs();
        let mut circumstances = if needs_network { self.circumstances().await } else { RunConditions::default() };
        circumstances.paused_until_ms = folder.paused_until_ms();
        let hold = next(circumstances).hold_reason;

        if !self.backup.runs() {
            self.requested_during_pause = folder.take_request(&self.vault).then_some(circumstances.paused_until_ms);
            self.backup.is_backing_off &= self.requested_during_pause.is_none();
        }
        // A new pause stops any backup, and other holds stop only a scheduled one. Otherwise start one that is due or
        // requested.
        match (hold, self.requested_during_pause) {
            (Some(HoldReason::Paused), asked) if asked != Some(circumstances.paused_until_ms) => {
                self.backup.stop(SHORT_BACKUP_STOP_TIMEOUT)
            }
            (Some(hold), None) => self.backup.stop(if hold == HoldReason::Metered {
                SHORT_BACKUP_STOP_TIMEOUT
            } else {
                BACKUP_STOP_TIMEOUT
            }),
            (_, asked) if is_due || asked.is_some() => self.backup.start(program, &self.vault),
            _ => {}
        }

        // Stop updating copies during a hold, a recovery or a backup. A backup needs the whole bandwidth, and writes
        // its new data to the copies anyway. The update resumes later.
        if hold.is_some() || self.backup.runs() || is_recovering {
            self.copy.stop(Duration::ZERO);
        } else if is_copy_due {
            self.copy.start(program, &self.vault);
        }

        let working = self.backup.runs();
        let progress = self.backup.progress().filter(|_| working);
        let activity =
            AgentActivity { working, begun_ms: self.backup.begun_ms, progress, waits_for: hold.filter(|_| is_due) };
        self.publish(folder, &settings, activity);

        // Run the health check when it is due, and regularly while some data has no parity, to detect new nodes.
        let mut is_look_due = told.is_check_due(&journal, now_ms);
        if now_ms.abs_diff(self.member_check_ms) >= MEMBER_CHECK_INTERVAL_MS {
            self.member_check_ms = now_ms;
            is_look_due |= told.redundancy_possible_since_ms.is_none() && lacks_redundancy(&self.vault);
        }
        if is_look_due {
            self.health_check.start(program, &self.vault);
        }
    }

    /// Keeps the gateway running, and restarts it when its settings change. With `must_end`, only stops it.
    async fn tick_gateway(&mut self, program: &Path, must_end: bool) {
        let wanted =
            potluck_gateway::GatewaySettings::read(&self.vault).unwrap_or_else(|_| self.gateway_settings.clone());
        if must_end || wanted != self.gateway_settings {
            self.gateway.stop(STOP_TIMEOUT);
            self.gateway.is_backing_off = false;
            self.gateway_settings = wanted;
        }
        self.gateway.reap().await;
        if !must_end && self.gateway_settings.is_some() {
            self.gateway.start(program, &self.vault);
        }
    }

    /// Returns whether a search has just found the disk of a copy that is due. Starts the next search when it is time.
    fn is_copy_due(&mut self, now_ms: u64) -> bool {
        let may_search = self.disk_search.is_none() && !self.copy.runs() && self.copy.has_backoff_elapsed();
        if may_search && now_ms.abs_diff(self.disk_search_ms) >= DISK_SEARCH_INTERVAL_MS {
            let vault = self.vault.clone();
            self.disk_search = Some(tokio::task::spawn_blocking(move || !copies::due(&vault, now_ms).is_empty()));
            self.disk_search_ms = now_ms;
        }
        let ended = self.disk_search.take_if(|search| search.is_finished());
        matches!(ended.and_then(FutureExt::now_or_never), Some(Ok(true)))
    }

    /// Returns whether the connection is metered and the battery is low, from a cache if that is recent.
    async fn circumstances(&mut self) -> RunConditions {
        if let Some((_, circumstances)) =
            self.cached_circumstances.filter(|(at, _)| at.elapsed() < CIRCUMSTANCES_INTERVAL)
        {
            return circumstances;
        }
        let circumstances = RunConditions {
            is_metered: metered::is_metered().await,
            is_battery_low: power::is_battery_low(),
            ..RunConditions::default()
        };
        self.cached_circumstances.insert((Instant::now(), circumstances)).1
    }

    /// Completes the journal entry of a backup that has exited. Returns whether the journal can schedule the next run;
    /// if not, the worker must back off, or it would restart at once.
    fn record_exit(&self, WorkerExit { status, was_stopped }: WorkerExit) -> bool {
        let mut journal = AgentJournal::read(&self.vault);
        // The process has exited before it began a journal entry.
        if journal.runs.last().is_none_or(|run| run.begun_ms < self.backup.begun_ms) {
            return was_stopped;
        }
        if let Some(progress) = self.backup.progress().filter(|it| it["bytes"].as_u64() > Some(0)) {
            journal.maintenance.record_progress(progress["progress"].as_str().unwrap_or_default(), now_ms());
        }
        journal.end(if was_stopped { RunOutcome::Postponed } else { RunOutcome::Failed }, 0, now_ms());
        let signal = status.code().is_none().then(|| format!("It was ended by {status}."));
        journal.add_details(self.backup.messages.iter().cloned().chain(signal).filter(|_| !was_stopped));
        let written = journal.write(&self.vault).inspect_err(|error| tracing::error!(%error, "a run cannot be noted"));
        // A run that another process has interrupted would be due again immediately.
        written.is_ok() && (was_stopped || journal.runs.last().is_some_and(|run| run.outcome != RunOutcome::Postponed))
    }

    /// Writes the activity file and the metrics file, if their contents have changed.
    fn publish(&mut self, folder: &AgentFolder, settings: &AgentSettings, activity: AgentActivity) {
        if self.published_activity.as_ref() != Some(&activity)
            && folder.write(&AgentActivity::file(&self.vault), &activity).is_ok()
        {
            self.published_activity = Some(activity);
        }
        if !settings.metrics.as_os_str().is_empty()
            && let Ok(Some(report)) = AgentReport::of(&self.vault, now_ms())
        {
            let text = report.metrics(&self.vault);
            let is_new = text != self.published_metrics;
            if (is_new || !settings.metrics.exists())
                && let Err(error) = durable::replace_public(&settings.metrics, text.as_bytes())
                && is_new
            {
                tracing::warn!(%error, "the metrics cannot be written");
            }
            self.published_metrics = text;
        }
    }
}
