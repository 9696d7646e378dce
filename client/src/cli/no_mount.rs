//! Replaces `cli/mount` on Windows, where `potluck mount` connects the vault as a network drive.
//!
//! On Linux, a mount *stages* writes: it keeps them on the local disk until they are uploaded. Other commands call the
//! modules `leaving` and `staged` to deal with such changes. A network drive stages nothing, so the functions here have
//! the same signatures, but do nothing.

use std::path::PathBuf;

use clap::Args;
use potluck_engine::ExitCode;

use super::context::CommandContext;
use super::failure::UsageError;
use super::options::CommonOptions;
use super::terminal::screen::Screen;

const HOW_TO_UNMOUNT: &str = "Ctrl-C in the window of 'potluck mount' disconnects the drive";

#[derive(Debug, Args)]
#[command(after_help = HOW_TO_UNMOUNT)]
pub(super) struct Mount {
    /// A free drive letter. Default: P:
    #[arg(value_name = "DRIVE")]
    mountpoint: Option<PathBuf>,
    #[command(flatten)]
    pub(super) options: CommonOptions,
}

pub(super) type Umount = Mount;

impl Mount {
    /// Returns the arguments for a profile's flush step. That step never runs here, as nothing is staged.
    pub(super) fn flush(options: CommonOptions) -> Self {
        Self { mountpoint: None, options }
    }

    /// Whether the command mounts, and so handles signals itself. It always does, as Windows has no `--status` or
    /// `--flush`.
    pub(super) fn mounts(&self) -> bool {
        true
    }
}

/// Runs `potluck mount`: connects the drive until Ctrl-C.
pub(super) async fn mount(args: Mount, options: &CommonOptions, screen: &Screen) -> anyhow::Result<ExitCode> {
    Box::pin(super::serve::drive::mount(&CommandContext::new(options.clone(), screen)?, args.mountpoint.as_deref()))
        .await
}

/// Runs `potluck umount`, which only says how to disconnect the drive.
pub(super) async fn umount(_: &CommandContext<'_>, _: Umount) -> anyhow::Result<ExitCode> {
    Err(UsageError(HOW_TO_UNMOUNT.into()).into())
}

/// The step of `potluck leave` that deals with mounts.
pub(super) mod leaving {
    use potluck_engine::local::home::VaultFolder;

    use super::CommandContext;
    use crate::operations::leave::{MountOutcome, StagedChanges};

    /// Uploads the staged changes before this computer leaves the cluster. There are none.
    pub(crate) async fn upload_before_leaving(
        _: &CommandContext<'_>,
        _: &VaultFolder,
        _: StagedChanges,
    ) -> anyhow::Result<MountOutcome> {
        Ok(MountOutcome::NothingUploaded)
    }
}

/// Reports and warnings about staged changes.
pub(super) mod staged {
    use potluck_engine::local::home::VaultFolder;
    use potluck_engine::session::Session;

    use super::{CommandContext, Screen};

    /// Returns a status line for each mount with staged changes, and whether its upload is stuck. There are none.
    pub(crate) async fn pending_upload_lines(_: &Screen, _: &VaultFolder) -> Vec<(String, bool)> {
        Vec::new()
    }

    /// Whether a mount that has ended has left staged changes.
    pub(crate) async fn has_abandoned_changes(_: &Screen, _: &VaultFolder) -> bool {
        false
    }

    /// Warns about mounts that still use the device's previous key. There are none.
    pub(crate) async fn warn_after_key_change(_: &Screen, _: &VaultFolder) {}

    /// Uploads or reports the changes that were staged before a vault was joined or recovered. There are none.
    pub(crate) async fn rescue_stranded_changes(_: &CommandContext<'_>, _: &Session) {}

    /// The staged changes of a vault that is about to be deleted. It is always empty.
    pub(crate) struct ChangesToDiscard;

    impl ChangesToDiscard {
        /// Locks the vault's staged changes, before the vault is deleted.
        pub(crate) async fn lock(_: &Screen, _: &Session) -> anyhow::Result<Self> {
            Ok(Self)
        }

        /// Removes the locked changes.
        pub(crate) async fn discard(self) -> anyhow::Result<()> {
            Ok(())
        }
    }
}
