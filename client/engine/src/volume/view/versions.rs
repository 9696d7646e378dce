//! The earlier versions of a mount's files, for `.snapshots/history`. The nodes are asked when a program looks there.

use std::collections::BTreeMap;
use std::time::Duration;

use potluck_proto::id::{ChunkId, Digest};
use tokio::time::Instant;

use crate::session::{Session, SessionError, State};
use crate::vault::tree::Root;

/// How long the nodes' answer lasts while the vault stays as it is. They thin their history meanwhile.
const LASTS: Duration = Duration::from_secs(6 * 3600);

/// How long it lasts at least, so that a listing ends while commits go on.
const LASTS_AT_LEAST: Duration = Duration::from_secs(1);

/// What the nodes have said.
pub(in crate::volume) struct Versions {
    /// By their times in milliseconds.
    pub(super) roots: BTreeMap<u64, Root>,
    /// Some versions could not be read.
    pub(super) lacks_some: bool,
    asked: Instant,
    /// The present files and the live set at that time.
    of: (Option<ChunkId>, Option<Digest>),
}

impl Versions {
    /// The versions before a `state`.
    pub(in crate::volume) async fn load(session: &Session, state: &State) -> Result<Self, SessionError> {
        // Nodes that do not answer would look like a history without versions.
        session.history().state_onwards().await?;
        let (mut all, unread) = Box::pin(async { session.history().past().await.readable_versions().await }).await;
        all.pop_if(|newest| newest.files_id() == state.files_id());
        Ok(Self {
            roots: all.into_iter().filter(|it| it.files > 0).map(|it| (it.committed_ms, it.root)).collect(),
            lacks_some: unread > 0,
            asked: Instant::now(),
            of: (state.files_id(), state.live_set),
        })
    }

    /// Whether they still hold for this `state`.
    pub(super) fn fit(&self, state: &State) -> bool {
        let is_same = !self.lacks_some && self.of == (state.files_id(), state.live_set);
        self.asked.elapsed() < if is_same { LASTS } else { LASTS_AT_LEAST }
    }
}
