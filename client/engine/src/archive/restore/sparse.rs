//! Writes a temporary file, leaving holes for zeros if the file may have them.

use std::fs::File;
use std::io;
use std::path::Path;

use crate::archive::temporary::TempFile;
use crate::os::FileAt;
use crate::session::is_zeros;
use crate::vault::attributes::Attributes;
use crate::vault::entry::Entry;

/// The smallest useful hole, in bytes: one block on most file systems.
const HOLE: usize = 4096;

/// The disk gets a large file in steps of so many bytes, so that the sync at its end has little left to do.
const WRITE_BEHIND: u64 = 8 << 20;

pub(super) struct SparseWriter {
    pub(super) temporary: TempFile,
    sparse: bool,
    /// Bytes received so far. `written` is the end of the last data that was not a hole.
    position: u64,
    written: u64,
}

impl SparseWriter {
    pub(super) fn new(entry: &Entry, place: &Path) -> io::Result<Self> {
        Ok(Self::after(entry, TempFile::new(place)?, 0))
    }

    /// Goes on in a file that has exactly the first bytes, up to `position`.
    pub(super) fn after(entry: &Entry, temporary: TempFile, position: u64) -> Self {
        // Only a backup records that a file had no holes, and some files must have none.
        let sparse = Attributes::of(entry).is_ok_and(|had| had.sparse || had.owner.is_none());
        Self { temporary, sparse, position, written: position }
    }

    pub(super) fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        let step = self.written / WRITE_BEHIND;
        while !bytes.is_empty() {
            let (len, is_hole) = if self.sparse { run(bytes, self.position) } else { (bytes.len(), false) };
            if !is_hole {
                self.temporary.file.write_all_at(&bytes[..len], self.position)?;
                self.written = self.position + len as u64;
            }
            self.position += len as u64;
            bytes = &bytes[len..];
        }
        if self.written / WRITE_BEHIND > step {
            crate::os::files::write_behind(&self.temporary.file, step * WRITE_BEHIND, WRITE_BEHIND);
        }
        Ok(())
    }

    /// Extends the file over a trailing hole.
    pub(super) fn end(self) -> io::Result<TempFile> {
        if self.written < self.position {
            self.temporary.file.set_len(self.position)?;
        }
        crate::os::files::end_writing(&self.temporary.file);
        Ok(self.temporary)
    }

    pub(super) fn position(&self) -> u64 {
        self.position
    }

    /// The bytes written so far, as an unlinked file.
    pub(super) fn into_file(self) -> io::Result<File> {
        self.temporary.file.try_clone()
    }
}

/// The length of the leading run of zero blocks or data blocks at this offset, and whether it is zeros.
fn run(bytes: &[u8], offset: u64) -> (usize, bool) {
    if is_zeros(bytes) {
        return (bytes.len(), true);
    }
    let (first, rest) = bytes.split_at(bytes.len().min(HOLE - (offset % HOLE as u64) as usize));
    let is_hole = is_zeros(first);
    let alike = rest.chunks(HOLE).take_while(|block| is_zeros(block) == is_hole);
    (first.len() + alike.map(<[u8]>::len).sum::<usize>(), is_hole)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::proptest;

    use super::*;

    proptest! {
        #[test]
        fn holes_change_no_byte(runs in vec((0..2u8, 0..3 * HOLE), 0..8), part in 100..5 * HOLE) {
            let bytes = runs.into_iter().map(|(byte, len)| vec![byte; len]).collect::<Vec<_>>().concat();
            let folder = tempfile::tempdir().unwrap();
            let mut writer = SparseWriter::new(&Entry::dir(), &folder.path().join("file")).unwrap();
            bytes.chunks(part).for_each(|part| writer.write(part).unwrap());
            assert!(std::fs::read(&writer.end().unwrap().name.path).unwrap() == bytes);
        }
    }
}
