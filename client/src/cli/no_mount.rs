//! `potluck mount` on a system without FUSE, where nothing is ever staged.

use std::path::PathBuf;

use clap::Args;

use super::context::Context;
use super::failure::Usage;
use super::options::Options;
use super::terminal::screen::Screen;
use crate::ExitCode;

const INSTEAD: &str = "a vault can be mounted only on Linux: 'potluck serve webdav' offers it as a network drive";

#[derive(Debug, Args)]
#[command(after_help = INSTEAD)]
pub(super) struct Mount {
    #[arg(hide = true)]
    mountpoint: Option<PathBuf>,
    #[command(flatten)]
    pub(super) options: Options,
}

pub(super) type Umount = Mount;

impl Mount {
    pub(super) fn flush(options: Options) -> Self {
        Self { mountpoint: None, options }
    }

    pub(super) fn mounts(&self) -> bool {
        true
    }
}

pub(super) async fn mount(_: Mount, _: &Options, _: &Screen) -> anyhow::Result<ExitCode> {
    Err(Usage(INSTEAD.into()).into())
}

pub(super) async fn umount(_: &Context<'_>, _: Umount) -> anyhow::Result<ExitCode> {
    Err(Usage(INSTEAD.into()).into())
}

pub(super) mod staged {
    use super::{Context, Screen};
    use crate::session::{Session, VaultFolder};

    pub(crate) async fn waits(_: &Screen, _: &VaultFolder) -> Vec<(String, bool)> {
        Vec::new()
    }

    pub(crate) async fn has_leftovers(_: &Screen, _: &VaultFolder) -> bool {
        false
    }

    pub(crate) async fn tell_of_inherited(_: &Screen, _: &VaultFolder) {}

    pub(crate) async fn warn_of_stranded(_: &Context<'_>, _: &Session) {}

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
