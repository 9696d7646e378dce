//! Reports the changes that mounts have *staged* on this computer and not yet uploaded. It implements `potluck mount
//! --status`, and the warnings about such changes in `status`, `join` and other commands.

use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use potluck_engine::local::home::{STAGING, VaultFolder};
use potluck_engine::session::{Session, SessionError};
use potluck_engine::{ExitCode, human};
use serde_json::json;

use super::reporter::MountReporter;
use crate::cli::context::CommandContext;
use crate::cli::failure::NotFoundError;
use crate::cli::terminal::screen::Screen;
use crate::mount::{
    ControlRequest, ExistingMount, MountError, MountEvent, Mountpoint, Staging, StagingFolder, StagingReport,
    describe_amount,
};

/// How long a command such as `potluck status` waits for a mount to answer.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Lists the staging folders of the vault that `--vault` names, or else of all vaults.
pub(super) fn all(context: &CommandContext<'_>) -> anyhow::Result<Vec<(VaultFolder, StagingFolder)>> {
    let mut names = context.home.vaults().map_err(SessionError::from)?;
    if context.vault.is_some() || names.is_empty() {
        names = vec![context.folder()?.name().into()];
    }
    let mut places = Vec::new();
    for name in names {
        let vault = context.home.vault(&name)?;
        places.extend(StagingFolder::all(&vault)?.into_iter().map(|place| (vault.clone(), place)));
    }
    Ok(places)
}

/// Lists the staging folders of one mountpoint. Fails if a writable mount is there but its folder is not found,
/// because nothing could then be said about its changes.
pub(super) async fn at(
    context: &CommandContext<'_>,
    mountpoint: &Mountpoint,
) -> anyhow::Result<Vec<(VaultFolder, StagingFolder)>> {
    let path = mountpoint.path();
    let (mut places, others): (Vec<_>, Vec<_>) =
        all(context)?.into_iter().partition(|(_, place)| place.mountpoint() == path);
    let serves = async |place: &StagingFolder| {
        let report = place.ask(ControlRequest::Status, |_| {}).await?;
        Ok::<_, MountError>(report.and_then(|report| report.mounted).is_some_and(|mounted| mounted == path))
    };
    if mountpoint.existing_mount().await == Some(ExistingMount::Writable) {
        for (_, place) in &places {
            if serves(place).await? {
                return Ok(places);
            }
        }
        // A folder above the mount may have been renamed.
        for other in others {
            if serves(&other.1).await? {
                places.push(other);
                return Ok(places);
            }
        }
    }
    let shown = human::path(path);
    // The mount may have ended since the first check.
    match (mountpoint.existing_mount().await, places.is_empty()) {
        (Some(ExistingMount::Writable), _) | (Some(ExistingMount::Dead { read_only: false }), true) => {
            Err(NotFoundError(format!(
                "the mount at {shown} is not known in {}: give the --home and --vault that it was mounted with",
                human::path(context.home.path())
            )))?
        }
        (None, true) if !path.is_dir() => {
            Err(NotFoundError(format!("no vault is mounted at {shown}, and it is no folder")))?
        }
        _ => Ok(places),
    }
}

/// `potluck mount --status`.
pub(super) async fn status(context: &CommandContext<'_>, path: Option<&Path>) -> anyhow::Result<ExitCode> {
    let mountpoint = path.map(Mountpoint::named).transpose()?;
    let places = match &mountpoint {
        Some(mountpoint) => at(context, mountpoint).await?,
        None => all(context)?,
    };
    let mut code = ExitCode::Success;
    let mut any = false;
    for (vault, place) in &places {
        match inspect_staging(context.screen, place).await {
            Ok(report) if report.pid.is_none() && report.waiting.changes == 0 => continue,
            Ok(report) => show(context, place.mountpoint(), Some((vault, place)), &report)?,
            Err(error) => {
                context.screen.error(&error.to_string(), error.exit());
                code = code.max(error.exit());
            }
        }
        any = true;
    }
    match mountpoint {
        _ if any => {}
        Some(mountpoint) => {
            let mounted =
                (mountpoint.existing_mount().await == Some(ExistingMount::ReadOnly)).then(|| mountpoint.path().into());
            show(context, mountpoint.path(), None, &StagingReport { mounted, ..StagingReport::default() })?;
        }
        None => context.screen.remark("no vault is mounted for writing, and nothing waits")?,
    }
    Ok(code)
}

