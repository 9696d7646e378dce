//! The errands about other members, most of which need the club's key.

use anyhow::{Context as _, ensure};
use potluck_node::cli::About;
use potluck_proto::club::{Change, Club};
use potluck_proto::id::NodeId;
use potluck_proto::key::SecretKey;
use potluck_proto::member::MemberTable;
use potluck_proto::text::phrase;

use super::form::{Dialogue, Form};
use super::machine::{ask_address, own};
use crate::cli::machine::host;
use crate::human;
use crate::machine::node::{InviteOptions, OwnNode};
use crate::machine::{MachineError, ways};

const KEY: &str = "The 24 words of the club’s key, from the founder’s second paper";

/// This machine's node, for the commands of a founder.
struct Governor<'a> {
    node: OwnNode<'a>,
    about: About,
    table: MemberTable,
}

impl<'a> Governor<'a> {
    fn find(page: &'a Dialogue<'_>) -> anyhow::Result<Self> {
        let node = OwnNode::find(host(page.context), None)?;
        let about = node.about()?.ok_or(MachineError::NoNode)?;
        // A stopped node would keep the club's key on its disk.
        about.members.ok_or(MachineError::Stopped)?;
        Ok(Self { table: about.known_members().ok_or(MachineError::NoNode)?, node, about })
    }

    fn ask_key(&self, form: Form) -> Form {
        form.long_field_if(!self.about.governs, KEY)
    }

    fn run(&self, verb: &str, name: impl ToString, key: &str) -> anyhow::Result<()> {
        if !self.about.is_founders() && !key.trim().is_empty() {
            self.node.run("restore-key", &[], key)?;
        }
        Ok(self.node.run(verb, &[name.to_string()], key).map(drop)?)
    }

    fn machines(&self, ids: &[String]) -> Vec<NodeId> {
        self.table.members().map(|record| record.node()).filter(|node| ids.contains(&node.short())).collect()
    }

    fn owners(&self, machines: &[NodeId]) -> String {
        let zones = machines.iter().filter_map(|node| Some(self.table.record(node)?.cert.zone()));
        human::name(Vec::from_iter(zones).join(", ").as_bytes())
    }
}

async fn survey(page: &Dialogue<'_>) -> anyhow::Result<Club> {
    let session = page.session().await?;
    session.cluster().refresh().await?;
    let club = session.club_by(&session.cluster().status().await);
    session.close().await;
    Ok(club)
}

pub(super) async fn invite(page: &Dialogue<'_>) -> anyhow::Result<()> {
    let join = own(page)?;
    let mut is_reachable = join.about().is_some_and(ways::has_way_in);
    if !is_reachable {
        let form = Form::new("No friend can reach this machine yet", "Continue");
        is_reachable = ask_address(page, &join, form.say("Leave the address empty if your friend is in this house."))?;
    }
    let form = Form::new("Invite a friend", "Next").field("Your friend’s name", "");
    let name = page.until(form, |answer| Ok(ways::name(&answer.text)?))?;
    let club = survey(page).await?;
    let capacity = club.usual_capacity();
    let zone = page.context.folder()?.known_members()?.zone_of(&name).to_owned();
    let absent = join.node.absent_namesakes(&name)?.pop().map(|(id, _)| id);
    let mut form = Form::new(format!("If {name} gives {}", human::size(capacity)), "Make the invitation")
        .foresee(&club.foresee(&[Change::Join { zone, capacity }]));
    if absent.is_some() {
        form = form
            .option("It is one more machine", format!("{name} has another, which is only switched off."))
            .option("It replaces a machine that is gone for good", "Everybody’s room then stays about as it was.");
    }
    let token = page.until(form, |answer| {
        let replace = absent.as_deref().filter(|_| answer.option == 1);
        Ok(join.node.invite(&InviteOptions { zone: Some(&name), quota: None, valid_for: "7d".parse()?, replace })?)
    })?;
    let mut form = Form::last(format!("Send this text to {name} alone"))
        .say("Leave this machine on until it is used.")
        .warn_if(!is_reachable, "This invitation works only inside this house.");
    form.letter = format!(
        "Hello {name}, here is your invitation to our Potluck, where we keep each other’s backups.\n\nInstall Potluck, \
         start it, choose “I have an invitation”, and paste this whole text.\n\n{token}\n\nIt works once, within a week."
    );
    page.show(form)
}

pub(super) fn confirm(page: &Dialogue<'_>, ids: &[String]) -> anyhow::Result<()> {
    let governor = Governor::find(page)?;
    let machines = governor.machines(ids);
    let form = Form::new("Confirm the newcomers", "Confirm")
        .say(format!("These members have new machines: {}.", governor.owners(&machines)))
        .say(
            "Ask them first whether the machines are theirs. The club then relies on those at once, not after a month.",
        );
    page.until(governor.ask_key(form), |answer| {
        machines.iter().try_for_each(|node| governor.run("confirm", node, &answer.text))
    })?;
    page.show(Form::last("The club relies on them now"))
}

