//! Commits folder moves. It streams the entries, so its memory does not depend on the size of a folder.

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;

use super::Preparing;
use crate::session::{SessionError, is_loss};
use crate::vault::merge::{Conflict, original_of};
use crate::vault::path::{self, PATH_LIMIT};
use crate::volume::redirects::MovedEntry;

/// The key at which a shown one is stored. A move can make paths longer than the vault allows: those entries go into a
/// folder at the top, one for each folder that they were in.
pub(super) fn storable(key: &Bytes) -> Bytes {
    if key.len() <= PATH_LIMIT {
        return key.clone();
    }
    let folder = blake3::hash(path::parent(key)).to_hex();
    let name = &key[path::parent(key).len()..];
    [format!("paths too long/{}/", &folder[..16]).as_bytes(), name].concat().into()
}

/// A walk over all moved entries. One folder may take the place of another, so all entries leave before any arrives.
#[derive(Clone, Copy)]
enum Pass {
    FindLosses,
    Remove,
    Put,
}

impl Preparing<'_> {
    /// Gives the writer the tree that the changes lie on.
    ///
    /// The tree cannot be changed next to a lost node. So a folder with one stays, and its readable entries are copied.
    pub(super) async fn move_entries(&mut self) -> Result<(), SessionError> {
        let mut damaged = BTreeSet::new();
        let mut is_reported = false;
        for pass in [Pass::FindLosses, Pass::Remove, Pass::Put] {
            let mut scan = self.before.scan_moved();
            loop {
                let MovedEntry { key, stored_key, entry } = match scan.next().await {
                    Ok(Some(moved)) => moved,
                    Ok(None) => break,
                    Err(error) if is_loss(&error) && self.session.cluster().silent().is_empty() && scan.skip() => {
                        damaged.extend(scan.source().cloned());
                        continue;
                    }
                    Err(error) => return Err(error),
                };
                match pass {
                    Pass::FindLosses => {}
                    Pass::Remove if scan.source().is_some_and(|source| damaged.contains(source)) => {}
                    Pass::Remove => self.writer.remove_entry(stored_key).await?,
                    Pass::Put => {
                        let place = storable(&key);
                        self.writer.put_entry_unchecked(place.clone(), entry).await?;
                        if place != key && !std::mem::replace(&mut is_reported, true) {
                            self.commit.conflicts.push(Conflict { path: key, copy: place });
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// Makes way for the moved folders that are not empty after the changes, and reports those that were displaced.
    pub(super) async fn place_moved_folders(&mut self) -> Result<(), SessionError> {
        let mut revived = HashSet::new();
        for (source, target) in self.before.moved_folders().clone() {
            if !self.writer.has_below(&target).await? {
                continue;
            }
            self.put_aside_file_above(&target).await?;
            self.revive_folders(&target, &mut revived).await?;
            if let Some(path) = original_of(&target)
                && path::name(&source) != path::name(&target)
            {
                self.commit.conflicts.push(Conflict { path, copy: target });
            }
        }
        Ok(())
    }
}
