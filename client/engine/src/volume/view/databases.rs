//! Keeps an open SQLite database together with its journals, when another computer changes them.
//!
//! SQLite holds the database open, but creates, opens and deletes its journals by name. If those names led to the other
//! computer's files, it would delete that computer's log, or store a log beside a database that it does not belong to.
//! So while the database is open, the view *retains* all members of its group as they were. They are only in memory,
//! and are staged when a program changes one of them. The commit then decides about the group as about any other.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::View;
use super::removed::EmptyRanges;
use crate::file_group::FileGroup;
use crate::vault::path;
use crate::volume::staging::{Change, Put};

impl View {
    /// The groups of the files that are open for writing and can be databases. SQLite opens them so even to read.
    pub(in crate::volume) fn open_groups(&self) -> BTreeSet<FileGroup> {
        let writable = self.held.iter().filter(|(_, held)| held.writers > 0);
        let keys = writable.filter_map(|(ino, _)| self.key(*ino));
        keys.filter_map(|key| FileGroup::of(&key).filter(|group| *group == FileGroup::Database(key))).collect()
    }

    pub(in crate::volume) fn is_open_group(&self, group: &FileGroup) -> bool {
        let FileGroup::Database(database) = group else { return false };
        self.inodes.at(database).and_then(|ino| self.held.get(&ino)).is_some_and(|held| held.writers > 0)
    }

    pub(in crate::volume) fn retains(&self, group: &FileGroup) -> bool {
        !group.members_in(&self.retained).is_empty()
    }

    /// Goes on showing a member of an open database, unless it is retained already.
    pub(in crate::volume) fn retain(&mut self, mut member: Put) {
        if let Some(draft) = &mut member.draft {
            Arc::make_mut(draft).id = 0;
        }
        self.retained.entry(member.key.clone()).or_insert(member);
    }

    /// Goes on showing a staged member that a commit has dropped in favour of another computer's.
    pub(super) fn retain_again(&mut self, key: Bytes, change: Change) {
        self.retain(Put::of(key.clone(), change.based, change.shown().cloned()));
        if let Some(held) = self.inodes.at(&key).and_then(|ino| self.held.get_mut(&ino)) {
            held.draft = self.retained[&key].draft.clone();
        }
    }

    /// Stages the retained members of a key's group, because the key is about to change. Returns whether it had any.
    pub(super) fn stage_retained(&mut self, key: &Bytes) -> io::Result<bool> {
        if self.retained.is_empty() {
            return Ok(false);
        }
        let Some(group) = FileGroup::of(key).filter(|group| self.retains(group)) else { return Ok(false) };
        let members = Vec::from_iter(group.members_in(&self.retained).into_iter().map(|(_, member)| member.clone()));
        let now_ms = self.now_ms();
        if let Some(staging) = &mut self.staging {
            staging.pin(members, now_ms)?;
        }
        self.retained.retain(|member, _| !group.contains(member));
        Ok(true)
    }

    /// Stages the retained members in a folder that is about to move.
    pub(super) fn stage_retained_in(&mut self, folder: &Bytes) -> io::Result<()> {
        let keys = Vec::from_iter(self.retained.range(path::range_of(folder)).map(|(key, _)| key.clone()));
        keys.iter().try_for_each(|key| self.stage_retained(key).map(drop))
    }

    /// Notes that a file was opened for writing. If it is the journal of an open database, SQLite is at work on both.
    pub(super) fn note_journal(&mut self, ino: u64, key: &Bytes) {
        let Some(group) = FileGroup::of(key).filter(|group| group.root() != key && self.is_open_group(group)) else {
            return;
        };
        for member in self.inodes.at(group.root()).into_iter().chain([ino]) {
            self.held.entry(member).and_modify(|held| held.is_database = true);
        }
    }

    /// Lets the vault's version show again where a database has been closed.
    pub(super) fn release_closed_databases(&mut self) {
        if self.retained.is_empty() {
            return;
        }
        self.empty_ranges = EmptyRanges::default();
        let mut retained = std::mem::take(&mut self.retained);
        retained.retain(|key, _| FileGroup::of(key).is_some_and(|group| self.is_open_group(&group)));
        self.retained = retained;
    }
}
