//! What the nightly profile does for a recovery: it brings a lost computer's files back before it backs up, and it
//! records this computer's set-up for the next one.

use std::path::Path;
use std::time::Instant;

use bytes::Bytes;
use potluck_engine::recovery::{Recovery, setup_here};

use super::reading::Profile;
use crate::ExitCode;
use crate::agent::folder::AgentFolder;
use crate::agent::unattended;
use crate::archive::RestoreError;
use crate::cli::context::Context;
use crate::cli::failure::NotCertain;
use crate::cli::options::Options;
use crate::cli::terminal::console::{Console, Job};
use crate::cli::terminal::screen::Screen;
use crate::cli::{exit_code, signalled};
use crate::session::{Home, Session, VaultFolder};
use crate::tasks::routine::{Done, Ending, StepId, StepKind, nightly_vault};

/// The record for the snapshots of a nightly profile.
pub(super) fn setup(profile: &Path, screen: &Screen) -> Option<Bytes> {
    let (record, is_whole) = setup_here(&nightly_vault(profile)?.1).encode();
    if !is_whole {
        screen
            .warn("the settings are too long for the backup to carry all of them: put long lists into an exclude-file");
    }
    Some(record)
}

/// Goes on with a pending recovery. If the backup must wait, it returns how that has ended, and why in a sentence.
pub(super) async fn carry_on(
    profile: &Path,
    is_agents: bool,
    options: &Options,
    screen: &Screen,
) -> Option<(Done, &'static str)> {
    let (home, vault) = nightly_vault(profile).filter(|(_, vault)| Recovery::is_pending(vault))?;
    // A slip in the profile stops the backup, but not the files.
    let steps = Profile::load(profile).map(|profile| profile.steps).unwrap_or_default();
    let (options, begun) = (steps.first().map_or(options.clone(), |step| step.options().over(options)), Instant::now());
    let ended = tokio::select! {
        biased;
        () = signalled() => Ok(ExitCode::Interrupted),
        ended = restore((&home, &vault), is_agents, options, screen) => ended,
    };
    let cause = match &ended {
        Ok(ExitCode::Success) => return None,
        Err(error) if error.downcast_ref().is_some_and(RestoreError::is_disk_full) => {
            "Your files cannot come back: this computer's disk is full. No backup is made until they have."
        }
        _ => "Your files have not come back yet, and no backup is made until they have: 'potluck recover' says why.",
    };
    let (step, ending) = (StepId { kind: StepKind::Before, number: 1 }, Ending::of_error(exit_code(ended, screen)));
    Some((Done { step, ending, took: begun.elapsed() }, cause))
}

async fn restore(
    (home, vault): (&Home, &VaultFolder),
    is_agents: bool,
    options: Options,
    screen: &Screen,
) -> anyhow::Result<ExitCode> {
    let busy =
        |_| NotCertain("the agent still brings your files back, and backs up after that: see 'potluck recover'".into());
    let _turn = (!is_agents).then(|| AgentFolder::of(home).turn(vault)).transpose().map_err(busy)?;
    let Some(mut recovery) = Recovery::read(vault)? else { return Ok(ExitCode::Success) };
    let session = Session::open(&Context::new(options, screen)?.environment, unattended(vault)?, None).await?;
    session.read_from_chosen().await;
    let console = Console::new(screen, Job::Restore { dry_run: false }, recovery.plan.total);
    let carried = recovery.carry_on(&session, (home, vault), &console).await;
    drop(console);
    session.close().await;
    carried?;
    let why = "some of your files wait for machines that are off";
    if recovery.waits() { Err(NotCertain(why.into()).into()) } else { Ok(ExitCode::Success) }
}
