//! Removes *leftovers*: restored files that the old computer has since deleted or moved.
//!
//! A recovery may begin while the old computer is still in use. That computer then makes a newer backup, and the
//! recovery switches to it. The files that only the older backup has are already on this disk, and must go.
//!
//! Only a file that is unmodified here is removed. It is *put aside* (moved into a separate folder), or deleted if the
//! same content is at its new path. A file that the newer backup lacks because of a gap or an exclusion was not
//! deleted, and stays. The work is done for each *part* of the recovery's plan, which is one backed-up path.
//!
//! A Git repository is only put aside as a whole. If the old computer still has the repository, its obsolete files are
//! deleted here, just as its changed ones were replaced.
//!
//! A *key* is a path as a snapshot stores it. A repository's *significant* files are all but those that Git rewrites
//! while it only reads.

use std::collections::HashMap;
use std::path::Path;
use std::{fs, io};

use bytes::Bytes;
use potluck_proto::id::Digest;
use potluck_proto::text::composed;

use super::local_file::LocalFile;
use super::repositories::MatchBy;
use super::source::{Destination, PartSource};
use crate::archive::LocalRepository;
use crate::computers::coverage::Coverage;
use crate::file_group::FileGroup;
use crate::os::metadata::lstat;
use crate::os::{FileIdentity, names};
use crate::session::{Reader, Session, SessionError};
use crate::vault::entry::{Entry, EntryKind};
use crate::vault::gaps::{Gaps, is_within};
use crate::vault::path;

/// The maximum number of new files that are remembered as possible targets of moves. Beyond it, nothing is removed.
const MAX_NEW_FILES: usize = 500_000;

/// The folder for leftovers, inside the folder for files that are put aside.
pub(super) const DELETED_FOLDER: &str = "Deleted there";

/// Counts the leftovers that were put aside, and those that could not be removed. If a whole part is skipped, that
/// counts as one that could not be removed.
#[derive(Debug, Default)]
pub(super) struct LeftoverTally {
    pub(super) put_aside: u64,
    pub(super) not_removed: u64,
}

impl LeftoverTally {
    /// Records an attempt to delete a path.
    fn record_deletion(&mut self, local_path: &Path, result: io::Result<()>) {
        if let Err(error) = result {
            self.record_failure(local_path, &error);
        }
    }

    /// Records an attempt to put aside a path with this number of files.
    fn record_put_aside(&mut self, local_path: &Path, file_count: u64, result: io::Result<()>) {
        match result {
            Ok(()) => self.put_aside += file_count,
            Err(error) => self.record_failure(local_path, &error),
        }
    }

    fn record_failure(&mut self, local_path: &Path, error: &io::Error) {
        tracing::warn!(%error, place = ?local_path, "a file that the old computer has deleted stays");
        self.not_removed += 1;
    }
}

/// The keys of the files that are new or changed in the newer backup. They may be the targets of moves.
#[derive(Default)]
struct NewFiles {
    by_content: HashMap<Digest, Bytes>,
    /// By their spelling without regard to case and Unicode normalization.
    by_folded_key: HashMap<String, Bytes>,
}

/// What is left to do with the files of a repository that the newer backup lacks.
#[derive(Clone, Copy, PartialEq)]
enum ObsoleteMembers {
    /// The repository must stay as it is, or was already removed as a whole.
    Skip,
    /// The repository still exists on the old computer, so only these files are deleted.
    Delete,
}

/// Removes the leftovers of one earlier backup in one part of the plan.
pub(super) struct LeftoverCleaner<'a> {
    pub(super) session: &'a Session,
    /// The part in the newer backup.
    pub(super) newer_part: &'a PartSource<'a>,
    /// The sources of all parts of the plan.
    pub(super) all_parts: &'a [&'a PartSource<'a>],
    /// The backup that was restored first.
    pub(super) older: &'a Reader,
    /// The gaps of the newer backup.
    pub(super) gaps: &'a Gaps,
}

/// Returns a form of a path key that ignores case and Unicode normalization.
fn folded(key: &[u8]) -> String {
    composed(&String::from_utf8_lossy(key)).to_lowercase()
}

fn enclosing_repository(key: &Bytes) -> Option<FileGroup> {
    FileGroup::of(key).filter(|group| matches!(group, FileGroup::Repository(_)))
}

