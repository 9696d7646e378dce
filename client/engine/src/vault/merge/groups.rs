//! Makes a three-way merge take each file group from one *side* (ours or theirs), and keeps the other side's group
//! under a new name, as one *conflict copy*. The *base* is the sides' common ancestor, and a *key* is a path.
//!
//! A *file group* is a set of files, its *members*, that are valid only together: a SQLite database with its journals,
//! or a Git repository. Merging them one by one could mix two versions and corrupt both.
//! A member is *significant* if it holds the group's data, unlike the lock files and the like that mere reading
//! creates.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::renames::OrphanedEdit;
use super::{CommitHistory, Conflict, MergeBase, MergeSide, Winner, copy_name, is_free};
use crate::file_group::FileGroup;
use crate::vault::entry::Entry;
use crate::vault::keys::VaultKeys;
use crate::vault::tree::{Difference, GroupState, Root};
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
pub(super) struct DisplacedGroup<'a> {
    state: GroupState,
    side: &'a MergeSide,
    /// One of the members that this side has written.
    written: (Bytes, Entry),
}

/// Decides each group when the merge first meets one of its members.
pub(super) struct GroupMerger<'a, S> {
    store: &'a S,
    keys: &'a VaultKeys,
    base: &'a MergeBase,
    sides: [&'a MergeSide; 2],
    resolved: BTreeMap<FileGroup, GroupResolution>,
    pub(super) displaced: Vec<DisplacedGroup<'a>>,
    /// The groups that one side has changed and the other has deleted or renamed.
    pub(super) orphans: Vec<OrphanedEdit>,
}

impl<'a, S: NodeStore> GroupMerger<'a, S> {
    pub(super) fn new(store: &'a S, keys: &'a VaultKeys, base: &'a MergeBase, sides: [&'a MergeSide; 2]) -> Self {
        Self { store, keys, base, sides, resolved: BTreeMap::new(), displaced: Vec::new(), orphans: Vec::new() }
    }

    /// Returns the winner for a key, given the one that it would have as an ordinary file.
    pub(super) async fn overrule(
        &mut self,
        as_single_file: Winner,
        difference: &Difference,
    ) -> Result<Winner, VaultError> {
        let Difference { key, left, right } = difference;
        let Some(group) = FileGroup::of(key) else { return Ok(as_single_file) };
        if !group.is_implied_by(key) && !left.iter().chain(right).any(|root| group.allows_root_size(root.size)) {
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
        let content = |entry: &Option<Entry>| entry.as_ref().map(|entry| entry.content_id(self.keys));
        Ok(match resolution {
            GroupResolution::NoGroup => as_single_file,
            GroupResolution::Whole(winner) if content(left) != content(right) => winner,
            // Only metadata or insignificant members differ, so choose as for a single file, but make no conflict copy.
            _ if as_single_file.is_ours() => Winner::Ours,
            _ => Winner::Theirs,
        })
    }

    /// Compares both sides' versions of a group with the base, and decides which side wins.
    async fn resolve(&mut self, group: &FileGroup) -> Result<GroupResolution, VaultError> {
        let ours = GroupState::load(self.store, self.keys, &self.sides[0].files, group).await?;
        let theirs = GroupState::load(self.store, self.keys, &self.sides[1].files, group).await?;
        if !GroupState::form_a_group(&[&ours, &theirs]) {
            return Ok(GroupResolution::NoGroup);
        }
        let differing = ours.differing_keys(&theirs, self.keys);
        let our_changes = self.changes_of(&ours, &differing).await?;
        let their_changes = self.changes_of(&theirs, &differing).await?;
        let ours_stays = match (our_changes.is_empty(), their_changes.is_empty()) {
            (true, true) => return Ok(GroupResolution::Equivalent),
            (false, true) => true,
            (true, false) => false,
            // A change beats a deletion.
            (false, false) if ours.is_empty() || theirs.is_empty() => {
                let ours_stays = theirs.is_empty();
                self.note_orphan(if ours_stays { &ours } else { &theirs }, ours_stays).await?;
                ours_stays
            }
            (false, false) => {
                let ours_stays = self.rank(&ours, self.sides[0]) > self.rank(&theirs, self.sides[1]);
                if ours_stays {
                    self.displace(theirs, self.sides[1], &their_changes);
                } else {
                    self.displace(ours, self.sides[0], &our_changes);
                }
                ours_stays
            }
        };
        Ok(GroupResolution::Whole(if ours_stays { Winner::Ours } else { Winner::Theirs }))
    }

    /// Returns those of the `differing` keys at which a side differs from the base.
    async fn changes_of(&self, state: &GroupState, differing: &[&Bytes]) -> Result<Vec<Bytes>, VaultError> {
        let mut changed = Vec::new();
        for key in differing.iter().copied() {
            let old = self.base.get(self.store, self.keys, key).await?;
            let old = old.filter(|old| state.group.is_significant(key, old.size));
            let new = state.significant_at(key);
            if old.map(|old| old.content_id(self.keys)) != new.map(|new| new.content_id(self.keys)) {
                changed.push(key.clone());
            }
        }
        Ok(changed)
    }

    /// Ranks a version of a group. The greater one keeps the name, whichever side is ours.
    fn rank(&self, state: &GroupState, side: &MergeSide) -> impl Ord + use<S> {
        let contents =
            Vec::from_iter(state.significant().map(|(key, entry)| (key.clone(), entry.content_id(self.keys))));
        (state.newest().map(|(_, entry)| entry.mtime_ns), side.time_ms, contents)
    }

    /// Records the losing version of a group, so that it becomes a conflict copy. `changes` are the keys that its side
    /// has changed.
    fn displace(&mut self, state: GroupState, side: &'a MergeSide, changes: &[Bytes]) {
        let written = changes.iter().find_map(|key| state.members.get_key_value(key)).or(state.newest());
        if let Some((key, entry)) = written {
            let written = (key.clone(), entry.clone());
            self.displaced.push(DisplacedGroup { state, side, written });
        }
    }

    /// Records a group that one side has edited and the other no longer has, so that the merge can look for a rename.
    /// Its first significant member that the base has too stands for it.
    async fn note_orphan(&mut self, edited: &GroupState, is_ours: bool) -> Result<(), VaultError> {
        for (key, _) in edited.significant() {
            if let Some(old) = self.base.get(self.store, self.keys, key).await? {
                self.orphans.push(OrphanedEdit { key: key.clone(), old_contents: old.content_id(self.keys), is_ours });
                break;
            }
        }
        Ok(())
    }
}

impl DisplacedGroup<'_> {
    /// Returns the conflict, and the entries of its copy under a name that neither of the `trees` uses.
    pub(super) async fn conflict_copy<S: NodeStore>(
        &self,
        store: &S,
        keys: &VaultKeys,
        trees: [&Root; 2],
        history: Option<&CommitHistory<'_>>,
    ) -> Result<(Conflict, BTreeMap<Bytes, Entry>), VaultError> {
        let (key, entry) = &self.written;
        let mut side = self.side.clone();
        if let Some(history) = history {
            side.device = history.writer_of(store, keys, key, entry).await;
        }
        let path = self.state.group.root().clone();
        let mut number = 0;
        loop {
            number += 1;
            let copy = self.state.fitting_root(copy_name(&path, entry, &side, number));
            if is_free(store, keys, trees[0], &copy).await? && is_free(store, keys, trees[1], &copy).await? {
                let members = self.state.copied_to(&copy);
                return Ok((Conflict { path, copy }, members));
            }
        }
    }
}
