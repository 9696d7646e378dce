//! Loads the version of a file group that one tree has, so that merges, undo and restores can treat it as a unit.
//!
//! A *file group* is a SQLite database with its journals, or a Git repository. Its files are its *members*, and its
//! *root* is the database file or the repository's folder. A member is *significant* if it holds the group's data,
//! unlike lock files and the like.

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
pub(crate) struct GroupVersion {
    pub(crate) group: FileGroup,
    pub(crate) members: BTreeMap<Bytes, Entry>,
}

impl GroupVersion {
    /// Loads all members of the group that the tree has.
    pub(crate) async fn load<S: NodeStore>(
        store: &S,
        vault_keys: &VaultKeys,
        tree: &Root,
        group: &FileGroup,
    ) -> Result<Self, VaultError> {
        let mut members = BTreeMap::new();
        match group {
            FileGroup::Database(database) => {
                // A database's companions are its journals.
                for member_path in group.companions().chain([database.clone()]) {
                    if let Some(entry) = get(store, vault_keys, tree, &member_path).await? {
                        members.insert(member_path, entry);
                    }
                }
            }
            FileGroup::Repository(folder) => {
                let mut scan = Scan::new(vault_keys, tree, folder.clone());
                while let Some((member_path, entry)) = scan.next(store).await? {
                    members.insert(member_path, entry);
                }
            }
        }
        Ok(Self { group: group.clone(), members })
    }

    /// Whether these versions of the same paths really are a group, and not ordinary files with similar names. The
    /// evidence may come from different versions, since one may have only the database and another its journal too.
    pub(crate) fn form_a_group(versions: &[&Self]) -> bool {
        versions.iter().any(|version| version.has_group_only_name())
            && versions.iter().any(|version| version.has_plausible_root())
    }

    /// Whether a member has a name that only occurs in a group, such as a journal's.
    pub(crate) fn has_group_only_name(&self) -> bool {
        self.members.keys().any(|member_path| self.group.is_indicated_by_name(member_path))
    }

    /// Whether the group is a repository, or its root is a file that can be a database.
    pub(crate) fn has_plausible_root(&self) -> bool {
        let may_be_database = |root: &Entry| root.kind == EntryKind::File && self.group.allows_root_size(root.size);
        matches!(self.group, FileGroup::Repository(_))
            || self.members.get(self.group.root()).is_some_and(may_be_database)
    }

    /// Returns the significant members.
    pub(crate) fn significant(&self) -> impl Iterator<Item = (&Bytes, &Entry)> {
        self.members.iter().filter(|(member_path, entry)| self.group.is_significant(member_path, entry.size))
    }

    /// Returns the member with this key, if it is significant.
    pub(crate) fn significant_at(&self, member_path: &[u8]) -> Option<&Entry> {
        self.members.get(member_path).filter(|entry| self.group.is_significant(member_path, entry.size))
    }

    /// Whether nothing significant is left of the group.
    pub(crate) fn is_empty(&self) -> bool {
        self.significant().next().is_none()
    }

    /// Returns the significant member that was modified last.
    pub(crate) fn newest(&self) -> Option<(&Bytes, &Entry)> {
        self.significant().max_by_key(|(_, entry)| entry.mtime_ns)
    }

    /// Returns the paths of the significant members whose contents differ between the two versions.
    pub(crate) fn differing_paths<'s>(&'s self, other: &'s Self, vault_keys: &VaultKeys) -> Vec<&'s Bytes> {
        let content = |version: &Self, member_path: &Bytes| {
            version.significant_at(member_path).map(|entry| entry.content_id(vault_keys))
        };
        let only_in_other = other.members.keys().filter(|member_path| !self.members.contains_key(*member_path));
        self.members
            .keys()
            .chain(only_in_other)
            .filter(|member_path| content(self, member_path) != content(other, member_path))
            .collect()
    }

    /// Returns `new_root` as the path for a copy of the group. If a member's path would get too long there, returns
    /// only its last component, which puts the copy into the top folder.
    pub(crate) fn shorten_if_too_long(&self, new_root: Bytes) -> Bytes {
        let longest_path_len = self.members.keys().map(Bytes::len).max().unwrap_or(0);
        let longest_copied_len = (longest_path_len + new_root.len()).saturating_sub(self.group.root().len());
        if longest_copied_len <= PATH_LIMIT { new_root } else { new_root.slice(path::parent(&new_root).len()..) }
    }

    /// Returns the entries of a copy of the group at `new_root`. It omits the files that mere reading creates, but
    /// keeps any other members that are not significant.
    pub(crate) fn copied_to(&self, new_root: &Bytes) -> BTreeMap<Bytes, Entry> {
        let members =
            self.members.iter().filter(|(member_path, entry)| !self.group.is_reader_trace(member_path, entry.size));
        let mut copy = BTreeMap::from_iter(
            members.map(|(member_path, entry)| (self.group.relocate(member_path, new_root), entry.clone())),
        );
        if new_root.ends_with(b"/") {
            copy.entry(new_root.clone()).or_insert_with(Entry::dir);
        }
        copy
    }
}
