//! The agent's side of *copies*, which are complete replicas of a vault in a local folder, usually on an external disk.
//!
//! This module registers a copy, finds the copies that are due for an update, and describes their status. The
//! *originals* are the backed-up files and this computer's keys. Variables named `kept` hold a registered copy's
//! status.

use std::path::{Path, PathBuf};
use std::time::Duration;

use potluck_engine::copy::{CopyError, CopyFolder};
use potluck_engine::disks::{MountedDisks, access_with_timeout};
use potluck_engine::human;
use potluck_engine::local::copies::{CopyStatus, RegisteredCopies};
use potluck_engine::local::home::{VaultFolder, expanded};
use potluck_engine::message::Message;
use potluck_engine::nightly::{AgentFile, AgentJournal, Profile};
use potluck_proto::id::VaultId;
use potluck_sys::os::canonical;
use serde::Serialize;
use serde_json::{Value, json};

use super::error::{SystemError, step, step_with};

/// How long a copy's disk may take to answer. This is enough for it to spin up.
const DISK_TIMEOUT: Duration = Duration::from_secs(20);

/// How long resolving a folder's symlinks may take. After that, the path is used as written.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// A disk that the user can pick. Sizes are in bytes.
#[derive(Serialize)]
pub(crate) struct OfferedDisk {
    pub(crate) path: String,
    pub(crate) name: String,
    pub(crate) free: u64,
    pub(crate) total: u64,
    /// Whether it shares a drive with the backed-up files, and would be lost together with them.
    has_originals: bool,
}

/// Returns the paths that a copy should outlive: this computer's keys, and the folders of its nightly backup.
fn originals(vault: &VaultFolder) -> Vec<PathBuf> {
    let folders = Profile::nightly(vault).and_then(|profile| profile.folders()).unwrap_or_default();
    let resolved =
        |path: PathBuf| access_with_timeout(&path, RESOLVE_TIMEOUT, real_path).and_then(Result::ok).unwrap_or(path);
    folders.into_iter().chain([vault.path().into()]).map(resolved).collect()
}

/// Returns whether `path` is on the same drive as the keys or the backed-up files.
pub(crate) fn is_beside_originals(vault: &VaultFolder, path: &Path) -> bool {
    MountedDisks::now().shares_drive(path, &originals(vault))
}

/// Lists the mounted disks that can hold a copy or a node's shards.
pub(crate) fn disks(vault: Option<&VaultFolder>) -> Vec<OfferedDisk> {
    let mounted = MountedDisks::now();
    let originals = vault.map(originals).unwrap_or_default();
    let offered = |point: PathBuf| {
        let space = potluck_sys::os::disk_space(&point).ok()?;
        let name = human::path(point.file_name().map_or(&point, Path::new));
        let has_originals = mounted.shares_drive(&point, &originals);
        Some(OfferedDisk { path: point.to_str()?.into(), name, free: space.free, total: space.total, has_originals })
    };
    mounted.storage_mounts().into_iter().filter_map(offered).collect()
}

/// Resolves the symlinks in `path`, so that each copy has one name. Its last components need not exist.
pub(crate) fn real_path(path: &Path) -> std::io::Result<PathBuf> {
    let path = std::path::absolute(expanded(path.into()))?;
    let real = path.ancestors().find_map(|above| Some(canonical(above).ok()?.join(path.strip_prefix(above).ok()?)));
    Ok(real.unwrap_or(path).components().collect())
}

/// Opens or creates the copy at `path`, and registers it with the agent. A known copy's disk must be mounted.
pub(crate) fn choose(
    (vault, id): (&VaultFolder, VaultId),
    path: &Path,
    now_ms: u64,
) -> Result<CopyFolder, SystemError> {
    let name = human::path(path);
    path.to_str().ok_or_else(|| std::io::Error::other(format!("the name {name} is not UTF-8")))?;
    let copy = match CopyFolder::open_for(path, id) {
        Err(why @ CopyError::Absent(_))
            if RegisteredCopies::of(vault).all.get(path).is_some_and(|kept| !kept.has_disk_in_place()) =>
        {
            let text = format!(
                "{why} To begin a new copy there, first run 'potluck copy --forget {}'",
                human::shell_word(path)
            );
            return Err(step_with(Message::new("To begin a new copy there, first stop the earlier one.", text))(why));
        }
        Err(CopyError::Absent(_)) if !path.parent().is_some_and(Path::is_dir) => {
            let text = format!("the folder above {name} is not there: is its disk plugged in?");
            return Err(step(&text)(std::io::Error::new(std::io::ErrorKind::NotFound, text.clone())));
        }
        _ => CopyFolder::open_or_create(path, id)
            .map_err(|why| step_with(Message::details_only(why.to_string()))(why))?,
    };
    RegisteredCopies::register(vault, path, now_ms).map_err(step("the copy cannot be noted"))?;
    Ok(copy)
}

