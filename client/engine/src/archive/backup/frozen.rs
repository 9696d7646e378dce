//! Makes local copies of files that are in use, as they were at one moment.
//!
//! An upload may take hours, and a local copy takes seconds. Each round corrects the copies, and a round that finds
//! nothing to correct proves that the files held still. No lock is taken, so no program is held up. The copies have no
//! name, and vanish with the process.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use crate::archive::local::{Bounded, open};
use crate::os::files::clone;
use crate::os::metadata::{Stat, lstat};
use crate::os::{FileAt, FileMetadata};
use crate::session::{Session, SessionError};

/// Bytes that are compared at once.
const BLOCK: usize = 256 << 10;

/// An ordinary file must hold still for so long: a program may pause in the middle of saving it.
const STILLNESS: Duration = Duration::from_secs(1);

/// Rounds before a file counts as restless. A database gets as many more as fit into this time.
const ROUNDS: u32 = 4;
const DATABASE_DEADLINE: Duration = Duration::from_secs(20);

/// A larger file that is no database, such as the disk of a running virtual machine, is only cloned. Copying it
/// would take long.
const COPY_LIMIT: u64 = 4 << 30;

/// The length of a write-ahead log's header.
const WAL_HEADER: u64 = 32;

/// What makes a copy sound.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Nature {
    /// A SQLite database, its write-ahead log and its journal, in this order. Any one moment will do.
    Database,
    /// A file that has grown. It may go on growing.
    Log,
    Ordinary,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Change {
    Nothing,
    Growth,
    Other,
}

/// The copy of one file.
pub(super) struct Copy {
    path: PathBuf,
    file: File,
    length: u64,
    /// The original's, from before the last round; `None` if it was not there.
    pub(super) metadata: Option<Stat>,
    /// It is too large to be compared, so only its times can show a change.
    is_clone_only: bool,
}

pub(super) struct Frozen {
    pub(super) copies: Vec<Copy>,
    /// False if the files never held still.
    pub(super) is_sound: bool,
}

impl Copy {
    /// An empty copy in the `scratch` folder, or a clone. It fails if the disk has too little room for a copy.
    fn new(path: PathBuf, scratch: &Path, nature: Nature) -> io::Result<Self> {
        let size = lstat(&path).map_or(0, |metadata| metadata.len());
        let is_clone_only = nature != Nature::Database && size > COPY_LIMIT;
        let file = match clone(&path, scratch) {
            Err(_) if !is_clone_only => tempfile::tempfile_in(scratch)?,
            clone => clone?,
        };
        let length = file.metadata()?.len();
        if length == 0 && potluck_sys::os::disk_space(scratch)?.free / 2 < size {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(Self { path, file, length, metadata: None, is_clone_only })
    }

    /// Corrects the copy, and tells how it differed.
    fn update(&mut self, scratch: &Path, stop: &AtomicBool) -> io::Result<Change> {
        let opened = lstat(&self.path).and_then(|metadata| Ok((open(&self.path)?, metadata)));
        let (mut source, now) = match opened {
            Err(error) if error.kind() == io::ErrorKind::NotFound || is_void(&self.path) => {
                return Ok(self.metadata.take().map_or(Change::Nothing, |_| Change::Other));
            }
            opened => opened?,
        };
        let times = |metadata: &Stat| (metadata.len(), metadata.mtime_ns());
        let now_times = times(&now);
        let before = self.metadata.replace(now);
        if self.is_clone_only {
            if before.is_some_and(|before| times(&before) == now_times) {
                return Ok(Change::Nothing);
            }
            self.file = clone(&self.path, scratch)?;
            return Ok(Change::Other);
        }
        let mut change = if before.is_some() { Change::Nothing } else { Change::Other };
        let mut new = Vec::new();
        let mut old = Vec::new();
        let mut offset = 0;
        while (&mut source).take(BLOCK as u64).read_to_end(&mut new)? > 0 {
            if stop.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::Interrupted.into());
            }
            old.resize(self.length.saturating_sub(offset).min(new.len() as u64) as usize, 0);
            self.file.read_exact_at(&mut old, offset)?;
            if new != old {
                change = change.max(if new.starts_with(&old) { Change::Growth } else { Change::Other });
                self.file.write_all_at(&new, offset)?;
            }
            offset += new.len() as u64;
            new.clear();
        }
        if offset < std::mem::replace(&mut self.length, offset) {
            self.file.set_len(offset)?;
            change = Change::Other;
        }
        Ok(change)
    }

    pub(super) fn open(self) -> io::Result<Bounded> {
        let metadata = self.file.metadata()?;
        let mut file = Bounded::new(self.file, &metadata);
        file.seek_to(0).map(|()| file)
    }
}

