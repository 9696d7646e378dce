//! Finds out what is at the local path of a file that a recovery wants to restore, and deletes obsolete files there.
//!
//! Two kinds of files are *obsolete*:
//!
//! - A *remnant* is what a power cut has left of a restored file. It is deleted, so that the file can be restored
//!   again.
//! - An unmodified file from a *superseded* backup, which the recovery was restoring before it switched to a later one.
//!   The download replaces such a file. Only a database with journals is deleted first, as its files cannot be replaced
//!   in one step.
//!
//! The vault has every byte of what is deleted. A `PartSource` reads one backed-up path from one snapshot, and a `key`
//! is a path in that snapshot.

use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::local_file::LocalFile;
use super::repositories::MatchBy;
use super::source::{Destination, PartSource};
use crate::archive::{Event, Reporter};
use crate::file_group::FileGroup;
use crate::session::SessionError;
use crate::vault::entry::Entry;

/// A file, or one of a database's journals. These are restored together, as a journal corrupts any other version.
pub(super) struct GroupMember {
    pub(super) key: Bytes,
    /// `None` for a journal that the snapshot lacks.
    pub(super) entry: Option<Entry>,
}

/// What is at a file's local path.
#[derive(PartialEq)]
pub(super) enum Occupant {
    /// Nothing, or a file that the download may replace.
    Free,
    /// The file from the backup.
    Expected,
    /// A different file, which must be kept. This includes a database that lacks one of its journals, and obsolete
    /// files that cannot be deleted.
    DifferentFile,
}

/// How a local file compares with the backup.
enum MemberState {
    Matches,
    Obsolete,
    /// It is a journal that no backup has.
    LocalJournal,
    Different,
}

/// What is on the disk for a file and its journals.
#[derive(Default)]
struct LocalGroup<'a> {
    /// The members that exist.
    files: Vec<(&'a PathBuf, LocalFile<'a>)>,
    /// A member that the backup has is missing here.
    lacks_member: bool,
    has_obsolete_member: bool,
    /// There is a journal that no backup has, so the database was written on this computer.
    has_local_journal: bool,
}

impl LocalGroup<'_> {
    /// Returns the local file if the group is just an older version of `entry` at `main_path`, which the download can
    /// replace in one step.
    fn sole_older_version(&self, main_path: &Path, entry: Option<&Entry>) -> Option<&LocalFile<'_>> {
        let [(path, local)] = &self.files[..] else { return None };
        // An obsolete file with the entry's time is taken for a remnant, without reading it again. It must be deleted,
        // or a later comparison might take it for the correct file.
        let is_remnant = local.has_time_of(entry?);
        if *path == main_path && !is_remnant { Some(local) } else { None }
    }

    /// Deletes the local files, the journals first, and returns whether all are gone. Nothing is deleted if the user
    /// has written to one of them since it was compared.
    fn try_delete(&self) -> bool {
        let are_unchanged = self.files.iter().all(|(_, local)| local.is_unchanged_since_found());
        are_unchanged && self.files.iter().rev().all(|(path, _)| std::fs::remove_file(path).is_ok())
    }
}

