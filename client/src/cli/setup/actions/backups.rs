//! The web UI's actions on the member's own backups: erasing a path, freeing deleted data, and remedies for problems.
//!
//! An *action* is a sequence of forms that a child process of the agent shows in the browser. A *remedy* is the fix
//! that the health check offers for a problem.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use potluck_engine::erase::ErasePreview;
use potluck_engine::health::Remedy;
use potluck_engine::message::Message;
use potluck_engine::session::Progress;
use potluck_engine::tasks::prune::{Prune, PruneOptions};
use potluck_engine::{ExitCode, human};

use super::form::{Form, FormDialogue, PHRASE_LABEL};
use super::node::rerun_setup;
use crate::cli::backups::snapshots::erase;
use crate::cli::status;
use crate::operations::erase::EraseOperation;
use crate::operations::setup::{Prompter, RecoveryOptions, SetupMode, SetupOptions};
use crate::system::elevation;

/// Asks from which computer's backups to erase. `None` means this computer's files, in the backups of all computers.
fn choose_computer(ui: &FormDialogue<'_>, erasing: &EraseOperation<'_>) -> anyhow::Result<Option<String>> {
    let ErasePreview { hosts, kept_files, .. } = &erasing.preview;
    let mut form = Form::question("From which computer’s backups?");
    let mut choices = Vec::new();
    if !erasing.preview.is_empty() {
        form = if kept_files.is_empty() {
            form.option("From all of them", "")
        } else {
            form.option("This computer’s files, from all backups", "Files that only another computer has had stay.")
        };
        choices.push(None);
    }
    for host in BTreeSet::from_iter(hosts.iter().chain(kept_files.keys())) {
        let remark =
            if kept_files.contains_key(host) { "That includes files that this computer never had." } else { "" };
        form = form.option(format!("Only {}", human::name(host.as_bytes())), remark);
        choices.push(Some(host.clone()));
    }
    ui.ask(form, |answer| choices.get(answer.option).cloned().context(Message::plain("choose one of these")))
}

/// Erases the path `key` from the backups after a confirmation, and then offers to erase files with the same contents.
pub(super) async fn erase(ui: &FormDialogue<'_>, key: &[u8]) -> anyhow::Result<()> {
    let session = ui.session().await?;
    ensure!(
        session.may_remove().is_ok(),
        Message::plain("this computer may not delete backups without your passphrase")
    );
    let path = [b"/", key.strip_suffix(b"/").unwrap_or(key)].concat();
    let mut erasing = EraseOperation::plan(&session, &path, None).await?;
    let ErasePreview { hosts, kept_files, .. } = &erasing.preview;
    if erasing.preview.is_empty() && kept_files.is_empty() {
        // The path is already deleted, and only kept by the grace period.
        session.close().await;
        return free_deleted(ui).await;
    }
    if hosts.len() > 1 || !kept_files.is_empty() {
        let host = choose_computer(ui, &erasing)?;
        erasing = EraseOperation::plan(&session, &path, host).await?;
    }
    let days = session.access().lock_status().grace_period.as_secs().div_ceil(86_400);
    let delay = format!(
        "You get that room only after {}, because Potluck keeps the old backups so long in case of a mistake. \
         It also has to store some of your other files again, so the used room can rise until then. “Free it now”, \
         under Storage, ends the wait.",
        human::count(days, "day")
    );
    // Without a grace period the erase cannot be undone, so it requires the recovery phrase, not just an open tab.
    let now = days == 0;
    let form = Form::new("Remove from all backups", "Remove it")
        .paragraphs(erasing.describe()?)
        .paragraphs((!now).then_some(delay))
        .long_field_if(now, PHRASE_LABEL);
    ui.ask(form, |answer| {
        if now {
            ui.verify_phrase(&answer.text)?;
            ui.context.unlock(&session)?;
        }
        Ok(())
    })?;
    let (_, mut sentences) = erase::run(ui.context, &erasing, now).await?;
    let has_kept_files = !erasing.preview.kept_files.is_empty();
    let mut places = Vec::from_iter(erasing.other_places.paths);
    while !places.is_empty() {
        let form = Form::question("Other files have the same contents").option("Keep them", "");
        let form = places.iter().fold(form, |form, path| form.option(format!("Remove {} too", human::name(path)), ""));
        // Option 0 keeps the files, and option n erases the nth path.
        let Some(at) = ui.ask(form, |answer| Ok(answer.option.checked_sub(1)))? else { break };
        let other = EraseOperation::plan(&session, &places.remove(at), erasing.host.clone()).await?;
        ensure!(
            !other.preview.is_empty(),
            Message::plain("the first path is removed, but only another computer's backups have this one")
        );
        ui.show(Form::new("Remove from all backups", "Remove it").paragraphs(other.describe()?))?;
        sentences = erase::run(ui.context, &other, now).await?.1;
    }
    session.close().await;

    let sooner = "To get the room back at once, choose “Free it now” under Storage.";
    let plain = sentences.iter().map(|it| it.plain.clone()).filter(|plain| !plain.is_empty());
    let others = "To remove another computer’s files too, press “Remove…” again, and choose that computer.";
    let mut form = Form::result("It is removed")
        .paragraphs(plain)
        .paragraphs(has_kept_files.then(|| others.into()))
        .paragraphs((!now).then(|| sooner.into()));
    form.details = Vec::from_iter(sentences.iter().filter(|it| it.has_details).map(|it| &it.text[..])).join("\n");
    ui.show(form)
}

