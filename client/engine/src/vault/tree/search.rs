//! Searches the keys (paths) of many similar trees, such as all snapshots of a vault, for matching names.
//!
//! A tree node that the trees share is read only once, so each match is reported for the first tree that has it. Many
//! tree nodes are fetched at a time. In this file, "node" always means a tree node.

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

    /// Starts on the next tree. Without `reads_leaves`, nothing is matched: the inner nodes are read, but the leaves
    /// are only marked as visited. Later trees then skip all that they share with this one.
    pub(crate) fn begin(&mut self, root: &Root, reads_leaves: bool) {
        self.stack = Vec::new();
        self.reads_leaves = reads_leaves;
        if let Some(root) = root {
            self.push(root.clone());
        }
    }

    /// Marks a node as visited, and schedules it for reading unless it was visited before.
    fn push(&mut self, node: Subtree) {
        let is_new = if self.visited.len() < MAX_VISITED {
            self.visited.insert(node.id)
        } else {
            !self.visited.contains(&node.id)
        };
        let is_leaf = node.height == 0;
        if is_new && (self.reads_leaves || !is_leaf) {
            self.stack.push(node);
        }
    }

    /// Reads the next few nodes, and returns their results in key order. Returns `None` at the end of the tree.
    pub(crate) async fn next<S: NodeStore>(
        &mut self,
        store: &S,
        vault_keys: &VaultKeys,
        matches: &(dyn Fn(&[u8]) -> bool + Sync),
    ) -> Option<Vec<SearchResult>> {
        let nodes = self.pop_batch()?;
        let prefix = self.prefix.clone();
        let is_match = |key: &[u8]| key.starts_with(&prefix) && matches(key);
        let loaded = join_all(nodes.iter().map(|node| store.load(&node.pointer))).await;

        // The batch is in descending key order, so the results are collected in that order and reversed at the end.
        let mut results = Vec::new();
        for (node, bytes) in nodes.iter().zip(loaded) {
            match bytes.and_then(|bytes| decode_if_needed(&bytes, vault_keys, node, is_match)) {
                Ok(NodeItems::Entries(entries)) => {
                    for (key, entry) in entries.into_iter().rev() {
                        // Partly uploaded files are never shown.
                        if is_match(&key) && entry.kind != EntryKind::HALF_SENT {
                            results.push(Ok((key, entry)));
                        }
                    }
                }
                Ok(NodeItems::Children(children)) => self.push_children(children),
                Err(error) => {
                    // Forget the node, because another tree may have a readable copy of it in another stripe.
                    self.visited.remove(&node.id);
                    let skipped = SkippedSubtree { pointer: node.pointer, entries: node.count, bytes: node.size };
                    results.push(Err((skipped, error)));
                }
            }
        }
        results.reverse();
        Some(results)
    }

    /// Takes the next nodes from the stack, in descending key order. They all have the same height, because a leaf must
    /// not be reported before the descendants of an earlier inner node.
    fn pop_batch(&mut self) -> Option<Vec<Subtree>> {
        let height = self.stack.last()?.height;
        let count = self.stack.iter().rev().take(MAX_CONCURRENT_LOADS).take_while(|node| node.height == height).count();
        Some(self.stack.split_off(self.stack.len() - count))
    }

    /// Schedules those children that can have keys with the prefix. Each child comes with its last key.
    fn push_children(&mut self, mut children: Vec<(Bytes, Subtree)>) {
        // The first child that ends beyond the prefix may still begin within it.
        let first_beyond_prefix =
            children.partition_point(|(last_key, _)| *last_key < self.prefix || last_key.starts_with(&self.prefix));
        children.truncate(first_beyond_prefix + 1);
        for (last_key, child) in children.into_iter().rev() {
            if last_key < self.prefix {
                break;
            }
            self.push(child);
        }
    }
}

/// Decodes and verifies a node. That takes most of a search's time, so a leaf without a matching key is returned as
/// empty instead.
fn decode_if_needed(
    bytes: &Bytes,
    vault_keys: &VaultKeys,
    node: &Subtree,
    is_match: impl Fn(&[u8]) -> bool,
) -> Result<NodeItems, VaultError> {
    let is_leaf = node.height == 0;
    if is_leaf && !TreeNode::leaf_has(bytes, is_match).map_err(unreadable("a tree node"))? {
        return Ok(NodeItems::Entries(Vec::new()));
    }
    Ok(TreeNode::verified(bytes, vault_keys, node)?.items)
}
