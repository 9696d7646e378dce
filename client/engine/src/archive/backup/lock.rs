//! A lock file that allows only one backup of the same paths at a time.
//!
//! Two concurrent backups would both upload all new data, and together exceed the bandwidth limit.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::archive::error::StoreError;
use crate::archive::report::{Event, Reporter};
use crate::local::home::{HomeError, VaultFolder};
use crate::os::FileIdentity;
use crate::os::metadata::{fstat, share};

/// How long a backup waits for the lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The lock on one list of paths in one vault. It is released on drop, or when the process ends.
pub(super) struct BackupLock {
    path: PathBuf,
    _lock: File,
}

impl BackupLock {
    /// Takes the lock for these paths. If another backup holds it, this reports that and waits up to `LOCK_TIMEOUT`.
    pub(super) async fn acquire(
        folder: &VaultFolder,
        paths: &[Bytes],
        reporter: &dyn Reporter,
    ) -> Result<Self, StoreError> {
        let path = folder.path().join(format!("backup-{}.lock", &blake3::hash(&paths.join(&0)).to_hex()[..16]));
        let mut waiting_since = None;
        loop {
            if let Some(lock) = lock(&path).map_err(|error| StoreError::Lock(path.clone(), error))? {
                return Ok(Self { path, _lock: lock });
            }
            let since = waiting_since.get_or_insert_with(|| {
                reporter.report(Event::WaitingForLock);
                Instant::now()
            });
            if since.elapsed() > LOCK_TIMEOUT {
                return Err(StoreError::Busy(HomeError::Busy(folder.name().into()).into()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl Drop for BackupLock {
    fn drop(&mut self) {
        // A leftover file does no harm: only its lock counts.
        let _ = fs::remove_file(&self.path);
    }
}

/// Locks the file, and creates it if necessary. Returns `None` if another process holds it, or has just removed it.
fn lock(path: &Path) -> io::Result<Option<File>> {
    // Read access is enough to lock. `share` makes a new file readable by all, so that a lock file that root has
    // created does not block other users.
    let created = File::create_new(path).inspect(share);
    let file = match created {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            match File::options().write(true).open(path).or_else(|_| File::open(path)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
                existing => existing?,
            }
        }
        created => created?,
    };
    match file.try_lock() {
        // The last holder may have removed it since it was opened.
        Ok(()) => Ok((fstat(&file)?.nlink() > 0).then_some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}
