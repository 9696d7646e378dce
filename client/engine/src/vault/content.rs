//! A file's sequence of chunks: collects them into an *entry* (the file's record in the tree) for writing, and finds
//! those of a byte range for reading.
//!
//! An entry holds up to `DIRECT_LIMIT` references to chunks. A larger file refers to its chunks through nested *chunk
//! lists*, each stored as a chunk. Memory stays bounded for any file size, and finding a range takes one step per
//! level. Only references pass through here, never file data. Layout: FORMAT.md, "Chunk list".
//!
//! A list's *depth* is 1 if it refers to chunks, and otherwise one more than that of its lists. A chunk has depth 0.
//!
//! - `ContentBuilder` writes a file's lists, through a `NodeStore`, the store of metadata objects.
//! - `FileParts` finds the chunks of a byte range, and `ContentRefs` visits all lists and chunks.
//! - `relocate_chunks` and `relocate_list` move them to other stripes during a prune.

use std::ops::Range;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::ChunkId;

use super::entry::{ChunkRef, Content, DIRECT_LIMIT, Entry, EntryKind, INLINE_LIMIT, LIST_DEPTH_LIMIT, total_size};
use super::keys::VaultKeys;
use super::pointer::{EncodingTarget, StripeRef, Unsealed};
use super::{NodeStore, Relocate, StoredObject, VaultError, unreadable, unwritable};

/// References in a full list: about 500 MiB of file.
pub(crate) const LIST_LEN: usize = 1000;

/// Newest format version of a list.
pub(crate) const LIST_VERSION: u16 = 1;

/// References to chunks, or to lists one level down.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ChunkList {
    depth: u8,
    refs: Vec<ChunkRef>,
}

impl ChunkList {
    /// Decodes a list that is stored in `stripe`. Pointers into that stripe are stored without its id.
    fn decode(bytes: &[u8], stripe: StripeRef) -> Result<Self, DecodeError> {
        let mut decoder = Decoder::new(bytes);
        decoder.version("chunk list", LIST_VERSION)?;
        let depth = decoder.u8("list depth")?;
        let count = decoder.count("list", LIST_LEN)?;
        let refs = (0..count).map(|_| ChunkRef::decode(&mut decoder, stripe)).collect::<Result<Vec<_>, _>>()?;
        decoder.finish()?;
        total_size(&refs)?;
        Ok(Self { depth, refs })
    }

    /// Loads a list and verifies its depth, size and id.
    async fn load<S: NodeStore>(store: &S, keys: &VaultKeys, list: &ChunkRef, depth: u8) -> Result<Self, VaultError> {
        let bytes = store.load(&list.pointer).await?;
        let loaded = Self::decode(&bytes, list.pointer.stripe).map_err(unreadable("a chunk list"))?;
        let size = total_size(&loaded.refs).map_err(unreadable("a chunk list"))?;
        if loaded.depth != depth || size != list.size || loaded.id(keys) != list.id {
            return Err(VaultError::WrongId("a chunk list"));
        }
        Ok(loaded)
    }
}

impl StoredObject for ChunkList {
    fn id(&self, keys: &VaultKeys) -> ChunkId {
        let mut hasher = blake3::Hasher::new_keyed(&keys.tree_id);
        hasher.update(b"list").update(&[self.depth]);
        for item in &self.refs {
            hasher.update(item.id.as_bytes()).update(&item.size.to_le_bytes());
        }
        ChunkId(*hasher.finalize().as_bytes())
    }

    fn encode(&self, target: &dyn EncodingTarget) -> Result<Vec<u8>, Unsealed> {
        let mut encoder = Encoder::new();
        encoder.u16(LIST_VERSION).u8(self.depth).varint(self.refs.len() as u64);
        self.refs.iter().try_for_each(|item| item.encode(&mut encoder, target))?;
        Ok(encoder.into_bytes())
    }

