//! Finds out what is at the local path of a file that a recovery wants to restore, and deletes obsolete files there.
//!
//! Two kinds of files are *obsolete*. A *remnant*, what a power cut has left of a restored file, is deleted so that the
//! file can be restored again. The other kind is an unmodified file from a *superseded* backup, which the recovery was
//! restoring before it switched to a later one. That stays until a *wave* (a batch of downloads) replaces it, except
//! for a database with journals, whose files cannot be replaced in one step. The vault has every byte of what is
//! deleted. In a recovery, only this module and `leftovers` delete files.

use bytes::Bytes;

use super::local_file::LocalFile;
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
    /// Nothing, or a file that a wave may replace.
    Nothing,
    /// The file from the backup.
    Expected,
    /// A different file, which must be kept.
    Other,
}

impl PartSource<'_> {
    /// Returns what is at the path of a file and its journals, after deleting any obsolete files there. `members`
    /// starts with the file itself. With `trusts_times`, a file with the right size and time is accepted without
    /// reading it.
    pub(super) async fn occupant(
        &self,
        members: &[GroupMember],
        destination: &Destination,
        trusts_times: bool,
        reporter: &dyn Reporter,
    ) -> Result<Occupant, SessionError> {
        let reader = &self.reader;
        let paths = Vec::from_iter(members.iter().map(|member| destination.local_path(&member.key)));
        let group = FileGroup::Database(members[0].key.clone());
        let mut present = Vec::new();
        let mut is_complete = true;
        let mut is_obsolete = false;
        let mut has_local_journal = false;
        for (member, path) in members.iter().zip(&paths) {
            // A reader trace is a file that SQLite creates even when it only reads, such as an empty journal.
            let is_needed = member.entry.as_ref().is_some_and(|entry| !group.is_reader_trace(&member.key, entry.size));
            let Some(local) = LocalFile::at(path) else {
                is_complete &= !is_needed;
                continue;
            };
            match &member.entry {
                _ if local.metadata.is_file() && group.is_reader_trace(&member.key, local.metadata.len()) => {
                    is_complete &= !is_needed;
                    // A power cut can leave an empty journal too.
                    is_obsolete |= is_needed && self.is_obsolete(&member.key, member.entry.as_ref(), &local).await?;
                }
                Some(entry) if trusts_times && local.has_size_and_time_of(entry) => {}
                Some(entry) if local.has_content_of(reader, entry).await? => {
                    reporter.report(Event::Advanced(entry.size))
                }
                _ if self.is_obsolete(&member.key, member.entry.as_ref(), &local).await? => is_obsolete = true,
                Some(_) => return Ok(Occupant::Other),
                None => has_local_journal = true,
            }
            present.push((path, local));
        }
        if !is_obsolete {
            return Ok(if present.is_empty() {
                Occupant::Nothing
            } else if is_complete {
                Occupant::Expected
            } else {
                Occupant::Other
            });
        }

        // Do not touch a database with a journal that was written here, or anything behind a link.
        let is_ours = !has_local_journal && destination.has_no_link_above(&paths[0]);
        // Let a wave replace a single old version. A remnant must be deleted: it has the entry's time, so a later
        // comparison might take it for the correct file.
        if let ([(path, local)], Some(entry)) = (&present[..], &members[0].entry)
            && is_ours
            && **path == paths[0]
            && !local.has_time_of(entry)
        {
            self.outdated.add(path, &local.metadata);
            return Ok(Occupant::Nothing);
        }
        if !self.superseded.is_empty()
            && let Some(entry) = &members[0].entry
        {
            // Read one byte, and so fail if the newer version is unreachable: an older version is better than none.
            reader.open(entry.clone()).read_at(0, 1).await?;
        }
        let may_delete = is_ours && present.iter().all(|(_, local)| local.is_unchanged());
        // If it cannot be deleted, it counts as `Other`, and the correct file is restored into a separate folder.
        let is_deleted = may_delete && present.iter().rev().all(|(path, _)| std::fs::remove_file(path).is_ok());
        Ok(if is_deleted { Occupant::Nothing } else { Occupant::Other })
    }

    /// Returns whether a local file is an unmodified version from a superseded backup, or a remnant of the `entry`.
    pub(super) async fn is_obsolete(
        &self,
        key: &[u8],
        entry: Option<&Entry>,
        local: &LocalFile<'_>,
    ) -> Result<bool, SessionError> {
        for reader in &self.superseded {
            if let Some(older) = reader.get(key).await?
                && local.is_untouched(reader, &older).await?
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
