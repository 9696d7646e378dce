//! Records in a new vault which vaults were moved into it, so that other computers bring their staged changes along.

use bytes::Bytes;
use potluck_proto::id::VaultId;

use super::Move;
use crate::session::{Session, SessionError, State};
use crate::vault::entry::{Entry, Kind};
use crate::vault::tree::Scan;

const FOLDER: &str = "moved-from/";

/// The vaults that were moved into this one and then deleted, also by way of another.
pub async fn predecessors(session: &Session, state: &State) -> Result<Vec<VaultId>, SessionError> {
    let reader = session.reader(state);
    let mut scan = Scan::new(reader.keys(), &state.snapshots, FOLDER.into());
    let mut vaults = Vec::new();
    while let Some((key, _)) = scan.next(&reader).await? {
        vaults.extend(String::from_utf8_lossy(&key[FOLDER.len()..]).parse::<VaultId>().ok());
    }
    Ok(vaults)
}

impl Move<'_> {
    /// Records that the new vault replaces the old one. Call it before deleting that.
    pub async fn record_predecessor(&self) -> Result<(), SessionError> {
        let mut vaults = predecessors(self.from, self.state).await?;
        vaults.push(self.from.vault_id());
        let record = |vault| (Bytes::from(format!("{FOLDER}{vault}")), Some(Entry::inline(Kind::File, "")));
        let mut writer = self.to.writer().await?;
        writer.change_snapshots(vaults.into_iter().map(record).collect()).await?;
        writer.commit().await.map(drop)
    }
}
