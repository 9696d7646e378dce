//! The journal of a restore: which files are finished, and how far a large file has been written.
//!
//! An interrupted restore uses it to resume without hashing those files again. A record's key covers the file's entry,
//! path, length, times and inode, so any change to the file invalidates it. A file is recorded only once it is durable.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::UNIX_EPOCH;

use super::RestoreOptions;
use crate::local::catalog::journal::JobJournal;
use crate::os::metadata::lstat;
use crate::os::{FileIdentity, FileMetadata, NameBytes, simulated};
use crate::session::Session;
use crate::vault::entry::Entry;

/// The journal for one target and one set of options.
pub(super) struct RestoreJournal {
    journal: JobJournal,
}

impl RestoreJournal {
    pub(super) fn open(session: &Session, target: &Path, options: RestoreOptions) -> Self {
        let target = std::path::absolute(target).unwrap_or_default();
        let flags = [options.verify, options.preserve_all];
        Self { journal: session.journal(&[b"restore", target.as_os_str().as_bytes(), &flags.map(u8::from)]) }
    }

    /// Returns the journal key for the file at `local_path` in its current state.
    fn file_key(&self, entry: &Entry, local_path: &Path) -> Option<i64> {
        let file = lstat(local_path).ok()?;
        let stamp = [file.len(), file.ino(), file.mtime_ns().cast_unsigned(), file.ctime_ns().cast_unsigned()];
        let stamp = stamp.map(u64::to_le_bytes);
        Some(self.journal.key_for(&[local_path.as_os_str().as_bytes(), &entry.identity(), stamp.as_flattened()]))
    }

    /// Returns whether an earlier run has restored this entry to `local_path`, and the file has not changed since.
    pub(super) fn has(&self, entry: &Entry, local_path: &Path) -> bool {
        self.journal.has_saved() && self.file_key(entry, local_path).is_some_and(|key| self.journal.has(key))
    }

    /// Records a file that has been synced.
    pub(super) fn add(&mut self, entry: &Entry, local_path: &Path) {
        if let Some(key) = self.file_key(entry, local_path) {
            self.journal.set(key, &[]);
        }
        if self.is_due() {
            self.save();
        }
    }

    /// Returns whether it is time to save the journal.
    pub(super) fn is_due(&self) -> bool {
        self.journal.is_due()
    }

    fn save(&mut self) {
        simulated::block_in_place(|| self.journal.save());
    }

    /// Returns the journal key for a partially written temporary file.
    fn partial_file_key(&self, entry: &Entry, temporary: &Path) -> Option<i64> {
        let file = lstat(temporary).ok().filter(|file| file.is_file())?;
        // A later file may reuse the inode, but is unlikely to have the same creation time and name too. The name
        // contains the process id.
        let created = std::fs::symlink_metadata(temporary).and_then(|file| file.created()).ok();
        let created = created.and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default().as_nanos();
        let name = temporary.file_name()?.as_bytes();
        Some(self.journal.key_for(&[
            b"start",
            &entry.identity(),
            name,
            &file.ino().to_le_bytes(),
            &created.to_le_bytes(),
        ]))
    }

    /// Truncates a temporary file to the first `bytes` of this entry, syncs it, and records that length.
    pub(super) fn save_partial(&mut self, entry: &Entry, (path, file): (&Path, &File), bytes: u64) -> io::Result<()> {
        simulated::block_in_place(|| file.set_len(bytes).and_then(|()| potluck_sys::durable::sync_data(file)))?;
        if let Some(key) = self.partial_file_key(entry, path) {
            self.journal.set(key, &bytes.to_le_bytes());
        }
        self.save();
        Ok(())
    }

    /// Returns how many of this entry's first bytes a temporary file is recorded to have.
    pub(super) fn partial_len(&self, entry: &Entry, temporary: &Path) -> Option<u64> {
        let bytes = self.journal.number(self.partial_file_key(entry, temporary)?)?;
        lstat(temporary).is_ok_and(|file| file.len() >= bytes).then_some(bytes)
    }

    /// Discards the journal, so that the next restore to this target compares every file again.
    pub(super) fn end(&self) {
        self.journal.clear();
    }
}
