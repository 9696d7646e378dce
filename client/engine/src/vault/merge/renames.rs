//! Detects that one side of a merge has renamed a file which the other has edited, so that both names are reported.
//!
//! A tree does not record renames. The new name is guessed among the files that the renaming side has added: one with
//! the old contents, or else one with the same file name. The guess moves nothing, so a wrong one costs only a message.
//! For example, one side moves `a/cv.txt` to `b/cv.txt` while the other edits `a/cv.txt`. Both files stay, and are
//! reported as one conflict.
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

/// Looks for the new names of edited files that are gone on the other side. `C` identifies a file's contents, and is
/// generic because callers identify them in different ways.
pub(crate) struct RenameSearch<C> {
    /// The old keys, each with the contents before the edit.
    edited: Vec<(Bytes, C)>,
    /// For each criterion of an edited file, the first added file that meets it, if there is one yet.
    first_matches: BTreeMap<MatchCriterion<C>, Option<Bytes>>,
}

/// What an added file may have in common with an edited one.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum MatchCriterion<C> {
    ContentsAndFileName(C, Bytes),
    Contents(C),
    FileName(Bytes),
}

/// Returns the root of a file's group. An ordinary file, or a key without a group, is its own root.
fn group_root(key: &Bytes) -> Bytes {
    FileGroup::of(key).map_or_else(|| key.clone(), |group| group.root().clone())
}

impl<C: Copy + Ord> MatchCriterion<C> {
    /// Returns all ways to match a file, the strongest first.
    fn all_of(key: &Bytes, contents: C) -> [Self; 3] {
        // A file in a repository is named from the repository's folder on: `x/.git/HEAD` is matched as `.git/HEAD`.
        // Plain `HEAD` would match every copy of the repository too.
        let name = key.slice(path::parent(&group_root(key)).len()..);
        [Self::ContentsAndFileName(contents, name.clone()), Self::Contents(contents), Self::FileName(name)]
    }
}

impl<C: Copy + Ord> RenameSearch<C> {
    pub(crate) fn new(edited: Vec<(Bytes, C)>) -> Self {
        let criteria = edited.iter().flat_map(|(key, contents)| MatchCriterion::all_of(key, *contents));
        Self { first_matches: criteria.map(|criterion| (criterion, None)).collect(), edited }
    }

    /// Considers a file that the renaming side has added.
    pub(crate) fn offer(&mut self, key: &Bytes, contents: C) {
        for criterion in MatchCriterion::all_of(key, contents) {
            if let Some(first @ None) = self.first_matches.get_mut(&criterion) {
                *first = Some(key.clone());
            }
        }
    }

    /// Returns one conflict for each edited file or repository that has a new name. Its `path` is the new name, and its
    /// `copy` the old one.
    pub(crate) fn into_conflicts(self) -> Vec<Conflict> {
        let mut new_name_by_old = BTreeMap::new();
        for (old_key, contents) in &self.edited {
            let criteria = MatchCriterion::all_of(old_key, *contents);
            let Some(new_key) = criteria.iter().find_map(|criterion| self.first_matches.get(criterion)?.as_ref())
            else {
                continue;
            };
            // Only a repository, whose root is a folder, is reported by its root. A database's files are reported one
            // by one, because an ordinary file may merely be named like a journal.
            let old_root = group_root(old_key);
            let new_root = group_root(new_key);
            let is_repository = old_root.ends_with(b"/") && new_root.ends_with(b"/");
            if !is_repository {
                new_name_by_old.insert(old_key.clone(), new_key.clone());
            } else if old_root != new_root {
                new_name_by_old.entry(old_root).or_insert(new_root);
            }
        }
        new_name_by_old.into_iter().map(|(old_name, new_name)| Conflict { path: new_name, copy: old_name }).collect()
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
    /// Returns the edit if only one side has the key, and its contents there differ from those of `base_entry`.
    pub(super) fn of(vault_keys: &VaultKeys, base_entry: Option<&Entry>, difference: &Difference) -> Option<Self> {
        let Difference { key, left: our_entry, right: their_entry } = difference;
        let edited = match (our_entry, their_entry) {
            (Some(entry), None) | (None, Some(entry)) => entry,
            _ => return None,
        };
        let old_contents = base_entry?.content_id(vault_keys);
        // `FileGroup::of` treats an ordinary file as a possible database, and so as a group of one. In a real group,
        // only members that hold its data count, and not lock files and the like.
        let is_significant = FileGroup::of(key).is_some_and(|group| group.is_significant(key, edited.size));
        let is_edited = is_significant && edited.content_id(vault_keys) != old_contents;
        is_edited.then(|| Self { key: key.clone(), old_contents, is_ours: our_entry.is_some() })
    }
}

/// Finds the conflicts between these edits and the other side's renames.
pub(super) async fn conflicts<S: NodeStore>(
    store: &S,
    vault_keys: &VaultKeys,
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
        let mut diff = Diff::new(vault_keys, &editing.files, &renaming.files);
        while let Some(Difference { key, left: on_editing_side, right: on_renaming_side }) = diff.next(store).await? {
            if let (None, Some(added_entry)) = (on_editing_side, on_renaming_side)
                && added_entry.kind != EntryKind::Dir
                && base.get(store, vault_keys, &key).await?.is_none()
            {
                search.offer(&key, added_entry.content_id(vault_keys));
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
