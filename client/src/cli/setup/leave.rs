//! `potluck leave`: `join` backwards. It can be stopped anywhere and run again.
//!
//! A node is deleted only after the others have confirmed that it is empty, and never with the cluster's key in it.

use std::io::IsTerminal;
use std::path::PathBuf;

use anyhow::ensure;
use clap::Args;
use potluck_node::cli::About;
use potluck_proto::member::MemberTable;
use serde_json::json;

use super::machine::Machine;
use super::nightly::Nightly;
use super::refuse_sudo;
use super::retiring::Retiring;
use crate::cli::context::Context;
use crate::cli::failure::{Interrupted, Missing, NotCertain};
use crate::cli::options::Options;
use crate::cli::terminal::prompt;
use crate::cli::vault::delete::delete_all;
use crate::cluster::Members;
use crate::session::{SessionError, VaultFolder};
use crate::{ExitCode, human};

/// In a smaller cluster the default scheme uses every machine, and so would a newcomer's vault.
const SPARING: u64 = 5;

#[derive(Debug, Args)]
pub(crate) struct Leave {
    /// Also delete all files and snapshots of the vault. Default: they stay in the cluster
    #[arg(long)]
    end_vault: bool,
    /// Stop the node without handing its data to the others. Its folder is kept
    #[arg(long)]
    force: bool,
    /// Call off a leave that has not ended yet: the node stays, and gets the others' data back
    #[arg(long, conflicts_with_all = ["end_vault", "force"])]
    cancel: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    /// The node's folder (a service has /var/lib/potluck), if 'potluck join' or 'found' did not set it up
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) options: Options,
}

pub(crate) async fn leave(context: &Context<'_>, args: Leave) -> anyhow::Result<ExitCode> {
    refuse_sudo()?;
    let (screen, machine) = (context.screen, Machine::find(context, args.data)?);
    let about = if machine.is_meant { machine.about()? } else { None };
    let (vaults, folder) = (vaults(context, about.as_ref())?, human::path(machine.data()));
    if about.is_none() && vaults.is_empty() && !(machine.is_meant && machine.data().exists()) {
        return Err(Missing("'potluck join' has set up nothing here: --data names another node".into()).into());
    }
    if args.cancel {
        return cancel(context, &machine, about.as_ref());
    }
    let empties = about.as_ref().filter(|_| !args.force).map(|about| check(&machine, about)).transpose()?.is_some();
    let may_end = context.folder().is_ok_and(|vault| vaults.contains(&vault));
    ensure!(may_end || !args.end_vault, Missing("no vault of this cluster is chosen: name it with --vault".into()));
    let mut ends_vault = args.end_vault;
    if !args.yes {
        if may_end && !ends_vault && std::io::stdin().is_terminal() {
            let answer = prompt::ask("Do your backups stay in the cluster? Type delete to end them [stay]: ")?;
            ends_vault = answer.ok_or(Interrupted)?.eq_ignore_ascii_case("delete");
        }
        let node = match about {
            None => String::new(),
            Some(_) if empties => format!("The node in {folder} will hand its data to the others, and be removed.\n"),
            Some(_) => format!("The node in {folder} will be stopped, with the others' data on it.\n"),
        };
        let backups = if ends_vault { "are DELETED, with all files of the vault" } else { "stay" };
        prompt::agree(&format!("{node}The nightly backup ends. Your backups {backups}.\n"))?;
    }
    let session = if ends_vault { Some(context.open().await?) } else { None };
    let mut nightlies = Vec::new();
    for vault in &vaults {
        // Deleting a vault revokes all its devices.
        let is_ended = session.as_ref().is_some_and(|session| session.folder() == vault);
        let nightly = Nightly::of(vault)?;
        let passphrase = if is_ended { None } else { nightly.passphrase_to_end(context)? };
        nightlies.push((nightly, passphrase));
    }
    let members = about.as_ref().and_then(|about| Members::decode_table(&about.table)).unwrap_or_default();
    for (vault, (nightly, _)) in vaults.iter().zip(&nightlies) {
        // The vault may know no node but this one.
        vault.add_members(&members).map_err(SessionError::from)?;
        nightly.remove(screen)?;
    }
    if let Some(session) = session {
        let retiring = Retiring::of(session.folder());
        let code = Box::pin(delete_all(context, session, true)).await?;
        retiring.clear()?;
        ensure!(code == ExitCode::Success, "the vault is not wholly deleted, so the node stays: run this again");
    }
    if empties && about.as_ref().is_some_and(|about| about.members.is_some()) {
        machine.empty()?;
    }
    // This writes to the vault. Any sooner, that data might be spread too widely for the node to become empty.
    for (nightly, passphrase) in &nightlies {
        nightly.retiring.revoke(context, passphrase.as_ref(), "potluck leave").await;
    }
    let erases = empties && !about.as_ref().is_some_and(|about| about.governs);
    if machine.is_meant && machine.data().exists() {
        machine.remove(erases)?;
    }
    if screen.json {
        screen.object(&json!({ "emptied": empties, "erased": erases, "vault_ended": ends_vault }))?;
    }
    screen.remark(match about {
        None => "The nightly backup has ended. No node was touched.".into(),
        Some(_) if erases => "This machine has left the cluster.".into(),
        Some(_) if empties => {
            format!("This machine has left the cluster. {folder} stays, as it has the cluster's key.")
        }
        Some(ref about) => format!(
            "The node is stopped, and the others will wait for it. If it is not to come back, ask the founder to run \
             'potluck node lost {}'. Its data stays in {folder}, and 'potluck join' would start it again.",
            about.node
        ),
    })?;
    if !vaults.is_empty() && !ends_vault {
        screen.remark("Your backups are kept, and so are their keys on this machine.")?;
        if let Some(doors) = about.as_ref().and_then(other_members) {
            screen.remark(format!("Your recovery sheet may name only this machine: add {doors} to it."))?;
        }
    }
    Ok(ExitCode::Success)
}

