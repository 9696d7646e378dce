//! What the nightly profile does for a recovery: it brings a lost computer's files back before it backs up, and it
//! records this computer's set-up for the next one.

use std::path::Path;
use std::time::Instant;

use anyhow::Context as _;
use bytes::Bytes;
use potluck_engine::ExitCode;
use potluck_engine::archive::{FileError, RestoreError};
use potluck_engine::local::home::{Home, VaultFolder};
use potluck_engine::nightly::{Done, Ending, RunReport, StepFacts, StepKind, nightly_vault, unattended};
use potluck_engine::recovery::{Recovery, ShutOut, setup_here};
use potluck_engine::session::{Session, SessionError};
use potluck_engine::vault::keyfile::Protection;

use crate::cli::context::Context;
use crate::cli::failure::{self, Failure, NotCertain};
use crate::cli::options::Options;
use crate::cli::terminal::console::{Console, Job};
use crate::cli::terminal::screen::Screen;
use crate::cli::{exit_code, signalled};
use crate::operations::selection::keep_folders;
use crate::os::may_write;
use crate::system::agent_folder::AgentFolder;
use crate::system::{MachineError, OWN_NODE};

/// The record for the snapshots of a nightly profile. Only a backup that `ends_whole_run` can retire this computer.
pub(super) fn setup(profile: &Path, ends_whole_run: bool, screen: &Screen) -> Option<Bytes> {
    let (home, vault) = nightly_vault(profile)?;
    let mut setup = setup_here(&vault);
    setup.has_node = Some(home.path().join(OWN_NODE).symlink_metadata().is_ok());
    setup.is_last = ends_whole_run;
    let (record, is_whole) = setup.encode();
    if !is_whole {
        screen
            .warn("the settings are too long for the backup to carry all of them: put long lists into an exclude-file");
    }
    Some(record)
}

fn has_work(vault: &VaultFolder) -> bool {
    let is_done = |it: Recovery| !it.is_provisional() && !it.lacks_files(vault) && it.new_folders.is_empty();
    !Recovery::read(vault).is_ok_and(|it| it.is_none_or(is_done)) || !matches!(ShutOut::read(vault), Ok(None))
}

/// Goes on with a recovery. Its step fails only if the backup must wait.
pub(super) async fn carry_on(context: &Context<'_>, profile: &Path, is_agents: bool, report: &mut RunReport) {
    let Context { options, screen, .. } = context;
    let Some((home, vault)) = nightly_vault(profile) else { return };
    let facts = StepFacts { has_work: has_work(&vault), ..StepFacts::default() };
    let Ok(step) = report.plan(StepKind::Recover, facts) else { return };
    // A slip in the profile stops the backup, but not the files.
    let options = super::steps(profile, options).map_or(options.clone(), |steps| steps[0].options.clone());
    let begun = Instant::now();
    let ended = tokio::select! {
        biased;
        () = signalled() => Ok(ExitCode::Interrupted),
        ended = restore((&home, &vault), is_agents, options, screen) => ended,
    };
    let cause = match &ended {
        Ok(ExitCode::Success) => return report.note(step.kind, ExitCode::Success),
        // Without a quorum no backup can be made anyway. If one came just now, the older files would become the latest.
        Err(error) if !Recovery::is_pending(&vault) && !error.downcast_ref().is_some_and(lacks_quorum) => {
            screen.warn(format!("the recovery is not finished: {}", failure::text(error)));
            return report.note(step.kind, Failure::of(error).code);
        }
        Err(error) if error.downcast_ref().is_some_and(RestoreError::is_disk_full) => {
            "Your files cannot come back: this computer's disk is full. Backups wait for them."
        }
        Err(error) if matches!(error.downcast_ref(), Some(RestoreError { source: FileError::Write(..), .. })) => {
            "Your files cannot come back: a disk is absent, or cannot be written. 'potluck recover' names it."
        }
        _ => "Your files have not come back yet, and no backup is made until they have: 'potluck recover' says why.",
    };
    report.cause = Some(cause);
    report.end(Done { step, ending: Ending::of_error(exit_code(ended, screen)), took: begun.elapsed() });
}

fn lacks_quorum(error: &SessionError) -> bool {
    matches!(error, SessionError::NoQuorum(_))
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
    let mut recovery = Recovery::read(vault)?;
    let session = Session::open(&Context::new(options, screen)?.environment, unattended(vault)?, None).await?;
    session.copies().read_from_chosen().await;
    let run = RecoveryRun { session: &session, home, vault, screen };
    let result = Box::pin(run.all_steps(&mut recovery)).await;
    session.close().await;
    result?.map_or(Ok(ExitCode::Success), |no_quorum| Err(no_quorum.into()))
}

struct RecoveryRun<'a> {
    session: &'a Session,
    home: &'a Home,
    vault: &'a VaultFolder,
    screen: &'a Screen,
}

impl RecoveryRun<'_> {
    /// The files come even without a quorum. It then returns the error that says so.
    async fn all_steps(&self, recovery: &mut Option<Recovery>) -> anyhow::Result<Option<SessionError>> {
        let mut no_quorum = None;
        if let Some(recovery) = recovery.as_mut().filter(|it| it.is_provisional()) {
            match recovery.catch_up(self.session, may_write).await {
                Ok(()) => recovery.write(self.vault)?,
                Err(why) if lacks_quorum(&why) => no_quorum = Some(why),
                Err(why) => self.screen.warn(format!("the lost computer may have a newer backup: {why}")),
            }
        }
        if no_quorum.is_none()
            && let Err(why) = self.shut_out().await
        {
            self.screen.warn(format!("shutting the lost computer out is not finished: {}", failure::text(&why)));
        }
        if let Some(recovery) = recovery {
            self.bring_files(recovery).await?;
        }
        Ok(no_quorum)
    }

    async fn shut_out(&self) -> anyhow::Result<()> {
        let Some(task) = ShutOut::of(self.session, self.vault)? else { return Ok(()) };
        task.revoke(self.session).await?.ok_or(MachineError::UnreadBackup)?;
        // A key that has the words and opens at night has no passphrase.
        if task.locks && self.session.access().guard().has_secret {
            self.session.access().lock(Protection::Bare).await?;
        }
        Ok(ShutOut::clear(self.vault)?)
    }

    async fn bring_files(&self, recovery: &mut Recovery) -> anyhow::Result<()> {
        if recovery.lacks_files(self.vault) {
            let console = Console::new(self.screen, Job::Restore { dry_run: false }, recovery.plan.total);
            recovery.carry_on(self.session, (self.home, self.vault), &console).await?;
            anyhow::ensure!(!recovery.waits(), NotCertain("some of your files wait for machines that are off".into()));
        }
        let arrived = Vec::from_iter(recovery.new_folders.extract_if(.., |folder| folder.exists()));
        if !arrived.is_empty() {
            keep_folders(self.vault, &arrived).context("the lost computer's newest folders are not backed up here")?;
            recovery.write(self.vault)?;
        }
        Ok(())
    }
}
