//! Revokes and retires devices. Nodes refuse a device after either.
//!
//! *Revoking* is for a device that may be stolen, so its snapshots are no longer trusted. *Retiring* is for a device
//! that is no longer needed, and its snapshots stay trusted. Both publish a `Revocation` record in the member table.
//!
//! The *roster* is the vault policy's list of devices. A vault without a policy has none.

use std::time::Duration;

use potluck_proto::cert::Revocation;
use potluck_proto::id::DeviceId;
use potluck_proto::member::MemberTable;
use potluck_proto::wire;

use super::Devices;
use crate::cluster::Members;
use crate::local::home::VaultFolder;
use crate::session::{Session, SessionError};

/// Timeout for merging a device's last writes before revoking it.
const LAST_MERGE_TIMEOUT: Duration = Duration::from_secs(15);

impl VaultFolder {
    /// Returns whether the vault had revoked or retired a device when this folder's last session ended. Contacts no
    /// node.
    pub fn has_revoked(&self, device: DeviceId) -> Result<bool, SessionError> {
        let settings = self.settings()?;
        let mut table = MemberTable::new(settings.cluster);
        table.merge(&self.encoded_members()?.and_then(|bytes| Members::decode_table(&bytes)).unwrap_or_default());
        Ok(table.vault_states().has_revoked(settings.vault, device))
    }
}

/// When a revocation also changes the vault's keys.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rekey {
    Always,
    IfVaultHasPolicy,
}

impl Devices<'_> {
    /// Revokes a device permanently. Nodes refuse it from its next request on: some are notified now, and pass the
    /// revocation on to the rest. If the vault has a vault policy, its keys change too.
    pub async fn revoke(self, name: &str) -> Result<(), SessionError> {
        Box::pin(revoke(self.session, &[name], Rekey::IfVaultHasPolicy)).await
    }

    /// Revokes devices and always changes the keys. Programs that predate key changes can no longer read the vault.
    pub async fn revoke_and_rekey(self, names: &[&str]) -> Result<(), SessionError> {
        Box::pin(revoke(self.session, names, Rekey::Always)).await
    }

    /// Retires a device that is no longer needed. Nodes then refuse it, but its snapshots can still be chosen as the
    /// user's latest backup (see `counts_as_own`).
    ///
    /// Returns false, and retires nothing, if the device's last writes cannot be merged now.
    pub async fn retire(self, device: DeviceId) -> Result<bool, SessionError> {
        self.publish_retirement(self.sign_retirement(device)?).await
    }

    /// Signs a retirement, which needs the recovery phrase. The result can be published later without the phrase.
    pub(crate) fn sign_retirement(self, device: DeviceId) -> Result<Revocation, SessionError> {
        Ok(Revocation::retire(&self.session.secret()?.signing(), device))
    }

    /// Merges the device's last writes, and publishes its retirement. Returns false, and retires nothing, if they
    /// cannot be merged now.
    pub(crate) async fn publish_retirement(self, retirement: Revocation) -> Result<bool, SessionError> {
        self.session.writer().await?.force_commit().await?;
        let heads = self.session.history().read_heads().await?.heads;
        // Our new head supersedes every head that it has merged, so a remaining head of the device is unmerged.
        if heads.iter().any(|head| head.device.device() == retirement.device()) {
            return Ok(false);
        }
        if self.session.inner.keyring.load_roster()?.is_some() {
            // Rebuild the chunk index, because this computer may now deduplicate against the device's snapshots.
            self.session.inner.folder.reset_chunk_index()?;
        }
        self.publish(&[retirement]).await?;
        Ok(true)
    }

    /// Returns the name of a revoked device that still has the newest keys. Nothing is written while there is one.
    pub(crate) fn revoked_key_holder(self) -> Result<Option<String>, SessionError> {
        let keyring = &self.session.inner.keyring;
        Ok(keyring.load_roster()?.and_then(|roster| keyring.revoked_key_holder(&roster).cloned()))
    }

    /// Adds revocations to the member table and sends them to the cluster.
    pub(crate) async fn publish(self, revocations: &[Revocation]) -> Result<(), SessionError> {
        let revocations = revocations.iter().map(|revocation| revocation.as_bytes().clone()).collect();
        let members = self.session.inner.cluster.members();
        members.merge(&wire::Table { revocations, ..wire::Table::default() });
        // Connecting exchanges the member table with the nodes, and so sends the revocations.
        self.session.inner.cluster.connect().await?;
        self.session.connection().save_members();
        Ok(())
    }
}

/// Merges the other devices' writes into this device's head, so that the last backups of a device survive its
/// revocation. Once it is revoked, readers ignore its head unless several replicas have it, because a thief could have
/// given a forged head to a single replica. A failure is only logged.
async fn merge_last_writes(session: &Session) {
    let committed = async { session.writer().await?.force_commit().await };
    // The merge has a timeout, because a thief can use the device until it is revoked.
    match tokio::time::timeout(LAST_MERGE_TIMEOUT, committed).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => {
            tracing::warn!(%error, "cannot merge the device's last writes before revoking it")
        }
        Err(_) => {
            tracing::warn!("timed out merging the device's last writes before revoking it")
        }
    }
}

/// Revokes the devices with these names, and changes the vault's keys if `rekey` requires it.
async fn revoke(session: &Session, names: &[&str], rekey: Rekey) -> Result<(), SessionError> {
    let secret = session.secret()?;
    merge_last_writes(session).await;

    let roster = session.inner.keyring.load_roster()?;
    let id_in_roster = |name: &str| Some(roster.as_ref()?.devices.get(name)?.device());
    // A device that the roster does not list has a key that is derived from its name.
    let devices = Vec::from_iter(
        names.iter().map(|name| id_in_roster(name).unwrap_or_else(|| secret.device(name).public().into())),
    );
    if devices.contains(&session.device()) {
        return Err(SessionError::NoRight("revoke itself"));
    }
    let revocations =
        Vec::from_iter(devices.iter().map(|device| Revocation::issue(&secret.signing(), *device, session.now_ms())));
    if rekey == Rekey::IfVaultHasPolicy && roster.is_none() {
        return session.devices().publish(&revocations).await;
    }
    // A policy that comes with revocations always gets new keys, so it needs no other change.
    if let Err(error) = session.access().amend_policy(&revocations, |_, _| ()).await {
        // Publish the revocations anyway, so that at least the nodes that are up refuse the device.
        session.devices().publish(&revocations).await?;
        return Err(SessionError::KeysUnchanged(Box::new(error)));
    }
    // Programs that predate key changes would go on writing with the keys that the revoked devices know.
    session.access().lock_out_older_programs().await
}
