//! The part of commit preparation that handles file groups: files that are only valid together, such as a SQLite
//! database and its journals, or a Git repository. A committed group is either the mount's version or another device's,
//! never a mix.
//!
//! The group's files are its *members*, and its *root* is the database file or the repository's folder. A member is
//! *significant* unless merely reading the group creates or changes it, as with SQLite's `-shm` file or an empty
//! `-wal`.
//!
//! The *frozen* changes are the mount's changes that this commit uploads, by *key* (path). Each has a *draft*, the
//! file's new state, unless it is a removal. Its `base_version` is the content hash that the vault had when the change
//! began. A *step* says what the commit does at one key.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{CommitBuilder, CommitStep};
use crate::file_group::FileGroup;
use crate::session::{SessionError, is_loss};
use crate::vault::entry::Entry;
use crate::vault::merge::{Conflict, MergeSide, copy_name};
use crate::vault::tree::GroupVersion;
use crate::volume::staging::{ContentVersion, StagedChange};

/// Whose version of a group keeps the original name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GroupOutcome {
    /// No other device has changed the group. Files that another device has created just by reading it, such as an
    /// empty `-wal`, are replaced.
    Ours,
    /// Another device has changed the group, and the mount has only read or deleted it.
    Theirs,
    /// Both have changed the group, so the other device's version becomes a conflict copy.
    Conflict,
}

