//! Adds and recognises nightly devices.
//!
//! A *nightly device* is a guest that runs the scheduled backups on one of the owner's computers. It needs no
//! passphrase and cannot delete. Its key is derived from the vault's secret and its name (`nightly:1`, `nightly:2`, and
//! so on), so the owner can compute the ids of all nightly devices without a list.
//!
//! Nodes refuse a device that was *retired* (it is no longer needed) or *revoked* (it may be stolen). The member
//! table's `is_revoked` and `has_revoked` cover both cases, and `distrusts` only the second.

use potluck_proto::cert::Rights;
use potluck_proto::id::DeviceId;

use super::{Device, Devices};
use crate::local::home::DEFAULT_VAULT;
use crate::session::write::snapshots::SnapshotList;
use crate::session::{ListedSnapshot, SessionError};
use crate::vault::token::DeviceToken;

/// The name prefix of a nightly device. Its number follows.
const NIGHTLY_PREFIX: &str = "nightly:";

/// Most nightly devices that a vault can ever have.
const MAX_NIGHTLY_DEVICES: usize = 256;

/// Returns the name of the nightly device with the zero-based index `number`. It cannot clash, because names chosen by
/// users contain no colon.
fn nightly_name(number: usize) -> String {
    format!("{NIGHTLY_PREFIX}{}", number + 1)
}

impl Device {
    /// Returns whether the device runs the scheduled backups on one of the owner's computers.
    #[must_use]
    pub(crate) fn is_nightly(&self) -> bool {
        (0..MAX_NIGHTLY_DEVICES).any(|number| nightly_name(number) == self.name)
    }
}

/// The expiry time of a certificate that never expires.
const NEVER_EXPIRES: u64 = 0;

impl<'a> Devices<'a> {
    /// Admits a new nightly device for one of the owner's computers.
    pub async fn add_nightly(self) -> Result<DeviceToken, SessionError> {
        let listed_devices = self.list(&self.session.state().await?).await?;
        let table = self.session.inner.cluster.members().view().table;
        let is_unused = |id: &DeviceId| {
            let is_listed = listed_devices.iter().any(|device| device.cert.device() == *id);
            !is_listed && !table.vault_states().has_revoked(self.session.vault_id(), *id)
        };
        // Fail here without the vault's secret, because `nightly_ids` would merely be empty.
        self.session.secret()?;
        let Some(number) = self.nightly_ids().iter().position(is_unused) else {
            let name = nightly_name(MAX_NIGHTLY_DEVICES);
            return Err(SessionError::DeviceName { name, why: "this vault has no number left" });
        };
        self.admit_device(&nightly_name(number), Rights::READ.union(Rights::WRITE), NEVER_EXPIRES).await
    }

    /// Returns whether `device` is one of the vault's nightly devices. The vault policy's list of devices decides.
    /// Without that list, the id is compared with the derived ids, which needs the vault's secret.
    pub(crate) fn is_nightly(self, device: DeviceId) -> bool {
        match self.session.inner.keyring.load_roster() {
            Ok(Some(roster)) => {
                roster.devices.iter().any(|(name, cert)| cert.device() == device && name.starts_with(NIGHTLY_PREFIX))
            }
            _ => self.session.is_owner() && self.nightly_ids().contains(&device),
        }
    }

    /// Returns this computer's nightly device. After a data loss, the vault may no longer list it.
    pub(crate) fn local_nightly_device(self) -> Option<Device> {
        let (cert, _) = self.session.inner.folder.nightly_home().vault(DEFAULT_VAULT).ok()?.certs().ok()?;
        let name = nightly_name(self.nightly_ids().iter().position(|id| *id == cert.device())?);
        Some(Device { name, revoked: self.session.cluster().members().table().vault_states().is_revoked(&cert), cert })
    }

    /// Returns the ids that nightly devices can have. Empty without the vault's secret, from which they are derived.
    fn nightly_ids(self) -> &'a [DeviceId] {
        self.session.inner.nightly_ids.get_or_init(|| {
            let Ok(secret) = self.session.secret() else { return Vec::new() };
            (0..MAX_NIGHTLY_DEVICES).map(|number| secret.device(&nightly_name(number)).public().into()).collect()
        })
    }
}

impl SnapshotList<'_> {
    /// Returns whether a snapshot counts as the user's own when the latest one is chosen. These count:
    ///
    /// - The snapshots that this device `trusts`: on a guest, its own, and elsewhere, all that no guest has made.
    /// - The snapshots of a nightly device that is still valid or was merely retired.
    #[must_use]
    pub fn counts_as_own(self, snapshot: &ListedSnapshot) -> bool {
        if self.trusts(snapshot) {
            return true;
        }
        let Some(guest) = snapshot.guest else { return false };
        let is_revoked_as_untrusted = || {
            self.session.inner.cluster.members().view().table.vault_states().distrusts(self.session.vault_id(), guest)
        };
        self.session.devices().is_nightly(guest) && !is_revoked_as_untrusted()
    }

    /// Returns whether a snapshot was made by a retired nightly device of a vault that has a vault policy. That is what
    /// remains when a locked computer begins to run its scheduled backups itself, and retires its nightly device.
    pub(crate) fn is_by_replaced_nightly(self, snapshot: &ListedSnapshot) -> bool {
        let table = self.session.cluster().members().table();
        let vault = self.session.vault_id();
        let has_vault_policy = table.vault_states().vault_policy(&vault).is_some();
        let is_by_refused_guest = snapshot.guest.is_some_and(|guest| table.vault_states().has_revoked(vault, guest));
        // `counts_as_own` leaves out the guests that were revoked rather than retired.
        has_vault_policy && is_by_refused_guest && self.counts_as_own(snapshot)
    }
}
