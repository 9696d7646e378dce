//! Keeps an open SQLite database together with its open journals, when another computer replaces them.
//!
//! The program still sees the old files, and its next write is valid only for those. Stored beside the other computer's
//! database, that write would corrupt it. So the open files then become one conflict copy.

use std::sync::Arc;

use bytes::Bytes;

use super::View;
use super::base::Stop;
use super::inodes::Link;
use crate::file_group::FileGroup;
use crate::vault::merge::{Conflict, Side, copy_name};
use crate::vault::path;
use crate::volume::staging::{Draft, Put, Version};

/// An open member of a database's group.
struct OpenMember {
    ino: u64,
    /// The key that it was opened at.
    key: Bytes,
    draft: Arc<Draft>,
    /// Its name still leads to it.
    is_named: bool,
    /// What a program would get that opened the name now.
    shown: Option<Version>,
}

impl OpenMember {
    fn is_outdated(&self, group: &FileGroup) -> bool {
        let significant = |version: Option<Version>| version.filter(|it| it.is_significant_in(group, &self.key));
        significant(self.shown) != significant(Some(self.draft.version))
    }

    /// The put that stages it at a key.
    fn put(&self, key: Bytes, shown: Option<Version>) -> Put {
        let mut draft = self.draft.clone();
        if !self.is_named {
            Arc::make_mut(&mut draft).id = 0;
        }
        Put { key, shown, draft: Some(draft) }
    }
}

impl View {
    /// The open database whose journal has this key, if any.
    pub(super) fn open_database_of(&mut self, key: &Bytes) -> Result<Option<u64>, Stop> {
        let Some(group @ FileGroup::Database(_)) = FileGroup::of(key) else { return Ok(None) };
        if !group.is_implied_by(key) {
            return Ok(None);
        }
        let Some(database) = self.inodes.at(group.root()).filter(|ino| self.is_open(*ino)) else { return Ok(None) };
        let (_, draft) = self.resolve(database)?;
        Ok(group.allows_root_size(draft.size).then_some(database))
    }

    /// Notes that a journal was opened beside a database.
    pub(super) fn link_journal(&mut self, journal: u64, database: u64) {
        let mut members = self.open_members(database);
        members.retain(|member| *member != journal);
        members.push(journal);
        for member in &members {
            if let Some(held) = self.held.get_mut(member) {
                held.database.clone_from(&members);
            }
        }
    }

    fn is_open(&self, ino: u64) -> bool {
        self.held.get(&ino).is_some_and(|held| held.handles > 0)
    }

    /// The database that an open file is or belongs to, and then its journals that are still open.
    fn open_members(&mut self, ino: u64) -> Vec<u64> {
        let mut members = self.held.get(&ino).map(|held| held.database.clone()).unwrap_or_default();
        let database = members.first().copied().unwrap_or(ino);
        members.retain(|member| {
            let is_linked = self.held.get(member).is_some_and(|held| held.database.first() == Some(&database));
            is_linked && self.is_open(*member) && self.inodes.get(*member).is_some_and(|it| it.link != Link::Removed)
        });
        if members.first() == Some(&database) { members } else { vec![ino] }
    }

    /// Prepares a write to a file, if that is an open database or one of its open journals. Returns whether the file
    /// is one, and needs no other rescue.
    pub(super) fn keep_database_together(&mut self, ino: u64) -> Result<bool, Stop> {
        if self.held.get(&ino).is_none_or(|held| held.database.is_empty()) {
            return Ok(false);
        }
        let mut members = Vec::new();
        for member in self.open_members(ino) {
            members.extend(self.open_member(member)?);
        }
        let Some(group) = members.first().map(|database| FileGroup::Database(database.key.clone())) else {
            return Ok(false);
        };
        members.retain(|member| group.contains(&member.key));
        let Some(written) = members.iter().find(|member| member.ino == ino).filter(|_| members.len() > 1) else {
            return Ok(false);
        };
        if !group.is_significant(&written.key, 1) {
            // Readers write the index of the write-ahead log too, and SQLite can rebuild it.
        } else if members.iter().any(|member| member.is_outdated(&group)) {
            self.rescue_database(&group, &members)?;
        } else if !written.is_named {
            // Only a reader on another computer has replaced or removed it.
            self.stage(vec![written.put(written.key.clone(), written.shown)], [])?;
            self.rename_inode(written.ino, &written.key);
        }
        Ok(true)
    }

    /// `None` if its folder is gone.
    fn open_member(&mut self, ino: u64) -> Result<Option<OpenMember>, Stop> {
        let (named, draft) = self.resolve(ino)?;
        let Some((parent, name)) = self.inodes.get(ino).map(|inode| (inode.parent, inode.name.clone())) else {
            return Ok(None);
        };
        let Some(folder) = self.key(parent) else { return Ok(None) };
        let key = Bytes::from([&folder[..], &name].concat());
        let shown = self.at(&key)?.map(|shown| shown.version);
        Ok(Some(OpenMember { ino, key, draft, is_named: named.is_some(), shown }))
    }

    /// Stages all members under a free name, which is their own if the other computer has deleted the database.
    fn rescue_database(&mut self, group: &FileGroup, members: &[OpenMember]) -> Result<(), Stop> {
        let ours = Side { files: None, device: self.host.clone(), time_ms: self.now_ms() };
        let mut root = group.root().clone();
        let mut number = 0;
        while self.is_database_name_taken(&root)? {
            number += 1;
            root = copy_name(group.root(), &members[0].draft.origin.entry, &ours, number);
        }
        let mut puts = Vec::new();
        for member in members {
            if member.is_named && self.changes().contains_key(&member.key) {
                puts.push(Put { key: member.key.clone(), shown: member.shown, draft: None });
            }
            puts.push(member.put(group.relocate(&member.key, &root), None));
        }
        self.stage(puts, [])?;
        for member in members {
            self.rename_inode(member.ino, &group.relocate(&member.key, &root));
        }
        if root != group.root() {
            self.conflicts.push(Conflict { path: group.root().clone(), copy: root });
        }
        Ok(())
    }

    fn is_database_name_taken(&mut self, root: &Bytes) -> Result<bool, Stop> {
        for key in FileGroup::Database(root.clone()).companions().chain([root.clone()]) {
            if self.find(path::parent(&key), path::name(&key))?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn rename_inode(&mut self, ino: u64, key: &[u8]) {
        if let Some(parent) = self.inodes.at(path::parent(key)) {
            self.inodes.rename(ino, parent, path::name(key));
        }
    }
}
