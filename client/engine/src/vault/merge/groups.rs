//! Makes a three-way merge take each file group from one *side* (ours or theirs), and keeps the other side's group
//! under a new name, as one *conflict copy*. The *base* is the sides' common ancestor, and a *key* is a path.
//!
//! A *file group* is a set of files, its *members*, that are valid only together: a SQLite database with its journals,
//! or a Git repository. Merging them one by one could mix two versions and corrupt both.
//!
//! A member is *significant* if it holds the group's data, unlike the lock files and the like that mere reading
//! creates. A group's *root* is the path that names it, such as the database file.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::renames::OrphanedEdit;
use super::{CommitHistory, Conflict, MergeBase, MergeSide, Winner, copy_name, is_free};
use crate::file_group::FileGroup;
use crate::vault::entry::Entry;
use crate::vault::keys::VaultKeys;
use crate::vault::tree::{Difference, GroupVersion, Root};
use crate::vault::{NodeStore, VaultError};

/// How the members of one group are merged.
#[derive(Clone, Copy)]
enum GroupResolution {
    /// The files only look like a group, and are merged one by one.
    NoGroup,
    /// The sides differ only in metadata and in members that are not significant.
    Equivalent,
    /// This side wins for all members.
    Whole(Winner),
}

/// The losing side's version of a group, which becomes a conflict copy.
pub(super) struct LosingGroup<'a> {
    version: GroupVersion,
    side: &'a MergeSide,
    /// The key and entry of a member that this side has written. The copy is named after its writer and its date.
    written_member: (Bytes, Entry),
}

/// Decides each group when the merge first meets one of its members.
pub(super) struct GroupMerger<'a, S> {
    store: &'a S,
    vault_keys: &'a VaultKeys,
    base: &'a MergeBase,
    ours: &'a MergeSide,
    theirs: &'a MergeSide,
    resolved: BTreeMap<FileGroup, GroupResolution>,
    pub(super) losing_groups: Vec<LosingGroup<'a>>,
    /// The groups that one side has changed and the other has deleted or renamed.
    pub(super) orphaned_edits: Vec<OrphanedEdit>,
}

