//! Moves a tree's nodes and chunks to other stripes.
//!
//! Ids do not depend on locations, so a moved tree is the same tree. Shared subtrees are moved once.

use std::collections::HashMap;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::Root;
use super::node::{Items, Node, Subtree};
use crate::vault::content::{relocate_chunks, relocate_list};
use crate::vault::entry::{ChunkRef, Content, Entry, Kind};
use crate::vault::keys::VaultKeys;
use crate::vault::pointer::PendingPointer;
use crate::vault::snapshot::Snapshot;
use crate::vault::{Relocate, VaultError, unreadable};

/// Maps each visited node's old location to its new one.
pub type Relocated = HashMap<PendingPointer, PendingPointer>;

/// Relocates a tree and its snapshots' trees as needed. Stops early once [`Relocate::is_enough`].
pub async fn relocate<S: Relocate + Send>(
    store: &mut S,
    keys: &VaultKeys,
    root: &Root,
    known: &mut Relocated,
) -> Result<Root, VaultError> {
    let Some(root) = root else { return Ok(None) };
    let pointer = node(store, keys, root, known).await?;
    Ok(Some(Subtree { pointer, ..root.clone() }))
}

fn node<'a, S: Relocate + Send>(
    store: &'a mut S,
    keys: &'a VaultKeys,
    old: &'a Subtree,
    known: &'a mut Relocated,
) -> BoxFuture<'a, Result<PendingPointer, VaultError>> {
    async move {
        if let Some(pointer) = known.get(&old.pointer) {
            return Ok(*pointer);
        }
        if store.is_enough() || store.stays(old) {
            return Ok(old.pointer);
        }
        let mut loaded = match Node::load(&*store, keys, old).await {
            Ok(loaded) => loaded,
            Err(why) => {
                store.leave(why)?;
                known.insert(old.pointer, old.pointer);
                return Ok(old.pointer);
            }
        };
        let mut moved = store.leaves_object(&old.pointer);
        match &mut loaded.items {
            Items::Children(children) => {
                for (_, child) in children {
                    let pointer = node(store, keys, child, known).await?;
                    moved |= pointer != child.pointer;
                    child.pointer = pointer;
                }
            }
            Items::Entries(items) => moved |= entries(store, keys, items, known).await?,
        }
        let pointer = if moved { store.store(&loaded).await?.1 } else { old.pointer };
        known.insert(old.pointer, pointer);
        Ok(pointer)
    }
    .boxed()
}

/// Relocates a leaf's entries, moving their chunks in one batch. Returns whether anything moved.
async fn entries<S: Relocate + Send>(
    store: &mut S,
    keys: &VaultKeys,
    items: &mut [(Bytes, Entry)],
    known: &mut Relocated,
) -> Result<bool, VaultError> {
    let mut moved = false;
    let mut chunks: Vec<&mut ChunkRef> = Vec::new();
    for (_, entry) in items {
        if entry.kind == Kind::Snapshot {
            let snapshot = match Snapshot::of(entry) {
                Ok(snapshot) => snapshot,
                Err(why) => {
                    store.leave(unreadable("a snapshot")(why))?;
                    continue;
                }
            };
            let Some(root) = &snapshot.files else { continue };
            let pointer = node(store, keys, root, known).await?;
            if pointer != root.pointer {
                moved = true;
                *entry = Snapshot { files: Some(Subtree { pointer, ..root.clone() }), ..snapshot }.entry();
            }
            continue;
        }
        match &mut entry.content {
            Content::Inline(_) => {}
            Content::Chunks(own) => chunks.extend(own),
            Content::List { list, depth } => moved |= relocate_list(store, keys, list, *depth).await?,
        }
    }
    Ok(relocate_chunks(store, &mut chunks).await? || moved)
}
