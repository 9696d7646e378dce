//! The list of earlier versions of the live files, which a mount shows in `.snapshots/history`. It is fetched from the
//! head replicas when a program first looks into that folder.

use std::collections::BTreeMap;
use std::time::Duration;

use potluck_proto::id::{ChunkId, Digest};
use tokio::time::Instant;

use crate::session::{Session, SessionError, State};
use crate::vault::tree::Root;

/// How long the list is cached while the vault is unchanged. The nodes expire old versions meanwhile.
const MAX_TTL: Duration = Duration::from_secs(6 * 3600);

/// How long the list is cached in any case, so that a listing can finish while commits continue.
const MIN_TTL: Duration = Duration::from_secs(1);

/// The earlier versions of the vault's files.
pub(in crate::volume) struct FileHistory {
    /// The root of each version's tree, by its commit time in milliseconds.
    pub(super) roots: BTreeMap<u64, Root>,
    /// Some versions could not be read.
    pub(super) lacks_some: bool,
    fetched: Instant,
    /// The IDs of the live files and of the live set when the list was fetched. A new live set means that a prune has
    /// run, which may have deleted versions.
    fetched_for: (Option<ChunkId>, Option<Digest>),
}

impl FileHistory {
    /// Fetches the versions before `state`, the commit that the mount shows.
    pub(in crate::volume) async fn load(session: &Session, state: &State) -> Result<Self, SessionError> {
        // Check for a quorum first, since unreachable nodes would look like an empty history.
        session.history().confirmed_state().await?;
        let (mut all, unread) =
            Box::pin(async { session.history().past().await.versions_and_unreadable_count().await }).await;
        all.pop_if(|newest| newest.files_id() == state.files_id());
        Ok(Self {
            roots: all
                .into_iter()
                .filter(|version| version.file_count > 0)
                .map(|version| (version.committed_ms, version.root))
                .collect(),
            lacks_some: unread > 0,
            fetched: Instant::now(),
            fetched_for: (state.files_id(), state.live_set),
        })
    }

    /// Whether the list is still valid for `state`.
    pub(super) fn is_valid_for(&self, state: &State) -> bool {
        let is_same = !self.lacks_some && self.fetched_for == (state.files_id(), state.live_set);
        self.fetched.elapsed() < if is_same { MAX_TTL } else { MIN_TTL }
    }
}
