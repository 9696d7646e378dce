//! Checks whether a local path already has the entry that a restore would create there, so that it need not be
//! downloaded.
//!
//! A *placeholder* is a local file whose content is only in a cloud service. Reading it would download it, so only its
//! size and time are compared.

use std::fs;
use std::path::Path;

use super::FileRestorer;
use crate::archive::error::{FileError, write_error};
use crate::archive::local::BoundedReader;
use crate::os::{FileMetadata, names};
use crate::session::SessionError;
use crate::vault::entry::{Entry, EntryKind, INLINE_LIMIT, TARGET_LIMIT};

/// The time resolutions of FAT, older Unix file systems, exFAT and NTFS.
const TIME_STEPS_NS: [u64; 4] = [2_000_000_000, 1_000_000_000, 10_000_000, 100];

impl FileRestorer<'_> {
    /// Returns whether the file at `local_path` has the entry's content.
    pub(in crate::archive::restore) async fn has_content(
        &self,
        entry: &Entry,
        local_path: &Path,
    ) -> Result<bool, FileError> {
        let existing =
            fs::symlink_metadata(local_path).ok().filter(|existing| existing.is_file() && existing.len() == entry.size);
        let Some(existing) = existing else { return Ok(false) };
        if existing.is_placeholder() {
            return Ok(existing.mtime_ns() == entry.mtime_ns);
        }
        if self.reader.is_of_gift() && entry.size > INLINE_LIMIT as u64 {
            // A file that another member has shared (a gift) has no content hashes, so compare size and time.
            // A file system rounds a time by less than its resolution, which is guessed from the local time itself.
            let resolution_ns =
                TIME_STEPS_NS.into_iter().find(|step| existing.mtime_ns().unsigned_abs().is_multiple_of(*step));
            return Ok(existing.mtime_ns().abs_diff(entry.mtime_ns) < resolution_ns.unwrap_or(1));
        }
        let file = fs::File::open(local_path).map_err(write_error(local_path))?;
        let metadata = file.metadata().map_err(write_error(local_path))?;
        match self.reader.matches(entry, BoundedReader::new(file, &metadata)).await {
            // An unreadable file counts as different.
            Err(SessionError::Source(_)) => Ok(false),
            matches => Ok(matches?),
        }
    }

    /// Returns whether `local_path` already holds this entry of any kind, apart from metadata.
    pub(in crate::archive::restore) async fn matches_entry(
        &self,
        entry: &Entry,
        local_path: &Path,
    ) -> Result<bool, FileError> {
        match entry.kind {
            // The journal of an interrupted restore may already record the file as finished.
            EntryKind::File => Ok(self.was_finished(entry, local_path) || self.has_content(entry, local_path).await?),
            EntryKind::Symlink => {
                let target = self.reader.open(entry.clone()).read_at(0, TARGET_LIMIT).await?;
                Ok(fs::read_link(local_path).is_ok_and(|existing| *names::slashed(&existing) == target))
            }
            // A pipe or a device has no content to lose.
            _ => {
                Ok(fs::symlink_metadata(local_path).is_ok_and(|existing| !existing.is_file() && !existing.is_symlink()))
            }
        }
    }
}
