//! The catalog: a local cache of the vault's metadata, so that a job need not fetch it from the cluster again.
//!
//! It is one SQLite database, shared by all processes on the computer. Nothing is stored only here, and the contents of
//! its records are encrypted and authenticated. So a lost, stale or damaged record is only a cache miss, which costs
//! time or a second upload. No failure of the catalog fails a job. See LOCAL-STATE.md, "Catalog", for the layout.
//!
//! This file opens the database and handles its errors. The submodules make the queries.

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
use self::sealing::RecordCipher;
use super::disk_cache::mark_as_cache;
use crate::os::files::space;
use crate::vault::keys::VaultKeys;

/// The database's file name. A version with different tables must use another name.
const FILE: &str = "1.db";

/// The schema.
///
/// | table | module | a row holds |
/// |---|---|---|
/// | `stripes` | `stripes` | a stripe's id, and some fields of its header |
/// | `sweep` | `stripes` | the newest live set that was applied to the catalog; there is only one row |
/// | `objects` | `objects` | a tree node, chunk list or commit |
/// | `footprints` | `objects` | the byte ranges of stripes that a subtree needs |
/// | `roles` | `chunks` | the state of one device's deduplication index |
/// | `packs` | `chunks` | the locations of some chunks in one stripe |
/// | `chunks` | `chunks` | which pack has a chunk |
/// | `covered` | `chunks` | a subtree whose chunks are all in packs |
/// | `uncommitted` | `chunks` | a stripe that no commit references yet |
/// | `jobs` | `journal` | when a long job last saved its progress |
/// | `notes` | `journal` | a part of that progress |
///
/// In every table, `stripe` is the first eight bytes of a stripe's id, `role` selects one of the computer's devices,
/// `name` is a keyed hash, and `sealed` is an encrypted record.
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

/// Each of the two connections caches 8 MiB. The write-ahead log is checkpointed and synced at 32 MiB.
const SETTINGS: &str = "
    PRAGMA synchronous = NORMAL; PRAGMA cache_size = -8192; PRAGMA temp_store = MEMORY;
    PRAGMA wal_autocheckpoint = 8192; PRAGMA journal_size_limit = 33554432; PRAGMA cell_size_check = ON;";

/// How long to wait for another process's write.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

/// The catalog stops growing once its disk has less than this many bytes free, and also less than a tenth.
const MIN_FREE_BYTES: u64 = 128 << 20;

/// A vault's catalog on this computer. The database is opened or created on first use. All calls block.
pub(crate) struct Catalog {
    folder: PathBuf,
    cipher: RecordCipher,
    /// Holds `None` if the catalog is disabled or could not be opened.
    database: OnceLock<Option<Database>>,
    /// The first failure to use the catalog, which is reported to the user.
    first_fault: OnceLock<CatalogFault>,
    /// Whether this session has emptied the database after corruption. It does so only once.
    was_reset: AtomicBool,
    /// Whether this session has synced the database's main file, which it does only once.
    is_main_file_synced: AtomicBool,
}

/// The open database.
struct Database {
    /// With two connections, a read never waits for a write.
    reading: Mutex<Connection>,
    writing: Mutex<Connection>,
    /// The folder's `CACHEDIR.TAG`, which serves to query the disk's free space. A second handle of the database itself
    /// would not do, because closing it would drop SQLite's locks.
    cachedir_tag: File,
}

type OpenError = Box<dyn std::error::Error>;

impl Catalog {
    pub(crate) fn new(folder: PathBuf, keys: &VaultKeys) -> Self {
        Self {
            folder,
            cipher: RecordCipher::new(&keys.content, &[]),
            database: OnceLock::new(),
            first_fault: OnceLock::new(),
            was_reset: false.into(),
            is_main_file_synced: false.into(),
        }
    }

    /// Disables the catalog, for a session that reads its vault from a local disk anyway.
    pub(crate) fn disable(&self) {
        self.database.get_or_init(|| None);
    }

    /// Returns the first fault that this session's jobs have encountered.
    pub(crate) fn first_fault(&self) -> Option<&CatalogFault> {
        self.first_fault.get()
    }

