//! The part of the nightly profile (the configuration of the agent's backup) that serves the recovery of a lost
//! computer.
//!
//! If `potluck recover` has begun a recovery here, each run continues it before backing up, so that an incomplete set
//! of files does not become the latest backup. Each nightly snapshot also carries this computer's settings, from which
//! a later recovery sets up its replacement. A recovery is *provisional* while a newer backup of the lost computer may
//! still appear, and *pending* while backups must wait for it.

use std::path::Path;
use std::time::Instant;

use anyhow::Context as _;
use bytes::Bytes;
use potluck_engine::ExitCode;
use potluck_engine::archive::{FileError, RestoreError};
use potluck_engine::local::home::{Home, VaultFolder};
use potluck_engine::nightly::{
    FinishedStep, RunReport, StepFacts, StepKind, StepResult, nightly_vault, unattended_key_folder,
};
use potluck_engine::recovery::{PendingRevocation, Recovery, local_setup_record};
use potluck_engine::session::{Session, SessionError};
use potluck_engine::vault::keyfile::Protection;

use crate::cli::context::CommandContext;
use crate::cli::failure::{self, UncertainError};
use crate::cli::options::CommonOptions;
use crate::cli::terminal::console::{JobKind, JobReporter};
use crate::cli::terminal::screen::Screen;
use crate::cli::{exit_code, signalled};
use crate::operations::selection::add_folders;
use crate::os::may_write;
use crate::system::agent_folder::AgentFolder;
use crate::system::{OWN_NODE, SystemError};

/// Encodes this computer's settings for a snapshot, if `profile` is a nightly one. `ends_whole_run` marks the last
/// backup of a run without failures or gaps. Only such a backup can be the final one of a computer that is replaced.
pub(super) fn setup_record(profile: &Path, ends_whole_run: bool, screen: &Screen) -> Option<Bytes> {
    let (home, vault) = nightly_vault(profile)?;
    let mut setup = local_setup_record(&vault);
    setup.has_node = Some(home.path().join(OWN_NODE).symlink_metadata().is_ok());
    setup.is_final_backup = ends_whole_run;
    let (record, is_whole) = setup.encode();
    if !is_whole {
        screen
            .warn("the settings are too long for the backup to carry all of them: put long lists into an exclude-file");
    }
    Some(record)
}

/// Returns whether a recovery or a revocation is unfinished. An unreadable record counts as unfinished.
fn has_work(vault: &VaultFolder) -> bool {
    let is_done = |it: Recovery| !it.is_provisional() && !it.has_missing_files(vault) && it.new_folders.is_empty();
    !Recovery::read(vault).is_ok_and(|it| it.is_none_or(is_done)) || !matches!(PendingRevocation::read(vault), Ok(None))
}

/// Continues a recovery, as the run's first step. The step fails only if the backup must wait for it.
pub(super) async fn continue_recovery(
    context: &CommandContext<'_>,
    profile: &Path,
    is_agent_run: bool,
    report: &mut RunReport,
) {
    let CommandContext { options, screen, .. } = context;
    let Some((home, vault)) = nightly_vault(profile) else { return };
    let facts = StepFacts { has_work: has_work(&vault), ..StepFacts::default() };
    let Ok(step) = report.try_begin(StepKind::Recover, facts) else { return };
    // An error in the profile stops the backup, but must not stop the recovery.
    let options = super::steps(profile, options).map_or(options.clone(), |steps| steps[0].options.clone());
    let start_time = Instant::now();
    let result = tokio::select! {
            biased;
            () = signalled() => Ok(ExitCode::Interrupted),
    result = restore(&home, &vault, is_agent_run, options, screen) => result,
        };
    let cause = match &result {
        Ok(ExitCode::Success) => return report.record_step_health(step.kind, ExitCode::Success),
        // A recovery that is no longer pending does not hold up the backup, unless it lacked a quorum: if the quorum
        // has returned since, a backup would make outdated files the latest.
        Err(error) if !Recovery::is_pending(&vault) && !error.downcast_ref().is_some_and(lacks_quorum) => {
            screen.warn(format!("the recovery is not finished: {}", failure::text(error)));
            return report.record_step_health(step.kind, failure::exit_code(error));
        }
        Err(error) if error.downcast_ref().is_some_and(RestoreError::is_disk_full) => {
            "Your files cannot come back: this computer's disk is full. Backups wait for them."
        }
        Err(error) if matches!(error.downcast_ref(), Some(RestoreError { source: FileError::Write(..), .. })) => {
            "Your files cannot come back: a disk is absent, or cannot be written. 'potluck recover' names it."
        }
        _ => "Your files have not come back yet, and no backup is made until they have: 'potluck recover' says why.",
    };
    report.failure_reason = Some(cause);
    report.end(FinishedStep {
        step,
        result: StepResult::of_error(exit_code(result, screen)),
        took: start_time.elapsed(),
    });
}

