//! Revokes a lost computer's devices after a recovery, and remembers whether to remove the recovery phrase afterwards.
//!
//! Both steps need a quorum, and the revocation needs the phrase. So the task is saved in a file until a nightly run
//! can do it. Nothing is revoked without a quorum: a revocation must be followed by new vault keys, or all devices'
//! backups would stop.
//!
//! A task without devices only rotates the vault's keys, which finishes a revocation that was interrupted.

use std::collections::BTreeSet;
use std::io;

use potluck_sys::durable;
use serde::{Deserialize, Serialize};

use super::computers::BackedUpComputer;
use crate::computers::note_successor;
use crate::local::home::VaultFolder;
use crate::local::recovery;
use crate::session::{Session, SessionError};

/// The saved task of revoking lost computers that were not stolen.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct PendingRevocation {
    /// The ids of their devices.
    devices: BTreeSet<String>,
    /// Whether to lock this computer afterwards, which removes the recovery phrase from it.
    #[serde(rename = "locks")]
    pub lock_afterwards: bool,
}

/// What a finished revocation has found out about the lost computers.
#[derive(Debug, Clone, Copy)]
pub struct RevocationOutcome {
    /// Whether one of them had a device other than a nightly one, which only a locked computer has. Otherwise the
    /// recovery phrase is still on the lost disk.
    pub was_locked: bool,
}

impl PendingRevocation {
    /// Loads the task that is saved on this computer, if there is one.
    pub fn read(vault: &VaultFolder) -> io::Result<Option<Self>> {
        Ok(durable::read(&recovery::pending_revocation_file(vault))?
            .map(|bytes| serde_json::from_slice(&bytes))
            .transpose()?)
    }

    /// Loads the saved task. If a revocation was left half done, as by version 0.4.0, it first saves a task to finish
    /// it.
    pub fn load_or_resume(session: &Session, vault: &VaultFolder) -> io::Result<Option<Self>> {
        let has_phrase = session.access().lock_status().has_secret;
        // The revocation is half done if a revoked device still has the current vault keys.
        let is_half_done = has_phrase && matches!(session.devices().revoked_key_holder(), Ok(Some(_)));
        if is_half_done && !recovery::pending_revocation_file(vault).exists() {
            Self::default().write(vault)?;
        }
        Self::read(vault)
    }

    /// Adds a computer's devices.
    pub fn add(&mut self, lost: &BackedUpComputer) {
        self.devices.extend(lost.devices.iter().map(ToString::to_string));
    }

    /// Saves the task for the nightly runs.
    pub fn write(&self, vault: &VaultFolder) -> io::Result<()> {
        durable::replace(&recovery::pending_revocation_file(vault), &serde_json::to_vec(self)?)
    }

    /// Deletes the saved task, once it is done.
    pub fn clear(vault: &VaultFolder) -> io::Result<()> {
        match std::fs::remove_file(recovery::pending_revocation_file(vault)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Revokes the devices, and records this computer as their successor. It also rotates the keys if an earlier
    /// revocation stopped before that.
    ///
    /// Returns `None` if a guest's last backup cannot be read now. Revoking the guest would lose that backup, so the
    /// task must be tried again later.
    pub async fn revoke(&self, session: &Session) -> Result<Option<RevocationOutcome>, SessionError> {
        // This fails without a quorum.
        let state = session.history().confirmed_state().await?;
        // A revoked device still has the current vault keys. Revoking it again rotates them.
        if let Some(name) = session.devices().revoked_key_holder()? {
            session.devices().revoke(&name).await?;
        }

        let mut devices = session.devices().list(&state).await?;
        devices.retain(|device| self.devices.contains(&device.cert.device().to_string()));
        for device in devices.iter().filter(|device| !device.revoked) {
            let is_guest = device.cert.guest_number().is_some();
            if is_guest {
                // A guest is retired instead: it loses access, but its snapshots stay trusted.
                let is_retired = session.devices().retire(device.cert.device()).await?;
                if !is_retired {
                    return Ok(None);
                }
            } else {
                session.devices().revoke(&device.name).await?;
            }
        }
        if !self.devices.is_empty() {
            note_successor(session, &self.devices.iter().flat_map(|id| id.parse()).collect()).await?;
        }
        Ok(Some(RevocationOutcome { was_locked: devices.iter().any(|device| !device.is_nightly()) }))
    }
}
