//! `potluck leave`: `join` backwards. It can be stopped anywhere and run again.
//!
//! A node is deleted only after the others have confirmed that it is empty, and never with the cluster's key in it.

use std::io::IsTerminal;
use std::path::PathBuf;

use anyhow::ensure;
use clap::Args;
use potluck_node::cli::About;
use serde_json::json;

use super::machine::Machine;
use super::nightly::Nightly;
use super::{refuse_sudo, vault_folder};
use crate::cli::context::Context;
use crate::cli::failure::{Interrupted, Missing, NotCertain};
use crate::cli::options::Options;
use crate::cli::prompt;
use crate::cli::vault::delete::delete_all;
use crate::human;

#[derive(Debug, Args)]
pub(in crate::cli) struct Leave {
    /// Also delete all files and snapshots of the vault. Default: they stay in the cluster
    #[arg(long)]
    end_vault: bool,
    /// Stop the node without handing its data to the others. Its folder is kept
    #[arg(long)]
    force: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    /// The node's folder, if 'potluck join' or 'found' did not set it up
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    #[command(flatten)]
    pub(in crate::cli) options: Options,
}

pub(in crate::cli) async fn leave(context: &Context<'_>, args: Leave) -> anyhow::Result<u8> {
    refuse_sudo()?;
    let (screen, machine, vault) = (context.screen, Machine::find(context, args.data)?, vault_folder(context)?);
    let about = machine.about()?;
    if about.is_none() && !vault.is_set_up() && !machine.data().exists() {
        return Err(Missing("this machine is in no cluster".into()).into());
    }
    let empties = about.as_ref().filter(|_| !args.force).map(|about| check(&machine, about)).transpose()?.is_some();
    let mut ends_vault = args.end_vault && vault.is_set_up();
    if !args.yes {
        if vault.is_set_up() && !ends_vault && std::io::stdin().is_terminal() {
            let answer = prompt::ask("Do your backups stay in the cluster? Type delete to end them [stay]: ")?;
            ends_vault = answer.ok_or(Interrupted)?.eq_ignore_ascii_case("delete");
        }
        let node = if empties { "hands its data to the others and is removed" } else { "is stopped for good" };
        let backups = if ends_vault { "are DELETED, with all files of the vault" } else { "stay" };
        prompt::agree(&format!("The nightly backup ends, and the node {node}. Your backups {backups}.\n"))?;
    }
    let session = if ends_vault { Some(context.open().await?) } else { None };
    Nightly::of(&context.home, &vault)?.remove()?;
    if let Some(session) = session {
        let code = Box::pin(delete_all(context, session, true)).await?;
        ensure!(code == 0, "the vault is not wholly deleted, so the node stays: run this again");
    }
    if empties {
        machine.empty()?;
    }
    let governs = about.as_ref().is_some_and(|about| about.governs);
    let erases = empties && !governs;
    if machine.data().exists() {
        machine.remove(erases)?;
    }
    if screen.json {
        screen.object(&json!({ "emptied": empties, "erased": erases, "vault_ended": ends_vault }))?;
    }
    let folder = human::path(machine.data());
    screen.remark(match about {
        None => "The nightly backup has ended. This machine has no node.".into(),
        Some(_) if erases => "This machine has left the cluster.".into(),
        Some(_) if empties => format!("This machine has left the cluster. {folder} stays, as it has the cluster's key."),
        Some(_) => format!("The node is stopped, and the others will miss it. Its data stays in {folder}: 'potluck join' starts it again."),
    })?;
    if vault.is_set_up() && !ends_vault {
        screen.remark("Your backups are kept, and so are their keys on this machine.")?;
    }
    Ok(0)
}

/// Fails unless the node can become empty. Leaving cannot be taken back, so this comes first.
fn check(machine: &Machine, about: &About) -> anyhow::Result<()> {
    let why = match about.members {
        _ if about.leaves => return Ok(()),
        None => "the node does not run, so it cannot hand its data over: 'potluck join' starts it".into(),
        Some((_, ..=1)) => "this is the only machine of its cluster".into(),
        Some((1, _)) => "the node reaches no other machine".into(),
        Some(_) => match machine.node("leave", &["--dry-run".into()], "") {
            Ok(_) => return Ok(()),
            Err(error) => error.to_string(),
        },
    };
    Err(NotCertain(format!("{why}. Nothing was changed. --force stops the node all the same, and keeps its data"))
        .into())
}