/// Returns whether a copy's disk is mounted and responds. The disk with the id `unless` does not count.
fn is_available(path: &Path, unless: Option<u64>) -> bool {
    let is_absent = move |path: &Path| {
        (unless.is_some() && CopyFolder::disk_id(path) == unless)
            || matches!(CopyFolder::open(path), Err(CopyError::Absent(_)))
    };
    access_with_timeout(path, DISK_TIMEOUT, is_absent) == Some(false)
}

/// Returns the copies that are due for an update, and whose disks are available. This blocks.
pub(crate) fn due(vault: &VaultFolder, now_ms: u64) -> Vec<PathBuf> {
    if let Err(error) = RegisteredCopies::follow_disks(vault) {
        tracing::debug!(%error, "cannot note that a copy's disk is mounted elsewhere");
    }
    let mut all = RegisteredCopies::of(vault).all;
    let backup_ms = if all.is_empty() { None } else { AgentJournal::read(vault).succeeded_ms };
    all.retain(|path, kept| {
        if kept.is_due(backup_ms, now_ms) {
            return is_available(path, None);
        }
        // Several disks may be rotated through one mount point, and another one may be there now.
        let is_other_disk_due = kept.other_disks.iter().any(|other| other.is_due(backup_ms, now_ms));
        is_other_disk_due && kept.failure.is_none() && is_available(path, kept.disk)
    });
    all.into_keys().collect()
}

/// Describes a copy's status. `backup_ms` is the time of the last backup. The cause of a failure is included only if
/// `shows_cause` is set.
fn text(kept: &CopyStatus, backup_ms: Option<u64>, now_ms: u64, shows_cause: bool) -> String {
    let age = |ms: u64| match now_ms.saturating_sub(ms) {
        ..60_000 => "updated just now".into(),
        age => format!("updated {} ago", human::span(Duration::from_millis(age))),
    };
    let advice = match &kept.failure {
        Some(why) if shows_cause => format!(". The last try failed: {why}"),
        Some(_) => ". The last try failed".into(),
        None if kept.is_old(now_ms) => ". Time to plug its disk in".into(),
        None if kept.lost_stripe_count > 0 => {
            format!(". It lacks {}", human::count(kept.lost_stripe_count, "lost block"))
        }
        None if kept.damaged_ms.is_some_and(|ms| now_ms.abs_diff(ms) < CopyStatus::OLD_MS) => {
            ". Damaged blocks had to be replaced: its disk may be failing".into()
        }
        None if kept.updated_ms.is_some_and(|ms| Some(ms) < backup_ms) => ". It lacks the last backup".into(),
        None => String::new(),
    };
    let others =
        kept.other_disks.iter().map(|other| format!(". Another disk: {}", text(other, backup_ms, now_ms, shows_cause)));
    kept.updated_ms.map_or("not complete yet".into(), age) + &advice + &String::from_iter(others)
}

/// Returns one line of status for each copy. `backup_ms` is the time of the last backup, which may have been manual.
pub(crate) fn lines(vault: &VaultFolder, backup_ms: Option<u64>, now_ms: u64) -> Vec<String> {
    let backup_ms = backup_ms.max(AgentJournal::read(vault).succeeded_ms);
    let line = |(path, kept): (&PathBuf, _)| {
        format!("{}: {}", human::path(path), human::name(text(kept, backup_ms, now_ms, true).as_bytes()))
    };
    RegisteredCopies::of(vault).all.iter().map(line).collect()
}

/// Returns the status of each copy for `--json` and the web UI.
pub(crate) fn objects(vault: &VaultFolder, now_ms: u64) -> Value {
    let backup_ms = AgentJournal::read(vault).succeeded_ms;
    let object = |(path, kept): (&PathBuf, &CopyStatus)| {
        json!({
            "folder": path, "updated_ms": kept.updated_ms, "failure": kept.failure, "old": kept.is_old(now_ms),
            "lost": kept.lost_stripe_count,
            "text": text(kept, backup_ms, now_ms, true),
            "plain": text(kept, backup_ms, now_ms, false),
        })
    };
    RegisteredCopies::of(vault).all.iter().map(object).collect()
}
