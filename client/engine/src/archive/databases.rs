//! Recognises databases that may be in use: SQLite files with their journals, and the folders of database servers.
//!
//! SQLite applies a *journal*, which is a rollback journal or a write-ahead log, when it opens a database. So the files
//! are valid only together, as they were at one moment. See sqlite.org/fileformat.html.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;

use super::local::file_starts_with;
use crate::file_group::{JOURNAL_SUFFIXES, SMALLEST_PAGE};
use crate::known_paths::DatabaseFolder;
use crate::os::FileMetadata;
use crate::os::metadata::Stat;

/// A server's folder in which no file was written for this long counts as not in use.
const IDLE_PERIOD: Duration = Duration::from_secs(30 * 86_400);

/// The first bytes of an unencrypted SQLite database.
pub(crate) const SQLITE_HEADER: &[u8] = b"SQLite format 3\0";

/// Returns whether a file of this size may be a database. An encrypted one can be recognised only by its size and its
/// journals.
pub(crate) fn may_be_database(size: u64) -> bool {
    size > 0 && size.is_multiple_of(SMALLEST_PAGE)
}

/// Returns whether a file begins like an unencrypted SQLite database.
pub(super) fn has_sqlite_header(path: &Path) -> bool {
    file_starts_with(path, SQLITE_HEADER)
}

/// Returns whether a file begins like a write-ahead log, or like a rollback journal that SQLite would apply.
pub(super) fn is_journal(path: &Path) -> bool {
    // These are the magic numbers of a write-ahead log and of a rollback journal.
    file_starts_with(path, b"\x37\x7f\x06") || file_starts_with(path, b"\xd9\xd5\x05\xf9\x20\xa1\x63\xd7")
}

/// Returns whether there is a valid journal beside this database.
pub(crate) fn has_journal(database: &Path) -> bool {
    JOURNAL_SUFFIXES.iter().any(|suffix| is_journal(&path_with_suffix(database, suffix)))
}

/// Appends the suffix of a journal to a path.
pub(super) fn path_with_suffix(database: &Path, suffix: &str) -> PathBuf {
    let mut path = database.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

/// Appends the suffix of a journal to a database's path in a snapshot.
pub(crate) fn key_with_suffix(database: &[u8], suffix: &str) -> Bytes {
    [database, suffix.as_bytes()].concat().into()
}

/// The data folder of a database server, with its state when the walk entered it.
#[derive(Debug)]
pub(super) struct DatabaseServerFolder {
    pub(super) path: PathBuf,
    /// A file that exists only while the server runs.
    running_marker: PathBuf,
    was_running: bool,
    /// The newest modification time among its backed-up files, in milliseconds since 1970.
    written_ms: u64,
}

impl DatabaseServerFolder {
    pub(super) fn at(path: &Path, database: &DatabaseFolder) -> Self {
        let running_marker = path.join(database.while_running);
        Self { path: path.into(), was_running: running_marker.exists(), running_marker, written_ms: 0 }
    }

    /// Updates the newest modification time, if the file is in this folder.
    pub(super) fn record_file(&mut self, path: &Path, metadata: &Stat) {
        if path.starts_with(&self.path) {
            self.written_ms = self.written_ms.max((metadata.mtime_ns() / 1_000_000).try_into().unwrap_or(0));
        }
    }

    /// Returns whether the server was running when the walk entered the folder, or is running now. The marker file
    /// alone is not enough, because an old copy of a data folder may contain it too.
    pub(super) fn has_run(&self, now_ms: u64) -> bool {
        Duration::from_millis(now_ms.saturating_sub(self.written_ms)) < IDLE_PERIOD
            && (self.was_running || self.running_marker.exists())
    }
}
