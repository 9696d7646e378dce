//! Repairs a vault with the chunks in a *copy* (a replica of the vault in a local folder), by packing them into new
//! stripes.
//!
//! This covers the copy's stripes that cannot simply be uploaded again: those from before a prune or a change of the
//! scheme, and those that the nodes reject.

use super::{CopyUpdate, CopyUpdateError, PASS_TIMEOUT};
use crate::session::Progress;
use crate::session::maintenance::tree_repair;
use crate::session::maintenance::tree_repair::CopiedData;
use crate::session::read::fetch::MetadataSource;
use crate::session::read::traversal::all_trees;

impl CopyUpdate<'_> {
    /// Searches all states of the copy (it saves one for each update) for the vault's lost chunks. Returns the stored
    /// bytes that were repaired.
    pub(super) async fn repair_vault(&self) -> Result<u64, CopyUpdateError> {
        let session = self.session;
        let (mut states, stripes) = self.run_on_disk(PASS_TIMEOUT, |copy| Ok((copy.states(), copy.stripes()?))).await?;
        states.dedup_by(|later, earlier| later.heads == earlier.heads);
        let mut trees = Vec::new();
        for saved in states.into_iter().rev() {
            session.inner.keyring.derive_keys_for(&saved.heads);
            match session.offline().state_from_heads(saved.heads, MetadataSource::Cluster).await {
                Ok(state) => trees.extend(all_trees(&state.root, &state.snapshots)),
                Err(error) => tracing::warn!(%error, "an earlier state of a copy cannot be searched for lost data"),
            }
        }
        if trees.is_empty() {
            return Ok(0);
        }
        let mut writer = session.writer().await?;
        let report =
            tree_repair::repair_from_copy(&mut writer, CopiedData { trees, stripes }, &Progress::default()).await?;
        Ok(report.repaired_bytes)
    }
}