/// Applies a problem's remedy. The command comes from the engine's list of problems, never from the browser.
pub(super) async fn remedy(ui: &FormDialogue<'_>, action: &str, subject: &str) -> anyhow::Result<()> {
    let problems = Box::pin(status::unattended(ui.context, None)).await?.problems();
    let mut offers = problems.iter().filter(|it| it.subject == subject).filter_map(|it| Some((it, it.command()?)));
    let (problem, (_, label, words)) =
        offers.find(|(_, (name, ..))| *name == action).context(Message::plain("that problem is over"))?;
    let form = Form::new(label, "Continue").paragraph(problem.ui_text());
    let ask_words = |form: Form| ui.ask(form.long_field(PHRASE_LABEL), |answer| ui.verify_phrase(&answer.text));
    match &problem.remedy {
        Remedy::NewKey => return rerun_setup(ui, SetupMode::NewKey, SetupOptions::default()).await,
        Remedy::RecoverEarlier { backup } => {
            let recovery = RecoveryOptions { backup: Some(backup.clone()), ..RecoveryOptions::default() };
            return rerun_setup(ui, SetupMode::RecoverLost, SetupOptions { recovery, ..SetupOptions::default() }).await;
        }
        Remedy::CheckSheet => return ask_words(form).and_then(|()| ui.show(Form::result("Your sheet is right"))),
        Remedy::PrintSheet => {
            ask_words(form)?;
            let session = Box::pin(ui.context.open_as_owner()).await?;
            session.cluster().refresh().await?;
            return ui.prompter().hand_over(&session.access().recovery_sheet()?, false).map(drop);
        }
        Remedy::Retire { .. } | Remedy::AcceptLoss => ask_words(form)?,
        Remedy::Undelete { .. } | Remedy::CheckData => ui.show(form)?,
        Remedy::Check | Remedy::ReviewDeleted | Remedy::ReviewMount | Remedy::StartAgent => {}
        // Refuse the other remedies: they can run the user's own commands, or would give the phrase to a possibly
        // infected computer.
        _ => bail!(Message::new("That needs a terminal.", problem.terminal_advice())),
    }
    run_command(ui, words)
}

/// Prunes all deleted data now, without waiting for the grace period.
pub(super) async fn free_deleted(ui: &FormDialogue<'_>) -> anyhow::Result<()> {
    let session = ui.session().await?;
    let form = Form::new("Free all that waits, now?", "Free it")
        .paragraph(
            "What you have removed, and the backups that were thinned out, wait some weeks in case of a mistake.",
        )
        .warn("After this, you cannot count on getting any of that back. Your other backups stay.");
    ui.ask(form.long_field(PHRASE_LABEL), |answer| {
        ui.verify_phrase(&answer.text).and_then(|()| ui.context.unlock(&session))
    })?;
    let screen = ui.context.screen;
    let options = PruneOptions { ends_grace_period: true, ..PruneOptions::default() };
    let prune = Box::pin(Prune::plan(&session, &options, screen)).await?.accept().await?;
    let pruned = Box::pin(prune.run(&Progress::default(), screen)).await?;
    session.close().await;
    ui.show(match (&pruned.unmoved, pruned.done) {
        (None, true) => Form::result("The room is free").paragraph("You can use it for new backups now."),
        (None, false) => Form::result("The room is being freed").paragraph("The machines are still at work on it."),
        (Some(_), _) => Form::result("A part of the room is free")
            .paragraph("The rest needs machines that do not answer now. Try again when they are on."),
    })
}

/// Runs `potluck` with the arguments in `words`, and shows its output. Passes it the recovery phrase if the user has
/// entered that.
fn run_command(ui: &FormDialogue<'_>, words: &[String]) -> anyhow::Result<()> {
    let secret = ui.context.cached_phrase.get().map(|words| zeroize::Zeroizing::new(words.words().join(" ")));
    let mut command = Command::new(std::env::current_exe()?);
    command.args(words).arg("--home").arg(ui.context.home.path()).args(secret.as_ref().map(|_| "--words=-"));
    let ended = elevation::run(command.stderr(Stdio::piped()), &secret.unwrap_or_default())?;
    let has_succeeded = ended.code == Some(ExitCode::Success.number().into());
    let mut form = Form::result(if has_succeeded { "That is done" } else { "Not all is well yet" });
    form.details = ended.out + &ended.err;
    ui.show(form)
}
