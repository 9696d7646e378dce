//! Finds the files that this computer's last backup has, and its disks have no more. All calls block.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::ops::ControlFlow;
use std::path::PathBuf;

use potluck_engine::os::names;

use super::visit::Opened;
use crate::session::{Session, SessionError};
use crate::tasks::browse::{self, Hit, Query, Source};

/// A disk that is unplugged inside a kept folder looks deleted too. So these files get only a part of the hits.
const MOST: usize = 250;

/// Hands each such file that fits the `query` to `found`, until that breaks off. Returns whether there may be more.
pub(super) async fn since_last_backup(
    Opened { session, sources, .. }: &Opened,
    nightly: &[PathBuf],
    query: &Query,
    mut found: impl FnMut(Hit<'_>) -> ControlFlow<()>,
) -> Result<bool, SessionError> {
    let newest = newest_backups(session, sources, nightly);
    let paths = newest.iter().filter_map(|source| source.snapshot.as_ref()).flat_map(|listed| &listed.snapshot.paths);
    let folders = Vec::from_iter(paths.filter_map(|path| place_of(path)));
    let out_of_reach = session.folder().out_of_reach(&folders);
    let is_gone = |key: &[u8]| {
        let place = names::local(key).filter(|place| !out_of_reach.iter().any(|away| place.starts_with(away)));
        let failure = place.and_then(|place| place.symlink_metadata().err());
        failure.is_some_and(|why| matches!(why.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory))
    };
    let mut all_files = query.clone();
    all_files.deleted = false;
    let mut count = 0;
    let if_gone = |mut hit: Hit<'_>| {
        if is_gone(&hit.key) {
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
        let is_listed = opened.sources.iter().any(|listed| listed.id == hit.source.id);
        let is_kept = |place: &PathBuf| {
            nightly.iter().any(|folder| place.starts_with(folder))
                && !out_of_reach.iter().any(|it| place.starts_with(it))
        };
        is_listed
            && hit.source.host() == Some(opened.session.host())
            && names::local(&hit.key).filter(is_kept).is_some_and(|place| place.symlink_metadata().is_ok())
    }
}

fn place_of(path: &[u8]) -> Option<PathBuf> {
    names::local(path.strip_prefix(b"/")?)
}

/// This computer's last backup, and the last of each other one that it makes at night. Folders that it once kept may
/// have gone on purpose.
fn newest_backups(session: &Session, sources: &[Source], nightly: &[PathBuf]) -> Vec<Source> {
    let mut seen_paths = BTreeSet::new();
    let mut newest = Vec::new();
    for source in sources.iter().filter(|it| it.host() == Some(session.host()) && it.has_places(session)) {
        let Some(paths) = source.snapshot.as_ref().map(|listed| &listed.snapshot.paths) else { continue };
        let is_nightly = paths.iter().all(|path| place_of(path).is_some_and(|place| nightly.contains(&place)));
        if seen_paths.insert(paths) && (newest.is_empty() || is_nightly) {
            newest.push(source.clone());
        }
    }
    newest
}
