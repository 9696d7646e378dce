//! Changes a vault's tree, an immutable search tree keyed by path, by writing a new one that shares all unchanged nodes
//! with the old.
//!
//! The builder fills one node at each height, from left to right. Node boundaries depend only on the keys: each key has
//! a *level*, which comes from its hash. After a key of level 0 the leaf goes on. Level 1 closes the leaf, level 2
//! closes the leaf and its parent, and so on. The nodes at the *right edge* are closed by the end of the tree.
//!
//! The old tree is walked in key order. A subtree is *touched* if a change falls into its range of keys. An untouched
//! subtree is reused whole, unless the builder has a partly filled node at or below its height, which the subtree's
//! first items must join. Every other subtree is loaded, and the changes are merged into its leaves.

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
/// node that ends up identical, down to the locations that it points to, is not rewritten.
pub async fn apply<S, C>(store: &mut S, vault_keys: &VaultKeys, root: &Root, changes: C) -> Result<Root, VaultError>
where
    S: NodeStore + Send,
    C: IntoIterator<Item = TreeChange>,
    C::IntoIter: Send,
{
    rebuild(store, vault_keys, root, changes, &[]).await
}

/// Like [`apply`], but also drops the unreadable subtrees in `lost_subtrees` without loading them. `lost_subtrees` is
/// sorted, and has each subtree's last key.
pub(super) async fn rebuild<S, C>(
    store: &mut S,
    vault_keys: &VaultKeys,
    root: &Root,
    changes: C,
    lost_subtrees: &[(Bytes, Subtree)],
) -> Result<Root, VaultError>
where
    S: NodeStore + Send,
    C: IntoIterator<Item = TreeChange>,
    C::IntoIter: Send,
{
    let mut changes = SortedChanges { source: changes.into_iter().peekable(), last: Bytes::new() };
    let mut lost_subtrees = lost_subtrees.iter().peekable();
    if changes.next_key().is_none() && lost_subtrees.peek().is_none() {
        return Ok(root.clone());
    }

    let mut builder = TreeBuilder::new(store, vault_keys);
    // The old subtrees that remain, the next on top.
    let mut old_subtrees = Vec::new();
    if let Some(subtree) = root.clone() {
        old_subtrees.push(OldSubtree { last_key: Bytes::new(), subtree, is_right_edge: true });
    }
    while let Some(old) = old_subtrees.pop() {
        // Each old subtree is dropped if it is lost, reused whole if possible, and otherwise loaded.
        let is_lost = lost_subtrees.next_if(|(_, lost)| lost.pointer == old.subtree.pointer).is_some();
        if is_lost {
            continue;
        }
        let has_change = changes.next_key().is_some_and(|key| old.reaches(key));
        let has_lost_subtree = lost_subtrees.peek().is_some_and(|(last_key, _)| old.reaches(last_key));
        if !has_change && !has_lost_subtree && builder.can_reuse(old.subtree.height) {
            builder.reuse_subtree(old.last_key, old.subtree).await?;
            continue;
        }

        let node = TreeNode::load(&*builder.store, vault_keys, &old.subtree).await?;
        builder.remember_old_node(&node, &old.subtree);
        match node.items {
            NodeItems::Children(children) => {
                let last_index = children.len() - 1;
                for (index, (last_key, subtree)) in children.into_iter().enumerate().rev() {
                    let is_right_edge = old.is_right_edge && index == last_index;
                    old_subtrees.push(OldSubtree { last_key, subtree, is_right_edge });
                }
            }
            NodeItems::Entries(entries) => merge_leaf(&mut builder, entries, &mut changes).await?,
        }
    }
    // The remaining changes have keys beyond the old tree's last key.
    while let Some((new_key, new_entry)) = changes.take_if(|_| true)? {
        builder.add_unless_removed(new_key, new_entry).await?;
    }
    builder.finish().await
}

/// Adds an old leaf's entries to the builder, together with the changes up to its last key.
async fn merge_leaf<S: NodeStore, C: Iterator<Item = TreeChange>>(
    builder: &mut TreeBuilder<'_, S>,
    old_entries: Vec<(Bytes, Entry)>,
    changes: &mut SortedChanges<C>,
) -> Result<(), VaultError> {
    for (key, old_entry) in old_entries {
        while let Some((new_key, new_entry)) = changes.take_if(|changed_key| *changed_key < key)? {
            builder.add_unless_removed(new_key, new_entry).await?;
        }
        match changes.take_if(|changed_key| *changed_key == key)? {
            Some((_, new_entry)) => builder.add_unless_removed(key, new_entry).await?,
            None => builder.add(key, old_entry).await?,
        }
    }
    Ok(())
}

/// A subtree of the old tree that has yet to be reused or rebuilt.
struct OldSubtree {
    /// Its last key. For the root it is not known, and is empty.
    last_key: Bytes,
    subtree: Subtree,
    /// It is the last at its height, and so also receives all larger keys.
    is_right_edge: bool,
}

impl OldSubtree {
    /// Whether the subtree's range of keys extends as far as `key`.
    fn reaches(&self, key: &Bytes) -> bool {
        self.is_right_edge || *key <= self.last_key
    }
}

