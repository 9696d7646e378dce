//! Remembers which snapshots of guests the owner has removed.
//!
//! A guest's commit lists its snapshots, and the owner's devices copy them into the vault's snapshot tree. So a
//! forgotten snapshot could come back: from a guest whose backup was running meanwhile, or from another device of the
//! owner that copied it at the same time. A *tombstone*, an empty entry in that tree, keeps it out. For the snapshot
//! `by/DEVICE/ID`, its key is `gone/by/DEVICE/ID`. Layout: FORMAT.md, "Guests".

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

use super::offer::MAX_GUEST_ENTRIES;
use super::{GUEST_PREFIX, guest_key_prefix, guest_of};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::keys::VaultKeys;
use crate::vault::path::check_key;
use crate::vault::tree::{self, Diff, Root, Scan, TreeChange};
use crate::vault::{NodeStore, VaultError};

/// Key prefix of tombstones in the snapshot tree.
const KEY_PREFIX: &str = "gone/";

/// The first key after all tombstones, since `0` follows `/` in ASCII.
pub(in crate::session) const END_KEY: &str = "gone0";

fn tombstone_key(snapshot_key: &[u8]) -> Bytes {
    [KEY_PREFIX.as_bytes(), snapshot_key].concat().into()
}

/// Returns whether this is the key of a tombstone.
pub(in crate::session) fn is_tombstone(key: &[u8]) -> bool {
    key.starts_with(KEY_PREFIX.as_bytes())
}

/// Returns whether the snapshot with this key has a tombstone.
pub(super) async fn has_tombstone<S: NodeStore>(
    store: &S,
    vault_keys: &VaultKeys,
    root: &Root,
    snapshot_key: &[u8],
) -> Result<bool, VaultError> {
    Ok(tree::get(store, vault_keys, root, &tombstone_key(snapshot_key)).await?.is_some())
}

/// Returns the tombstone changes that an owner's `changes` require. A guest's commit holds at most `MAX_GUEST_ENTRIES`
/// snapshots, so only that many earlier tombstones of each guest are kept.
pub(in crate::session) async fn changes_for<S: NodeStore>(
    store: &S,
    vault_keys: &VaultKeys,
    root: &Root,
    changes: &[TreeChange],
) -> Result<Vec<TreeChange>, VaultError> {
    let mut tombstone_changes = Vec::new();
    let mut guests = BTreeSet::new();
    for (snapshot_key, new_entry) in changes {
        let Some(guest) = guest_of(snapshot_key) else { continue };
        let key = tombstone_key(snapshot_key);
        // The prefix may make the key too long for the tree, which would fail the commit.
        if check_key(&key).is_err() {
            continue;
        }
        // Removing a guest's snapshot adds its tombstone, and restoring the snapshot removes it.
        let is_removal = new_entry.is_none();
        let tombstone = if is_removal { Some(Entry::inline(EntryKind::File, Bytes::new())) } else { None };
        tombstone_changes.push((key, tombstone));
        guests.insert(guest);
    }

    // If the whole tree is within the limit, so are the tombstones of each guest.
    let may_exceed_limit = root.as_ref().is_some_and(|root| root.count > MAX_GUEST_ENTRIES);
    if may_exceed_limit {
        for guest in &guests {
            tombstone_changes.extend(expire_oldest(store, vault_keys, root, &guest_key_prefix(guest)).await?);
        }
    }
    Ok(tombstone_changes)
}

/// Returns the removals of all but the newest `MAX_GUEST_ENTRIES` tombstones of one guest. Its keys sort by time.
async fn expire_oldest<S: NodeStore>(
    store: &S,
    vault_keys: &VaultKeys,
    root: &Root,
    guest_prefix: &[u8],
) -> Result<Vec<TreeChange>, VaultError> {
    let mut scan = Scan::new(vault_keys, root, tombstone_key(guest_prefix));
    let mut newest = VecDeque::new();
    let mut removals = Vec::new();
    while let Some((key, _)) = scan.next(store).await? {
        newest.push_back(key);
        if newest.len() as u64 > MAX_GUEST_ENTRIES {
            removals.extend(newest.pop_front().map(|oldest| (oldest, None)));
        }
    }
    Ok(removals)
}

/// Removes from `merged`, the merge of two trees, the snapshots that one side has added while the other has forgotten
/// them.
///
/// Only the tombstones that one side lacks count, and the diff yields exactly those. A tombstone that both sides have
/// is ignored, because Potluck 0.2.0 restores a forgotten snapshot without removing its tombstone.
pub(super) async fn remove_forgotten<S: NodeStore + Send>(
    store: &mut S,
    vault_keys: &VaultKeys,
    [ours, theirs]: [&Root; 2],
    merged: &Root,
) -> Result<Root, VaultError> {
    let mut diff = Diff::new(vault_keys, ours, theirs);
    let mut removals = Vec::new();
    while let Some(difference) = diff.next(&*store).await? {
        if let Some(snapshot_key) = difference.key.strip_prefix(KEY_PREFIX.as_bytes())
            && snapshot_key.starts_with(GUEST_PREFIX.as_bytes())
            && has_tombstone(&*store, vault_keys, merged, snapshot_key).await?
        {
            removals.push((Bytes::copy_from_slice(snapshot_key), None));
        }
    }
    tree::apply(store, vault_keys, merged, removals).await
}

#[cfg(test)]
mod tests {
    use potluck_proto::id::DeviceId;

    use super::*;
    use crate::vault::keys::VaultSecret;
    use crate::vault::memory::{MemoryStore, now};

    /// Golden: FORMAT.md, "Guests".
    #[test]
    fn tombstones_are_as_documented_and_the_oldest_go() {
        let vault_keys = VaultSecret::from_bytes([3; 32]).keys();
        let mut store = MemoryStore::new(&vault_keys);
        let device = DeviceId([4; 32]);
        let forget = |number: u64| (Bytes::from(format!("by/{device}/{number:05}")), None);
        let tombstone = |number: u64| Bytes::from(format!("gone/by/{device}/{number:05}"));
        let all: Vec<TreeChange> =
            (0..MAX_GUEST_ENTRIES + 2).map(forget).chain([("the owner's".into(), None)]).collect();
        let all = now(changes_for(&store, &vault_keys, &None, &all)).unwrap();
        assert_eq!(all.len() as u64, MAX_GUEST_ENTRIES + 2);
        assert_eq!(all[7], (tombstone(7), Some(Entry::inline(EntryKind::File, ""))));
        let root = now(tree::apply(&mut store, &vault_keys, &None, all)).unwrap();
        let next = now(changes_for(&store, &vault_keys, &root, &[forget(20_000)])).unwrap();
        assert_eq!(next[1..], [(tombstone(0), None), (tombstone(1), None)]);
    }
}
