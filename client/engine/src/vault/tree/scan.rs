//! Reads a vault's search tree in the order of its keys (paths), loading tree nodes as they are needed.
//!
//! There are three iterators: `Walk` over all nodes and entries, `Scan` over the entries with a prefix, and `Listing`
//! over one directory's children. Each keeps its position in a `Walker`. After an error, each can retry or skip the
//! unreadable subtree.

use bytes::Bytes;

use super::Root;
use super::node::{NodeItems, TreeNode};
use crate::vault::entry::Entry;
use crate::vault::keys::VaultKeys;
use crate::vault::path::after_prefix;
use crate::vault::pointer::PendingPointer;
use crate::vault::subtree::Subtree;
use crate::vault::{NodeStore, VaultError};

/// An entry or a subtree.
#[derive(Debug, Clone)]
pub(crate) enum TreeItem {
    /// An entry with its key.
    Entry(Bytes, Entry),
    /// A subtree with its last key, which is unknown for the root.
    Subtree(Option<Bytes>, Subtree),
}

/// An unreadable subtree that a walk skipped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SkippedSubtree {
    /// The location of the subtree's node.
    pub(crate) pointer: PendingPointer,
    /// The number of entries in the subtree.
    pub(crate) entries: u64,
    /// Their total size, in bytes.
    pub(crate) bytes: u64,
}

/// A position in a tree: a stack of the remaining parts.
#[derive(Debug, Clone)]
pub(super) struct Walker<'k> {
    keys: &'k VaultKeys,
    parts: Vec<TreeItem>,
    /// Keys before this one are skipped.
    from: Bytes,
    /// Nodes are prefetched only for keys with this prefix.
    prefix: Bytes,
    /// The caller will read every entry, so two levels of nodes are prefetched: about a thousand nodes.
    reads_all: bool,
}

impl<'k> Walker<'k> {
    pub(super) fn new(keys: &'k VaultKeys, root: &Root, prefix: Bytes) -> Self {
        let parts = root.iter().map(|subtree| TreeItem::Subtree(None, subtree.clone())).collect();
        Self { keys, parts, from: prefix.clone(), prefix, reads_all: false }
    }

    pub(super) fn peek(&self) -> Option<&TreeItem> {
        self.parts.last()
    }

    pub(super) fn pop(&mut self) -> Option<TreeItem> {
        self.parts.pop()
    }

    /// Advances to the first key that is at least `key`. Never moves backwards.
    pub(super) fn seek(&mut self, key: Bytes) {
        while let Some(TreeItem::Entry(last, _) | TreeItem::Subtree(Some(last), _)) = self.parts.last()
            && *last < key
        {
            self.parts.pop();
        }
        self.from = self.from.clone().max(key);
    }

    /// Skips the unreadable subtree on top.
    pub(super) fn skip(&mut self) -> Option<SkippedSubtree> {
        match self.parts.pop_if(|part| matches!(part, TreeItem::Subtree(..))) {
            Some(TreeItem::Subtree(_, Subtree { pointer, count, size, .. })) => {
                Some(SkippedSubtree { pointer, entries: count, bytes: size })
            }
            _ => None,
        }
    }

    /// Returns the children worth prefetching: those whose last key has the prefix and has not been passed yet.
    fn children_to_prefetch<'c>(&self, children: &'c [(Bytes, Subtree)]) -> Vec<&'c Subtree> {
        let ahead = children.iter().filter(|(last, _)| *last >= self.from && last.starts_with(&self.prefix));
        ahead.map(|(_, child)| child).collect()
    }

    /// Replaces the subtree on top with its items, and prefetches the nodes below it. After an error it stays on top.
    pub(super) async fn open<S: NodeStore>(&mut self, store: &S) -> Result<(), VaultError> {
        let Some(TreeItem::Subtree(_, subtree)) = self.parts.last() else { return Ok(()) };
        let node = TreeNode::load(store, self.keys, subtree).await?;
        let from = &self.from;
        if let NodeItems::Children(children) = &node.items {
            // Prefetch the children and, if the caller reads everything, the grandchildren too.
            let children = self.children_to_prefetch(children);
            store.prefetch(&Vec::from_iter(children.iter().map(|child| child.pointer))).await;
            let mut grandchildren = Vec::new();
            for child in children.iter().filter(|child| self.reads_all && child.height > 0) {
                // An error is ignored here. It recurs when the walk reaches this child.
                let Ok(TreeNode { items: NodeItems::Children(below), .. }) =
                    TreeNode::load(store, self.keys, child).await
                else {
                    break;
                };
                grandchildren.extend(self.children_to_prefetch(&below).iter().map(|grandchild| grandchild.pointer));
            }
            store.prefetch(&grandchildren).await;
        }

        // Push the items that are not before `from`, in reverse, so that the first one is on top.
        self.parts.pop();
        match node.items {
            NodeItems::Entries(entries) => {
                let parts = entries.into_iter().rev().take_while(|(key, _)| key >= from);
                self.parts.extend(parts.map(|(key, entry)| TreeItem::Entry(key, entry)));
            }
            NodeItems::Children(children) => {
                let parts = children.into_iter().rev().take_while(|(last, _)| last >= from);
                self.parts.extend(parts.map(|(last, child)| TreeItem::Subtree(Some(last), child)));
            }
        }
        Ok(())
    }

    async fn next<S: NodeStore>(&mut self, store: &S) -> Result<Option<(Bytes, Entry)>, VaultError> {
        while let Some(TreeItem::Subtree(..)) = self.peek() {
            self.open(store).await?;
        }
        Ok(match self.pop() {
            Some(TreeItem::Entry(key, entry)) => Some((key, entry)),
            _ => None,
        })
    }
}

