//! Finds the entries that a vault's tree has lost, and rebuilds the tree without them. Entries are lost with a tree
//! node that cannot be read any more, or with a *chunk list*, the stored list of a large file's chunks.
//!
//! This makes a vault usable again after its owner has accepted a loss of data.

use std::collections::HashSet;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::Root;
use super::apply::{TreeChange, rebuild};
use super::node::{NodeItems, TreeNode};
use crate::vault::entry::{Content, EntryKind};
use crate::vault::keys::VaultKeys;
use crate::vault::pointer::PendingPointer;
use crate::vault::snapshot::Snapshot;
use crate::vault::subtree::Subtree;
use crate::vault::{NodeStore, VaultError};

/// The unreadable parts of one tree, in key order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LostEntries {
    /// Lost nodes, each with its last key (unknown for the root).
    pub(super) nodes: Vec<(Bytes, Subtree)>,
    /// Files with a lost chunk list, and undecodable snapshots.
    files: Vec<Bytes>,
    /// The number of entries that are missing.
    pub(crate) entries: u64,
    /// Their total size, in bytes.
    pub(crate) bytes: u64,
}

impl LostEntries {
    /// Finds the parts of the tree that are affected by the `lost` tree nodes and outermost chunk lists. Subtrees
    /// without a loss are added to `intact`, so that other trees that share them are searched quickly.
    pub(crate) async fn of<S: NodeStore>(
        store: &S,
        keys: &VaultKeys,
        root: &Root,
        lost: &HashSet<PendingPointer>,
        intact: &mut HashSet<PendingPointer>,
    ) -> Result<Self, VaultError> {
        let mut missing = Self::default();
        if let Some(root) = root {
            missing.collect_losses(store, keys, (&Bytes::new(), root), lost, intact).await?;
        }
        Ok(missing)
    }

    /// Whether nothing is missing.
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.nodes.is_empty() && self.files.is_empty()
    }

    /// Collects the losses in one subtree, whose last key is `last`.
    fn collect_losses<'a, S: NodeStore>(
        &'a mut self,
        store: &'a S,
        keys: &'a VaultKeys,
        (last, subtree): (&'a Bytes, &'a Subtree),
        lost: &'a HashSet<PendingPointer>,
        intact: &'a mut HashSet<PendingPointer>,
    ) -> BoxFuture<'a, Result<(), VaultError>> {
        async move {
            if intact.contains(&subtree.pointer) {
                return Ok(());
            }
            if lost.contains(&subtree.pointer) {
                self.nodes.push((last.clone(), subtree.clone()));
                self.entries += subtree.count;
                self.bytes += subtree.size;
                return Ok(());
            }
            let loss_count_before = self.nodes.len() + self.files.len();
            match &TreeNode::load(store, keys, subtree).await?.items {
                NodeItems::Children(children) => {
                    for (last, child) in children {
                        self.collect_losses(store, keys, (last, child), lost, intact).await?;
                    }
                }
                NodeItems::Entries(entries) => {
                    for (key, entry) in entries {
                        let has_lost_list =
                            matches!(&entry.content, Content::List { list, .. } if lost.contains(&list.pointer));
                        let is_broken_snapshot =
                            entry.kind == EntryKind::Snapshot && Snapshot::from_entry(entry).is_err();
                        if has_lost_list || is_broken_snapshot {
                            self.files.push(key.clone());
                            self.entries += 1;
                            self.bytes += entry.size;
                        }
                    }
                }
            }
            if self.nodes.len() + self.files.len() == loss_count_before {
                intact.insert(subtree.pointer);
            }
            Ok(())
        }
        .boxed()
    }
}

/// Rebuilds the tree without its missing parts.
pub(crate) async fn without_lost<S: NodeStore + Send>(
    store: &mut S,
    keys: &VaultKeys,
    root: &Root,
    missing: &LostEntries,
) -> Result<Root, VaultError> {
    let gone: Vec<TreeChange> = missing.files.iter().map(|key| (key.clone(), None)).collect();
    rebuild(store, keys, root, gone, &missing.nodes).await
}
