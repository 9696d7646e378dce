//! The web UI's actions on the cluster's membership and scheme. Each is a sequence of forms. Most need the *cluster
//! key*, the founder's 24 words that sign administrative decisions. In the texts, "club" means the cluster.

use anyhow::Context as _;
use potluck_engine::human;
use potluck_node::admin::{AsText, ClusterDecision, InviteScope, InviteTerms, OpenInvite};

use super::form::{Form, FormDialogue};
use super::node::{ask_address, survey_local_node};
use crate::cli::local_system::host_context;
use crate::operations::governance::ClusterAdmin;
use crate::operations::invite::Inviter;
use crate::operations::setup;

const CLUSTER_KEY_LABEL: &str = "The 24 words of the club’s key, from the founder’s second paper";

/// Shows `form`, with a field for the cluster key if the node lacks it, and then applies `decisions`.
fn decide(
    ui: &FormDialogue<'_>,
    admin: &ClusterAdmin<'_>,
    form: Form,
    decisions: &[ClusterDecision],
) -> anyhow::Result<()> {
    ui.ask(form.long_field_if(admin.lacks_key(), CLUSTER_KEY_LABEL), |answer| {
        Ok(admin.apply(decisions.into(), admin.lacks_key().then_some(&answer.text))?)
    })
}

/// Asks for a friend's name, previews the effect of their node, and creates an invite.
pub(crate) fn invite(ui: &FormDialogue<'_>) -> anyhow::Result<()> {
    let join = survey_local_node(ui)?;
    let mut is_reachable = join.about().is_some_and(setup::has_external_address);
    if !is_reachable {
        let form = Form::new("No friend can reach this machine yet", "Continue");
        is_reachable =
            ask_address(ui, &join, form.paragraph("Leave the address empty if your friend is in this house."))?;
    }
    let inviter = Inviter::of(&join.node)?;
    let name = ask_for_name(ui, &inviter)?;
    let mut terms = InviteTerms { name: name.clone(), ..InviteTerms::defaults(InviteScope::Both) };
    if let Some(absent) = inviter.offline_nodes_named(&name).pop() {
        let form = Form::question(format!("{name} has a machine that is off"))
            .option("The new one is one more machine", "The other is only switched off.")
            .option("It replaces that machine, which is gone for good", "Everybody’s room then stays about as it was.");
        terms.replaces = ui.ask(form, |answer| Ok((answer.option == 1).then_some(AsText(absent.node))))?;
    }
    let forecast = inviter.preview(&terms)?;
    let form = Form::new(format!("If {name} gives {}", human::size(forecast.capacity)), "Make the invitation")
        .paragraph(format!(
            "That amount is an example: {name} will choose one. The figures below are for today’s members and {name}."
        ))
        .consequences(&forecast.consequences);
    let invited = ui.ask(form, |_| Ok(inviter.apply(&terms)?))?;
    let mut form = Form::result(format!("Send this text to {name} alone"))
        .paragraph("Leave this machine on until it is used.")
        .warn_if(!is_reachable, "This invitation works only inside this house.");
    form.text_to_send = format!(
        "Hello {name}, here is your invitation to our Potluck, where we keep each other’s backups.\n\nInstall Potluck, \
         start it, choose “I have an invitation”, and paste this whole text.\n\n{}\n\nIt works once, within a week.",
        invited.token
    );
    form.details = invited.warnings.join("\n");
    ui.show(form)
}

/// Asks for a name until it is new, or the user confirms that the existing member is meant.
fn ask_for_name(ui: &FormDialogue<'_>, inviter: &Inviter<'_>) -> anyhow::Result<String> {
    let mut form = Form::question("Invite a friend");
    loop {
        let name =
            ui.ask(form.field("Your friend’s name", ""), |answer| Ok(setup::parse_member_name(&answer.text)?))?;
        let Some(member) = inviter.member_named(&name) else { return Ok(name) };
        let member = human::name(member.as_bytes());
        let mut choice = Form::question(format!("{member} is a member already"))
            .paragraph(
                "Everybody under one name counts as one member, with one share of the space. Whom do you invite?",
            )
            .option("The same person", "For another computer, or to give space again.")
            .option("Another person", "You choose another name next.");
        choice.is_open_choice = true;
        if ui.ask(choice, |answer| Ok(answer.option == 0))? {
            return Ok(name);
        }
        form = Form::question("Choose another name")
            .paragraph(format!("Add a surname, for example, to tell your friend from {member}."));
    }
}

pub(crate) fn cancel_invite(ui: &FormDialogue<'_>) -> anyhow::Result<()> {
    let join = survey_local_node(ui)?;
    let inviter = Inviter::of(&join.node)?;
    let open = inviter.pending_invites(None)?;
    if open.is_empty() {
        return ui
            .show(Form::result("No invitation is open").paragraph("Each one was used, was cancelled or has run out."));
    }
    let whom = |invite: &OpenInvite| match &invite.name[..] {
        "" => "anybody".into(),
        name => human::name(name.as_bytes()),
    };
    let mut form = open.iter().fold(Form::new("Which invitation shall stop working?", "Stop it"), |form, invite| {
        form.option(
            format!("For {}", whom(invite)),
            format!("It runs out within {}.", human::count(invite.left_s.div_ceil(86_400), "day")),
        )
    });
    form.is_open_choice = true;
    let cancelled = ui.ask(form, |answer| {
        let invite = open.get(answer.option).context("no such invitation is open")?;
        Ok(inviter.pending_invites(Some(invite.id.clone())).map(|_| invite)?)
    })?;
    ui.show(Form::result(format!("The invitation for {} is cancelled", whom(cancelled))))
}

