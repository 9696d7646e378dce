//! The end of a vault's life: the owner deletes all its contents, or the cluster's operator ends it, which makes it
//! read-only.

use potluck_proto::records::vault_ending::VaultEnding;

use crate::session::{Session, SessionError, VaultEnded, Writer};

/// Returns the operator's notice from the member table, if the vault has ended.
pub(crate) fn ended(session: &Session) -> Option<VaultEnded> {
    let table = session.inner.cluster.members().view().table;
    // The operator's latest statement may also reinstate the vault.
    let ending = table.vault_states().ending(&session.vault_id()).filter(|ending| ending.ends());
    ending.map(VaultEnding::issued_ms).map(|since_ms| VaultEnded { since_ms })
}

impl Session {
    /// Fails if the vault has ended, or a revoked device could read the changes.
    pub(crate) fn ensure_writable(&self) -> Result<(), SessionError> {
        self.inner.keyring.ensure_keys_not_exposed()?;
        self.ended().map_or(Ok(()), |ended| Err(SessionError::Ended(ended)))
    }
}

/// Removes all files and the whole snapshot tree, with its records of devices, in the next commit. A prune then frees
/// their space.
pub fn remove_all(writer: &mut Writer) -> Result<(), SessionError> {
    writer.session.require_prune_right()?;
    writer.changes.clear();
    writer.working.files = None;
    writer.working.snapshots = None;
    writer.needs_commit = true;
    Ok(())
}