/// Whether a file that cannot be opened is gone, or has nothing to read.
pub(super) fn is_void(path: &Path) -> bool {
    lstat(path).map_or_else(|error| error.kind() == io::ErrorKind::NotFound, |metadata| metadata.len() == 0)
}

fn wal_header(path: &Path) -> Option<Vec<u8>> {
    let mut header = Vec::new();
    open(path).ok()?.take(WAL_HEADER).read_to_end(&mut header).ok()?;
    Some(header).filter(|header| header.len() as u64 == WAL_HEADER)
}

/// Corrects all copies, and tells whether they are sound now.
fn round(copies: &mut [Copy], nature: Nature, scratch: &Path, stop: &AtomicBool) -> io::Result<bool> {
    let header = |copies: &[Copy]| wal_header(&copies.get(1)?.path);
    let before = header(copies);
    let mut change = Change::Nothing;
    for copy in &mut *copies {
        change = change.max(copy.update(scratch, stop)?);
    }
    // Until SQLite starts its log anew, the log has each page that was written to the database meanwhile.
    let is_covered_by_log = before.is_some() && before == header(copies);
    Ok(is_covered_by_log || change == Change::Nothing || (change, nature) == (Change::Growth, Nature::Log))
}

/// Copies the files. Returns `None` if that is not possible, as on a full disk.
pub(super) async fn freeze(
    session: &Session,
    paths: Vec<PathBuf>,
    nature: Nature,
    stop: &Arc<AtomicBool>,
) -> Result<Option<Frozen>, SessionError> {
    let begun = Instant::now();
    let scratch = session.folder().path();
    let folder = scratch.to_owned();
    let new = move || paths.into_iter().map(|path| Copy::new(path, &folder, nature)).collect::<io::Result<Vec<_>>>();
    let mut result = session.blocking(new).await?.map(|copies| Frozen { copies, is_sound: false });
    for number in 0.. {
        let has_time = number < ROUNDS || (nature == Nature::Database && begun.elapsed() < DATABASE_DEADLINE);
        let mut copies = match result {
            Ok(Frozen { copies, is_sound: false }) if has_time => copies,
            ended => return Ok(ended.inspect_err(|error| tracing::debug!(%error, "no copy is made")).ok()),
        };
        if number > 0 && nature != Nature::Database {
            tokio::time::sleep(STILLNESS).await;
        }
        let folder = scratch.to_owned();
        let stop = stop.clone();
        let work = move || round(&mut copies, nature, &folder, &stop).map(|is_sound| Frozen { copies, is_sound });
        result = session.blocking(work).await?;
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_copy_follows_its_file_and_tells_growth_from_other_changes() {
        let folder = tempfile::tempdir().unwrap();
        let stop = AtomicBool::new(false);
        let path = folder.path().join("file");
        let long = vec![7; 2 * BLOCK + 5];
        let mut copy = Copy::new(path.clone(), folder.path(), Nature::Log).unwrap();
        let nothing = Change::Nothing;
        let growth = Change::Growth;
        let other = Change::Other;
        let steps =
            [(&long[..9], other), (&long[..9], nothing), (&long, growth), (&long[..BLOCK], other), (b"x", other)];
        for (bytes, expected) in steps {
            fs::write(&path, bytes).unwrap();
            assert!(copy.update(folder.path(), &stop).unwrap() == expected, "{} bytes", bytes.len());
        }
        assert_eq!(io::read_to_string(copy.open().unwrap()).unwrap(), "x");
    }
}
