//! Finds files that are in this computer's last backup but no longer on its disks, for the web UI's search. The
//! functions block on the local disks.
//!
//! A *source* is a snapshot, and a *key* is a path within it. A source's `current_key` gives the path that a file has
//! today, which differs if a recovery has moved the files. `nightly_folders` are those that the scheduled backup
//! covers.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use potluck_engine::local::disks;
use potluck_engine::os::names;
use potluck_engine::session::{Session, SessionError};
use potluck_engine::tasks::browse;
use potluck_engine::tasks::browse::{BrowseSource, SearchHit, SearchQuery};
use potluck_engine::vault::path;

use super::ui_session::OpenVault;

/// The maximum number of hits. An unplugged disk inside a backed-up folder also looks deleted, and must not fill the
/// list.
const MAX_HITS: usize = 250;

/// Passes each deleted file that matches `query` to `on_hit`, until that breaks. Returns whether there may be more.
pub(super) async fn since_last_backup(
    opened: &OpenVault,
    nightly_folders: &[PathBuf],
    query: &SearchQuery,
    mut on_hit: impl FnMut(SearchHit<'_>) -> ControlFlow<()>,
) -> Result<bool, SessionError> {
    let newest = newest_backups(&opened.session, opened.sources(), nightly_folders);
    let folders = Vec::from_iter(newest.iter().flat_map(folders_of));
    let unavailable_paths = disks::unavailable_paths(opened.session.folder(), &folders);
    let is_missing_on_disk = |hit: &SearchHit<'_>| {
        let Some(path) = local_path(hit) else { return false };
        // A file on an unavailable disk cannot be checked, and does not count as deleted.
        !is_below_any(&path, &unavailable_paths) && is_missing(&path)
    };
    // `only_deleted` selects files that a later backup lacks. These are the latest backups, so search all their files,
    // and check the disk instead.
    let mut all_files = query.clone();
    all_files.only_deleted = false;
    let mut hit_count = 0;
    let report_if_missing = |mut hit: SearchHit<'_>| {
        if is_missing_on_disk(&hit) {
            hit.is_deleted = true;
            hit_count += 1;
            on_hit(hit)?;
        }
        if hit_count < MAX_HITS { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    // Ignore unreadable parts here. The search of all backups follows, and reports them.
    browse::search(&newest, &all_files, report_if_missing).await?;
    Ok(hit_count == MAX_HITS)
}

/// Returns a predicate for files that the last backup lacks, but that are on the disk again, as after a restore.
pub(super) fn restored_file_filter<'a>(
    opened: &'a OpenVault,
    nightly_folders: &'a [PathBuf],
) -> impl Fn(&SearchHit<'_>) -> bool + 'a {
    let unavailable_paths = disks::unavailable_paths(opened.session.folder(), nightly_folders);
    move |hit| {
        // Never hide a hit from a forgotten snapshot, which is no longer listed. A file that was erased from the
        // backups may still be on the disk, and the user needs the hit to undo that.
        let is_listed = opened.sources().iter().any(|listed| listed.id == hit.source.id);
        if !is_listed || !hit.source.is_own() {
            return false;
        }
        let Some(path) = local_path(hit) else { return false };
        is_below_any(&path, nightly_folders)
            && !is_below_any(&path, &unavailable_paths)
            && path.symlink_metadata().is_ok()
    }
}

/// Returns whether `path` certainly does not exist. Other errors, such as a lack of permission, do not count.
fn is_missing(path: &Path) -> bool {
    path.symlink_metadata().is_err_and(|why| matches!(why.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory))
}

fn is_below_any(path: &Path, folders: &[PathBuf]) -> bool {
    folders.iter().any(|folder| path.starts_with(folder))
}

fn local_path(hit: &SearchHit<'_>) -> Option<PathBuf> {
    names::local(&hit.source.current_key(&hit.key))
}

/// Returns the local paths that a backup covered.
fn folders_of(source: &BrowseSource) -> Vec<PathBuf> {
    let paths = source.snapshot.iter().flat_map(|listed| &listed.snapshot.paths);
    paths.filter_map(|stored| names::local(&source.current_key(&path::file(stored).unwrap_or_default()))).collect()
}

/// Picks the backups to compare with the disk from `sources`, which are ordered newest first.
///
/// This computer's last backup is always picked. An older one is picked if it covers only nightly folders, and is the
/// newest with that set of folders. So after a manual backup of one folder, the nightly backup before it is picked too.
/// Older backups of other folders are skipped, because those folders may have been deleted on purpose.
fn newest_backups(session: &Session, sources: &[BrowseSource], nightly_folders: &[PathBuf]) -> Vec<BrowseSource> {
    let mut seen_folder_sets = BTreeSet::new();
    let mut newest = Vec::new();
    for source in sources.iter().filter(|source| source.is_own() && source.may_restore_in_place(session)) {
        let folders = folders_of(source);
        let is_nightly = folders.iter().all(|folder| nightly_folders.contains(folder));
        let is_newest_of_its_folders = seen_folder_sets.insert(folders);
        let is_last_backup = newest.is_empty();
        if is_newest_of_its_folders && (is_last_backup || is_nightly) {
            newest.push(source.clone());
        }
    }
    newest
}
