//! Reads and writes the JSON *state files* that a computer's devices share in a vault's folder.
//!
//! The agent, the web UI and commands may change them concurrently, so each change holds a lock. A damaged file never
//! stops a backup. See LOCAL-STATE.md, "A computer's notes", for the layout.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use potluck_sys::durable;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::home::VaultFolder;

const LOCK: &str = "notes.lock";

/// A change holds the lock for one sync, for which a disk may have to spin up.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The contents of a state file. A missing file is read as the default value.
pub(crate) trait StateFile: Default + Clone + PartialEq + Serialize + DeserializeOwned {
    /// The file's name.
    const NAME: &str;

    /// Whether the file holds decisions of the user. A damaged file of that kind is saved as `NAME.damaged` before it
    /// is replaced. Everything else can be rebuilt automatically.
    const IS_DECISION: bool;

    /// Returns the value to use if the file is damaged.
    fn when_damaged() -> Self {
        Self::default()
    }
}

impl VaultFolder {
    /// Reads a state file. Returns `None` if it is damaged or cannot be read.
    pub(crate) fn read_state<T: StateFile>(&self) -> Option<T> {
        parse_state(self).inspect_err(|error| tracing::warn!(%error, "{} cannot be read", T::NAME)).ok()?
    }

    /// Returns the file's path if it is damaged or cannot be read.
    pub(crate) fn unreadable_state<T: StateFile>(&self) -> Option<PathBuf> {
        self.read_state::<T>().is_none().then(|| self.shared_dir().join(T::NAME))
    }

    /// Applies `change` under the lock, and writes the file only if the value has changed. So a damaged file of
    /// decisions stays, and keeps being reported, until the user makes a new decision.
    pub(crate) fn change_state<T: StateFile, R>(&self, change: impl FnOnce(&mut T) -> R) -> io::Result<R> {
        // Locking fails on a read-only disk, which matters only if there is something to write.
        let lock = lock_states(self);
        let parsed = if T::IS_DECISION { parse_state(self)? } else { self.read_state() };
        let is_damaged = parsed.is_none();
        let old = parsed.unwrap_or_else(T::when_damaged);
        let mut new = old.clone();
        let result = change(&mut new);
        if new != old {
            let _lock = lock?;
            let path = self.shared_dir().join(T::NAME);
            if is_damaged && T::IS_DECISION {
                fs::copy(&path, path.with_extension("damaged"))?;
            }
            durable::replace(&path, &serde_json::to_vec(&new)?)?;
        }
        Ok(result)
    }
}

/// Reads and parses a state file. Returns `None` if it is damaged.
fn parse_state<T: StateFile>(folder: &VaultFolder) -> io::Result<Option<T>> {
    let Some(bytes) = durable::read(&folder.shared_dir().join(T::NAME))? else { return Ok(Some(T::default())) };
    Ok(serde_json::from_slice(&bytes).inspect_err(|error| tracing::warn!(%error, "{} is damaged", T::NAME)).ok())
}

fn lock_states(folder: &VaultFolder) -> io::Result<File> {
    let file = durable::open(&folder.shared_dir().join(LOCK))?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(error)) => return Err(error),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => std::thread::sleep(LOCK_POLL_INTERVAL),
            Err(TryLockError::WouldBlock) => {
                return Err(io::Error::new(io::ErrorKind::TimedOut, format!("another program holds {LOCK}")));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local::choices::UserChoices;
    use crate::local::home::Home;

    fn vault_in(folder: &tempfile::TempDir) -> VaultFolder {
        let vault = Home::at(folder.path().into()).vault("default").unwrap();
        vault.make().unwrap();
        vault
    }

    #[test]
    fn concurrent_changes_all_count() {
        let folder = tempfile::tempdir().unwrap();
        let vault = &vault_in(&folder);
        std::thread::scope(|scope| {
            for number in 0..8 {
                scope.spawn(move || {
                    UserChoices::change(vault, |it| _ = it.rotating_folders.insert(number.to_string())).unwrap()
                });
            }
        });
        assert_eq!(UserChoices::of(vault).rotating_folders.len(), 8);
    }

    #[test]
    fn a_damaged_decision_file_stays_until_the_next_change() {
        let folder = tempfile::tempdir().unwrap();
        let vault = &vault_in(&folder);
        fs::write(vault.path().join("choices.json"), "{").unwrap();
        UserChoices::change(vault, |it| it.accepted_gaps.clear()).unwrap();
        assert!(vault.unreadable_state::<UserChoices>().is_some() && UserChoices::of(vault).forbids_retention);
        UserChoices::change(vault, |it| it.restores_only = true).unwrap();
        assert_eq!(vault.unreadable_state::<UserChoices>(), None);
        assert!(UserChoices::of(vault).forbids_retention);
        assert_eq!(fs::read(vault.path().join("choices.damaged")).unwrap(), b"{");
    }
}
