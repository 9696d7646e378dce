//! `potluck recover --from` without a club: it brings a computer's files back, and sets nothing up.

use std::path::PathBuf;

use potluck_engine::recovery::{LostComputer, Plan, Recovery};
use potluck_proto::text::same_name;

use super::Recover;
use crate::cli::context::Context;
use crate::cli::failure::{Missing, Usage};
use crate::cli::terminal::console::{Console, Job};
use crate::cli::terminal::prompt::agree;
use crate::human;
use crate::machine::MachineError;
use crate::session::{Home, Session};

/// The folder in the target that has the plan until all files are back. This computer has no vault to keep it in.
const NOTES: &str = "potluck-recovery.unfinished";

fn choose(computers: Vec<LostComputer>, name: Option<&str>) -> anyhow::Result<LostComputer> {
    anyhow::ensure!(
        !computers.is_empty(),
        Missing("the copy has no backup of a computer: 'potluck ls --from' shows its files".into())
    );
    let line = |it: &LostComputer| {
        let (id, host) = (human::short(&it.last().id), human::name(it.host().as_bytes()));
        format!("\n  {id}  {host}, of {}", human::date(it.last().snapshot.time_ms))
    };
    let all = String::from_iter(computers.iter().map(line));
    let fits = |it: &LostComputer| {
        name.is_none_or(|name| same_name(it.host(), name) || (name.len() >= 4 && it.last().id.starts_with(name)))
    };
    let only = <[_; 1]>::try_from(Vec::from_iter(computers.into_iter().filter(fits)));
    Ok(only.map(|[only]| only).map_err(|_| MachineError::WhichComputer(all))?)
}

pub(super) async fn recover(context: &Context<'_>, session: &Session, args: &Recover) -> anyhow::Result<Recovery> {
    anyhow::ensure!(!args.stolen, Usage("a thief can be shut out only in the club: leave out --stolen".into()));
    let state = context.state(session, false).await?;
    let computers = LostComputer::all(session, &state, &context.snapshots(session, &state).await?).await?;
    let lost = choose(computers, args.computer.as_deref())?;
    let home: PathBuf = args.target.clone().or_else(std::env::home_dir).ok_or(MachineError::NoHome)?;
    potluck_proto::durable::make_plain_folder(&home)?;
    let home = potluck_proto::os::canonical(&home)?;
    let plan = Box::pin(Plan::of((session, &state), &lost, (&home, false), crate::os::may_write)).await?;
    let notes = Home::at(home.clone()).vault(NOTES)?;
    let earlier = Recovery::unfinished(&notes).filter(|it| it.plan.is_of(&lost) && it.plan.places.home == home);
    let mut recovery = Recovery::continuing(earlier, plan);
    let plan = &recovery.plan;
    let moves = String::from_iter(plan.moves().iter().map(|(old, new)| format!("\n  {old}  ->  {}", human::path(new))));
    let (size, host, date) = (human::size(plan.total), human::name(plan.host.as_bytes()), human::date(plan.backup_ms));
    let text = format!("{size} come back from {host}, as they were on {date}:{moves}\nNothing here is overwritten.\n");
    if args.yes {
        context.screen.remark(text)?
    } else {
        agree(&text)?
    }
    let console = Console::new(context.screen, Job::Restore { dry_run: false }, plan.total);
    potluck_proto::durable::make_plain_folder(notes.path())?;
    recovery.carry_on(session, (&context.home, &notes), &console).await?;
    if !recovery.lacks_files(&notes) {
        std::fs::remove_dir_all(notes.path())?;
    }
    Ok(recovery)
}
