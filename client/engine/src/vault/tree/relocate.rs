//! Moves a tree's nodes and chunks to other stripes, so that a prune or a change of the scheme can delete the old
//! stripes.
//!
//! The store decides what must move. Ids do not depend on locations, so a moved tree is the same tree. Shared subtrees
//! are moved once.
//!
//! A large move takes several *rounds*, each of which ends with a commit. A *list* is the stored list of a large file's
//! chunks.

use std::collections::HashMap;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::Root;
use super::node::{NodeItems, TreeNode};
use crate::vault::content::{relocate_chunks, relocate_list};
use crate::vault::entry::{ChunkRef, Content, Entry, EntryKind};
use crate::vault::keys::VaultKeys;
use crate::vault::pointer::PendingPointer;
use crate::vault::snapshot::Snapshot;
use crate::vault::subtree::Subtree;
use crate::vault::{Relocate, VaultError, unreadable};

/// Maps the old location of each visited node, and of each moved list, to its new one.
pub(crate) type Relocated = HashMap<PendingPointer, PendingPointer>;

/// Which tree a node belongs to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TreeKind {
    /// The tree that `relocate` was called for. It may be the tree of snapshots, whose leaves point to further trees.
    Outer,
    /// A snapshot's tree of files, whose leaves point only to chunks and lists.
    SnapshotFiles,
}

/// Relocates a tree and its snapshots' trees as needed, and returns the new root. `new_locations` collects the moves,
/// so that shared nodes are not moved twice.
///
/// Once the store has moved enough for one round, nothing more is copied. The walk still continues, to point the other
/// snapshots to the nodes that have moved. Each snapshot would otherwise get copies of its own in a later round.
pub(crate) async fn relocate<S: Relocate + Send>(
    store: &mut S,
    keys: &VaultKeys,
    root: &Root,
    new_locations: &mut Relocated,
) -> Result<Root, VaultError> {
    let Some(root) = root else { return Ok(None) };
    let pointer = relocate_subtree(store, keys, root, TreeKind::Outer, new_locations).await?;
    Ok(Some(Subtree { pointer, ..root.clone() }))
}

/// Relocates one subtree, and returns its new location.
fn relocate_subtree<'a, S: Relocate + Send>(
    store: &'a mut S,
    keys: &'a VaultKeys,
    old: &'a Subtree,
    tree_kind: TreeKind,
    new_locations: &'a mut Relocated,
) -> BoxFuture<'a, Result<PendingPointer, VaultError>> {
    async move {
        if let Some(pointer) = new_locations.get(&old.pointer) {
            return Ok(*pointer);
        }
        let is_round_full = store.is_round_full();
        // Once the round is full, only pointers to tree nodes are still updated, and a leaf of files has none.
        let is_leaf_of_files = tree_kind == TreeKind::SnapshotFiles && old.height == 0;
        let can_skip_subtree = (is_round_full && is_leaf_of_files) || store.can_skip_subtree(old);
        if can_skip_subtree {
            return Ok(old.pointer);
        }
        let mut loaded = match TreeNode::load(&*store, keys, old).await {
            Ok(loaded) => loaded,
            Err(error) => {
                // An unreadable node stays in place with everything below it, unless the store aborts the move.
                store.skip_unreadable(error)?;
                new_locations.insert(old.pointer, old.pointer);
                return Ok(old.pointer);
            }
        };

        // The node is stored again if it must move itself, or if anything that it points to has moved.
        let mut has_moved = !is_round_full && store.must_move_object(&old.pointer);
        match &mut loaded.items {
            NodeItems::Children(children) => {
                for (_, child) in children {
                    let pointer = relocate_subtree(store, keys, child, tree_kind, new_locations).await?;
                    has_moved |= pointer != child.pointer;
                    child.pointer = pointer;
                }
            }
            NodeItems::Entries(items) => has_moved |= relocate_entries(store, keys, items, new_locations).await?,
        }
        let mut pointer = old.pointer;
        if has_moved {
            (_, pointer) = store.store(&loaded).await?;
        }
        new_locations.insert(old.pointer, pointer);
        Ok(pointer)
    }
    .boxed()
}

/// Relocates a leaf's entries, moving their chunks in one batch. Returns whether anything moved.
async fn relocate_entries<S: Relocate + Send>(
    store: &mut S,
    keys: &VaultKeys,
    items: &mut [(Bytes, Entry)],
    new_locations: &mut Relocated,
) -> Result<bool, VaultError> {
    let mut has_moved = false;
    let is_round_full = store.is_round_full();
    let mut chunks: Vec<&mut ChunkRef> = Vec::new();
    for (_, entry) in items {
        if entry.kind == EntryKind::Snapshot {
            has_moved |= relocate_snapshot(store, keys, entry, new_locations).await?;
            continue;
        }
        match &mut entry.content {
            _ if is_round_full => {}
            Content::Inline(_) => {}
            Content::Chunks(entry_chunks) => chunks.extend(entry_chunks),
            Content::List { list, depth } => {
                let old = list.pointer;
                if let Some(new) = new_locations.get(&old) {
                    list.pointer = *new;
                } else if relocate_list(store, keys, list, *depth).await? {
                    new_locations.insert(old, list.pointer);
                }
                has_moved |= list.pointer != old;
            }
        }
    }
    Ok(relocate_chunks(store, &mut chunks).await? || has_moved)
}

