//! The last part of a mount's commit: it applies the planned `CommitStep` of each changed *key* (a path in the vault)
//! to the vault's `Writer`. The key of a folder ends in `/`.
//!
//! Another device may have changed the vault meanwhile. Parent folders that it has removed are recreated. Its version
//! of a file that the mount has changed too is renamed to a *conflict copy*. If a file and a folder have the same name,
//! the file becomes the conflict copy.
//!
//! The entry points are `apply_removals` and then `apply_puts`. They use these fields of `CommitBuilder`:
//!
//! - `frozen`: the changes that are being committed. One without a *draft*, the file's new state, is a removal.
//! - `vault_tree`: the vault's files before this commit.
//! - `writer`: the vault's files with the steps so far.
//! - `commit`: the results, such as each key's new version (content hash) and the conflicts.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;

use super::moves::storable_key;
use super::{CommitBuilder, CommitStep};
use crate::session::write::history_lookup;
use crate::session::{SessionError, is_loss};
use crate::vault::entry::Entry;
use crate::vault::merge::{Conflict, MergeSide, copy_name};
use crate::volume::staging::ContentVersion;

/// The mode of a recreated folder whose original mode is unknown. It must not expose files that were private.
const PRIVATE_MODE: u32 = 0o700;

impl CommitBuilder<'_> {
    /// Applies the removals, each folder after its contents. They precede the puts, as a file may take a folder's name.
    pub(super) async fn apply_removals(&mut self, steps: &BTreeMap<Bytes, CommitStep>) -> Result<(), SessionError> {
        let mut removed_keys = HashSet::new();
        let frozen = self.frozen;
        let is_removal = |key: &Bytes| frozen.changes[key].draft.is_none();
        for (key, step) in steps.iter().rev().filter(|(key, _)| is_removal(key)) {
            let is_folder = key.ends_with(b"/");
            // A folder's removal waits for a later commit (is held) as long as any change inside the folder does.
            if is_folder && self.has_held_change_in(key) {
                self.commit.held_keys.insert(key.clone());
                continue;
            }
            let removes_entry =
                matches!(step, CommitStep::Remove) && (!is_folder || self.becomes_empty(key, &removed_keys).await?);
            if removes_entry {
                // `storable_key` is the key itself, unless a folder's rename has made it too long for the vault.
                self.writer.remove_entry(storable_key(key)).await?;
                removed_keys.insert(key.clone());
                // In a file group, such as a database with its journals, a missing file counts as a change. Record the
                // removal as this mount's own, so that a retry after a crash does not blame another device for it.
                let is_group_member = self.group_outcome_of(key).is_some();
                if is_group_member {
                    self.commit.versions_to_record_as_sent.push((key.clone(), ContentVersion::ABSENT));
                }
            }
            // Even if the entry stays in the vault, the mount has shown no file here, and later changes are based on
            // that.
            self.commit.resulting_versions.insert(key.clone(), None);
        }
        Ok(())
    }

    fn has_held_change_in(&self, folder: &Bytes) -> bool {
        // The keys in a folder sort right after the folder's own.
        let first_held_key = self.commit.held_keys.range(folder.clone()..).next();
        first_held_key.is_some_and(|held_key| held_key.starts_with(folder))
    }

    /// Writes the new entries to the writer, along with any missing parent folders and conflict copies.
    pub(super) async fn apply_puts(&mut self, steps: BTreeMap<Bytes, CommitStep>) -> Result<(), SessionError> {
        let mut checked_folders = HashSet::new();
        for (key, step) in steps {
            match step {
                CommitStep::Put { entry, has_new_content, conflicting_entry } => {
                    self.commit.resulting_versions.insert(key.clone(), Some(ContentVersion::of(&entry)));
                    // Without new content, the vault has the entry at this key already, so its parents were not
                    // removed.
                    if has_new_content {
                        self.commit.versions_to_record_as_sent.push((key.clone(), ContentVersion::of(&entry)));
                        self.recreate_parents(&key, &mut checked_folders).await?;
                    }
                    if let Some(their_entry) = conflicting_entry {
                        let author = self.author_of(&key, &their_entry).await;
                        self.put_conflict_copy(&key, *their_entry, author).await?;
                    }
                    self.put_or_make_conflict_copy(&key, entry).await?;
                }
                // The mount has renamed a file that another device has edited, so that edit goes under the new name. It
                // is not added to `resulting_versions`, because open files and later changes must not be based on it.
                CommitStep::FollowRename(their_entry) => self.put_or_make_conflict_copy(&key, their_entry).await?,
                CommitStep::NoChange | CommitStep::Remove => {}
            }
        }
        Ok(())
    }

    /// Whether all of a folder's contents are in `removed_keys`. If not, the folder keeps its entry and thus its mode.
    async fn becomes_empty(&self, folder: &Bytes, removed_keys: &HashSet<Bytes>) -> Result<bool, SessionError> {
        let mut contents = self.vault_tree.scan(folder);
        loop {
            match contents.next().await {
                Ok(Some(item)) if item.key == folder || removed_keys.contains(&item.key) => {}
                Ok(Some(_)) => return Ok(false),
                Ok(None) => return Ok(true),
                // A lost part of the tree may have had files in this folder.
                Err(error) if is_loss(&error) => return Ok(false),
                Err(error) => return Err(error),
            }
        }
    }

    /// Recreates the parent folders of `key` that another device has removed, with their former metadata. Skips the
    /// `checked_folders`, and adds to them.
    pub(super) async fn recreate_parents(
        &mut self,
        key: &Bytes,
        checked_folders: &mut HashSet<Bytes>,
    ) -> Result<(), SessionError> {
        let parents = (1..key.len()).filter(|end| key[end - 1] == b'/').map(|end| key.slice(..end));
        for folder in parents {
            if self.frozen.changes.contains_key(&folder) || !checked_folders.insert(folder.clone()) {
                continue;
            }
            let is_missing = matches!(self.vault_tree.has_name(&folder).await, Ok(false));
            if is_missing {
                let former_entry = history_lookup::deleted_folder_entry(self.writer, &folder).await;
                let entry = former_entry.unwrap_or_else(|| Entry { mode: PRIVATE_MODE, ..Entry::dir() });
                self.put_or_make_conflict_copy(&folder, entry).await?;
            }
        }
        Ok(())
    }

    /// Writes one entry. If a file and a folder collide, the file becomes a conflict copy.
    pub(super) async fn put_or_make_conflict_copy(&mut self, key: &Bytes, entry: Entry) -> Result<(), SessionError> {
        let key = storable_key(key);
        match self.writer.put_entry(key.clone(), entry.clone()).await {
            Err(SessionError::WrongKind { .. }) => self.put_colliding(&key, entry).await,
            result => result,
        }
    }

    /// Returns the name of the device that stored an entry.
    pub(super) async fn author_of(&mut self, key: &Bytes, entry: &Entry) -> String {
        history_lookup::last_writing_host(self.writer, &self.vault_tree.stored_key(key).unwrap_or_default(), entry)
            .await
    }

    /// Stores an entry whose path collides with one of another kind. If a file is at a parent's path, that file becomes
    /// a conflict copy. Otherwise a folder is at the entry's own path, and the entry becomes the conflict copy.
    async fn put_colliding(&mut self, key: &Bytes, entry: Entry) -> Result<(), SessionError> {
        if self.displace_file_above(key).await? {
            self.writer.put_entry(key.clone(), entry).await
        } else {
            self.put_conflict_copy(key, entry, self.session.host().into()).await
        }
    }

    /// Turns a file at the path of one of `key`'s parent folders into a conflict copy. Returns whether there was one.
    pub(super) async fn displace_file_above(&mut self, key: &Bytes) -> Result<bool, SessionError> {
        for parent_path in (0..key.len()).filter(|end| key[*end] == b'/').map(|end| key.slice(..end)) {
            if let Some(file) = self.writer.get(&parent_path).await? {
                self.writer.remove_entry(parent_path.clone()).await?;
                let author = self.author_of(&parent_path, &file).await;
                self.put_conflict_copy(&parent_path, file, author).await?;
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Stores `entry`, which `device` wrote, under the first free name for a conflict copy of `path`.
    async fn put_conflict_copy(&mut self, path: &Bytes, entry: Entry, device: String) -> Result<(), SessionError> {
        let author = MergeSide { files: None, device, time_ms: self.session.now_ms() };
        let mut number = 0;
        loop {
            number += 1;
            let copy = copy_name(path, &entry, &author, number);
            let is_taken = self.frozen.changes.contains_key(&copy)
                || self.writer.get(&copy).await?.is_some()
                || self.vault_tree.has_name(&copy).await?;
            if !is_taken {
                self.commit.conflicts.push(Conflict { path: path.clone(), copy: copy.clone() });
                return self.writer.put_entry(storable_key(&copy), entry).await;
            }
        }
    }
}
