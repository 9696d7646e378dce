//! Remembers since when this device's backups search files for secrets.
//!
//! Unchanged files are not opened, so a sheet that an earlier version has stored would stay in every new snapshot. The
//! first backup on top of an older snapshot therefore searches them too. Losing the note costs one more such search.

use potluck_sys::durable;

use super::Source;
use crate::session::Session;
use crate::vault::snapshot::Snapshot;

/// Holds [`SEARCH_VERSION`] and a time in milliseconds since 1970 as text, or nothing.
const FILE: &str = "screened";

/// It changes when the search learns to find further secrets.
const SEARCH_VERSION: &str = "2 ";

fn since_ms(session: &Session) -> Option<u64> {
    let bytes = durable::read(&session.folder().path().join(FILE)).ok()??;
    str::from_utf8(&bytes)
        .ok()?
        .strip_prefix(SEARCH_VERSION)?
        .parse()
        .ok()
        .filter(|since_ms| *since_ms <= session.now_ms())
}

/// Notes the present time, unless an earlier one is noted. A file that is named inside a named folder is not searched,
/// and the next backup of that folder may not name it, so such a backup clears the note.
pub(super) fn begin(session: &Session, source: &Source<'_>) {
    let note = match source.filter.nested.iter().any(|path| path.is_file()) {
        true => String::new(),
        false if since_ms(session).is_some() => return,
        false => format!("{SEARCH_VERSION}{}", session.now_ms()),
    };
    if let Err(error) = durable::replace(&session.folder().path().join(FILE), note.as_bytes()) {
        tracing::warn!(%error, "cannot note which backups were searched for secrets");
    }
}

/// Whether all files of a snapshot have been searched.
pub(super) fn is_screened(session: &Session, snapshot: &Snapshot) -> bool {
    snapshot.complete && since_ms(session).is_some_and(|since_ms| snapshot.time_ms >= since_ms)
}
