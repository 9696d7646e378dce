//! Removes *leftovers*: files that a recovery has restored from an earlier backup, and that the old computer has
//! deleted or moved before its last one.
//!
//! Only a file that is unmodified here is removed. It is *put aside* (moved into a separate folder), or deleted if the
//! same content is at its new path. A file that the newer backup lacks because of a gap or an exclusion was not
//! deleted, and stays. The work is done for each *part* of the recovery's plan, which is one backed-up path.
//!
//! A Git repository is only put aside as a whole. If the old computer still has the repository, its obsolete files are
//! deleted here, just as its changed ones were replaced.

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

/// Counts the leftovers that were put aside, and those that could not be removed.
#[derive(Debug, Default)]
pub(super) struct LeftoverTally {
    pub(super) put_aside: u64,
    pub(super) not_removed: u64,
}

impl LeftoverTally {
    /// Counts an attempt to remove a path, which puts this number of files aside if it succeeds.
    fn count(&mut self, local_path: &Path, put_aside: u64, result: io::Result<()>) {
        match result {
            Ok(()) => self.put_aside += put_aside,
            Err(error) => {
                tracing::warn!(%error, place = ?local_path, "a file that the old computer has deleted stays");
                self.not_removed += 1;
            }
        }
    }
}

/// The keys of the files that only the newer backup has, by their contents.
type NewFilesByContent = HashMap<Digest, Bytes>;

/// What to do with the files of a repository that the newer backup lacks.
#[derive(Clone, Copy, PartialEq)]
enum ObsoleteMembers {
    Keep,
    Delete,
}

/// Removes the leftovers of one earlier backup in one part of the plan.
pub(super) struct LeftoverCleaner<'a> {
    pub(super) session: &'a Session,
    pub(super) source: &'a PartSource<'a>,
    /// The sources of all parts of the plan.
    pub(super) sources: &'a [&'a PartSource<'a>],
    /// The backup that was restored first.
    pub(super) older: &'a Reader,
    /// The gaps of the newer backup.
    pub(super) gaps: &'a Gaps,
}

/// Returns a form of a path key that ignores case and Unicode normalization.
fn folded(key: &[u8]) -> String {
    composed(&String::from_utf8_lossy(key)).to_lowercase()
}

