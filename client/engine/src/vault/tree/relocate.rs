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

/// Relocates a tree and its snapshots' trees as needed, and returns the new root. `known` collects the moves, so that
/// shared nodes are not moved twice.
///
/// Once the store has moved enough for one round, nothing more is copied. The walk still continues, to point the other
/// snapshots to the nodes that have moved. Each snapshot would otherwise get copies of its own in a later round.
pub(crate) async fn relocate<S: Relocate + Send>(
    store: &mut S,
    keys: &VaultKeys,
    root: &Root,
    known: &mut Relocated,
) -> Result<Root, VaultError> {
    let Some(root) = root else { return Ok(None) };
    let pointer = relocate_subtree(store, keys, root, false, known).await?;
    Ok(Some(Subtree { pointer, ..root.clone() }))
}

/// Relocates one subtree, and returns its new location. `in_snapshot` says that it is in a snapshot's tree of files.
fn relocate_subtree<'a, S: Relocate + Send>(
    store: &'a mut S,
    keys: &'a VaultKeys,
    old: &'a Subtree,
    in_snapshot: bool,
    known: &'a mut Relocated,
) -> BoxFuture<'a, Result<PendingPointer, VaultError>> {
    async move {
        if let Some(pointer) = known.get(&old.pointer) {
            return Ok(*pointer);
        }
        let is_enough = store.is_enough();
        // After the round's limit, a snapshot's leaf has nothing left to update.
        if (is_enough && in_snapshot && old.height == 0) || store.stays(old) {
            return Ok(old.pointer);
        }
        let mut loaded = match TreeNode::load(&*store, keys, old).await {
            Ok(loaded) => loaded,
            Err(why) => {
                store.leave(why)?;
                known.insert(old.pointer, old.pointer);
                return Ok(old.pointer);
            }
        };

        let mut moved = !is_enough && store.must_move_object(&old.pointer);
        match &mut loaded.items {
            NodeItems::Children(children) => {
                for (_, child) in children {
                    let pointer = relocate_subtree(store, keys, child, in_snapshot, known).await?;
                    moved |= pointer != child.pointer;
                    child.pointer = pointer;
                }
            }
            NodeItems::Entries(items) => moved |= relocate_entries(store, keys, items, known).await?,
        }
        let pointer = if moved { store.store(&loaded).await?.1 } else { old.pointer };
        known.insert(old.pointer, pointer);
        Ok(pointer)
    }
    .boxed()
}

/// Relocates a leaf's entries, moving their chunks in one batch. Returns whether anything moved.
async fn relocate_entries<S: Relocate + Send>(
    store: &mut S,
    keys: &VaultKeys,
    items: &mut [(Bytes, Entry)],
    known: &mut Relocated,
) -> Result<bool, VaultError> {
    let mut moved = false;
    let is_enough = store.is_enough();
    let mut chunks: Vec<&mut ChunkRef> = Vec::new();
    for (_, entry) in items {
        if entry.kind == EntryKind::Snapshot {
            let snapshot = match Snapshot::of(entry) {
                Ok(snapshot) => snapshot,
                Err(why) => {
                    store.leave(unreadable("a snapshot")(why))?;
                    continue;
                }
            };
            let Some(root) = &snapshot.files else { continue };
            let pointer = relocate_subtree(store, keys, root, true, known).await?;
            if pointer != root.pointer {
                moved = true;
                *entry = Snapshot { files: Some(Subtree { pointer, ..root.clone() }), ..snapshot }.entry_like(entry);
            }
            continue;
        }
        match &mut entry.content {
            _ if is_enough => {}
            Content::Inline(_) => {}
            Content::Chunks(own) => chunks.extend(own),
            Content::List { list, depth } => {
                let old = list.pointer;
                if let Some(new) = known.get(&old) {
                    list.pointer = *new;
                } else if relocate_list(store, keys, list, *depth).await? {
                    known.insert(old, list.pointer);
                }
                moved |= list.pointer != old;
            }
        }
    }
    Ok(relocate_chunks(store, &mut chunks).await? || moved)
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
        fn leaves(&self, pointer: &PendingPointer) -> bool {
            !self.new.contains(pointer)
        }

        fn is_enough(&self) -> bool {
            self.new.len() >= self.most
        }

        fn leave(&mut self, why: VaultError) -> Result<(), VaultError> {
            Err(why)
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
        while mover.is_enough() {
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
