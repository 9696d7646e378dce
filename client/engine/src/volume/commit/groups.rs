//! The part of commit preparation that handles file groups: files that are only valid together, such as a SQLite
//! database and its journals. A committed group is either the mount's version or another device's, never a mix.
//!
//! The group's files are its *members*, and its *root* is the database file or the repository's folder. A member is
//! *significant* unless merely reading the group creates or changes it (see `file_group`). The *frozen* changes are the
//! mount's changes that this commit uploads, by path (`key`). `self.before` is the vault's tree without them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{CommitBuilder, CommitStep};
use crate::file_group::FileGroup;
use crate::session::{SessionError, is_loss};
use crate::vault::entry::Entry;
use crate::vault::merge::{Conflict, MergeSide, copy_name};
use crate::volume::staging::{ContentVersion, StagedChange};

/// Whose version of a group keeps the original name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GroupOutcome {
    /// No other device has changed the group. The staged members replace any files left there by mere reading.
    Ours,
    /// Another device has changed the group, and the mount has only read or deleted it.
    Theirs,
    /// Both have changed the group, so the other device's version becomes a conflict copy.
    Conflict,
}

impl CommitBuilder<'_> {
    /// Returns the outcome for the group that contains `key`, or `None` for an ordinary file.
    pub(super) fn outcome_of(&self, key: &Bytes) -> Option<GroupOutcome> {
        self.groups.get(&FileGroup::of(key)?).copied()
    }

    /// Decides the outcome of every group that has a frozen change. Ordinary files get no outcome.
    pub(super) async fn decide_groups(&mut self) -> Result<(), SessionError> {
        // A name such as `db-wal` implies a group, whereas `db` alone does not.
        let implied = |key: &Bytes| FileGroup::of(key).filter(|group| group.is_implied_by(key));
        for group in BTreeSet::from_iter(self.frozen.changes.keys().filter_map(implied)) {
            match self.decide_group(&group).await {
                Ok(Some(outcome)) => _ = self.groups.insert(group, outcome),
                Ok(None) => {}
                // `plan_step` will get the same error for this member, and the whole group then stays out of the
                // commit.
                Err(error) if is_loss(&error) => _ = self.groups.insert(group, GroupOutcome::Conflict),
                Err(error) => return Err(error),
            }
        }
        let yielded = self.groups.iter().filter(|(_, outcome)| **outcome == GroupOutcome::Theirs);
        self.commit.yielded = yielded.map(|(group, _)| group.clone()).collect();
        Ok(())
    }

    /// Decides whose version of a group wins. Returns `None` if the files are only named like a group.
    async fn decide_group(&self, group: &FileGroup) -> Result<Option<GroupOutcome>, SessionError> {
        if !self.has_plausible_root(group).await? {
            return Ok(None);
        }
        let mut is_changed_elsewhere = false;
        let mut is_changed_here = false;
        let mut remains_here = false;
        for (key, change) in group.members_in(&self.frozen.changes) {
            let stored = self.before.get(key).await?;
            is_changed_elsewhere |= self.is_foreign_member(group, key, change, stored.as_ref());
            is_changed_here |= change.alters(group, key);
            remains_here |= change.draft.as_ref().is_some_and(|draft| group.is_significant(key, draft.size));
        }
        Ok(Some(if !is_changed_elsewhere {
            GroupOutcome::Ours
        } else if is_changed_here && remains_here {
            GroupOutcome::Conflict
        } else {
            GroupOutcome::Theirs
        }))
    }

    /// Whether the group's main file, staged or stored, has a size that a database can have.
    async fn has_plausible_root(&self, group: &FileGroup) -> Result<bool, SessionError> {
        let FileGroup::Database(database) = group else { return Ok(true) };
        let staged = self.frozen.changes.get(database);
        if staged.is_some_and(|change| change.drafts().any(|draft| group.allows_root_size(draft.size))) {
            return Ok(true);
        }
        Ok(self.before.get(database).await?.is_some_and(|stored| group.allows_root_size(stored.size)))
    }

    /// Whether another device has created, changed or deleted a significant member. `stored` is the vault's entry at
    /// `key`. A version that an earlier attempt of this mount has sent does not count.
    fn is_foreign_member(&self, group: &FileGroup, key: &Bytes, change: &StagedChange, stored: Option<&Entry>) -> bool {
        let stored = stored.map(ContentVersion::of);
        let significant =
            |version: Option<ContentVersion>| version.filter(|version| version.is_significant_in(group, key));
        significant(stored) != significant(change.base_version)
            && !self.frozen.has_sent(key, stored.unwrap_or(ContentVersion::ABSENT))
    }

    /// Saves the other device's version of each conflicting group as a conflict copy, before `steps` replace it.
    pub(super) async fn copy_conflicting_groups(
        &mut self,
        steps: &BTreeMap<Bytes, CommitStep>,
    ) -> Result<(), SessionError> {
        let conflicting = self.groups.iter().filter(|(_, outcome)| **outcome == GroupOutcome::Conflict);
        for group in Vec::from_iter(conflicting.map(|(group, _)| group.clone())) {
            let changes_something =
                |key: &Bytes| matches!(steps.get(key), Some(CommitStep::Remove | CommitStep::Put { is_new: true, .. }));
            if group.members_in(&self.frozen.changes).iter().any(|(key, _)| changes_something(key)) {
                self.copy_group(&group).await?;
            }
        }
        Ok(())
    }

    /// Copies the vault's version of a group to the first free conflict name, and records the conflict.
    async fn copy_group(&mut self, group: &FileGroup) -> Result<(), SessionError> {
        let theirs = self.before.group_state(group).await?;
        // The copy is named after the device that wrote a changed member, or else the newest member.
        let is_theirs = |(key, entry): &(&Bytes, &Entry)| {
            self.frozen.changes.get(*key).is_some_and(|change| change.base_version != Some(ContentVersion::of(entry)))
        };
        let Some((key, written)) = theirs.significant().find(is_theirs).or(theirs.newest()) else { return Ok(()) };
        let device = self.writer_of(key, written).await;
        let side = MergeSide { files: None, device, time_ms: self.session.now_ms() };
        let mut number = 0;
        loop {
            number += 1;
            let copy = theirs.fitting_root(copy_name(group.root(), written, &side, number));
            let members = theirs.copied_to(&copy);
            let is_staged = members.keys().any(|key| self.frozen.changes.contains_key(key));
            if !is_staged && self.before.is_free(&copy).await? {
                for (key, entry) in members {
                    self.put(&key, entry).await?;
                }
                self.commit.conflicts.push(Conflict { path: group.root().clone(), copy });
                return Ok(());
            }
        }
    }
}
