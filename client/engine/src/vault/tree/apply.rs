//! Changes a vault's tree, an immutable search tree keyed by path, by writing a new one that shares all unchanged nodes
//! with the old.
//!
//! The builder fills one node at each height, from left to right. Node boundaries depend only on the keys: a key's
//! *level*, which comes from its hash, says how many of those nodes end after it. The nodes at the *right edge* end
//! with the tree's last key. A subtree is *touched* if a change falls into its range of keys. An untouched subtree is
//! reused whole if no node below its height is partly filled.

use std::iter::Peekable;

use bytes::Bytes;
use potluck_proto::id::ChunkId;

use super::Root;
use super::node::{NodeItems, TreeNode, level};
use crate::vault::entry::Entry;
use crate::vault::keys::VaultKeys;
use crate::vault::path::check_key;
use crate::vault::subtree::Subtree;
use crate::vault::{NodeStore, VaultError};

/// A key and its new entry; `None` removes it.
pub type TreeChange = (Bytes, Option<Entry>);

/// Applies changes, which must be sorted by key and unique, and returns the new root.
///
/// The old tree is not modified, and removing an absent key does nothing. Only touched nodes are loaded and written. A
/// node that ends up identical, including locations, is not rewritten.
pub async fn apply<S, C>(store: &mut S, keys: &VaultKeys, root: &Root, changes: C) -> Result<Root, VaultError>
where
    S: NodeStore + Send,
    C: IntoIterator<Item = TreeChange>,
    C::IntoIter: Send,
{
    rebuild(store, keys, root, changes, &[]).await
}

/// Like [`apply`], but also drops the unreadable subtrees in `gone` without loading them. `gone` is sorted, and has
/// each subtree's last key.
pub(super) async fn rebuild<S, C>(
    store: &mut S,
    keys: &VaultKeys,
    root: &Root,
    changes: C,
    gone: &[(Bytes, Subtree)],
) -> Result<Root, VaultError>
where
    S: NodeStore + Send,
    C: IntoIterator<Item = TreeChange>,
    C::IntoIter: Send,
{
    let mut changes = SortedChanges { source: changes.into_iter().peekable(), last: Bytes::new() };
    let mut gone = gone.iter().peekable();
    if changes.next_key().is_none() && gone.peek().is_none() {
        return Ok(root.clone());
    }

    let mut builder = TreeBuilder::new(store, keys);
    // The remaining old subtrees, next on top. Each has its last key (unknown for the root) and a flag for the right
    // edge, where it also receives all larger keys.
    let mut pending: Vec<(Bytes, Subtree, bool)> = Vec::new();
    pending.extend(root.clone().map(|subtree| (Bytes::new(), subtree, true)));
    while let Some((last, subtree, at_edge)) = pending.pop() {
        if gone.next_if(|(_, lost)| lost.pointer == subtree.pointer).is_some() {
            continue;
        }
        let touched = changes.next_key().is_some_and(|key| at_edge || *key <= last)
            || gone.peek().is_some_and(|(lost, _)| at_edge || *lost <= last);
        if !touched && builder.can_reuse(subtree.height) {
            builder.take(last, subtree).await?;
            continue;
        }

        let node = TreeNode::load(&*builder.store, keys, &subtree).await?;
        builder.remember(&node, &subtree);
        match node.items {
            NodeItems::Children(children) => {
                let edge = children.len() - 1;
                let parts = children.into_iter().enumerate();
                pending.extend(parts.map(|(index, (last, child))| (last, child, at_edge && index == edge)).rev());
            }
            NodeItems::Entries(entries) => {
                for (key, entry) in entries {
                    while let Some((new, change)) = changes.take_if(|next| *next < key)? {
                        builder.change(new, change).await?;
                    }
                    match changes.take_if(|next| *next == key)? {
                        Some((_, change)) => builder.change(key, change).await?,
                        None => builder.add(key, entry).await?,
                    }
                }
            }
        }
    }
    while let Some((new, change)) = changes.take_if(|_| true)? {
        builder.change(new, change).await?;
    }
    builder.finish().await
}

/// The remaining changes. Their order is checked as they are taken.
struct SortedChanges<C: Iterator<Item = TreeChange>> {
    source: Peekable<C>,
    last: Bytes,
}

impl<C: Iterator<Item = TreeChange>> SortedChanges<C> {
    fn next_key(&mut self) -> Option<&Bytes> {
        self.source.peek().map(|(key, _)| key)
    }

    fn take_if(&mut self, wanted: impl Fn(&Bytes) -> bool) -> Result<Option<TreeChange>, VaultError> {
        let Some((key, entry)) = self.source.next_if(|(key, _)| wanted(key)) else { return Ok(None) };
        check_key(&key)?;
        if key <= self.last {
            return Err(VaultError::Unsorted(lossy(&key)));
        }
        if let Some(entry) = &entry {
            entry.check().map_err(|source| VaultError::Entry { path: lossy(&key), source })?;
        }
        self.last = key.clone();
        Ok(Some((key, entry)))
    }
}

fn lossy(key: &[u8]) -> String {
    String::from_utf8_lossy(key).into_owned()
}

