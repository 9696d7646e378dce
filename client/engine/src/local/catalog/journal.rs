//! The journal of a long job, such as a check. It stores *notes* (small key-value records) about finished work in the
//! catalog, so that the next run can resume after an interruption.
//!
//! Notes are saved once a minute, so a short job saves nothing. A lost note only means that the work is done again.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::sync::Mutex;
use potluck_proto::time_units::DAY_MS;
use rusqlite::{Connection, params};
use tokio::time::Instant;

use super::Catalog;
use super::sealing::RecordCipher;
use crate::cluster::WallClock;

/// The time between two saves.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// The number of unsaved notes at which a save is due earlier.
const MAX_UNSAVED_NOTES: usize = 50_000;

/// A job that has saved nothing for this many milliseconds starts over.
const EXPIRY_MS: u64 = 14 * DAY_MS;

/// The notes of one job.
pub(crate) struct JobJournal {
    catalog: Arc<Catalog>,
    sealing: RecordCipher,
    /// The job's key in the tables, a keyed hash of what identifies it.
    job: i64,
    clock: WallClock,
    state: Mutex<JournalState>,
}

struct JournalState {
    /// The unsaved notes, by name.
    notes: HashMap<i64, Box<[u8]>>,
    last_save: Instant,
    /// Whether the catalog has notes of this job.
    has_saved: bool,
    has_failed: bool,
}

fn remove(connection: &Connection, job: i64) -> rusqlite::Result<()> {
    connection.execute("DELETE FROM jobs WHERE job = ?", [job])?;
    connection.execute("DELETE FROM notes WHERE job = ?", [job]).map(drop)
}

impl JobJournal {
    /// Opens the journal of the job that `job` identifies, and deletes all expired journals.
    pub(crate) fn open(catalog: Arc<Catalog>, clock: WallClock, job: &[&[u8]]) -> Self {
        let sealing = catalog.cipher.for_family(&[&[&b"journal"[..]], job].concat());
        let jobs: Option<Vec<(i64, i64)>> = catalog
            .read(|it| it.prepare("SELECT job, saved_ms FROM jobs")?.query_map([], |row| row.try_into())?.collect());
        let job = sealing.database_key(&[]);
        let mut has_saved = false;
        for (other, saved_ms) in jobs.unwrap_or_default() {
            if clock().abs_diff(saved_ms.cast_unsigned()) > EXPIRY_MS {
                catalog.write(|connection| remove(connection, other));
            } else {
                has_saved |= other == job;
            }
        }
        let state =
            Mutex::new(JournalState { notes: HashMap::new(), last_save: Instant::now(), has_saved, has_failed: false });
        Self { catalog, sealing, job, clock, state }
    }

    /// Returns whether any note has been saved, by this run or an earlier one.
    pub(crate) fn has_saved(&self) -> bool {
        self.state.lock().has_saved
    }

    /// Returns whether notes were lost because they could not be saved.
    pub(crate) fn has_failed(&self) -> bool {
        self.state.lock().has_failed
    }

    /// Returns the name of the note about `subject`, which is a keyed 64-bit hash.
    pub(crate) fn key_for(&self, subject: &[&[u8]]) -> i64 {
        self.sealing.database_key(subject)
    }

    /// Returns the note with this name, whether saved or not.
    pub(crate) fn note(&self, name: i64) -> Option<Vec<u8>> {
        {
            let state = self.state.lock();
            if let Some(unsaved_note) = state.notes.get(&name) {
                return Some(unsaved_note.to_vec());
            }
            if !state.has_saved {
                return None;
            }
        }
        let sealed: Vec<u8> = self.catalog.read(|connection| {
            let mut query = connection.prepare_cached("SELECT sealed FROM notes WHERE job = ? AND name = ?")?;
            query.query_row([self.job, name], |row| row.get(0))
        })?;
        // An empty note is not encrypted. Its name is a keyed hash, which authenticates it.
        if sealed.is_empty() { Some(sealed) } else { self.sealing.open(&name.to_le_bytes(), &sealed) }
    }

    /// Returns a note that holds a little-endian `u64`.
    pub(crate) fn number(&self, name: i64) -> Option<u64> {
        Some(u64::from_le_bytes(self.note(name)?.try_into().ok()?))
    }

    pub(crate) fn has(&self, name: i64) -> bool {
        self.note(name).is_some()
    }

    /// Adds or replaces a note. It survives the process only once it has been saved.
    pub(crate) fn set(&self, name: i64, note: &[u8]) {
        self.state.lock().notes.insert(name, note.into());
    }

    /// Returns whether it is time to save.
    pub(crate) fn is_due(&self) -> bool {
        let state = self.state.lock();
        state.last_save.elapsed() >= SAVE_INTERVAL || state.notes.len() >= MAX_UNSAVED_NOTES
    }

    pub(crate) fn save_if_due(&self) {
        if self.is_due() {
            self.save();
        }
    }

    /// Writes the unsaved notes to the catalog. If that fails they are dropped, and `has_failed` becomes true.
    pub(crate) fn save(&self) {
        let mut state = self.state.lock();
        let mut notes = Vec::from_iter(state.notes.drain());
        notes.sort_unstable_by_key(|(name, _)| *name);
        let saved = self.catalog.write_if_space(|connection| {
            connection
                .execute("INSERT OR REPLACE INTO jobs VALUES (?, ?)", [self.job, (self.clock)().cast_signed()])?;
            let mut insert = connection.prepare_cached("INSERT OR REPLACE INTO notes VALUES (?, ?, ?)")?;
            notes.iter().try_for_each(|(name, note)| {
                let sealed = if note.is_empty() { Vec::new() } else { self.sealing.seal(&name.to_le_bytes(), note) };
                insert.execute(params![self.job, name, sealed]).map(drop)
            })
        });
        state.last_save = Instant::now();
        state.has_saved |= saved.is_some();
        state.has_failed |= saved.is_none();
    }

    /// Deletes all notes, so that the job's next run starts over.
    pub(crate) fn clear(&self) {
        let mut state = self.state.lock();
        state.notes.clear();
        if std::mem::take(&mut state.has_saved) {
            self.catalog.write(|connection| remove(connection, self.job));
        }
    }
}