    fn read_back(&self, encoded: &[u8], stripe: StripeRef) -> Result<(), VaultError> {
        Self::decode(encoded, stripe).map(drop).map_err(unwritable("a chunk list"))
    }
}

/// Gathers a file's chunks, in order, into the content of an entry.
#[derive(Debug, Clone, Default)]
pub struct ContentBuilder {
    /// The references that are not in a stored list yet. Index 0 has chunks, and index d has lists of depth d.
    levels: Vec<Vec<ChunkRef>>,
    size: u64,
}

impl ContentBuilder {
    /// Starts an empty file.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds the next chunk, and stores any list that becomes full.
    pub async fn push_ref<S: NodeStore>(&mut self, store: &mut S, chunk: ChunkRef) -> Result<(), VaultError> {
        self.push_at(store, chunk, 0).await
    }

    /// Adds a stored list of this depth with all its chunks, or a chunk at depth 0.
    pub(crate) async fn push_at<S: NodeStore>(
        &mut self,
        store: &mut S,
        item: ChunkRef,
        depth: u8,
    ) -> Result<(), VaultError> {
        let depth = usize::from(depth);
        // To keep the file's order, first store the pending references of all lower levels as lists.
        for level in 0..depth {
            if self.levels.get(level).is_some_and(|items| !items.is_empty()) {
                self.store_list(store, level).await?;
            }
        }
        // Those lists may have filled this level, and the new item may fill it again.
        self.store_full_lists(store, depth).await?;
        self.size += item.size;
        self.add(depth, item);
        self.store_full_lists(store, depth).await
    }

    /// Stores the pending list at this level if it is full, and then any above it that become full.
    async fn store_full_lists<S: NodeStore>(&mut self, store: &mut S, mut level: usize) -> Result<(), VaultError> {
        while self.levels.get(level).is_some_and(|items| items.len() == LIST_LEN) {
            self.store_list(store, level).await?;
            level += 1;
        }
        Ok(())
    }

    /// Whether nothing has been added.
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.levels.is_empty()
    }

    /// Returns the plaintext bytes of the chunks so far.
    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    /// Counts the references that `finish` will have to store in lists. Returns 0 if they fit into the entry.
    pub(crate) fn pending_refs(&self) -> usize {
        match &self.levels[..] {
            [chunks] if chunks.len() <= DIRECT_LIMIT => 0,
            levels => levels.iter().map(Vec::len).sum(),
        }
    }

    /// Stores the remaining lists, and returns the file's size in bytes and its content.
    pub async fn finish<S: NodeStore>(mut self, store: &mut S) -> Result<(u64, Content), VaultError> {
        if self.is_empty() {
            return Ok((0, Content::Inline(Bytes::new())));
        }
        if matches!(&self.levels[..], [chunks] if chunks.len() <= DIRECT_LIMIT) {
            return Ok((self.size, Content::Chunks(std::mem::take(&mut self.levels[0]))));
        }
        let mut depth = 0;
        loop {
            // Store each level as a list, from the bottom up, until a single list remains at the top.
            let is_top_level = depth + 1 == self.levels.len();
            match self.levels[depth].len() {
                1 if is_top_level && depth > 0 => break,
                0 => {}
                _ => self.store_list(store, depth).await?,
            }
            depth += 1;
        }
        let list = self.levels[depth].remove(0);
        // At most 5: a sixth level would need 1000^5 chunks.
        Ok((self.size, Content::List { list, depth: depth as u8 }))
    }

    fn add(&mut self, level: usize, item: ChunkRef) {
        while self.levels.len() <= level {
            self.levels.push(Vec::new());
        }
        self.levels[level].push(item);
    }

    /// Stores the pending references of a level as a list, and adds that list to the level above.
    async fn store_list<S: NodeStore>(&mut self, store: &mut S, level: usize) -> Result<(), VaultError> {
        let list = ChunkList { depth: level as u8 + 1, refs: std::mem::take(&mut self.levels[level]) };
        let size = total_size(&list.refs).map_err(unreadable("a chunk list"))?;
        let (id, pointer) = store.store(&list).await?;
        self.add(level + 1, ChunkRef { id, size, pointer });
        Ok(())
    }
}

