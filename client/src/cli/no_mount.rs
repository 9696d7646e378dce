//! Replaces `cli/mount` on Windows. There `potluck mount` connects the vault as a network drive, and nothing is ever
//! staged, so the functions that other commands call about staged changes do nothing.

use std::path::PathBuf;

use clap::Args;
use potluck_engine::ExitCode;

use super::context::CommandContext;
use super::failure::UsageError;
use super::options::CommonOptions;
use super::terminal::screen::Screen;

const ENDING: &str = "Ctrl-C in the window of 'potluck mount' disconnects the drive";

#[derive(Debug, Args)]
#[command(after_help = ENDING)]
pub(super) struct Mount {
    /// A free drive letter. Default: P:
    #[arg(value_name = "DRIVE")]
    mountpoint: Option<PathBuf>,
    #[command(flatten)]
    pub(super) options: CommonOptions,
}

pub(super) type Umount = Mount;

impl Mount {
    pub(super) fn flush(options: CommonOptions) -> Self {
        Self { mountpoint: None, options }
    }

    pub(super) fn mounts(&self) -> bool {
        true
    }
}

pub(super) async fn mount(args: Mount, options: &CommonOptions, screen: &Screen) -> anyhow::Result<ExitCode> {
    Box::pin(super::serve::drive::mount(&CommandContext::new(options.clone(), screen)?, args.mountpoint.as_deref()))
        .await
}

pub(super) async fn umount(_: &CommandContext<'_>, _: Umount) -> anyhow::Result<ExitCode> {
    Err(UsageError(ENDING.into()).into())
}

pub(super) mod leaving {
    use potluck_engine::local::home::VaultFolder;

    use super::CommandContext;
    use crate::operations::leave::{MountOutcome, StagedChanges};

    pub(crate) async fn settle(
        _: &CommandContext<'_>,
        _: &VaultFolder,
        _: StagedChanges,
    ) -> anyhow::Result<MountOutcome> {
        Ok(MountOutcome::NothingUploaded)
    }
}

pub(super) mod staged {
    use potluck_engine::local::home::VaultFolder;
    use potluck_engine::session::Session;

    use super::{CommandContext, Screen};

    pub(crate) async fn waits(_: &Screen, _: &VaultFolder) -> Vec<(String, bool)> {
        Vec::new()
    }

    pub(crate) async fn has_leftovers(_: &Screen, _: &VaultFolder) -> bool {
        false
    }

    pub(crate) async fn tell_of_inherited(_: &Screen, _: &VaultFolder) {}

    pub(crate) async fn rescue_stranded(_: &CommandContext<'_>, _: &Session) {}

    pub(crate) struct Doomed;

    impl Doomed {
        pub(crate) async fn take(_: &Screen, _: &Session) -> anyhow::Result<Self> {
            Ok(Self)
        }

        pub(crate) async fn discard(self) -> anyhow::Result<()> {
            Ok(())
        }
    }
}
