//! The part of an *undo*, which restores a vault's earlier files, that handles file groups: SQLite databases and Git
//! repositories, whose files (*members*) are valid only together. See `crate::file_group`.
//!
//! A group's *state* (a `GroupVersion`) is its members at one time. Three states are compared: the `old` one at the
//! chosen time, the `newest` one, and the one `in_commit`, in the commit that is being built.
//!
//! - Normally that commit starts from the newest vault, and `restore_group` adds the old state.
//! - After a theft it starts from the old vault, and `add_newer_group` adds the newest state.
//!
//! A member is *significant* if changing it changes the group. Folders, Git's index and files that merely reading
//! creates, such as lock files, are not. A group's *root* is the path of its database file or Git folder.
//!
//! A missing member is normal: SQLite deletes its journals, and Git packs its objects. So single members are never
//! restored into a group that still exists, unless that makes a repository exactly what it was. If an old state cannot
//! be read completely, its readable members are restored under another name.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{MAX_NAME_ATTEMPTS, UndoRun};
use crate::file_group::FileGroup;
use crate::session::{Reader, SessionError, file_groups};
use crate::vault::merge::name_with_suffix;
use crate::vault::tree::{Difference, GroupVersion};

/// What to do with the old state of a group that has changed since.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IfChanged {
    /// Restore the old state under the group's name, and keep the newer state next to it.
    Revert,
    /// Restore the old state next to the newer state, if the newer state may have lost data.
    CopyOldStateBeside,
    /// Do not restore the old state.
    Ignore,
}

/// What to do with a group whose significant members differ between the old state and the current one (`in_commit`).
#[derive(Clone, Copy, PartialEq, Eq)]
enum GroupAction {
    /// Put the old state back, because the group is gone, or is a repository that has only lost members. The report
    /// counts the missing members as restored.
    Restore,
    /// Put the old state back, and keep the current one beside it. The report counts the differing members as reverted.
    Revert,
    /// Keep the current state. If it may have lost data, put the old one beside it.
    KeepCurrent {
        may_have_lost_data: bool,
    },
    Ignore,
}

impl GroupAction {
    /// Chooses the action for a group of which `differing_count` members differ, `missing_count` of them by being
    /// missing from the `in_commit` state.
    fn choose(in_commit: &GroupVersion, differing_count: usize, missing_count: usize, if_changed: IfChanged) -> Self {
        let only_lacks_members = missing_count == differing_count;
        let is_repository = matches!(in_commit.group, FileGroup::Repository(_));
        if !group_exists(in_commit) || (is_repository && only_lacks_members) {
            return Self::Restore;
        }
        match if_changed {
            IfChanged::Revert => Self::Revert,
            IfChanged::CopyOldStateBeside => {
                // A member, such as a database's `-wal` file, may have vanished in normal use or been deleted by
                // mistake. The two cannot be told apart, and a copy of the old state does no harm.
                Self::KeepCurrent { may_have_lost_data: only_lacks_members || (is_repository && missing_count > 0) }
            }
            IfChanged::Ignore => Self::Ignore,
        }
    }
}