/// Returns an entry that holds the file's bytes itself, or `None` if they are too many for that.
#[must_use]
pub(crate) fn inline_file(bytes: &[u8]) -> Option<Entry> {
    (bytes.len() <= INLINE_LIMIT).then(|| Entry::inline(EntryKind::File, Bytes::copy_from_slice(bytes)))
}

/// A part of a file's bytes, as a read gets it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FilePart {
    /// Bytes that are stored in the entry.
    Inline(Bytes),
    /// A range of a chunk's plaintext. The reader must fetch and decrypt the chunk.
    Chunk {
        /// The chunk.
        chunk: ChunkRef,
        /// Start offset in the chunk.
        from: usize,
        /// End offset, exclusive.
        to: usize,
    },
}

impl FilePart {
    pub(crate) fn size(&self) -> usize {
        match self {
            Self::Inline(bytes) => bytes.len(),
            Self::Chunk { from, to, .. } => to - from,
        }
    }
}

/// A chunk or a chunk list that `FileParts` has yet to visit.
#[derive(Debug, Clone)]
struct UnvisitedRef {
    item: ChunkRef,
    /// The list's depth, or 0 for a chunk.
    depth: u8,
    /// The offset of its first byte in the file.
    start: u64,
}

/// Iterates over the parts of a file's byte range in order, and loads chunk lists as they are needed.
#[derive(Debug, Clone)]
pub(crate) struct FileParts {
    range: Range<u64>,
    inline: Option<Bytes>,
    /// The references that remain, the next on top.
    stack: Vec<UnvisitedRef>,
}

impl FileParts {
    /// Starts at `range`, which is clipped to the end of the file.
    #[must_use]
    pub(crate) fn new(entry: &Entry, range: Range<u64>) -> Self {
        let range = range.start.min(entry.size)..range.end.min(entry.size);
        let mut parts = Self { range: range.clone(), inline: None, stack: Vec::new() };
        if range.is_empty() {
            return parts;
        }
        match &entry.content {
            // An entry's size was checked against its inline bytes when it was read.
            Content::Inline(bytes) => {
                let end = bytes.len().min(range.end as usize);
                parts.inline = Some(bytes.slice(end.min(range.start as usize)..end));
            }
            Content::Chunks(chunks) => parts.push_overlapping(chunks, 0, 0),
            Content::List { list, depth } => {
                parts.stack.push(UnvisitedRef { item: list.clone(), depth: *depth, start: 0 })
            }
        }
        parts
    }

    /// Covers the whole file.
    #[must_use]
    pub(crate) fn whole(entry: &Entry) -> Self {
        Self::new(entry, 0..u64::MAX)
    }

    /// Returns the next part, or `None` at the end. May be retried after an error.
    pub(crate) async fn next<S: NodeStore>(
        &mut self,
        store: &S,
        keys: &VaultKeys,
    ) -> Result<Option<FilePart>, VaultError> {
        if let Some(bytes) = self.inline.take() {
            return Ok(Some(FilePart::Inline(bytes)));
        }
        while let Some(UnvisitedRef { item, depth, start }) = self.stack.last().cloned() {
            if depth == 0 {
                self.stack.pop();
                let from = self.range.start.saturating_sub(start);
                let to = (self.range.end - start).min(item.size);
                let (Ok(from), Ok(to)) = (usize::try_from(from), usize::try_from(to)) else {
                    return Err(VaultError::WrongId("a chunk longer than memory"));
                };
                return Ok(Some(FilePart::Chunk { chunk: item, from, to }));
            }
            let list = ChunkList::load(store, keys, &item, depth).await?;
            self.stack.pop();
            self.push_overlapping(&list.refs, depth - 1, start);
        }
        Ok(None)
    }

