//! Restores a SQLite database together with its *companions*: the two *journals* `-wal` and `-journal`, which hold
//! data, and the index `-shm`, which does not. The database and its companions are the *members* of one file group.
//!
//! A newer local journal would undo the restore, and the snapshot's journal would corrupt a newer local database. So
//! all members are downloaded before any local one is replaced. The database file is removed first and renamed last:
//! after a crash it may be missing, but it is never beside a journal from another moment.
//!
//! A *reader trace* is a file that SQLite creates even when it only reads, such as an empty journal. It does not count
//! as a change. All other members are *significant*.
//!
//! The entry point is `create_with_companions`. If no local member differs, it adds the missing ones. Otherwise it
//! keeps or replaces the whole group.

use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::RestoreDriver;
use crate::archive::databases;
use crate::archive::error::{FileError, write_error};
use crate::archive::restore::files::CreationOutcome;
use crate::archive::restore::queue::RestoreItem;
use crate::archive::restore::renamer::WaitFor;
use crate::archive::syncer::Syncer;
use crate::archive::temporary::TempFile;
use crate::file_group::{COMPANION_SUFFIXES, FileGroup, JOURNAL_SUFFIXES};
use crate::os::NameBytes;
use crate::vault::entry::{Entry, EntryKind};

/// A database file, or one of its journals.
pub(super) struct DatabaseMember {
    pub(super) key: Bytes,
    local_path: PathBuf,
    /// `None` if the snapshot lacks it.
    pub(super) entry: Option<Entry>,
}

impl DatabaseMember {
    fn item(&self) -> Option<RestoreItem> {
        Some(RestoreItem { key: self.key.clone(), entry: self.entry.clone()?, local_path: self.local_path.clone() })
    }

    /// Returns the snapshot's entry, unless there is none or it is only a reader trace.
    fn significant_entry(&self, group: &FileGroup) -> Option<&Entry> {
        self.entry.as_ref().filter(|entry| !group.is_reader_trace(&self.key, entry.size))
    }
}

/// How a member on the disk compares with the snapshot's. A reader trace counts as no file.
enum MemberState {
    /// Neither the disk nor the snapshot has it.
    Irrelevant,
    /// Only the snapshot has it.
    Missing,
    Same(Metadata),
    /// The snapshot lacks the local file, or has other contents.
    Different(Metadata),
}

/// How the local members differ from the snapshot's, apart from reader traces.
#[derive(Default)]
struct DatabaseComparison<'m> {
    /// The local members, with the database first.
    present: Vec<(&'m DatabaseMember, Metadata)>,
    /// The paths of the local members that the snapshot lacks, or has with other contents.
    differing: Vec<&'m Path>,
    /// The snapshot has a significant member that is missing locally.
    is_any_missing: bool,
}

