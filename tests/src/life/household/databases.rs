//! Two SQLite databases that a program keeps open, one in each journal mode.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::Connection;

/// The program keeps so many rows.
const ROWS: i64 = 60;

pub(super) struct Database {
    pub(super) path: PathBuf,
    connection: Connection,
}

impl Database {
    pub(super) fn both(folder: &Path) -> rusqlite::Result<[Self; 2]> {
        let open = |mode: &str| -> rusqlite::Result<Self> {
            let path = folder.join(format!("{mode}.sqlite"));
            let connection = Connection::open(&path)?;
            connection.execute_batch(&format!(
                "PRAGMA journal_mode = {mode}; PRAGMA synchronous = off; PRAGMA wal_autocheckpoint = 8;
                 PRAGMA cache_size = 1; CREATE TABLE mail (id INTEGER PRIMARY KEY, subject TEXT UNIQUE, body BLOB); BEGIN"
            ))?;
            Ok(Self { path, connection })
        };
        Ok([open("wal")?, open("delete")?])
    }

    /// Commits the open transaction, and leaves the next one half done.
    pub(super) fn write(&self) -> rusqlite::Result<()> {
        self.connection.execute_batch(&format!(
            "COMMIT; BEGIN; DELETE FROM mail WHERE id <= (SELECT max(id) FROM mail) - {ROWS};
             INSERT INTO mail (subject, body) SELECT 'mail ' || coalesce(max(id), 0), zeroblob(9000) FROM mail"
        ))
    }

    /// The newest committed row.
    pub(super) fn committed(&self) -> rusqlite::Result<i64> {
        Ok((newest(&self.connection)? - 1).max(0))
    }
}

fn newest(connection: &Connection) -> rusqlite::Result<i64> {
    connection.query_row("SELECT coalesce(max(id), 0) FROM mail", [], |row| row.get(0))
}

/// Whether a restored database is sound, and has the rows up to `committed`.
pub(super) fn is_sound(path: &Path, committed: i64) -> bool {
    let check = || -> rusqlite::Result<bool> {
        let connection = Connection::open(path)?;
        connection.busy_timeout(Duration::ZERO)?;
        let result: String = connection.query_row("PRAGMA integrity_check", [], |row| row.get(0))?;
        Ok(result == "ok" && newest(&connection)? >= committed)
    };
    path.exists() && check().unwrap_or(false)
}
