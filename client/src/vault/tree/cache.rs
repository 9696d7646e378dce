//! Caches decoded and verified tree nodes, because every lookup passes through the upper ones.

use std::sync::Arc;

use potluck_proto::id::{ChunkId, Digest, StripeId};
use potluck_proto::sync::Mutex;

use super::node::{Node, Subtree};
use crate::lru::Lru;
use crate::vault::keys::VaultKeys;
use crate::vault::pointer::StripeRef;
use crate::vault::{NodeStore, VaultError};

/// Most items in all cached nodes. Each takes about half a KiB.
const ITEMS: usize = 32 << 10;

/// A node's id, its hash and its stripe. The stripe matters because pointers into it omit its id.
type Key = (ChunkId, Digest, StripeId);

/// Recently used tree nodes.
#[derive(Debug)]
pub struct NodeCache(Mutex<Lru<Key, Arc<Node>>>);

impl Default for NodeCache {
    fn default() -> Self {
        Self(Mutex::new(Lru::new(ITEMS)))
    }
}

impl NodeCache {
    pub(super) fn get(&self, subtree: &Subtree) -> Option<Arc<Node>> {
        let StripeRef::Sealed(stripe) = subtree.pointer.stripe else { return None };
        self.0.lock().get(&(subtree.id, subtree.pointer.hash, stripe)).cloned()
    }
}

/// Loads a subtree's node through the store's cache, if it has one.
pub(super) async fn load<S: NodeStore>(
    store: &S,
    keys: &VaultKeys,
    subtree: &Subtree,
) -> Result<Arc<Node>, VaultError> {
    let (StripeRef::Sealed(stripe), Some(cache)) = (subtree.pointer.stripe, store.node_cache()) else {
        return Ok(Arc::new(Node::load(store, keys, subtree).await?));
    };
    let key = (subtree.id, subtree.pointer.hash, stripe);
    if let Some(node) = cache.get(subtree) {
        return Ok(node);
    }
    let node = Arc::new(Node::load(store, keys, subtree).await?);
    cache.0.lock().insert(key, node.clone(), node.items.len());
    Ok(node)
}