/// Iterates over all nodes and entries of a tree, in pre-order.
#[derive(Debug, Clone)]
pub(crate) struct Walk<'k>(Walker<'k>);

impl<'k> Walk<'k> {
    /// Starts at the root.
    #[must_use]
    pub(crate) fn new(keys: &'k VaultKeys, root: &Root) -> Self {
        Self(Walker::new(keys, root, Bytes::new()))
    }

    /// Returns the next node or entry, or `None` at the end. May be retried after an error.
    pub(crate) async fn next<S: NodeStore>(&mut self, store: &S) -> Result<Option<TreeItem>, VaultError> {
        let Some(node @ TreeItem::Subtree(..)) = self.0.peek().cloned() else { return Ok(self.0.pop()) };
        self.0.open(store).await?;
        Ok(Some(node))
    }

    /// After an error, skips the unreadable subtree.
    pub(crate) fn skip(&mut self) -> Option<SkippedSubtree> {
        self.0.skip()
    }

    /// Like [`Walk::next`], but skips `known` subtrees.
    pub(crate) async fn next_new<S: NodeStore>(
        &mut self,
        store: &S,
        mut known: impl FnMut(&Subtree) -> bool,
    ) -> Result<Option<TreeItem>, VaultError> {
        while let Some(TreeItem::Subtree(_, subtree)) = self.0.peek()
            && known(subtree)
        {
            self.0.pop();
        }
        self.next(store).await
    }
}

/// Iterates over all entries whose keys begin with a prefix, in order.
#[derive(Debug, Clone)]
pub struct Scan<'k> {
    walker: Walker<'k>,
}

impl<'k> Scan<'k> {
    /// Starts a scan of the entries under `prefix`. The empty prefix matches everything.
    #[must_use]
    pub fn new(keys: &'k VaultKeys, root: &Root, prefix: Bytes) -> Self {
        Self { walker: Walker::new(keys, root, prefix) }
    }

    /// Like `new`, for a caller that will read all those entries. It prefetches further ahead, and so waits less often.
    pub(crate) fn whole(keys: &'k VaultKeys, root: &Root, prefix: Bytes) -> Self {
        Self { walker: Walker { reads_all: true, ..Walker::new(keys, root, prefix) } }
    }

    /// Returns the next entry, or `None` at the end. May be retried after an error.
    pub async fn next<S: NodeStore>(&mut self, store: &S) -> Result<Option<(Bytes, Entry)>, VaultError> {
        let next = self.walker.next(store).await?;
        Ok(next.filter(|(key, _)| key.starts_with(&self.walker.prefix)))
    }

    /// Skips everything before `key`.
    pub(crate) fn seek(&mut self, key: Bytes) {
        self.walker.seek(key);
    }

    /// After an error, skips the unreadable part and returns its size. If it extends past the prefix, the scan ends.
    pub(crate) fn skip(&mut self) -> Option<SkippedSubtree> {
        let is_beyond = |last: &Bytes| *last > self.walker.prefix && !last.starts_with(&self.walker.prefix);
        let extends_past_prefix =
            matches!(self.walker.peek(), Some(TreeItem::Subtree(Some(last), _)) if is_beyond(last));
        let skipped = self.walker.skip();
        if extends_past_prefix {
            self.walker.parts.clear();
        }
        skipped
    }
}

/// A child of a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedChild {
    /// Its full key; a directory's ends in `/`.
    pub key: Bytes,
    /// Its entry; `None` for a directory that only its contents imply.
    pub entry: Option<Entry>,
}

/// Iterates over a directory's children in order. The contents of subdirectories are skipped.
#[derive(Debug, Clone)]
pub(crate) struct Listing<'k>(Scan<'k>);

impl<'k> Listing<'k> {
    /// Starts a listing of the directory with this key, which is empty for the root.
    #[must_use]
    pub(crate) fn new(keys: &'k VaultKeys, root: &Root, dir: Bytes) -> Self {
        Self(Scan::new(keys, root, dir))
    }

    /// After an error, skips the unreadable part and returns its size.
    pub(crate) fn skip(&mut self) -> Option<SkippedSubtree> {
        self.0.skip()
    }

    /// Skips all children up to and including this one.
    pub(crate) fn resume_after(&mut self, child: &[u8]) {
        // Seek past a directory's contents, or to the first key after a file, which is its key plus a zero byte.
        let next = if child.ends_with(b"/") { after_prefix(child) } else { None };
        self.0.seek(next.unwrap_or_else(|| [child, &[0]].concat().into()).max(self.0.walker.prefix.clone()));
    }

    /// Returns the next child, or `None` at the end.
    pub(crate) async fn next<S: NodeStore>(&mut self, store: &S) -> Result<Option<ListedChild>, VaultError> {
        let dir_len = self.0.walker.prefix.len();
        loop {
            let Some((key, entry)) = self.0.next(store).await? else { return Ok(None) };
            match key[dir_len..].iter().position(|&byte| byte == b'/') {
                // The directory itself.
                None if key.len() == dir_len => {}
                None => return Ok(Some(ListedChild { key, entry: Some(entry) })),
                Some(slash) => {
                    let subdir = key.slice(..=dir_len + slash);
                    // Skip the subdirectory's contents. There is always a key after them, as `subdir` ends in a slash.
                    self.0.seek(after_prefix(&subdir).unwrap_or_default());
                    let entry = (subdir == key).then_some(entry);
                    return Ok(Some(ListedChild { key: subdir, entry }));
                }
            }
        }
    }
}
