//! The *ledger* of a lost computer's recovery: a local file that lists which of the backup's files have already been
//! found on this computer, and where. Each such record is a *sighting*.
//!
//! With it, the user can edit or delete restored files while the recovery continues. Losing the ledger is safe: the
//! recovery then reads files again, and restores the deleted ones again. Layout: LOCAL-STATE.md, "Recovery".

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use potluck_sys::durable;
use tokio::time::Instant;

use crate::archive::FileError;
use crate::local::home::VaultFolder;

const FILE: &str = "recovery.ledger";

/// The time between two saves during a long comparison.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// Identifies a file where its full path would take too much memory. In the ledger, it is the hash of a file's key and
/// version, of a folder's local path, or of a Git repository's version.
pub(super) type ShortHash = [u8; 8];

pub(super) fn short_hash(bytes: &[u8]) -> ShortHash {
    let hash = blake3::hash(bytes);
    std::array::from_fn(|at| hash.as_bytes()[at])
}

/// Where a comparison has found one version of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileLocation {
    /// It is at its own path.
    InPlace = 0,
    /// Its own path was occupied, so it was restored into a separate folder.
    Aside = 1,
    /// A different file was found. A matching size and time then prove nothing.
    DifferentFile = 2,
}

/// The ledger in memory. It has at most one record for each entry of the plan's snapshots.
pub(super) struct RecoveryLedger {
    path: PathBuf,
    id: u64,
    sightings: HashMap<ShortHash, FileLocation>,
    unsaved_since: Option<Instant>,
}

impl RecoveryLedger {
    /// Loads the ledger. A file with another `id` belongs to an earlier recovery, and counts as empty.
    pub(super) fn open(vault: &VaultFolder, id: u64) -> io::Result<Self> {
        let path = vault.path().join(FILE);
        let bytes = durable::read(&path)?.unwrap_or_default();
        // The file has the id, and then records of an 8-byte hash and a 1-byte `FileLocation`.
        let (records, _) = bytes.strip_prefix(&id.to_le_bytes()).unwrap_or_default().as_chunks::<9>();
        let sightings = records.iter().map(|&[file_hash @ .., code]| match code {
            0 => (file_hash, FileLocation::InPlace),
            1 => (file_hash, FileLocation::Aside),
            _ => (file_hash, FileLocation::DifferentFile),
        });
        Ok(Self { path, id, sightings: sightings.collect(), unsaved_since: None })
    }

    pub(super) fn get(&self, file_hash: ShortHash) -> Option<FileLocation> {
        self.sightings.get(&file_hash).copied()
    }

    /// Records where a file was found. `None` removes its record.
    pub(super) fn set(&mut self, file_hash: ShortHash, sighting: Option<FileLocation>) {
        let before = match sighting {
            Some(sighting) => self.sightings.insert(file_hash, sighting),
            None => self.sightings.remove(&file_hash),
        };
        if before != sighting {
            self.unsaved_since.get_or_insert_with(Instant::now);
        }
    }

    pub(super) fn save_if_due(&mut self) -> Result<(), FileError> {
        if self.unsaved_since.is_some_and(|since| since.elapsed() >= SAVE_INTERVAL) { self.save() } else { Ok(()) }
    }

    pub(super) fn save(&mut self) -> Result<(), FileError> {
        if self.unsaved_since.take().is_none() {
            return Ok(());
        }
        let records =
            self.sightings.iter().flat_map(|(file_hash, sighting)| file_hash.iter().copied().chain([*sighting as u8]));
        let bytes = Vec::from_iter(self.id.to_le_bytes().into_iter().chain(records));
        durable::replace(&self.path, &bytes).map_err(|error| FileError::Write(self.path.clone(), error))
    }
}
