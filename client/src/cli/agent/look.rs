//! One look of the agent: it finds what a person should hear, and sends the notices that wait.

use std::collections::btree_map::{BTreeMap, Entry};
use std::time::Duration;

use potluck_engine::agent::{AgentFile, Findings, Hold, Journal, Settings, Told};
use potluck_engine::recovery::Recovery;

use crate::cli::context::Context;
use crate::cli::status;
use crate::machine::agent_report::Report;
use crate::session::home::DEFAULT_VAULT;
use crate::session::{Choices, Copies, Session, VaultFolder};
use crate::tasks::routine::{Record, awaits_friends, to_spread};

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
    let (vault, now_ms) = (context.folder()?, (context.environment.clock)());
    let (mut journal, mut told, settings) = (Journal::read(&vault), Told::read(&vault), Settings::read(&vault));
    journal.gaps = Choices::of(&vault).apply(&journal.gaps);
    let hold = Report::of(&vault, now_ms).ok().flatten().and_then(|report| report.activity?.waits_for);
    let hold = hold.or(Recovery::is_pending(&vault).then_some(Hold::Recovery));
    let records = [vault.clone(), vault.nightly_home().vault(DEFAULT_VAULT)?].map(|it| Record::all(&it));
    let is_nightly =
        |record: &Record| record.profile.canonicalize().ok() == vault.nightly_profile().canonicalize().ok();
    let by_hand_ms = records.into_iter().flatten().flatten().filter(is_nightly).filter_map(|it| it.succeeded_ms).max();
    let mut findings = Findings::of_runs(&journal, by_hand_ms, hold, now_ms);
    findings.add_paper(vault.words_checked_ms(), now_ms);
    findings.add_copies(&Copies::of(&vault), now_ms);
    if let Ok(table) = vault.known_members() {
        findings.add_versions(env!("CARGO_PKG_VERSION"), table.members().map(|record| &record.software[..]));
    }
    // The targets of the last look hear of a file that cannot be read.
    match settings {
        Ok(settings) => told.aim(settings.unwrap_or_default().notify),
        Err(_) => findings.add_unreadable_settings(),
    }
    if told.write(&vault).is_err() {
        findings.add_full_disk();
    }
    if told.is_survey_due(&journal, now_ms) {
        if let Ok(Ok(status)) =
            tokio::time::timeout(SURVEY_DEADLINE, Box::pin(status::unattended(context, Some(SEARCH_DEADLINE)))).await
        {
            findings.add(&status);
        }
        told.surveyed(&findings, now_ms);
    }
    told.spreadable_ms = may_spread(context, &vault).await.then(|| told.spreadable_ms.unwrap_or(now_ms));
    let host = potluck_proto::os::host_name().to_string_lossy().into_owned();
    let sender = if vault.name() == DEFAULT_VAULT { host } else { format!("{host} ({})", vault.name()) };
    told.judge(findings, &told.targets.channels(), &sender, now_ms);
    let mut failures = BTreeMap::new();
    for mut letter in std::mem::take(&mut told.outbox) {
        if let Entry::Vacant(failure) = failures.entry(letter.channel) {
            let Err(why) = potluck_notify::send(&told.targets, letter.channel, &letter.notice).await else { continue };
            failure.insert(why.to_string());
        }
        letter.failure = failures.get(&letter.channel).cloned();
        told.outbox.push(letter);
    }
    Ok(told.write(&vault)?)
}