pub(super) async fn remove(page: &Dialogue<'_>, machines: &[String], vaults: &[String]) -> anyhow::Result<()> {
    let governor = Governor::find(page)?;
    let Governor { about, table, .. } = &governor;
    let own = page.context.folder()?.profile()?.vault;
    let machines = governor.machines(machines);
    let others = table.vaults().map(|cert| cert.vault()).filter(|vault| *vault != own);
    let vaults = Vec::from_iter(others.filter(|id| vaults.contains(&id.short()) || vaults.contains(&id.to_string())));
    let owner = vaults.first().and_then(|vault| table.owner_name(vault));
    let name = owner.map_or_else(|| governor.owners(&machines), |name| human::name(name.as_bytes()));
    ensure!(machines.len() + vaults.len() > 0, "the club has gone on without them already");
    ensure!(machines.iter().all(|node| node.to_string() != about.node), "that is this machine");
    let is_off = |node: &NodeId| about.absent.contains(&node.to_string());

    let ending = vaults.iter().filter(|_| machines.is_empty()).map(|vault| Change::End(*vault));
    let changes = Vec::from_iter(machines.iter().map(|node| Change::Retire(*node)).chain(ending));
    let mut form = Form::new(format!("Go on without {name}"), "Remove")
        .foresee(&survey(page).await?.foresee(&changes))
        .warn_if(!machines.iter().all(is_off), "A machine of that member is on. It can never come back after this.");
    let ends = format!("{name} can read them for 90 more days. Then they are deleted, and their room is free.");
    form = match (machines.is_empty(), vaults.is_empty()) {
        (true, _) => form.warn_if(true, format!("This ends the backups. {ends}")),
        (false, false) => form.option("Keep that member’s backups", "").option("End them", ends),
        (false, true) => form,
    };
    // The survivor of two needs no key to go on without the other machine.
    let is_partner = vaults.is_empty() && machines.iter().all(is_off) && table.partner(about.node.parse()?).is_some();
    page.until(form.long_field_if(!is_partner, KEY), |answer| {
        // Even if the key is on this disk, an open tab alone must not remove a member.
        let is_key = |seed| table.cluster() == SecretKey::from_seed(&seed).public().into();
        ensure!(is_partner || is_key(*phrase::read(&answer.text)?), "these are not the words of the club’s key");
        for node in &machines {
            let may_return = is_partner || (is_off(node) && !table.is_stolen(node));
            governor.run(if may_return { "lost" } else { "evict" }, node, &answer.text)?;
        }
        let mut ended = vaults.iter().filter(|_| machines.is_empty() || answer.option == 1);
        ended.try_for_each(|vault| governor.run("vaults end", vault, &answer.text))
    })?;
    page.show(Form::last(format!("The club goes on without {name}")))
}

pub(super) async fn scheme(page: &Dialogue<'_>) -> anyhow::Result<()> {
    let governor = Governor::find(page)?;
    let club = survey(page).await?;
    club.check_choice(&governor.table, club.scheme()).context("the club cannot choose")?;
    let own = page.context.folder()?.profile()?.vault;
    let mut choices = club.choices();
    choices.sort_by_key(|scheme| *scheme != club.scheme());
    let foreseen = Vec::from_iter(choices.iter().map(|scheme| club.foresee(&[Change::Choose(*scheme)])));
    let mut form = Form::new("Safety or room", "Next");
    for consequences in &foreseen {
        let room = consequences.members.iter().find(|member| member.vaults.contains(&own));
        form = form.option(
            format!("Survive the loss of {}", human::count(consequences.losses as u64, "machine")),
            room.map(|room| format!("You have room for {}.", room.price())).unwrap_or_default(),
        );
    }
    let chosen = page.until(form, |answer| Ok(answer.option))?;
    let form = governor.ask_key(Form::new("With that choice", "Choose it").foresee(&foreseen[chosen]));
    page.until(form, |answer| governor.run("scheme", choices[chosen], &answer.text))?;
    page.show(Form::last("The choice holds for all members"))
}

pub(super) fn hand_over(page: &Dialogue<'_>) -> anyhow::Result<()> {
    let form = Form::last("Hand the club over")
        .say("Choose a member whose machine is on most of the time. Give that member the paper with the club’s key.")
        .say("On the page there, under Club, your successor chooses “Set the address”, and then “Take the club over”.")
        .say("After that you can stay as a member, or take this computer out.");
    page.show(form)
}

pub(super) fn take_over(page: &Dialogue<'_>) -> anyhow::Result<()> {
    let governor = Governor::find(page)?;
    let form = Form::new("Take the club over", "Take it over")
        .say("You can then invite friends, confirm newcomers and remove members. Nobody’s backups change.")
        .long_field_if(true, KEY);
    page.until(form, |answer| Ok(governor.node.run("restore-key", &[], &answer.text)?))?;
    page.show(Form::last("You look after the club now").say("Keep the paper: this computer does not keep its words."))
}
