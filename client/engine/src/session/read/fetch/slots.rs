//! Lets concurrent readers of a chunk share one fetch, through a *slot* that receives the chunk's plaintext.
//!
//! The holder of an empty slot's lock fetches the chunk. If it fails or is dropped, the next reader tries. A slot lives
//! only while a reader or the read-ahead holds it.

use std::collections::HashMap;
use std::sync::{Arc, MutexGuard, Weak};

use bytes::Bytes;
use potluck_proto::id::ChunkId;
use potluck_proto::sync::Mutex;

/// Holds a verified chunk once it has been fetched.
pub(in crate::session) type ChunkSlot = tokio::sync::Mutex<Option<Bytes>>;

/// The slots in use, by chunk id.
#[derive(Default)]
pub(super) struct ChunkSlots(Mutex<HashMap<ChunkId, Weak<ChunkSlot>>>);

impl ChunkSlots {
    fn table(&self) -> MutexGuard<'_, HashMap<ChunkId, Weak<ChunkSlot>>> {
        self.0.lock()
    }

    pub(super) fn is_held(&self, id: &ChunkId) -> bool {
        self.table().get(id).is_some_and(|slot| slot.strong_count() > 0)
    }

    /// Returns the chunk's slot, and creates it if nobody holds it.
    pub(super) fn hold(&self, id: ChunkId) -> Arc<ChunkSlot> {
        let mut table = self.table();
        if let Some(slot) = table.get(&id).and_then(Weak::upgrade) {
            return slot;
        }
        // Remove dead entries before the table would grow.
        if table.len() == table.capacity() {
            table.retain(|_, slot| slot.strong_count() > 0);
        }
        let slot = Arc::default();
        table.insert(id, Arc::downgrade(&slot));
        slot
    }
}
