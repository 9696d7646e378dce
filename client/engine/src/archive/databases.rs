//! How to recognise a database in use: a server's folder, or a SQLite file with its logs (sqlite.org/fileformat.html).
//!
//! SQLite lays a log over the database when it opens it. The two are sound only as they were at one moment.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;

use super::local::begins;
use crate::file_group::{JOURNAL_SUFFIXES, SMALLEST_PAGE};
use crate::known_paths::DatabaseFolder;
use crate::os::FileMetadata;
use crate::os::metadata::Stat;

/// A server's folder in which no file was written for so long is at rest.
const QUIET: Duration = Duration::from_secs(30 * 86_400);

pub(crate) const HEADER: &[u8] = b"SQLite format 3\0";

/// Whether a file has the size of a database. An encrypted one shows no more than that, and its logs.
pub(crate) fn may_be_one(size: u64) -> bool {
    size > 0 && size.is_multiple_of(SMALLEST_PAGE)
}

pub(super) fn has_header(path: &Path) -> bool {
    begins(path, HEADER)
}

/// Whether a file begins like a write-ahead log, or like a journal that SQLite would play back.
pub(super) fn is_log(path: &Path) -> bool {
    begins(path, b"\x37\x7f\x06") || begins(path, b"\xd9\xd5\x05\xf9\x20\xa1\x63\xd7")
}

pub(crate) fn has_log(database: &Path) -> bool {
    JOURNAL_SUFFIXES.iter().any(|log| is_log(&path_of(database, log)))
}

pub(super) fn path_of(database: &Path, log: &str) -> PathBuf {
    let mut path = database.as_os_str().to_owned();
    path.push(log);
    path.into()
}

pub(crate) fn key_of(database: &[u8], log: &str) -> Bytes {
    [database, log.as_bytes()].concat().into()
}

/// The folder of a database server, as a walk has entered it.
#[derive(Debug)]
pub(super) struct ServerFolder {
    pub(super) path: PathBuf,
    /// It exists while the server runs.
    sign: PathBuf,
    was_running: bool,
    /// When the newest of its files in the backup was written, in milliseconds since 1970.
    written_ms: u64,
}

impl ServerFolder {
    pub(super) fn at(path: &Path, database: &DatabaseFolder) -> Self {
        let sign = path.join(database.while_running);
        Self { path: path.into(), was_running: sign.exists(), sign, written_ms: 0 }
    }

    pub(super) fn note_file(&mut self, path: &Path, metadata: &Stat) {
        if path.starts_with(&self.path) {
            self.written_ms = self.written_ms.max((metadata.mtime_ns() / 1_000_000).try_into().unwrap_or(0));
        }
    }

    /// Whether the server ran then, or has been started since. An old copy may have the sign too.
    pub(super) fn has_run(&self, now_ms: u64) -> bool {
        Duration::from_millis(now_ms.saturating_sub(self.written_ms)) < QUIET
            && (self.was_running || self.sign.exists())
    }
}
