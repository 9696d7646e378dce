//! Searches the keys (paths) of many similar trees, such as all snapshots of a vault, for matching names.
//!
//! A tree node that the trees share is read only once, so each match is reported for the first tree that has it. Many
//! nodes are fetched at a time.

use std::collections::HashSet;

use bytes::Bytes;
use futures_util::future::join_all;
use potluck_proto::id::ChunkId;

use super::node::{NodeItems, TreeNode};
use super::{Root, SkippedSubtree};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::keys::VaultKeys;
use crate::vault::subtree::Subtree;
use crate::vault::{NodeStore, VaultError, unreadable};

/// Most nodes that are fetched at once.
const MAX_CONCURRENT_LOADS: usize = 32;

/// Most visited nodes that are remembered, enough for 30 million files. Further nodes may be read again.
const MAX_VISITED: usize = 1 << 20;

/// A matching entry, or a part of the tree that cannot be read.
pub(crate) type SearchResult = Result<(Bytes, Entry), (SkippedSubtree, VaultError)>;

/// A search among the keys with one prefix.
pub(crate) struct TreeSearch {
    prefix: Bytes,
    visited: HashSet<ChunkId>,
    /// The unvisited subtrees of the current tree, the next on top.
    stack: Vec<Subtree>,
    reads_leaves: bool,
}

impl TreeSearch {
    pub(crate) fn new(prefix: Bytes) -> Self {
        Self { prefix, visited: HashSet::new(), stack: Vec::new(), reads_leaves: true }
    }

    /// Starts on the next tree. Without `reads_leaves`, nothing is matched: the tree's nodes are only marked as
    /// visited, so that later trees skip what they share with it.
    pub(crate) fn begin(&mut self, root: &Root, reads_leaves: bool) {
        self.stack = Vec::new();
        self.reads_leaves = reads_leaves;
        if let Some(root) = root {
            self.push(root.clone());
        }
    }

    fn push(&mut self, node: Subtree) {
        let is_new = if self.visited.len() < MAX_VISITED {
            self.visited.insert(node.id)
        } else {
            !self.visited.contains(&node.id)
        };
        if is_new && (self.reads_leaves || node.height > 0) {
            self.stack.push(node);
        }
    }

    /// Reads the next few nodes, and returns their results in key order. Returns `None` at the end of the tree.
    pub(crate) async fn next<S: NodeStore>(
        &mut self,
        store: &S,
        keys: &VaultKeys,
        matches: &(dyn Fn(&[u8]) -> bool + Sync),
    ) -> Option<Vec<SearchResult>> {
        let height = self.stack.last()?.height;
        let prefix = self.prefix.clone();
        let count = self.stack.iter().rev().take(MAX_CONCURRENT_LOADS).take_while(|node| node.height == height).count();
        let nodes = self.stack.split_off(self.stack.len() - count);
        let matches = |key: &[u8]| key.starts_with(&prefix) && matches(key);
        let loaded = join_all(nodes.iter().map(|node| store.load(&node.pointer))).await;

        let mut found = Vec::new();
        for (node, bytes) in nodes.iter().zip(loaded) {
            // Check a leaf's keys first. Decoding and verifying its entries would take most of the time.
            let items = bytes.and_then(|bytes| {
                let is_wanted = height > 0 || TreeNode::leaf_has(&bytes, matches).map_err(unreadable("a tree node"))?;
                Ok(if is_wanted {
                    TreeNode::verified(&bytes, keys, node)?.items
                } else {
                    NodeItems::Entries(Vec::new())
                })
            });
            match items {
                Ok(NodeItems::Entries(all)) => found.extend(
                    all.into_iter()
                        .rev()
                        // Partly uploaded files (`HALF_SENT`) are never shown.
                        .filter(|(key, entry)| matches(key) && entry.kind != EntryKind::HALF_SENT)
                        .map(Ok),
                ),
                Ok(NodeItems::Children(mut all)) => {
                    // Keep the children that can have keys with the prefix. That includes the first one that ends
                    // beyond them.
                    let first_beyond_prefix =
                        all.partition_point(|(last, _)| *last < prefix || last.starts_with(&prefix));
                    all.truncate(first_beyond_prefix + 1);
                    for (_, child) in all.into_iter().rev().take_while(|(last, _)| *last >= prefix) {
                        self.push(child);
                    }
                }
                Err(why) => {
                    // Forget the node, because another tree may have a readable copy of it in another stripe.
                    self.visited.remove(&node.id);
                    found.push(Err((
                        SkippedSubtree { pointer: node.pointer, entries: node.count, bytes: node.size },
                        why,
                    )));
                }
            }
        }
        found.reverse();
        Some(found)
    }
}
