//! The part of an undo that restores file groups: SQLite databases and Git repositories, whose files (*members*) are
//! valid only together. See `crate::file_group`.
//!
//! A group's *state* is its members at one time, by their keys (paths). A member is *significant* if changing it
//! changes the group. Folders, Git's index and *reader traces* (files that merely reading creates, such as lock files)
//! are not.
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
use crate::vault::tree::{Difference, GroupState};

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

impl UndoRun<'_> {
    /// Returns the group that a differing key belongs to, or `None` for an ordinary file or folder. `sides` are the
    /// older and the newer state of the vault.
    pub(super) async fn group_of(&mut self, difference: &Difference, sides: [&Reader; 2]) -> Option<FileGroup> {
        let Difference { key, left, right } = difference;
        let group = FileGroup::of(key)?;
        if matches!(group, FileGroup::Repository(_)) {
            return Some(group);
        }
        // A name that is not a journal's may be a database, but only if the file's size allows that.
        if !group.is_implied_by(key) && !left.iter().chain(right).any(|root| group.allows_root_size(root.size)) {
            return None;
        }
        let older = sides[0].group_state(&group).await;
        let newer = sides[1].group_state(&group).await;
        match (older, newer, file_groups::group_state(&self.writer, &group).await) {
            (Ok(older), Ok(newer), Ok(current)) => {
                GroupState::form_a_group(&[&older, &newer, &current]).then_some(group)
            }
            // The caller will hit the same error, and count the group as unreadable.
            _ => Some(group),
        }
    }

    /// Restores a group to its state in `older`.
    pub(super) async fn restore_group(
        &mut self,
        group: &FileGroup,
        older: &Reader,
        if_changed: IfChanged,
    ) -> Result<(), SessionError> {
        let (Ok(old), Ok(current)) =
            (older.group_state(group).await, file_groups::group_state(&self.writer, group).await)
        else {
            self.report.unreadable += 1;
            return Ok(());
        };
        let differing = old.differing_keys(&current, older.keys());
        if differing.is_empty() {
            return self.add_insignificant_members(older, &old, &current).await;
        }
        if !group_exists(&old) {
            return Ok(());
        }
        let missing = differing.iter().filter(|key| current.significant_at(key).is_none()).count();
        let has_only_lost_members = missing == differing.len();
        let is_repository = matches!(group, FileGroup::Repository(_));
        if !group_exists(&current) || (is_repository && has_only_lost_members) {
            if self.is_readable_or_salvage(older, &old, &current).await? {
                self.replace_group(&current, &old).await?;
                self.report.files += missing as u64;
            }
        } else if if_changed == IfChanged::Revert {
            if self.is_readable_or_salvage(older, &old, &current).await? {
                self.replace_group(&current, &old).await?;
                self.report.reverted += differing.len() as u64;
            }
        } else if if_changed == IfChanged::CopyOldStateBeside {
            self.report.changed += (differing.len() - missing) as u64;
            let may_have_lost_data = has_only_lost_members || (is_repository && missing > 0);
            if may_have_lost_data && self.is_readable_or_salvage(older, &old, &current).await? {
                self.report.older_copies += u64::from(self.put_copy_beside(&old, "older").await? == Placement::New);
            }
        }
        Ok(())
    }

    /// Adds the missing insignificant members of a group that is otherwise unchanged. Git needs its index, and even an
    /// empty `refs/`.
    async fn add_insignificant_members(
        &mut self,
        older: &Reader,
        old: &GroupState,
        current: &GroupState,
    ) -> Result<(), SessionError> {
        for (key, entry) in &old.members {
            let is_wanted = !current.members.contains_key(key) && !old.group.is_reader_trace(key, entry.size);
            if is_wanted && self.add(older, key, entry.clone()).await? {
                self.report.files += u64::from(!key.ends_with(b"/"));
            }
        }
        Ok(())
    }

    /// Adds a group's state in `newer` during an undo whose writer started from the old state, as after a theft. If the
    /// old state has the group too, the newer one goes next to it.
    pub(super) async fn add_newer_group(&mut self, group: &FileGroup, newer: &Reader) -> Result<(), SessionError> {
        let (Ok(new), Ok(old)) = (newer.group_state(group).await, file_groups::group_state(&self.writer, group).await)
        else {
            self.report.unreadable += 1;
            return Ok(());
        };
        let differing = old.differing_keys(&new, newer.keys()).len() as u64;
        if differing == 0 {
            return Ok(());
        }
        if new.is_empty() {
            self.report.files += differing;
            return Ok(());
        }
        let members = new.members.len();
        let new = self.readable_part(newer, &new).await;
        if old.is_empty() && new.members.len() == members {
            return self.replace_group(&old, &new).await;
        }
        self.report.reverted += if old.is_empty() { 0 } else { differing };
        self.put_copy_beside(&new, "newer").await.map(drop)
    }

    /// Returns a state with only those members whose data is available.
    async fn readable_part(&mut self, reader: &Reader, state: &GroupState) -> GroupState {
        let mut members = BTreeMap::new();
        for (key, entry) in &state.members {
            if self.check_available(reader, entry).await {
                members.insert(key.clone(), entry.clone());
            }
        }
        GroupState { group: state.group.clone(), members }
    }

    /// Returns whether all of the `old` state is readable. If not, its readable members are copied next to the group,
    /// unless the `current` state has them all. They never get the group's own name, because a program would then
    /// assume that they are complete.
    async fn is_readable_or_salvage(
        &mut self,
        older: &Reader,
        old: &GroupState,
        current: &GroupState,
    ) -> Result<bool, SessionError> {
        let readable = self.readable_part(older, old).await;
        if readable.members.len() == old.members.len() {
            return Ok(true);
        }
        if !self.is_subset(&readable, current) {
            let placement = self.put_copy_beside(&readable, "incomplete").await?;
            self.report.incomplete_copies += u64::from(placement == Placement::New);
        }
        Ok(false)
    }

    /// Whether `whole` has each significant member of `part` with the same contents.
    fn is_subset(&self, part: &GroupState, whole: &GroupState) -> bool {
        part.significant().all(|(key, entry)| {
            whole.members.get(key).is_some_and(|other| self.session.snapshot_list().same_content(entry, other))
        })
    }

    /// Gives `wanted` the group's name. The `current` state is kept beside it, unless `wanted` includes it.
    async fn replace_group(&mut self, current: &GroupState, wanted: &GroupState) -> Result<(), SessionError> {
        if !self.is_subset(current, wanted) && self.put_copy_beside(current, "newer").await? == Placement::NoName {
            return Ok(());
        }
        for key in current.members.keys() {
            self.writer.remove_entry(key.clone()).await?;
        }
        if !self.put_group(wanted, wanted.group.root()).await? {
            self.put_copy_beside(wanted, "older").await?;
        }
        Ok(())
    }

    /// Puts a copy of a group beside it, with `label` in its name. If a file has taken the place of a folder above it,
    /// the copy goes below `undeleted/`.
    async fn put_copy_beside(&mut self, state: &GroupState, label: &str) -> Result<Placement, SessionError> {
        let root = state.group.root();
        for number in 1..=MAX_NAME_ATTEMPTS {
            let count = if number > 1 { format!(" {number}") } else { String::new() };
            let beside = name_with_suffix(root, &format!(" ({label}{count})"));
            for name in [beside, [format!("undeleted{count}/").as_bytes(), root].concat().into()] {
                let name = state.fitting_root(name);
                let existing = file_groups::group_state(&self.writer, &state.group.at(name.clone())).await?.members;
                if existing.is_empty() {
                    if self.put_group(state, &name).await? {
                        return Ok(Placement::New);
                    }
                    continue;
                }
                let copy = state.copied_to(&name);
                let mut pairs = copy.values().zip(existing.values());
                if copy.keys().eq(existing.keys())
                    && pairs.all(|(left, right)| self.session.snapshot_list().same_content(left, right))
                {
                    return Ok(Placement::Existing);
                }
                break;
            }
        }
        self.report.unreadable += 1;
        Ok(Placement::NoName)
    }

    /// Adds a group's members under the name `root`. Returns false, and adds nothing, if a file or a folder is in the
    /// way.
    async fn put_group(&mut self, state: &GroupState, root: &Bytes) -> Result<bool, SessionError> {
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
fn group_exists(state: &GroupState) -> bool {
    match &state.group {
        FileGroup::Database(database) => state.members.contains_key(database),
        FileGroup::Repository(_) => !state.is_empty(),
    }
}
