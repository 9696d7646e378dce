//! The catalog: what this machine has learnt about its vault, so that a job need not ask the cluster again.
//!
//! It is one SQLite database, which all processes of the machine share. It stays a cache. Each record is encrypted and
//! authenticated, and states a fact that never changes. So a lost, stale or damaged record is a miss, and costs time
//! or a second upload. No failure of the catalog fails a job. Layout: LOCAL-STATE.md, "Catalog".

pub(crate) mod chunks;
pub(crate) mod fault;
pub(crate) mod journal;
pub(crate) mod objects;
mod sealing;
pub(crate) mod stripes;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use potluck_proto::sync::Mutex;
use potluck_sys::durable;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, TransactionBehavior};

use self::fault::CatalogFault;
use self::sealing::Sealing;
use super::disk_cache::mark_as_cache;
use crate::os::files::space;
use crate::vault::keys::VaultKeys;

/// A program with other tables takes another name.
const FILE: &str = "1.db";

/// A stripe is named by the first eight bytes of its id, as in a live set. A `role` tells the machine's devices apart.
const TABLES: &str = "
    CREATE TABLE IF NOT EXISTS stripes (stripe INTEGER PRIMARY KEY, id BLOB, sweep INTEGER, facts BLOB);
    CREATE TABLE IF NOT EXISTS sweep (one INTEGER PRIMARY KEY, number INTEGER, list BLOB);
    CREATE TABLE IF NOT EXISTS objects (stripe INTEGER, start INTEGER, stored BLOB, UNIQUE (stripe, start));
    CREATE TABLE IF NOT EXISTS footprints (name INTEGER UNIQUE, stripe INTEGER, sealed BLOB);
    CREATE TABLE IF NOT EXISTS roles (role INTEGER PRIMARY KEY, generation INTEGER, indexed INTEGER);
    CREATE TABLE IF NOT EXISTS packs (pack INTEGER PRIMARY KEY AUTOINCREMENT, role INTEGER, stripe INTEGER, sealed BLOB);
    CREATE INDEX IF NOT EXISTS packs_by_stripe ON packs (stripe, role);
    CREATE TABLE IF NOT EXISTS chunks (name INTEGER, pack INTEGER, PRIMARY KEY (name, pack)) WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS covered (name INTEGER PRIMARY KEY, role INTEGER, stripe INTEGER);
    CREATE TABLE IF NOT EXISTS uncommitted (stripe INTEGER PRIMARY KEY, role INTEGER);
    CREATE TABLE IF NOT EXISTS jobs (job INTEGER PRIMARY KEY, saved_ms INTEGER);
    CREATE TABLE IF NOT EXISTS notes (job INTEGER, name INTEGER, sealed BLOB, PRIMARY KEY (job, name)) WITHOUT ROWID;
    PRAGMA user_version = 1;";

/// Each of the two connections caches 8 MiB. The log is written back and synced at 32 MiB.
const SETTINGS: &str = "
    PRAGMA synchronous = NORMAL; PRAGMA cache_size = -8192; PRAGMA temp_store = MEMORY;
    PRAGMA wal_autocheckpoint = 8192; PRAGMA journal_size_limit = 33554432; PRAGMA cell_size_check = ON;";

/// How long to wait for another process's write.
const BUSY: Duration = Duration::from_secs(10);

/// The catalog does not grow once its disk has less free than so many bytes, and than a tenth.
const SPARED: u64 = 128 << 20;

/// A vault's catalog on this machine. It is opened or made at its first use. All calls block.
pub(crate) struct Catalog {
    folder: PathBuf,
    sealing: Sealing,
    open: OnceLock<Option<Open>>,
    first_fault: OnceLock<CatalogFault>,
    was_emptied: AtomicBool,
    is_file_synced: AtomicBool,
}

struct Open {
    /// With two connections, a read never waits for a write.
    reading: Mutex<Connection>,
    writing: Mutex<Connection>,
    /// A file on the same disk. Closing another handle of the database would drop SQLite's locks.
    beside: File,
}

type Failure = Box<dyn std::error::Error>;

impl Catalog {
    pub(crate) fn new(folder: PathBuf, keys: &VaultKeys) -> Self {
        let (open, first_fault, was_emptied) = Default::default();
        Self {
            folder,
            sealing: Sealing::new(&keys.content, &[]),
            open,
            first_fault,
            was_emptied,
            is_file_synced: false.into(),
        }
    }

    /// Never opens it, for a session whose vault is on a local disk anyway.
    pub(crate) fn do_without(&self) {
        self.open.get_or_init(|| None);
    }

    /// The first fault that this session's jobs have met.
    pub(crate) fn first_fault(&self) -> Option<&CatalogFault> {
        self.first_fault.get()
    }

    /// Tries whether the catalog takes a record now. No file keeps the answer, as a full disk could not take one.
    pub(crate) fn probe(&self) -> Option<CatalogFault> {
        let probe = |open: &Open| match is_nearly_full(&open.beside) {
            true => Some(self.disk_full()),
            false => open.try_write().err().map(|error| self.unusable(&error)),
        };
        match self.opened() {
            Some(open) => probe(open),
            // The cause may have passed since this session began.
            None => Open::at(&self.folder).map_or_else(|error| Some(self.unusable(&error)), |open| probe(&open)),
        }
    }

