//! The tree: an immutable, encrypted, ordered map from path to entry.
//!
//! A commit has one tree for its live files and one for its snapshots, and each snapshot has one. It is a search tree
//! in which a keyed hash of each key decides where nodes end (a *prolly tree*). So equal contents give equal trees
//! whatever their history, a change writes one path of nodes, and a diff costs as much as the difference. A node's id
//! covers its contents but not their locations. All I/O goes through a [`NodeStore`]. Layout: FORMAT.md, "Tree node".
//!
//! In this module, a *node* is a tree node, and a *key* is a path. The parameter `keys` is the vault's secret keys.

mod apply;
mod cache;
mod diff;
mod group_state;
mod missing;
mod node;
mod outline;
mod relocate;
mod scan;
mod search;
mod seek;

use bytes::Bytes;

pub use self::apply::{TreeChange, apply};
pub use self::cache::NodeCache;
pub(crate) use self::diff::Diff;
pub use self::diff::Difference;
pub(crate) use self::group_state::GroupVersion;
pub(crate) use self::missing::{LostEntries, without_lost};
use self::node::NodeItems;
pub(crate) use self::relocate::{Relocated, relocate};
pub use self::scan::{ListedChild, Scan, SkippedSubtree};
pub(crate) use self::scan::{Listing, TreeItem, Walk};
pub(crate) use self::search::TreeSearch;
pub use self::seek::UnloadedNode;
pub(crate) use self::seek::{EntryDetail, PinnedNodes};
use super::entry::Entry;
use super::keys::VaultKeys;
pub use super::subtree::{Root, Subtree};
use super::{NodeStore, VaultError, path};

/// Returns the entry at exactly this key.
pub(crate) async fn get<S: NodeStore>(
    store: &S,
    keys: &VaultKeys,
    root: &Root,
    key: &[u8],
) -> Result<Option<Entry>, VaultError> {
    let mut next = root.clone();
    while let Some(subtree) = next.take() {
        match &cache::load(store, keys, &subtree).await?.items {
            NodeItems::Entries(entries) => {
                let found = entries.binary_search_by(|(other, _)| other[..].cmp(key));
                return Ok(found.ok().map(|index| entries[index].1.clone()));
            }
            NodeItems::Children(children) => {
                let index = children.partition_point(|(last, _)| last[..] < *key);
                next = children.get(index).map(|(_, child)| child.clone());
            }
        }
    }
    Ok(None)
}

/// Resolves a path to a file or, failing that, a directory, and returns its key and entry. The entry is `None` for a
/// directory that only its contents imply.
pub(crate) async fn lookup<S: NodeStore>(
    store: &S,
    keys: &VaultKeys,
    root: &Root,
    path: impl AsRef<[u8]>,
) -> Result<Option<(Bytes, Option<Entry>)>, VaultError> {
    let dir = path::dir(&path)?;
    if dir.is_empty() {
        return Ok(Some((dir, None)));
    }
    if !path.as_ref().ends_with(b"/") {
        let file = path::file(&path)?;
        if let Some(entry) = get(store, keys, root, &file).await? {
            return Ok(Some((file, Some(entry))));
        }
    }
    let first = Scan::new(keys, root, dir.clone()).next(store).await?;
    Ok(first.map(|(key, entry)| (dir.clone(), (key == dir).then_some(entry))))
}

/// Sums the sizes of the entries whose keys begin with `prefix`. A subtree that lies wholly among them is not loaded.
pub(crate) async fn size_below<S: NodeStore>(
    store: &S,
    keys: &VaultKeys,
    root: &Root,
    prefix: &[u8],
) -> Result<u64, VaultError> {
    // Each subtree, with whether it is known to begin, and to end, within the range of keys that have the prefix.
    let mut pending = Vec::from_iter(root.clone().map(|root| (root, prefix.is_empty(), prefix.is_empty())));
    let mut bytes = 0_u64;
    while let Some((subtree, mut begins_within, ends_within)) = pending.pop() {
        if begins_within && ends_within {
            bytes = bytes.saturating_add(subtree.size);
            continue;
        }
        match &cache::load(store, keys, &subtree).await?.items {
            NodeItems::Entries(entries) => {
                let within = entries.iter().filter(|(key, _)| key.starts_with(prefix));
                bytes = within.fold(bytes, |sum, (_, entry)| sum.saturating_add(entry.size));
            }
            NodeItems::Children(children) => {
                for (last_key, child) in children.iter().skip_while(|(last_key, _)| last_key[..] < *prefix) {
                    let child_ends_within = last_key.starts_with(prefix);
                    pending.push((child.clone(), begins_within, child_ends_within));
                    if !child_ends_within {
                        break;
                    }
                    // The next child begins right after a key with the prefix.
                    begins_within = true;
                }
            }
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests;
