//! An erased path is left out of the nightly backup until that file is gone, or until the erasure is undone.
//!
//! The backups themselves show that it was undone. So any computer, and any version of Potluck, can undo it.

use std::io;
use std::path::{Path, PathBuf};

use potluck_sys::os::canonical;

use super::rewriting::Target;
use crate::archive::local::is_mount_point;
use crate::computers::facts::lineage_of;
use crate::human;
use crate::local::choices::{Choices, ErasedPath};
use crate::local::home::VaultFolder;
use crate::nightly::{Profile, ProfileError, SelectionLog};
use crate::os::metadata::lstat;
use crate::os::names;
use crate::session::{ListedSnapshot, Session, SessionError, State};
use crate::tasks::TaskError;
use crate::vault::gaps::{Gap, GapKind};

/// Most erased paths that are remembered. The exclusion of an older one stays until the member removes it.
const REMEMBERED: usize = 1000;

/// A gap of these kinds at or above a path means that the backup could not tell whether the path is there.
const UNSEEN: [GapKind; 7] = [
    GapKind::Disk,
    GapKind::Exchanged,
    GapKind::Cloned,
    GapKind::Unreadable,
    GapKind::Cloud,
    GapKind::Mount,
    GapKind::Unrecovered,
];

/// The paths that one profile has in a list, and the other has not.
fn only_in(one: &Profile, other: &Profile, key: &'static str) -> Result<Vec<PathBuf>, ProfileError> {
    let others = other.paths(key)?;
    Ok(one.paths(key)?.into_iter().filter(|path| !others.contains(path)).collect())
}

/// Notes how the erasure of a `path` changes the nightly profile, and then saves the `edited` one.
pub fn leave_out(session: &Session, path: &[u8], edited: &Profile) -> io::Result<()> {
    let before = Profile::nightly(session.folder()).map_err(io::Error::other)?;
    let excluded = only_in(edited, &before, "exclude-path").map_err(io::Error::other)?;
    let erased = ErasedPath {
        path: Target::of(path).map_err(io::Error::other)?.name,
        backup: None,
        dropped: only_in(&before, edited, "paths").map_err(io::Error::other)?,
        erased_ms: Some(session.now_ms()),
        mount_point: excluded.first().and_then(|path| path.ancestors().find(|it| is_mount_point(it))).map(Into::into),
        excluded,
    };
    if !erased.dropped.is_empty() || !erased.excluded.is_empty() {
        Choices::change(session.folder(), |choices| {
            choices.erased.drain(..choices.erased.len().saturating_sub(REMEMBERED - 1));
            choices.erased.push(erased);
        })?;
    }
    edited.save().map_err(io::Error::other)
}

/// Notes that a path is erased, and from which backup last.
pub(super) fn note_erased(session: &Session, path: &str, newest: &ListedSnapshot) -> io::Result<()> {
    Choices::change(session.folder(), |choices| {
        for erased in choices.erased.iter_mut().filter(|it| it.path == path) {
            erased.backup.get_or_insert_with(|| lineage_of(newest));
        }
    })
}

/// Whether a path has been deleted, by the disk and by the `gaps` of a backup that has just ended.
fn is_gone(path: &Path, gaps: &[Gap]) -> bool {
    let name = String::from_utf8_lossy(&names::stored(path)).into_owned();
    let is_unseen = gaps.iter().any(|gap| UNSEEN.contains(&gap.kind) && gap.touches(&name));
    !is_unseen && lstat(path).is_err_and(|why| why.kind() == io::ErrorKind::NotFound)
}

/// Whether nothing is left of an erased path. Only a backup of the selected `folders` that has read the path's folder
/// can tell: a disk may be absent, and a folder that has been moved away may come back.
fn is_deleted(erased: &ErasedPath, folders: &[PathBuf], gaps: &[Gap]) -> bool {
    let own_path = names::local(erased.path.trim_start_matches('/').as_bytes());
    let is_selected = |above: &Path| {
        let real = canonical(above).unwrap_or_else(|_| above.into());
        folders.iter().any(|folder| above.starts_with(folder) || real.starts_with(folder))
    };
    let was_read = |path: &PathBuf| path.parent().is_some_and(|above| above.is_dir() && is_selected(above));
    erased.mount_point.as_deref().is_none_or(is_mount_point)
        && erased.excluded.iter().any(was_read)
        && erased.excluded.iter().chain(&own_path).all(|path| is_gone(path, gaps))
}