    /// Makes all records so far survive a power cut.
    pub(crate) fn sync(&self) -> io::Result<()> {
        let Some(open) = self.opened() else { return Ok(()) };
        // A new database's own file is not synced, and the log is of no use without it. Only SQLite may open that file.
        if !self.is_file_synced.swap(true, Ordering::Relaxed) {
            let checkpoint = open.writing.lock().query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |_| Ok(()));
            checkpoint.map_err(io::Error::other)?;
        }
        durable::sync_data(&File::options().write(true).open(self.folder.join(format!("{FILE}-wal")))?)
    }

    fn disk_full(&self) -> CatalogFault {
        CatalogFault::DiskFull { folder: self.folder.clone() }
    }

    /// A full disk causes errors of many kinds, and most do not name it.
    fn unusable(&self, error: &dyn std::fmt::Display) -> CatalogFault {
        let nearest = self.folder.ancestors().find_map(|folder| File::open(folder).ok());
        if nearest.is_some_and(|folder| is_nearly_full(&folder)) {
            return self.disk_full();
        }
        CatalogFault::Unusable { folder: self.folder.clone(), why: error.to_string() }
    }

    fn opened(&self) -> Option<&Open> {
        self.open.get_or_init(|| Open::at(&self.folder).inspect_err(|error| self.warn(error)).ok()).as_ref()
    }

    /// `None` if the query finds no row, or fails.
    fn read<T>(&self, query: impl FnOnce(&Connection) -> rusqlite::Result<T>) -> Option<T> {
        let found = query(&self.opened()?.reading.lock());
        found.map_err(|error| self.failed(&error)).ok()
    }

    /// Makes a change that adds records, unless the disk is nearly full.
    fn add<T>(&self, change: impl FnOnce(&Connection) -> rusqlite::Result<T>) -> Option<T> {
        if is_nearly_full(&self.opened()?.beside) {
            self.note(self.disk_full());
            return None;
        }
        self.write(change)
    }

    /// Makes a change in one transaction.
    fn write<T>(&self, change: impl FnOnce(&Connection) -> rusqlite::Result<T>) -> Option<T> {
        let done = self.opened()?.writing.lock().transaction_with_behavior(TransactionBehavior::Immediate).and_then(
            |transaction| {
                let result = change(&transaction)?;
                transaction.commit().map(|()| result)
            },
        );
        done.map_err(|error| self.failed(&error)).ok()
    }

    fn failed(&self, error: &rusqlite::Error) {
        if *error == rusqlite::Error::QueryReturnedNoRows {
            return;
        }
        if !is_damage(error) || self.was_emptied.swap(true, Ordering::Relaxed) {
            return self.warn(error);
        }
        if let Some(Err(error)) = self.opened().map(|open| empty(&open.writing.lock(), error)) {
            self.warn(&error);
        }
    }

    pub(crate) fn warn(&self, error: &dyn std::fmt::Display) {
        self.note(self.unusable(error));
    }

    fn note(&self, fault: CatalogFault) {
        self.first_fault.get_or_init(|| {
            tracing::warn!("{fault}");
            fault
        });
    }
}

fn is_nearly_full(on_disk: &File) -> bool {
    space(on_disk).is_ok_and(|(size, free)| free < SPARED.min(size / 10))
}

impl Open {
    fn at(folder: &Path) -> Result<Self, Failure> {
        durable::make_inner_folder(folder)?;
        let beside = mark_as_cache(folder)?;
        let path = folder.join(FILE);
        if !path.exists() {
            // SQLite would not make it private, nor give it to the folder's owner.
            durable::open(&path)?;
        }
        let connect = || Connection::open(&path).and_then(|it| it.busy_timeout(BUSY).map(|()| it));
        let writing = connect()?;
        match prepare(&writing) {
            Err(error) if is_damage(&error) => empty(&writing, &error)?,
            prepared => prepared?,
        }
        let reading = connect()?;
        reading.execute_batch(SETTINGS)?;
        Ok(Self { reading: Mutex::new(reading), writing: Mutex::new(writing), beside })
    }

    /// Writes one page as it is, without waiting for other processes.
    fn try_write(&self) -> rusqlite::Result<()> {
        let writing = self.writing.lock();
        writing.busy_timeout(Duration::ZERO)?;
        let written = writing.execute_batch("PRAGMA user_version = 1");
        writing.busy_timeout(BUSY)?;
        match written {
            // Another process is writing, or the next job will fill the catalog anew.
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy) || is_damage(&error) => Ok(()),
            written => written,
        }
    }
}

fn prepare(connection: &Connection) -> rusqlite::Result<()> {
    connection.set_prepared_statement_cache_capacity(32);
    connection.execute_batch(SETTINGS)?;
    if connection.query_row("PRAGMA user_version", [], |row| row.get::<_, i64>(0))? == 1 {
        return Ok(());
    }
    // There is nothing to lose yet, so nothing is synced.
    connection.execute_batch("PRAGMA synchronous = OFF; PRAGMA auto_vacuum = INCREMENTAL")?;
    // This change does not wait for another process that makes the same. Either's counts for both.
    if let Err(error) = connection.execute_batch("PRAGMA journal_mode = WAL") {
        tracing::debug!(%error, "the catalog's log was not switched on");
    }
    connection.execute_batch(&format!("BEGIN IMMEDIATE; {TABLES} COMMIT; {SETTINGS}"))
}

/// Whether the file is at fault, and not the disk or another process.
fn is_damage(error: &rusqlite::Error) -> bool {
    let is_of_file = |code| matches!(code, ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase | ErrorCode::Unknown);
    error.sqlite_error_code().is_none_or(is_of_file)
}

/// Starts anew in the same file, which other processes may have open.
fn empty(connection: &Connection, why: &rusqlite::Error) -> rusqlite::Result<()> {
    tracing::warn!(%why, "the catalog is damaged, and is filled again from the cluster");
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_RESET_DATABASE, true)?;
    let emptied = connection.execute_batch("VACUUM");
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_RESET_DATABASE, false)?;
    emptied.and_then(|()| prepare(connection))
}

#[cfg(test)]
mod tests;
