//! Removes all files and snapshots from a vault, and revokes its added devices. A prune then frees the space.
//!
//! The staged changes of a mount would fill the vault again. Where mounts are used, first lock those changes with
//! `potluck::mount::Place::take_all`, and discard them afterwards.

use std::collections::BTreeMap;

use potluck_proto::id::DeviceId;
use serde::Serialize;

use super::observer::NEWEST_STATE;
use super::prune::{COMMITS, PruneOptions};
use super::{Notice, Observer, TaskError, waiting};
use crate::session::gifts::GiftRecord;
use crate::session::{Session, SessionError, State, ending};

/// What a deletion takes away.
#[derive(Debug, Serialize)]
pub struct Deletion {
    /// The vault's name on this machine.
    pub name: String,
    /// The number of present files.
    pub files: u64,
    /// Their size.
    #[serde(skip)]
    pub bytes: u64,
    /// The number of snapshots.
    pub snapshots: u64,
    /// The devices that still have access. That includes readers: once the list is gone, they cannot be revoked.
    pub devices: Vec<String>,
    /// Those of them that make nightly backups.
    #[serde(skip)]
    pub nightlies: BTreeMap<String, DeviceId>,
}

impl Deletion {
    /// Fails unless this is one of the owner's devices.
    pub fn check_right(session: &Session) -> Result<(), TaskError> {
        if session.is_owner() { Ok(()) } else { Err(SessionError::NotOwner.into()) }
    }

    /// Counts what a state holds. It changes nothing.
    pub async fn plan(session: &Session, state: &State) -> Result<Self, TaskError> {
        Self::check_right(session)?;
        let snapshots = session.snapshots(state).await?.len() as u64;
        let (devices, unlisted) = session.devices().list_readable(state).await?;
        let admitted = devices.iter().filter(|device| !device.revoked && device.cert.device() != session.device());
        let nightlies = admitted.clone().filter(|device| device.is_nightly());
        Ok(Self {
            name: session.folder().name().into(),
            files: state.files,
            bytes: state.bytes,
            snapshots,
            devices: admitted.map(|device| device.name.clone()).chain(unlisted.devices()).collect(),
            nightlies: nightlies.map(|device| (device.name.clone(), device.cert.device())).collect(),
        })
    }

    /// Revokes the devices, and then commits an empty state. Returns the options for the prune that follows.
    pub async fn run(&self, session: &Session, observer: &dyn Observer) -> Result<PruneOptions, TaskError> {
        for device in &self.devices {
            match self.nightlies.get(device) {
                // After an undelete, its snapshots must count for "latest" again.
                Some(nightly) if session.devices().retire(*nightly).await? => {}
                _ => session.devices().revoke(device).await?,
            }
        }
        let mut writer = waiting(observer, NEWEST_STATE, session.writer()).await?;
        let gifts = GiftRecord::open(session, writer.base()).await?;
        ending::remove_all(&mut writer)?;
        observer.notice(Notice::Conflicts(&writer.commit().await?.conflicts));
        gifts.iter().for_each(|gift| observer.notice(Notice::GiftEnded(&gift.label())));
        // Commits that may come back are unwanted too.
        Ok(PruneOptions { accept_loss: vec![COMMITS.into()], now: true, ..PruneOptions::default() })
    }
}
