//! The agent's periodic health check (`potluck agent look`): finds problems, and sends the pending notifications.
//!
//! A *survey* is a check that also queries the cluster, and is due less often. Other checks examine only local state.

use std::collections::BTreeMap;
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

/// The part of that time for searching the vault's history for signs that a thief uses a stolen device key, such as
/// large deletions. The search may have to fetch another device's changes.
const THEFT_SEARCH_TIMEOUT: Duration = Duration::from_secs(240);

/// Collects the status, queues notifications about its problems in the outbox, and tries to send them.
pub(super) async fn run_health_check(context: &CommandContext<'_>) -> anyhow::Result<()> {
    let vault = context.vault_folder()?;
    let now_ms = (context.environment.clock)();
    let mut notifications = NotificationState::read(&vault);
    // If the settings are unreadable, the previous check's targets receive the notification about that.
    if let Ok(settings) = AgentSettings::read(&vault) {
        notifications.set_targets(settings.unwrap_or_default().notify);
    }

    let is_survey_due = notifications.is_survey_due(&AgentJournal::read(&vault), now_ms);
    // A survey that times out falls back to the local state.
    let mut status = if is_survey_due
        && let Ok(surveyed) = tokio::time::timeout(
            SURVEY_TIMEOUT,
            Box::pin(status::unattended_status(context, Some(THEFT_SEARCH_TIMEOUT))),
        )
        .await
    {
        surveyed?
    } else {
        status::local_status(context, &vault).await
    };
    // The write only probes whether the disk has space.
    status.local.is_disk_full = notifications.write(&vault).is_err();
    let findings = HealthFindings::of(&status);
    if is_survey_due {
        notifications.record_survey(&findings, now_ms);
    }
    // Record since when redundancy can be added. The agent then schedules a run that adds it.
    if can_add_redundancy(context, &vault).await {
        notifications.redundancy_possible_since_ms.get_or_insert(now_ms);
    } else {
        notifications.redundancy_possible_since_ms = None;
    }

    notifications.process_check(findings, &notifications.targets.channels(), &sender_name(&vault), now_ms);
    send_outbox(&mut notifications).await;
    Ok(notifications.write(&vault)?)
}

/// Returns whether data that was stored without parity can be recoded with parity now, because more nodes have joined.
async fn can_add_redundancy(context: &CommandContext<'_>, vault: &VaultFolder) -> bool {
    if !lacks_redundancy(vault) {
        return false;
    }
    // Refreshing saves the current member table, from which `vault_to_recode` decides whether to recode.
    if let Ok(session) = Box::pin(Session::open(&context.environment, vault.clone(), None)).await {
        drop(session.cluster().refresh().await);
        session.close().await;
    }
    let Ok(nightly_profile) = std::path::absolute(vault.nightly_profile()) else { return false };
    matches!(vault_to_recode(&nightly_profile), Ok(Some(_)))
}

/// Returns the sender of notifications: the host name, with the vault's name unless it is the default vault.
fn sender_name(vault: &VaultFolder) -> String {
    let host = potluck_sys::os::host_name().to_string_lossy().into_owned();
    if vault.name() == DEFAULT_VAULT { host } else { format!("{host} ({})", vault.name()) }
}

/// Sends the queued notifications. Those that are not delivered stay in the outbox for the next check.
///
/// After one failure on a channel, such as mail, its other notifications are not tried.
async fn send_outbox(notifications: &mut NotificationState) {
    let mut channel_errors = BTreeMap::<_, String>::new();
    for mut pending in std::mem::take(&mut notifications.outbox) {
        let channel = pending.channel;
        let has_channel_failed = channel_errors.contains_key(&channel);
        if !has_channel_failed {
            let urgency = pending.urgency.unwrap_or(Urgency::High);
            match potluck_notify::send_with_urgency(&notifications.targets, channel, &pending.notification, urgency)
                .await
            {
                Ok(_) => continue,
                Err(error) => _ = channel_errors.insert(channel, error.to_string()),
            }
        }
        pending.failure = channel_errors.get(&channel).cloned();
        notifications.outbox.push(pending);
    }
}
