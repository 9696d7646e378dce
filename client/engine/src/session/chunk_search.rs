//! Searches a vault's trees for the new locations of chunks that a prune has moved. The mount needs this for files that
//! it opened or edited before the prune.
//!
//! A small file's entry references its chunks directly. A large file's entry references a *chunk list*, which is stored
//! separately. The search reads trees and chunk lists, but no file data.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

use potluck_proto::id::ChunkId;

use super::read::reader::chunk_locations::{ChunkLocations, top_level_refs};
use crate::session::error::unless_lost;
use crate::session::write::snapshots::SnapshotList;
use crate::session::{Reader, SessionError, State, UnpublishedUpload};
use crate::vault::content::ContentRefs;
use crate::vault::entry::{ChunkRef, Content, Entry};
use crate::vault::tree::{Root, TreeItem, Walk};

/// Most files whose chunk lists are searched. Each list takes a fetch, and a vault may have millions. The newest files
/// are chosen, because the chunks are most likely in a later version of the wanted file.
const MAX_SEARCHED_LISTS: usize = 256;

impl ChunkLocations {
    /// Returns whether a search for these entries in `state` would find nothing more.
    #[must_use]
    pub(crate) fn covers(&self, state: &State, entries: &[&Entry]) -> bool {
        let mut wanted = entries.iter().flat_map(|entry| top_level_refs(entry));
        self.live_set.is_some() && self.live_set == state.live_set && wanted.all(|item| self.sought.contains(&item.id))
    }
}

/// A search in progress.
struct ChunkSearch<'a> {
    reader: &'a Reader,
    /// The result so far. Its `live_set` is cleared if a part cannot be read, which marks it as incomplete.
    found: ChunkLocations,
    missing: HashSet<ChunkId>,
    /// The tree nodes that were searched. Snapshots share most of theirs.
    visited: HashSet<ChunkId>,
    /// Files that have chunk lists. Only the newest `MAX_SEARCHED_LISTS` are searched.
    listed: Vec<Entry>,
}

impl SnapshotList<'_> {
    /// Finds the current locations of the chunks of `entries`, which come from an older state. Searches the files of
    /// `state`, and then the snapshots that this device trusts.
    pub(crate) async fn find_chunks(self, state: &State, entries: &[&Entry]) -> Result<ChunkLocations, SessionError> {
        let sought: HashSet<ChunkId> =
            entries.iter().flat_map(|entry| top_level_refs(entry)).map(|item| item.id).collect();
        let reader = &self.session.reader(state);
        let missing = sought.clone();
        let found = ChunkLocations { live_set: state.live_set, sought, by_id: HashMap::new() };
        let mut search = ChunkSearch { reader, found, missing, visited: HashSet::new(), listed: Vec::new() };
        // Files that a mount is still writing are not among the live files yet.
        for record in UnpublishedUpload::all(self.session, state).await? {
            search.record_found(top_level_refs(&record.entry));
        }
        // Search the live files for the entries' direct references. Read an entry's old chunk lists only if that fails,
        // because they may be deleted, and such a read is slow to fail.
        search.tree(&state.root).await?;
        for entry in entries {
            if search.found.entry(entry).is_none() {
                let chunks = search.references(entry).await?.0;
                search.missing.extend(chunks.iter().map(|chunk| chunk.id));
            }
        }
        search.search_lists().await?;
        if !search.missing.is_empty() {
            let (listed, unlisted) = self.readable(state).await?;
            if unlisted.lost > 0 {
                search.found.live_set = None;
            }
            for kept in listed.iter().filter(|kept| kept.by.is_none() || self.trusts(kept)) {
                search.tree(&kept.snapshot.files).await?;
            }
        }
        Ok(search.found)
    }
}

impl ChunkSearch<'_> {
    /// Records the locations of those `items` that are still missing.
    fn record_found(&mut self, items: &[ChunkRef]) {
        for item in items.iter().filter(|item| self.missing.remove(&item.id)) {
            self.found.by_id.insert(item.id, item.clone());
        }
    }

    /// Searches the references in a tree's entries, and collects the files that have chunk lists.
    async fn tree(&mut self, root: &Root) -> Result<(), SessionError> {
        let reader = self.reader;
        let mut walk = Walk::new(&reader.shared.keys, root);
        while !self.missing.is_empty() {
            let next = walk.next_new(reader, |node| !self.visited.insert(node.id)).await;
            // The outer `None` is a lost subtree, and the inner one is the end of the tree.
            match unless_lost(next.map_err(SessionError::from))? {
                Some(None) => break,
                Some(Some(TreeItem::Subtree(..))) => {}
                Some(Some(TreeItem::Entry(_, entry))) => {
                    self.record_found(top_level_refs(&entry));
                    if matches!(entry.content, Content::List { .. }) {
                        self.listed.push(entry);
                    }
                    if self.listed.len() >= 2 * MAX_SEARCHED_LISTS {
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
        self.listed.truncate(MAX_SEARCHED_LISTS);
    }

    /// Searches the chunk lists of the newest collected files.
    async fn search_lists(&mut self) -> Result<(), SessionError> {
        self.keep_newest();
        for entry in std::mem::take(&mut self.listed) {
            if self.missing.is_empty() {
                break;
            }
            let (items, is_complete) = self.references(&entry).await?;
            self.record_found(&items);
            if !is_complete {
                self.found.live_set = None;
            }
        }
        Ok(())
    }

    /// Returns a file's references that have not been found, and whether all its lists could be read.
    async fn references(&self, entry: &Entry) -> Result<(Vec<ChunkRef>, bool), SessionError> {
        let mut references = ContentRefs::of(entry);
        let mut items = Vec::new();
        let mut is_complete = true;
        loop {
            let is_found = |item: &ChunkRef, depth| depth == 0 && self.found.by_id.contains_key(&item.id);
            let next = references.next_new(self.reader, &self.reader.shared.keys, is_found).await;
            match unless_lost(next.map_err(SessionError::from))? {
                Some(Some((item, _))) => items.push(item),
                Some(None) => return Ok((items, is_complete)),
                None => is_complete = false,
            }
        }
    }
}
