//! What a member table says about the state of each vault: its policy, whether it has been ended, and which of its
//! devices are revoked. Nodes check these before they accept a device's shards or heads.
//!
//! A vault is *ended* when the cluster key has closed it, which makes it read-only. A *retired* device is revoked
//! because it is no longer needed; unlike with other revocations, its snapshots stay trusted.

use std::sync::Arc;

use super::MemberTable;
use crate::cert::DeviceCert;
use crate::head::SignedHead;
use crate::id::{DeviceId, VaultId};
use crate::records::vault_ending::VaultEnding;
use crate::records::vault_policy::VaultPolicy;

/// A read-only view of the vaults' policies, endings and revoked devices.
#[derive(Debug, Clone, Copy)]
pub struct VaultStates<'a> {
    table: &'a MemberTable,
}

impl MemberTable {
    /// Returns a view of the vaults' policies, endings and revoked devices.
    #[must_use]
    pub fn vault_states(&self) -> VaultStates<'_> {
        VaultStates { table: self }
    }

    /// Keeps the policy if its vault is known and it is newer than the stored one. Returns whether it was kept.
    pub(super) fn insert_vault_policy(&mut self, vault_policy: VaultPolicy) -> bool {
        // The bytes break a tie, so that all tables keep the same policy.
        let is_newer =
            |old: &VaultPolicy| (old.rank(), old.as_bytes()) < (vault_policy.rank(), vault_policy.as_bytes());
        let is_new = self.vaults.contains_key(&vault_policy.vault())
            && self.vault_states().vault_policy(&vault_policy.vault()).is_none_or(is_newer);
        if is_new {
            self.vault_policies.insert(vault_policy.vault(), Arc::new(vault_policy));
        }
        is_new
    }
}

impl<'a> VaultStates<'a> {
    /// Returns a vault's newest policy.
    #[must_use]
    pub fn vault_policy(self, vault: &VaultId) -> Option<&'a VaultPolicy> {
        self.table.vault_policies.get(vault).map(Arc::as_ref)
    }

    /// Whether the live set that a head names is within its vault's [`VaultPolicy::live_set_limit`]. The limit keeps a
    /// stolen device from using up all numbers.
    #[must_use]
    pub fn allows_live_set(self, head: &SignedHead) -> bool {
        self.vault_policy(&head.vault()).is_none_or(|vault_policy| head.live_set <= vault_policy.live_set_limit())
    }

    /// Returns the newest statement that ends or reinstates a vault.
    #[must_use]
    pub fn ending(self, vault: &VaultId) -> Option<&'a VaultEnding> {
        self.table.endings.get(vault)
    }

    /// Returns the newest such statement of each vault.
    pub fn endings(self) -> impl Iterator<Item = &'a VaultEnding> + use<'a> {
        self.table.endings.values()
    }

    /// Whether a vault has been ended and is read-only.
    #[must_use]
    pub fn has_ended(self, vault: &VaultId) -> bool {
        self.ending(vault).is_some_and(VaultEnding::ends)
    }

    /// Like `has_revoked`, for the device with this certificate.
    #[must_use]
    pub fn is_revoked(self, device: &DeviceCert) -> bool {
        self.has_revoked(device.vault(), device.device())
    }

    /// Whether the vault has revoked or retired the device with this id.
    #[must_use]
    pub fn has_revoked(self, vault: VaultId, device: DeviceId) -> bool {
        self.table.revocations.contains_key(&(vault, device))
    }

    /// Whether the vault has revoked the device, and not merely retired it.
    #[must_use]
    pub fn distrusts(self, vault: VaultId, device: DeviceId) -> bool {
        self.table.revocations.get(&(vault, device)).is_some_and(|revocation| !revocation.is_retirement())
    }
}
