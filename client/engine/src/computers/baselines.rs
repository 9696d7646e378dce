//! Chooses the *baselines*: the earlier backups with which a new backup is compared, to detect mass deletion and
//! ransomware.
//!
//! Each file must be compared with the last backup that *covered* it: the file was within that backup's paths, and not
//! excluded. Usually that is the previous backup. After the user has added a folder or removed an exclusion, it may be
//! an older one. A folder is *reopened* if an exclusion in it has been removed. A *key* is a path as a tree stores it.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::coverage::Coverage;
use super::{CURRENT_BACKUP_AGE_MS, DELETED_FILE_RETENTION_MS};
use crate::session::{ListedSnapshot, Reader, SessionError};
use crate::vault::attributes::{ExcludedNames, Provenance};
use crate::vault::path::{self, is_within};

/// The maximum number of baselines that each of the two searches adds: that for subfolders, and that for exclusions.
const MAX_EXTRA_BASELINES: usize = 8;

/// The maximum number of folders with changed exclusions that are traced back through earlier backups.
const MAX_TRACED_FOLDERS: usize = 1000;

/// Returns whether a snapshot's paths include the whole of this folder. Only absolute paths count.
pub(super) fn has_folder(listed: &ListedSnapshot, folder: &[u8]) -> bool {
    listed.snapshot.paths.iter().any(|path| path.starts_with(b"/") && is_within(folder, path))
}

/// Returns the indexes of the `earlier` backups with which a backed-up folder is compared, the newest first.
///
/// Usually that is only the last backup of the whole folder. But if the user has backed up just `~/Photos` and now
/// backs up `~`, the whole folder has no recent backup. The recent backups of its subfolders then come first.
pub(super) fn baselines_by_paths(earlier: &[&ListedSnapshot], folder: &[u8]) -> Vec<usize> {
    let newest_ms = earlier.last().map_or(0, |newest| newest.snapshot.time_ms);
    let is_recent =
        |listed: &ListedSnapshot| listed.snapshot.time_ms.saturating_add(CURRENT_BACKUP_AGE_MS) >= newest_ms;
    let whole_folder_index = earlier.iter().rposition(|listed| has_folder(listed, folder));
    if let Some(index) = whole_folder_index
        && is_recent(earlier[index])
    {
        return vec![index];
    }

    // Take the newest backup of each set of paths that includes a subfolder.
    let mut baselines = Vec::new();
    let mut seen_path_sets = BTreeSet::new();
    for (index, listed) in earlier.iter().enumerate().rev() {
        if !is_recent(listed) || baselines.len() == MAX_EXTRA_BASELINES {
            break;
        }
        let paths = &listed.snapshot.paths;
        let has_subfolder = paths.iter().any(|path| path.starts_with(b"/") && is_within(path, folder));
        if has_subfolder && seen_path_sets.insert(paths) {
            baselines.push(index);
        }
    }
    baselines.extend(whole_folder_index);
    baselines
}

/// A folder in which the new backup includes something that the last one excluded.
pub(super) struct ReopenedFolder {
    key: Bytes,
    /// What the last backup excluded.
    excluded: ExcludedNames,
}

/// Compares the `last` backup with the `new` one, and returns the reopened folders below the backed-up `folders`.
pub(super) async fn reopened_folders(
    last: &Reader,
    new: &Reader,
    folders: &[Bytes],
) -> Result<Vec<ReopenedFolder>, SessionError> {
    let mut reopened = Vec::new();
    let mut differences = last.differences(new);
    while reopened.len() < MAX_TRACED_FOLDERS
        && let Some(difference) = differences.next().await?
    {
        // A folder's entry records the names that the backup excluded in that folder.
        let excluded_before = difference.left.as_ref().map(Provenance::of).unwrap_or_default().excluded;
        let excluded_now = difference.right.as_ref().map(Provenance::of).unwrap_or_default().excluded;
        let has_lost_exclusion = !excluded_before.is_subset(&excluded_now);
        if has_lost_exclusion && folders.iter().any(|folder| is_within(&difference.key, folder)) {
            reopened.push(ReopenedFolder { key: difference.key, excluded: excluded_before });
        }
    }
    Ok(reopened)
}

