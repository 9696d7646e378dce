//! `potluck recover --from` without a cluster: restores a computer's files from a *copy* (a replica of the vault in a
//! local folder), and sets nothing up.

use std::path::PathBuf;

use potluck_engine::human;
use potluck_engine::local::home::Home;
use potluck_engine::recovery::{LostComputer, Recovery, RecoveryPlan};
use potluck_engine::session::Session;

use super::Recover;
use crate::cli::context::CommandContext;
use crate::cli::failure::{NotFoundError, UsageError};
use crate::cli::terminal::console::{JobKind, JobReporter};
use crate::cli::terminal::prompt::confirm;
use crate::operations::setup::{ambiguous_computer_error, as_of, find_computer};
use crate::system::SystemError;

/// The folder in the target that holds the plan until all files are restored, as this computer has no vault folder.
const STATE_FOLDER: &str = "potluck-recovery.unfinished";

/// Returns the computer that `--computer` or `--backup` names, or else the only one.
fn choose<'a>(computers: &'a [LostComputer], args: &Recover) -> anyhow::Result<&'a LostComputer> {
    anyhow::ensure!(
        !computers.is_empty(),
        NotFoundError("the copy has no backup of a computer: 'potluck ls --from' shows its files".into())
    );
    let only = (computers.len() == 1).then_some(0);
    let number = match &args.computer {
        Some(name) => find_computer(computers, name),
        None => args.backup.as_ref().and_then(|id| find_computer(computers, id)).or(only),
    };
    Ok(&computers[number.ok_or_else(|| ambiguous_computer_error(computers))?])
}

/// Plans the recovery, asks for confirmation and restores the files. Resumes an interrupted run into the same folder.
pub(super) async fn recover(
    context: &CommandContext<'_>,
    session: &Session,
    args: &Recover,
) -> anyhow::Result<Recovery> {
    anyhow::ensure!(!args.stolen, UsageError("a thief can be shut out only in the club: leave out --stolen".into()));
    anyhow::ensure!(
        !args.replace,
        UsageError("a computer can be retired only in the club: leave out --replace".into())
    );
    let state = context.state(session, false).await?;
    let computers = LostComputer::all(session, &state, &context.snapshots(session, &state).await?).await?;
    let lost = as_of(session, &state, choose(&computers, args)?, args.backup.as_deref()).await?;
    let home: PathBuf = args.target.clone().or_else(std::env::home_dir).ok_or(SystemError::NoHome)?;
    potluck_sys::durable::make_plain_folder(&home)?;
    let home = potluck_sys::os::canonical(&home)?;
    let mut plan =
        Box::pin(RecoveryPlan::for_computer((session, &state), &lost, (&home, false), crate::os::may_write)).await?;
    plan.accept_losses_unasked();
    // `notes` stands in for the vault folder, in which a recovery normally saves its progress.
    let notes = Home::at(home.clone()).vault(STATE_FOLDER)?;
    let earlier = Recovery::unfinished(&notes).filter(|it| it.plan.is_for(&lost) && it.plan.locations.home == home);
    let mut recovery = match earlier {
        // Keep an earlier plan whose backup the user has chosen, unless this run names a backup too.
        Some(earlier) if earlier.plan.is_chosen && !plan.is_chosen => earlier,
        earlier => Recovery::continuing(earlier, plan),
    };
    let plan = &recovery.plan;
    let moves =
        String::from_iter(plan.path_mappings().iter().map(|(old, new)| format!("\n  {old}  ->  {}", human::path(new))));
    let size = human::size(plan.total_bytes);
    let host = human::name(plan.host.as_bytes());
    let date = human::date(plan.backup_ms);
    let text = format!("{size} come back from {host}, as they were on {date}:{moves}\nNothing here is overwritten.\n");
    let text = plan.notes.iter().fold(text, |text, note| text + note + "\n");
    if args.yes {
        context.screen.remark(text)?
    } else {
        confirm(&text)?
    }
    let console = JobReporter::new(context.screen, JobKind::Restore { dry_run: false }, plan.total_bytes);
    potluck_sys::durable::make_plain_folder(notes.path())?;
    recovery.resume(session, (&context.home, &notes), &console).await?;
    if !recovery.has_missing_files(&notes) {
        std::fs::remove_dir_all(notes.path())?;
    }
    Ok(recovery)
}
