//! A long job's place: notes on what it has done, for the run after an interruption.
//!
//! A job that ends within a minute saves nothing. Without a note, a job does that work again.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use potluck_proto::sync::Mutex;
use rusqlite::{Connection, params};
use tokio::time::Instant;

use super::Catalog;
use super::sealing::Sealing;
use crate::cluster::WallClock;

/// The time between two saves, and the most notes that wait for one.
const INTERVAL: Duration = Duration::from_secs(60);
const UNSAVED: usize = 50_000;

/// A job that has saved nothing for so many milliseconds starts over.
const EXPIRY_MS: u64 = 14 * 86_400_000;

/// The notes of one job.
pub(crate) struct Journal {
    catalog: Arc<Catalog>,
    sealing: Sealing,
    job: i64,
    clock: WallClock,
    state: Mutex<Unsaved>,
}

struct Unsaved {
    notes: HashMap<i64, Box<[u8]>>,
    since: Instant,
    /// The catalog has notes of this job.
    has_saved: bool,
    has_failed: bool,
}

fn remove(connection: &Connection, job: i64) -> rusqlite::Result<()> {
    connection.execute("DELETE FROM jobs WHERE job = ?", [job])?;
    connection.execute("DELETE FROM notes WHERE job = ?", [job]).map(drop)
}

impl Journal {
    pub(crate) fn open(catalog: Arc<Catalog>, clock: WallClock, job: &[&[u8]]) -> Self {
        let sealing = catalog.sealing.within(&[&[&b"journal"[..]], job].concat());
        let jobs: Option<Vec<(i64, i64)>> = catalog
            .read(|it| it.prepare("SELECT job, saved_ms FROM jobs")?.query_map([], |row| row.try_into())?.collect());
        let job = sealing.name(&[]);
        let mut has_saved = false;
        for (other, saved_ms) in jobs.unwrap_or_default() {
            if clock().abs_diff(saved_ms.cast_unsigned()) > EXPIRY_MS {
                catalog.write(|connection| remove(connection, other));
            } else {
                has_saved |= other == job;
            }
        }
        let state = Mutex::new(Unsaved { notes: HashMap::new(), since: Instant::now(), has_saved, has_failed: false });
        Self { catalog, sealing, job, clock, state }
    }

    /// Whether any note has been saved, by this run or an earlier one.
    pub(crate) fn has_saved(&self) -> bool {
        self.state.lock().has_saved
    }

    /// Whether notes were lost, as they could not be saved.
    pub(crate) fn has_failed(&self) -> bool {
        self.state.lock().has_failed
    }

    /// A keyed hash of 64 bits, as the name of a note.
    pub(crate) fn name(&self, subject: &[&[u8]]) -> i64 {
        self.sealing.name(subject)
    }

    pub(crate) fn note(&self, name: i64) -> Option<Vec<u8>> {
        match &*self.state.lock() {
            Unsaved { notes, .. } if notes.contains_key(&name) => return notes.get(&name).map(|note| note.to_vec()),
            Unsaved { has_saved: false, .. } => return None,
            _ => {}
        }
        let sealed: Vec<u8> = self.catalog.read(|connection| {
            let mut query = connection.prepare_cached("SELECT sealed FROM notes WHERE job = ? AND name = ?")?;
            query.query_row([self.job, name], |row| row.get(0))
        })?;
        // The name of an empty note vouches for it.
        if sealed.is_empty() { Some(sealed) } else { self.sealing.open(&name.to_le_bytes(), &sealed) }
    }

    /// A note that is a number.
    pub(crate) fn number(&self, name: i64) -> Option<u64> {
        Some(u64::from_le_bytes(self.note(name)?.try_into().ok()?))
    }

    pub(crate) fn has(&self, name: i64) -> bool {
        self.note(name).is_some()
    }

    /// Adds or replaces a note. It outlasts the process once it is saved.
    pub(crate) fn set(&self, name: i64, note: &[u8]) {
        self.state.lock().notes.insert(name, note.into());
    }

    /// Whether it is time to save.
    pub(crate) fn is_due(&self) -> bool {
        let state = self.state.lock();
        state.since.elapsed() >= INTERVAL || state.notes.len() >= UNSAVED
    }

    pub(crate) fn save_if_due(&self) {
        if self.is_due() {
            self.save();
        }
    }

    pub(crate) fn save(&self) {
        let mut state = self.state.lock();
        let mut notes = Vec::from_iter(state.notes.drain());
        notes.sort_unstable_by_key(|(name, _)| *name);
        let saved = self.catalog.add(|connection| {
            connection
                .execute("INSERT OR REPLACE INTO jobs VALUES (?, ?)", [self.job, (self.clock)().cast_signed()])?;
            let mut insert = connection.prepare_cached("INSERT OR REPLACE INTO notes VALUES (?, ?, ?)")?;
            notes.iter().try_for_each(|(name, note)| {
                let sealed = if note.is_empty() { Vec::new() } else { self.sealing.seal(&name.to_le_bytes(), note) };
                insert.execute(params![self.job, name, sealed]).map(drop)
            })
        });
        (state.since, state.has_saved) = (Instant::now(), state.has_saved || saved.is_some());
        state.has_failed |= saved.is_none();
    }

    /// The job is done, and its next run starts over.
    pub(crate) fn end(&self) {
        let mut state = self.state.lock();
        state.notes.clear();
        if std::mem::take(&mut state.has_saved) {
            self.catalog.write(|connection| remove(connection, self.job));
        }
    }
}
