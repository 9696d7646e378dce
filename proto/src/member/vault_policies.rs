//! The vault policies in a member table. It keeps the one with the highest rank for each known vault.

use std::sync::Arc;

use super::MemberTable;
use crate::head::SignedHead;
use crate::id::VaultId;
use crate::vault_policy::VaultPolicy;

impl MemberTable {
    /// Keeps the policy if its vault is known and it outranks the stored one. Returns whether it was kept.
    pub(super) fn insert_vault_policy(&mut self, vault_policy: VaultPolicy) -> bool {
        let is_newer =
            |old: &VaultPolicy| (old.rank(), old.as_bytes()) < (vault_policy.rank(), vault_policy.as_bytes());
        let is_new = self.vaults.contains_key(&vault_policy.vault())
            && self.vault_policy(&vault_policy.vault()).is_none_or(is_newer);
        if is_new {
            self.vault_policies.insert(vault_policy.vault(), Arc::new(vault_policy));
        }
        is_new
    }

    /// Returns a vault's newest policy.
    #[must_use]
    pub fn vault_policy(&self, vault: &VaultId) -> Option<&VaultPolicy> {
        self.vault_policies.get(vault).map(Arc::as_ref)
    }

    /// Whether the live set that a head names is within its vault's [`VaultPolicy::live_set_limit`].
    #[must_use]
    pub fn allows_live_set(&self, head: &SignedHead) -> bool {
        self.vault_policy(&head.vault()).is_none_or(|vault_policy| head.live_set <= vault_policy.live_set_limit())
    }
}
