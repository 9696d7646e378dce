//! A file that is being written, with holes where it may have them.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::cli::beside::Beside;
use crate::session::is_zeros;
use crate::vault::attributes::Attributes;
use crate::vault::entry::Entry;

/// Zeros that make a hole worth while, in bytes: a block of most file systems.
const HOLE: usize = 4096;

/// A file that has not all its bytes yet, nor its name.
pub(super) struct Half {
    beside: Beside,
    sparse: bool,
    /// Bytes that it has been given, and where the last ones end that were no hole.
    given: u64,
    written: u64,
}

impl Half {
    pub(super) fn new(entry: &Entry, place: &Path) -> io::Result<Self> {
        // Only a backup knows that a file had no holes, and some must have none.
        let sparse = Attributes::of(entry).is_ok_and(|had| had.sparse || had.owner.is_none());
        Ok(Self { beside: Beside::new(place)?, sparse, given: 0, written: 0 })
    }

    pub(super) fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let (len, is_hole) = if self.sparse { run(bytes, self.given) } else { (bytes.len(), false) };
            if !is_hole {
                self.beside.file.write_all_at(&bytes[..len], self.given)?;
                self.written = self.given + len as u64;
            }
            self.given += len as u64;
            bytes = &bytes[len..];
        }
        Ok(())
    }

    /// The file with its whole length.
    pub(super) fn end(self) -> io::Result<Beside> {
        if self.written < self.given {
            self.beside.file.set_len(self.given)?;
        }
        Ok(self.beside)
    }

    /// Bytes that it has been given.
    pub(super) fn given(&self) -> u64 {
        self.given
    }

    /// What was written so far, without a name: it is gone with the handle.
    pub(super) fn into_file(self) -> io::Result<File> {
        self.beside.file.try_clone()
    }
}

/// How many of the bytes at this offset are blocks of one kind, and whether those are zeros.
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
            let mut half = Half::new(&Entry::dir(), &folder.path().join("file")).unwrap();
            bytes.chunks(part).for_each(|part| half.write(part).unwrap());
            assert!(std::fs::read(&half.end().unwrap().path).unwrap() == bytes);
        }
    }
}
