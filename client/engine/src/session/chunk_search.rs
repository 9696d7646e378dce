//! Searches a vault's trees for the chunks of older entries, after a prune has moved them. It reads no file's data.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

use potluck_proto::id::ChunkId;

use crate::session::error::unless_lost;
use crate::session::read::reader::finding::{Found, outermost};
use crate::session::write::snapshots::SnapshotList;
use crate::session::{Reader, SessionError, State, UnpublishedUpload};
use crate::vault::content::References;
use crate::vault::entry::{ChunkRef, Content, Entry};
use crate::vault::tree::{Part, Root, Walk};

/// Most files whose lists are searched for single chunks. Each list takes a fetch, and a vault may have millions. The
/// newest files are chosen, because a changed version of the wanted file is newer than that.
const OPENED: usize = 256;

impl Found {
    /// Whether a search for these entries in that state would find nothing else.
    #[must_use]
    pub fn covers(&self, state: &State, entries: &[&Entry]) -> bool {
        let mut wanted = entries.iter().flat_map(|entry| outermost(entry));
        self.live_set.is_some() && self.live_set == state.live_set && wanted.all(|item| self.sought.contains(&item.id))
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
