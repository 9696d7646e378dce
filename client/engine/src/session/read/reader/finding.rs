//! Finds the chunks of older entries by their ids, wherever the vault has them now.
//!
//! A prune moves chunks, and updates only the entries that are in the vault. A mount's open and staged files still
//! have the old places. The search reads the vault's trees, and no file's data.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use potluck_proto::id::{ChunkId, Digest};

use crate::session::error::unless_lost;
use crate::session::write::snapshots::SnapshotList;
use crate::session::{Reader, Session, SessionError, State, UnpublishedUpload};
use crate::vault::content::{Piece, Pieces, References};
use crate::vault::entry::{ChunkRef, Content, Entry};
use crate::vault::tree::{Part, Root, Walk};

/// Most files whose lists are searched for single chunks. Each list takes a fetch, and a vault may have millions. The
/// newest files are chosen, because a changed version of the wanted file is newer than that.
const OPENED: usize = 256;

/// The places of chunks and lists in one state.
#[derive(Debug, Default)]
pub struct Found {
    /// The places hold for all states with this live set. `None` if a part of the vault could not be searched.
    live_set: Option<Digest>,
    sought: HashSet<ChunkId>,
    by_id: HashMap<ChunkId, ChunkRef>,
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
fn outermost(entry: &Entry) -> &[ChunkRef] {
    match &entry.content {
        Content::Inline(_) => &[],
        Content::Chunks(chunks) => chunks,
        Content::List { list, .. } => std::slice::from_ref(list),
    }
}

impl Found {
    /// Whether a search for these entries in that state would find nothing else.
    #[must_use]
    pub fn covers(&self, state: &State, entries: &[&Entry]) -> bool {
        let mut wanted = entries.iter().flat_map(|entry| outermost(entry));
        self.live_set.is_some() && self.live_set == state.live_set && wanted.all(|item| self.sought.contains(&item.id))
    }

    /// Whether the search has left no part of the vault out.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.live_set.is_some()
    }

    pub(in crate::session) fn chunk(&self, old: &ChunkRef) -> Option<&ChunkRef> {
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

struct Search<'a> {
    reader: &'a Reader,
    found: Found,
    missing: HashSet<ChunkId>,
    /// The tree nodes that were searched. Snapshots share most of theirs.
    met: HashSet<ChunkId>,
    /// Files with lists, among them the [`OPENED`] newest.
    listed: Vec<Entry>,
}

impl SnapshotList<'_> {
    /// Looks for the content of older entries in a state's files, and then in the snapshots that this device trusts.
    pub async fn find_chunks(self, state: &State, entries: &[&Entry]) -> Result<Found, SessionError> {
        let sought: HashSet<ChunkId> = entries.iter().flat_map(|entry| outermost(entry)).map(|item| item.id).collect();
        let reader = &self.session.reader(state);
        let missing = sought.clone();
        let found = Found { live_set: state.live_set, sought, by_id: HashMap::new() };
        let mut search = Search { reader, found, missing, met: HashSet::new(), listed: Vec::new() };
        for record in UnpublishedUpload::all(self.session, state).await? {
            search.note(outermost(&record.entry));
        }
        // The old lists of a file that is found whole are of no use, and may take long to fail.
        search.tree(&state.root).await?;
        for entry in entries {
            if search.found.entry(entry).is_none() {
                let chunks = search.references(entry).await?.0;
                search.missing.extend(chunks.iter().map(|chunk| chunk.id));
            }
        }
        search.lists().await?;
        if !search.missing.is_empty() {
            let (listed, unlisted) = self.readable(state).await?;
            search.found.live_set.take_if(|_| unlisted.lost > 0);
            for kept in listed.iter().filter(|kept| kept.by.is_none() || self.trusts(kept)) {
                search.tree(&kept.snapshot.files).await?;
            }
        }
        Ok(search.found)
    }
}

impl Search<'_> {
    fn note(&mut self, items: &[ChunkRef]) {
        for item in items.iter().filter(|item| self.missing.remove(&item.id)) {
            self.found.by_id.insert(item.id, item.clone());
        }
    }

    async fn tree(&mut self, root: &Root) -> Result<(), SessionError> {
        let reader = self.reader;
        let mut walk = Walk::new(&reader.shared.keys, root);
        while !self.missing.is_empty() {
            let next = walk.next_new(reader, |node| !self.met.insert(node.id)).await;
            match unless_lost(next.map_err(SessionError::from))? {
                Some(None) => break,
                Some(Some(Part::Subtree(..))) => {}
                Some(Some(Part::Entry(_, entry))) => {
                    self.note(outermost(&entry));
                    self.listed.extend(matches!(entry.content, Content::List { .. }).then_some(entry));
                    if self.listed.len() >= 2 * OPENED {
                        self.keep_newest();
                    }
                }
                None => {
                    walk.skip();
                    self.found.live_set = None;
                }
            }
        }
        Ok(())
    }

    fn keep_newest(&mut self) {
        self.listed.sort_by_key(|entry| Reverse(entry.mtime_ns));
        self.listed.truncate(OPENED);
    }

    async fn lists(&mut self) -> Result<(), SessionError> {
        self.keep_newest();
        for entry in std::mem::take(&mut self.listed) {
            if self.missing.is_empty() {
                break;
            }
            let (items, is_whole) = self.references(&entry).await?;
            self.note(&items);
            self.found.live_set.take_if(|_| !is_whole);
        }
        Ok(())
    }

    /// A file's references that have not been found, and whether all its lists could be read.
    async fn references(&self, entry: &Entry) -> Result<(Vec<ChunkRef>, bool), SessionError> {
        let mut references = References::of(entry);
        let mut items = Vec::new();
        let mut is_whole = true;
        loop {
            let is_found = |item: &ChunkRef, depth| depth == 0 && self.found.by_id.contains_key(&item.id);
            let next = references.next_new(self.reader, &self.reader.shared.keys, is_found).await;
            match unless_lost(next.map_err(SessionError::from))? {
                Some(Some((item, _))) => items.push(item),
                Some(None) => return Ok((items, is_whole)),
                None => is_whole = false,
            }
        }
    }
}
