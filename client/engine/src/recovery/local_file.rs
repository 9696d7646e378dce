//! Compares one local file with its entry in a backup, by metadata or by content. Nothing here modifies a file.

use std::fs::{self, Metadata};
use std::io::Read;
use std::path::Path;

use crate::archive::local::BoundedReader;
use crate::os::{FileMetadata, names};
use crate::session::{Reader, SessionError};
use crate::vault::entry::{Entry, EntryKind, TARGET_LIMIT};

/// The time resolutions of NTFS, exFAT, HFS+ and FAT, in nanoseconds.
const TIME_STEPS_NS: [u64; 4] = [100, 10_000_000, 1_000_000_000, 2_000_000_000];

/// An existing local file, folder or link, with its metadata from when it was found.
pub(super) struct LocalFile<'a> {
    path: &'a Path,
    pub(super) metadata: Metadata,
}

/// Returns whether a local time may be the stored one, as rounded by some file system.
fn is_same_time(local_ns: i64, stored_ns: i64) -> bool {
    let distance = local_ns.abs_diff(stored_ns);
    distance == 0 || TIME_STEPS_NS.iter().any(|step| local_ns.unsigned_abs().is_multiple_of(*step) && distance < *step)
}

impl<'a> LocalFile<'a> {
    pub(super) fn at(path: &'a Path) -> Option<Self> {
        Some(Self { path, metadata: path.symlink_metadata().ok()? })
    }

    pub(super) fn has_time_of(&self, entry: &Entry) -> bool {
        is_same_time(self.metadata.mtime_ns(), entry.mtime_ns)
    }

    /// Returns whether this is a regular file with the entry's size and time.
    pub(super) fn has_size_and_time_of(&self, entry: &Entry) -> bool {
        let are_files = entry.kind == EntryKind::File && self.metadata.is_file();
        are_files && self.metadata.len() == entry.size && self.has_time_of(entry)
    }

    /// Returns whether it has the entry's content. A file that cannot be read counts as different.
    pub(super) async fn has_content_of(&self, reader: &Reader, entry: &Entry) -> Result<bool, SessionError> {
        let metadata = &self.metadata;
        match entry.kind {
            EntryKind::File if !metadata.is_file() || metadata.len() != entry.size => Ok(false),
            // Reading a cloud placeholder would download it.
            EntryKind::File if metadata.is_placeholder() => Ok(self.has_time_of(entry)),
            EntryKind::File => {
                let Ok(file) = fs::File::open(self.path) else { return Ok(false) };
                match reader.matches(entry, BoundedReader::new(file, metadata)).await {
                    Err(SessionError::Source(_)) => Ok(false),
                    matches => matches,
                }
            }
            EntryKind::Symlink => {
                let target = reader.open(entry.clone()).read_at(0, TARGET_LIMIT).await?;
                Ok(fs::read_link(self.path).is_ok_and(|there| *names::slashed(&there) == target))
            }
            // A pipe or a device has no content.
            _ => Ok(!metadata.is_file() && !metadata.is_symlink() && !metadata.is_dir()),
        }
    }

    /// Returns whether it is exactly what a restore of this entry has created.
    pub(super) async fn is_identical_to(&self, reader: &Reader, entry: &Entry) -> Result<bool, SessionError> {
        Ok((entry.kind != EntryKind::File || self.has_size_and_time_of(entry))
            && self.has_content_of(reader, entry).await?)
    }

    /// Returns whether this may be a *remnant*: what a power cut or a pulled cable has left of the restored entry. Such
    /// a file has the entry's time, and each of its bytes is either correct or zero.
    pub(super) async fn is_remnant_of(&self, reader: &Reader, entry: &Entry) -> Result<bool, SessionError> {
        let length = self.metadata.len();
        let are_files = entry.kind == EntryKind::File && self.metadata.is_file() && !self.metadata.is_placeholder();
        if !are_files || length > entry.size || !self.has_time_of(entry) {
            return Ok(false);
        }
        if length == 0 {
            return Ok(true);
        }
        let Ok(mut file) = fs::File::open(self.path) else { return Ok(false) };
        let mut stream = reader.open(entry.clone()).stream(0..length);
        let mut actual = Vec::new();
        while let Some(expected) = stream.next().await.transpose()? {
            actual.resize(expected.len(), 0);
            let is_read = file.read_exact(&mut actual).is_ok();
            if !is_read || actual.iter().zip(&expected).any(|(actual, expected)| actual != expected && *actual != 0) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether nothing has written to it since it was found.
    pub(super) fn is_unchanged_since_found(&self) -> bool {
        let stamp = |metadata: &Metadata| (metadata.len(), metadata.mtime_ns());
        self.path.symlink_metadata().is_ok_and(|now| stamp(&now) == stamp(&self.metadata))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_may_be_rounded_but_not_merely_near() {
        let stored_ns = 11_234_567_891;
        let rounded = [stored_ns, 11_234_567_800, 11_230_000_000, 11_000_000_000, 10_000_000_000, 12_000_000_000];
        assert!(rounded.iter().all(|local_ns| is_same_time(*local_ns, stored_ns)));
        let others = [stored_ns + 1, 11_250_000_000, 14_000_000_000];
        assert!(!others.iter().any(|local_ns| is_same_time(*local_ns, stored_ns)));
    }
}
