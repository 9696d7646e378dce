//! Takes erased files away from the programs that have them open. Their calls then get `ESTALE`.
//!
//! Otherwise an open file keeps its bytes in the journal, and a write to it brings it back into the vault.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::View;
use super::inodes::ROOT;
use crate::erase::LivePath;
use crate::file_group::FileGroup;
use crate::vault::path::PATH_LIMIT;

impl View {
    pub(in crate::volume) fn revoke(&mut self, ino: u64) {
        self.held.remove(&ino);
    }

    /// Revokes the files that are at this path, or were there until they were removed or replaced.
    pub(in crate::volume) fn revoke_open_files(&mut self, path: &LivePath) {
        // The journals of an open database are retained with it.
        let is_erased = |key: &Bytes| path.covers(key) || FileGroup::of(key).is_some_and(|it| path.covers(it.root()));
        let retained: BTreeSet<Bytes> = self.retained.keys().filter(|key| is_erased(key)).cloned().collect();
        self.retained.retain(|key, _| !retained.contains(key));
        for ino in Vec::from_iter(self.held.keys().copied()) {
            if self.last_key(ino).is_some_and(|key| path.covers(&key) || retained.contains(&key)) {
                self.revoke(ino);
            }
        }
    }

    /// The key that an inode has, or had last, without a slash at the end.
    fn last_key(&mut self, mut ino: u64) -> Option<Bytes> {
        let mut names = Vec::new();
        while ino != ROOT && names.len() < PATH_LIMIT {
            let inode = self.inodes.get(ino)?;
            names.push(inode.name.to_vec());
            ino = inode.parent;
        }
        names.reverse();
        Some(names.join(&b'/').into())
    }
}
