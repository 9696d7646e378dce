//! Which nightly backups this very computer has made, and what it has learnt of a twin or a successor.
//!
//! The nightly backup writes this file. Reading it asks nobody, so it still answers once the key is revoked.
//! Layout: FORMAT.md, "A computer's set-up".

use std::io;

use serde::{Deserialize, Serialize};

use super::home::VaultFolder;
use super::state_file::StateFile;
use crate::vault::setup::Trail;

/// A twin that has not backed up for so many milliseconds is out of use.
const TWIN_LIFE_MS: u64 = 30 * 86_400_000;

/// Another computer that backs up with this one's key. Times are milliseconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Twin {
    /// Its name, which may be this computer's too.
    pub host: String,
    /// When it was noticed.
    pub since_ms: u64,
    /// Its last backup.
    pub last_ms: u64,
}

/// Another computer has replaced this one, and this one has made its last backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retired {
    /// The other computer's name.
    pub successor: String,
    /// The time of that backup, in milliseconds since 1970.
    pub since_ms: u64,
}

/// This computer among those that have had its key or its files. Its nightly device shares it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lineage {
    pub(crate) trail: Trail,
    pub(crate) twin: Option<Twin>,
    /// The nightly run does nothing while this is set.
    pub retired: Option<Retired>,
}

impl StateFile for Lineage {
    const NAME: &str = "lineage.json";
    const IS_DECISION: bool = false;
}

impl Lineage {
    /// That of a vault. If the file is missing or damaged, the next backups find it all out again.
    #[must_use]
    pub fn of(vault: &VaultFolder) -> Self {
        vault.read_state().unwrap_or_default()
    }

    /// The twin, unless it has stopped backing up.
    #[must_use]
    pub fn twin(&self, now_ms: u64) -> Option<&Twin> {
        self.twin.as_ref().filter(|twin| now_ms.abs_diff(twin.last_ms) < TWIN_LIFE_MS)
    }

    pub(crate) fn write(&self, vault: &VaultFolder) -> io::Result<()> {
        vault.change_state(|saved: &mut Self| saved.clone_from(self))
    }

    /// Forgets the twin and the successor, as this computer no longer backs up with its former key.
    pub fn part_with_key(vault: &VaultFolder) -> io::Result<()> {
        // The trail stays: it shows a former twin that this computer has gone on with another key.
        vault.change_state(|saved: &mut Self| {
            saved.twin = None;
            saved.retired = None;
        })
    }
}
