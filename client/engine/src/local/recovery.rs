//! What backups and `status` must know of this computer's recovery. The module `recovery` writes these files.

use std::path::PathBuf;

use potluck_proto::id::DeviceId;
use potluck_sys::durable;
use serde::{Deserialize, Serialize};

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
    pub(crate) plan: PlanStanding,
    /// Files that a later backup has brought, and whose places were taken. Nobody was watching then.
    pub(crate) late_conflicts: u64,
}

/// The same for its plan.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct PlanStanding {
    pub(crate) host: String,
    devices: Vec<String>,
    is_stolen: bool,
    pub(crate) unasked_loss: Option<UnaskedLoss>,
}

/// The large losses that a backup had suffered, which came back without a question.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct UnaskedLoss {
    pub(crate) files: u64,
    /// The id of the last backup before them.
    pub(crate) before: String,
}

pub(crate) fn recovery_file(folder: &VaultFolder) -> PathBuf {
    folder.of_computer().join("recovery.json")
}

pub(crate) fn shut_out_file(folder: &VaultFolder) -> PathBuf {
    folder.of_computer().join("recovery.shut-out")
}

/// `None` if there has been no recovery. One that cannot be read has not ended, and its next run says why.
pub(crate) fn recovery_standing(folder: &VaultFolder) -> Option<RecoveryStanding> {
    let bytes = durable::read(&recovery_file(folder)).transpose()?;
    Some(bytes.ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default())
}

/// The devices of the computer whose files this one has taken over, unless that was stolen.
pub(crate) fn predecessors(folder: &VaultFolder) -> Vec<DeviceId> {
    let plan = recovery_standing(folder).unwrap_or_default().plan;
    plan.devices.iter().filter(|_| !plan.is_stolen).flat_map(|id| id.parse()).collect()
}

/// The files that the recovery has ended without.
pub(crate) fn unrecovered(folder: &VaultFolder) -> Gaps {
    recovery_standing(folder).unwrap_or_default().gaps
}
