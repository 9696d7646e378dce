//! Chooses the *baselines* for loss detection: the earlier backups with which a new backup is compared.
//!
//! Each file must be compared with the last backup that *covered* it: the file was within that backup's paths, and not
//! excluded. Usually that is the previous backup. After the user has added a folder or removed an exclusion, it may be
//! an older one. A folder is *reopened* if an exclusion in it has been removed.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::coverage::Coverage;
use super::{CURRENT_BACKUP_AGE_MS, DELETED_FILE_RETENTION_MS};
use crate::session::{ListedSnapshot, Reader, SessionError};
use crate::vault::attributes::{ExcludedNames, Provenance};
use crate::vault::path::{self, is_within};

/// The maximum number of additional baselines for one folder, for each of those two reasons.
const MAX_EXTRA_BASELINES: usize = 8;

/// The maximum number of folders with changed exclusions that are traced back through earlier backups.
const MAX_TRACED_FOLDERS: usize = 1000;

/// Returns whether a snapshot's paths include the whole of this folder.
pub(super) fn has_folder(listed: &ListedSnapshot, folder: &[u8]) -> bool {
    listed.snapshot.paths.iter().any(|path| path.starts_with(b"/") && is_within(folder, path))
}

/// Returns the indexes of the `earlier` backups with which a backed-up folder is compared, the newest first.
///
/// That is the last backup of the whole folder. If there is none, or it is more than `CURRENT_BACKUP_AGE_MS` older than
/// the newest backup, the user has widened the selection. The recent backups of the folder's subfolders then come
/// first.
pub(super) fn baselines_by_paths(earlier: &[&ListedSnapshot], folder: &[u8]) -> Vec<usize> {
    let whole = earlier.iter().rposition(|listed| has_folder(listed, folder));
    let last_ms = earlier.last().map_or(0, |last| last.snapshot.time_ms);
    let is_current = |index: &usize| earlier[*index].snapshot.time_ms.saturating_add(CURRENT_BACKUP_AGE_MS) >= last_ms;
    let mut found = Vec::new();
    if !whole.as_ref().is_some_and(is_current) {
        let mut seen = BTreeSet::new();
        let has_part = |index: &usize| {
            let paths = &earlier[*index].snapshot.paths;
            paths.iter().any(|path| path.starts_with(b"/") && is_within(path, folder)) && seen.insert(paths)
        };
        found.extend((0..earlier.len()).rev().take_while(is_current).filter(has_part).take(MAX_EXTRA_BASELINES));
    }
    found.extend(whole);
    found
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
        let [before, now] = [&difference.left, &difference.right]
            .map(|it| it.as_ref().map(Provenance::of).unwrap_or_default().excluded);
        if !before.is_subset(&now) && folders.iter().any(|folder| is_within(&difference.key, folder)) {
            reopened.push(ReopenedFolder { key: difference.key, excluded: before });
        }
    }
    Ok(reopened)
}

/// For each `reopened` folder, finds the last `earlier` backup that still had the files which were then excluded for a
/// while. Returns the indexes of those backups. `coverage` is that of the new backup.
pub(super) async fn baselines_before_exclusions(
    earlier: &[&ListedSnapshot],
    reader: impl Fn(&ListedSnapshot) -> Reader,
    reopened: &[ReopenedFolder],
    coverage: &mut Coverage,
) -> Result<BTreeSet<usize>, SessionError> {
    let last_ms = earlier.last().map_or(0, |last| last.snapshot.time_ms);
    let mut found = BTreeSet::new();
    for folder in reopened {
        let mut searched = folder.excluded.clone();
        // Go back in time, and examine a backup only where the folder's exclusions have changed.
        for (index, listed) in earlier.iter().enumerate().rev().filter(|(_, it)| has_folder(it, &folder.key)) {
            if found.len() == MAX_EXTRA_BASELINES
                || listed.snapshot.time_ms.saturating_add(DELETED_FILE_RETENTION_MS) < last_ms
            {
                break;
            }
            let reader = reader(listed);
            let Some(entry) = reader.get(&folder.key).await? else { break };
            let excluded = Provenance::of(&entry).excluded;
            let has_same_exclusions = excluded == searched;
            searched = excluded;
            if has_same_exclusions {
                continue;
            }
            if has_reopened_child(&reader, folder, coverage).await? {
                found.insert(index);
                break;
            }
            if searched.is_empty() {
                break;
            }
        }
    }
    Ok(found)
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
            ListedSnapshot { id: String::new(), key: Bytes::new(), snapshot, by: None }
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
