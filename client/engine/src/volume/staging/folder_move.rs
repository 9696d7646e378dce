//! The record of a folder's rename in a mount's journal of uncommitted changes, and the functions that translate *keys*
//! (paths in the vault) from the old folder to the new one. A folder's key ends in `/`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::file_group::FileGroup;
use crate::vault::entry::Entry;
use crate::vault::merge::{MergeSide, UNKNOWN_WRITER, copy_name};
use crate::vault::path;

/// The rename of a folder. Both keys are as the mount showed them at that moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::volume) struct FolderMove {
    pub(in crate::volume) source: Bytes,
    pub(in crate::volume) target: Bytes,
    /// Whether the vault's entries below `source` move too. False if the folder has only ever existed in this mount, so
    /// that another device's folder of that name stays where it is.
    pub(in crate::volume) may_have_stored_entries: bool,
    /// In milliseconds since 1970.
    pub(in crate::volume) time_ms: u64,
    /// The offset of this record in the journal, which orders it among the other changes.
    pub(in crate::volume) position: u64,
}

impl FolderMove {
    /// Returns the key that `key` has after the move.
    pub(in crate::volume) fn moved_key(&self, key: Bytes) -> Bytes {
        match key.strip_prefix(&self.source[..]) {
            Some(rest) => [&self.target, rest].concat().into(),
            None => key,
        }
    }

    /// Returns a file group (such as a database with its journals) at its path after the move.
    pub(in crate::volume) fn moved_group(&self, group: &FileGroup) -> FileGroup {
        group.at(self.moved_key(group.root().clone()))
    }

    /// Moves the entries of `map` that are in the source folder to their new keys.
    pub(in crate::volume) fn rekey<V>(&self, map: &mut BTreeMap<Bytes, V>) {
        let moved = Vec::from_iter(map.extract_if(path::range_of(&self.source), |_, _| true));
        map.extend(moved.into_iter().map(|(key, value)| (self.moved_key(key), value)));
    }

    pub(in crate::volume) fn rekey_set(&self, set: &mut BTreeSet<Bytes>) {
        let moved = Vec::from_iter(set.extract_if(path::range_of(&self.source), |_| true));
        set.extend(moved.into_iter().map(|key| self.moved_key(key)));
    }

    /// Returns the `number`th candidate name for setting aside a folder that another device has created at the target.
    pub(in crate::volume) fn conflict_name(&self, number: u64) -> Bytes {
        let side = MergeSide { files: None, device: UNKNOWN_WRITER.into(), time_ms: self.time_ms };
        copy_name(&self.target, &Entry::dir(), &side, number)
    }
}
