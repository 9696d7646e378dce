//! Deletes a vault's contents: removes all files and snapshots, and revokes the added devices. The caller then runs a
//! prune to free the space.
//!
//! A mount's *staged* changes, which it has not uploaded yet, would refill the vault. So the caller must lock them
//! first and discard them afterwards.

use std::collections::BTreeMap;

use potluck_proto::id::DeviceId;
use serde::Serialize;

use super::observer::NEWEST_STATE;
use super::prune::{LOSS_OF_COMMITS, PruneOptions};
use super::{Notice, Observer, TaskError, waiting};
use crate::session::gifts::GiftRecord;
use crate::session::{Session, SessionError, State, ending};

/// The plan for deleting a vault: what it will remove.
#[derive(Debug, Serialize)]
pub struct VaultDeletion {
    /// The vault's name on this machine.
    pub name: String,
    /// The number of live files.
    pub files: u64,
    /// The total size of the live files.
    #[serde(skip)]
    pub bytes: u64,
    /// The number of snapshots.
    pub snapshots: u64,
    /// The names of the devices that still have access. Read-only devices are included, because they can no longer be
    /// revoked once the device list is deleted.
    pub devices: Vec<String>,
    /// The subset of `devices` that make nightly backups.
    #[serde(skip)]
    pub nightly_devices: BTreeMap<String, DeviceId>,
}

impl VaultDeletion {
    /// Fails unless this is one of the owner's devices.
    pub fn check_is_owner(session: &Session) -> Result<(), TaskError> {
        if session.is_owner() { Ok(()) } else { Err(SessionError::NotOwner.into()) }
    }

    /// Counts the files, snapshots and devices in `state`, without changing the vault.
    pub async fn plan(session: &Session, state: &State) -> Result<Self, TaskError> {
        Self::check_is_owner(session)?;
        let snapshots = session.snapshots(state).await?.len() as u64;
        let (devices, unreadable) = session.devices().list_readable(state).await?;
        let admitted = devices.iter().filter(|device| !device.revoked && device.cert.device() != session.device());
        let nightly_devices = admitted.clone().filter(|device| device.is_nightly());
        Ok(Self {
            name: session.folder().name().into(),
            files: state.file_count,
            bytes: state.bytes,
            snapshots,
            devices: admitted.map(|device| device.name.clone()).chain(unreadable.devices()).collect(),
            nightly_devices: nightly_devices.map(|device| (device.name.clone(), device.cert.device())).collect(),
        })
    }

    /// Revokes the devices, and then commits an empty state. Returns the options for the prune that follows.
    pub async fn run(&self, session: &Session, observer: &dyn Observer) -> Result<PruneOptions, TaskError> {
        for device in &self.devices {
            // Retire a nightly device instead. It loses access too, but its snapshots stay trusted, so they count for
            // "latest" after an undelete.
            let is_retired = match self.nightly_devices.get(device) {
                Some(nightly_device) => session.devices().retire(*nightly_device).await?,
                None => false,
            };
            if !is_retired {
                session.devices().revoke(device).await?;
            }
        }

        let mut writer = waiting(observer, NEWEST_STATE, session.writer()).await?;
        let gifts = GiftRecord::list_open(session, writer.base()).await?;
        // Removing everything also ends the gifts, the files that are shared with other members.
        ending::remove_all(&mut writer)?;
        observer.notice(Notice::Conflicts(&writer.commit().await?.conflicts));
        for gift in gifts.iter() {
            observer.notice(Notice::GiftEnded(&gift.label()));
        }

        // The prune need not wait for commits that are only on lost nodes, since those are unwanted too.
        Ok(PruneOptions {
            accepted_losses: vec![LOSS_OF_COMMITS.into()],
            ends_grace_period: true,
            ..PruneOptions::default()
        })
    }
}