impl<'a, S: NodeStore> GroupMerger<'a, S> {
    pub(super) fn new(
        store: &'a S,
        vault_keys: &'a VaultKeys,
        base: &'a MergeBase,
        [ours, theirs]: [&'a MergeSide; 2],
    ) -> Self {
        Self {
            store,
            vault_keys,
            base,
            ours,
            theirs,
            resolved: BTreeMap::new(),
            losing_groups: Vec::new(),
            orphaned_edits: Vec::new(),
        }
    }

    /// Returns the winner for a key, given the one that it would have as an ordinary file. A member of a group never
    /// gets a conflict copy of its own.
    pub(super) async fn winner_for(
        &mut self,
        as_single_file: Winner,
        difference: &Difference,
    ) -> Result<Winner, VaultError> {
        let Difference { key, left: our_entry, right: their_entry } = difference;
        let Some(group) = FileGroup::of(key) else { return Ok(as_single_file) };
        // `FileGroup::of` treats any file as a possible database. Unless its name indicates a group, as a journal's
        // does, it is one only if its size is valid for SQLite. This test saves loading a group for most files.
        let may_be_group = group.is_indicated_by_name(key)
            || our_entry.iter().chain(their_entry).any(|entry| group.allows_root_size(entry.size));
        if !may_be_group {
            return Ok(as_single_file);
        }
        let resolution = match self.resolved.get(&group) {
            Some(resolution) => *resolution,
            None => {
                let resolution = self.resolve(&group).await?;
                self.resolved.insert(group, resolution);
                resolution
            }
        };
        let content = |entry: &Option<Entry>| entry.as_ref().map(|entry| entry.content_id(self.vault_keys));
        Ok(match resolution {
            GroupResolution::NoGroup => as_single_file,
            GroupResolution::Whole(winner) if content(our_entry) != content(their_entry) => winner,
            // Only metadata or insignificant members differ, which is not worth a conflict copy.
            GroupResolution::Whole(_) | GroupResolution::Equivalent => as_single_file.without_conflict_copy(),
        })
    }

    /// Compares both sides' versions of a group with the base, and decides which side wins.
    async fn resolve(&mut self, group: &FileGroup) -> Result<GroupResolution, VaultError> {
        let our_version = GroupVersion::load(self.store, self.vault_keys, &self.ours.files, group).await?;
        let their_version = GroupVersion::load(self.store, self.vault_keys, &self.theirs.files, group).await?;
        if !GroupVersion::form_a_group(&[&our_version, &their_version]) {
            return Ok(GroupResolution::NoGroup);
        }
        let differing_members = our_version.differing_paths(&their_version, self.vault_keys);
        let our_changes = self.changes_of(&our_version, &differing_members).await?;
        let their_changes = self.changes_of(&their_version, &differing_members).await?;
        let has_ours_changed = !our_changes.is_empty();
        let has_theirs_changed = !their_changes.is_empty();
        let resolution = match (has_ours_changed, has_theirs_changed) {
            (false, false) => GroupResolution::Equivalent,
            (true, false) => GroupResolution::Whole(Winner::Ours),
            (false, true) => GroupResolution::Whole(Winner::Theirs),
            (true, true) => GroupResolution::Whole(
                self.resolve_conflict(our_version, &our_changes, their_version, &their_changes).await?,
            ),
        };
        Ok(resolution)
    }

    /// Chooses the winner of a group that both sides have changed, and records what the user must be told about the
    /// loser.
    async fn resolve_conflict(
        &mut self,
        our_version: GroupVersion,
        our_changes: &[Bytes],
        their_version: GroupVersion,
        their_changes: &[Bytes],
    ) -> Result<Winner, VaultError> {
        // A change beats a deletion.
        if their_version.is_empty() {
            self.record_orphaned_edit(&our_version, Winner::Ours).await?;
            return Ok(Winner::Ours);
        }
        if our_version.is_empty() {
            self.record_orphaned_edit(&their_version, Winner::Theirs).await?;
            return Ok(Winner::Theirs);
        }
        if self.rank(&our_version, self.ours) > self.rank(&their_version, self.theirs) {
            self.record_losing_group(their_version, self.theirs, their_changes);
            Ok(Winner::Ours)
        } else {
            self.record_losing_group(our_version, self.ours, our_changes);
            Ok(Winner::Theirs)
        }
    }

    /// Returns those of the `differing_members` at which a side differs from the base.
    async fn changes_of(&self, version: &GroupVersion, differing_members: &[&Bytes]) -> Result<Vec<Bytes>, VaultError> {
        let mut changed = Vec::new();
        for key in differing_members.iter().copied() {
            let old = self.base.get(self.store, self.vault_keys, key).await?;
            let old = old.filter(|old| version.group.is_significant(key, old.size));
            let new = version.significant_at(key);
            if old.map(|old| old.content_id(self.vault_keys)) != new.map(|new| new.content_id(self.vault_keys)) {
                changed.push(key.clone());
            }
        }
        Ok(changed)
    }

    /// Ranks a version of a group by its newest modification time, then by its commit's time, and then by its contents.
    /// The greater one keeps the name, whichever side is ours.
    fn rank(&self, version: &GroupVersion, side: &MergeSide) -> impl Ord + use<S> {
        let contents =
            Vec::from_iter(version.significant().map(|(key, entry)| (key.clone(), entry.content_id(self.vault_keys))));
        (version.newest().map(|(_, entry)| entry.mtime_ns), side.time_ms, contents)
    }

    /// Records the losing version of a group, so that it becomes a conflict copy. `changes` are the keys that its side
    /// has changed.
    fn record_losing_group(&mut self, version: GroupVersion, side: &'a MergeSide, changes: &[Bytes]) {
        let written_member = changes.iter().find_map(|key| version.members.get_key_value(key)).or(version.newest());
        if let Some((key, entry)) = written_member {
            let written_member = (key.clone(), entry.clone());
            self.losing_groups.push(LosingGroup { version, side, written_member });
        }
    }

    /// Records a group that one side has edited and the other no longer has, so that the merge can look for a rename.
    /// That search looks for one file, so the group is represented by its first significant member that exists in the
    /// base.
    async fn record_orphaned_edit(&mut self, edited: &GroupVersion, editing_side: Winner) -> Result<(), VaultError> {
        let is_ours = editing_side.is_ours();
        for (key, _) in edited.significant() {
            if let Some(old) = self.base.get(self.store, self.vault_keys, key).await? {
                self.orphaned_edits.push(OrphanedEdit {
                    key: key.clone(),
                    old_contents: old.content_id(self.vault_keys),
                    is_ours,
                });
                break;
            }
        }
        Ok(())
    }
}

impl LosingGroup<'_> {
    /// Returns the conflict, and the entries of its copy under a name that neither of the `trees` uses.
    pub(super) async fn conflict_copy<S: NodeStore>(
        &self,
        store: &S,
        vault_keys: &VaultKeys,
        trees: [&Root; 2],
        history: Option<&CommitHistory<'_>>,
    ) -> Result<(Conflict, BTreeMap<Bytes, Entry>), VaultError> {
        let (key, entry) = &self.written_member;
        let mut side = self.side.clone();
        if let Some(history) = history {
            side.device = history.writer_of(store, vault_keys, key, entry).await;
        }
        let path = self.version.group.root().clone();
        let mut number = 0;
        loop {
            number += 1;
            // The copy moves to the top folder if a member's path would otherwise get too long.
            let copy = self.version.shorten_if_too_long(copy_name(&path, entry, &side, number));
            let [our_tree, their_tree] = trees;
            let is_name_unused = is_free(store, vault_keys, our_tree, &copy).await?
                && is_free(store, vault_keys, their_tree, &copy).await?;
            if is_name_unused {
                let members = self.version.copied_to(&copy);
                return Ok((Conflict { path, copy }, members));
            }
        }
    }
}
