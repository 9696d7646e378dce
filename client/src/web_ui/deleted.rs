//! Finds files that are in this computer's last backup but no longer on its disks, for the web UI's search. Calls
//! block. A *source* is a snapshot, and `nightly` is the list of folders that the scheduled backup covers.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::ops::ControlFlow;
use std::path::PathBuf;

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

/// Passes each deleted file that matches `query` to `found`, until that breaks. Returns whether there may be more.
pub(super) async fn since_last_backup(
    opened: &OpenVault,
    nightly: &[PathBuf],
    query: &SearchQuery,
    mut found: impl FnMut(SearchHit<'_>) -> ControlFlow<()>,
) -> Result<bool, SessionError> {
    let newest = newest_backups(&opened.session, opened.sources(), nightly);
    let folders = Vec::from_iter(newest.iter().flat_map(folders_of));
    let out_of_reach = disks::unavailable_paths(opened.session.folder(), &folders);
    let is_gone = |hit: &SearchHit<'_>| {
        let local = local_path(hit).filter(|local| !out_of_reach.iter().any(|away| local.starts_with(away)));
        let failure = local.and_then(|local| local.symlink_metadata().err());
        failure.is_some_and(|why| matches!(why.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory))
    };
    let mut all_files = query.clone();
    all_files.only_deleted = false;
    let mut count = 0;
    let if_gone = |mut hit: SearchHit<'_>| {
        if is_gone(&hit) {
            hit.is_deleted = true;
            count += 1;
            found(hit)?;
        }
        if count < MAX_HITS { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    // Ignore unreadable parts here. The search of all backups follows, and reports them.
    browse::search(&newest, &all_files, if_gone).await?;
    Ok(count == MAX_HITS)
}

/// Returns a predicate for files that the last backup lacks, but that are on the disk again, as after a restore.
pub(super) fn is_back<'a>(opened: &'a OpenVault, nightly: &'a [PathBuf]) -> impl Fn(&SearchHit<'_>) -> bool + 'a {
    let out_of_reach = disks::unavailable_paths(opened.session.folder(), nightly);
    move |hit| {
        // Never hide a hit from a forgotten (unlisted) snapshot: an erased file may still be on the disk, and the user
        // needs the hit to undo the erase.
        let is_listed = opened.sources().iter().any(|listed| listed.id == hit.source.id);
        let is_backed_up = |local: &PathBuf| {
            nightly.iter().any(|folder| local.starts_with(folder))
                && !out_of_reach.iter().any(|it| local.starts_with(it))
        };
        is_listed
            && hit.source.is_own()
            && local_path(hit).filter(is_backed_up).is_some_and(|local| local.symlink_metadata().is_ok())
    }
}

fn local_path(hit: &SearchHit<'_>) -> Option<PathBuf> {
    names::local(&hit.source.current_key(&hit.key))
}

/// Returns the local paths that a backup covered.
fn folders_of(source: &BrowseSource) -> Vec<PathBuf> {
    let paths = source.snapshot.iter().flat_map(|listed| &listed.snapshot.paths);
    paths.filter_map(|stored| names::local(&source.current_key(&path::file(stored).unwrap_or_default()))).collect()
}

/// Returns this computer's last backup, and the last backup of each other set of `nightly` folders. Other backups are
/// skipped, because folders that are no longer backed up may have been deleted on purpose.
fn newest_backups(session: &Session, sources: &[BrowseSource], nightly: &[PathBuf]) -> Vec<BrowseSource> {
    let mut seen_paths = BTreeSet::new();
    let mut newest = Vec::new();
    for source in sources.iter().filter(|it| it.is_own() && it.has_local_paths(session)) {
        let folders = folders_of(source);
        let is_nightly = folders.iter().all(|folder| nightly.contains(folder));
        if seen_paths.insert(folders) && (newest.is_empty() || is_nightly) {
            newest.push(source.clone());
        }
    }
    newest
}