    /// After an error, skips the unreadable list. Returns how many bytes of the range it covers.
    pub(crate) fn skip(&mut self) -> u64 {
        let Some(UnvisitedRef { item: list, start, .. }) = self.stack.pop() else { return 0 };
        start.saturating_add(list.size).min(self.range.end) - start.max(self.range.start)
    }

    /// Returns the next chunk list and its depth without loading it, if it lies wholly in the range. A file that is
    /// partly rewritten can reuse such a list as it is. The range's last list is never returned, so that appended
    /// chunks can join it.
    pub(crate) async fn next_reusable_list<S: NodeStore>(
        &mut self,
        store: &S,
        keys: &VaultKeys,
    ) -> Result<Option<(ChunkRef, u8)>, VaultError> {
        while let Some(UnvisitedRef { item, depth: depth @ 1.., start }) = self.stack.last().cloned() {
            let is_reusable = start >= self.range.start && start.saturating_add(item.size) < self.range.end;
            if is_reusable {
                self.stack.pop();
                return Ok(Some((item, depth)));
            }
            let list = ChunkList::load(store, keys, &item, depth).await?;
            self.stack.pop();
            self.push_overlapping(&list.refs, depth - 1, start);
        }
        Ok(None)
    }

    /// Pushes the references that overlap the range, the first on top. `start` is the file offset of the first of
    /// `refs`.
    fn push_overlapping(&mut self, refs: &[ChunkRef], depth: u8, mut start: u64) {
        let first_pushed = self.stack.len();
        for item in refs {
            let end = start.saturating_add(item.size);
            if start < self.range.end && end > self.range.start {
                self.stack.push(UnvisitedRef { item: item.clone(), depth, start });
            }
            start = end;
        }
        self.stack[first_pushed..].reverse();
    }
}

/// Loads a chunk list of this depth, and returns its verified references.
pub(crate) async fn list_items<S: NodeStore>(
    store: &S,
    keys: &VaultKeys,
    list: &ChunkRef,
    depth: u8,
) -> Result<Vec<ChunkRef>, VaultError> {
    Ok(ChunkList::load(store, keys, list, depth).await?.refs)
}

/// Iterates over all chunk lists and chunks of a file, each list before its contents. It holds the remaining references
/// with their depths, the next one last.
#[derive(Debug, Clone)]
pub struct ContentRefs(Vec<(ChunkRef, u8)>);

impl ContentRefs {
    /// Starts at an entry's content.
    #[must_use]
    pub fn of(entry: &Entry) -> Self {
        Self(match &entry.content {
            Content::Inline(_) => Vec::new(),
            Content::Chunks(chunks) => chunks.iter().rev().map(|chunk| (chunk.clone(), 0)).collect(),
            Content::List { list, depth } => vec![(list.clone(), *depth)],
        })
    }

    /// Returns the next reference for which `should_skip` is false, with its depth (0 for a chunk). The contents of a
    /// skipped list are skipped too. An unreadable list gives an error, and the next call continues after that list.
    pub async fn next_unless<S: NodeStore>(
        &mut self,
        store: &S,
        keys: &VaultKeys,
        mut should_skip: impl FnMut(&ChunkRef, u8) -> bool,
    ) -> Result<Option<(ChunkRef, u8)>, VaultError> {
        while let Some((item, depth)) = self.0.pop() {
            if should_skip(&item, depth) {
                continue;
            }
            if depth > 0 {
                let list = ChunkList::load(store, keys, &item, depth).await?;
                self.0.extend(list.refs.into_iter().rev().map(|child| (child, depth - 1)));
            }
            return Ok(Some((item, depth)));
        }
        Ok(None)
    }
}

