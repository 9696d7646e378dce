//! The new locations of chunks that a prune has moved, as found by `session/chunk_search.rs`.
//!
//! A prune updates only the entries that are in the vault. A mount's open and uncommitted files still point to the old
//! locations, and are translated through `ChunkLocations` by chunk id.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use potluck_proto::id::{ChunkId, Digest};

use crate::session::{Reader, SessionError};
use crate::vault::content::{FilePart, FileParts};
use crate::vault::entry::{ChunkRef, Content, Entry};

/// The locations of some chunks and chunk lists in one state.
#[derive(Debug, Default)]
pub(crate) struct ChunkLocations {
    /// The hash of the newest live set at the time of the search. The locations are valid until a prune replaces it.
    /// `None` if a part of the vault could not be searched.
    pub(crate) live_set: Option<Digest>,
    /// The ids that were searched for.
    pub(crate) sought: HashSet<ChunkId>,
    pub(crate) by_id: HashMap<ChunkId, ChunkRef>,
}

/// How to handle moved or lost chunks when a file's new version is built from ranges of its stored one.
#[derive(Default)]
pub(crate) struct SalvageOptions<'a> {
    /// The new locations of moved chunks.
    pub(crate) locations: Option<&'a ChunkLocations>,
    /// Whether to replace lost chunks by zeros. A chunk that the vault may still reference counts as lost only if all
    /// nodes answer.
    pub(crate) accepts_loss: bool,
    /// Bytes that zeros have replaced.
    pub(crate) lost_bytes: u64,
}

/// Returns the references that are stored in the entry itself: its chunks, or its top-level chunk list.
pub(crate) fn top_level_refs(entry: &Entry) -> &[ChunkRef] {
    match &entry.content {
        Content::Inline(_) => &[],
        Content::Chunks(chunks) => chunks,
        Content::List { list, .. } => std::slice::from_ref(list),
    }
}

impl ChunkLocations {
    /// Returns whether the whole vault could be searched.
    #[must_use]
    pub(crate) fn is_complete(&self) -> bool {
        self.live_set.is_some()
    }

    /// Returns the new reference to a chunk, if it was found.
    pub(crate) fn chunk(&self, old: &ChunkRef) -> Option<&ChunkRef> {
        self.by_id.get(&old.id).filter(|found| found.size == old.size)
    }

    /// Returns the entry with its new locations, if the vault has all of its content.
    #[must_use]
    pub(crate) fn entry(&self, old: &Entry) -> Option<Entry> {
        let content = match &old.content {
            Content::Inline(_) => old.content.clone(),
            Content::Chunks(chunks) => {
                Content::Chunks(chunks.iter().map(|chunk| self.chunk(chunk).cloned()).collect::<Option<_>>()?)
            }
            Content::List { list, depth } => Content::List { list: self.chunk(list)?.clone(), depth: *depth },
        };
        Some(Entry { content, ..old.clone() })
    }

    /// Reads a range of an older entry, each chunk from its new location if it has one.
    pub(crate) async fn read(
        &self,
        reader: &Reader,
        old: &Entry,
        offset: u64,
        len: usize,
    ) -> Result<Bytes, SessionError> {
        let mut pieces = FileParts::new(old, offset..offset.saturating_add(len as u64));
        let mut parts = Vec::new();
        while let Some(piece) = pieces.next(reader, &reader.shared.keys).await? {
            parts.push(match piece {
                FilePart::Inline(bytes) => bytes,
                FilePart::Chunk { chunk, from, to } => {
                    reader.shared.fetcher.chunk_range(self.chunk(&chunk).unwrap_or(&chunk), from..to).await?
                }
            });
        }
        Ok(parts.concat().into())
    }
}
