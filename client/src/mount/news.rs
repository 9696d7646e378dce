//! What a mount has to tell its user.

use std::path::PathBuf;

use potluck_engine::human;
use potluck_engine::volume::Event;
use potluck_engine::volume::staging::Waiting;

use super::place::Place;

/// Most events that wait to be told.
pub(super) const EVENTS_LIMIT: usize = 256;

/// Something to tell the user.
#[derive(Debug)]
pub enum News {
    /// A dead mount was in the way, and is gone.
    Cleared,
    /// An earlier mount at this path has left changes, which are uploaded now.
    Resumed(PathBuf, Waiting),
    /// A staging folder was looked at. So many bytes at the end of its journal were of no use, usually none.
    Torn(Place, u64),
    /// The changes of another mount cannot be uploaded yet, for this reason.
    Stuck(String),
    /// The read cache cannot be opened, for this reason. The mount works without it.
    Uncached(String),
    /// The mount is ready.
    Mounted,
    /// Something happened to a file or an upload.
    Event(Event),
    /// Unmounting must wait, because programs still use the mount.
    Busy,
    /// The folder is unmounted, and the last upload begins.
    Ending(Waiting),
    /// The state of an upload that somebody waits for.
    Progress(Waiting),
}

/// How much waits, in words: `3 changes (1.2 MB)`.
pub(crate) fn amount(waiting: &Waiting) -> String {
    format!("{} ({})", human::count(waiting.changes, "change"), human::size(waiting.bytes))
}
