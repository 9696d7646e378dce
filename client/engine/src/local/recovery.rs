//! Reads the state of this computer's recovery (the restore of a lost or replaced computer's files), as far as backups
//! and `status` need it. `crate::recovery` writes these files.

use std::path::PathBuf;

use potluck_proto::id::DeviceId;
use potluck_sys::durable;
use serde::{Deserialize, Serialize};

use super::home::VaultFolder;
use crate::vault::gaps::Gaps;

/// The fields of `recovery.json` that say what is still missing.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct RecoveryStatus {
    /// When the recovery ended, in milliseconds since 1970; `None` while it is unfinished.
    pub(crate) ended_ms: Option<u64>,
    /// Set if the recovery's plan is *provisional*, because a newer backup of the old computer may still appear. The
    /// value is when the plan was made, in milliseconds since 1970.
    #[serde(rename = "provisional_ms")]
    pub(crate) provisional_plan_made_ms: Option<u64>,
    /// The files that it could not restore.
    pub(crate) gaps: Gaps,
    /// Present while the recovery waits for the last backup of the computer that this one replaces. Its contents do not
    /// matter here.
    pub(crate) handover: Option<serde::de::IgnoredAny>,
    pub(crate) plan: RecoveryPlanStatus,
    /// The number of conflicts that arose when the recovery, running unattended, caught up with a newer backup of the
    /// old computer. In each, a file already existed at the restored path, and one of the two versions was put aside.
    pub(crate) late_conflicts: u64,
}

/// The fields of the recovery's plan that are needed here.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct RecoveryPlanStatus {
    /// The host name of the computer that is being recovered.
    pub(crate) host: String,
    /// The ids of that computer's devices.
    devices: Vec<String>,
    /// The user has reported that computer as stolen, so its devices are not trusted.
    is_stolen: bool,
    pub(crate) unasked_loss: Option<UnaskedLoss>,
}

/// Many files had disappeared from the old computer's backups, as after a mass deletion. The recovery has gone on from
/// the backup that lacks them, without asking the user.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct UnaskedLoss {
    /// The number of files that had disappeared.
    #[serde(rename = "files")]
    pub(crate) file_count: u64,
    /// The id of the last backup that still has them.
    #[serde(rename = "before")]
    pub(crate) last_good_snapshot: String,
}

pub(crate) fn recovery_file(folder: &VaultFolder) -> PathBuf {
    folder.shared_dir().join("recovery.json")
}

/// Returns the path of the file that exists while the lost computer's devices have yet to be revoked.
pub(crate) fn pending_revocation_file(folder: &VaultFolder) -> PathBuf {
    folder.shared_dir().join("recovery.shut-out")
}

/// Returns the recovery's status, or `None` if there has been no recovery. An unreadable file counts as an unfinished
/// recovery, whose next run reports the error.
pub(crate) fn recovery_status(folder: &VaultFolder) -> Option<RecoveryStatus> {
    match durable::read(&recovery_file(folder)) {
        Ok(None) => None,
        Ok(Some(bytes)) => Some(serde_json::from_slice(&bytes).unwrap_or_default()),
        Err(_) => Some(RecoveryStatus::default()),
    }
}

/// Returns the devices of the computer whose files this one has taken over, unless that computer was stolen.
pub(crate) fn predecessors(folder: &VaultFolder) -> Vec<DeviceId> {
    let plan = recovery_status(folder).unwrap_or_default().plan;
    if plan.is_stolen {
        return Vec::new();
    }
    plan.devices.iter().flat_map(|id| id.parse()).collect()
}

/// Returns the files that the recovery could not restore.
pub(crate) fn unrecovered(folder: &VaultFolder) -> Gaps {
    recovery_status(folder).unwrap_or_default().gaps
}
