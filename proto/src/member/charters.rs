//! The vaults' charters in a member table.

use std::sync::Arc;

use super::MemberTable;
use crate::charter::Charter;
use crate::head::SignedHead;
use crate::id::VaultId;

impl MemberTable {
    pub(super) fn take_charter(&mut self, charter: Charter) -> bool {
        let is_newer = |old: &Charter| (old.rank(), old.as_bytes()) < (charter.rank(), charter.as_bytes());
        let is_news = self.vaults.contains_key(&charter.vault()) && self.charter(&charter.vault()).is_none_or(is_newer);
        self.charters.extend(is_news.then(|| (charter.vault(), Arc::new(charter))));
        is_news
    }

    /// A vault's newest charter.
    #[must_use]
    pub fn charter(&self, vault: &VaultId) -> Option<&Charter> {
        self.charters.get(vault).map(Arc::as_ref)
    }

    /// Whether a head keeps to its vault's [`Charter::sweep_limit`].
    #[must_use]
    pub fn allows_sweep(&self, head: &SignedHead) -> bool {
        self.charter(&head.vault()).is_none_or(|charter| head.sweep <= charter.sweep_limit())
    }
}
