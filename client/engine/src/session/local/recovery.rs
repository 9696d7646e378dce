//! What backups and `status` must know of this computer's recovery. The module `recovery` writes these files.

use std::path::PathBuf;

use potluck_proto::durable;
use serde::Deserialize;

use super::home::VaultFolder;
use crate::vault::gaps::Gaps;

/// The fields of `recovery.json` that say what is still missing.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct RecoveryStanding {
    pub(crate) ended_ms: Option<u64>,
    pub(crate) provisional_ms: Option<u64>,
    pub(crate) gaps: Gaps,
    /// It waits for the last backup of the computer that this one replaces.
    pub(crate) handover: Option<serde::de::IgnoredAny>,
}

impl VaultFolder {
    pub(crate) fn recovery_file(&self) -> PathBuf {
        self.of_computer().join("recovery.json")
    }

    pub(crate) fn shut_out_file(&self) -> PathBuf {
        self.of_computer().join("recovery.shut-out")
    }

    /// `None` if there has been no recovery. One that cannot be read has not ended, and its next run says why.
    pub(crate) fn recovery_standing(&self) -> Option<RecoveryStanding> {
        let bytes = durable::read(&self.recovery_file()).transpose()?;
        Some(bytes.ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default())
    }

    /// The files that the recovery has ended without.
    pub(crate) fn unrecovered(&self) -> Gaps {
        self.recovery_standing().unwrap_or_default().gaps
    }
}
