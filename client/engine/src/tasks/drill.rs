//! Implements `potluck drill`, a restore test: restores random files of the latest snapshot, compares them with their
//! local originals, and estimates how long a full restore would take.
//!
//! It writes only into a temporary folder, one file at a time.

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
use crate::vault::entry::{Entry, EntryKind};

/// Below this sample size, round trips dominate, so the measured speed does not predict a full restore.
const MIN_BYTES_FOR_ESTIMATE: u64 = 16 << 20;

/// A planned restore test: a random sample of one snapshot's files.
pub struct Drill {
    /// The snapshot from which the sample was taken.
    pub snapshot: ListedSnapshot,
    reader: Reader,
    sample: Vec<(Bytes, Entry)>,
}

/// The outcome of a drill.
#[derive(Debug, Clone, Default, Serialize)]
pub struct DrillReport {
    /// The snapshot's id.
    pub(crate) snapshot: String,
    /// The number of restored files.
    pub files: u64,
    /// The total size of the restored files.
    pub bytes: u64,
    /// The number of restored files that have an unchanged original on this computer.
    pub compared: u64,
    /// The number of compared files that differ from their original.
    pub different: u64,
    /// The number of files that could not be restored.
    pub unreadable: u64,
    /// How long the whole drill took.
    pub seconds: f64,
    /// The estimated time to restore the whole snapshot, if the sample is large enough for an estimate.
    pub seconds_for_all: Option<f64>,
}

impl DrillReport {
    /// Returns the exit code for this outcome.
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
    /// Picks up to `files` random files of at most `largest` bytes each.
    pub async fn plan(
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
                snapshot: human::short_id(&snapshot.id).into(),
                largest: ByteSize(largest),
            });
        }
        Ok(Self { snapshot, reader, sample })
    }

    /// Returns the total size of the sampled files.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.sample.iter().map(|(_, entry)| entry.size).sum()
    }

    /// Restores each file into a temporary folder in `scratch`, compares it and deletes it. The reported duration is
    /// measured from `started`.
    pub async fn run(
        &self,
        session: &Session,
        home: &Home,
        scratch: &Path,
        started: Instant,
        observer: &dyn Observer,
    ) -> Result<DrillReport, TaskError> {
        let folder = tempfile::tempdir_in(scratch)?;
        let restored_path = &folder.path().join("file");
        let mut restore_time = Duration::ZERO;
        let mut report = DrillReport { snapshot: self.snapshot.id.clone(), ..DrillReport::default() };
        for (key, entry) in &self.sample {
            // A SQLite journal that was restored with an earlier sample may still be in the folder.
            let options = RestoreOptions { overwrite: true, ..RestoreOptions::default() };
            let started = Instant::now();
            let restore = Restore { session, reader: &self.reader, home, options, reporter: observer };
            // The copy must be readable, whatever the original's mode is.
            match restore.restore_entry(key.clone(), Entry { mode: 0o600, ..entry.clone() }, restored_path).await {
                Ok(stats) if stats.files > 0 => restore_time += started.elapsed(),
                Err(error) if error.is_disk_full() => return Err(TaskError::ScratchDiskFull(error.into())),
                failed => {
                    observer.notice(Notice::NotRestored { key, why: failed.err() });
                    report.unreadable += 1;
                    continue;
                }
            }
            report.files += 1;
            report.bytes += entry.size;
            if let Some(original) = unchanged_original(key, entry).and_then(|path| hash(&path).ok()) {
                report.compared += 1;
                if original != hash(restored_path)? {
                    observer.notice(Notice::DrillMismatch(key));
                    report.different += 1;
                }
            }
            fs::remove_file(restored_path)?;
        }

        let scale = self.snapshot.snapshot.size() as f64 / report.bytes as f64;
        let seconds_for_all = (report.bytes >= MIN_BYTES_FOR_ESTIMATE).then_some(restore_time.as_secs_f64() * scale);
        Ok(DrillReport { seconds: started.elapsed().as_secs_f64(), seconds_for_all, ..report })
    }
}

/// Picks up to `count` non-empty files uniformly at random (reservoir sampling).
async fn sample(reader: &Reader, count: usize, largest: u64) -> Result<Vec<(Bytes, Entry)>, SessionError> {
    let mut scan = reader.scan(Bytes::new());
    let mut drawn = Vec::new();
    let mut seen = 0;
    while let Some((key, entry)) = scan.next().await? {
        if entry.kind == EntryKind::File && (1..=largest).contains(&entry.size) {
            seen += 1;
            if drawn.len() < count {
                drawn.push((key, entry));
            } else if let Some(slot) = drawn.get_mut(rand::random_range(0..seen)) {
                *slot = (key, entry);
            }
        }
    }
    Ok(drawn)
}

/// Returns the path of the entry's local original, if its size and modification time are unchanged.
fn unchanged_original(key: &[u8], entry: &Entry) -> Option<PathBuf> {
    let path = names::local(key)?;
    let found = path.symlink_metadata().ok().filter(|found| !found.is_placeholder())?;
    (found.is_file() && found.len() == entry.size && found.mtime_ns() == entry.mtime_ns).then_some(path)
}

fn hash(path: &Path) -> std::io::Result<blake3::Hash> {
    tokio::task::block_in_place(|| Ok(blake3::Hasher::new().update_reader(File::open(path)?)?.finalize()))
}
