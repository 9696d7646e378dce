//! One step of a profile (a TOML file with a section for each command to run): a command with its options, run by the
//! same code as on the command line.

use futures_util::FutureExt;
use potluck_engine::ExitCode;
use potluck_engine::archive::StoreError;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::nightly::{Profile, ProfileError, ProfileSection, RunReport, StepKind, StepResult};
use potluck_engine::session::SessionError;

use crate::cli::backups::backup::{BackupArgs, backup};
use crate::cli::backups::snapshots::{ForgetArgs, forget};
use crate::cli::context::CommandContext;
use crate::cli::failure::UsageError;
use crate::cli::maintenance::check::{CheckArgs, check};
use crate::cli::maintenance::prune::{PruneArgs, prune};
use crate::cli::maintenance::recode::{RecodeArgs, recode};
use crate::cli::mount::{Mount, mount};
use crate::cli::options::CommonOptions;
use crate::cli::terminal::screen::Screen;
use crate::cli::{FROM_NOT_ACCEPTED, failure, unless_interrupted};

#[derive(Debug, Clone)]
pub(super) struct ProfileStep {
    pub(super) kind: StepKind,
    /// The section's common options, with those of the whole run as defaults.
    pub(super) options: CommonOptions,
    pub(super) task: StepCommand,
}

/// The command that a step runs, with its arguments.
#[derive(Debug, Clone)]
pub(super) enum StepCommand {
    /// Uploads the changes that a stopped mount has left on the local disk.
    Flush,
    Backup(Box<BackupArgs>),
    Forget(Box<ForgetArgs>),
    Prune(PruneArgs),
    Check(CheckArgs),
    /// Stores old data again with the cluster's current scheme.
    Recode,
}

impl StepCommand {
    pub(super) fn read(section: &ProfileSection<'_>) -> Result<Self, ProfileError> {
        Ok(match section.step.kind {
            StepKind::Backup => Self::Backup(BackupArgs::read(section)?.into()),
            StepKind::Forget => Self::Forget(ForgetArgs::read(section)?.into()),
            StepKind::Prune => Self::Prune(PruneArgs::read(section)?),
            // A profile has sections for only these four commands.
            _ => Self::Check(CheckArgs::read(section)?),
        })
    }
}

impl ProfileStep {
    /// Parses all sections of a profile. `run` holds the options of the whole run.
    pub(super) fn all(profile: &Profile, run: &CommonOptions) -> Result<Vec<Self>, ProfileError> {
        let read = |section: &ProfileSection<'_>| {
            let task = StepCommand::read(section)?;
            section.finish()?;
            Ok(Self { kind: section.step.kind, options: CommonOptions::read(section)?.with_defaults(run), task })
        };
        profile.sections()?.iter().map(read).collect()
    }

    /// Returns the step's vault, if it can be found. Otherwise the step reports the error when it runs.
    pub(super) fn vault(&self, screen: &Screen) -> Option<VaultFolder> {
        CommandContext::new(self.options.clone(), screen).ok()?.vault_folder().ok()
    }

    /// Runs the step once, without retries.
    pub(super) async fn run(self, report: &mut RunReport, screen: &Screen) -> anyhow::Result<StepResult> {
        const INTERRUPT_HINT: &str = "Nothing is lost: the next run goes on from there.";
        let Self { kind, options, task } = self;
        anyhow::ensure!(options.sources.is_empty() || kind == StepKind::Check, UsageError(FROM_NOT_ACCEPTED.into()));
        let context = &CommandContext::new(options.clone(), screen)?;
        let work = match task {
            // A backup handles signals itself.
            StepCommand::Backup(args) => {
                let (step_result, backup_result) = Box::pin(backup(context, *args)).await?;
                if let Some(backup_result) = backup_result {
                    report.gaps.extend(backup_result.stats.gaps.all().iter().cloned());
                    report.snapshot_ids.push(backup_result.id);
                }
                return Ok(step_result);
            }
            StepCommand::Flush => mount(Mount::flush(options), &context.options, screen).boxed_local(),
            StepCommand::Forget(args) => forget(context, *args).boxed_local(),
            StepCommand::Prune(args) => prune(context, args).boxed_local(),
            StepCommand::Check(args) => check(context, args).boxed_local(),
            StepCommand::Recode => recode(context, RecodeArgs::nightly(options)).boxed_local(),
        };
        unless_interrupted(screen, INTERRUPT_HINT, work).await.map(StepResult::of)
    }
}

/// Returns the vault of each backup step, or `None` for a dry run.
pub(super) fn backup_vaults(steps: &[ProfileStep], screen: &Screen) -> Vec<Option<VaultFolder>> {
    let vault = |step: &ProfileStep| match &step.task {
        StepCommand::Backup(backup) => Some(step.vault(screen).filter(|_| !backup.dry_run)),
        _ => None,
    };
    steps.iter().filter_map(vault).collect()
}

/// Returns a fixed sentence on why a backup has failed, for a notification. The error's own text is not sent, because
/// it may name files.
pub(super) fn failure_summary(error: &anyhow::Error) -> &'static str {
    let session = error.chain().find_map(|cause| cause.downcast_ref::<SessionError>());
    let disk = error.chain().find_map(|cause| cause.downcast_ref::<std::io::Error>());
    match (error.downcast_ref(), session, failure::exit_code(error)) {
        (Some(StoreError::Unreadable(..)), ..) => {
            "The backup has failed: its folders cannot be read, or their disk is absent."
        }
        (_, Some(SessionError::OverQuota(_)), _) => "The backup has failed: your share or quota has no room.",
        (_, Some(SessionError::Put(put)), _) if put.is_out_of_space() => {
            "The backup has failed: the machines have no room."
        }
        (.., ExitCode::Keys) => "The backup has failed: this computer's key was not accepted.",
        (.., ExitCode::Damaged) => "The backup has failed: the vault is damaged, or older than it was.",
        (.., ExitCode::Usage) => "The backup has failed: its profile, nightly.toml, has an error.",
        _ if disk.is_some_and(|error| error.kind() == std::io::ErrorKind::StorageFull) => {
            "The backup has failed: this computer's disk is full."
        }
        _ => "The backup has failed: 'potluck status' shows the error.",
    }
}
