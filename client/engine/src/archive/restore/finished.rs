//! Notes the files that a restore has finished, and its place in a large one, so that the next run need not hash them.
//!
//! A note on a file names its entry, path, length, times and inode, so it is void once anybody touches the file. It is
//! saved only after the file is on the disk for good.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::UNIX_EPOCH;

use super::RestoreOptions;
use crate::local::catalog::journal::Journal;
use crate::os::metadata::lstat;
use crate::os::{FileIdentity, FileMetadata, NameBytes, simulated};
use crate::session::Session;
use crate::vault::entry::Entry;

pub(super) struct Finished {
    journal: Journal,
}

impl Finished {
    pub(super) fn of(session: &Session, target: &Path, options: RestoreOptions) -> Self {
        let target = std::path::absolute(target).unwrap_or_default();
        let how = [options.verify, options.preserve_all];
        Self { journal: session.journal(&[b"restore", target.as_os_str().as_bytes(), &how.map(u8::from)]) }
    }

    /// The name of the note on the file at `place` as it is now.
    fn name(&self, entry: &Entry, place: &Path) -> Option<i64> {
        let file = lstat(place).ok()?;
        let stamp = [file.len(), file.ino(), file.mtime_ns().cast_unsigned(), file.ctime_ns().cast_unsigned()];
        let stamp = stamp.map(u64::to_le_bytes);
        Some(self.journal.name(&[place.as_os_str().as_bytes(), &entry.identity(), stamp.as_flattened()]))
    }

    /// Whether an earlier run has restored this entry to `place`, and nothing has changed there since.
    pub(super) fn has(&self, entry: &Entry, place: &Path) -> bool {
        self.journal.has_saved() && self.name(entry, place).is_some_and(|name| self.journal.has(name))
    }

    /// Notes a file that is synced.
    pub(super) fn add(&mut self, entry: &Entry, place: &Path) {
        self.name(entry, place).inspect(|name| self.journal.set(*name, &[]));
        if self.is_due() {
            self.save();
        }
    }

    pub(super) fn is_due(&self) -> bool {
        self.journal.is_due()
    }

    fn save(&mut self) {
        simulated::block_in_place(|| self.journal.save());
    }

    fn name_of_start(&self, entry: &Entry, temporary: &Path) -> Option<i64> {
        let file = lstat(temporary).ok().filter(|file| file.is_file())?;
        // A later file may get the same inode, but hardly the same process id and time of birth too.
        let born = std::fs::symlink_metadata(temporary).and_then(|file| file.created()).ok();
        let born = born.and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default().as_nanos();
        let name = temporary.file_name()?.as_bytes();
        Some(self.journal.name(&[b"start", &entry.identity(), name, &file.ino().to_le_bytes(), &born.to_le_bytes()]))
    }

    /// Cuts a temporary file to the first bytes of this entry, and saves that it has them.
    pub(super) fn save_start(&mut self, entry: &Entry, (path, file): (&Path, &File), bytes: u64) -> io::Result<()> {
        simulated::block_in_place(|| file.set_len(bytes).and_then(|()| potluck_sys::durable::sync_data(file)))?;
        self.name_of_start(entry, path).inspect(|name| self.journal.set(*name, &bytes.to_le_bytes()));
        self.save();
        Ok(())
    }

    /// How many of this entry's first bytes a temporary file has.
    pub(super) fn start_in(&self, entry: &Entry, temporary: &Path) -> Option<u64> {
        let bytes = self.journal.number(self.name_of_start(entry, temporary)?)?;
        lstat(temporary).is_ok_and(|file| file.len() >= bytes).then_some(bytes)
    }

    /// The next restore to this target compares every file again.
    pub(super) fn end(&self) {
        self.journal.end();
    }
}
