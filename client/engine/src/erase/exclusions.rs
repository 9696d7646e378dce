//! An erasure leaves its path out of the nightly backup, for as long as the erasure holds.
//!
//! The backups themselves show that it was undone. So any computer, and any version of Potluck, can undo it.

use std::io;
use std::path::PathBuf;

use super::rewriting::Target;
use crate::computers::facts::lineage_of;
use crate::human;
use crate::nightly::{Profile, ProfileError};
use crate::session::{Choices, ErasedPath, ListedSnapshot, Session, SessionError, State};
use crate::tasks::TaskError;

/// Most erasures that are remembered. The record of a computer's set-up must have room for them.
const REMEMBERED: usize = 16;

/// The paths that one profile has in a list, and the other has not.
fn only_in(one: &Profile, other: &Profile, key: &'static str) -> Result<Vec<PathBuf>, ProfileError> {
    let others = other.paths(key)?;
    Ok(one.paths(key)?.into_iter().filter(|path| !others.contains(path)).collect())
}

/// Notes how the erasure of a `path` changes the nightly profile, and then saves the `edited` one.
pub fn leave_out(session: &Session, path: &[u8], edited: &Profile) -> io::Result<()> {
    let before = Profile::nightly(session.folder()).map_err(io::Error::other)?;
    let erased = ErasedPath {
        path: Target::of(path).map_err(io::Error::other)?.name,
        backup: None,
        dropped: only_in(&before, edited, "paths").map_err(io::Error::other)?,
        excluded: only_in(edited, &before, "exclude-path").map_err(io::Error::other)?,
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

/// An older backup that comes back for the sake of some other file does not undo the erasure.
async fn is_undone(session: &Session, state: &State, erased: &ErasedPath) -> Result<bool, SessionError> {
    for listed in session.snapshots_that_are_listed(state).await?.0 {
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