impl CommitBuilder<'_> {
    /// Returns the outcome for the group that contains `key`, or `None` for an ordinary file.
    pub(super) fn group_outcome_of(&self, key: &Bytes) -> Option<GroupOutcome> {
        self.group_outcomes.get(&FileGroup::of(key)?).copied()
    }

    /// Decides the outcome of every group that has a frozen change. Ordinary files get no outcome.
    pub(super) async fn decide_groups(&mut self) -> Result<(), SessionError> {
        // Every file has a `FileGroup`, since any name could be a database's. Only a name such as `db-wal` suggests a
        // real group, whereas `db` alone does not.
        let group_suggested_by_name = |key: &Bytes| FileGroup::of(key).filter(|group| group.is_indicated_by_name(key));
        for group in BTreeSet::from_iter(self.frozen.changes.keys().filter_map(group_suggested_by_name)) {
            match self.decide_group(&group).await {
                Ok(Some(outcome)) => _ = self.group_outcomes.insert(group, outcome),
                Ok(None) => {}
                // A member cannot be read, so assume the outcome that discards neither version. Planning that member's
                // step will get the same error, and the whole group then stays out of the commit.
                Err(error) if is_loss(&error) => _ = self.group_outcomes.insert(group, GroupOutcome::Conflict),
                Err(error) => return Err(error),
            }
        }
        let their_groups = self.group_outcomes.iter().filter(|(_, outcome)| **outcome == GroupOutcome::Theirs);
        self.commit.groups_won_by_other_device = their_groups.map(|(group, _)| group.clone()).collect();
        Ok(())
    }

    /// Decides whose version of a group wins. Returns `None` if the files are only named like a group.
    async fn decide_group(&self, group: &FileGroup) -> Result<Option<GroupOutcome>, SessionError> {
        if !self.has_plausible_root(group).await? {
            return Ok(None);
        }
        let mut is_changed_elsewhere = false;
        let mut is_changed_here = false;
        let mut still_exists_here = false;
        for (key, change) in group.members_in(&self.frozen.changes) {
            let stored = self.vault_tree.get(key).await?;
            is_changed_elsewhere |= self.is_member_changed_elsewhere(group, key, change, stored.as_ref());
            is_changed_here |= change.alters_group(group, key);
            still_exists_here |= change.draft.as_ref().is_some_and(|draft| group.is_significant(key, draft.size));
        }
        Ok(Some(if !is_changed_elsewhere {
            GroupOutcome::Ours
        } else if is_changed_here && still_exists_here {
            GroupOutcome::Conflict
        } else {
            GroupOutcome::Theirs
        }))
    }

    /// Whether the group's root, staged or stored, could be a database, whose size is a multiple of SQLite's smallest
    /// page. It is always true for a repository.
    async fn has_plausible_root(&self, group: &FileGroup) -> Result<bool, SessionError> {
        let FileGroup::Database(database) = group else { return Ok(true) };
        let staged = self.frozen.changes.get(database);
        if staged.is_some_and(|change| change.drafts().any(|draft| group.allows_root_size(draft.size))) {
            return Ok(true);
        }
        Ok(self.vault_tree.get(database).await?.is_some_and(|stored| group.allows_root_size(stored.size)))
    }

    /// Whether another device has created, changed or deleted a significant member. `stored` is the vault's entry at
    /// `key`. A version that an earlier attempt of this mount has sent does not count.
    fn is_member_changed_elsewhere(
        &self,
        group: &FileGroup,
        key: &Bytes,
        change: &StagedChange,
        stored: Option<&Entry>,
    ) -> bool {
        let stored = stored.map(ContentVersion::of);
        // A version that is not significant, such as an empty journal, counts as no file.
        let if_significant =
            |version: Option<ContentVersion>| version.filter(|version| version.is_significant_in(group, key));
        let differs_from_base = if_significant(stored) != if_significant(change.base_version);
        differs_from_base && !self.frozen.has_sent(key, stored.unwrap_or(ContentVersion::ABSENT))
    }

    /// Saves the other device's version of each conflicting group as a conflict copy, before `steps` replace it.
    pub(super) async fn copy_conflicting_groups(
        &mut self,
        steps: &BTreeMap<Bytes, CommitStep>,
    ) -> Result<(), SessionError> {
        let conflicting = self.group_outcomes.iter().filter(|(_, outcome)| **outcome == GroupOutcome::Conflict);
        for group in Vec::from_iter(conflicting.map(|(group, _)| group.clone())) {
            let changes_content = |key: &Bytes| {
                matches!(steps.get(key), Some(CommitStep::Remove | CommitStep::Put { has_new_content: true, .. }))
            };
            if group.members_in(&self.frozen.changes).iter().any(|(key, _)| changes_content(key)) {
                self.copy_group(&group).await?;
            }
        }
        Ok(())
    }

    /// Copies the vault's version of a group to the first free conflict name, and records the conflict.
    async fn copy_group(&mut self, group: &FileGroup) -> Result<(), SessionError> {
        let their_group = self.vault_tree.group_state(group).await?;
        let Some((key, entry)) = self.member_changed_by_other_device(&their_group) else { return Ok(()) };
        // The copy's name has the device that wrote this member, the current time, and a number.
        let device = self.author_of(key, entry).await;
        let author = MergeSide { files: None, device, time_ms: self.session.now_ms() };
        let mut number = 0;
        loop {
            number += 1;
            // `shorten_if_too_long` moves the copy to the top folder if a member's path would become too long.
            let copy_root = their_group.shorten_if_too_long(copy_name(group.root(), entry, &author, number));
            let copied_members = their_group.copied_to(&copy_root);
            let is_used_by_mount = copied_members.keys().any(|key| self.frozen.changes.contains_key(key));
            if !is_used_by_mount && self.vault_tree.is_free(&copy_root).await? {
                for (key, entry) in copied_members {
                    self.put_or_make_conflict_copy(&key, entry).await?;
                }
                self.commit.conflicts.push(Conflict { path: group.root().clone(), copy: copy_root });
                return Ok(());
            }
        }
    }

    /// Picks the member whose author names the conflict copy: one that differs from what the mount's change was based
    /// on, or else the newest.
    fn member_changed_by_other_device<'g>(&self, their_group: &'g GroupVersion) -> Option<(&'g Bytes, &'g Entry)> {
        let has_changed = |(key, entry): &(&Bytes, &Entry)| {
            self.frozen.changes.get(*key).is_some_and(|change| change.base_version != Some(ContentVersion::of(entry)))
        };
        their_group.significant().find(has_changed).or(their_group.newest())
    }
}
