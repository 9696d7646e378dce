//! Removes all files and snapshots from a vault, and revokes its added devices. A prune then frees the space.
//!
//! The staged changes of a mount would fill the vault again. Where mounts are used, first lock those changes with
//! `potluck::mount::Place::take_all`, and discard them afterwards.

use serde::Serialize;

use super::observer::NEWEST_STATE;
use super::prune::{COMMITS, PruneOptions};
use super::{Notice, Observer, TaskError, waiting};
use crate::session::{Session, SessionError, State};

/// What a deletion takes away.
#[derive(Debug, Serialize)]
#[non_exhaustive]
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
        let (devices, unlisted) = session.devices_that_are_listed(state).await?;
        let admitted = devices.into_iter().filter(|device| !device.revoked).map(|device| device.name);
        Ok(Self {
            name: session.folder().name().into(),
            files: state.files,
            bytes: state.bytes,
            snapshots,
            devices: admitted.chain(unlisted.devices()).collect(),
        })
    }

    /// Revokes the devices, and then commits an empty state. Returns the options for the prune that follows.
    pub async fn run(&self, session: &Session, observer: &dyn Observer) -> Result<PruneOptions, TaskError> {
        for device in &self.devices {
            session.revoke_device(device).await?;
        }
        let mut writer = waiting(observer, NEWEST_STATE, session.writer()).await?;
        writer.remove_all()?;
        observer.notice(Notice::Conflicts(&writer.commit().await?.conflicts));
        // Commits that may come back are unwanted too.
        Ok(PruneOptions { accept_loss: vec![COMMITS.into()], ..PruneOptions::default() })
    }
}
