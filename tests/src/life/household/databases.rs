//! Two SQLite databases, in WAL and rollback-journal mode, that a simulated mail program writes to during backups. The
//! household simulation checks that their restored copies are consistent.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use rusqlite::{Connection, ffi};

use crate::life::desk::set_date;

/// The number of recent rows that the program keeps.
const ROWS: i64 = 60;

pub(super) struct Database {
    pub(super) path: PathBuf,
    connection: Connection,
    /// The newest committed row. It is cached, because a query would give the WAL index the real modification time.
    pub(super) committed: Cell<i64>,
}

impl Database {
    pub(super) fn both(folder: &Path) -> rusqlite::Result<[Self; 2]> {
        let open = |mode: &str| -> rusqlite::Result<Self> {
            let path = folder.join(format!("{mode}.sqlite"));
            seed_salts(0);
            let connection = Connection::open(&path)?;
            connection.execute_batch(&format!(
                "PRAGMA journal_mode = {mode}; PRAGMA synchronous = off; PRAGMA wal_autocheckpoint = 8;
                 PRAGMA cache_size = 1; CREATE TABLE mail (id INTEGER PRIMARY KEY, subject TEXT UNIQUE, body BLOB); BEGIN"
            ))?;
            Ok(Self { path, connection, committed: Cell::new(0) })
        };
        Ok([open("wal")?, open("delete")?])
    }

    /// Commits the open transaction, and leaves the next one half done.
    pub(super) fn write(&self) -> anyhow::Result<()> {
        let row = newest(&self.connection)?;
        seed_salts(row);
        self.connection.execute_batch(&format!(
            "COMMIT; BEGIN; DELETE FROM mail WHERE id <= (SELECT max(id) FROM mail) - {ROWS};
             INSERT INTO mail (subject, body) SELECT 'mail ' || coalesce(max(id), 0), zeroblob(9000) FROM mail"
        ))?;
        self.committed.set(row);
        for ending in ["sqlite", "sqlite-wal", "sqlite-shm", "sqlite-journal"] {
            let file = self.path.with_extension(ending);
            let Ok(modified) = file.metadata().and_then(|it| it.modified()) else { continue };
            // An unchanged file keeps its time. The index is memory-mapped, so only some writes to it update its time.
            if ending == "sqlite-shm" || modified > UNIX_EPOCH + Duration::from_secs(row.cast_unsigned()) {
                set_date(&file, row.cast_unsigned())?;
            }
        }
        Ok(())
    }
}

/// Seeds the WAL's random salts. SQLite has one generator per process, so a run is reproducible only if it is the only
/// one in its process.
#[expect(unsafe_code, reason = "rusqlite has no call for it")]
fn seed_salts(row: i64) {
    // SAFETY: this operation takes an int and a connection, which may be null. It only reseeds the generator.
    unsafe {
        ffi::sqlite3_test_control(ffi::SQLITE_TESTCTRL_PRNG_SEED, row as i32 + 1, std::ptr::null_mut::<ffi::sqlite3>());
    }
}

fn newest(connection: &Connection) -> rusqlite::Result<i64> {
    connection.query_row("SELECT coalesce(max(id), 0) FROM mail", [], |row| row.get(0))
}

/// Returns whether a restored database passes the integrity check and has the rows up to `committed`.
pub(super) fn is_sound(path: &Path, committed: i64) -> bool {
    let check = || -> rusqlite::Result<bool> {
        let connection = Connection::open(path)?;
        connection.busy_timeout(Duration::ZERO)?;
        let result: String = connection.query_row("PRAGMA integrity_check", [], |row| row.get(0))?;
        Ok(result == "ok" && newest(&connection)? >= committed)
    };
    path.exists() && check().unwrap_or(false)
}
