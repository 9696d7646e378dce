//! Loads the version of a file group that one tree has, so that merges, undo and restores can treat it as a unit.
//!
//! A *file group* is a SQLite database with its journals, or a Git repository. Its files are its *members*, and are
//! identified by their *keys* (paths). Its *root* is the database file or the repository's folder. A member is
//! *significant* if it holds the group's data, unlike the lock files and the like that mere reading creates.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Root, Scan, get};
use crate::file_group::FileGroup;
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::keys::VaultKeys;
use crate::vault::path::{self, PATH_LIMIT};
use crate::vault::{NodeStore, VaultError};

/// A file group as it was at one moment.
#[derive(Debug, Clone)]
pub(crate) struct GroupState {
    pub(crate) group: FileGroup,
    pub(crate) members: BTreeMap<Bytes, Entry>,
}

impl GroupState {
    /// Loads all members of the group that the tree has.
    pub(crate) async fn load<S: NodeStore>(
        store: &S,
        keys: &VaultKeys,
        tree: &Root,
        group: &FileGroup,
    ) -> Result<Self, VaultError> {
        let mut members = BTreeMap::new();
        match group {
            FileGroup::Database(database) => {
                for key in group.companions().chain([database.clone()]) {
                    if let Some(entry) = get(store, keys, tree, &key).await? {
                        members.insert(key, entry);
                    }
                }
            }
            FileGroup::Repository(folder) => {
                let mut scan = Scan::new(keys, tree, folder.clone());
                while let Some((key, entry)) = scan.next(store).await? {
                    members.insert(key, entry);
                }
            }
        }
        Ok(Self { group: group.clone(), members })
    }

    /// Whether these versions of the same keys really are a group, and not ordinary files with similar names.
    pub(crate) fn form_a_group(states: &[&Self]) -> bool {
        states.iter().any(|state| state.has_group_only_name()) && states.iter().any(|state| state.has_plausible_root())
    }

    /// Whether a member has a name that only occurs in a group, such as a journal's.
    pub(crate) fn has_group_only_name(&self) -> bool {
        self.members.keys().any(|key| self.group.is_implied_by(key))
    }

    /// Whether the group is a repository, or its root is a file that can be a database.
    pub(crate) fn has_plausible_root(&self) -> bool {
        let may_be_database = |root: &Entry| root.kind == EntryKind::File && self.group.allows_root_size(root.size);
        matches!(self.group, FileGroup::Repository(_))
            || self.members.get(self.group.root()).is_some_and(may_be_database)
    }

    /// Returns the significant members.
    pub(crate) fn significant(&self) -> impl Iterator<Item = (&Bytes, &Entry)> {
        self.members.iter().filter(|(key, entry)| self.group.is_significant(key, entry.size))
    }

    /// Returns the member with this key, if it is significant.
    pub(crate) fn significant_at(&self, key: &[u8]) -> Option<&Entry> {
        self.members.get(key).filter(|entry| self.group.is_significant(key, entry.size))
    }

    /// Whether nothing significant is left of the group.
    pub(crate) fn is_empty(&self) -> bool {
        self.significant().next().is_none()
    }

    /// Returns the significant member that was modified last.
    pub(crate) fn newest(&self) -> Option<(&Bytes, &Entry)> {
        self.significant().max_by_key(|(_, entry)| entry.mtime_ns)
    }

    /// Returns the keys of the significant members whose contents differ between the two versions.
    pub(crate) fn differing_keys<'s>(&'s self, other: &'s Self, keys: &VaultKeys) -> Vec<&'s Bytes> {
        let content = |state: &Self, key: &Bytes| state.significant_at(key).map(|entry| entry.content_id(keys));
        let only_in_other = other.members.keys().filter(|key| !self.members.contains_key(*key));
        self.members.keys().chain(only_in_other).filter(|key| content(self, key) != content(other, key)).collect()
    }

    /// Returns `root` as the path for a copy of the group. If a member's path would get too long there, returns only
    /// its last component, which puts the copy into the top folder.
    pub(crate) fn fitting_root(&self, root: Bytes) -> Bytes {
        let longest = self.members.keys().map(Bytes::len).max().unwrap_or(0);
        let fits = longest + root.len() <= PATH_LIMIT + self.group.root().len();
        if fits { root } else { root.slice(path::parent(&root).len()..) }
    }

    /// Returns the entries of a copy of the group at another `root`, without the files that only readers write.
    pub(crate) fn copied_to(&self, root: &Bytes) -> BTreeMap<Bytes, Entry> {
        let members = self.members.iter().filter(|(key, entry)| !self.group.is_reader_trace(key, entry.size));
        let mut copy = BTreeMap::from_iter(members.map(|(key, entry)| (self.group.relocate(key, root), entry.clone())));
        if root.ends_with(b"/") {
            copy.entry(root.clone()).or_insert_with(Entry::dir);
        }
        copy
    }
}