/// Builds a tree bottom-up from entries and whole subtrees, which must arrive in key order.
struct TreeBuilder<'a, S> {
    store: &'a mut S,
    keys: &'a VaultKeys,
    /// Items of the leaf that is being filled.
    entries: Vec<(Bytes, Entry)>,
    /// At index h, the children of the node of height h + 1 that is being filled.
    children: Vec<Vec<(Bytes, Subtree)>>,
    /// The last node loaded at each height, which is the only one that a new node can equal.
    old: Vec<Option<(TreeNode, Subtree)>>,
    /// The node last written at each height, and its child, if it has just one.
    written: Vec<Option<(ChunkId, Option<Subtree>)>>,
}

impl<'a, S: NodeStore> TreeBuilder<'a, S> {
    fn new(store: &'a mut S, keys: &'a VaultKeys) -> Self {
        Self { store, keys, entries: Vec::new(), children: Vec::new(), old: Vec::new(), written: Vec::new() }
    }

    /// Whether a subtree of this height can be reused whole, because nothing is pending at or below its height.
    fn can_reuse(&self, height: u8) -> bool {
        self.entries.is_empty() && self.children.iter().take(height.into()).all(Vec::is_empty)
    }

    /// Records an old node, so that an identical new one is not stored again.
    fn remember(&mut self, node: &TreeNode, subtree: &Subtree) {
        set_at_height(&mut self.old, node.height, (node.clone(), subtree.clone()));
    }

    async fn change(&mut self, key: Bytes, change: Option<Entry>) -> Result<(), VaultError> {
        match change {
            Some(entry) => self.add(key, entry).await,
            None => Ok(()),
        }
    }

    /// Adds an entry, and ends as many nodes as its key's level says.
    async fn add(&mut self, key: Bytes, entry: Entry) -> Result<(), VaultError> {
        let key_level = level(self.keys, &key);
        self.entries.push((key, entry));
        self.end(0, key_level).await
    }

    /// Adds an old subtree without loading it.
    async fn take(&mut self, last: Bytes, subtree: Subtree) -> Result<(), VaultError> {
        let key_level = level(self.keys, &last);
        let height = subtree.height;
        self.push(last, subtree);
        self.end(height + 1, key_level).await
    }

    fn push(&mut self, last: Bytes, subtree: Subtree) {
        let height = usize::from(subtree.height);
        if self.children.len() <= height {
            self.children.resize_with(height + 1, Vec::new);
        }
        self.children[height].push((last, subtree));
    }

    /// Ends the nodes at heights `from..to`.
    async fn end(&mut self, from: u8, to: u8) -> Result<(), VaultError> {
        for height in from..to {
            self.write(height).await?;
        }
        Ok(())
    }

    /// Writes the pending node at this height, unless it is empty, and adds it to its parent.
    async fn write(&mut self, height: u8) -> Result<(), VaultError> {
        let (last, items) = if height == 0 {
            let entries = std::mem::take(&mut self.entries);
            (entries.last().map(|(key, _)| key.clone()), NodeItems::Entries(entries))
        } else {
            let children = self.children.get_mut(usize::from(height) - 1).map(std::mem::take).unwrap_or_default();
            (children.last().map(|(key, _)| key.clone()), NodeItems::Children(children))
        };
        let Some(last) = last else { return Ok(()) };
        let node = TreeNode { height, items };
        let unchanged = self.old.get(usize::from(height)).and_then(Option::as_ref).filter(|(old, _)| *old == node);
        let subtree = match unchanged {
            Some((_, subtree)) => subtree.clone(),
            None => {
                let (id, pointer) = self.store.store(&node).await?;
                node.subtree(id, pointer)
            }
        };
        let single = match node.items {
            NodeItems::Children(mut children) if children.len() == 1 => children.pop().map(|(_, child)| child),
            _ => None,
        };
        set_at_height(&mut self.written, height, (subtree.id, single));
        self.push(last, subtree);
        Ok(())
    }

    /// Ends the nodes at the right edge, up to the height that has only one node, and returns the root.
    async fn finish(mut self) -> Result<Root, VaultError> {
        self.write(0).await?;
        let mut height = 0;
        let root = loop {
            let Some(nodes) = self.children.get(usize::from(height)) else { return Ok(None) };
            let top = self.children.iter().skip(usize::from(height) + 1).all(Vec::is_empty);
            match &nodes[..] {
                [(_, only)] if top => break only.clone(),
                _ => self.write(height + 1).await?,
            }
            height += 1;
        };
        self.collapse(root).await.map(Some)
    }

    /// Replaces a single-child root with its child, so that the tree's shape does not depend on its history.
    async fn collapse(&self, mut root: Subtree) -> Result<Subtree, VaultError> {
        while root.height > 0 {
            let written = self.written.get(usize::from(root.height)).and_then(Option::as_ref);
            root = match written.filter(|(id, _)| *id == root.id) {
                Some((_, Some(child))) => child.clone(),
                Some((_, None)) => break,
                // Reused from the old tree.
                None => match TreeNode::load(&*self.store, self.keys, &root).await?.items {
                    NodeItems::Children(mut children) if children.len() == 1 => children.remove(0).1,
                    _ => break,
                },
            };
        }
        Ok(root)
    }
}

fn set_at_height<T>(slots: &mut Vec<Option<T>>, height: u8, value: T) {
    let height = usize::from(height);
    if slots.len() <= height {
        slots.resize_with(height + 1, || None);
    }
    slots[height] = Some(value);
}