/// Relocates the tree of files that a snapshot's entry points to, and updates the entry. Returns whether it moved.
async fn relocate_snapshot<S: Relocate + Send>(
    store: &mut S,
    keys: &VaultKeys,
    entry: &mut Entry,
    new_locations: &mut Relocated,
) -> Result<bool, VaultError> {
    let snapshot = match Snapshot::from_entry(entry) {
        Ok(snapshot) => snapshot,
        Err(error) => {
            store.skip_unreadable(unreadable("a snapshot")(error))?;
            return Ok(false);
        }
    };
    let Some(root) = &snapshot.files else { return Ok(false) };
    let pointer = relocate_subtree(store, keys, root, TreeKind::SnapshotFiles, new_locations).await?;
    if pointer == root.pointer {
        return Ok(false);
    }
    let moved_snapshot = Snapshot { files: Some(Subtree { pointer, ..root.clone() }), ..snapshot };
    *entry = moved_snapshot.to_entry_keeping_unknown(entry);
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use potluck_proto::id::ChunkId;

    use super::*;
    use crate::vault::keys::VaultSecret;
    use crate::vault::memory::{MemoryStore, now};
    use crate::vault::tree::apply;
    use crate::vault::{NodeStore, StoredObject};

    /// Moves everything that it has not stored itself, `most` objects in each round.
    struct Mover {
        store: MemoryStore,
        new: HashSet<PendingPointer>,
        most: usize,
    }

    impl NodeStore for Mover {
        async fn load(&self, pointer: &PendingPointer) -> Result<Bytes, VaultError> {
            self.store.load(pointer).await
        }

        async fn store(&mut self, object: &dyn StoredObject) -> Result<(ChunkId, PendingPointer), VaultError> {
            self.store.store(object).await.inspect(|(_, pointer)| _ = self.new.insert(*pointer))
        }
    }

    impl Relocate for Mover {
        fn must_move_chunk(&self, pointer: &PendingPointer) -> bool {
            !self.new.contains(pointer)
        }

        fn is_round_full(&self) -> bool {
            self.new.len() >= self.most
        }

        fn skip_unreadable(&mut self, error: VaultError) -> Result<(), VaultError> {
            Err(error)
        }

        async fn relocate(&mut self, chunks: Vec<ChunkRef>) -> Result<Vec<ChunkRef>, VaultError> {
            Ok(chunks)
        }
    }

    #[test]
    fn snapshots_share_their_nodes_after_a_move_in_rounds() {
        let keys = VaultSecret::from_bytes([3; 32]).keys();
        let mut store = MemoryStore::new(&keys);
        let mut files = None;
        let mut root = None;
        for night in 0..10 {
            let file =
                |number| (Bytes::from(format!("{number:05}-{night}")), Some(Entry::inline(EntryKind::File, &b"x"[..])));
            let new = Vec::from_iter((0..if night == 0 { 20_000 } else { 1 }).map(file));
            files = now(apply(&mut store, &keys, &files, new)).unwrap();
            store.finish_stripe().unwrap();
            files.iter_mut().for_each(|root| root.pointer = store.resolve(&root.pointer).unwrap().into());
            let snapshot = Snapshot { files: files.clone(), ..Snapshot::default() }.entry();
            root = now(apply(&mut store, &keys, &root, vec![(night.to_string().into(), Some(snapshot))])).unwrap();
        }
        store.finish_stripe().unwrap();
        let all = store.take_counts().0;
        let mut mover = Mover { store, new: HashSet::new(), most: 0 };
        while mover.is_round_full() {
            mover.most = mover.new.len() + all / 4;
            root = now(relocate(&mut mover, &keys, &root, &mut Relocated::new())).unwrap();
            // A round ends with a commit, after which all pointers name their stripes.
            mover.store.finish_stripe().unwrap();
            let sealed = |pointer: &PendingPointer| PendingPointer::from(mover.store.resolve(pointer).unwrap());
            mover.new = mover.new.iter().map(sealed).collect();
            root.iter_mut().for_each(|root| root.pointer = sealed(&root.pointer));
        }
        assert!((all * 9 / 10..all * 3 / 2).contains(&mover.new.len()), "{} stored for {all}", mover.new.len());
    }
}