impl UndoRun<'_> {
    /// Returns the group that a differing key belongs to, or `None` for an ordinary file or folder.
    pub(super) async fn group_of(
        &mut self,
        difference: &Difference,
        [old_reader, newest_reader]: [&Reader; 2],
    ) -> Option<FileGroup> {
        let Difference { key, left, right } = difference;
        let group = FileGroup::of(key)?;
        if matches!(group, FileGroup::Repository(_)) {
            return Some(group);
        }
        // A journal's name shows that it belongs to a database. Any other file may be a database itself, but only if
        // its size allows that.
        let is_journal = group.is_indicated_by_name(key);
        if !is_journal && !left.iter().chain(right).any(|entry| group.allows_root_size(entry.size)) {
            return None;
        }
        let old = old_reader.group_state(&group).await;
        let newest = newest_reader.group_state(&group).await;
        match (old, newest, file_groups::group_state(&self.writer, &group).await) {
            (Ok(old), Ok(newest), Ok(in_commit)) => {
                GroupVersion::form_a_group(&[&old, &newest, &in_commit]).then_some(group)
            }
            // The caller will hit the same error, and count the group as unreadable.
            _ => Some(group),
        }
    }

    /// Restores a group to its state in `old_reader`.
    pub(super) async fn restore_group(
        &mut self,
        group: &FileGroup,
        old_reader: &Reader,
        if_changed: IfChanged,
    ) -> Result<(), SessionError> {
        let (Ok(old), Ok(in_commit)) =
            (old_reader.group_state(group).await, file_groups::group_state(&self.writer, group).await)
        else {
            self.report.unreadable += 1;
            return Ok(());
        };
        let vault_keys = old_reader.keys();
        let differing = old.differing_paths(&in_commit, vault_keys);
        if differing.is_empty() {
            return self.add_insignificant_members(old_reader, &old, &in_commit).await;
        }
        if !group_exists(&old) {
            return Ok(());
        }

        // Decide whether the old state is needed.
        let missing_count = differing.iter().filter(|key| in_commit.significant_at(key).is_none()).count();
        let action = GroupAction::choose(&in_commit, differing.len(), missing_count, if_changed);
        if let GroupAction::KeepCurrent { may_have_lost_data } = action {
            self.report.changed += (differing.len() - missing_count) as u64;
            if !may_have_lost_data {
                return Ok(());
            }
        }
        if action == GroupAction::Ignore {
            return Ok(());
        }

        // Put the old state in place of the current one, or beside it.
        let readable = self.readable_part(old_reader, &old).await;
        let is_incomplete = readable.members.len() != old.members.len();
        if is_incomplete {
            return self.salvage_beside(&readable, &in_commit).await;
        }
        match action {
            GroupAction::Restore => {
                self.replace_group(&in_commit, &old).await?;
                self.report.files += missing_count as u64;
            }
            GroupAction::Revert => {
                self.replace_group(&in_commit, &old).await?;
                self.report.reverted += differing.len() as u64;
            }
            GroupAction::KeepCurrent { .. } => {
                let placement = self.put_copy_beside(&old, "older").await?;
                self.report.older_copies += u64::from(placement == Placement::New);
            }
            GroupAction::Ignore => {}
        }
        Ok(())
    }

    /// Adds the missing insignificant members of a group that is otherwise unchanged. Git needs its index, and even an
    /// empty `refs/`.
    async fn add_insignificant_members(
        &mut self,
        old_reader: &Reader,
        old: &GroupVersion,
        in_commit: &GroupVersion,
    ) -> Result<(), SessionError> {
        for (key, entry) in &old.members {
            let is_wanted = !in_commit.members.contains_key(key) && !old.group.is_reader_trace(key, entry.size);
            if is_wanted && self.add_if_available(old_reader, key, entry.clone()).await? {
                self.report.files += u64::from(!key.ends_with(b"/"));
            }
        }
        Ok(())
    }

    /// Adds a group's newest state to a commit that started from the old vault. It gets the group's name only if the
    /// group is new and can be read completely. Otherwise it goes beside the old state.
    pub(super) async fn add_newer_group(
        &mut self,
        group: &FileGroup,
        newest_reader: &Reader,
    ) -> Result<(), SessionError> {
        let (Ok(newest), Ok(in_commit)) =
            (newest_reader.group_state(group).await, file_groups::group_state(&self.writer, group).await)
        else {
            self.report.unreadable += 1;
            return Ok(());
        };
        let differing = in_commit.differing_paths(&newest, newest_reader.keys()).len() as u64;
        if differing == 0 {
            return Ok(());
        }
        if newest.is_empty() {
            // The group was deleted. The writer has it, so its members count as restored.
            self.report.files += differing;
            return Ok(());
        }
        let readable = self.readable_part(newest_reader, &newest).await;
        let is_new_group = in_commit.is_empty();
        if is_new_group && readable.members.len() == newest.members.len() {
            return self.replace_group(&in_commit, &readable).await;
        }
        self.report.reverted += if is_new_group { 0 } else { differing };
        self.put_copy_beside(&readable, "newer").await.map(drop)
    }

    /// Returns a state with only those members whose data is available.
    async fn readable_part(&mut self, reader: &Reader, state: &GroupVersion) -> GroupVersion {
        let mut members = BTreeMap::new();
        for (key, entry) in &state.members {
            if self.check_available(reader, entry).await {
                members.insert(key.clone(), entry.clone());
            }
        }
        GroupVersion { group: state.group.clone(), members }
    }

    /// Copies the `readable` members of an incomplete old state next to the group, unless the commit has them all. They
    /// never get the group's own name, because a program would then assume that they are complete.
    async fn salvage_beside(&mut self, readable: &GroupVersion, in_commit: &GroupVersion) -> Result<(), SessionError> {
        if !self.is_subset(readable, in_commit) {
            let placement = self.put_copy_beside(readable, "incomplete").await?;
            self.report.incomplete_copies += u64::from(placement == Placement::New);
        }
        Ok(())
    }

    /// Whether `whole` has each significant member of `part` with the same contents.
    fn is_subset(&self, part: &GroupVersion, whole: &GroupVersion) -> bool {
        part.significant().all(|(key, entry)| {
            whole.members.get(key).is_some_and(|other| self.session.snapshot_list().same_content(entry, other))
        })
    }

    /// Replaces the `in_commit` state of a group with `wanted`.
    async fn replace_group(&mut self, in_commit: &GroupVersion, wanted: &GroupVersion) -> Result<(), SessionError> {
        // First keep a copy of `in_commit`, unless `wanted` includes it. Without a free name for that, change nothing.
        let needs_copy = !self.is_subset(in_commit, wanted);
        if needs_copy && self.put_copy_beside(in_commit, "newer").await? == Placement::NoName {
            return Ok(());
        }
        for key in in_commit.members.keys() {
            self.writer.remove_entry(key.clone()).await?;
        }
        // If a file or a folder blocks the group's path, `wanted` goes beside it instead.
        if !self.put_group(wanted, wanted.group.root()).await? {
            self.put_copy_beside(wanted, "older").await?;
        }
        Ok(())
    }

    /// Puts a copy of a group beside it, with `label` in its name. If a file has taken the place of a folder above it,
    /// the copy goes below `undeleted/`.
    async fn put_copy_beside(&mut self, state: &GroupVersion, label: &str) -> Result<Placement, SessionError> {
        let root = state.group.root();
        for number in 1..=MAX_NAME_ATTEMPTS {
            let suffix = if number > 1 { format!(" {number}") } else { String::new() };
            let beside = name_with_suffix(root, &format!(" ({label}{suffix})"));
            let mut attempt = self.try_copy_to(state, beside).await?;
            if attempt == CopyAttempt::PathBlocked {
                let below_undeleted = [format!("undeleted{suffix}/").as_bytes(), root].concat().into();
                attempt = self.try_copy_to(state, below_undeleted).await?;
            }
            if let CopyAttempt::Placed(placement) = attempt {
                return Ok(placement);
            }
        }
        // The report counts all that is left out as unreadable.
        self.report.unreadable += 1;
        Ok(Placement::NoName)
    }

    /// Tries to put a copy of a group under `name`.
    async fn try_copy_to(&mut self, state: &GroupVersion, name: Bytes) -> Result<CopyAttempt, SessionError> {
        // If a member's path would get too long under that name, the copy goes into the top folder.
        let name = state.shorten_if_too_long(name);
        let existing = file_groups::group_state(&self.writer, &state.group.at(name.clone())).await?.members;
        if existing.is_empty() {
            let is_placed = self.put_group(state, &name).await?;
            return Ok(if is_placed { CopyAttempt::Placed(Placement::New) } else { CopyAttempt::PathBlocked });
        }
        let copy = state.copied_to(&name);
        let mut pairs = copy.values().zip(existing.values());
        let is_same_copy = copy.keys().eq(existing.keys())
            && pairs.all(|(left, right)| self.session.snapshot_list().same_content(left, right));
        Ok(if is_same_copy { CopyAttempt::Placed(Placement::Existing) } else { CopyAttempt::NameTaken })
    }

    /// Adds a group's members under the name `root`. Returns false, and adds nothing, if a file or a folder is in the
    /// way.
    async fn put_group(&mut self, state: &GroupVersion, root: &Bytes) -> Result<bool, SessionError> {
        let members = state.copied_to(root);
        for key in members.keys() {
            match self.writer.check_put(key).await {
                Err(SessionError::WrongKind { .. }) => return Ok(false),
                checked => checked?,
            };
        }
        for (key, entry) in members {
            self.writer.put_entry(key, entry).await?;
        }
        Ok(true)
    }
}

/// The outcome of trying one name for a copy of a group.
#[derive(PartialEq, Eq)]
enum CopyAttempt {
    Placed(Placement),
    /// A different group has that name.
    NameTaken,
    /// The copy would make one name both a file and a folder.
    PathBlocked,
}

/// The outcome of placing a copy of a group.
#[derive(Debug, PartialEq, Eq)]
enum Placement {
    /// The copy was created.
    New,
    /// An earlier undo has made the same copy.
    Existing,
    /// No free name was found.
    NoName,
}

/// Whether the database file exists, or anything significant of the repository.
fn group_exists(state: &GroupVersion) -> bool {
    match &state.group {
        FileGroup::Database(database) => state.members.contains_key(database),
        FileGroup::Repository(_) => !state.is_empty(),
    }
}
