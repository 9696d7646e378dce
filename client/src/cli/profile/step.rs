//! One step of a profile: a command with its options, parsed from a section and run by the same code as on the command
//! line.

use futures_util::FutureExt;
use potluck_engine::ExitCode;
use potluck_engine::archive::StoreError;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::nightly::{Ending, Profile, ProfileError, RunReport, Section, StepKind};
use potluck_engine::session::SessionError;

use crate::cli::backups::backup::{Backup, backup};
use crate::cli::backups::snapshots::{Forget, forget};
use crate::cli::context::Context;
use crate::cli::failure::{self, Usage};
use crate::cli::mount::{Mount, mount};
use crate::cli::options::Options;
use crate::cli::terminal::screen::Screen;
use crate::cli::upkeep::check::{Check, check};
use crate::cli::upkeep::prune::{Prune, prune};
use crate::cli::upkeep::recode::{Recode, recode};
use crate::cli::{FROM_NOT_ACCEPTED, unless_interrupted};

#[derive(Debug, Clone)]
pub(super) struct Step {
    pub(super) kind: StepKind,
    /// The section's common options, with those of the whole run as defaults.
    pub(super) options: Options,
    pub(super) task: Task,
}

/// The command that a step runs, with its arguments.
#[derive(Debug, Clone)]
pub(super) enum Task {
    /// Uploads the changes that a mount has left in staging.
    Flush,
    Backup(Box<Backup>),
    Forget(Box<Forget>),
    Prune(Prune),
    Check(Check),
    Recode,
}

impl Task {
    pub(super) fn read(section: &Section<'_>) -> Result<Self, ProfileError> {
        Ok(match section.step.kind {
            StepKind::Backup => Self::Backup(Backup::read(section)?.into()),
            StepKind::Forget => Self::Forget(Forget::read(section)?.into()),
            StepKind::Prune => Self::Prune(Prune::read(section)?),
            _ => Self::Check(Check::read(section)?),
        })
    }
}

impl Step {
    /// Parses all sections of a profile. `run` holds the options of the whole run.
    pub(super) fn all(profile: &Profile, run: &Options) -> Result<Vec<Self>, ProfileError> {
        let read = |section: &Section<'_>| {
            let task = Task::read(section)?;
            section.finish()?;
            Ok(Self { kind: section.step.kind, options: Options::read(section)?.over(run), task })
        };
        profile.sections()?.iter().map(read).collect()
    }

    /// Returns the step's vault, if it can be found. Otherwise the step reports the error when it runs.
    pub(super) fn vault(&self, screen: &Screen) -> Option<VaultFolder> {
        Context::new(self.options.clone(), screen).ok()?.folder().ok()
    }

    /// Runs the step once, without retries.
    pub(super) async fn run(self, report: &mut RunReport, screen: &Screen) -> anyhow::Result<Ending> {
        const INTERRUPT_HINT: &str = "Nothing is lost: the next run goes on from there.";
        let Self { kind, options, task } = self;
        anyhow::ensure!(options.sources.is_empty() || kind == StepKind::Check, Usage(FROM_NOT_ACCEPTED.into()));
        let context = &Context::new(options.clone(), screen)?;
        let work = match task {
            // A backup handles signals itself.
            Task::Backup(args) => {
                let (ending, done) = Box::pin(backup(context, *args)).await?;
                report.gaps.extend(done.iter().flat_map(|done| done.stats.gaps.all()).cloned());
                report.made.extend(done.map(|done| done.id));
                return Ok(ending);
            }
            Task::Flush => mount(Mount::flush(options), &context.options, screen).boxed_local(),
            Task::Forget(args) => forget(context, *args).boxed_local(),
            Task::Prune(args) => prune(context, args).boxed_local(),
            Task::Check(args) => check(context, args).boxed_local(),
            Task::Recode => recode(context, Recode::nightly(options)).boxed_local(),
        };
        unless_interrupted(screen, INTERRUPT_HINT, work).await.map(Ending::of)
    }
}

/// Returns the vault of each backup step, or `None` for a dry run.
pub(super) fn backup_vaults(steps: &[Step], screen: &Screen) -> Vec<Option<VaultFolder>> {
    let vault = |step: &Step| match &step.task {
        Task::Backup(backup) => Some(step.vault(screen).filter(|_| !backup.dry_run)),
        _ => None,
    };
    steps.iter().filter_map(vault).collect()
}

/// Returns a fixed sentence on why a backup has failed, for a notification. The error's own text is not sent, because
/// it may name files.
pub(super) fn cause(error: &anyhow::Error) -> &'static str {
    let session = error.chain().find_map(|cause| cause.downcast_ref::<SessionError>());
    let disk = error.chain().find_map(|cause| cause.downcast_ref::<std::io::Error>());
    match (error.downcast_ref(), session, failure::exit_code(error)) {
        (Some(StoreError::Unreadable(..)), ..) => {
            "The backup has failed: its folders cannot be read, or their disk is absent."
        }
        (_, Some(SessionError::OverQuota(_)), _) => "The backup has failed: your share or quota has no room.",
        (_, Some(SessionError::Put(put)), _) if put.is_for_space() => {
            "The backup has failed: the machines have no room."
        }
        (.., ExitCode::Keys) => "The backup has failed: this computer's key was not accepted.",
        (.., ExitCode::Damaged) => "The backup has failed: the vault is damaged, or older than it was.",
        (.., ExitCode::Usage) => "The backup has failed: its profile, nightly.toml, has an error.",
        _ if disk.is_some_and(|it| it.kind() == std::io::ErrorKind::StorageFull) => {
            "The backup has failed: this computer's disk is full."
        }
        _ => "The backup has failed: 'potluck status' shows the error.",
    }
}