/// Prints the state of one mount, and its pending changes.
fn show(
    context: &CommandContext<'_>,
    path: &Path,
    staged: Option<(&VaultFolder, &StagingFolder)>,
    report: &StagingReport,
) -> std::io::Result<()> {
    let screen = context.screen;
    let StagingReport { pid, mounted, waiting, offline, .. } = report;
    let path = mounted.as_ref().map_or(path, Path::new);
    if screen.json {
        let mut object = json!(waiting);
        object["mountpoint"] = path.to_string_lossy().into();
        object["mounted"] = mounted.is_some().into();
        object["offline"] = json!(offline);
        object["pid"] = json!(pid);
        object["vault"] = staged.map(|(vault, _)| vault.name()).into();
        object["staging"] = staged.map(|(_, place)| place.folder().to_string_lossy()).into();
        return screen.object(&object);
    }
    let state = match (mounted, pid) {
        (Some(_), Some(pid)) => format!("mounted by process {pid}"),
        (Some(_), None) => "mounted read-only".into(),
        (None, _) => "not mounted".into(),
    };
    let state = if offline.is_some() { format!("{state}, offline") } else { state };
    if waiting.changes == 0 {
        let why = offline.as_ref().map(|why| format!(". It has no cluster: {}", human::name(why.as_bytes())));
        return screen.line(format!("{}: {state}; nothing waits{}", human::path(path), why.unwrap_or_default()));
    }
    screen.line(format!("{}: {state}; the cluster lacks {}", human::path(path), describe_pending(report)))?;
    for change in &waiting.paths {
        let size = if change.removed { "removed".into() } else { human::size(change.bytes) };
        let note = if waiting.open_files.contains(&change.path) { " (still open)" } else { "" };
        screen.line(format!("  {}  {size:>9}  {}{note}", human::date(change.since_ms), change.path))?;
    }
    match waiting.changes.saturating_sub(waiting.paths.len() as u64) {
        0 => Ok(()),
        more => screen.line(format!("  and {more} more")),
    }
}

/// Describes how much is pending, since when, and why.
fn describe_pending(StagingReport { pid, waiting, .. }: &StagingReport) -> String {
    let why = match (&waiting.why, pid) {
        (_, None) => "The mount has ended: mount it again, or run 'potluck mount --flush'".into(),
        (Some(why), _) => format!("The upload has failed, and is tried again: {}", human::name(why.as_bytes())),
        (None, _) if waiting.uploading => {
            format!("The upload is under way, with {} done", human::size(waiting.uploaded))
        }
        (None, _) if waiting.bytes == 0 && !waiting.open_files.is_empty() => {
            "A new or truncated file is published when it is closed or synced".into()
        }
        (None, _) => "The upload begins when writing pauses".into(),
    };
    let since = waiting.since_ms.map(|ms| format!(" since {}", human::date(ms))).unwrap_or_default();
    format!("{}{since}. {why}", describe_amount(waiting))
}

/// Returns a line for each mount that has or may have pending changes, and whether they are stuck: their upload has
/// failed, their mount has ended, or they cannot be listed.
pub(crate) async fn waits(screen: &Screen, vault: &VaultFolder) -> Vec<(String, bool)> {
    let line = async |place: StagingFolder| {
        let (what, is_stuck) = match tokio::time::timeout(REPORT_TIMEOUT, inspect_staging(screen, &place)).await {
            Ok(Ok(report)) if report.waiting.changes == 0 => return None,
            Ok(Ok(report)) => (describe_pending(&report), report.pid.is_none() || report.waiting.why.is_some()),
            Ok(Err(error)) => (error.to_string(), true),
            Err(_) => ("changes may wait: ask 'potluck mount --status'".into(), false),
        };
        Some((format!("in {}: {what}", human::path(place.mountpoint())), is_stuck))
    };
    match StagingFolder::all(vault) {
        Ok(places) => join_all(places.into_iter().map(line)).await.into_iter().flatten().collect(),
        Err(error) => vec![(format!("the changes of mounts cannot be listed: {error}"), true)],
    }
}

