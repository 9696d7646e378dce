//! Finds the paths that a lost computer had recently excluded from its nightly backup.
//!
//! A recovery does not restore them, but tells the user which older backup still has them.
//!
//! A path that disappears from one backup to the next was either deleted or excluded. If the newest backup *covers* it,
//! that is, would have stored it if it existed, then it was deleted.

use bytes::Bytes;

use super::computers::BackedUpComputer;
use crate::computers::coverage::Coverage;
use crate::known_paths::is_expendable;
use crate::session::{ListedSnapshot, Session, SessionError, State};
use crate::vault::path;

/// The maximum numbers of backups that are searched, and of paths that are returned.
const MAX_SEARCHED_BACKUPS: usize = 30;
const MAX_PATHS: usize = 5;

/// A file or folder that the nightly backup no longer covers.
pub(super) struct ExcludedPath<'a> {
    pub(super) key: Bytes,
    /// The last backup that has it.
    pub(super) last: &'a ListedSnapshot,
}

/// Returns the computer's recently excluded paths, the latest exclusion first.
pub(super) async fn recent_exclusions<'a>(
    session: &Session,
    state: &State,
    computer: &'a BackedUpComputer,
) -> Result<Vec<ExcludedPath<'a>>, SessionError> {
    let main = &computer.main_backup().snapshot;
    let state = state.with_catalog();
    let reader = |listed: &ListedSnapshot| session.reader(&state.at(&listed.snapshot));
    let mut nightly = Vec::from_iter(&computer.backups);
    nightly.retain(|backup| backup.snapshot.complete && backup.snapshot.paths == main.paths);
    let Some(newest) = nightly.last() else { return Ok(Vec::new()) };
    let mut coverage = Coverage::of(&newest.snapshot, reader(newest));

    let mut found = Vec::<ExcludedPath<'a>>::new();
    for pair in nightly.windows(2).rev().take(MAX_SEARCHED_BACKUPS) {
        let older = reader(pair[0]);
        let mut differences = older.differences(&reader(pair[1]));
        while let Some(difference) = differences.next().await? {
            let key = difference.key;
            let is_inside_found_path = found.iter().any(|outer| path::is_within(&key, &outer.key));
            let is_still_backed_up = difference.right.is_some();
            // An expendable path is a cache or the like.
            if is_still_backed_up || is_inside_found_path || is_expendable(&key, b"") {
                continue;
            }
            let was_deleted = coverage.covers(&key).await?;
            if was_deleted {
                continue;
            }
            found.push(ExcludedPath { key, last: pair[0] });
            if found.len() == MAX_PATHS {
                return Ok(found);
            }
        }
    }
    Ok(found)
}
