//! Restores some random files of the latest snapshot, compares them with their originals, and measures the speed.
//!
//! It writes only into a scratch folder, one file at a time.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use potluck_proto::human::ByteSize;
use serde::Serialize;

use super::selection::pick;
use super::{Notice, Observer, TaskError};
use crate::archive::{Restore, RestoreOptions, readable_snapshots};
use crate::exit::ExitCode;
use crate::human;
use crate::local::home::Home;
use crate::os::{FileMetadata, names};
use crate::session::{ListedSnapshot, Reader, Session, SessionError, State};
use crate::vault::entry::{Entry, Kind};

/// With fewer bytes, round trips take most of the time, and the speed says nothing about a whole restore.
const TELLING: u64 = 16 << 20;

/// The files that a drill has drawn.
pub struct Drill {
    /// The snapshot that has them.
    pub snapshot: ListedSnapshot,
    reader: Reader,
    sample: Vec<(Bytes, Entry)>,
}

/// The outcome of a drill.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Drilled {
    /// The snapshot's id.
    pub snapshot: String,
    /// The files that came back.
    pub files: u64,
    /// Their size.
    pub bytes: u64,
    /// Those of them that have an unchanged original on this machine.
    pub compared: u64,
    /// Those that differ from it.
    pub different: u64,
    /// The files that did not come back.
    pub unreadable: u64,
    /// How long the whole drill took.
    pub seconds: f64,
    /// How long the whole snapshot would take, if the sample is large enough to tell.
    pub seconds_for_all: Option<f64>,
}

impl Drilled {
    /// How the drill has ended.
    #[must_use]
    pub fn exit(&self) -> ExitCode {
        match (self.different, self.unreadable) {
            (0, 0) => ExitCode::Success,
            (0, _) => ExitCode::Unavailable,
            _ => ExitCode::Damaged,
        }
    }
}

impl Drill {
    /// Draws up to `files` files of at most `largest` bytes each.
    pub async fn draw(
        session: &Session,
        state: &State,
        files: usize,
        largest: u64,
        observer: &dyn Observer,
    ) -> Result<Self, TaskError> {
        let all = readable_snapshots(session, state, observer).await?;
        let snapshot = pick(observer, session, &all, "latest")?.clone();
        let reader = session.reader(&state.at(&snapshot.snapshot));
        let sample = sample(&reader, files, largest).await?;
        if sample.is_empty() {
            return Err(TaskError::NoSample {
                snapshot: human::short(&snapshot.id).into(),
                largest: ByteSize(largest),
            });
        }
        Ok(Self { snapshot, reader, sample })
    }

    /// The size of the files.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.sample.iter().map(|(_, entry)| entry.size).sum()
    }

    /// Restores each file into a new folder in `scratch`, and removes it again. The time counts from `begun`.
    pub async fn run(
        &self,
        session: &Session,
        home: &Home,
        scratch: &Path,
        begun: Instant,
        observer: &dyn Observer,
    ) -> Result<Drilled, TaskError> {
        let folder = tempfile::tempdir_in(scratch)?;
        let place = &folder.path().join("file");
        let mut fetching = Duration::ZERO;
        let mut tally = Drilled { snapshot: self.snapshot.id.clone(), ..Drilled::default() };
        for (key, entry) in &self.sample {
            // The journal of an earlier sample may still be in the folder.
            let options = RestoreOptions { overwrite: true, ..RestoreOptions::default() };
            let begun = Instant::now();
            let restore = Restore { session, reader: &self.reader, home, options, reporter: observer };
            // The copy must be readable, whatever the original's mode is.
            match restore.get(key.clone(), Entry { mode: 0o600, ..entry.clone() }, place).await {
                Ok(stats) if stats.files > 0 => fetching += begun.elapsed(),
                Err(error) if error.is_disk_full() => return Err(TaskError::NoScratchRoom(error.into())),
                failed => {
                    observer.notice(Notice::NotRestored { key, why: failed.err() });
                    tally.unreadable += 1;
                    continue;
                }
            }
            (tally.files, tally.bytes) = (tally.files + 1, tally.bytes + entry.size);
            if let Some(original) = unchanged(key, entry).and_then(|path| hash(&path).ok()) {
                tally.compared += 1;
                if original != hash(place)? {
                    observer.notice(Notice::Differs(key));
                    tally.different += 1;
                }
            }
            fs::remove_file(place)?;
        }
        let scale = self.snapshot.snapshot.size() as f64 / tally.bytes as f64;
        let seconds_for_all = (tally.bytes >= TELLING).then_some(fetching.as_secs_f64() * scale);
        Ok(Drilled { seconds: begun.elapsed().as_secs_f64(), seconds_for_all, ..tally })
    }
}

/// Draws files that are not empty, each with the same chance (reservoir sampling).
async fn sample(reader: &Reader, count: usize, largest: u64) -> Result<Vec<(Bytes, Entry)>, SessionError> {
    let mut scan = reader.scan(Bytes::new());
    let mut drawn = Vec::new();
    let mut seen = 0;
    while let Some((key, entry)) = scan.next().await? {
        if entry.kind == Kind::File && (1..=largest).contains(&entry.size) {
            seen += 1;
            if drawn.len() < count {
                drawn.push((key, entry));
            } else if let Some(place) = drawn.get_mut(rand::random_range(0..seen)) {
                *place = (key, entry);
            }
        }
    }
    Ok(drawn)
}

/// The local file of which this is the backup, if its size and time are still the same.
fn unchanged(key: &[u8], entry: &Entry) -> Option<PathBuf> {
    let path = names::local(key)?;
    let found = path.symlink_metadata().ok().filter(|found| !found.is_placeholder())?;
    (found.is_file() && found.len() == entry.size && found.mtime_ns() == entry.mtime_ns).then_some(path)
}

fn hash(path: &Path) -> std::io::Result<blake3::Hash> {
    tokio::task::block_in_place(|| Ok(blake3::Hasher::new().update_reader(File::open(path)?)?.finalize()))
}
