//! Revokes the nightly devices that this computer no longer uses, because copies of their keys may exist.
//!
//! A *nightly device* is a key without a passphrase that scheduled backups use. Revoking needs the cluster, and perhaps
//! a passphrase. Ending the nightly backup must work without either, so the devices are queued in a file until they
//! are revoked.

use std::path::PathBuf;

use potluck_engine::local::home::VaultFolder;
use potluck_engine::session::Session;
use potluck_engine::tasks::waiting;
use potluck_proto::id::DeviceId;
use potluck_sys::durable;

use super::error::{SystemError, at, write_error};
use super::host::{HostContext, Passphrase, RevocationCause, SetupEvent};

/// The queue of one vault's devices that are waiting to be revoked.
pub(crate) struct RevocationQueue {
    vault: VaultFolder,
    /// The file with their concatenated ids.
    list: PathBuf,
}

impl RevocationQueue {
    pub(crate) fn of(vault: &VaultFolder) -> Self {
        Self { vault: vault.clone(), list: vault.path().join("retiring") }
    }

    pub(super) fn has_pending(&self) -> bool {
        self.list.exists()
    }

    fn read(&self) -> Result<Vec<u8>, SystemError> {
        Ok(durable::read(&self.list).map_err(at(&self.list))?.unwrap_or_default())
    }

    pub(crate) fn add(&self, device: DeviceId) -> Result<(), SystemError> {
        let ids = [&self.read()?[..], device.as_bytes()].concat();
        durable::replace(&self.list, &ids).map_err(write_error(&self.list))
    }

    /// Empties the queue.
    pub(crate) fn clear(&self) -> Result<(), SystemError> {
        if self.has_pending() { std::fs::remove_file(&self.list).map_err(at(&self.list)) } else { Ok(()) }
    }

    /// Revokes all queued devices. A failure only causes a warning, which tells the user to repeat the
    /// command that `after` names.
    pub(crate) async fn revoke(&self, host: HostContext<'_>, passphrase: &Passphrase, after: RevocationCause) {
        if !self.has_pending() {
            return;
        }
        let revoked = Box::pin(self.try_revoke(host, passphrase.as_ref().map(|text| text.as_str())));
        if let Err(why) = waiting(host.observer, "the cluster to revoke the nightly device", revoked).await {
            host.listener.report(SetupEvent::NotRevoked { vault: &self.vault, why, after });
        }
    }

    async fn try_revoke(&self, host: HostContext<'_>, passphrase: Option<&str>) -> Result<(), SystemError> {
        let ids = self.read()?;
        let session = Session::open(host.environment, self.vault.clone(), passphrase).await?;
        let revoked = async {
            host.unlock(&session)?;
            for id in ids.as_chunks().0 {
                // `retire` revokes a device but keeps trusting its snapshots. It returns false if its last writes are
                // unreadable.
                if !session.devices().retire(DeviceId(*id)).await? {
                    return Err(SystemError::LastBackupUnreadable);
                }
            }
            self.clear()
        };
        let revoked = revoked.await;
        session.close().await;
        revoked
    }
}
