//! Says what takes a vault's room. Folders' sizes come from the sums in the tree, so no file is visited.

use std::cmp::Reverse;
use std::collections::HashSet;

use bytes::Bytes;
use serde::Serialize;

use super::browse::Source;
use crate::session::{Session, SessionError};

/// Most children of a folder that are looked at, and that are named.
const EXAMINED: usize = 5000;
const NAMED: usize = 40;

/// A folder's largest files and folders.
pub struct LargestChildren {
    /// Their keys and sizes, the largest first.
    pub named: Vec<(Bytes, u64)>,
    /// The bytes of all others.
    pub rest: u64,
}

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
    #[doc(hidden)]
    pub async fn size_of(&self, folder: &[u8]) -> Result<u64, SessionError> {
        self.reader.clone().with_catalog().size_below(folder).await
    }
}

/// Of the sources in their usual order: each that has a path which no newer one of its computer has.
#[must_use]
pub fn newest(sources: &[Source]) -> Vec<&Source> {
    let mut seen = HashSet::new();
    let adds_a_path = |source: &&Source| {
        let Some(snapshot) = source.snapshot.as_ref().map(|kept| &kept.snapshot) else { return true };
        let known = seen.len();
        seen.extend(snapshot.paths.iter().map(|path| (snapshot.host.clone(), path.clone())));
        seen.len() > known && !snapshot.is_of_present_files()
    };
    sources.iter().filter(adds_a_path).collect()
}

pub async fn largest_in(source: &Source, folder: &[u8]) -> Result<LargestChildren, SessionError> {
    let reader = source.reader.clone().with_catalog();
    let mut listing = reader.list(folder)?;
    let mut named = Vec::new();
    while named.len() < EXAMINED
        && let Some(child) = listing.next().await?
    {
        let bytes = match child.entry.filter(|_| !child.key.ends_with(b"/")) {
            Some(file) => file.size,
            None => reader.size_below(&child.key).await?,
        };
        named.push((child.key, bytes));
    }
    named.sort_by_key(|(_, bytes)| Reverse(*bytes));
    named.truncate(NAMED);
    let rest = named.iter().map(|(_, bytes)| *bytes).fold(reader.size_below(folder).await?, u64::saturating_sub);
    Ok(LargestChildren { named, rest })
}

pub async fn room_use(session: &Session, sources: &[Source]) -> Result<RoomUse, SessionError> {
    let state = session.state().await?;
    let root = |source: &Source| source.snapshot.as_ref().map_or(&state.root, |kept| &kept.snapshot.files).clone();
    let last = newest(sources).into_iter().map(root).collect();
    let all = sources.iter().map(root).collect();
    let present = session.stored_bytes(&state, last).await?;
    let old_versions = session.stored_bytes(&state, all).await?.saturating_sub(present);
    let mut replies = session.follow_sweep(0).await;
    replies.retain(|reply| reply.waiting > 0);
    let shards = replies.iter().map(|reply| reply.waiting).fold(0, u64::saturating_add);
    let left_s = replies.iter().map(|reply| reply.waits_s.min(session.guard().delay.as_secs())).max();
    Ok(RoomUse {
        present,
        old_versions,
        deleted: shards / session.scheme().n() as u64 * session.scheme().k() as u64,
        deleted_until_ms: left_s.map(|left_s| session.now_ms() + 1000 * left_s),
    })
}
