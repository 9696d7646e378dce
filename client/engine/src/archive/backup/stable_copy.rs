//! Makes consistent local copies of files that a program is writing, so that the backup can upload the copies.
//!
//! An upload may take hours, but a local copy takes seconds. Each *round* compares the copies with the originals and
//! updates them. A round that finds no difference proves that the copies show a single moment. No lock is taken, so the
//! writing program is never blocked. The copies are unnamed temporary files, and disappear with the process.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use crate::archive::local::{BoundedReader, open};
use crate::os::files::clone;
use crate::os::metadata::{Stat, lstat};
use crate::os::{FileAt, FileMetadata};
use crate::session::{Session, SessionError};

/// The number of bytes that are compared at once.
const COMPARE_BLOCK_LEN: usize = 256 << 10;

/// An ordinary file must stay unchanged for this long, because a program may pause in the middle of saving it.
const QUIET_PERIOD: Duration = Duration::from_secs(1);

/// The number of rounds after which copying is given up. A database gets further rounds until `DATABASE_TIMEOUT`.
const MAX_ROUNDS: u32 = 4;
const DATABASE_TIMEOUT: Duration = Duration::from_secs(20);

/// A file above this size that is not a database, such as the disk of a running virtual machine, takes too long to
/// copy. It gets only a reflink (a copy-on-write clone), on file systems that support those.
const COPY_LIMIT: u64 = 4 << 30;

/// The length of a write-ahead log's header.
const WAL_HEADER_LEN: u64 = 32;

/// The kind of file, which determines when a copy counts as consistent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CopyKind {
    /// A SQLite database, its write-ahead log and its journal, in this order. Any single moment is consistent.
    Database,
    /// A file that is being appended to. Further growth does not invalidate the copy.
    AppendOnly,
    /// Any other file. It must stay unchanged for a whole round.
    Ordinary,
}

/// How a file differed from its copy, in order of severity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum FileChange {
    Nothing,
    Growth,
    Modified,
}

/// The temporary copy of one file.
pub(super) struct FileCopy {
    path: PathBuf,
    file: File,
    length: u64,
    /// The original's metadata from before the last round, or `None` if the original did not exist.
    pub(super) metadata: Option<Stat>,
    /// The file is too large to copy or compare, so only its size and modification time can reveal a change.
    is_reflink_only: bool,
}

/// The copies of files that belong together.
pub(super) struct StableCopies {
    pub(super) copies: Vec<FileCopy>,
    /// False if the files changed during every round.
    pub(super) is_consistent: bool,
}

impl FileCopy {
    /// Creates a reflink or an empty copy in the `scratch` folder. Fails if the disk has too little space for a copy.
    fn new(path: PathBuf, scratch: &Path, kind: CopyKind) -> io::Result<Self> {
        let size = lstat(&path).map_or(0, |metadata| metadata.len());
        let is_reflink_only = kind != CopyKind::Database && size > COPY_LIMIT;
        let file = match clone(&path, scratch) {
            Ok(reflink) => reflink,
            Err(error) if is_reflink_only => return Err(error),
            Err(_) => tempfile::tempfile_in(scratch)?,
        };
        let length = file.metadata()?.len();
        // A reflink has the original's length, so an empty file means that there is no reflink.
        let needs_full_copy = length == 0;
        // A full copy may take at most half of the free space.
        if needs_full_copy && potluck_sys::os::disk_space(scratch)?.free / 2 < size {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(Self { path, file, length, metadata: None, is_reflink_only })
    }

    /// Brings the copy up to date, and returns how the original differed from it.
    fn update(&mut self, scratch: &Path, stop: &AtomicBool) -> io::Result<FileChange> {
        let opened = lstat(&self.path).and_then(|metadata| Ok((open(&self.path)?, metadata)));
        let (source, metadata) = match opened {
            Ok(opened) => opened,
            Err(error) if error.kind() == io::ErrorKind::NotFound || is_missing_or_empty(&self.path) => {
                let has_vanished = self.metadata.take().is_some();
                return Ok(if has_vanished { FileChange::Modified } else { FileChange::Nothing });
            }
            Err(error) => return Err(error),
        };
        let is_first_update = self.metadata.is_none();
        let has_same_size_and_mtime = self
            .metadata
            .as_ref()
            .is_some_and(|previous| previous.len() == metadata.len() && previous.mtime_ns() == metadata.mtime_ns());
        self.metadata = Some(metadata);

        if !self.is_reflink_only {
            let change = self.copy_changed_blocks(source, stop)?;
            return Ok(if is_first_update { FileChange::Modified } else { change });
        }
        // A reflink is not compared, but made anew if the metadata shows a change.
        if has_same_size_and_mtime {
            return Ok(FileChange::Nothing);
        }
        self.file = clone(&self.path, scratch)?;
        Ok(FileChange::Modified)
    }

    /// Compares the copy with `source` block by block, and rewrites the blocks that differ.
    fn copy_changed_blocks(&mut self, mut source: BoundedReader, stop: &AtomicBool) -> io::Result<FileChange> {
        let mut change = FileChange::Nothing;
        let mut source_block = Vec::new();
        let mut copied_block = Vec::new();
        let mut offset = 0;
        while (&mut source).take(COMPARE_BLOCK_LEN as u64).read_to_end(&mut source_block)? > 0 {
            if stop.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::Interrupted.into());
            }
            // The copy may end before this block does.
            let copied_len = self.length.saturating_sub(offset).min(source_block.len() as u64);
            copied_block.resize(copied_len as usize, 0);
            self.file.read_exact_at(&mut copied_block, offset)?;
            if source_block != copied_block {
                let has_only_grown = source_block.starts_with(&copied_block);
                change = change.max(if has_only_grown { FileChange::Growth } else { FileChange::Modified });
                self.file.write_all_at(&source_block, offset)?;
            }
            offset += source_block.len() as u64;
            source_block.clear();
        }
        let has_shrunk = offset < self.length;
        self.length = offset;
        if has_shrunk {
            self.file.set_len(offset)?;
            change = FileChange::Modified;
        }
        Ok(change)
    }

    pub(super) fn open(self) -> io::Result<BoundedReader> {
        let metadata = self.file.metadata()?;
        let mut file = BoundedReader::new(self.file, &metadata);
        file.seek_to(0).map(|()| file)
    }
}

