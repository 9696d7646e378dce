//! The part of a mount's commit that applies folder *moves* (renames). The vault's tree is keyed by path, so a move
//! rewrites the *key* (path) of every entry in the folder, from its `stored_key` to its new `key`.
//!
//! The entries are streamed, so memory use does not depend on the size of the folder.

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;

use super::CommitBuilder;
use crate::session::{SessionError, is_loss};
use crate::vault::merge::{Conflict, original_of};
use crate::vault::path::{self, PATH_LIMIT};
use crate::volume::redirects::MovedEntry;

/// Returns the key under which to store an entry. A move can make a path longer than the vault allows. Such entries go
/// into `paths too long/`, with one subfolder for each original parent folder.
pub(super) fn storable_key(key: &Bytes) -> Bytes {
    if key.len() <= PATH_LIMIT {
        return key.clone();
    }
    let folder = blake3::hash(path::parent(key)).to_hex();
    let name = &key[path::parent(key).len()..];
    [format!("paths too long/{}/", &folder[..16]).as_bytes(), name].concat().into()
}

/// One pass over all moved entries. A folder may replace another, so all entries are removed before any is put.
#[derive(Clone, Copy)]
enum Pass {
    /// Writes nothing, and only collects the moved folders that contain a lost tree node.
    FindLosses,
    /// Removes the entries at their old keys.
    Remove,
    /// Inserts the entries at their new keys.
    Put,
}

impl CommitBuilder<'_> {
    /// Applies the folder moves of this commit to the writer.
    ///
    /// The tree cannot be edited next to a *lost* tree node, a page of the tree that cannot be read although all
    /// storage nodes respond. A folder that contains one therefore stays at its old path, and its readable entries are
    /// copied to the new path.
    pub(super) async fn move_entries(&mut self) -> Result<(), SessionError> {
        let mut damaged_folders = BTreeSet::new();
        let mut is_reported = false;
        for pass in [Pass::FindLosses, Pass::Remove, Pass::Put] {
            let mut scan = self.vault_tree.scan_moved();
            loop {
                let MovedEntry { key, stored_key, entry } = match scan.next().await {
                    Ok(Some(moved)) => moved,
                    Ok(None) => break,
                    Err(error)
                        if is_loss(&error)
                            && self.session.cluster().unresponsive_nodes().is_empty()
                            && scan.skip_unreadable() =>
                    {
                        damaged_folders.extend(scan.stored_folder().cloned());
                        continue;
                    }
                    Err(error) => return Err(error),
                };
                match pass {
                    Pass::FindLosses => {}
                    Pass::Remove if scan.stored_folder().is_some_and(|source| damaged_folders.contains(source)) => {}
                    Pass::Remove => self.writer.remove_entry(stored_key).await?,
                    Pass::Put => {
                        let target_key = storable_key(&key);
                        self.writer.put_entry_unchecked(target_key.clone(), entry).await?;
                        // Only the first overlong path is reported.
                        if target_key != key && !is_reported {
                            is_reported = true;
                            self.commit.conflicts.push(Conflict { path: key, copy: target_key });
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// Creates the missing parents of each moved folder that is not empty. A file that is in the way becomes a conflict
    /// copy. Also reports the folders that were moved to a conflict copy's name because their path was taken.
    pub(super) async fn place_moved_folders(&mut self) -> Result<(), SessionError> {
        let mut checked_folders = HashSet::new();
        for (source, target) in self.vault_tree.moved_folders().clone() {
            if !self.writer.has_below(&target).await? {
                continue;
            }
            self.displace_file_above(&target).await?;
            self.recreate_parents(&target, &mut checked_folders).await?;
            if let Some(path) = original_of(&target)
                && path::name(&source) != path::name(&target)
            {
                self.commit.conflicts.push(Conflict { path, copy: target });
            }
        }
        Ok(())
    }
}
