//! The web UI's actions on the local node: its address, its capacity, its disk, and leaving the cluster.
//!
//! Each action is a sequence of forms. A `Join` describes this computer's current setup, and its `about` is the node's
//! state. To *drain* a node is to move its shards to the others. In the texts, "club" means the cluster.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use potluck_engine::human;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::message::Message;
use potluck_engine::nightly::Profile;
use potluck_engine::session::Session;
use potluck_node::admin::Setting;
use potluck_node::network::route::port_forwarding_advice;
use potluck_proto::human::ByteSize;
use potluck_proto::invite::ShortToken;
use potluck_proto::text::{has_token_prefix, phrase};
use tokio::task::JoinSet;

use super::form::{Form, FormDialogue, PHRASE_LABEL};
use crate::cli::local_system::host_context;
use crate::cli::mount::leaving;
use crate::cli::terminal::meter::ProgressMeter;
use crate::cli::terminal::screen::Screen;
use crate::cli::vault::delete::delete_all;
use crate::operations::leave::{CheckedLeave, LeaveOperation, StagedChanges};
use crate::operations::setup;
use crate::operations::setup::{SetupMode, SetupOptions};
use crate::operations::space::{self, SpaceChange};
use crate::system::agent::LocalAgent;
use crate::system::join::{Admission, Join, JoinOptions};
use crate::system::{SystemError, copies};

/// The time between two updates of the progress bar while the node is drained.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_secs(10);

const NO_FORECAST: &str = "This machine does not answer, so the consequences cannot be shown.";

/// Inspects this computer, and fails unless it has a node.
pub(crate) fn survey_local_node<'a>(ui: &'a FormDialogue<'_>) -> anyhow::Result<Join<'a>> {
    let join = Join::survey(host_context(ui.context), Admission::Known, None, false)?;
    ensure!(join.about().is_some(), Message::plain("this computer gives no space"));
    Ok(join)
}

/// Asks for the external address on `form`, and advertises it. Returns whether one was entered.
pub(crate) fn ask_address(ui: &FormDialogue<'_>, join: &Join<'_>, form: Form) -> anyhow::Result<bool> {
    let port = join.about().ok_or(SystemError::NoNode)?.listen.port();
    let form = form
        .paragraph(format!("First, {}.", port_forwarding_advice(port)))
        .field("Then type your home’s outside name or address. Your router’s page shows it", "");
    let place = ui.ask(form, |answer| Ok(setup::parse_external_address(&answer.text, port)?))?;
    Ok(place.map(|place| join.advertise(&place)).transpose()?.is_some())
}

pub(crate) fn address(ui: &FormDialogue<'_>) -> anyhow::Result<()> {
    let is_set = ask_address(ui, &survey_local_node(ui)?, Form::new("The way in from other houses", "Save"))?;
    ui.show(if is_set {
        Form::result("The address is saved").paragraph("Write it on your recovery sheet too.")
    } else {
        Form::result("Nothing was changed")
    })
}

pub(crate) fn dht(ui: &FormDialogue<'_>) -> anyhow::Result<()> {
    let join = survey_local_node(ui)?;
    let form = Form::question("If your address changes")
        .paragraph(setup::DHT_TERMS)
        .option("Keep the address private", "This machine then does not look in that directory either.")
        .option("Publish the address", "");
    let publishes = ui.ask(form, |answer| Ok(answer.option == 1))?;
    join.change_setting(Setting::Dht, if publishes { "on" } else { "off" })?;
    ui.show(Form::result(if publishes { "This machine publishes its address" } else { "The address stays private" }))
}

pub(crate) fn start(ui: &FormDialogue<'_>) -> anyhow::Result<()> {
    let join = survey_local_node(ui)?;
    let space = ByteSize(join.current_capacity().context(Message::plain("first choose how much space you give"))?);
    join.start_node(&JoinOptions { space, ..JoinOptions::default() })?;
    ui.show(Form::result("This machine serves the club again"))
}

/// Returns the bytes that the node with this id stores, if it answers.
async fn stored_bytes(session: &Session, node: &str) -> Option<u64> {
    let all = session.cluster().reports().status().await;
    Some(all.iter().find(|it| it.node.to_string() == node)?.reply()?.used)
}

pub(crate) fn space(ui: &FormDialogue<'_>) -> anyhow::Result<()> {
    let join = survey_local_node(ui)?;
    let present = join.current_capacity().unwrap_or(0);
    let max_offer = space::limit(&join, &[])?;
    let label = format!("How much do you give? The disk has room for {}", human::size(max_offer));
    let form = Form::question("The space that you give").field(label, human::size(present));
    let space = ui.ask(form, |answer| {
        let space = ByteSize::space(&answer.text).ok().context(Message::plain("type an amount, such as 500 GB"))?;
        Ok(space::check(&join, space, max_offer)?)
    })?;
    let change = SpaceChange { join: &join, space };
    let amount = human::size(space.0);
    let form = Form::new(format!("If you give {amount}"), &format!("Give {amount}"));
    ui.show(match change.preview() {
        Some(consequences) => form.consequences(&consequences),
        None => form.warn(NO_FORECAST),
    })?;
    change.apply()?;
    ui.show(Form::result(format!("You give {amount}")))
}