impl RestoreDriver<'_> {
    /// Returns the companions of a database. The list is empty unless the entry may be a database, and either the
    /// snapshot has a companion or the target has a journal.
    pub(super) async fn find_companions(&self, item: &RestoreItem) -> Result<Vec<DatabaseMember>, FileError> {
        let mut companions = Vec::new();
        if item.entry.kind != EntryKind::File || !databases::may_be_database(item.entry.size) {
            return Ok(companions);
        }
        for suffix in COMPANION_SUFFIXES {
            let key = databases::key_with_suffix(&item.key, suffix);
            let entry = self.reader.get(&key).await?.filter(|entry| entry.kind == EntryKind::File);
            companions.push(DatabaseMember {
                key,
                local_path: databases::path_with_suffix(&item.local_path, suffix),
                entry,
            });
        }
        let is_local = |suffix: &&str| local_file(&databases::path_with_suffix(&item.local_path, suffix)).is_some();
        let has_stored_companion = companions.iter().any(|member| member.entry.is_some());
        if !has_stored_companion && !JOURNAL_SUFFIXES.iter().any(is_local) {
            companions.clear();
        }
        Ok(companions)
    }

    /// Fails if `item` would change a companion of a local database. The item is restored without that database, and
    /// would corrupt it.
    pub(super) async fn check_lone_journal(&self, item: &RestoreItem) -> Result<(), FileError> {
        let local_path = item.local_path.as_os_str().as_bytes();
        let database = COMPANION_SUFFIXES.iter().find_map(|suffix| local_path.strip_suffix(suffix.as_bytes()));
        // The recovery of a lost computer has already made this check for each database.
        if self.is_recovery {
            return Ok(());
        }
        let is_beside_database =
            database.is_some_and(|database| databases::has_sqlite_header(Path::new(&OsStr::from_bytes(database))));
        if is_beside_database && !self.file_restorer.has_content(&item.entry, &item.local_path).await? {
            let problem = "belongs to a database, which is only restored together with its journals: name the \
                           database, or restore to another place";
            return Err(FileError::InTheWay(item.local_path.clone(), problem));
        }
        Ok(())
    }

    /// Creates an entry, with its journals if it is a database. No other file may be waiting to be renamed, because
    /// this collects the renaming thread's results and would take that file's failure for its own.
    pub(super) async fn create_with_companions(&mut self, item: &RestoreItem) -> Result<CreationOutcome, FileError> {
        let mut members = self.find_companions(item).await?;
        if members.is_empty() {
            return self.file_restorer.create_and_wait(item).await;
        }
        members.insert(
            0,
            DatabaseMember {
                key: item.key.clone(),
                local_path: item.local_path.clone(),
                entry: Some(item.entry.clone()),
            },
        );
        let group = FileGroup::Database(item.key.clone());
        let comparison = self.compare_database(&group, &members).await?;
        if comparison.differing.is_empty() {
            return self.add_missing_members(&group, &members, comparison.is_any_missing).await;
        }
        let may_replace_all =
            comparison.differing.iter().all(|local_path| self.file_restorer.replace_policy().allows(local_path));
        if !may_replace_all {
            for entry in members.iter().filter_map(|member| member.entry.as_ref()) {
                self.file_restorer.count_kept(entry);
            }
            return Ok(CreationOutcome::LocalFileKept);
        }
        self.replace_database(&members, &comparison).await?;
        Ok(CreationOutcome::Done)
    }

    /// Compares each member with its local file.
    async fn compare_database<'m>(
        &self,
        group: &FileGroup,
        members: &'m [DatabaseMember],
    ) -> Result<DatabaseComparison<'m>, FileError> {
        let mut comparison = DatabaseComparison::default();
        for member in members {
            match self.compare_member(group, member).await? {
                MemberState::Irrelevant => {}
                MemberState::Missing => comparison.is_any_missing = true,
                MemberState::Same(metadata) => comparison.present.push((member, metadata)),
                MemberState::Different(metadata) => {
                    comparison.differing.push(&member.local_path);
                    comparison.present.push((member, metadata));
                }
            }
        }
        if comparison.is_any_missing {
            // An empty local journal counts as missing, but it occupies the path, and so must be replaced.
            for companion in &members[1..] {
                let is_empty_here = || local_file(&companion.local_path).is_some_and(|existing| existing.len() == 0);
                if companion.significant_entry(group).is_some() && is_empty_here() {
                    comparison.differing.push(&companion.local_path);
                }
            }
        }
        Ok(comparison)
    }

    /// Compares one member with its local file. Fails if a folder or a device is where a stored member belongs.
    async fn compare_member(&self, group: &FileGroup, member: &DatabaseMember) -> Result<MemberState, FileError> {
        let stored = member.significant_entry(group);
        let state_if_absent = if stored.is_some() { MemberState::Missing } else { MemberState::Irrelevant };
        let Ok(local) = fs::symlink_metadata(&member.local_path) else { return Ok(state_if_absent) };
        if !local.is_file() && !local.is_symlink() {
            if member.entry.is_none() {
                return Ok(MemberState::Irrelevant);
            }
            let problem = "is not a file and was not replaced: move it away, or restore to another place";
            return Err(FileError::InTheWay(member.local_path.clone(), problem));
        }
        if group.is_reader_trace(&member.key, local.len()) {
            return Ok(state_if_absent);
        }
        match stored {
            Some(entry) if self.file_restorer.matches_entry(entry, &member.local_path).await? => {
                Ok(MemberState::Same(local))
            }
            _ => Ok(MemberState::Different(local)),
        }
    }

    /// Adds the missing members when all local ones match the snapshot, as after an interrupted restore.
    async fn add_missing_members(
        &mut self,
        group: &FileGroup,
        members: &[DatabaseMember],
        is_any_missing: bool,
    ) -> Result<CreationOutcome, FileError> {
        for item in members.iter().filter_map(DatabaseMember::item) {
            let is_trace = group.is_reader_trace(&item.key, item.entry.size);
            let is_present = item.local_path.symlink_metadata().is_ok();
            // A local reader trace is as good as the stored one. A missing one is created only along with other
            // members, so that a restore does not touch a database that is already complete.
            let is_unneeded_trace = is_trace && (is_present || !is_any_missing);
            if is_unneeded_trace {
                self.file_restorer.count_already_in_place(&item.entry);
            } else if is_present {
                self.file_restorer.accept_existing(&item).await?;
            } else if self.file_restorer.create_and_wait(&item).await? == CreationOutcome::LocalFileKept {
                return Ok(CreationOutcome::LocalFileKept);
            }
        }
        // `collect_finished` returns only the files that failed, or whose local file was kept.
        match self.file_restorer.collect_finished(WaitFor::AllFiles).await?.pop() {
            Some((_, failed_or_kept)) => failed_or_kept,
            None => Ok(CreationOutcome::Done),
        }
    }

    /// Downloads all members, and then swaps them for the local ones.
    async fn replace_database(
        &mut self,
        members: &[DatabaseMember],
        comparison: &DatabaseComparison<'_>,
    ) -> Result<(), FileError> {
        // Local members are overwritten only if the vault has the contents of them all. If it lacks one, then
        // `remove_database` moves all into a dated folder, so the rest need no check.
        for (member, existing) in &comparison.present {
            let may_overwrite =
                self.file_restorer.allow_overwrite_if_stored(&member.key, &member.local_path, existing).await;
            if !may_overwrite {
                break;
            }
        }
        let database = &members[0];
        // Reverse the order, so that the database is renamed last.
        let items = Vec::from_iter(members.iter().rev().filter_map(DatabaseMember::item));
        let mut temp_names = Vec::new();
        if !self.options.dry_run {
            let mut syncer = Syncer::default();
            for item in &items {
                let TempFile { file, name } = self.file_restorer.download_to_temp(item, None).await?;
                syncer.add(file).map_err(write_error(&item.local_path))?;
                temp_names.push(name);
            }
            syncer.sync().map_err(write_error(&database.local_path))?;
        }

        // There is no await point below, so cancelling the restore cannot stop the swap halfway.
        let moved_to = self.remove_database(members)?;
        self.file_restorer.count_replaced(&database.local_path, moved_to.as_deref());
        for (item, name) in items.iter().zip(temp_names) {
            name.rename(&item.local_path).map_err(write_error(&item.local_path))?;
        }
        if !self.options.dry_run {
            Syncer::default().sync_with_ancestors(&database.local_path).map_err(write_error(&database.local_path))?;
        }
        for item in items {
            self.file_restorer.count_created(item);
        }
        Ok(())
    }

    /// Deletes all local members if they may be overwritten, and otherwise moves them into a dated folder. Returns the
    /// database's new path if it was moved.
    fn remove_database(&self, members: &[DatabaseMember]) -> Result<Option<PathBuf>, FileError> {
        let database = &members[0];
        let group = FileGroup::Database(database.key.clone());
        let is_significant = |member: &&DatabaseMember| {
            local_file(&member.local_path).is_some_and(|existing| !group.is_reader_trace(&member.key, existing.len()))
        };
        let significant = members.iter().filter(is_significant).map(|member| member.local_path.as_path());
        if let Some(displacer) = self.file_restorer.replace_policy().displacer_for(significant) {
            return displacer
                .move_aside(&database.local_path, &COMPANION_SUFFIXES)
                .map(Some)
                .map_err(write_error(&database.local_path));
        }
        if !self.options.dry_run {
            for member in members.iter().filter(|member| local_file(&member.local_path).is_some()) {
                fs::remove_file(&member.local_path).map_err(write_error(&member.local_path))?;
            }
        }
        Ok(None)
    }
}

fn local_file(local_path: &Path) -> Option<Metadata> {
    fs::symlink_metadata(local_path).ok().filter(|existing| !existing.is_dir())
}