/// During a prune, copies the chunks that must leave their stripes, and updates their references. Returns whether any
/// moved.
pub(super) async fn relocate_chunks<S: Relocate + Send>(
    store: &mut S,
    chunks: &mut [&mut ChunkRef],
) -> Result<bool, VaultError> {
    let must_move = |index: &usize| store.must_move_chunk(&chunks[*index].pointer);
    let to_move: Vec<usize> = (0..chunks.len()).filter(must_move).collect();
    if to_move.is_empty() {
        return Ok(false);
    }
    let moved = store.relocate(to_move.iter().map(|index| chunks[*index].clone()).collect()).await?;
    let mut has_moved = false;
    for (index, chunk) in to_move.into_iter().zip(moved) {
        has_moved |= chunk.pointer != chunks[index].pointer;
        *chunks[index] = chunk;
    }
    Ok(has_moved)
}

/// Like `relocate_chunks`, for a list and everything below it. The list is stored again if it or anything in it moves.
pub(super) fn relocate_list<'a, S: Relocate + Send>(
    store: &'a mut S,
    keys: &'a VaultKeys,
    list: &'a mut ChunkRef,
    depth: u8,
) -> BoxFuture<'a, Result<bool, VaultError>> {
    async move {
        let mut loaded_list = match ChunkList::load(&*store, keys, list, depth).await {
            Ok(loaded_list) => loaded_list,
            // An unreadable list stays in place with everything below it, unless the store aborts the move.
            Err(error) => return store.skip_unreadable(error).map(|()| false),
        };
        let mut has_moved = store.must_move_object(&list.pointer);
        if depth == 1 {
            has_moved |= relocate_chunks(store, &mut loaded_list.refs.iter_mut().collect::<Vec<_>>()).await?;
        } else {
            for child in &mut loaded_list.refs {
                has_moved |= relocate_list(store, keys, child, depth - 1).await?;
            }
        }
        if has_moved {
            let (_id, new_pointer) = store.store(&loaded_list).await?;
            list.pointer = new_pointer;
        }
        Ok(has_moved)
    }
    .boxed()
}

const _: () = assert!(LIST_DEPTH_LIMIT == 5, "`finish` counts on it");

#[cfg(test)]
mod tests {
    use potluck_proto::id::{ChunkId, Digest};
    use proptest::prelude::{ProptestConfig, prop_assert, prop_assert_eq, proptest};

    use super::{ChunkList, ContentBuilder, FilePart, FileParts};
    use crate::vault::StoredObject;
    use crate::vault::entry::{ChunkRef, Content, Entry, EntryKind};
    use crate::vault::keys::VaultSecret;
    use crate::vault::memory::{MemoryStore, now};
    use crate::vault::pointer::{PendingPointer, PlaceholderTarget, StripeRef};

    fn chunk(number: u64, size: u64) -> ChunkRef {
        let mut id = [0; 32];
        id[..8].copy_from_slice(&number.to_le_bytes());
        let pointer = PendingPointer { stripe: StripeRef::Open(0), offset: 0, len: 1, hash: Digest([0; 32]) };
        ChunkRef { id: ChunkId(id), size, pointer }
    }

    fn build(store: &mut MemoryStore, count: u64, size: u64) -> Entry {
        let mut builder = ContentBuilder::new();
        for number in 0..count {
            now(builder.push_ref(store, chunk(number, size))).unwrap();
        }
        let (size, content) = now(builder.finish(store)).unwrap();
        Entry { size, content, ..Entry::inline(EntryKind::File, &b""[..]) }
    }

    /// Golden: FORMAT.md, "Chunk list".
    #[test]
    fn a_list_is_as_documented() {
        let list = ChunkList { depth: 1, refs: vec![chunk(9, 300)] };
        let bytes = list.encode(&PlaceholderTarget).unwrap();
        let id = [&[9][..], &[0; 31]].concat();
        let pointer = [&[1][..], &[0; 32], &[0, 0, 0, 0, 1, 0, 0, 0], &[0; 32]].concat();
        assert_eq!(bytes, [&[1, 0, 1, 1][..], &id, &[0xac, 2], &pointer].concat());
        let keys = VaultSecret::from_bytes([3; 32]).keys();
        assert_eq!(list.id(&keys), ChunkList::decode(&bytes, StripeRef::Open(0)).unwrap().id(&keys));
    }

