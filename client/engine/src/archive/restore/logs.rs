//! Puts a SQLite database back together with its logs.
//!
//! A newer log beside the restored file would undo the restore, and the snapshot's log would ruin a newer file that
//! was kept. So a log is never restored by itself when its database is wanted too.

use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::files::Files;
use crate::archive::databases;
use crate::archive::error::{FileError, at};
use crate::file_group::JOURNAL_SUFFIXES;
use crate::session::Reader;
use crate::vault::entry::{Entry, Kind};

/// A log's key and place, with its entry if the snapshot has one.
pub(super) type Log = (Bytes, PathBuf, Option<Entry>);

/// The logs of a file that the snapshot or the target has. There are none unless it may be a database.
pub(super) async fn of(reader: &Reader, key: &[u8], entry: &Entry, place: &Path) -> Result<Vec<Log>, FileError> {
    let mut logs = Vec::new();
    for log in JOURNAL_SUFFIXES.iter().filter(|_| entry.kind == Kind::File && databases::may_be_one(entry.size)) {
        let (key, place) = (databases::key_of(key, log), databases::path_of(place, log));
        let entry = reader.get(&key).await?.filter(|entry| entry.kind == Kind::File);
        if entry.is_some() || databases::is_log(&place) {
            logs.push((key, place, entry));
        }
    }
    Ok(logs)
}

impl Files<'_> {
    /// Renames a log that does not belong to the restored database. It may hold the only copy of the last changes.
    pub(super) async fn set_aside(&mut self, (_, place, entry): &Log, is_dry_run: bool) -> Result<(), FileError> {
        let is_right = match entry {
            Some(entry) => self.is_there(entry, place).await?,
            None => false,
        };
        if is_right || !databases::is_log(place) || (is_dry_run && entry.is_some()) {
            return Ok(());
        }
        let names = (1..1000).map(|number| databases::path_of(place, &format!(".replaced-{number}")));
        let free = names.into_iter().find(|name| name.symlink_metadata().is_err());
        let aside = free.ok_or_else(|| FileError::InTheWay(place.clone(), "would undo the restore: remove it"))?;
        if !is_dry_run {
            std::fs::rename(place, aside).map_err(at(place))?;
        }
        self.replaces(place);
        Ok(())
    }
}
