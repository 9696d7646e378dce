//! Revokes a lost computer's devices, and then takes the words off this computer.
//!
//! Both need a quorum, and the revocation needs the words. So a file keeps the task until a nightly run can do it.
//! Nothing is revoked without a quorum: a revocation without new keys would stop the backups of all devices.

use std::collections::BTreeSet;
use std::io;

use potluck_sys::durable;
use serde::{Deserialize, Serialize};

use super::computers::LostComputer;
use crate::computers::note_successor;
use crate::local::home::VaultFolder;
use crate::local::recovery;
use crate::session::{Session, SessionError};

/// What is still to be done about lost computers that were not stolen.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ShutOut {
    /// The ids of their devices.
    devices: BTreeSet<String>,
    /// This computer is to be locked afterwards.
    pub locks: bool,
}

impl ShutOut {
    /// The task that waits on this computer.
    pub fn read(vault: &VaultFolder) -> io::Result<Option<Self>> {
        Ok(durable::read(&recovery::shut_out_file(vault))?.map(|bytes| serde_json::from_slice(&bytes)).transpose()?)
    }

    /// The same, or else the task to finish a revocation that version 0.4.0 has begun without a quorum.
    pub fn of(session: &Session, vault: &VaultFolder) -> io::Result<Option<Self>> {
        let is_half_done =
            session.access().guard().has_secret && matches!(session.devices().revoked_key_holder(), Ok(Some(_)));
        if is_half_done && !recovery::shut_out_file(vault).exists() {
            Self::default().write(vault)?;
        }
        Self::read(vault)
    }

    /// Adds a computer's devices.
    pub fn add(&mut self, lost: &LostComputer) {
        self.devices.extend(lost.devices.iter().map(ToString::to_string));
    }

    /// Leaves it for the nightly runs.
    pub fn write(&self, vault: &VaultFolder) -> io::Result<()> {
        durable::replace(&recovery::shut_out_file(vault), &serde_json::to_vec(self)?)
    }

    /// Notes that it is done.
    pub fn clear(vault: &VaultFolder) -> io::Result<()> {
        match std::fs::remove_file(recovery::shut_out_file(vault)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Revokes the devices so that their snapshots still count, and returns their names. `None` if the last backup of
    /// one cannot be read now. It also changes the keys if an earlier revocation has stopped before that.
    pub async fn revoke(&self, session: &Session) -> Result<Option<Vec<String>>, SessionError> {
        let state = session.history().state_onwards().await?;
        if let Some(name) = session.devices().revoked_key_holder()? {
            session.devices().revoke(&name).await?;
        }
        let mut devices = session.devices().list(&state).await?;
        devices.retain(|device| self.devices.contains(&device.cert.device().to_string()));
        for device in devices.iter().filter(|device| !device.revoked) {
            match device.cert.guest_number() {
                Some(_) if !session.devices().retire(device.cert.device()).await? => return Ok(None),
                Some(_) => {}
                None => session.devices().revoke(&device.name).await?,
            }
        }
        if !self.devices.is_empty() {
            note_successor(session, &self.devices.iter().flat_map(|id| id.parse()).collect()).await?;
        }
        Ok(Some(devices.into_iter().map(|device| device.name).collect()))
    }
}
