//! `potluck mount --flush` and `potluck umount`. Both succeed only once every staged change is committed.
//!
//! A running mount does the upload itself. The vault is only opened here for changes that a mount has left behind.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::Args;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::session::{Session, SessionError};
use potluck_engine::volume::staging::UploadScope;
use potluck_engine::{ExitCode, human};
use serde::Serialize;
use serde_json::json;

use super::reporter::MountReporter;
use super::{moved, staged, start};
use crate::cli::context::CommandContext;
use crate::cli::failure;
use crate::cli::failure::{NotFoundError, exit_code};
use crate::cli::options::CommonOptions;
use crate::mount;
use crate::mount::{
    Claim, ControlRequest, ExistingMount, MountError, MountEvent, Mountpoint, StagingFolder, describe_amount,
};

/// How long `umount` waits for the mount's process to exit, and how often it checks.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How long an upload that has yielded to a new mount waits for that mount to take the lock.
const HANDOVER_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
#[command(
    after_help = "If the cluster cannot take the changes, the folder is unmounted all the same. The changes then stay \
on this machine, and the exit code is not 0. A folder that programs still use stays mounted."
)]
pub(crate) struct Umount {
    /// Folder that the vault is mounted on
    #[arg(value_name = "MOUNTPOINT")]
    mountpoint: PathBuf,
    #[command(flatten)]
    pub(crate) options: CommonOptions,
}

/// The JSON output of `--flush`.
#[derive(Serialize)]
struct FlushReport {
    /// The mountpoints.
    flushed: Vec<String>,
    /// The new or truncated files that are still open, and that other computers do not see yet.
    held_back: Vec<String>,
}

/// The combined result of uploading several staging folders.
struct UploadSummary {
    /// The worst exit code.
    code: ExitCode,
    open_files: Vec<String>,
}

pub(super) async fn flush(
    context: &CommandContext<'_>,
    path: Option<&Path>,
    accept_loss: bool,
) -> anyhow::Result<ExitCode> {
    let places = match path {
        Some(path) => staged::at(context, &Mountpoint::named(path)?).await?,
        None => staged::all(context)?,
    };
    let request = if accept_loss { ControlRequest::AcceptLoss } else { ControlRequest::Flush };
    let UploadSummary { code, open_files } = upload_each(context, &places, request).await;
    if let Some(path) = path {
        check_no_local_files(path).await?;
    }
    if code != ExitCode::Success {
        return Ok(code);
    }
    if context.screen.json {
        let flushed = places.iter().map(|(_, place)| place.mountpoint().to_string_lossy().into()).collect();
        context.screen.object(&serde_json::to_value(FlushReport { flushed, held_back: open_files })?)?;
    } else if open_files.is_empty() {
        context.screen.remark("the cluster has everything")?;
    } else {
        for path in open_files {
            context.screen.warn(format!("{path} is held back until a program has finished writing it"));
        }
        context.screen.remark("the cluster has everything else")?;
    }
    Ok(code)
}

pub(crate) async fn umount(context: &CommandContext<'_>, args: Umount) -> anyhow::Result<ExitCode> {
    let mountpoint = Mountpoint::named(&args.mountpoint)?;
    let path = human::path(&args.mountpoint);
    let places = staged::at(context, &mountpoint).await?;
    match mountpoint.existing_mount().await {
        None if places.is_empty() => return Err(NotFoundError(format!("no vault is mounted at {path}")).into()),
        None | Some(ExistingMount::Writable) => {}
        Some(occupant) => mountpoint.unmount(occupant != ExistingMount::ReadOnly).await?,
    }
    let code = upload_each(context, &places, ControlRequest::Unmount).await.code;
    // The mount's process may have died before it could unmount.
    if let Some(ExistingMount::Dead { .. }) = mountpoint.existing_mount().await {
        mountpoint.unmount(true).await?;
    }
    check_no_local_files(&args.mountpoint).await?;
    if code == ExitCode::Success && context.screen.json {
        context.screen.object(&json!({ "unmounted": args.mountpoint.to_string_lossy() }))?;
    } else if code == ExitCode::Success {
        context.screen.remark(format!("{path} is unmounted, and the cluster has all its changes"))?;
    } else if mountpoint.existing_mount().await.is_none() {
        context.screen.note(format!("{path} is unmounted"));
    }
    Ok(code)
}

/// Fails if files were copied into a mountpoint while nothing was mounted. A script might delete the originals next.
async fn check_no_local_files(path: &Path) -> anyhow::Result<()> {
    let is_bare = Mountpoint::named(path)?.existing_mount().await.is_none();
    if is_bare && std::fs::read_dir(path).is_ok_and(|mut names| names.next().is_some()) {
        let path = human::path(path);
        Err(NotFoundError(format!(
            "no vault is mounted at {path}: the files in that folder are only on this machine"
        )))?;
    }
    Ok(())
}