    #[test]
    fn a_chunk_is_inserted_anywhere_without_reading_the_other_lists() {
        let keys = VaultSecret::from_bytes([3; 32]).keys();
        let mut store = MemoryStore::new(&keys);
        let old = build(&mut store, 20_000, 1);
        for at in [0, 999, 1000, 7500, 20_000] {
            store.take_counts();
            let mut file = ContentBuilder::new();
            for (range, new) in [(0..at, Some(chunk(u64::MAX, 1))), (at..old.size, None)] {
                let mut pieces = FileParts::new(&old, range);
                loop {
                    while let Some((list, depth)) = now(pieces.next_reusable_list(&store, &keys)).unwrap() {
                        now(file.push_at(&mut store, list, depth)).unwrap();
                    }
                    let Some(FilePart::Chunk { chunk, .. }) = now(pieces.next(&store, &keys)).unwrap() else { break };
                    now(file.push_ref(&mut store, chunk)).unwrap();
                }
                new.into_iter().for_each(|new| now(file.push_ref(&mut store, new)).unwrap());
            }
            let (size, content) = now(file.finish(&mut store)).unwrap();
            let counts = store.take_counts();
            assert!(counts.0.max(counts.1) <= 5, "{counts:?} of 21 lists");
            let mut pieces = FileParts::whole(&Entry { size, content, ..old.clone() });
            for number in (0..at).chain([u64::MAX]).chain(at..old.size) {
                let piece = now(pieces.next(&store, &keys)).unwrap();
                assert!(matches!(piece, Some(FilePart::Chunk { chunk: found, .. }) if found.id == chunk(number, 1).id));
            }
            assert_eq!(size, old.size + 1);
        }
    }

    #[test]
    fn depth_follows_the_number_of_chunks() {
        let keys = VaultSecret::from_bytes([3; 32]).keys();
        let mut store = MemoryStore::new(&keys);
        for (count, expected) in [(1, 0), (8, 0), (9, 1), (1000, 1), (1001, 2), (2000, 2), (5001, 2)] {
            let depth = match build(&mut store, count, 3).content {
                Content::List { depth, .. } => depth,
                _ => 0,
            };
            assert_eq!(depth, expected, "{count}");
        }
        assert_eq!(build(&mut store, 0, 3), Entry::inline(EntryKind::File, &b""[..]));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(40))]
        #[test]
        fn ranges_are_covered_exactly(count in 0u64..2500, from in 0u64..9000, len in 0u64..9000) {
            let keys = VaultSecret::from_bytes([3; 32]).keys();
            let mut store = MemoryStore::new(&keys);
            let entry = build(&mut store, count, 3);
            prop_assert_eq!(entry.size, count * 3);
            let mut pieces = FileParts::new(&entry, from..from + len);
            let mut at = from.min(entry.size);
            while let Some(FilePart::Chunk { chunk: found, from, to }) = now(pieces.next(&store, &keys)).unwrap() {
                prop_assert_eq!(found.id, chunk(at / 3, 3).id);
                prop_assert_eq!(from as u64, at % 3);
                prop_assert!(from < to && to <= 3);
                at += (to - from) as u64;
            }
            prop_assert_eq!(at, (from + len).min(entry.size).max(from.min(entry.size)));
        }
    }

    #[test]
    fn small_files_are_inline_and_ranges_clipped() {
        let keys = VaultSecret::from_bytes([3; 32]).keys();
        let store = MemoryStore::new(&keys);
        let entry = super::inline_file(b"hello").unwrap();
        let mut pieces = FileParts::new(&entry, 1..99);
        assert_eq!(now(pieces.next(&store, &keys)).unwrap(), Some(FilePart::Inline((&b"ello"[..]).into())));
        assert_eq!(now(pieces.next(&store, &keys)).unwrap(), None);
        assert_eq!(now(FileParts::new(&entry, 9..99).next(&store, &keys)).unwrap(), None);
        assert_eq!(super::inline_file(&[0; 257]), None);
    }
}
