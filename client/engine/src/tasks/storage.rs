//! Breaks down a vault's space usage for the web UI: by computer, by folder, and into current, old and deleted data.
//!
//! Folder sizes come from the subtotals in the tree, so no file is visited. A `BrowseSource` is a snapshot or the live
//! files.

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
pub async fn computers(sources: &[BrowseSource]) -> Result<Vec<LastBackups<'_>>, SessionError> {
    let mut all = Vec::new();
    for history in group_by_history(sources) {
        all.extend(LastBackups::of(&history).await?);
    }
    Ok(all)
}

/// Returns the latest backups of the computer that made the source `selected`.
pub async fn computer_of<'a>(
    sources: &'a [BrowseSource],
    selected: &BrowseSource,
) -> Result<Option<LastBackups<'a>>, SessionError> {
    LastBackups::of(&selected.history_in(sources)).await
}

/// Computes how much of the vault's space is current, old and deleted data.
pub async fn space_breakdown(session: &Session, sources: &[BrowseSource]) -> Result<SpaceBreakdown, SessionError> {
    let state = session.state().await?;
    let root =
        |source: &BrowseSource| source.snapshot.as_ref().map_or(&state.root, |listed| &listed.snapshot.files).clone();
    let last = computers(sources).await?.iter().flat_map(LastBackups::sources).map(root).collect();
    let all = sources.iter().map(root).collect();
    let present = session.liveness().stored_bytes(&state, last).await?;
    let old_versions = session.liveness().stored_bytes(&state, all).await?.saturating_sub(present);

    // Ask the nodes how many bytes wait for the grace period, and for how long. Live set 0 asks only for their status.
    let mut replies = session.liveness().follow_live_set(0).await;
    replies.retain(|reply| reply.waiting > 0);
    let shard_bytes = replies.iter().map(|reply| reply.waiting).fold(0, u64::saturating_add);
    let left_s =
        replies.iter().map(|reply| reply.waits_s.min(session.access().lock_status().grace_period.as_secs())).max();
    Ok(SpaceBreakdown {
        present,
        old_versions,
        deleted: shard_bytes / session.scheme().n() as u64 * session.scheme().k() as u64,
        deleted_until_ms: left_s.map(|left_s| session.now_ms() + 1000 * left_s),
    })
}
