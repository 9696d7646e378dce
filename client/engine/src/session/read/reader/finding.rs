//! Finds the chunks of older entries by their ids, wherever the vault has them now.
//!
//! A prune moves chunks, and updates only the entries that are in the vault. A mount's open and staged files still
//! have the old places. The search reads the vault's trees, and no file's data.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use potluck_proto::id::{ChunkId, Digest};

use crate::session::{Reader, SessionError};
use crate::vault::content::{Piece, Pieces};
use crate::vault::entry::{ChunkRef, Content, Entry};

/// The places of chunks and lists in one state.
#[derive(Debug, Default)]
pub struct Found {
    /// The places hold for all states with this live set. `None` if a part of the vault could not be searched.
    pub(in crate::session) live_set: Option<Digest>,
    pub(in crate::session) sought: HashSet<ChunkId>,
    pub(in crate::session) by_id: HashMap<ChunkId, ChunkRef>,
}

/// What a splice does about stored chunks that are no longer at their places.
#[derive(Default)]
pub struct Salvage<'a> {
    /// Their new places.
    pub found: Option<&'a Found>,
    /// Zeros stand in for lost chunks. One that the vault may still refer to counts as lost only if all nodes answer.
    pub accepts_loss: bool,
    /// Bytes that zeros have replaced.
    pub lost: u64,
}

/// The references in an entry itself.
pub(in crate::session) fn outermost(entry: &Entry) -> &[ChunkRef] {
    match &entry.content {
        Content::Inline(_) => &[],
        Content::Chunks(chunks) => chunks,
        Content::List { list, .. } => std::slice::from_ref(list),
    }
}

impl Found {
    /// Whether the search has left no part of the vault out.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.live_set.is_some()
    }

    pub(crate) fn chunk(&self, old: &ChunkRef) -> Option<&ChunkRef> {
        self.by_id.get(&old.id).filter(|found| found.size == old.size)
    }

    /// The entry with its new places, if the vault has all of its content.
    #[must_use]
    pub fn entry(&self, old: &Entry) -> Option<Entry> {
        let content = match &old.content {
            Content::Inline(_) => old.content.clone(),
            Content::Chunks(chunks) => {
                Content::Chunks(chunks.iter().map(|chunk| self.chunk(chunk).cloned()).collect::<Option<_>>()?)
            }
            Content::List { list, depth } => Content::List { list: self.chunk(list)?.clone(), depth: *depth },
        };
        Some(Entry { content, ..old.clone() })
    }

    /// Reads a range of an older entry, each chunk from its new place if it has one.
    pub async fn read(&self, reader: &Reader, old: &Entry, offset: u64, len: usize) -> Result<Bytes, SessionError> {
        let mut pieces = Pieces::new(old, offset..offset.saturating_add(len as u64));
        let mut parts = Vec::new();
        while let Some(piece) = pieces.next(reader, &reader.shared.keys).await? {
            parts.push(match piece {
                Piece::Inline(bytes) => bytes,
                Piece::Chunk { chunk, from, to } => {
                    reader.shared.fetcher.part(self.chunk(&chunk).unwrap_or(&chunk), from..to).await?
                }
            });
        }
        Ok(parts.concat().into())
    }
}