fn lacks_quorum(error: &SessionError) -> bool {
    matches!(error, SessionError::NoQuorum(_))
}

/// Opens the vault and runs the recovery's steps. A run outside the agent first takes the agent's lock on the vault.
async fn restore(
    home: &Home,
    vault: &VaultFolder,
    is_agent_run: bool,
    options: CommonOptions,
    screen: &Screen,
) -> anyhow::Result<ExitCode> {
    let busy = |_| {
        UncertainError("the agent still brings your files back, and backs up after that: see 'potluck recover'".into())
    };
    let _turn = if is_agent_run { None } else { Some(AgentFolder::of(home).try_lock_work(vault).map_err(busy)?) };
    let mut recovery = Recovery::read(vault)?;
    let session =
        Session::open(&CommandContext::new(options, screen)?.environment, unattended_key_folder(vault)?, None).await?;
    session.copies().read_from_registered().await;
    let run = RecoveryRun { session: &session, home, vault, screen };
    let result = Box::pin(run.all_steps(&mut recovery)).await;
    session.close().await;
    result?.map_or(Ok(ExitCode::Success), |no_quorum| Err(no_quorum.into()))
}

/// What the steps of a recovery share.
struct RecoveryRun<'a> {
    session: &'a Session,
    home: &'a Home,
    vault: &'a VaultFolder,
    screen: &'a Screen,
}

impl RecoveryRun<'_> {
    /// Looks for a newer backup, revokes the lost computer, and restores its files. The files are restored even without
    /// a quorum; the quorum error is then returned in `Ok`.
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
            && let Err(why) = self.revoke_lost_computer().await
        {
            self.screen.warn(format!("shutting the lost computer out is not finished: {}", failure::text(&why)));
        }
        if let Some(recovery) = recovery {
            self.restore_files(recovery).await?;
        }
        Ok(no_quorum)
    }

    /// Revokes the lost computer's device, if that is still to be done.
    async fn revoke_lost_computer(&self) -> anyhow::Result<()> {
        let Some(task) = PendingRevocation::load_or_resume(self.session, self.vault)? else { return Ok(()) };
        task.revoke(self.session).await?.ok_or(SystemError::UnreadBackup)?;
        // If requested, lock the vault, which removes the recovery phrase from this computer. The new key file gets no
        // passphrase, because it is used at night.
        if task.lock_afterwards && self.session.access().lock_status().has_secret {
            self.session.access().lock(Protection::Bare).await?;
        }
        Ok(PendingRevocation::clear(self.vault)?)
    }

    /// Restores the files that are still missing, and adds the folders that have arrived to the nightly backup.
    async fn restore_files(&self, recovery: &mut Recovery) -> anyhow::Result<()> {
        if recovery.has_missing_files(self.vault) {
            let console = JobReporter::new(self.screen, JobKind::Restore { dry_run: false }, recovery.plan.total_bytes);
            recovery.resume(self.session, (self.home, self.vault), &console).await?;
            anyhow::ensure!(
                !recovery.waits_for_nodes(),
                UncertainError("some of your files wait for machines that are off".into())
            );
        }
        let arrived = Vec::from_iter(recovery.new_folders.extract_if(.., |folder| folder.exists()));
        if !arrived.is_empty() {
            add_folders(self.vault, &arrived).context("the lost computer's newest folders are not backed up here")?;
            recovery.write(self.vault)?;
        }
        Ok(())
    }
}
