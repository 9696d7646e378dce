//! Detects that one side of a merge has renamed a file which the other has edited, so that both names are reported.
//!
//! A tree does not record renames. The new name is guessed among the files that the renaming side has added: one with
//! the old contents, or else one with the same file name. The guess moves nothing, so a wrong one costs only a message.
//!
//! A *key* is a path, and the *base* is the sides' common ancestor. A *file group* is a Git repository, or a database
//! with its journals; its *root* is the repository's folder or the database file.

use std::collections::BTreeMap;

use bytes::Bytes;
use potluck_proto::id::Digest;

use super::{Conflict, MergeBase, MergeSide};
use crate::file_group::FileGroup;
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::keys::VaultKeys;
use crate::vault::tree::{Diff, Difference};
use crate::vault::{NodeStore, VaultError, path};

/// Looks for the new names of edited files that are gone on the other side. `C` identifies contents.
pub(crate) struct RenameSearch<C> {
    /// The old keys, each with the contents before the edit.
    edited: Vec<(Bytes, C)>,
    /// For each way to match an edited file, the first added file that does so, if there is one yet.
    added: BTreeMap<MatchKey<C>, Option<Bytes>>,
}

/// What an added file may have in common with an edited one.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum MatchKey<C> {
    Both(C, Bytes),
    Contents(C),
    FileName(Bytes),
}

fn group_root(key: &Bytes) -> Bytes {
    FileGroup::of(key).map_or_else(|| key.clone(), |group| group.root().clone())
}

impl<C: Copy + Ord> MatchKey<C> {
    /// Returns all ways to match a file, the strongest first.
    fn all_of(key: &Bytes, contents: C) -> [Self; 3] {
        // A repository shares most of its files with its copies, so the name of a file in it begins with the
        // repository's.
        let name = key.slice(path::parent(&group_root(key)).len()..);
        [Self::Both(contents, name.clone()), Self::Contents(contents), Self::FileName(name)]
    }
}

impl<C: Copy + Ord> RenameSearch<C> {
    pub(crate) fn new(edited: Vec<(Bytes, C)>) -> Self {
        let wanted = edited.iter().flat_map(|(key, contents)| MatchKey::all_of(key, *contents));
        Self { added: wanted.map(|match_key| (match_key, None)).collect(), edited }
    }

    /// Considers a file that the renaming side has added.
    pub(crate) fn offer(&mut self, key: &Bytes, contents: C) {
        for match_key in MatchKey::all_of(key, contents) {
            if let Some(first @ None) = self.added.get_mut(&match_key) {
                *first = Some(key.clone());
            }
        }
    }

    /// Returns one conflict for each edited file or repository that has a new name. Its `path` is the new name, and its
    /// `copy` the old one.
    pub(crate) fn into_conflicts(self) -> Vec<Conflict> {
        let mut renamed = BTreeMap::new();
        for (old, contents) in &self.edited {
            let found = MatchKey::all_of(old, *contents).into_iter().find_map(|it| self.added.get(&it)?.as_ref());
            let Some(new) = found else { continue };
            // Only a repository is reported by its root. An ordinary file may merely be named like a database's
            // journal.
            let is_repository = group_root(old).ends_with(b"/") && group_root(new).ends_with(b"/");
            if !is_repository {
                renamed.insert(old.clone(), new.clone());
            } else if group_root(old) != group_root(new) {
                renamed.entry(group_root(old)).or_insert_with(|| group_root(new));
            }
        }
        renamed.into_iter().map(|(copy, path)| Conflict { path, copy }).collect()
    }
}

/// A file that one side has edited, and that the other no longer has at its key.
pub(super) struct OrphanedEdit {
    pub(super) key: Bytes,
    pub(super) old_contents: Digest,
    /// Our side has made the edit.
    pub(super) is_ours: bool,
}

impl OrphanedEdit {
    /// Returns the edit if only one side has the key, and has changed its contents since `old`.
    pub(super) fn of(keys: &VaultKeys, old: Option<&Entry>, difference: &Difference) -> Option<Self> {
        let edited = difference.left.as_ref().xor(difference.right.as_ref())?;
        let key = &difference.key;
        let old_contents = old?.content_id(keys);
        // In a file group, only members that hold its data count, and not lock files and the like.
        let is_significant = FileGroup::of(key).is_some_and(|group| group.is_significant(key, edited.size));
        let is_edited = is_significant && edited.content_id(keys) != old_contents;
        is_edited.then(|| Self { key: key.clone(), old_contents, is_ours: difference.left.is_some() })
    }
}

/// Finds the conflicts between these edits and the other side's renames.
pub(super) async fn conflicts<S: NodeStore>(
    store: &S,
    keys: &VaultKeys,
    base: &MergeBase,
    [ours, theirs]: [&MergeSide; 2],
    edits: Vec<OrphanedEdit>,
) -> Result<Vec<Conflict>, VaultError> {
    let (our_edits, their_edits): (Vec<_>, Vec<_>) = edits.into_iter().partition(|edit| edit.is_ours);
    let mut conflicts = Vec::new();
    for (edits, editing, renaming) in [(our_edits, ours, theirs), (their_edits, theirs, ours)] {
        if edits.is_empty() {
            continue;
        }
        let mut search = RenameSearch::new(edits.into_iter().map(|edit| (edit.key, edit.old_contents)).collect());
        let mut diff = Diff::new(keys, &editing.files, &renaming.files);
        while let Some(Difference { key, left, right }) = diff.next(store).await? {
            if let (None, Some(added)) = (left, right)
                && added.kind != EntryKind::Dir
                && base.get(store, keys, &key).await?.is_none()
            {
                search.offer(&key, added.content_id(keys));
            }
        }
        conflicts.extend(search.into_conflicts());
    }
    Ok(conflicts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renamed_repository_is_not_taken_for_its_copy() {
        let mut search = RenameSearch::new(vec![("old/.git/refs/main".into(), 1)]);
        search.offer(&"new/.git (newer)/refs/main".into(), 1);
        search.offer(&"new/.git/refs/main".into(), 1);
        assert_eq!(search.into_conflicts(), [Conflict { path: "new/.git/".into(), copy: "old/.git/".into() }]);
    }
}
