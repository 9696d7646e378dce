//! The one reader and writer of the JSON files that a computer's devices share in a vault's folder.
//!
//! The agent, the page and commands change them at the same time, so each change holds a lock. A damaged file never
//! stops a backup. Layout: LOCAL-STATE.md, "A computer's notes".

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
const LOCK_DEADLINE: Duration = Duration::from_secs(60);
const LOCK_PAUSE: Duration = Duration::from_millis(5);

/// The contents of such a file. The default stands for a missing one.
pub(crate) trait StateFile: Default + Clone + PartialEq + Serialize + DeserializeOwned {
    const NAME: &str;

    /// Whether it holds what a person has decided. Potluck can find everything else out again.
    const IS_DECISION: bool;

    /// What stands for a damaged file.
    fn when_damaged() -> Self {
        Self::default()
    }
}

impl VaultFolder {
    /// `None` if the file is damaged, or cannot be read.
    pub(crate) fn read_state<T: StateFile>(&self) -> Option<T> {
        parse_state(self).inspect_err(|error| tracing::warn!(%error, "{} cannot be read", T::NAME)).ok()?
    }

    /// The file's path, if it is damaged or cannot be read.
    pub(crate) fn unreadable_state<T: StateFile>(&self) -> Option<PathBuf> {
        self.read_state::<T>().is_none().then(|| self.of_computer().join(T::NAME))
    }

    /// Writes only if `change` changes something. So a damaged decision stays in sight until a person decides anew.
    pub(crate) fn change_state<T: StateFile, R>(&self, change: impl FnOnce(&mut T) -> R) -> io::Result<R> {
        // A disk that is read-only has no lock, which matters only if there is something to write.
        let lock = lock_states(self);
        let parsed = if T::IS_DECISION { parse_state(self)? } else { self.read_state() };
        let is_damaged = parsed.is_none();
        let old = parsed.unwrap_or_else(T::when_damaged);
        let mut new = old.clone();
        let result = change(&mut new);
        if new != old {
            let _lock = lock?;
            let path = self.of_computer().join(T::NAME);
            if is_damaged && T::IS_DECISION {
                fs::copy(&path, path.with_extension("damaged"))?;
            }
            durable::replace(&path, &serde_json::to_vec(&new)?)?;
        }
        Ok(result)
    }
}

/// `None` if the file is damaged.
fn parse_state<T: StateFile>(folder: &VaultFolder) -> io::Result<Option<T>> {
    let Some(bytes) = durable::read(&folder.of_computer().join(T::NAME))? else { return Ok(Some(T::default())) };
    Ok(serde_json::from_slice(&bytes).inspect_err(|error| tracing::warn!(%error, "{} is damaged", T::NAME)).ok())
}

fn lock_states(folder: &VaultFolder) -> io::Result<File> {
    let file = durable::open(&folder.of_computer().join(LOCK))?;
    let deadline = Instant::now() + LOCK_DEADLINE;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(error)) => return Err(error),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => std::thread::sleep(LOCK_PAUSE),
            Err(TryLockError::WouldBlock) => {
                return Err(io::Error::new(io::ErrorKind::TimedOut, format!("another program holds {LOCK}")));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local::choices::Choices;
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
                scope.spawn(move || Choices::change(vault, |it| _ = it.rotating.insert(number.to_string())).unwrap());
            }
        });
        assert_eq!(Choices::of(vault).rotating.len(), 8);
    }

    #[test]
    fn a_damaged_decision_stays_until_a_person_decides_anew() {
        let folder = tempfile::tempdir().unwrap();
        let vault = &vault_in(&folder);
        fs::write(vault.path().join("choices.json"), "{").unwrap();
        Choices::change(vault, |it| it.accepted.clear()).unwrap();
        assert!(vault.unreadable_state::<Choices>().is_some() && Choices::of(vault).keeps_all);
        Choices::change(vault, |it| it.restores_only = true).unwrap();
        assert_eq!(vault.unreadable_state::<Choices>(), None);
        assert!(Choices::of(vault).keeps_all);
        assert_eq!(fs::read(vault.path().join("choices.damaged")).unwrap(), b"{");
    }
}
