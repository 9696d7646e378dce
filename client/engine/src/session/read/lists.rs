//! Finds the chunk at an offset of a file, for random reads. A large file's chunk references form a tree of *chunk
//! lists*. Decoded lists are cached, so a lookup costs one binary search per level.

use std::sync::Arc;

use potluck_proto::id::ChunkId;
use potluck_proto::sync::Mutex;

use crate::lru::Lru;
use crate::vault::content::list_items;
use crate::vault::entry::{ChunkRef, Content};
use crate::vault::keys::VaultKeys;
use crate::vault::pointer::PendingPointer;
use crate::vault::{NodeStore, VaultError};

/// Most references in all cached lists. They take 8 MiB and cover about 35 GiB of files.
const MAX_CACHED_REFS: usize = 64 << 10;

/// Everything that a list was verified against: its id, size, location and depth.
type ListKey = (ChunkId, u64, PendingPointer, u8);

/// A reference with the offset of its first byte.
type OffsetRef = (u64, ChunkRef);

/// An LRU cache of decoded chunk lists.
pub(in crate::session) struct ChunkListCache(Mutex<Lru<ListKey, Arc<[OffsetRef]>>>);

impl Default for ChunkListCache {
    fn default() -> Self {
        Self(Mutex::new(Lru::new(MAX_CACHED_REFS)))
    }
}

impl ChunkListCache {
    /// Returns the chunk that holds the byte at `offset`, and the offset at which that chunk starts. `offset` must lie
    /// within the content.
    pub(in crate::session) async fn chunk_at(
        &self,
        store: &impl NodeStore,
        keys: &VaultKeys,
        content: &Content,
        offset: u64,
    ) -> Result<OffsetRef, VaultError> {
        let (mut item, depth) = match content {
            // Inline content has no chunks, so this fails.
            Content::Inline(_) => return item_at(&[], offset),
            Content::Chunks(chunks) => return item_at(&with_offsets(chunks), offset),
            Content::List { list, depth } => (list.clone(), *depth),
        };

        // Descend through the lists. `item` is the list or chunk that covers `offset`, and begins at `start`.
        let mut start = 0;
        let lists = || self.0.lock();
        for depth in (1..=depth).rev() {
            let key = (item.id, item.size, item.pointer, depth);
            let cached = lists().get(&key).cloned();
            let items = match cached {
                Some(items) => items,
                None => {
                    let items = with_offsets(&Box::pin(list_items(store, keys, &item, depth)).await?);
                    // The cost is counted in references, with two more for the entry itself.
                    lists().insert(key, items.clone(), items.len() + 2);
                    items
                }
            };
            let (offset_in_list, child) = item_at(&items, offset - start)?;
            start += offset_in_list;
            item = child;
        }
        Ok((start, item))
    }
}

fn with_offsets(items: &[ChunkRef]) -> Arc<[OffsetRef]> {
    let mut offset = 0u64;
    let mut located = Vec::with_capacity(items.len());
    for item in items {
        located.push((offset, item.clone()));
        offset = offset.saturating_add(item.size);
    }
    located.into()
}

fn item_at(items: &[OffsetRef], offset: u64) -> Result<OffsetRef, VaultError> {
    let found = items.get(items.partition_point(|(start, item)| start.saturating_add(item.size) <= offset));
    found.cloned().ok_or(VaultError::WrongId("a file shorter than its entry says"))
}
