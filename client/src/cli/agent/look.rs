//! One look of the agent: it finds what a person should hear, and sends the notices that wait.

use std::collections::btree_map::{BTreeMap, Entry};
use std::time::Duration;

use potluck_engine::health::{Findings, Told};
use potluck_engine::nightly::{AgentFile, Journal, Settings, awaits_friends, to_spread};
use potluck_engine::session::home::DEFAULT_VAULT;
use potluck_engine::session::{Session, VaultFolder};
use potluck_proto::notice::Urgency;

use crate::cli::context::Context;
use crate::cli::status;

/// A cluster that cannot be asked must not hold back the notices about the backups.
const SURVEY_DEADLINE: Duration = Duration::from_secs(420);

/// The part of that for the search for signs of a thief. It may have to fetch what another device has changed.
const SEARCH_DEADLINE: Duration = Duration::from_secs(240);

/// Whether data without a spare copy could have one now, as friends have joined.
async fn may_spread(context: &Context<'_>, vault: &VaultFolder) -> bool {
    if !awaits_friends(vault) {
        return false;
    }
    // The session saves the members that it hears of.
    if let Ok(session) = Box::pin(Session::open(&context.environment, vault.clone(), None)).await {
        drop(session.cluster().refresh().await);
        session.close().await;
    }
    std::path::absolute(vault.nightly_profile()).is_ok_and(|profile| matches!(to_spread(&profile), Ok(Some(_))))
}

pub(super) async fn look(context: &Context<'_>) -> anyhow::Result<()> {
    let vault = context.folder()?;
    let now_ms = (context.environment.clock)();
    let mut told = Told::read(&vault);
    // The targets of the last look hear of settings that cannot be read.
    if let Ok(settings) = Settings::read(&vault) {
        told.aim(settings.unwrap_or_default().notify);
    }
    let surveys = told.is_survey_due(&Journal::read(&vault), now_ms);
    let survey = tokio::time::timeout(SURVEY_DEADLINE, Box::pin(status::unattended(context, Some(SEARCH_DEADLINE))));
    let mut status =
        if surveys && let Ok(status) = survey.await { status? } else { status::at_home(context, &vault).await };
    status.local.is_disk_full = told.write(&vault).is_err();
    let findings = Findings::of(&status);
    if surveys {
        told.surveyed(&findings, now_ms);
    }
    told.spreadable_ms = may_spread(context, &vault).await.then(|| told.spreadable_ms.unwrap_or(now_ms));
    let host = potluck_sys::os::host_name().to_string_lossy().into_owned();
    let sender = if vault.name() == DEFAULT_VAULT { host } else { format!("{host} ({})", vault.name()) };
    told.judge(findings, &told.targets.channels(), &sender, now_ms);
    let mut failures = BTreeMap::new();
    for mut letter in std::mem::take(&mut told.outbox) {
        if let Entry::Vacant(failure) = failures.entry(letter.channel) {
            let urgency = letter.urgency.unwrap_or(Urgency::High);
            let sent = potluck_notify::send_with_urgency(&told.targets, letter.channel, &letter.notice, urgency).await;
            let Err(why) = sent else { continue };
            failure.insert(why.to_string());
        }
        letter.failure = failures.get(&letter.channel).cloned();
        told.outbox.push(letter);
    }
    Ok(told.write(&vault)?)
}