/// Uploads each staging folder. A failure does not stop the others.
async fn upload_each(
    context: &CommandContext<'_>,
    places: &[(VaultFolder, StagingFolder)],
    request: ControlRequest,
) -> UploadSummary {
    let mut all = UploadSummary { code: ExitCode::Success, open_files: Vec::new() };
    for of_vault in places.chunk_by(|left, right| left.0 == right.0) {
        let mut session = None;
        for (vault, place) in of_vault {
            match upload(context, (vault, &mut session), place, request).await {
                Ok(open_files) => all.open_files.extend(open_files),
                Err(error) => {
                    let code = exit_code(&error).max(ExitCode::Fault);
                    context.screen.error(&failure::text(&error), code);
                    all.code = all.code.max(code);
                }
            }
        }
        if let Some(session) = session {
            session.close().await;
        }
    }
    all
}

/// Uploads the changes of one staging folder. It opens `session` only if that is needed.
///
/// Returns the files that a running mount holds back because they are still open.
pub(super) async fn upload(
    context: &CommandContext<'_>,
    (vault, session): (&VaultFolder, &mut Option<Session>),
    place: &StagingFolder,
    request: ControlRequest,
) -> anyhow::Result<Vec<String>> {
    let mut reporter = MountReporter::new(context.screen, place.mountpoint());
    if request == ControlRequest::Unmount {
        let serving = place.ask(ControlRequest::Status, |_| {}).await?.filter(|report| report.mounted.is_some());
        // Only this one request asks to unmount, because a later holder of the folder may be a new mount.
        let mut is_still_mounted = false;
        let asked = place.ask(request, |report| {
            is_still_mounted = report.mounted.is_some();
            reporter.progress(&report.waiting);
        });
        let asked = asked.await;
        if !is_still_mounted && let Some(pid) = serving.and_then(|report| report.pid) {
            wait_for_exit(pid).await;
        }
        if asked?.is_some() {
            return Ok(Vec::new());
        }
    }

    let flush = if request == ControlRequest::Unmount { ControlRequest::Flush } else { request };
    loop {
        let claim = place.claim(flush, |report| reporter.progress(&report.waiting)).await?;
        let staging = match claim {
            Claim::Held(staging) => staging,
            Claim::Answered(report) => return Ok(report.waiting.open_files),
        };
        let waiting = staging.pending_changes();
        if session.is_none() || waiting.changes == 0 {
            reporter.report(MountEvent::Torn(place.clone(), staging.torn_bytes()));
        }
        match session {
            _ if waiting.changes == 0 => return Ok(Vec::new()),
            Some(session) => {
                let tell = |news| reporter.report(news);
                let scope =
                    if flush == ControlRequest::AcceptLoss { UploadScope::AcceptLoss } else { UploadScope::All };
                match mount::upload(session, place, *staging, scope, tell).await {
                    // Give the new mount time to take the lock, and then send it the request.
                    Err(MountError::Yielded) => tokio::time::sleep(HANDOVER_DELAY).await,
                    done => return Ok(done.map(|()| Vec::new())?),
                }
            }
            None => {
                // Release the lock while the user types the passphrase.
                drop(staging);
                let left = || {
                    format!(
                        "this machine keeps {} made in {}",
                        describe_amount(&waiting),
                        human::path(place.mountpoint())
                    )
                };
                let (opened, cut_off) = start::open_folder(context, vault).await.with_context(left)?;
                if let Some(why) = cut_off {
                    let is_revoked = matches!(&why, SessionError::Disconnected(cut_off) if cut_off.is_revoked);
                    let new = if is_revoked { Box::pin(moved::successor(context, &opened)).await } else { None };
                    let Some(new) = new else { return Err(why).with_context(left) };
                    let taken = Box::pin(moved::take_over(context, &opened, &new, place, flush)).await;
                    new.close().await;
                    return taken.map(|()| Vec::new());
                }
                *session = Some(opened);
            }
        }
    }
}

/// Waits until a process has exited and closed its files. A script may unmount the staging folder's disk next.
async fn wait_for_exit(pid: u32) {
    let begun = Instant::now();
    while std::fs::read_link(format!("/proc/{pid}/cwd")).is_ok() && begun.elapsed() < EXIT_TIMEOUT {
        tokio::time::sleep(EXIT_POLL_INTERVAL).await;
    }
}
