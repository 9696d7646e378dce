//! Says what takes a vault's room. Folders' sizes come from the sums in the tree, so no file is visited.

mod computer;

use serde::Serialize;

pub use self::computer::{LargestChildren, LastBackups, SizedPath};
use super::browse::{Source, histories};
use crate::session::{Session, SessionError};

/// Stored bytes: compressed, deduplicated, and without parity.
#[derive(Serialize)]
pub struct RoomUse {
    /// The last backups, and the present files.
    pub present: u64,
    /// What only earlier backups have.
    pub old_versions: u64,
    /// What the nodes keep for the vault's delay.
    pub deleted: u64,
    /// When the last of that goes, in milliseconds since 1970.
    pub deleted_until_ms: Option<u64>,
}

impl Source {
    /// The bytes of the files below a folder's key.
    pub async fn size_of(&self, folder: &[u8]) -> Result<u64, SessionError> {
        self.reader.clone().with_catalog().size_below(folder).await
    }
}

/// The last backups of each computer, and the live files.
pub async fn computers(sources: &[Source]) -> Result<Vec<LastBackups<'_>>, SessionError> {
    let mut all = Vec::new();
    for history in histories(sources) {
        all.extend(LastBackups::of(&history).await?);
    }
    Ok(all)
}

/// The last backups of the computer that has made one of the sources.
pub async fn computer_of<'a>(sources: &'a [Source], one: &Source) -> Result<Option<LastBackups<'a>>, SessionError> {
    LastBackups::of(&one.history_in(sources)).await
}

pub async fn room_use(session: &Session, sources: &[Source]) -> Result<RoomUse, SessionError> {
    let state = session.state().await?;
    let root = |source: &Source| source.snapshot.as_ref().map_or(&state.root, |kept| &kept.snapshot.files).clone();
    let last = computers(sources).await?.iter().flat_map(LastBackups::sources).map(root).collect();
    let all = sources.iter().map(root).collect();
    let present = session.liveness().stored_bytes(&state, last).await?;
    let old_versions = session.liveness().stored_bytes(&state, all).await?.saturating_sub(present);
    let mut replies = session.liveness().follow_live_set(0).await;
    replies.retain(|reply| reply.waiting > 0);
    let shards = replies.iter().map(|reply| reply.waiting).fold(0, u64::saturating_add);
    let left_s = replies.iter().map(|reply| reply.waits_s.min(session.access().guard().delay.as_secs())).max();
    Ok(RoomUse {
        present,
        old_versions,
        deleted: shards / session.scheme().n() as u64 * session.scheme().k() as u64,
        deleted_until_ms: left_s.map(|left_s| session.now_ms() + 1000 * left_s),
    })
}