/// Returns whether a file is missing or empty. Failing to open such a file loses nothing.
pub(super) fn is_missing_or_empty(path: &Path) -> bool {
    lstat(path).map_or_else(|error| error.kind() == io::ErrorKind::NotFound, |metadata| metadata.len() == 0)
}

/// Reads the current header of a database's write-ahead log. Returns `None` if there is no such log, or if `copies` are
/// not those of a database.
fn wal_header(copies: &[FileCopy]) -> Option<Vec<u8>> {
    let [_database, wal, ..] = copies else { return None };
    let mut header = Vec::new();
    open(&wal.path).ok()?.take(WAL_HEADER_LEN).read_to_end(&mut header).ok()?;
    Some(header).filter(|header| header.len() as u64 == WAL_HEADER_LEN)
}

/// Updates all copies, and returns whether they are now consistent.
fn update_all(copies: &mut [FileCopy], kind: CopyKind, scratch: &Path, stop: &AtomicBool) -> io::Result<bool> {
    let header_before = wal_header(copies);
    let mut change = FileChange::Nothing;
    for copy in &mut *copies {
        change = change.max(copy.update(scratch, stop)?);
    }
    // Until SQLite restarts its write-ahead log, which changes the header, that log has every page that was written to
    // the database meanwhile. The copies are then consistent despite any change.
    let is_covered_by_wal = header_before.is_some() && header_before == wal_header(copies);
    let is_mere_append = kind == CopyKind::AppendOnly && change == FileChange::Growth;
    Ok(is_covered_by_wal || is_mere_append || change == FileChange::Nothing)
}

/// Copies the files, in as many rounds as needed. Returns `None` if no copy can be made, for example on a full disk.
pub(super) async fn make_stable_copies(
    session: &Session,
    paths: Vec<PathBuf>,
    kind: CopyKind,
    stop: &Arc<AtomicBool>,
) -> Result<Option<StableCopies>, SessionError> {
    let started_at = Instant::now();
    let scratch = session.folder().path();
    let folder = scratch.to_owned();
    let create_copies =
        move || paths.into_iter().map(|path| FileCopy::new(path, &folder, kind)).collect::<io::Result<Vec<_>>>();
    let mut result = session.blocking(create_copies).await?.map(|copies| StableCopies { copies, is_consistent: false });
    let mut round = 0;
    loop {
        let StableCopies { mut copies, is_consistent } = match result {
            Ok(latest) => latest,
            Err(error) => {
                tracing::debug!(%error, "no copy is made");
                return Ok(None);
            }
        };
        let may_retry = round < MAX_ROUNDS || (kind == CopyKind::Database && started_at.elapsed() < DATABASE_TIMEOUT);
        if is_consistent || !may_retry {
            return Ok(Some(StableCopies { copies, is_consistent }));
        }
        if round > 0 && kind != CopyKind::Database {
            tokio::time::sleep(QUIET_PERIOD).await;
        }
        let folder = scratch.to_owned();
        let stop = stop.clone();
        let work = move || {
            update_all(&mut copies, kind, &folder, &stop).map(|is_consistent| StableCopies { copies, is_consistent })
        };
        result = session.blocking(work).await?;
        round += 1;
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_copy_follows_its_file_and_distinguishes_growth_from_other_changes() {
        let folder = tempfile::tempdir().unwrap();
        let stop = AtomicBool::new(false);
        let path = folder.path().join("file");
        let long = vec![7; 2 * COMPARE_BLOCK_LEN + 5];
        let mut copy = FileCopy::new(path.clone(), folder.path(), CopyKind::AppendOnly).unwrap();
        let nothing = FileChange::Nothing;
        let growth = FileChange::Growth;
        let other = FileChange::Modified;
        let steps = [
            (&long[..9], other),
            (&long[..9], nothing),
            (&long, growth),
            (&long[..COMPARE_BLOCK_LEN], other),
            (b"x", other),
        ];
        for (bytes, expected) in steps {
            fs::write(&path, bytes).unwrap();
            assert!(copy.update(folder.path(), &stop).unwrap() == expected, "{} bytes", bytes.len());
        }
        assert_eq!(io::read_to_string(copy.open().unwrap()).unwrap(), "x");
    }
}
