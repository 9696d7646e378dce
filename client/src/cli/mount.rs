//! The commands `potluck mount` and `potluck umount`: their flags and their output. `crate::mount` does the mounting.
//!
//! `--status` and `--flush` mount nothing. They act on the changes that mounts have *staged* on the local disk.

mod daemon;
mod flush;
pub(super) mod leaving;
mod moved;
mod options;
mod reporter;
pub(super) mod staged;
mod start;

use std::path::{Path, PathBuf};

use clap::Args;
use potluck_engine::ExitCode;
use serde_json::json;

pub(super) use self::flush::{Umount, umount};
use self::options::MountOptions;
use self::reporter::MountReporter;
use self::start::Opened;
use super::context::CommandContext;
use super::failure::{self, UsageError};
use super::options::CommonOptions;
use super::os;
use super::terminal::screen::Screen;
use crate::mount::{self, MountError, MountEvent, VolumeContent};

/// The flags that make the mountpoint optional. On macOS it is never required.
const WITHOUT_MOUNTPOINT: &[&str] = if os::IS_LINUX { &["status", "flush"] } else { &[] };

#[derive(Debug, Args)]
#[command(
    after_help = "Changes are saved on this machine first, and uploaded seconds later. Snapshots are in the folder \
.snapshots, which opens by name.\n\
Ctrl-C and 'potluck umount' unmount and wait until the cluster has everything. After any other end, the next mount, \
'potluck mount --flush' or 'potluck run' uploads what is left. Needs the package fuse3."
)]
pub(super) struct Mount {
    /// Empty folder to mount the vault on
    #[arg(value_name = "MOUNTPOINT", required_unless_present_any = WITHOUT_MOUNTPOINT)]
    mountpoint: Option<PathBuf>,
    /// Do not mount: list the changes that the cluster lacks, of one mount or of all
    #[arg(long, conflicts_with = "flush")]
    status: bool,
    /// Do not mount: wait until the cluster has the changes, of one mount or of all
    #[arg(long)]
    flush: bool,
    /// With --flush: if the unchanged parts of a changed file are lost, upload it with zeros in their place
    #[arg(long, requires = "flush")]
    accept_loss: bool,
    /// Options as in fstab, e.g. ro,allow_other,uid=1000,vault=NAME
    #[arg(short = 'o', value_name = "LIST")]
    listed: Vec<String>,
    #[command(flatten)]
    mounting: MountOptions,
    #[command(flatten)]
    pub(super) options: CommonOptions,
}

impl Mount {
    /// Returns the arguments of `potluck mount --flush`.
    pub(super) fn flush(options: CommonOptions) -> Self {
        Self {
            mountpoint: None,
            status: false,
            flush: true,
            accept_loss: false,
            listed: Vec::new(),
            mounting: MountOptions::default(),
            options,
        }
    }

    /// Whether the command mounts, and so handles signals itself.
    pub(super) fn mounts(&self) -> bool {
        !self.status && !self.flush
    }
}

pub(super) async fn mount(args: Mount, options: &CommonOptions, screen: &Screen) -> anyhow::Result<ExitCode> {
    if args.mounts() && !os::IS_LINUX {
        let is_plain = args.listed.is_empty() && args.mounting == MountOptions::default();
        anyhow::ensure!(is_plain, UsageError("the options for mounting work only on Linux".into()));
        let context = CommandContext::new(options.clone(), screen)?;
        return Box::pin(super::serve::drive::mount(&context, args.mountpoint.as_deref())).await;
    }
    let (mounting, options) = args.mounting.clone().with_list(&args.listed, options)?;
    let context = CommandContext::new(options, screen)?;
    match args.mountpoint.as_deref() {
        Some(path) if args.mounts() && daemon::is_daemon() => {
            let (context, path, opened) = daemon::open_in_daemon(context, path).await?;
            serve(&context, opened, &path, &mounting).await
        }
        Some(path) if args.mounts() && mounting.daemon => {
            daemon::start(&context, |ready| announce(screen, path, ready))
        }
        Some(path) if args.mounts() => {
            serve(&context, start::open(&context, context.passphrase()?).await?, path, &mounting).await
        }
        _ if mounting != MountOptions::default() => {
            Err(UsageError("--status and --flush mount nothing: leave out the options for mounting".into()).into())
        }
        path if args.status => staged::status(&context, path).await,
        path => flush::flush(&context, path, args.accept_loss).await,
    }
}

/// Mounts the vault and serves it until it is unmounted.
async fn serve(
    context: &CommandContext<'_>,
    (session, cut_off): Opened,
    path: &Path,
    mounting: &MountOptions,
) -> anyhow::Result<ExitCode> {
    let screen = context.screen;
    let settings = mounting.settings();
    let mut flags = mounting.flags();
    let (state, reason) = start::state(context, (&session, cut_off), path, (&settings, &mounting.which)).await?;
    let reason = reason.or(session.ended().map(|_| "the vault has ended"));
    let reason = reason.or(session.may_change().err().map(|_| "this device may not change the present files"));
    flags.read_only |= !context.options.sources.is_empty();
    if !flags.read_only
        && let Some(reason) = reason
    {
        screen.warn(format!("{reason}, so the mount is read-only"));
        flags.read_only = true;
    }
    if matches!(settings.content, VolumeContent::Files) && state.file_count == 0 && state.snapshots.is_some() {
        // The tree of snapshots also holds other records, so it may exist without any snapshot.
        if session.snapshots(&state).await.is_ok_and(|snapshots| !snapshots.is_empty()) {
            let newest = path.join(".snapshots/latest");
            screen.warn(format!("the vault has only snapshots: {} shows the newest", newest.display()));
        }
    }

    let ready = daemon::MountInfo {
        files: state.file_count,
        read_only: flags.read_only,
        offline: state.is_cached(),
        pid: std::process::id(),
        log: None,
    };
    let mut reporter = MountReporter::new(screen, path);
    let mut announced = Ok(());
    let tell = |news| match news {
        MountEvent::Mounted if daemon::is_daemon() => {
            reporter.log = Some(daemon::detach(session.folder(), path, &ready))
        }
        MountEvent::Mounted => announced = announce(screen, path, &ready),
        news => reporter.report(news),
    };
    let done = match mount::run(&session, &state, path, (settings, flags), tell).await {
        Err(MountError::Yielded) => {
            reporter.note("a new mount at the same place uploads the rest");
            Ok(())
        }
        done => done.inspect(|()| reporter.finish()).map_err(anyhow::Error::from),
    };
    if let Some(log) = &reporter.log {
        log.write(&done.as_ref().map_or_else(failure::text, |()| "ended".into()));
    }
    session.close().await;
    done?;
    announced?;
    Ok(ExitCode::Success)
}

/// Prints that the vault is mounted.
fn announce(screen: &Screen, path: &Path, ready: &daemon::MountInfo) -> std::io::Result<()> {
    if screen.json {
        let mut object = json!(ready);
        object["mounted"] = path.to_string_lossy().into();
        return screen.object(&object);
    }
    let word = potluck_engine::human::shell_word(path);
    let path = path.display();
    let kind = if ready.read_only { ", read-only" } else { "" };
    screen.remark(match &ready.log {
        Some(log) => format!("mounted at {path}{kind}; potluck umount {word} ends it. Warnings go to {log}"),
        None if ready.read_only => format!("mounted at {path}{kind}; Ctrl-C or fusermount3 -u {word} ends it"),
        None => format!("mounted at {path}; Ctrl-C or potluck umount {word} ends it"),
    })
}