/// Confirms that the new nodes with these `ids` are genuine, which ends their vetting period.
pub(crate) fn confirm(ui: &FormDialogue<'_>, ids: &[String]) -> anyhow::Result<()> {
    let admin = ClusterAdmin::find(host_context(ui.context))?;
    let machines = admin.nodes_by_id(ids);
    let line = |node| {
        let owner = human::name(admin.table.record(node)?.cert.zone().as_bytes());
        Some(format!("{owner} has the new machine {}.", admin.table.names().plain_label(node)))
    };
    let form = Form::new("Confirm the newcomers", "Confirm")
        .paragraphs(machines.iter().filter_map(line))
        .paragraph("Ask each friend whether that machine is really theirs.")
        .paragraph("New machines store backups already. But in case a thief has added one, the older machines keep extra copies, \
             which take room. That ends when you confirm the new ones, or by itself after a month.");
    decide(ui, &admin, form, &Vec::from_iter(machines.iter().copied().map(ClusterDecision::Confirm)))?;
    ui.show(Form::result("They are confirmed"))
}

/// Removes nodes and vaults, given by their ids. With `for_good`, the nodes can never rejoin.
pub(crate) fn remove(
    ui: &FormDialogue<'_>,
    machines: &[String],
    vaults: &[String],
    for_good: bool,
) -> anyhow::Result<()> {
    let admin = ClusterAdmin::find(host_context(ui.context))?;
    if for_good && admin.nodes_by_id(machines).is_empty() {
        return ui.show(Form::result("That machine is shut out already"));
    }
    let removal = admin.plan_removal(machines, vaults, ui.context.folder()?.settings()?.vault, for_good)?;
    let owner = removal.vaults.first().and_then(|vault| admin.table.admin_records().owner_name(vault));
    let labels = || Vec::from_iter(removal.nodes.iter().map(|node| admin.table.names().plain_label(node))).join(", ");
    let name = owner.map_or_else(labels, |name| human::name(name.as_bytes()));
    let (title, go, outcome) = if for_good {
        (format!("Shut {name} out"), "Shut it out", format!("{name} is shut out"))
    } else {
        (format!("Go on without {name}"), "Remove", format!("The club goes on without {name}"))
    };
    let mut form = Form::new(title, go)
        .consequences(&admin.preview(removal.decisions(false))?)
        .warn_if(removal.is_final, "After this, that machine can never come back.");
    let ends = format!("{name} can read them for 90 more days. Then they are deleted, and their room is free.");
    if removal.nodes.is_empty() {
        form = form.warn(format!("This ends the backups. {ends}"));
    } else if !removal.vaults.is_empty() {
        form = form.option("Keep that member’s backups", "").option("End them", ends);
    }
    // Ask for the key even if it is on this disk: an open tab alone must not be enough to remove a member.
    ui.ask(form.long_field_if(removal.needs_key, CLUSTER_KEY_LABEL), |answer| {
        // Option 1 also ends the member's vaults.
        Ok(admin.apply(removal.decisions(answer.option == 1), removal.needs_key.then_some(&answer.text))?)
    })?;
    ui.show(Form::result(outcome))
}

pub(crate) fn scheme(ui: &FormDialogue<'_>) -> anyhow::Result<()> {
    let admin = ClusterAdmin::find(host_context(ui.context))?;
    let choices = admin.scheme_choices()?;
    let own = ui.context.folder()?.settings()?.vault;
    let mut form = Form::question("Safety or room");
    for consequences in choices.iter().map(|choice| &choice.consequences) {
        let name = admin.table.admin_records().owner_name(&own);
        let room = consequences.members.iter().find(|member| Some(&member.name[..]) == name);
        form = form.option(
            format!("Survive the loss of {}", human::count(consequences.losses as u64, "machine")),
            room.map(|room| format!("You have room for {}.", room.describe_change())).unwrap_or_default(),
        );
    }
    let chosen = ui.ask(form, |answer| choices.get(answer.option).context("the club has no choice"))?;
    let form = Form::new("With that choice", "Choose it").consequences(&chosen.consequences);
    decide(ui, &admin, form, &[ClusterDecision::Choose(chosen.scheme)])?;
    ui.show(Form::result("The choice holds for all members"))
}

/// Only explains how to pass the founder's role on.
pub(crate) fn hand_over(ui: &FormDialogue<'_>) -> anyhow::Result<()> {
    let form = Form::result("Hand the club over")
        .paragraph(
            "Choose a member whose machine is on most of the time. Give that member the paper with the club’s key.",
        )
        .paragraph(
            "On the page there, under Club, your successor chooses “Set the address”, and then “Take the club over”.",
        )
        .paragraph("After that you can stay as a member, or take this computer out.");
    ui.show(form)
}

/// Gives the local node the founder's role.
pub(crate) fn take_over(ui: &FormDialogue<'_>) -> anyhow::Result<()> {
    let admin = ClusterAdmin::find(host_context(ui.context))?;
    let form = Form::new("Take the club over", "Take it over")
        .paragraph("You can then invite friends, confirm newcomers and remove members. Nobody’s backups change.")
        .long_field(CLUSTER_KEY_LABEL);
    ui.ask(form, |answer| Ok(admin.take_over(&answer.text)?))?;
    ui.show(
        Form::result("You look after the club now").paragraph("Keep the paper: this computer does not keep its words."),
    )
}