/// Whether a mount that has ended has left changes, or may have.
pub(crate) async fn has_leftovers(screen: &Screen, vault: &VaultFolder) -> bool {
    let Ok(places) = StagingFolder::all(vault) else { return true };
    join_all(places.iter().map(|place| is_left_over(screen, place))).await.contains(&true)
}

async fn is_left_over(screen: &Screen, place: &StagingFolder) -> bool {
    !inspect_staging(screen, place).await.is_ok_and(|report| report.pid.is_some() || report.waiting.changes == 0)
}

/// Returns a folder's report, and warns of an incomplete journal. Only the first opening after a crash detects that.
async fn inspect_staging(screen: &Screen, place: &StagingFolder) -> Result<StagingReport, MountError> {
    let tell = |report: &StagingReport| {
        MountReporter::new(screen, place.mountpoint()).report(MountEvent::Torn(place.clone(), report.torn))
    };
    place.report().await.inspect(tell)
}

/// Warns about running mounts and staged changes after the device in this local folder has got a new key.
pub(crate) async fn tell_of_inherited(screen: &Screen, vault: &VaultFolder) {
    for place in StagingFolder::all(vault).unwrap_or_default() {
        let path = human::path(place.mountpoint());
        match inspect_staging(screen, &place).await {
            Ok(StagingReport { pid: Some(_), .. }) => screen.warn(format!(
                "the mount at {path} still has the old key: unmount it and mount it again. Its changes are kept"
            )),
            Ok(StagingReport { waiting, .. }) if waiting.changes > 0 => screen.warn(format!(
                "the cluster lacks {} made in {path}: mount it again, or run 'potluck mount --flush'",
                describe_amount(&waiting)
            )),
            Ok(_) => {}
            Err(error) => screen.warn(error.to_string()),
        }
    }
}

/// Handles the staged changes in other vaults' folders, after a vault has been joined or recovered. It uploads those of
/// a vault that was moved into this one. It warns of those for this same vault, as the user may soon delete them.
pub(crate) async fn rescue_stranded(context: &CommandContext<'_>, session: &Session) {
    Box::pin(super::moved::take_over_all(context, session)).await;
    // List the directory itself, because a damaged folder may no longer count as a vault.
    let entries = std::fs::read_dir(context.home.path()).into_iter().flatten().flatten();
    let others = entries.filter_map(|entry| context.home.vault(entry.file_name().to_str()?).ok());
    let places =
        others.filter(|other| other != session.folder()).filter_map(|other| StagingFolder::all(&other).ok()).flatten();
    let new = session.folder().path().join(STAGING);
    for place in places.filter(|place| place.is_for(session.vault_id())) {
        if is_left_over(context.screen, &place).await {
            context.screen.warn(format!(
                "the cluster lacks changes made in {}. Move them here, then run 'potluck mount --flush':\n  mkdir -p {new:?} && mv {:?} {new:?}",
                human::path(place.mountpoint()),
                place.folder()
            ));
        }
    }
}

/// The locked stagings of a vault that is about to be deleted.
pub(crate) struct Doomed(Vec<(StagingFolder, Staging)>);

impl Doomed {
    /// Locks the stagings, and warns of the changes in them.
    pub(crate) async fn take(screen: &Screen, session: &Session) -> anyhow::Result<Self> {
        let staged = StagingFolder::take_all(session).await?;
        for (place, staging) in &staged {
            let waiting = staging.pending_changes();
            let path = human::path(place.mountpoint());
            if waiting.changes > 0 {
                screen
                    .warn(format!("this also deletes {} made in {path} and never uploaded", describe_amount(&waiting)));
            }
        }
        Ok(Self(staged))
    }

    /// Removes the staging folders with all their changes.
    pub(crate) async fn discard(self) -> anyhow::Result<()> {
        for (place, staging) in self.0 {
            place.discard(staging).await?;
        }
        Ok(())
    }
}
