//! Caches the last search for chunks that a prune has moved. Reads and uploads need such a search when a file's chunks
//! are no longer where its entry says. It is expensive, because it reads the vault's trees.

use std::sync::Arc;

use crate::session::read::reader::ChunkLocations;
use crate::session::{Session, SessionError, State};
use crate::vault::entry::Entry;

/// One search runs at a time, and the callers that wait for it share its result.
#[derive(Default)]
pub(super) struct ChunkSearch(tokio::sync::Mutex<Arc<ChunkLocations>>);

impl ChunkSearch {
    /// Locates the chunks of `entries` in `state`, unless the last search has covered them.
    pub(super) async fn find(
        &self,
        session: &Session,
        state: &State,
        entries: &[&Entry],
    ) -> Result<Arc<ChunkLocations>, SessionError> {
        let mut last = self.0.lock().await;
        if !last.has_searched_for(state, entries) {
            *last = Arc::new(Box::pin(session.snapshot_list().find_chunks(state, entries)).await?);
        }
        Ok(last.clone())
    }
}