/// Ends the exclusions of the erased paths that are `chosen`, and returns their former records.
fn end_exclusions(vault: &VaultFolder, chosen: impl Fn(&ErasedPath) -> bool) -> io::Result<Vec<ErasedPath>> {
    let mut ended = Choices::of(vault).erased;
    ended.retain(|erased| !erased.excluded.is_empty() && chosen(erased));
    if ended.is_empty() {
        return Ok(Vec::new());
    }
    let edit_profile = || {
        let mut profile = Profile::nightly(vault)?;
        let mut excluded = profile.paths("exclude-path")?;
        excluded.retain(|path| !ended.iter().any(|erased| erased.excluded.contains(path)));
        profile.set_paths("exclude-path", &excluded)?;
        profile.save()
    };
    edit_profile().map_err(io::Error::other)?;
    Choices::change(vault, |choices| {
        for erased in choices.erased.iter_mut().filter(|erased| ended.contains(erased)) {
            erased.excluded.clear();
        }
        // An undo must still find the folders that were dropped.
        choices.erased.retain(|erased| !erased.excluded.is_empty() || !erased.dropped.is_empty());
    })?;
    Ok(ended)
}

/// Ends the exclusions of the erased paths that have been deleted, and returns those paths. Call it after a complete
/// nightly backup, with all of its `gaps`.
pub fn end_deleted(vault: &VaultFolder, gaps: &[Gap]) -> io::Result<Vec<String>> {
    if Choices::of(vault).erased.is_empty() {
        return Ok(Vec::new());
    }
    let mut folders = Profile::nightly(vault).and_then(|profile| profile.folders()).map_err(io::Error::other)?;
    folders.extend(Vec::from_iter(folders.iter().flat_map(|folder| canonical(folder))));
    let ended = end_exclusions(vault, |erased| is_deleted(erased, &folders, gaps))?;
    let paths = Vec::from_iter(ended.iter().flat_map(|erased| erased.excluded.iter().cloned()));
    if !paths.is_empty() {
        SelectionLog::note_deleted(vault, &paths)?;
    }
    Ok(ended.into_iter().map(|erased| erased.path).collect())
}

/// Ends the exclusion of one erased path at the member's request. Returns false if it has none.
pub fn end_for(vault: &VaultFolder, path: &Path) -> io::Result<bool> {
    Ok(!end_exclusions(vault, |erased| erased.excluded.iter().any(|excluded| excluded == path))?.is_empty())
}

/// An older backup that comes back for the sake of some other file does not undo the erasure.
async fn is_undone(session: &Session, state: &State, erased: &ErasedPath) -> Result<bool, SessionError> {
    for listed in session.snapshot_list().readable(state).await?.0 {
        let is_meant = erased.backup == Some(lineage_of(&listed));
        if is_meant && session.reader(&state.at(&listed.snapshot)).lookup(&erased.path).await?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

fn take_back(session: &Session, erased: &ErasedPath) -> Result<(), ProfileError> {
    let mut profile = Profile::nightly(&session.folder().owners_or_own())?;
    let mut folders = profile.paths("paths")?;
    // A member who has ended the nightly backup does not want it back.
    if !profile.backup()?.has_files() {
        return Ok(());
    }
    folders.retain(|folder| !erased.dropped.contains(folder));
    folders.extend(erased.dropped.iter().cloned());
    profile.set_paths("paths", &folders)?;
    let mut excluded = profile.paths("exclude-path")?;
    excluded.retain(|path| !erased.excluded.contains(path));
    profile.set_paths("exclude-path", &excluded)?;
    profile.save()
}

/// Lets the nightly backup have the paths again whose erasure was undone. Returns a sentence for each.
pub async fn end_undone(session: &Session) -> Result<Vec<String>, TaskError> {
    let all = Choices::of(session.folder()).erased;
    let mut said = Vec::new();
    if all.is_empty() {
        return Ok(said);
    }
    let state = session.state().await?.with_catalog();
    for erased in all {
        if is_undone(session, &state, &erased).await? {
            take_back(session, &erased).map_err(io::Error::other)?;
            Choices::change(session.folder(), |choices| choices.erased.retain(|other| *other != erased))?;
            let name = human::name(erased.path.as_bytes());
            said.push(format!("The erasure of {name} was undone, so the nightly backup has it again."));
        }
    }
    Ok(said)
}
