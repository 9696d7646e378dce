//! Searches a vault's trees for the new locations of chunks that a prune has moved. The mount needs this for files that
//! it opened or edited before the prune.
//!
//! A small file's entry references its chunks directly. A large file's entry references a *chunk list*, which is stored
//! separately. The search reads trees and chunk lists, but no file data. A *state* is the vault's live files and
//! snapshots as of one read of its heads. The entry point is `SnapshotList::find_chunks`.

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
    pub(crate) fn has_searched_for(&self, state: &State, entries: &[&Entry]) -> bool {
        // A result stays valid until the next prune, which changes the live set. An incomplete result has no live set.
        let is_complete = self.live_set.is_some();
        let mut wanted = entries.iter().flat_map(|entry| top_level_refs(entry));
        is_complete && self.live_set == state.live_set && wanted.all(|chunk| self.sought.contains(&chunk.id))
    }
}

/// A search in progress.
struct ChunkSearch<'a> {
    reader: &'a Reader,
    /// The result so far. Its `sought` are the chunks that the caller's entries reference directly.
    locations: ChunkLocations,
    /// The chunks that have no location yet: sought ones, and those in the old chunk lists of the caller's entries.
    missing: HashSet<ChunkId>,
    /// The tree nodes that were searched. Snapshots share most of theirs.
    visited: HashSet<ChunkId>,
    /// Only the newest `MAX_SEARCHED_LISTS` of these are searched.
    files_with_lists: Vec<Entry>,
}

/// The references in a file's chunk lists, without the data chunks that already have a location.
struct ListedRefs {
    refs: Vec<ChunkRef>,
    /// False if one of the file's chunk lists is lost.
    is_complete: bool,
}

impl SnapshotList<'_> {
    /// Finds the current locations of the chunks of `entries`, which come from an older state. Searches the unfinished
    /// uploads, the live files and their chunk lists, and finally the snapshots in this list.
    pub(crate) async fn find_chunks(self, state: &State, entries: &[&Entry]) -> Result<ChunkLocations, SessionError> {
        let sought: HashSet<ChunkId> =
            entries.iter().flat_map(|entry| top_level_refs(entry)).map(|chunk| chunk.id).collect();
        let reader = &self.session.reader(state);
        let missing = sought.clone();
        let locations = ChunkLocations { live_set: state.live_set, sought, by_id: HashMap::new() };
        let mut search =
            ChunkSearch { reader, locations, missing, visited: HashSet::new(), files_with_lists: Vec::new() };
        // Files that a mount is still writing are not among the live files yet.
        for upload in UnpublishedUpload::all(self.session, state).await? {
            search.record_found(top_level_refs(&upload.entry));
        }
        search.search_tree(&state.root).await?;
        search.add_missing_from_old_lists(entries).await?;
        search.search_lists().await?;
        if !search.missing.is_empty() {
            search.search_snapshots(self, state).await?;
        }
        Ok(search.locations)
    }
}

impl ChunkSearch<'_> {
    /// If the chunk list of one of `entries` has not been found, reads its old list, and searches for the listed chunks
    /// one by one. An entry that is already located is skipped: its old list may be deleted, and such a read is slow to
    /// fail.
    async fn add_missing_from_old_lists(&mut self, entries: &[&Entry]) -> Result<(), SessionError> {
        for entry in entries {
            let is_located = self.locations.entry(entry).is_some();
            if !is_located {
                let listed = self.refs_in_lists(entry).await?;
                self.missing.extend(listed.refs.iter().map(|chunk| chunk.id));
            }
        }
        Ok(())
    }

    /// Searches the trees of the snapshots, except for those of guests that this device does not trust.
    async fn search_snapshots(&mut self, list: SnapshotList<'_>, state: &State) -> Result<(), SessionError> {
        let (snapshots, unreadable) = list.readable(state).await?;
        if unreadable.lost_entries > 0 {
            self.mark_incomplete();
        }
        for listed in &snapshots {
            let is_by_guest = listed.guest.is_some();
            if !is_by_guest || list.trusts(listed) {
                self.search_tree(&listed.snapshot.files).await?;
            }
        }
        Ok(())
    }

    /// Records that lost data could not be searched. A result without a live set is never reused for a later search.
    fn mark_incomplete(&mut self) {
        self.locations.live_set = None;
    }

    /// Records the locations of those `chunks` that are still missing.
    fn record_found(&mut self, chunks: &[ChunkRef]) {
        for chunk in chunks.iter().filter(|chunk| self.missing.remove(&chunk.id)) {
            self.locations.by_id.insert(chunk.id, chunk.clone());
        }
    }

    /// Searches the references in a tree's entries, and collects the files that have chunk lists.
    async fn search_tree(&mut self, root: &Root) -> Result<(), SessionError> {
        let reader = self.reader;
        let mut walk = Walk::new(&reader.shared.keys, root);
        while !self.missing.is_empty() {
            // The closure tells the walk which tree nodes to skip: those that were visited before.
            let read = walk.next_new(reader, |node| !self.visited.insert(node.id)).await;
            let Some(next_item) = unless_lost(read.map_err(SessionError::from))? else {
                // The subtree is lost.
                walk.skip();
                self.mark_incomplete();
                continue;
            };
            match next_item {
                Some(TreeItem::Entry(_, entry)) => self.search_entry(entry),
                Some(TreeItem::Subtree(..)) => {}
                None => break,
            }
        }
        Ok(())
    }

    /// Searches an entry's direct references, and remembers the entry if it has a chunk list.
    fn search_entry(&mut self, entry: Entry) {
        self.record_found(top_level_refs(&entry));
        if matches!(entry.content, Content::List { .. }) {
            self.files_with_lists.push(entry);
        }
        // Let the collection grow to twice its limit, so that it is rarely sorted.
        if self.files_with_lists.len() >= 2 * MAX_SEARCHED_LISTS {
            self.keep_newest_files();
        }
    }

    fn keep_newest_files(&mut self) {
        self.files_with_lists.sort_by_key(|entry| Reverse(entry.mtime_ns));
        self.files_with_lists.truncate(MAX_SEARCHED_LISTS);
    }

    /// Searches the chunk lists of the newest collected files.
    async fn search_lists(&mut self) -> Result<(), SessionError> {
        self.keep_newest_files();
        for entry in std::mem::take(&mut self.files_with_lists) {
            if self.missing.is_empty() {
                break;
            }
            let listed = self.refs_in_lists(&entry).await?;
            self.record_found(&listed.refs);
            if !listed.is_complete {
                self.mark_incomplete();
            }
        }
        Ok(())
    }

    /// Reads a file's chunk lists, and returns the references in them that have not been found.
    async fn refs_in_lists(&self, entry: &Entry) -> Result<ListedRefs, SessionError> {
        let mut references = ContentRefs::of(entry);
        let mut listed = ListedRefs { refs: Vec::new(), is_complete: true };
        loop {
            // A reference of depth 0 points to file data, and a deeper one to a chunk list, which is never skipped.
            let is_found = |chunk: &ChunkRef, depth| depth == 0 && self.locations.by_id.contains_key(&chunk.id);
            let read = references.next_unless(self.reader, &self.reader.shared.keys, is_found).await;
            let Some(next_ref) = unless_lost(read.map_err(SessionError::from))? else {
                listed.is_complete = false;
                continue;
            };
            let Some((chunk, _)) = next_ref else { return Ok(listed) };
            listed.refs.push(chunk);
        }
    }
}
