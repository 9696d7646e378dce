//! Chooses a backup's *parent*, the earlier snapshot that the new one starts from. Files that are unchanged since the
//! parent are not read again.
//!
//! Only a *trusted* snapshot can be a parent. The owner's devices trust each other's snapshots, and a guest trusts only
//! its own.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::session::{ListedSnapshot, Session};
use crate::vault::path::is_within;
use crate::vault::snapshot::Snapshot;

/// Returns whether two snapshots are of the same paths on the same computer.
pub(super) fn has_same_source(snapshot: &Snapshot, new_snapshot: &Snapshot) -> bool {
    snapshot.is_of_same_computer(new_snapshot) && snapshot.paths == new_snapshot.paths
}

/// Returns the last snapshot of the same paths on the same computer, by a trusted device. If there is none, as after
/// adding a folder, it returns the largest snapshot whose paths all lie within the new ones.
pub(super) fn find_parent(
    session: &Session,
    snapshots: &[ListedSnapshot],
    new_snapshot: &Snapshot,
) -> Option<ListedSnapshot> {
    let is_candidate = |listed: &&ListedSnapshot| {
        session.snapshot_list().trusts(listed) && listed.snapshot.is_of_same_computer(new_snapshot)
    };
    let candidates = snapshots.iter().filter(is_candidate);
    let with_same_paths =
        Vec::from_iter(candidates.clone().filter(|listed| listed.snapshot.paths == new_snapshot.paths));
    // A snapshot that is dated in the future was made with a wrong clock, so it is only the second choice.
    let last_in_past = with_same_paths.iter().rfind(|listed| !listed.snapshot.is_dated_in_future(session.now_ms()));
    match last_in_past.or(with_same_paths.last()) {
        Some(&parent) => Some(parent.clone()),
        None => largest_within(candidates, &new_snapshot.paths).cloned(),
    }
}

/// Returns the complete snapshot with the most entries among those whose paths all lie within `new_paths`. Of several
/// snapshots of the same paths, only the last counts.
fn largest_within<'s>(
    candidates: impl Iterator<Item = &'s ListedSnapshot>,
    new_paths: &[Bytes],
) -> Option<&'s ListedSnapshot> {
    // The name of a backed-up stream has no leading slash, and is never covered.
    let is_covered =
        |path: &Bytes| path.starts_with(b"/") && new_paths.iter().any(|new_path| is_within(path, new_path));
    let mut last_by_paths = BTreeMap::new();
    for listed in candidates {
        if listed.snapshot.complete && listed.snapshot.paths.iter().all(is_covered) {
            last_by_paths.insert(&listed.snapshot.paths, listed);
        }
    }
    last_by_paths.into_values().max_by_key(|listed| listed.snapshot.files.as_ref().map(|root| root.count))
}