fn cancel(context: &Context<'_>, machine: &Machine, about: Option<&About>) -> anyhow::Result<ExitCode> {
    let about =
        about.ok_or_else(|| Missing("this machine has no node: 'potluck join TOKEN' makes a new one".into()))?;
    machine.node("leave", &["--cancel".into()], "")?;
    if context.screen.json {
        context.screen.object(&json!({ "cancelled": about.leaves }))?;
    }
    context.screen.remark(match about.leaves {
        true => "This machine stays in the cluster. Its nightly backup has ended: 'potluck join' sets it up again.",
        false => "This machine was not leaving.",
    })?;
    Ok(ExitCode::Success)
}

/// The vaults in the node's cluster. Without a node it is the chosen vault, if there is one.
fn vaults(context: &Context<'_>, about: Option<&About>) -> Result<Vec<VaultFolder>, SessionError> {
    // A misspelt name must not pass unnoticed.
    let chosen = if context.vault_name().is_some() { Some(context.folder()?) } else { context.folder().ok() };
    let Some(about) = about else { return Ok(chosen.into_iter().collect()) };
    let mut vaults = Vec::new();
    for name in context.home.vaults()? {
        let vault = context.home.vault(&name)?;
        if vault.profile()?.cluster.to_string() == about.cluster {
            vaults.push(vault);
        }
    }
    Ok(vaults)
}

/// The best addresses of members that stay. Any one of them may be away.
fn other_members(about: &About) -> Option<String> {
    let mut table = MemberTable::new(about.cluster.parse().ok()?);
    table.merge(&Members::decode_table(&about.table)?);
    let doors = table.doors(None, |node| node.to_string() != about.node);
    doors.iter().map(|(_, door)| format!("the address {door}")).reduce(|one, other| format!("{one} and {other}"))
}

/// Fails unless the node can become empty. A leave that stalls weakens the others' data, so this comes first.
fn check(machine: &Machine, about: &About) -> anyhow::Result<()> {
    let why = match about.members {
        _ if about.leaves => return Ok(()),
        None => "the node does not run, so it cannot hand its data over: start it first".into(),
        Some((_, ..=1)) => "this is the only machine of its cluster".into(),
        Some((1, _)) => "the node reaches no other machine".into(),
        Some(_) => match machine.node("leave", &["--dry-run".into()], "") {
            Ok(_) => return Ok(()),
            Err(error) => {
                let is_whole = about.members.is_some_and(|(up, all)| up == all);
                let wait = if is_whole { "" } else { "wait for the machines that are away, or " };
                let more = match about.members.is_some_and(|(_, all)| all + 1 < SPARING) {
                    true => format!("machines invited until there are {SPARING}"),
                    false => "another machine invited".into(),
                };
                format!(
                    "the others' data would be less safe without this machine. {error}. To leave safely, \
                     {wait}have {more}"
                )
            }
        },
    };
    Err(NotCertain(format!("{why}. Nothing was changed. --force stops the node all the same, and keeps its data"))
        .into())
}

#[cfg(test)]
mod tests {
    use potluck_proto::scheme::{ASSUMED_UPTIME, default_scheme};

    use super::SPARING;

    #[test]
    fn a_machine_is_to_spare_from_the_size_that_is_advised() {
        assert!((1..100).all(|nodes| (default_scheme(nodes, ASSUMED_UPTIME).n() < nodes) == (nodes as u64 >= SPARING)));
    }
}
