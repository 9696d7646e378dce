//! Searches a tree without waiting, so that a caller can do it under a lock.
//!
//! A search that needs a node which is not in memory names that node. The caller loads it and searches again.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry::{Occupied, Vacant};
use std::sync::Arc;

use bytes::Bytes;
use potluck_proto::id::ChunkId;

use super::Root;
use super::cache::{self, NodeCache};
use super::node::{Items, Node, Subtree};
use crate::vault::entry::Entry;
use crate::vault::keys::VaultKeys;
use crate::vault::pointer::PendingPointer;
use crate::vault::{NodeStore, VaultError};

/// A node that a search needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Absent {
    subtree: Subtree,
    /// The last key below it, unless it is the root.
    pub last: Option<Bytes>,
}

/// The nodes that one task has met. They stay whatever the cache evicts, so a repeated search always gets further.
#[derive(Debug, Default)]
pub struct Loaded(BTreeMap<(ChunkId, PendingPointer), Arc<Node>>);

impl Loaded {
    /// The first entry whose key is at least `key`.
    pub fn seek(&mut self, cache: &NodeCache, root: &Root, key: &[u8]) -> Result<Option<(Bytes, Entry)>, Box<Absent>> {
        let mut next = root.clone().map(|root| (None, root));
        while let Some((last, subtree)) = next {
            let node = match self.0.entry((subtree.id, subtree.pointer)) {
                Occupied(met) => met.into_mut(),
                Vacant(place) => place.insert(cache.get(&subtree).ok_or(Absent { subtree, last })?),
            };
            match &node.items {
                Items::Entries(entries) => return Ok(first_from(entries, key)),
                Items::Children(children) => next = first_from(children, key).map(|(last, child)| (Some(last), child)),
            }
        }
        Ok(None)
    }

    /// Loads a node that a search has asked for.
    pub async fn load<S: NodeStore>(&mut self, store: &S, keys: &VaultKeys, node: &Absent) -> Result<(), VaultError> {
        let subtree = &node.subtree;
        self.0.insert((subtree.id, subtree.pointer), cache::load(store, keys, subtree).await?);
        Ok(())
    }
}

fn first_from<T: Clone>(items: &[(Bytes, T)], key: &[u8]) -> Option<(Bytes, T)> {
    items.get(items.partition_point(|(have, _)| have[..] < *key)).cloned()
}
