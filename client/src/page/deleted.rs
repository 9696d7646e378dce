//! Finds the files that this computer's last backup has, and its disks have no more. All calls block.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::ops::ControlFlow;
use std::path::PathBuf;

use potluck_engine::os::names;
use potluck_engine::session::{Session, SessionError};
use potluck_engine::tasks::browse;
use potluck_engine::tasks::browse::{Hit, Query, Source};
use potluck_engine::vault::path;

use super::visit::Opened;

/// A disk that is unplugged inside a kept folder looks deleted too. So these files get only a part of the hits.
const MOST: usize = 250;

/// Hands each such file that fits the `query` to `found`, until that breaks off. Returns whether there may be more.
pub(super) async fn since_last_backup(
    opened: &Opened,
    nightly: &[PathBuf],
    query: &Query,
    mut found: impl FnMut(Hit<'_>) -> ControlFlow<()>,
) -> Result<bool, SessionError> {
    let newest = newest_backups(&opened.session, opened.sources(), nightly);
    let folders = Vec::from_iter(newest.iter().flat_map(folders_of));
    let out_of_reach = opened.session.folder().out_of_reach(&folders);
    let is_gone = |hit: &Hit<'_>| {
        let place = place_of(hit).filter(|place| !out_of_reach.iter().any(|away| place.starts_with(away)));
        let failure = place.and_then(|place| place.symlink_metadata().err());
        failure.is_some_and(|why| matches!(why.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory))
    };
    let mut all_files = query.clone();
    all_files.deleted = false;
    let mut count = 0;
    let if_gone = |mut hit: Hit<'_>| {
        if is_gone(&hit) {
            hit.is_deleted = true;
            count += 1;
            found(hit)?;
        }
        if count < MOST { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    // The search of all backups follows, and names the parts that cannot be read.
    browse::search(&newest, &all_files, if_gone).await?;
    Ok(count == MOST)
}

/// Tells whether a file that the last backup lacks is on this computer's disk again, as after it was put back.
pub(super) fn is_back<'a>(opened: &'a Opened, nightly: &'a [PathBuf]) -> impl Fn(&Hit<'_>) -> bool + 'a {
    let out_of_reach = opened.session.folder().out_of_reach(nightly);
    move |hit| {
        // An erased file may still be on the disk. It stays in the list, so that the erasure can be undone.
        let is_listed = opened.sources().iter().any(|listed| listed.id == hit.source.id);
        let is_kept = |place: &PathBuf| {
            nightly.iter().any(|folder| place.starts_with(folder))
                && !out_of_reach.iter().any(|it| place.starts_with(it))
        };
        is_listed
            && hit.source.is_own()
            && place_of(hit).filter(is_kept).is_some_and(|place| place.symlink_metadata().is_ok())
    }
}

fn place_of(hit: &Hit<'_>) -> Option<PathBuf> {
    names::local(&hit.source.current_key(&hit.key))
}

/// The local paths that a backup has covered.
fn folders_of(source: &Source) -> Vec<PathBuf> {
    let paths = source.snapshot.iter().flat_map(|listed| &listed.snapshot.paths);
    paths.filter_map(|stored| names::local(&source.current_key(&path::file(stored).unwrap_or_default()))).collect()
}

/// This computer's last backup, and the last of each other one that it makes at night. Folders that it once kept may
/// have gone on purpose.
fn newest_backups(session: &Session, sources: &[Source], nightly: &[PathBuf]) -> Vec<Source> {
    let mut seen_paths = BTreeSet::new();
    let mut newest = Vec::new();
    for source in sources.iter().filter(|it| it.is_own() && it.has_places(session)) {
        let folders = folders_of(source);
        let is_nightly = folders.iter().all(|folder| nightly.contains(folder));
        if seen_paths.insert(folders) && (newest.is_empty() || is_nightly) {
            newest.push(source.clone());
        }
    }
    newest
}
