//! The web UI's action for a leaked recovery phrase: it moves all backups to a new vault with a new phrase.
//!
//! This combines `vault create`, `vault move` and `join --lock`, which removes the new phrase from this computer once
//! it is on paper (the *sheet*). An interrupted run resumes with the vault it has created.

use std::sync::OnceLock;

use anyhow::ensure;
use potluck_engine::ExitCode;
use potluck_engine::local::copies::RegisteredCopies;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::message::Message;
use potluck_engine::session::Session;
use potluck_engine::session::setup::void_invite;
use potluck_engine::vault::keyfile::Protection;
use potluck_engine::vault::keys::VaultSecret;
use potluck_proto::invite::{Invitation, ShortToken};

use super::form::{Form, FormDialogue};
use super::node::invitation;
use crate::cli::context::CommandContext;
use crate::cli::local_system::host_context;
use crate::cli::vault::moving::move_into;
use crate::operations::setup;
use crate::operations::setup::{Prompter, SetupMode, SetupOptions};
use crate::system::agent_folder::AgentFolder;
use crate::system::host::SetupEvent;
use crate::system::join::record_sheet_shown;

pub(crate) async fn move_to_new_words(ui: &FormDialogue<'_>) -> anyhow::Result<()> {
    let context = ui.context;
    let old = context.folder()?.settings()?;
    let new = context.home.vault(&format!("after-{}", old.vault.short()))?;
    let form = Form::question("Move your backups to new words")
        .paragraph("Whoever has your 24 words can read and delete your backups. Only new words end that.")
        .paragraph("This computer fetches all your backups, and stores them again. That can take days, and needs twice the room.")
        .paragraph("The old backups are deleted only after every byte was compared. Your other computers need the new words then.")
        .long_field("The 24 words of your present recovery sheet");
    ui.ask(form, |answer| ui.verify_phrase(&answer.text))?;
    let token = if new.is_set_up() { None } else { Some(ask_for_invitation(ui, &old.cluster.to_string())?) };
    let words = Box::pin(hand_over_words(ui, &new, token)).await?;

    let form = Form::new("The new words are ready", "Move my backups")
        .paragraph("Leave this computer on, and keep the old sheet until the move has ended.")
        .paragraph("If it is interrupted, choose “Move to new words” under Settings again. It goes on where it was.");
    ui.show(form)?;
    let code = Box::pin(move_into(context, new.name())).await?;
    let moved = CommandContext {
        vault: Some(new.name().into()),
        cached_phrase: OnceLock::from(words),
        ..context.via_node(None)
    };
    let options = SetupOptions { lock: Some(true), ..SetupOptions::default() };
    Box::pin(setup::set_up(host_context(&moved), &ui.prompter(), SetupMode::Auto, &options)).await?;
    // Back up now, because this computer's new key has made no backup yet.
    AgentFolder::of(&context.home).request_backup(&new)?;
    let copies = "Your copy on a disk still opens with the old words. Delete it, and begin a new one under Overview.";
    let unfreed = "Not all of the old backups could be deleted, and the old words still open what is left of them.";
    let form = Form::farewell("Your backups have new words")
        .paragraph("Close this tab, and open Potluck again. Destroy the old sheet.")
        .paragraph("For about a week, the old words still open what lies in the machines’ trash.")
        .warn_if(!RegisteredCopies::of(&context.folder()?).all.is_empty(), copies)
        .warn_if(code != ExitCode::Success, unfreed);
    ui.show(form)
}

fn ask_for_invitation(ui: &FormDialogue<'_>, cluster: &str) -> anyhow::Result<ShortToken> {
    let form = Form::new("New words need an invitation", "Continue")
        .paragraph("Ask the club’s founder for one under your own name. If you are the founder, make it under Club.")
        .long_field("Paste the invitation");
    ui.ask(form, |answer| {
        let token = invitation(&answer.text)?;
        ensure!(token.cluster.to_string() == cluster, Message::plain("that invitation is for another club"));
        Ok(token)
    })
}

/// Creates the `new` vault if there is a `token`, and shows its sheet until the member has it on paper.
async fn hand_over_words(
    ui: &FormDialogue<'_>,
    new: &VaultFolder,
    token: Option<ShortToken>,
) -> anyhow::Result<VaultSecret> {
    let environment = &ui.context.environment;
    if let Some(token) = token {
        let invitation = Invitation::Short(token.clone());
        Session::create(environment, new.clone(), invitation, Protection::Bare, None).await?.0.close().await;
        // An invite admits a vault and a node. Invalidate the unused half, which would admit anybody who finds the
        // token.
        if let Err(why) = void_invite(environment, token).await {
            host_context(ui.context).listener.report(SetupEvent::TokenStillValid(why));
        }
    }
    let session = Session::open(environment, new.clone(), None).await?;
    let sheet = session.access().recovery_sheet()?;
    session.close().await;
    ui.prompter().hand_over(&sheet, true)?;
    record_sheet_shown(new)?;
    Ok(sheet.secret.clone())
}
