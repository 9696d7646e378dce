//! Finds files with the same contents as a path that `--erase` removes, but under other names, in all backups and in
//! the live files.
//!
//! `--erase` does not remove them, so the user is warned. The search compares content ids, and reads no file.

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;

use super::ErasePreview;
use super::contents::CONTENTS_LIMIT;
use super::rewriting::EraseTarget;
use crate::computers::facts::series_of;
use crate::session::{ListedSnapshot, Session, SessionError, State};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::snapshot::Snapshot;

/// The maximum number of paths that are returned.
const MAX_PATHS: usize = 20;

/// The other paths that have the contents of an erased file.
#[derive(Debug, Default)]
pub struct DuplicatePaths {
    /// The paths, in the form that a snapshot stores.
    pub paths: BTreeSet<Vec<u8>>,
    /// False if there may be more, because the search has reached a limit.
    pub is_complete: bool,
}

/// Visits each version of each non-empty file, by diffing each tree against the previous one. The first tree is only
/// the base of a diff, so callers pass an empty one.
async fn each_file(
    session: &Session,
    trees: &[State],
    mut visit: impl FnMut(&Bytes, &Entry),
) -> Result<(), SessionError> {
    for pair in trees.windows(2) {
        let before = session.reader(&pair[0]);
        let mut differences = before.differences(&session.reader(&pair[1]));
        while let Some(difference) = differences.next().await? {
            if let Some(file) = difference.right.filter(|entry| entry.kind == EntryKind::File && entry.size > 0) {
                visit(&difference.key, &file);
            }
        }
    }
    Ok(())
}

/// Returns the input of `each_file`: an empty tree, the live files if they are given, and the snapshots.
fn trees_to_diff(state: &State, live_files: Option<&State>, mut snapshots: Vec<ListedSnapshot>) -> Vec<State> {
    // Put similar snapshots next to each other, so that the diffs are small.
    snapshots.sort_by_cached_key(series_of);
    let empty_tree = state.at(&Snapshot::default());
    let mut trees = vec![empty_tree];
    trees.extend(live_files.cloned());
    trees.extend(snapshots.iter().map(|listed| state.at(&listed.snapshot)));
    trees
}

/// Searches all trees for the contents that the `targets` have in the live files, and in those snapshots of the
/// `preview` that lose the whole path.
pub(super) async fn find(
    targets: &[&EraseTarget],
    preview: &ErasePreview,
    session: &Session,
    state: &State,
) -> Result<DuplicatePaths, SessionError> {
    let state = state.with_catalog();

    let is_erased = |key: &[u8]| targets.iter().any(|target| target.contains(key));
    let mut contents = HashSet::new();
    let erased_snapshots = preview.entirely_erased().cloned().collect();
    let erased_trees = trees_to_diff(&state, preview.in_live_files.then_some(&state), erased_snapshots);
    each_file(session, &erased_trees, |key, file| {
        if is_erased(key) && contents.len() < CONTENTS_LIMIT {
            contents.insert(session.snapshot_list().content_id(file));
        }
    })
    .await?;

    let mut found = DuplicatePaths { paths: BTreeSet::new(), is_complete: contents.len() < CONTENTS_LIMIT };
    let all_trees = trees_to_diff(&state, Some(&state), session.snapshots(&state).await?);
    each_file(session, &all_trees, |key, file| {
        if !is_erased(key) && contents.contains(&session.snapshot_list().content_id(file)) {
            found.paths.insert([b"/", &key[..]].concat());
        }
        if found.paths.len() > MAX_PATHS {
            found.paths.pop_last();
            found.is_complete = false;
        }
    })
    .await?;
    Ok(found)
}
