//! What this node did and saw lately. Nothing is decided by any of it, so the loss of its file does no harm.

use std::io;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use potluck_sys::durable;

use crate::monitoring::activity::history::History;
use crate::store::segments::scrub::Cursor;

/// The history's file in the data folder.
const FILE: &str = "activity";

/// The history, and how far scrub has come.
pub(crate) struct Activity {
    history: Mutex<History>,
    scrub: Mutex<Cursor>,
}

impl Activity {
    /// Reads the saved history. A damaged one is dropped.
    pub(crate) fn open(folder: &Path) -> Self {
        let history = match std::fs::File::open(folder.join(FILE)).and_then(History::read) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(%error, "the history of this node's activity cannot be read: it begins anew");
                History::default()
            }
            read => read.unwrap_or_default(),
        };
        Self { history: Mutex::new(history), scrub: Mutex::default() }
    }

    /// Where scrub reads next.
    pub(crate) fn scrub(&self) -> MutexGuard<'_, Cursor> {
        self.scrub.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Saves the history. Blocks on the disk.
    pub(crate) fn write(&self, folder: &Path) -> io::Result<()> {
        let bytes = serde_json::to_vec(&*self.history())?;
        durable::replace(&folder.join(FILE), &bytes)
    }
}