pub(crate) fn move_to_disk(ui: &FormDialogue<'_>) -> anyhow::Result<()> {
    let disks = copies::disks(None);
    ensure!(!disks.is_empty(), Message::plain("this computer shows no other disk. Plug one in, and try again"));
    let join = survey_local_node(ui)?;
    let space = ByteSize(join.current_capacity().context(Message::plain("first choose how much space you give"))?);
    let mut form = Form::new("Move to another disk", "Move there")
        .paragraph(
            "All that this machine keeps for the club moves to that disk, which must stay plugged in from then on.",
        )
        .paragraph("Nothing is sent over the internet, and no backup stops.");
    for disk in &disks {
        let is_in_use =
            join.about().iter().flat_map(|about| &about.disks).any(|it| it.parent() == Some(disk.path.as_ref()));
        let note = format!("{} of {} are free.", human::size(disk.free), human::size(disk.total));
        form = form.option(&disk.name, note + if is_in_use { " It is in use for the club." } else { "" });
    }
    ui.ask(form, |answer| {
        let disks = vec![disks[answer.option].path.clone().into()];
        Ok(join.start_node(&JoinOptions { space, disks, moves_shards: true, ..JoinOptions::default() })?)
    })?;
    let form = Form::result("The move has begun")
        .paragraph("It goes on in the background, also after a restart. You can give more space now.")
        .paragraph(
            "If the old disk can be unplugged, leave it in for as long as “Move to another disk” calls it in use.",
        );
    ui.show(form)
}

/// Gives a computer without a node a new one, with an invite or the founder's cluster key.
pub(crate) async fn join_again(ui: &FormDialogue<'_>) -> anyhow::Result<()> {
    let vault = ui.context.folder()?;
    let profile = vault.settings()?;
    let holds_key = vault.known_members()?.losses().may_hold_cluster_key(&profile.vault);
    let form = Form::new("Give space on this computer", "Continue");
    let form = if holds_key {
        form.paragraph("With the club’s key, you give space and invite again. This computer will not keep the key.")
            .paragraph("An invitation under your own name also lets you give space. Your backups stay as they are.")
            .long_field("Type the 24 words of the club’s key, or paste the invitation")
    } else {
        form.paragraph("Ask the club’s founder for an invitation under your own name. Your backups stay as they are.")
            .long_field("Paste the invitation")
    };
    let (way, cluster_key) = ui.ask(form, |answer| {
        // An invite begins with `potluck1`. From a founder, any other text is taken as an attempt at the key.
        let is_key = phrase::read(&answer.text).is_ok() || (holds_key && !has_token_prefix(&answer.text, "potluck1"));
        if !is_key {
            return Ok((SetupMode::Invited(invitation(&answer.text)?), None));
        }
        setup::parse_cluster_key(&answer.text, profile.cluster)?;
        Ok((SetupMode::Auto, Some(answer.text.clone())))
    })?;
    rerun_setup(ui, way, SetupOptions { cluster_key, ..SetupOptions::default() }).await
}

/// Extracts the invite token from a pasted text.
pub(crate) fn invitation(text: &str) -> anyhow::Result<ShortToken> {
    match SetupMode::of_token(text)? {
        SetupMode::Invited(token) => Ok(token),
        _ => anyhow::bail!(Message::plain("that is the code for another computer, and no invitation")),
    }
}

/// Runs the setup wizard again. When it only adds a node, the question about the folders is skipped.
pub(crate) async fn rerun_setup(ui: &FormDialogue<'_>, way: SetupMode, options: SetupOptions) -> anyhow::Result<()> {
    let folders = Profile::nightly(&ui.context.folder()?)?.folders()?;
    let only_adds_node = matches!(way, SetupMode::Invited(_)) || options.cluster_key.is_some();
    let are_known = only_adds_node && !folders.is_empty() && folders.iter().all(|it| it.exists());
    let options = SetupOptions { is_interactive: true, folders: are_known.then_some(folders), ..options };
    Box::pin(setup::set_up(host_context(ui.context), &ui.prompter(), way, &options)).await.map(drop)
}

