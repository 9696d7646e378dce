//! `lineage.json`: which scheduled backups this computer has made itself, and whether it has a *twin* (another computer
//! that backs up with the same key, such as a clone) or a *successor* (a computer that has replaced it).
//!
//! The nightly backup writes this file. Reading it contacts no node, so it still works once the key is revoked. See
//! FORMAT.md, "A computer's set-up", for the layout.

use std::io;

use potluck_proto::time_units::DAY_MS;
use serde::{Deserialize, Serialize};

use super::home::VaultFolder;
use super::state_file::StateFile;
use crate::vault::setup::BackupTimes;

/// A twin that has not backed up for this many milliseconds counts as out of use.
const TWIN_LIFE_MS: u64 = 30 * DAY_MS;

/// Another computer that backs up with this one's key. Times are milliseconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Twin {
    /// Its host name, which may be the same as this computer's.
    pub(crate) host: String,
    /// When it was first detected.
    pub(crate) since_ms: u64,
    /// When it last backed up.
    pub(crate) last_ms: u64,
}

/// Records that another computer has replaced this one, and that this one has made its last backup, so it is *retired*.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retirement {
    /// The other computer's name.
    pub(crate) successor: String,
    /// The time of that backup, in milliseconds since 1970.
    pub(crate) since_ms: u64,
}

/// This computer's *lineage*: its relation to others that have had its key or its files. Its main device and the device
/// for its scheduled backups share the file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ComputerLineage {
    /// The times of the scheduled backups that this computer has made. A backup with its key at another time is a
    /// twin's.
    #[serde(rename = "trail")]
    pub(crate) own_backup_times: BackupTimes,
    pub(crate) twin: Option<Twin>,
    /// The nightly run does nothing while this is set.
    pub retired: Option<Retirement>,
}

impl StateFile for ComputerLineage {
    const NAME: &str = "lineage.json";
    const IS_DECISION: bool = false;
}

impl ComputerLineage {
    /// Loads a vault's lineage. If the file is missing or damaged, the next backups rebuild it.
    #[must_use]
    pub fn of(vault: &VaultFolder) -> Self {
        vault.read_state().unwrap_or_default()
    }

    /// Returns the twin, unless it has stopped backing up.
    #[must_use]
    pub(crate) fn twin(&self, now_ms: u64) -> Option<&Twin> {
        self.twin.as_ref().filter(|twin| now_ms.abs_diff(twin.last_ms) < TWIN_LIFE_MS)
    }

    pub(crate) fn write(&self, vault: &VaultFolder) -> io::Result<()> {
        vault.change_state(|saved: &mut Self| saved.clone_from(self))
    }

    /// Forgets the twin and the successor. Call this when the computer stops backing up with its former key.
    pub fn reset_for_new_key(vault: &VaultFolder) -> io::Result<()> {
        // `own_backup_times` stays. From it, a former twin can see that this computer has continued with another key.
        vault.change_state(|saved: &mut Self| {
            saved.twin = None;
            saved.retired = None;
        })
    }
}
