//! `potluck vault move`: copies all files and snapshots into another vault, compares them, and deletes the old vault.
//!
//! A vault's recovery phrase cannot be changed, so this is the remedy when somebody else may know it.

use std::sync::Arc;

use clap::Args;
use potluck_engine::local::home::MOVED;
use potluck_engine::session::write::unpublished;
use potluck_engine::session::{OUTAGE_TIMEOUT, Progress, State};
use potluck_engine::tasks::TaskError;
use potluck_engine::tasks::move_vault::VaultMove;
use potluck_engine::{ExitCode, dates, human};
use potluck_sys::durable;
use serde_json::json;

use super::delete::delete_all;
use crate::cli::context::CommandContext;
use crate::cli::failure::{UncertainError, UsageError};
use crate::cli::mount::staged;
use crate::cli::options::CommonOptions;
use crate::cli::terminal::meter::ProgressMeter;
use crate::cli::terminal::prompt::confirm;
use crate::system::agent;

#[derive(Debug, Args)]
#[command(
    after_help = "Make the new vault first: 'potluck vault create TOKEN --name NAME'. All data goes through this \
machine, and the cluster needs room for both vaults. If the move is interrupted, run it again.\n\
With --from, the data comes from a copy, the new vault may be in another club, and nothing is deleted."
)]
pub(crate) struct MoveArgs {
    /// The new vault's name on this machine
    #[arg(long, value_name = "NAME")]
    to: String,
    /// Copy the vault as it was at this time. The old vault then stays
    #[arg(long, value_name = "TIME", value_parser = dates::parse)]
    at: Option<u64>,
    /// Do not delete the old vault
    #[arg(long)]
    keep: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    pub(super) options: CommonOptions,
}

/// Moves the selected vault into the one called `name`, and deletes it. The caller has obtained the user's
/// confirmation.
pub(in crate::cli) async fn move_into(context: &CommandContext<'_>, name: &str) -> anyhow::Result<ExitCode> {
    run(context, MoveArgs { to: name.into(), at: None, keep: false, yes: true, options: CommonOptions::default() })
        .await
}

/// Runs `vault move`. The old vault is deleted only if its newest state was copied from the cluster, without `--keep`.
pub(super) async fn run(context: &CommandContext<'_>, args: MoveArgs) -> anyhow::Result<ExitCode> {
    let screen = context.screen;
    let deletes_old = !args.keep && args.at.is_none() && context.options.sources.is_empty();
    let name = &args.to;
    let options = CommonOptions { sources: Vec::new(), ..context.options.clone() };
    let to = CommandContext { vault: Some(name.clone()), options, ..context.via_node(None) }.open().await?;
    let from = if deletes_old { context.open_as_owner().await? } else { context.open().await? };
    let mut state = context.state_at(&from, args.at, deletes_old).await?;
    let mut planned = VaultMove::plan(&from, &state, &to).await?;
    if deletes_old && !args.yes {
        confirm(&format!(
            "Once vault {name} has all of it, vault {} is deleted, and its devices revoked.\n",
            from.folder().name()
        ))?;
    }
    if deletes_old && unpublished::publish_unfinished_files(&from, &state).await? {
        screen.warn("files that a mount has not finished writing are moved as conflict copies");
        state = context.state(&from, true).await?;
        planned = VaultMove::plan(&from, &state, &to).await?;
    }
    from.connection().retry_outages_for(OUTAGE_TIMEOUT);
    to.connection().retry_outages_for(OUTAGE_TIMEOUT);
    let meter = |label| {
        let progress = Arc::new(Progress::default());
        let mut meter = ProgressMeter::bytes(screen, label, 0);
        meter.follow(&progress, &to);
        (progress, meter)
    };
    let (progress, bar) = meter("copying");
    planned.copy(&progress).await?;
    drop(bar);
    let (progress, bar) = meter("comparing");
    let copied = planned.compare(&progress).await;
    drop(bar);
    if matches!(copied, Err(TaskError::NotCopied(_))) {
        screen.warn(format!("a move replaces no file. Move one that has changed aside with 'potluck mv --vault {name}', and run this again"));
    }
    let copied = copied?;
    if screen.json {
        screen.object(&json!(copied))?;
    }
    screen.remark(format!(
        "Vault {name} has {} and {}, and every byte was compared.\nNext: 'potluck join --vault {name} --lock' backs up \
         into it, and asks for the new words; a machine without a node also needs a token. Other devices need new \
         tokens, and a node that watches the vault has to watch the new one.",
        human::count(copied.snapshots, "snapshot"),
        human::count(copied.files, "present file")
    ))?;
    if !potluck_engine::local::copies::RegisteredCopies::of(from.folder()).all.is_empty() {
        screen
            .note(format!("your copies stay with the old vault: 'potluck copy NEW-FOLDER --vault {name}' begins one"));
    }
    if !deletes_old {
        to.close().await;
        from.close().await;
        return Ok(ExitCode::Success);
    }

    // Delete the old vault only if nothing has changed in it since it was copied.
    if !staged::waits(screen, from.folder()).await.is_empty() {
        return Err(UsageError(
            "the old vault stays, as changes of a mount wait: 'potluck mount --flush', then run this again".into(),
        )
        .into());
    }
    let trees = |state: &State| [&state.root, &state.snapshots].map(|root| root.as_ref().map(|root| root.id));
    if trees(&context.state(&from, true).await?) != trees(&state) {
        return Err(
            UncertainError("the old vault stays, as a device has changed it meanwhile: run this again".into()).into()
        );
    }
    planned.record_predecessor().await?;
    to.close().await;
    let old = from.folder().clone();
    let new = context.home.only_or_default(Some(name))?;
    agent::move_to_vault(&old, &new, from.now_ms())?;
    let code = delete_all(context, from, true).await?;
    if code == ExitCode::Success {
        // This marker keeps the old vault from being selected by default.
        durable::replace(&old.path().join(MOVED), b"")?;
        screen.remark(format!("From now on, commands and the agent use vault {} only if you name it.", old.name()))?;
    }
    Ok(code)
}