/// Checks that leaving is possible, and adds its consequences to `form`.
fn preview_leave<'a>(leave: &'a LeaveOperation<'_>, form: Form) -> anyhow::Result<(CheckedLeave<'a>, Form)> {
    // The cluster's only node cannot be drained, so the check is skipped and the node is only stopped.
    let is_alone =
        leave.about.as_ref().is_some_and(|about| !about.is_leaving_or_left && matches!(about.members, Some((_, ..=1))));
    let checked = leave.check(is_alone)?;
    let mut form = form
        .paragraph("This computer makes no more backups.")
        .warn_if(is_alone, "This is the club’s only machine. While it is stopped, no backup can be read.");
    if checked.empties() {
        form = form
            .paragraph("It hands the others’ data over first. That can take days: leave it on, and come back here.");
    }
    if let Some(consequences) = &checked.consequences {
        form = form.consequences(consequences);
    }
    Ok((checked, form))
}

/// Reports how much data the node with this id has handed over. Runs until it is aborted.
async fn show_drain_progress(session: Session, node: String, screen: Screen) {
    let mut shown = None;
    loop {
        if let Some(held) = stored_bytes(&session, &node).await {
            let (meter, total) = shown.get_or_insert_with(|| (ProgressMeter::bytes(&screen, "leaving", held), held));
            meter.set(total.saturating_sub(held));
        }
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    }
}

/// Runs a checked leave. With `deletes`, it also deletes the vault.
async fn run_leave(
    ui: &FormDialogue<'_>,
    leave: &LeaveOperation<'_>,
    checked: CheckedLeave<'_>,
    deletes: bool,
) -> anyhow::Result<()> {
    let context = ui.context;
    let session = if deletes { Some(Box::pin(context.open_as_owner()).await?) } else { None };
    let delete = async |session| Box::pin(delete_all(context, session, true)).await;
    // A replaced computer has no valid key any more, and leaves without a progress bar.
    let mut bar = JoinSet::new();
    if checked.empties()
        && !deletes
        && let Some(about) = &leave.about
        && let Ok(session) = ui.session().await
    {
        bar.spawn(show_drain_progress(session, about.node.clone(), context.screen.clone()));
    }
    let settle = async |vault: &VaultFolder, changes| leaving::settle(context, vault, changes).await;
    Box::pin(checked.run(session, delete, settle, |_| Ok(None), Stdio::null())).await.map(drop)
}

fn address_reminder(leave: &LeaveOperation<'_>) -> Option<String> {
    leave
        .remaining_addresses()
        .map(|addresses| format!("Write these addresses of the club on your sheet: {}.", addresses.join(", ")))
}

pub(crate) async fn leave(ui: &FormDialogue<'_>) -> anyhow::Result<()> {
    let leave = LeaveOperation::survey(host_context(ui.context), None)?;
    let (checked, form) = preview_leave(&leave, Form::new("Take this computer out of the club", "Take it out"))?;
    let form = form
        .option("Keep my backups", "Choose this if you have another computer.")
        .option("Delete all my backups", "Those of your other computers go too.");
    let deletes = ui.ask(form, |answer| Ok(answer.option == 1))?;
    if deletes {
        let form = Form::new("Delete all your backups?", "Delete them").long_field(PHRASE_LABEL);
        ui.ask(form, |answer| ui.verify_phrase(&answer.text))?;
    }
    run_leave(ui, &leave, checked, deletes).await?;
    let form = Form::result("This computer has left the club");
    ui.show(if deletes {
        form.paragraph("Your backups are deleted. You can now remove Potluck, under Settings.")
    } else {
        form.paragraph("Your backups stay.").paragraphs(address_reminder(&leave))
    })
}

/// Leaves the cluster, deletes the vault's local keys and settings, and stops the agent. The backups stay.
pub(crate) async fn uninstall(ui: &FormDialogue<'_>) -> anyhow::Result<()> {
    let vault = ui.context.folder()?;
    let leave = LeaveOperation::survey(host_context(ui.context), None)?;
    let (checked, form) = preview_leave(&leave, Form::new("Remove Potluck from this computer", "Remove it"))?;
    let form = form
        .paragraph(
            "Its keys and settings are deleted. Your files and your backups stay, and only your sheet opens those.",
        )
        .long_field(PHRASE_LABEL);
    ui.ask(form, |answer| ui.verify_phrase(&answer.text))?;
    run_leave(ui, &leave, checked, false).await?;
    // The leave has only handled the vaults in the node's cluster.
    leaving::settle(ui.context, &vault, StagedChanges::Upload).await?;
    std::fs::remove_dir_all(vault.path())
        .context(Message::plain("this computer has left, but its keys could not be deleted"))?;
    let form = Form::farewell("Potluck no longer starts on this computer")
        .paragraphs(address_reminder(&leave))
        .paragraph("Close this tab. Then remove the program as you remove any other, or delete its file.");
    ui.show(form)?;
    // Keep the agent if it has other vaults.
    if ui.context.home.vaults()?.is_empty() {
        LocalAgent::of(&ui.context.home)?.stop()?;
    }
    Ok(())
}
