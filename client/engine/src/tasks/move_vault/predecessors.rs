//! Records in a vault which older vaults were moved into it by `potluck vault move`.
//!
//! The member's other computers read this list, so that changes which their mounts have not uploaded yet go to the new
//! vault.

use bytes::Bytes;
use potluck_proto::id::VaultId;

use super::VaultMove;
use crate::session::{Session, SessionError, State};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::tree::Scan;

/// The key prefix of the records in the snapshot tree. The rest of each key is a vault id.
const KEY_PREFIX: &str = "moved-from/";

/// Returns the vaults that were moved into this one, directly or indirectly, and then deleted.
pub async fn predecessors(session: &Session, state: &State) -> Result<Vec<VaultId>, SessionError> {
    let reader = session.reader(state);
    let mut scan = Scan::new(reader.keys(), &state.snapshots, KEY_PREFIX.into());
    let mut vaults = Vec::new();
    while let Some((key, _)) = scan.next(&reader).await? {
        vaults.extend(String::from_utf8_lossy(&key[KEY_PREFIX.len()..]).parse::<VaultId>().ok());
    }
    Ok(vaults)
}

impl VaultMove<'_> {
    /// Records that the new vault replaces the old one. Call this before deleting the old vault.
    pub async fn record_predecessor(&self) -> Result<(), SessionError> {
        let mut vaults = predecessors(self.from, self.state).await?;
        vaults.push(self.from.vault_id());
        let record = |vault| (Bytes::from(format!("{KEY_PREFIX}{vault}")), Some(Entry::inline(EntryKind::File, "")));
        let mut writer = self.to.writer().await?;
        writer.change_snapshots(vaults.into_iter().map(record).collect()).await?;
        writer.commit().await.map(drop)
    }
}