impl LeftoverCleaner<'_> {
    /// Removes the leftovers. `coverage` says which paths the newer backup was asked to back up and did not exclude.
    pub(super) async fn remove_leftovers(
        &self,
        mut coverage: Coverage,
        tally: &mut LeftoverTally,
    ) -> Result<(), SessionError> {
        let Some(new_files) = self.index_new_files().await? else {
            tally.not_removed += 1;
            return Ok(());
        };
        let mut deleted_folders = Vec::new();
        let mut repository_decisions = HashMap::new();
        let mut differences = self.older.differences(&self.newer_part.reader);
        while let Some(difference) = differences.next().await? {
            // Only a path that the older backup has and the newer one lacks can be a leftover.
            let (key, Some(old), None) = (difference.key, difference.left, difference.right) else { continue };
            if !self.is_leftover(&key, &new_files, &mut coverage).await? {
                continue;
            }
            // A repository is handled as a whole at its first leftover. That decides about its other leftovers.
            if let Some(repository) = enclosing_repository(&key) {
                if !repository_decisions.contains_key(&repository) {
                    let decision = self.remove_repository_if_deleted(&repository, &new_files, tally).await?;
                    repository_decisions.insert(repository.clone(), decision);
                }
                if repository_decisions[&repository] == ObsoleteMembers::Skip {
                    continue;
                }
            }
            if old.kind == EntryKind::Dir {
                deleted_folders.push(self.destination(&key).local_path(&key));
            } else {
                self.remove_file(&key, &old, &new_files, tally).await?;
            }
        }

        // Remove the emptied folders, children first. This fails for a folder that still has a file.
        for folder in deleted_folders.iter().rev() {
            _ = fs::remove_dir(folder);
        }
        Ok(())
    }

    /// Collects the new and changed files of the newer backup. Returns `None` if there are too many.
    async fn index_new_files(&self) -> Result<Option<NewFiles>, SessionError> {
        let mut new_files = NewFiles::default();
        let mut differences = self.older.differences(&self.newer_part.reader);
        while let Some(difference) = differences.next().await? {
            let Some(new) = difference.right else { continue };
            if !self.may_touch(&difference.key) {
                continue;
            }
            if new_files.by_folded_key.len() >= MAX_NEW_FILES {
                return Ok(None);
            }
            new_files.by_folded_key.insert(folded(&difference.key), difference.key.clone());
            if new.kind == EntryKind::File {
                new_files.by_content.insert(self.session.snapshot_list().content_id(&new), difference.key);
            }
        }
        Ok(Some(new_files))
    }

    /// Returns whether a key that only the older backup has was really deleted or moved on the old computer.
    async fn is_leftover(
        &self,
        key: &Bytes,
        new_files: &NewFiles,
        coverage: &mut Coverage,
    ) -> Result<bool, SessionError> {
        // After a rename from `a.jpg` to `A.jpg`, both keys lead to one file on a case-insensitive disk. It must stay.
        let inode = |key: &Bytes| {
            lstat(&self.destination(key).local_path(key)).ok().map(|metadata| (metadata.dev(), metadata.ino()))
        };
        let is_respelled =
            || new_files.by_folded_key.get(&folded(key)).is_some_and(|new_key| inode(new_key) == inode(key));
        Ok(self.may_touch(key) && !is_respelled() && coverage.covers(key).await? && self.was_deleted(key).await?)
    }

    /// Deletes a leftover file or puts it aside, unless it differs from `old`, the version that was restored.
    async fn remove_file(
        &self,
        key: &Bytes,
        old: &Entry,
        new_files: &NewFiles,
        tally: &mut LeftoverTally,
    ) -> Result<(), SessionError> {
        let local_path = self.destination(key).local_path(key);
        let Some(local) = LocalFile::at(&local_path) else { return Ok(()) };
        let must_stay = self.is_needed_by_database(key).await? || !local.is_identical_to(self.older, old).await?;
        if must_stay {
            return Ok(());
        }
        // A repository's obsolete files and a moved file are deleted. Any other leftover is put aside.
        let may_delete = enclosing_repository(key).is_some() || self.exists_at_new_path(old, new_files).await?;
        // The user may have written to the file during these checks.
        if !local.is_unchanged_since_found() {
            return Ok(());
        }
        if may_delete {
            tally.record_deletion(&local_path, fs::remove_file(&local_path));
        } else {
            tally.record_put_aside(&local_path, 1, self.put_aside(key, &local_path));
        }
        Ok(())
    }

    /// Returns the destination to which this part restores a key. Some files go into the separate folder even if their
    /// own paths are free, such as the settings of a program that is already used here.
    fn destination(&self, key: &[u8]) -> &Destination {
        match &self.newer_part.aside {
            Some(aside) if self.newer_part.is_always_put_aside(key) => aside,
            _ => &self.newer_part.target,
        }
    }

    /// Returns whether the cleaner may touch the local file for a key: this part restores it, and it is safe to reach.
    fn may_touch(&self, key: &Bytes) -> bool {
        if !self.is_restored_by_part(key) {
            return false;
        }
        // Files that are restored into the separate folder stay there for the user to review. A repository there is
        // still updated, as a mix of two states would be corrupt.
        let is_left_for_review =
            self.newer_part.is_always_put_aside(key) && self.newer_part.repository_of(key).is_none();
        let destination = self.destination(key);
        !is_left_for_review && destination.has_no_link_above(&destination.local_path(key))
    }

    /// Returns whether a key is valid, lies in this part's folder, and is not left to another part.
    fn is_restored_by_part(&self, key: &Bytes) -> bool {
        let (root_key, _) = &self.newer_part.root;
        let is_in_part = root_key.ends_with(b"/") && key.starts_with(root_key);
        // A forged backup can have keys with `..`.
        let name = key.strip_suffix(b"/").unwrap_or(key);
        let is_normalized = path::file(name).is_ok_and(|normalized| normalized == name);
        is_in_part && is_normalized && !self.newer_part.skips(key)
    }

    /// Returns whether a key is missing from the newer backups because it was deleted, and not because of a gap.
    async fn was_deleted(&self, key: &Bytes) -> Result<bool, SessionError> {
        // Only the parts that restore this path count. Another part's backup may be older, and still have the file.
        let restores_key = |part: &PartSource<'_>| {
            let (root_key, _) = &part.root;
            key.starts_with(root_key) && !part.skips(key)
        };
        for part in self.all_parts.iter().filter(|part| restores_key(part)) {
            if part.reader.get(key).await?.is_some() {
                return Ok(false);
            }
        }
        let name = format!("/{}", String::from_utf8_lossy(key));
        Ok(!self.gaps.all().iter().any(|gap| is_within(&name, &gap.path)))
    }

    /// Removes a repository as a whole if the old computer has deleted or moved it, and it is unchanged here. Returns
    /// whether the caller must still delete the single files in it that the newer backup lacks.
    async fn remove_repository_if_deleted(
        &self,
        group: &FileGroup,
        new_files: &NewFiles,
        tally: &mut LeftoverTally,
    ) -> Result<ObsoleteMembers, SessionError> {
        let root = group.root();
        let destination = self.destination(root);
        // A repository that was used on this computer stays as it is.
        if !self.may_touch(root)
            || self.newer_part.is_repository_changed(group, destination, MatchBy::SizeAndTime).await?
        {
            return Ok(ObsoleteMembers::Skip);
        }
        if !self.was_deleted(root).await? {
            return Ok(ObsoleteMembers::Delete);
        }
        let local_path = destination.local_path(root);
        if !local_path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
            return Ok(ObsoleteMembers::Skip);
        }
        let local = LocalRepository::list(group, &local_path);
        if self.was_moved(group, &local, new_files).await? {
            tally.record_deletion(&local_path, fs::remove_dir_all(&local_path));
        } else {
            tally.record_put_aside(&local_path, local.paths.len() as u64, self.put_aside(root, &local_path));
        }
        Ok(ObsoleteMembers::Skip)
    }

    /// Returns whether each significant file of a local repository is unmodified, and also exists at a new path.
    async fn was_moved(
        &self,
        group: &FileGroup,
        repository: &LocalRepository,
        new_files: &NewFiles,
    ) -> Result<bool, SessionError> {
        for (key, local_path) in repository.significant(group) {
            let Some((old, local)) = self.older.get(key).await?.zip(LocalFile::at(local_path)) else {
                return Ok(false);
            };
            if !local.is_identical_to(self.older, &old).await? || !self.exists_at_new_path(&old, new_files).await? {
                return Ok(false);
            }
        }
        Ok(!repository.is_incomplete)
    }

    /// Returns whether a key is a journal of a database that stays, or a database whose journal was written here.
    async fn is_needed_by_database(&self, key: &Bytes) -> Result<bool, SessionError> {
        let Some(group @ FileGroup::Database(_)) = FileGroup::of(key) else { return Ok(false) };
        let destination = self.destination(key);
        let database_key = group.root();
        if key != database_key {
            // The key is a journal. It stays if its database exists, and has a size that a SQLite database can have.
            let database = destination.local_path(database_key).metadata();
            return Ok(database.is_ok_and(|metadata| metadata.is_file() && group.allows_root_size(metadata.len())));
        }
        // The key is the database. It stays if a journal with data differs from the restored one.
        for journal in Vec::from_iter(group.companions()) {
            if let Some(local) = LocalFile::at(&destination.local_path(&journal))
                && group.is_significant(&journal, local.metadata.len())
            {
                let Some(stored) = self.older.get(&journal).await? else { return Ok(true) };
                if !local.is_identical_to(self.older, &stored).await? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Returns whether the same content exists on this computer under a name that the newer backup has added.
    async fn exists_at_new_path(&self, old: &Entry, new_files: &NewFiles) -> Result<bool, SessionError> {
        let new_key = new_files.by_content.get(&self.session.snapshot_list().content_id(old));
        let new_path = new_key.map(|key| self.destination(key).local_path(key));
        match new_path.as_deref().and_then(LocalFile::at) {
            Some(moved) => moved.has_content_of(self.older, old).await,
            None => Ok(false),
        }
    }

    /// Moves a file or folder into `DELETED_FOLDER`, under its full old path. It overwrites nothing.
    fn put_aside(&self, key: &Bytes, local_path: &Path) -> io::Result<()> {
        let name = key.strip_suffix(b"/").unwrap_or(key);
        let aside = self.newer_part.locations.aside_folder.join(DELETED_FOLDER).join(names::to_safe_name(name));
        if aside.symlink_metadata().is_ok() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        fs::create_dir_all(aside.with_file_name(""))?;
        fs::rename(local_path, aside)
    }
}
