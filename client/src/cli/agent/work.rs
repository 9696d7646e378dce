//! One run of the agent: the nightly profile, a ping, and housekeeping.

use anyhow::Context as _;
use potluck_engine::agent::{AgentFile, Cause, Journal, Outcome, Settings, Told};
use potluck_engine::nightly::unattended;
use potluck_engine::recovery::Recovery;
use potluck_proto::notice::{Channel, Notice};

use crate::cli::context::Context;
use crate::cli::profile::{Ran, Run, recovering, run_steps};
use crate::cli::{Hosted, exit_code, gaps, os, signalled};
use crate::machine::agent_folder::AgentFolder;
use crate::machine::scheduled;
use crate::page::selection::Selection;
use crate::session::{Environment, Session, SessionError};
use crate::tasks::housekeeping::Housekeeping;
use crate::tasks::routine::Ending;
use crate::vault::gaps::GapKind;
use crate::{ExitCode, human};

const UNUSABLE: &str = "The backup cannot start: its profile, nightly.toml, or the command before it has failed.";

pub(super) async fn work(context: &Context<'_>) -> anyhow::Result<()> {
    let (vault, screen, clock) = (context.folder()?, context.screen, &context.environment.clock);
    if Hosted::current().is_none() {
        os::end_with_parent();
        os::lacks_disk_access().into_iter().for_each(|advice| screen.warn(advice));
    }
    let _turn = AgentFolder::beside(&vault).turn(&vault).context("another run has not ended")?;
    // The default deletes nothing.
    let settings = Settings::read(&vault).inspect_err(|why| screen.warn(why)).ok().flatten().unwrap_or_default();
    let (mut journal, begun_ms, profile) =
        (Journal::read(&vault), clock(), std::path::absolute(vault.nightly_profile())?);
    journal.begin(begun_ms);
    journal.write(&vault)?;
    // A profile that has vanished is a failure, not a choice.
    let has_vanished = !profile.exists() && scheduled::had_nightly(&vault);
    let is_idle = Selection::read(&vault).is_ok_and(|it| it.folders.is_empty()) && !Recovery::is_pending(&vault);
    let (outcome, ran) = if !has_vanished && is_idle {
        // No backup waits for the result.
        Box::pin(recovering::carry_on(&profile, true, &context.options, screen)).await;
        (Outcome::Nothing, Ran::default())
    } else {
        match Box::pin(run_steps(Run::of_agent(profile), &context.options, screen)).await {
            Ok(ran) => (Outcome::of(&ran.done), ran),
            Err(error) => {
                exit_code(Err(error), screen);
                (Outcome::Failed, Ran { cause: Some(UNUSABLE), ..Ran::default() })
            }
        }
    };
    if outcome.is_good() {
        let has_failed = |ending: Ending| {
            !ending.went_well()
                && !ending.lacks_room()
                && !matches!(ending.code, ExitCode::Unavailable | ExitCode::Busy | ExitCode::Interrupted)
        };
        journal.has_failed_step = ran.done.iter().any(|done| has_failed(done.ending));
    }
    journal.end(outcome, ran.done.iter().map(|done| done.ending.left_out).sum(), clock());
    if let Some(run) = journal.runs.last_mut().filter(|_| outcome == Outcome::Failed) {
        run.cause = ran.cause.map(String::from);
    }
    if outcome.is_good() || outcome == Outcome::Partial {
        journal.note_gaps(ran.gaps.iter().cloned().collect(), clock());
    }
    journal.detail(ran.gaps.iter().filter(|gap| !gap.accepted && gap.kind == GapKind::Link).take(3).map(gaps::line));
    let command = format!("potluck run {} --disk-gone FOLDER", human::path(&vault.nightly_profile()));
    journal.detail(
        (outcome == Outcome::Partial)
            .then(|| format!("If it is empty or gone on purpose, untick it on your page, or run: {command}")),
    );
    journal.write(&vault)?;
    if !settings.notify.ping.is_empty()
        && matches!(outcome, Outcome::Done | Outcome::Partial | Outcome::Crowded | Outcome::Failed)
    {
        let (cause, title, text) = Default::default();
        let notice = Notice { cause, title, text, is_good: outcome == Outcome::Done };
        potluck_notify::send(&settings.notify, Channel::Ping, &notice).await.unwrap_or_else(|why| screen.warn(why));
    }
    let key = unattended(&vault)?;
    let is_halted = ran.done.iter().any(|done| matches!(done.ending.code, ExitCode::Damaged | ExitCode::Interrupted));
    let is_halted = is_halted || Recovery::is_pending(&vault);
    if matches!(outcome, Outcome::PutOff | Outcome::Unreached) || is_halted || key.needs_passphrase()? == Some(true) {
        return Ok(());
    }
    if Told::read(&vault).has_told(Cause::Thinning) {
        journal.chores.note_warning(begun_ms);
    }
    journal.chores.begin(begun_ms);
    journal.write(&vault)?;
    let keep_house = async {
        let session =
            Session::open(&Environment { speed: ran.speed, ..context.environment.clone() }, key, None).await?;
        let keep = settings.thin.then_some(settings.keep);
        let said = Housekeeping { session: &session, made: &ran.made, begun_ms, keep, observer: screen }
            .run_after(outcome.is_good(), &mut journal.chores)
            .await;
        session.close().await;
        Ok::<_, SessionError>(said)
    };
    let kept = tokio::select! {
        biased;
        kept = keep_house => kept,
        () = signalled() => Ok(Vec::new()),
    };
    let said = kept.unwrap_or_else(|why| {
        journal.chores.note(false, begun_ms);
        vec![format!("Old backups were not looked after: {why}.")]
    });
    journal.detail(said);
    Ok(journal.write(&vault)?)
}