/// The remaining changes. Their order is checked as they are taken.
struct SortedChanges<C: Iterator<Item = TreeChange>> {
    source: Peekable<C>,
    /// The key of the last change that was taken.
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

/// A node that the builder has written.
struct WrittenNode {
    id: ChunkId,
    /// Its child, if it has just one.
    only_child: Option<Subtree>,
}

/// Builds a tree bottom-up from entries and whole subtrees, which must arrive in key order.
struct TreeBuilder<'a, S> {
    store: &'a mut S,
    vault_keys: &'a VaultKeys,
    /// Items of the leaf that is being filled.
    entries: Vec<(Bytes, Entry)>,
    /// At index h, the children of the node of height h + 1 that is being filled.
    children: Vec<Vec<(Bytes, Subtree)>>,
    /// The last node loaded at each height, which is the only one that a new node can equal.
    old: Vec<Option<(TreeNode, Subtree)>>,
    /// The node last written at each height.
    written: Vec<Option<WrittenNode>>,
}

impl<'a, S: NodeStore> TreeBuilder<'a, S> {
    fn new(store: &'a mut S, vault_keys: &'a VaultKeys) -> Self {
        Self { store, vault_keys, entries: Vec::new(), children: Vec::new(), old: Vec::new(), written: Vec::new() }
    }

    /// Whether a subtree of this height can be reused whole, because nothing is pending at or below its height.
    fn can_reuse(&self, height: u8) -> bool {
        self.entries.is_empty() && self.children.iter().take(height.into()).all(Vec::is_empty)
    }

    /// Records an old node, so that an identical new one is not stored again.
    fn remember_old_node(&mut self, node: &TreeNode, subtree: &Subtree) {
        set_at_height(&mut self.old, node.height, (node.clone(), subtree.clone()));
    }

    async fn add_unless_removed(&mut self, key: Bytes, entry: Option<Entry>) -> Result<(), VaultError> {
        match entry {
            Some(entry) => self.add(key, entry).await,
            None => Ok(()),
        }
    }

    /// Adds an entry, and closes as many nodes as its key's level says.
    async fn add(&mut self, key: Bytes, entry: Entry) -> Result<(), VaultError> {
        let key_level = level(self.vault_keys, &key);
        self.entries.push((key, entry));
        self.close_nodes(0, key_level).await
    }

    /// Adds an old subtree without loading it.
    async fn reuse_subtree(&mut self, last: Bytes, subtree: Subtree) -> Result<(), VaultError> {
        let key_level = level(self.vault_keys, &last);
        let height = subtree.height;
        self.add_to_parent(last, subtree);
        self.close_nodes(height + 1, key_level).await
    }

    fn add_to_parent(&mut self, last: Bytes, subtree: Subtree) {
        let height = usize::from(subtree.height);
        if self.children.len() <= height {
            self.children.resize_with(height + 1, Vec::new);
        }
        self.children[height].push((last, subtree));
    }

    /// Closes the nodes at heights `from..to`. A key of level L closes those at heights `0..L`.
    async fn close_nodes(&mut self, from: u8, to: u8) -> Result<(), VaultError> {
        for height in from..to {
            self.close_node(height).await?;
        }
        Ok(())
    }

    /// Writes the pending node at this height, unless it is empty, and adds it to its parent.
    async fn close_node(&mut self, height: u8) -> Result<(), VaultError> {
        let (last, items) = if height == 0 {
            let entries = std::mem::take(&mut self.entries);
            (entries.last().map(|(key, _)| key.clone()), NodeItems::Entries(entries))
        } else {
            let children = self.children.get_mut(usize::from(height) - 1).map(std::mem::take).unwrap_or_default();
            (children.last().map(|(key, _)| key.clone()), NodeItems::Children(children))
        };
        let Some(last) = last else { return Ok(()) };
        let node = TreeNode { height, items };

        // A node that equals the old one keeps its location.
        let unchanged = self.old.get(usize::from(height)).and_then(Option::as_ref).filter(|(old, _)| *old == node);
        let subtree = match unchanged {
            Some((_, subtree)) => subtree.clone(),
            None => {
                let (id, pointer) = self.store.store(&node).await?;
                node.subtree(id, pointer)
            }
        };

        // Remember a single child, so that `collapse` need not load this node.
        let only_child = match node.items {
            NodeItems::Children(mut children) if children.len() == 1 => children.pop().map(|(_, child)| child),
            _ => None,
        };
        set_at_height(&mut self.written, height, WrittenNode { id: subtree.id, only_child });
        self.add_to_parent(last, subtree);
        Ok(())
    }

    /// Closes the nodes at the right edge, up to the height that has only one node, and returns the root.
    async fn finish(mut self) -> Result<Root, VaultError> {
        self.close_node(0).await?;
        let mut height = 0;
        let root = loop {
            let Some(nodes) = self.children.get(usize::from(height)) else { return Ok(None) };
            let is_top_level = self.children.iter().skip(usize::from(height) + 1).all(Vec::is_empty);
            match &nodes[..] {
                [(_, only)] if is_top_level => break only.clone(),
                _ => self.close_node(height + 1).await?,
            }
            height += 1;
        };
        self.collapse(root).await.map(Some)
    }

    /// Replaces a single-child root with its child, so that the tree's shape does not depend on its history.
    async fn collapse(&self, mut root: Subtree) -> Result<Subtree, VaultError> {
        while root.height > 0 {
            let written = self.written.get(usize::from(root.height)).and_then(Option::as_ref);
            root = match written.filter(|node| node.id == root.id) {
                Some(WrittenNode { only_child: Some(child), .. }) => child.clone(),
                Some(WrittenNode { only_child: None, .. }) => break,
                // Reused from the old tree.
                None => match TreeNode::load(&*self.store, self.vault_keys, &root).await?.items {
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
