//! The commands that a run consists of, each with its options.

use crate::cli::backups::backup::{self, Backup};
use crate::cli::backups::snapshots::Forget;
use crate::cli::context::Context;
use crate::cli::mount::Mount;
use crate::cli::options::Options;
use crate::cli::terminal::screen::Screen;
use crate::cli::upkeep::check::Check;
use crate::cli::upkeep::prune::Prune;
use crate::cli::upkeep::recode::Recode;
use crate::cli::vault::VaultCommand;
use crate::cli::{Command, exit_code, run};
use crate::tasks::routine::{Ending, StepKind};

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
    pub(super) async fn run(&self, made: &mut Vec<String>, run: &Options, screen: &Screen) -> Ending {
        self.clone()
            .try_run(made, run, screen)
            .await
            .unwrap_or_else(|error| Ending::of_error(exit_code(Err(error), screen)))
    }

    async fn try_run(self, made: &mut Vec<String>, options: &Options, screen: &Screen) -> anyhow::Result<Ending> {
        let command = match self {
            Self::Backup(args) => {
                let context = Context::new(args.options.over(options), screen)?;
                let (ending, id) = Box::pin(backup::backup(&context, *args)).await?;
                made.extend(id);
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
