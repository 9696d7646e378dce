//! Searches the keys of many similar trees. A node that they share is read once, and many nodes are fetched at a time.

use std::collections::HashSet;

use bytes::Bytes;
use futures_util::future::join_all;
use potluck_proto::id::ChunkId;

use super::node::{Items, Node};
use super::{Root, Skipped};
use crate::vault::entry::{Entry, Kind};
use crate::vault::keys::VaultKeys;
use crate::vault::subtree::Subtree;
use crate::vault::{NodeStore, VaultError, unreadable};

/// Nodes that are fetched at once.
const AT_ONCE: usize = 32;

/// Most nodes that are remembered: those of 30 million files. Others may be read again.
const MET_LIMIT: usize = 1 << 20;

/// An entry that fits, or a part of the tree that cannot be read.
pub(crate) type Sifted = Result<(Bytes, Entry), (Skipped, VaultError)>;

/// A search among the keys with one prefix.
pub(crate) struct Sieve {
    prefix: Bytes,
    met: HashSet<ChunkId>,
    /// What is left of the tree, the first node on top.
    stack: Vec<Subtree>,
    reads_leaves: bool,
}

impl Sieve {
    pub(crate) fn new(prefix: Bytes) -> Self {
        Self { prefix, met: HashSet::new(), stack: Vec::new(), reads_leaves: true }
    }

    /// Turns to the next tree. Unless it `reads_leaves`, it only learns what later trees share with this one.
    pub(crate) fn begin(&mut self, root: &Root, reads_leaves: bool) {
        (self.stack, self.reads_leaves) = (Vec::new(), reads_leaves);
        root.iter().for_each(|root| self.push(root.clone()));
    }

    fn push(&mut self, node: Subtree) {
        let is_new = if self.met.len() < MET_LIMIT { self.met.insert(node.id) } else { !self.met.contains(&node.id) };
        self.stack.extend((is_new && (self.reads_leaves || node.height > 0)).then_some(node));
    }

    /// What the next few nodes give, in order; `None` at the end of the tree.
    pub(crate) async fn next<S: NodeStore>(
        &mut self,
        store: &S,
        keys: &VaultKeys,
        fits: &(dyn Fn(&[u8]) -> bool + Sync),
    ) -> Option<Vec<Sifted>> {
        let height = self.stack.last()?.height;
        let prefix = self.prefix.clone();
        let count = self.stack.iter().rev().take(AT_ONCE).take_while(|node| node.height == height).count();
        let nodes = self.stack.split_off(self.stack.len() - count);
        let fits = |key: &[u8]| key.starts_with(&prefix) && fits(key);
        let loaded = join_all(nodes.iter().map(|node| store.load(&node.pointer))).await;
        let mut found = Vec::new();
        for (node, bytes) in nodes.iter().zip(loaded) {
            // Decoding and verifying the entries would take most of the time.
            let items = bytes.and_then(|bytes| {
                let is_wanted = height > 0 || Node::leaf_has(&bytes, fits).map_err(unreadable("a tree node"))?;
                Ok(if is_wanted { Node::verified(&bytes, keys, node)?.items } else { Items::Entries(Vec::new()) })
            });
            match items {
                Ok(Items::Entries(all)) => found.extend(
                    all.into_iter().rev().filter(|(key, entry)| fits(key) && entry.kind != Kind::HALF_SENT).map(Ok),
                ),
                Ok(Items::Children(mut all)) => {
                    all.truncate(all.partition_point(|(last, _)| *last < prefix || last.starts_with(&prefix)) + 1);
                    all.into_iter().rev().take_while(|(last, _)| *last >= prefix).for_each(|(_, it)| self.push(it));
                }
                Err(why) => {
                    // Another tree may have a copy elsewhere.
                    self.met.remove(&node.id);
                    found.push(Err((Skipped { pointer: node.pointer, entries: node.count, bytes: node.size }, why)));
                }
            }
        }
        found.reverse();
        Some(found)
    }
}