impl PartSource<'_> {
    /// Returns what is at the path of a file and its journals, after deleting any obsolete files there. `members`
    /// starts with the file itself.
    pub(super) async fn clear_and_inspect(
        &self,
        members: &[GroupMember],
        destination: &Destination,
        match_by: MatchBy,
        reporter: &dyn Reporter,
    ) -> Result<Occupant, SessionError> {
        let paths = Vec::from_iter(members.iter().map(|member| destination.local_path(&member.key)));
        let Some(local_group) = self.compare_members(members, &paths, match_by, reporter).await? else {
            return Ok(Occupant::DifferentFile);
        };
        if local_group.has_obsolete_member {
            self.clear_obsolete(&members[0], &paths[0], &local_group, destination).await
        } else if local_group.files.is_empty() {
            Ok(Occupant::Free)
        } else if local_group.lacks_member {
            // The files here match the backup, but a journal is missing, so the database as a whole differs.
            Ok(Occupant::DifferentFile)
        } else {
            Ok(Occupant::Expected)
        }
    }

    /// Compares each member with the local file at its path. Returns `None` as soon as a member has content that is
    /// neither the backup's nor obsolete.
    async fn compare_members<'p>(
        &self,
        members: &[GroupMember],
        paths: &'p [PathBuf],
        match_by: MatchBy,
        reporter: &dyn Reporter,
    ) -> Result<Option<LocalGroup<'p>>, SessionError> {
        // Any file is treated as a database here. One that is no database simply has no journals.
        let database = FileGroup::Database(members[0].key.clone());
        let mut local_group = LocalGroup::default();
        for (GroupMember { key, entry }, path) in members.iter().zip(paths) {
            // A reader trace is a file that SQLite creates even when it only reads, such as an empty journal. It holds
            // no data.
            let is_needed = entry.as_ref().is_some_and(|entry| !database.is_reader_trace(key, entry.size));
            let Some(local) = LocalFile::at(path) else {
                local_group.lacks_member |= is_needed;
                continue;
            };
            let is_reader_trace = local.metadata.is_file() && database.is_reader_trace(key, local.metadata.len());
            if is_reader_trace {
                local_group.lacks_member |= is_needed;
                // A power cut can leave an empty journal too.
                local_group.has_obsolete_member |= is_needed && self.is_obsolete(key, entry.as_ref(), &local).await?;
            } else {
                match self.classify_member(key, entry.as_ref(), &local, match_by, reporter).await? {
                    MemberState::Matches => {}
                    MemberState::Obsolete => local_group.has_obsolete_member = true,
                    MemberState::LocalJournal => local_group.has_local_journal = true,
                    MemberState::Different => return Ok(None),
                }
            }
            local_group.files.push((path, local));
        }
        Ok(Some(local_group))
    }

    /// Compares a `local` file that holds data with the backup's `entry` for it.
    async fn classify_member(
        &self,
        key: &[u8],
        entry: Option<&Entry>,
        local: &LocalFile<'_>,
        match_by: MatchBy,
        reporter: &dyn Reporter,
    ) -> Result<MemberState, SessionError> {
        Ok(if self.matches_backup(entry, local, match_by, reporter).await? {
            MemberState::Matches
        } else if self.is_obsolete(key, entry, local).await? {
            MemberState::Obsolete
        } else if entry.is_none() {
            MemberState::LocalJournal
        } else {
            MemberState::Different
        })
    }

    /// Returns whether a local file is the backup's `entry`. The bytes that it reads for a match are reported as
    /// progress.
    async fn matches_backup(
        &self,
        entry: Option<&Entry>,
        local: &LocalFile<'_>,
        match_by: MatchBy,
        reporter: &dyn Reporter,
    ) -> Result<bool, SessionError> {
        let Some(entry) = entry else { return Ok(false) };
        if match_by == MatchBy::SizeAndTime && local.has_size_and_time_of(entry) {
            return Ok(true);
        }
        let has_same_content = local.has_content_of(&self.reader, entry).await?;
        if has_same_content {
            reporter.report(Event::Advanced(entry.size));
        }
        Ok(has_same_content)
    }

    /// Frees the paths of a group with an obsolete member, if that is safe. `main_file` is the file or database itself,
    /// at `main_path`.
    async fn clear_obsolete(
        &self,
        main_file: &GroupMember,
        main_path: &Path,
        local_group: &LocalGroup<'_>,
        destination: &Destination,
    ) -> Result<Occupant, SessionError> {
        // Do not touch a database with a journal that was written here, or anything behind a link.
        let may_touch = !local_group.has_local_journal && destination.has_no_link_above(main_path);
        if may_touch && let Some(local) = local_group.sole_older_version(main_path, main_file.entry.as_ref()) {
            // The download overwrites only the files that are listed here.
            self.replaceable_files.add(main_path, &local.metadata);
            return Ok(Occupant::Free);
        }
        // Any other group is deleted before its download.
        if !self.superseded_backups.is_empty()
            && let Some(entry) = &main_file.entry
        {
            // Read one byte, and so fail if the newer version is unreachable: an older version is better than none.
            self.reader.open(entry.clone()).read_at(0, 1).await?;
        }
        // If the files cannot be deleted, the correct ones are restored into a separate folder.
        let is_deleted = may_touch && local_group.try_delete();
        Ok(if is_deleted { Occupant::Free } else { Occupant::DifferentFile })
    }

    /// Returns whether a local file is an unmodified version from a superseded backup, or a remnant of the `entry`.
    pub(super) async fn is_obsolete(
        &self,
        key: &[u8],
        entry: Option<&Entry>,
        local: &LocalFile<'_>,
    ) -> Result<bool, SessionError> {
        for reader in &self.superseded_backups {
            if let Some(older) = reader.get(key).await?
                && local.is_identical_to(reader, &older).await?
            {
                return Ok(true);
            }
        }
        match entry {
            Some(entry) => local.is_remnant_of(&self.reader, entry).await,
            None => Ok(false),
        }
    }
}