/// Returns the indexes of the `earlier` backups that last had the excluded files of the `reopened` folders.
///
/// For example, Monday's backup has `~/Videos`, Tuesday's excludes it, and Wednesday's includes it again. Wednesday's
/// videos must then be compared with Monday's. `coverage` says which paths the new backup covers.
pub(super) async fn baselines_before_exclusions(
    earlier: &[&ListedSnapshot],
    open_reader: impl Fn(&ListedSnapshot) -> Reader,
    reopened: &[ReopenedFolder],
    coverage: &mut Coverage,
) -> Result<BTreeSet<usize>, SessionError> {
    let mut baselines = BTreeSet::new();
    for folder in reopened {
        if baselines.len() == MAX_EXTRA_BASELINES {
            break;
        }
        baselines.extend(last_backup_before_exclusion(earlier, &open_reader, folder, coverage).await?);
    }
    Ok(baselines)
}

/// Goes back in time through the `earlier` backups, and returns the index of the first that has a formerly excluded
/// child of `folder`.
async fn last_backup_before_exclusion(
    earlier: &[&ListedSnapshot],
    open_reader: &impl Fn(&ListedSnapshot) -> Reader,
    folder: &ReopenedFolder,
    coverage: &mut Coverage,
) -> Result<Option<usize>, SessionError> {
    let newest_ms = earlier.last().map_or(0, |newest| newest.snapshot.time_ms);
    let mut later_exclusions = folder.excluded.clone();
    for (index, listed) in earlier.iter().enumerate().rev() {
        if !has_folder(listed, &folder.key) {
            continue;
        }
        let is_too_old = listed.snapshot.time_ms.saturating_add(DELETED_FILE_RETENTION_MS) < newest_ms;
        if is_too_old {
            return Ok(None);
        }
        let reader = open_reader(listed);
        let Some(folder_entry) = reader.get(&folder.key).await? else { return Ok(None) };
        let exclusions = Provenance::of(&folder_entry).excluded;
        // A backup with the same exclusions as the one after it lacks the same children.
        if exclusions == later_exclusions {
            continue;
        }
        if has_reopened_child(&reader, folder, coverage).await? {
            return Ok(Some(index));
        }
        // This backup excluded nothing in the folder, so the excluded children did not exist at that time.
        if exclusions.is_empty() {
            return Ok(None);
        }
        later_exclusions = exclusions;
    }
    Ok(None)
}

/// Returns whether a backup has a child of this folder that was excluded later, and is now covered again.
async fn has_reopened_child(
    reader: &Reader,
    folder: &ReopenedFolder,
    coverage: &mut Coverage,
) -> Result<bool, SessionError> {
    let mut children = reader.list(&folder.key)?;
    while let Some(child) = children.next().await? {
        if folder.excluded.contains(path::name(&child.key)) && coverage.covers(&child.key).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use potluck_proto::time_units::DAY_MS;

    use super::*;
    use crate::vault::snapshot::Snapshot;

    /// Each earlier backup has its day and its paths.
    fn compared(earlier: &[(u64, &str)], folder: &str) -> Vec<usize> {
        let listed = Vec::from_iter(earlier.iter().map(|(day, list)| {
            let paths = list.split(' ').map(|path| Bytes::from(path.to_owned())).collect();
            let snapshot = Snapshot { paths, time_ms: day * DAY_MS, ..Snapshot::default() };
            ListedSnapshot { id: String::new(), key: Bytes::new(), snapshot, guest: None }
        }));
        baselines_by_paths(&Vec::from_iter(&listed), folder.as_bytes())
    }

    #[test]
    fn a_folder_is_compared_with_its_last_whole_backup() {
        assert_eq!(compared(&[(0, "/h"), (1, "/h /m")], "/h/a"), [1]);
        assert_eq!(compared(&[(0, "/h"), (1, "/h/a")], "/h"), [0]);
        assert_eq!(compared(&[(0, "/ha"), (1, "h")], "/h"), [0; 0]);
    }

    #[test]
    fn a_widened_selection_is_compared_with_its_current_parts() {
        assert_eq!(compared(&[(0, "/h/once"), (20, "/h/a /h/b"), (21, "/h/a /h/b")], "/h"), [2]);
        assert_eq!(compared(&[(0, "/h"), (20, "/h/a"), (21, "/h/b")], "/h"), [2, 1, 0]);
    }
}
