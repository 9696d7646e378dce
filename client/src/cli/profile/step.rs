//! The commands that a run consists of, each with its options.

use crate::ExitCode;
use crate::archive::StoreError;
use crate::cli::backups::backup::{self, Backup};
use crate::cli::backups::snapshots::Forget;
use crate::cli::context::Context;
use crate::cli::failure::{self, Failure};
use crate::cli::mount::Mount;
use crate::cli::options::Options;
use crate::cli::terminal::screen::Screen;
use crate::cli::upkeep::check::Check;
use crate::cli::upkeep::prune::Prune;
use crate::cli::upkeep::recode::Recode;
use crate::cli::vault::VaultCommand;
use crate::cli::{Command, exit_code, run};
use crate::session::SessionError;
use crate::tasks::routine::{Ending, StepId, StepKind};
use crate::vault::gaps::Gap;

/// What the steps of a run have made and met.
#[derive(Default)]
pub(super) struct Results {
    /// The ids of the snapshots.
    pub(super) made: Vec<String>,
    pub(super) gaps: Vec<Gap>,
    pub(super) errors: Vec<(StepId, String)>,
    pub(super) cause: Option<&'static str>,
}

/// Why a backup has failed, for a notice. An error's own text may name files.
fn cause(error: &anyhow::Error) -> &'static str {
    let session = error.chain().find_map(|cause| cause.downcast_ref::<SessionError>());
    let disk = error.chain().find_map(|cause| cause.downcast_ref::<std::io::Error>());
    match (error.downcast_ref(), session, Failure::of(error).code) {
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

#[derive(Debug, Clone)]
pub(super) enum Step {
    /// Uploads what the mounts of a vault have left.
    Flush(Options),
    Backup(Box<Backup>),
    Forget(Box<Forget>),
    Prune(Prune),
    Check(Check),
    /// Recodes a vault, and prunes it.
    Recode(Options),
}

impl Step {
    /// The step that a section of a profile stands for.
    pub(super) fn of(command: Command) -> Option<Self> {
        Some(match command {
            Command::Backup(backup) => Self::Backup(backup.into()),
            Command::Forget(forget) => Self::Forget(forget.into()),
            Command::Prune(prune) => Self::Prune(prune),
            Command::Check(check) => Self::Check(check),
            _ => return None,
        })
    }

    pub(super) fn kind(&self) -> StepKind {
        match self {
            Self::Flush(_) => StepKind::Flush,
            Self::Backup(_) => StepKind::Backup,
            Self::Forget(_) => StepKind::Forget,
            Self::Prune(_) => StepKind::Prune,
            Self::Check(_) => StepKind::Check,
            Self::Recode(_) => StepKind::Recode,
        }
    }

    pub(super) fn options(&self) -> &Options {
        match self {
            Self::Flush(options) | Self::Recode(options) => options,
            Self::Backup(backup) => &backup.options,
            Self::Forget(forget) => &forget.options,
            Self::Prune(prune) => &prune.options,
            Self::Check(check) => &check.options,
        }
    }

    /// Runs it once, and prints its error. The options of the whole `run` count where it has none of its own.
    pub(super) async fn run(&self, id: StepId, results: &mut Results, run: &Options, screen: &Screen) -> Ending {
        self.clone().try_run(results, run, screen).await.unwrap_or_else(|error| {
            results.errors.push((id, failure::text(&error)));
            results.cause = (id.kind == StepKind::Backup).then(|| cause(&error)).or(results.cause);
            Ending::of_error(exit_code(Err(error), screen))
        })
    }

    async fn try_run(self, results: &mut Results, options: &Options, screen: &Screen) -> anyhow::Result<Ending> {
        let command = match self {
            Self::Backup(args) => {
                let context = Context::new(args.options.over(options), screen)?;
                let (ending, done) = Box::pin(backup::backup(&context, *args)).await?;
                results.gaps.extend(done.iter().flat_map(|done| done.stats.gaps.all()).cloned());
                results.made.extend(done.map(|done| done.id));
                return Ok(ending);
            }
            Self::Flush(own) => Command::Mount(Mount::flush(own)),
            Self::Forget(forget) => Command::Forget(*forget),
            Self::Prune(prune) => Command::Prune(prune),
            Self::Check(check) => Command::Check(check),
            Self::Recode(own) => Command::Vault(VaultCommand::Recode(Recode::nightly(own))),
        };
        Box::pin(run(command, options.clone(), screen)).await.map(Ending::of)
    }
}
