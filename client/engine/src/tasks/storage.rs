//! Breaks down a vault's space usage for the web UI: by computer, by folder, and into current, old and deleted data.
//!
//! Folder sizes come from the subtotals in the tree, so no file is visited. A *source* (`BrowseSource`) is a snapshot
//! or the live files. A *history* is all sources of one computer and of the computers that it has replaced.

mod computer;

use serde::Serialize;

pub use self::computer::{LargestChildren, LastBackups, SizedPath};
use super::browse::{BrowseSource, group_by_history};
use crate::session::{Session, SessionError};

/// A vault's stored bytes, after compression and deduplication, and without parity.
#[derive(Serialize)]
pub struct SpaceBreakdown {
    /// The bytes of the latest backups and the live files.
    pub(crate) present: u64,
    /// The bytes that only earlier backups refer to.
    pub(crate) old_versions: u64,
    /// The bytes that the nodes keep for the deletion grace period.
    pub(crate) deleted: u64,
    /// When the last of the deleted data expires, in milliseconds since 1970.
    pub(crate) deleted_until_ms: Option<u64>,
}

impl BrowseSource {
    /// Returns the total size of the files below a folder's key.
    pub async fn size_of(&self, folder: &[u8]) -> Result<u64, SessionError> {
        self.reader.clone().with_catalog().size_below(folder).await
    }
}

/// Returns the latest backups of each computer, and the live files.
pub async fn last_backups_by_computer(sources: &[BrowseSource]) -> Result<Vec<LastBackups<'_>>, SessionError> {
    let mut backups_by_computer = Vec::new();
    for history in group_by_history(sources) {
        backups_by_computer.extend(LastBackups::of(&history).await?);
    }
    Ok(backups_by_computer)
}

/// Returns the latest backups of the computer that made the source `selected`.
pub async fn last_backups_of_computer<'a>(
    sources: &'a [BrowseSource],
    selected: &BrowseSource,
) -> Result<Option<LastBackups<'a>>, SessionError> {
    LastBackups::of(&selected.history_in(sources)).await
}

/// Computes how much of the vault's space is current, old and deleted data.
pub async fn space_breakdown(session: &Session, sources: &[BrowseSource]) -> Result<SpaceBreakdown, SessionError> {
    let state = session.state().await?;
    let tree_root =
        |source: &BrowseSource| source.snapshot.as_ref().map_or(&state.root, |listed| &listed.snapshot.files).clone();
    let current_roots =
        last_backups_by_computer(sources).await?.iter().flat_map(LastBackups::sources).map(tree_root).collect();
    let all_roots = sources.iter().map(tree_root).collect();
    let current_bytes = session.liveness().stored_bytes(&state, current_roots).await?;
    let total_bytes = session.liveness().stored_bytes(&state, all_roots).await?;
    let pending = PendingDeletions::query(session).await;
    Ok(SpaceBreakdown {
        present: current_bytes,
        old_versions: total_bytes.saturating_sub(current_bytes),
        deleted: pending.shard_bytes / session.scheme().n() as u64 * session.scheme().k() as u64,
        deleted_until_ms: pending.remaining_seconds.map(|seconds| session.now_ms() + 1000 * seconds),
    })
}

/// The pruned data that the nodes keep until the deletion grace period is over.
struct PendingDeletions {
    /// Its size, including parity.
    shard_bytes: u64,
    /// The time until the last of it is deleted, or `None` if there is none.
    remaining_seconds: Option<u64>,
}

impl PendingDeletions {
    async fn query(session: &Session) -> Self {
        // Asking the nodes to follow live set 0 changes nothing, and only returns their status.
        const STATUS_ONLY: u64 = 0;
        let mut replies = session.liveness().announce_live_set(STATUS_ONLY).await;
        replies.retain(|reply| reply.waiting > 0);
        let grace_seconds = session.access().lock_status().grace_period.as_secs();
        Self {
            shard_bytes: replies.iter().map(|reply| reply.waiting).fold(0, u64::saturating_add),
            remaining_seconds: replies.iter().map(|reply| reply.waits_s.min(grace_seconds)).max(),
        }
    }
}
