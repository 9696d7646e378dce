//! `potluck mount`: the vault as a read-only folder.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use super::context::Context;
use super::failure::Usage;
use super::options::{Options, Which};
use crate::mount::{self, MountError, News};

#[derive(Debug, Args)]
#[command(
    after_help = "The folder shows the vault as it was when it was mounted: mount it again to see later changes. All \
files appear as yours: their owners, extended attributes and hard links come back with 'potluck restore'.\n\
It ends at Ctrl-C, SIGTERM, or with fusermount3 -u MOUNTPOINT. Needs the package fuse3."
)]
pub(super) struct Mount {
    /// Empty folder to mount the vault on
    #[arg(value_name = "MOUNTPOINT")]
    mountpoint: PathBuf,
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    pub(super) options: Options,
}

pub(super) async fn mount(context: &Context<'_>, mount: Mount) -> anyhow::Result<u8> {
    let session = context.open().await?;
    let state = context.view(&session, &mount.which).await?;
    if state.files == 0 && state.snapshots.is_some() {
        context.screen.warn("the vault has only snapshots: 'potluck mount --snapshot latest' shows the newest");
    }
    let mut told = Ok(());
    let path = mount.mountpoint.display();
    let tell = |news| match news {
        News::Mounted if context.screen.json => {
            let mounted = json!({ "mounted": mount.mountpoint.to_string_lossy(), "files": state.files });
            told = context.screen.object(&mounted);
        }
        News::Mounted => {
            let text = format!("mounted at {path}, read-only; Ctrl-C or fusermount3 -u {path} ends it");
            told = context.screen.remark(text);
        }
        News::Failed(why) => context.screen.warn(format!("a program could not read from {path}: {why}")),
        News::Busy => context.screen.warn(format!(
            "programs still use {path}: it is unmounted when they finish, or at once with another Ctrl-C"
        )),
    };
    let done = mount::run(&session, &state, &mount.mountpoint, tell).await;
    session.close().await;
    match done {
        Ok(()) => {}
        Err(error @ MountError::Mountpoint { .. }) => return Err(Usage(error.to_string()).into()),
        Err(error) => return Err(error.into()),
    }
    told?;
    Ok(0)
}
