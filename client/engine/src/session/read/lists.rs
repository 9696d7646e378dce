//! Finds the chunk at an offset of a file. Chunk lists stay decoded, so a random read costs one search per level.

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
const REFERENCES: usize = 64 << 10;

/// All that a list was verified against: its id, size, place and depth.
type Key = (ChunkId, u64, PendingPointer, u8);

/// A reference with the offset of its first byte.
type Placed = (u64, ChunkRef);

pub(in crate::session) struct Lists(Mutex<Lru<Key, Arc<[Placed]>>>);

impl Default for Lists {
    fn default() -> Self {
        Self(Mutex::new(Lru::new(REFERENCES)))
    }
}

impl Lists {
    /// The chunk that holds the byte at `offset`, which must lie within the content.
    pub(in crate::session) async fn chunk_at(
        &self,
        store: &impl NodeStore,
        keys: &VaultKeys,
        content: &Content,
        offset: u64,
    ) -> Result<Placed, VaultError> {
        let ((mut start, mut item), depth) = match content {
            Content::Inline(_) => return pick(&[], offset),
            Content::Chunks(chunks) => return pick(&placed(chunks), offset),
            Content::List { list, depth } => ((0, list.clone()), *depth),
        };
        let lists = || self.0.lock();
        for depth in (1..=depth).rev() {
            let key = (item.id, item.size, item.pointer, depth);
            let known = lists().get(&key).cloned();
            let items = match known {
                Some(items) => items,
                None => {
                    let items = placed(&Box::pin(list_items(store, keys, &item, depth)).await?);
                    lists().insert(key, items.clone(), items.len() + 2);
                    items
                }
            };
            let (within, below) = pick(&items, offset - start)?;
            (start, item) = (start + within, below);
        }
        Ok((start, item))
    }
}

fn placed(items: &[ChunkRef]) -> Arc<[Placed]> {
    let place =
        |next: &mut u64, item: &ChunkRef| Some((std::mem::replace(next, next.saturating_add(item.size)), item.clone()));
    items.iter().scan(0, place).collect()
}

fn pick(items: &[Placed], offset: u64) -> Result<Placed, VaultError> {
    let found = items.get(items.partition_point(|(start, item)| start.saturating_add(item.size) <= offset));
    found.cloned().ok_or(VaultError::WrongId("a file shorter than its entry says"))
}