impl LeftoverCleaner<'_> {
    /// Removes the leftovers. `coverage` is that of the newer backup.
    pub(super) async fn clear(&self, mut coverage: Coverage, tally: &mut LeftoverTally) -> Result<(), SessionError> {
        let source = self.source;

        // First collect the new and changed files, which may be the targets of moves.
        let mut new_files = HashMap::new();
        let mut spellings = HashMap::new();
        let mut differences = self.older.differences(&source.reader);
        while let Some(difference) = differences.next().await? {
            let Some(new) = difference.right.filter(|_| self.is_managed(&difference.key)) else { continue };
            if spellings.len() >= MAX_NEW_FILES {
                tally.not_removed += 1;
                return Ok(());
            }
            spellings.insert(folded(&difference.key), difference.key.clone());
            if new.kind == EntryKind::File {
                new_files.insert(self.session.snapshot_list().content_id(&new), difference.key);
            }
        }

        // Then handle each path that only the older backup has.
        let inode = |key: &Bytes| lstat(&self.destination(key).local_path(key)).ok().map(|it| (it.dev(), it.ino()));
        let mut folders = Vec::new();
        let mut repositories = HashMap::new();
        let mut differences = self.older.differences(&source.reader);
        while let Some(difference) = differences.next().await? {
            let (key, Some(old), None) = (difference.key, difference.left, difference.right) else { continue };
            // On a case-insensitive disk, the old and the new spelling are the same file.
            let is_respelled = || spellings.get(&folded(&key)).is_some_and(|new| inode(new) == inode(&key));
            if !self.is_managed(&key)
                || is_respelled()
                || !coverage.covers(&key).await?
                || !self.was_deleted(&key).await?
            {
                continue;
            }
            let repository = FileGroup::of(&key).filter(|group| matches!(group, FileGroup::Repository(_)));
            if let Some(group) = &repository {
                if !repositories.contains_key(group) {
                    repositories.insert(group.clone(), self.clear_repository(group, &new_files, tally).await?);
                }
                if repositories[group] == ObsoleteMembers::Keep {
                    continue;
                }
            }
            let local_path = self.destination(&key).local_path(&key);
            if old.kind == EntryKind::Dir {
                folders.push(local_path);
                continue;
            }
            let Some(local) = LocalFile::at(&local_path) else { continue };
            if self.is_needed_by_database(&key).await? || !local.is_untouched(self.older, &old).await? {
                continue;
            }
            let may_delete = repository.is_some() || self.exists_at_new_path(&old, &new_files).await?;
            if !local.is_unchanged() {
                continue;
            }
            if may_delete {
                tally.count(&local_path, 0, fs::remove_file(&local_path));
            } else {
                tally.count(&local_path, 1, self.put_aside(&key, &local_path));
            }
        }

        // Remove the emptied folders, children first. This fails for a folder that still has a file.
        for folder in folders.iter().rev() {
            _ = fs::remove_dir(folder);
        }
        Ok(())
    }

    /// Returns the destination to which this part restores a key.
    fn destination(&self, key: &[u8]) -> &Destination {
        match &self.source.aside {
            Some(aside) if self.source.is_always_put_aside(key) => aside,
            _ => &self.source.target,
        }
    }

    /// Returns whether this part manages the key, at a safe local path. Among the files that were put aside, only
    /// repositories are kept up to date.
    fn is_managed(&self, key: &Bytes) -> bool {
        let (root, _) = &self.source.root;
        let target = self.destination(key);
        let name = key.strip_suffix(b"/").unwrap_or(key);
        root.ends_with(b"/")
            && key.starts_with(root)
            && path::file(name).is_ok_and(|plain| plain == name)
            && !self.source.skips(key)
            && (!self.source.is_always_put_aside(key) || self.source.repository_of(key).is_some())
            && target.has_no_link_above(&target.local_path(key))
    }

    /// Returns whether a key is missing from the newer backups because it was deleted, and not because of a gap.
    async fn was_deleted(&self, key: &Bytes) -> Result<bool, SessionError> {
        // Only the parts that restore this path count. Another part's backup may be older, and still have the file.
        for source in self.sources.iter().filter(|it| key.starts_with(&it.root.0) && !it.skips(key)) {
            if source.reader.get(key).await?.is_some() {
                return Ok(false);
            }
        }
        let name = format!("/{}", String::from_utf8_lossy(key));
        Ok(!self.gaps.all().iter().any(|gap| is_within(&name, &gap.path)))
    }

    /// Removes a repository as a whole if the old computer has deleted or moved it, and it is unchanged here. Returns
    /// whether the caller must still delete single obsolete files in it.
    async fn clear_repository(
        &self,
        group: &FileGroup,
        new_files: &NewFilesByContent,
        tally: &mut LeftoverTally,
    ) -> Result<ObsoleteMembers, SessionError> {
        let root = group.root();
        let destination = self.destination(root);
        if !self.is_managed(root) || self.source.is_repository_changed(group, destination, MatchBy::SizeAndTime).await?
        {
            return Ok(ObsoleteMembers::Keep);
        }
        if !self.was_deleted(root).await? {
            return Ok(ObsoleteMembers::Delete);
        }
        let local_path = destination.local_path(root);
        if !local_path.symlink_metadata().is_ok_and(|it| it.is_dir()) {
            return Ok(ObsoleteMembers::Keep);
        }
        let local = LocalRepository::list(group, &local_path);
        if self.was_moved(group, &local, new_files).await? {
            tally.count(&local_path, 0, fs::remove_dir_all(&local_path));
        } else {
            tally.count(&local_path, local.paths.len() as u64, self.put_aside(root, &local_path));
        }
        Ok(ObsoleteMembers::Keep)
    }

    /// Returns whether each significant file of a local repository is unmodified, and also exists at a new path.
    async fn was_moved(
        &self,
        group: &FileGroup,
        repository: &LocalRepository,
        new_files: &NewFilesByContent,
    ) -> Result<bool, SessionError> {
        for (key, local_path) in repository.significant(group) {
            let Some((old, local)) = self.older.get(key).await?.zip(LocalFile::at(local_path)) else {
                return Ok(false);
            };
            if !local.is_untouched(self.older, &old).await? || !self.exists_at_new_path(&old, new_files).await? {
                return Ok(false);
            }
        }
        Ok(!repository.is_incomplete)
    }

    /// Returns whether a key is a journal of a database that stays, or a database whose journal was written here.
    async fn is_needed_by_database(&self, key: &Bytes) -> Result<bool, SessionError> {
        let Some(group @ FileGroup::Database(_)) = FileGroup::of(key) else { return Ok(false) };
        let destination = self.destination(key);
        if key != group.root() {
            let database = destination.local_path(group.root()).metadata();
            return Ok(database.is_ok_and(|it| it.is_file() && group.allows_root_size(it.len())));
        }
        for journal in Vec::from_iter(group.companions()) {
            if let Some(local) = LocalFile::at(&destination.local_path(&journal))
                && group.is_significant(&journal, local.metadata.len())
            {
                let Some(stored) = self.older.get(&journal).await? else { return Ok(true) };
                if !local.is_untouched(self.older, &stored).await? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Returns whether the same content exists on this computer under a name that the newer backup has added.
    async fn exists_at_new_path(&self, old: &Entry, new_files: &NewFilesByContent) -> Result<bool, SessionError> {
        let new_place = new_files
            .get(&self.session.snapshot_list().content_id(old))
            .map(|key| self.destination(key).local_path(key));
        match new_place.as_deref().and_then(LocalFile::at) {
            Some(moved) => moved.has_content_of(self.older, old).await,
            None => Ok(false),
        }
    }

    /// Moves a file or folder into `DELETED_FOLDER`, under its full old path. It overwrites nothing.
    fn put_aside(&self, key: &Bytes, local_path: &Path) -> io::Result<()> {
        let name = key.strip_suffix(b"/").unwrap_or(key);
        let aside = self.source.places.aside.join(DELETED_FOLDER).join(names::to_safe_name(name));
        if aside.symlink_metadata().is_ok() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        fs::create_dir_all(aside.with_file_name(""))?;
        fs::rename(local_path, aside)
    }
}
