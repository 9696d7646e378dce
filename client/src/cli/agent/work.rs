//! One scheduled run of the agent (`potluck agent work`): the nightly backup, the monitoring ping, and maintenance.
//!
//! Each step is recorded in the agent's journal, from which the next run is scheduled. *Maintenance* (in the code also
//! `housekeeping` and `chores`) applies retention, prunes and checks.

use std::time::Duration;

use anyhow::Context as _;
use potluck_engine::health::{HealthFindings, NotificationState};
use potluck_engine::local::home::VaultFolder;
use potluck_engine::local::lineage::ComputerLineage;
use potluck_engine::nightly::{
    AgentFile, AgentJournal, AgentSettings, NotificationCause, Profile, RunOutcome, RunReport, StepFacts, StepKind,
    lacks_key, unattended_key_folder,
};
use potluck_engine::recovery::Recovery;
use potluck_engine::session::{Environment, Session, SessionError};
use potluck_engine::tasks::auto_maintenance::AutoMaintenance;
use potluck_engine::vault::gaps::GapKind;
use potluck_engine::{ExitCode, human};
use potluck_proto::notification::{Notification, NotificationChannel};

use crate::cli::backups::gaps;
use crate::cli::context::CommandContext;
use crate::cli::profile::ProfileRun;
use crate::cli::{Hosted, os, signalled, status};
use crate::system::agent_folder::AgentFolder;

pub(super) async fn work(context: &CommandContext<'_>) -> anyhow::Result<()> {
    let CommandContext { screen, environment: Environment { clock, .. }, .. } = context;
    let vault = context.folder()?;
    if Hosted::current().is_none()
        && let Some(advice) = os::lacks_disk_access()
    {
        screen.warn(advice);
    }
    let _work_lock = AgentFolder::beside(&vault).lock_work(&vault).await.context("another run has not ended")?;
    // If the settings are unreadable, use the defaults, which delete nothing.
    let settings = AgentSettings::read(&vault).inspect_err(|why| screen.warn(why)).ok().flatten().unwrap_or_default();
    let path = &std::path::absolute(vault.nightly_profile())?;
    let begun_ms = clock();
    let mut journal = AgentJournal::read(&vault);
    journal.begin(begun_ms);
    journal.write(&vault)?;

    let mut report =
        ProfileRun { context, path, is_agent_run: true, retry: Duration::ZERO, disk_gone: &[] }.run().await;
    // The agent has no usable key if every key of this vault needs a passphrase.
    let lacks_key = lacks_key(&vault);
    // Skip maintenance if this computer was replaced, or if the member has ended the backups, which leaves no folders
    // and no key.
    let has_work = ComputerLineage::of(&vault).retired.is_none() && !(report.is_idle && lacks_key);
    let facts = StepFacts { has_work, lacks_key, is_recovering: Recovery::is_pending(&vault) };
    let housekeeping = report.try_begin(StepKind::Maintenance, facts);
    report.record_outcome(&mut journal, clock());
    journal.add_details(
        report.gaps.iter().filter(|it| !it.accepted && it.kind == GapKind::Link).take(3).map(gaps::format_gap),
    );
    if report.outcome() == RunOutcome::Partial {
        let command = format!("potluck run {} --disk-gone FOLDER", human::shell_word(path));
        journal.add_details([format!("If it is empty or gone on purpose, untick it on your page, or run: {command}")]);
    }
    journal.write(&vault)?;
    ping(context, &vault, &settings, report.outcome()).await;
    // An error from `try_begin` means that maintenance is not due.
    if housekeeping.is_err() {
        return Ok(());
    }

    // Some deletions are allowed only after the member was warned, so record which warnings were delivered.
    let notifications = NotificationState::read(&vault);
    if let Some(event_ms) = notifications.notified_event(NotificationCause::RetentionAnnounced) {
        journal.maintenance.record_retention_notification(event_ms, begun_ms);
    }
    if notifications.has_notified(NotificationCause::RetentionShortened) {
        journal.maintenance.record_space_warning(begun_ms);
    }
    journal.maintenance.begin(begun_ms);
    journal.write(&vault)?;
    let ended = tokio::select! {
        biased;
        () = signalled() => Ok(ExitCode::Interrupted),
        ended = run_maintenance(context, &settings, &report, &mut journal, begun_ms) => ended,
    };
    if let Err(why) = &ended {
        journal.maintenance.record_result(false, begun_ms);
        journal.add_details([format!("Old backups were not looked after: {why}.")]);
    }
    RunReport::save_maintenance(&vault, journal, ended.unwrap_or_else(|why| why.exit()), clock())?;
    Ok(())
}

/// Reports the run's result to the configured ping URL, if there is one.
async fn ping(
    context: &CommandContext<'_>,
    vault: &VaultFolder,
    AgentSettings { notify, .. }: &AgentSettings,
    outcome: RunOutcome,
) {
    let has_result =
        matches!(outcome, RunOutcome::Done | RunOutcome::Partial | RunOutcome::OutOfSpace | RunOutcome::Failed);
    if has_result && !notify.ping.is_empty() {
        // The ping says whether serious problems exist. Do not save these findings: the next health check does that.
        let mut notifications = NotificationState::read(vault);
        let status = Box::pin(status::local_status(context, vault)).await;
        notifications.update_problems(HealthFindings::of(&status), status.now_ms);
        let (cause, title, text) = Default::default();
        let notice = Notification { cause, title, text, is_good: !notifications.fails_ping() };
        potluck_notify::send(notify, NotificationChannel::Ping, &notice)
            .await
            .unwrap_or_else(|why| context.screen.warn(why));
    }
}

/// Runs the maintenance that follows a backup, such as retention and pruning.
async fn run_maintenance(
    context: &CommandContext<'_>,
    settings: &AgentSettings,
    report: &RunReport,
    journal: &mut AgentJournal,
    started_ms: u64,
) -> Result<ExitCode, SessionError> {
    let vault = context.folder()?;
    // The backup has already reported an unreadable profile.
    let speed = Profile::nightly(&vault).and_then(|profile| profile.speed()).unwrap_or_default();
    let session =
        Session::open(&Environment { speed, ..context.environment.clone() }, unattended_key_folder(&vault)?, None)
            .await?;
    let retention = settings.thin.then_some(settings.keep);
    let housekeeping = AutoMaintenance {
        session: &session,
        new_snapshots: &report.snapshot_ids,
        started_ms,
        retention,
        observer: context.screen,
    };
    let messages = housekeeping.run_after(report.outcome().is_good(), &mut journal.maintenance).await;
    journal.add_details(messages);
    session.close().await;
    Ok(ExitCode::Success)
}