    /// Tests whether the catalog can be written now, and returns the fault if not. Faults are tested for instead of
    /// being saved when they occur, because a full disk could not store them.
    pub(crate) fn probe(&self) -> Option<CatalogFault> {
        if let Some(database) = self.database() {
            return self.probe_database(database);
        }
        // Opening failed earlier in this session, but the cause may be gone by now.
        match Database::open(&self.folder) {
            Ok(database) => self.probe_database(&database),
            Err(error) => Some(self.classify_error(&error)),
        }
    }

    fn probe_database(&self, database: &Database) -> Option<CatalogFault> {
        if is_nearly_full(&database.cachedir_tag) {
            return Some(self.disk_full());
        }
        database.try_write().err().map(|error| self.classify_error(&error))
    }

    /// Makes all records so far survive a power cut.
    pub(crate) fn sync(&self) -> io::Result<()> {
        let Some(database) = self.database() else { return Ok(()) };
        // A new database's main file has not been synced, and the log is useless without it. Only SQLite may open that
        // file, so a checkpoint does the sync.
        if !self.is_main_file_synced.swap(true, Ordering::Relaxed) {
            let checkpoint = database.writing.lock().query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |_| Ok(()));
            checkpoint.map_err(io::Error::other)?;
        }
        durable::sync_data(&File::options().write(true).open(self.folder.join(format!("{FILE}-wal")))?)
    }

    fn disk_full(&self) -> CatalogFault {
        CatalogFault::DiskFull { folder: self.folder.clone() }
    }

    /// Classifies an error. The free space is checked, because a full disk causes many kinds of errors that do not
    /// mention it.
    fn classify_error(&self, error: &dyn std::fmt::Display) -> CatalogFault {
        let existing_folder = self.folder.ancestors().find_map(|folder| File::open(folder).ok());
        if existing_folder.is_some_and(|folder| is_nearly_full(&folder)) {
            return self.disk_full();
        }
        CatalogFault::Unusable { folder: self.folder.clone(), why: error.to_string() }
    }

    /// Returns the database, which the first call opens.
    fn database(&self) -> Option<&Database> {
        let open = || Database::open(&self.folder).inspect_err(|error| self.record_error(error)).ok();
        self.database.get_or_init(open).as_ref()
    }

    /// Runs a query. Returns `None` if it finds no row or fails.
    fn read<T>(&self, query: impl FnOnce(&Connection) -> rusqlite::Result<T>) -> Option<T> {
        let found = query(&self.database()?.reading.lock());
        found.map_err(|error| self.handle_error(&error)).ok()
    }

    /// Makes a change that adds records, unless the disk is nearly full.
    fn write_if_space<T>(&self, change: impl FnOnce(&Connection) -> rusqlite::Result<T>) -> Option<T> {
        if is_nearly_full(&self.database()?.cachedir_tag) {
            self.record_fault(self.disk_full());
            return None;
        }
        self.write(change)
    }

    /// Makes a change in one transaction.
    fn write<T>(&self, change: impl FnOnce(&Connection) -> rusqlite::Result<T>) -> Option<T> {
        let result = self.database()?.write_in_transaction(change);
        result.map_err(|error| self.handle_error(&error)).ok()
    }

    /// Handles a database error. The first sign of corruption resets the database; other errors are recorded as faults.
    fn handle_error(&self, error: &rusqlite::Error) {
        if *error == rusqlite::Error::QueryReturnedNoRows {
            return;
        }
        let is_first_corruption = is_corruption(error) && !self.was_reset.swap(true, Ordering::Relaxed);
        if !is_first_corruption {
            self.record_error(error);
            return;
        }
        let Some(database) = self.database() else { return };
        let reset_result = reset_database(&database.writing.lock(), error);
        if let Err(error) = reset_result {
            self.record_error(&error);
        }
    }

    /// Records an error as a fault. Only the session's first fault is logged.
    pub(crate) fn record_error(&self, error: &dyn std::fmt::Display) {
        self.record_fault(self.classify_error(error));
    }

    fn record_fault(&self, fault: CatalogFault) {
        self.first_fault.get_or_init(|| {
            tracing::warn!("{fault}");
            fault
        });
    }
}

