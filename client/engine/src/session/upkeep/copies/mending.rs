//! Mends a vault from a copy's earlier states, which have the lost chunks in the stripes from before a prune or recode.

use super::{PASS_DEADLINE, Update, UpdateError};
use crate::session::Progress;
use crate::session::read::fetch::Source;
use crate::session::read::traversal::all_trees;

impl Update<'_> {
    /// Returns the stored bytes that the vault has again.
    pub(super) async fn mend_vault(&self) -> Result<u64, UpdateError> {
        let session = self.session;
        let mut states = self.on_disk(PASS_DEADLINE, |copy| Ok(copy.states())).await?;
        states.dedup_by(|later, earlier| later.heads == earlier.heads);
        let mut trees = Vec::new();
        for saved in states.into_iter().rev() {
            session.inner.keyring.reach(&saved.heads);
            match session.recalled(saved.heads, Source::Cluster).await {
                Ok(state) => trees.extend(all_trees(&state.root, &state.snapshots)),
                Err(error) => tracing::warn!(%error, "an earlier state of a copy cannot be searched for lost data"),
            }
        }
        if trees.is_empty() {
            return Ok(0);
        }
        Ok(session.writer().await?.mend_from(trees, &Progress::default()).await?.bytes)
    }
}
