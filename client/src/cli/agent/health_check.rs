//! The agent's periodic health check (`potluck agent look`): finds problems, and sends the pending notifications.
//!
//! A *survey* is a check that also queries the cluster, and is due less often. Other checks examine only local state.

use std::collections::btree_map::{BTreeMap, Entry};
use std::time::Duration;

use potluck_engine::health::{HealthFindings, NotificationState};
use potluck_engine::local::home::{DEFAULT_VAULT, VaultFolder};
use potluck_engine::nightly::{AgentFile, AgentJournal, AgentSettings, lacks_redundancy, vault_to_recode};
use potluck_engine::session::Session;
use potluck_proto::notification::Urgency;

use crate::cli::context::CommandContext;
use crate::cli::status;

/// How long a survey may take. An unreachable cluster must not delay the notifications about local backups.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(420);

/// The part of that time for the search for signs of a theft, which may have to fetch another device's changes.
const THEFT_SEARCH_TIMEOUT: Duration = Duration::from_secs(240);

/// Returns whether data without redundancy could get some now, because more nodes have joined.
async fn may_spread(context: &CommandContext<'_>, vault: &VaultFolder) -> bool {
    if !lacks_redundancy(vault) {
        return false;
    }
    // Refreshing saves the current member table.
    if let Ok(session) = Box::pin(Session::open(&context.environment, vault.clone(), None)).await {
        drop(session.cluster().refresh().await);
        session.close().await;
    }
    std::path::absolute(vault.nightly_profile()).is_ok_and(|profile| matches!(vault_to_recode(&profile), Ok(Some(_))))
}

/// Collects the status, queues notifications about its problems in the outbox, and tries to send them.
pub(super) async fn run_health_check(context: &CommandContext<'_>) -> anyhow::Result<()> {
    let vault = context.folder()?;
    let now_ms = (context.environment.clock)();
    let mut notifications = NotificationState::read(&vault);
    // If the settings are unreadable, the previous check's targets receive the notification about that.
    if let Ok(settings) = AgentSettings::read(&vault) {
        notifications.set_targets(settings.unwrap_or_default().notify);
    }

    let is_survey_due = notifications.is_survey_due(&AgentJournal::read(&vault), now_ms);
    let survey =
        tokio::time::timeout(SURVEY_TIMEOUT, Box::pin(status::unattended(context, Some(THEFT_SEARCH_TIMEOUT))));
    let mut status = if is_survey_due && let Ok(status) = survey.await {
        status?
    } else {
        status::local_status(context, &vault).await
    };
    // The write only probes whether the disk has space.
    status.local.is_disk_full = notifications.write(&vault).is_err();
    let findings = HealthFindings::of(&status);
    if is_survey_due {
        notifications.record_survey(&findings, now_ms);
    }
    // Record since when that is possible. The agent then schedules a run that adds the redundancy.
    notifications.redundancy_possible_since_ms =
        may_spread(context, &vault).await.then(|| notifications.redundancy_possible_since_ms.unwrap_or(now_ms));

    let host = potluck_sys::os::host_name().to_string_lossy().into_owned();
    let sender = if vault.name() == DEFAULT_VAULT { host } else { format!("{host} ({})", vault.name()) };
    notifications.process_check(findings, &notifications.targets.channels(), &sender, now_ms);

    // After one failure on a channel, keep its other notifications for the next check without trying them.
    let mut failures = BTreeMap::new();
    for mut pending in std::mem::take(&mut notifications.outbox) {
        if let Entry::Vacant(failure) = failures.entry(pending.channel) {
            let urgency = pending.urgency.unwrap_or(Urgency::High);
            let sent = potluck_notify::send_with_urgency(
                &notifications.targets,
                pending.channel,
                &pending.notification,
                urgency,
            )
            .await;
            let Err(why) = sent else { continue };
            failure.insert(why.to_string());
        }
        pending.failure = failures.get(&pending.channel).cloned();
        notifications.outbox.push(pending);
    }
    Ok(notifications.write(&vault)?)
}