fn is_nearly_full(any_file_on_disk: &File) -> bool {
    space(any_file_on_disk).is_ok_and(|(size, free)| free < MIN_FREE_BYTES.min(size / 10))
}

impl Database {
    /// Opens or creates the database in `folder`. A corrupt one is emptied.
    fn open(folder: &Path) -> Result<Self, OpenError> {
        durable::make_inner_folder(folder)?;
        let cachedir_tag = mark_as_cache(folder)?;
        let path = folder.join(FILE);
        if !path.exists() {
            // Create the file first: SQLite would neither make it private nor give it to the folder's owner.
            durable::open(&path)?;
        }
        let connect = || {
            Connection::open(&path).and_then(|connection| connection.busy_timeout(BUSY_TIMEOUT).map(|()| connection))
        };
        let writing = connect()?;
        match prepare(&writing) {
            Err(error) if is_corruption(&error) => reset_database(&writing, &error)?,
            prepared => prepared?,
        }
        let reading = connect()?;
        reading.execute_batch(SETTINGS)?;
        Ok(Self { reading: Mutex::new(reading), writing: Mutex::new(writing), cachedir_tag })
    }

    fn write_in_transaction<T>(&self, change: impl FnOnce(&Connection) -> rusqlite::Result<T>) -> rusqlite::Result<T> {
        let mut connection = self.writing.lock();
        let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
        let result = change(&transaction)?;
        transaction.commit()?;
        Ok(result)
    }

    /// Rewrites one page unchanged, without waiting for other processes.
    fn try_write(&self) -> rusqlite::Result<()> {
        let writing = self.writing.lock();
        writing.busy_timeout(Duration::ZERO)?;
        let written = writing.execute_batch("PRAGMA user_version = 1");
        writing.busy_timeout(BUSY_TIMEOUT)?;
        match written {
            // Neither is a fault: another process is writing, or the next job will rebuild the catalog.
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy) || is_corruption(&error) => Ok(()),
            written => written,
        }
    }
}

/// Applies the connection settings, and creates the tables if the database is new.
fn prepare(connection: &Connection) -> rusqlite::Result<()> {
    connection.set_prepared_statement_cache_capacity(32);
    connection.execute_batch(SETTINGS)?;
    // `TABLES` sets the version to 1. A new database has 0.
    if connection.query_row("PRAGMA user_version", [], |row| row.get::<_, i64>(0))? == 1 {
        return Ok(());
    }
    // There is nothing to lose yet, so nothing is synced.
    connection.execute_batch("PRAGMA synchronous = OFF; PRAGMA auto_vacuum = INCREMENTAL")?;
    // This pragma fails instead of waiting if another process is making the same change, which then applies to both.
    if let Err(error) = connection.execute_batch("PRAGMA journal_mode = WAL") {
        tracing::debug!(%error, "the catalog's log was not switched on");
    }
    connection.execute_batch(&format!("BEGIN IMMEDIATE; {TABLES} COMMIT; {SETTINGS}"))
}

/// Returns whether the error indicates a corrupt database, rather than a problem with the disk or another process.
fn is_corruption(error: &rusqlite::Error) -> bool {
    match error.sqlite_error_code() {
        Some(code) => matches!(code, ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase | ErrorCode::Unknown),
        // The error arose outside SQLite, as when a damaged row has a value of the wrong type.
        None => true,
    }
}

/// Empties the database in place, because other processes may have the file open.
fn reset_database(connection: &Connection, why: &rusqlite::Error) -> rusqlite::Result<()> {
    tracing::warn!(%why, "the catalog is damaged, and is filled again from the cluster");
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_RESET_DATABASE, true)?;
    let reset = connection.execute_batch("VACUUM");
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_RESET_DATABASE, false)?;
    reset.and_then(|()| prepare(connection))
}

#[cfg(test)]
mod tests;
