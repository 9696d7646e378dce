//! The command `potluck leave`: its flags, its confirmation and its report. The logic is in `operations/leave.rs`.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::Stdio;

use clap::Args;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::{ExitCode, human};
use serde_json::json;

use super::passphrase_if_any;
use crate::cli::context::CommandContext;
use crate::cli::local_system::host_context;
use crate::cli::mount::leaving;
use crate::cli::options::CommonOptions;
use crate::cli::terminal::prompt;
use crate::cli::vault::delete::delete_all;
use crate::operations;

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
    /// The node's folder (a service on Linux has /var/lib/potluck), if 'potluck join' or 'found' did not set it up
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) options: CommonOptions,
}

pub(crate) async fn leave(context: &CommandContext<'_>, args: Leave) -> anyhow::Result<ExitCode> {
    let screen = context.screen;
    let leave = operations::leave::LeaveOperation::survey(host_context(context), args.data)?;
    if args.cancel {
        return report_cancellation(context, leave.cancel()?);
    }
    let checked = leave.check(args.force)?;
    let folder = human::path(leave.node.data());
    if args.end_vault {
        leave.check_vault_may_end()?;
    }
    let mut ends_vault = args.end_vault;
    if !args.yes {
        if leave.check_vault_may_end().is_ok() && !ends_vault && std::io::stdin().is_terminal() {
            let answer =
                super::terminal_prompter::line("Do your backups stay in the cluster? Type delete to end them", "stay")?;
            ends_vault = answer.eq_ignore_ascii_case("delete");
        }
        let node = match &leave.about {
            None => String::new(),
            Some(_) if checked.empties() => {
                format!("The node in {folder} will hand its data to the others, and be removed.\n")
            }
            Some(_) => format!("The node in {folder} will be stopped, with the others' data on it.\n"),
        };
        let backups = if ends_vault { "are DELETED, with all files of the vault" } else { "stay" };
        prompt::confirm(&format!("{node}The nightly backup ends. Your backups {backups}.\n"))?;
    }

    let session = if ends_vault { Some(context.open_as_owner().await?) } else { None };
    let delete = async |session| Box::pin(delete_all(context, session, true)).await;
    let settle = async |vault: &VaultFolder, changes| leaving::settle(context, vault, changes).await;
    let ask = |vault: &VaultFolder| passphrase_if_any(context, vault);
    let outcome = Box::pin(checked.run(session, delete, settle, ask, Stdio::inherit())).await?;

    if screen.json {
        screen.object(&json!(outcome))?;
    }
    screen.remark(match &leave.about {
        None => "The nightly backup has ended. No node was touched.".into(),
        Some(_) if outcome.erased => "This machine has left the cluster.".into(),
        Some(_) if outcome.emptied => {
            format!("This machine has left the cluster. {folder} stays, as it has the cluster's key.")
        }
        Some(about) => format!(
            "The node is stopped, and the others will wait for it. If it is not to come back, ask the founder to run \
             'potluck node lost {}'. Its data stays in {folder}, and 'potluck join' would start it again.",
            about.node
        ),
    })?;
    if !leave.vaults.is_empty() && !ends_vault {
        screen
            .remark("Your backups are kept, and so are their keys on this machine. No new ones are made at night.")?;
        if let Some(addresses) = leave.remaining_addresses() {
            let addresses = addresses.join(" and the address ");
            screen.remark(format!(
                "Your recovery sheet may name only this machine: add the address {addresses} to it."
            ))?;
        }
    }
    Ok(ExitCode::Success)
}

fn report_cancellation(context: &CommandContext<'_>, was_leaving: bool) -> anyhow::Result<ExitCode> {
    if context.screen.json {
        context.screen.object(&json!({ "cancelled": was_leaving }))?;
    }
    context.screen.remark(if was_leaving {
        "This machine stays in the cluster. Its nightly backup has ended: 'potluck join' sets it up again."
    } else {
        "This machine was not leaving."
    })?;
    Ok(ExitCode::Success)
}
