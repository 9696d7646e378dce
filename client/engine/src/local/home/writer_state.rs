//! The small binary files in a vault's folder that concern its version vector. Each writer's counter ensures that no
//! value is used twice, and the newest state that this device has seen reveals a rollback. Each file has a format
//! version and a checksum.
//!
//! Several processes on one computer may write to a vault at once. Each takes a *seat*: a numbered, locked slot with a
//! counter of its own. So no two processes use the same entry of the version vector.

use std::fs::{File, TryLockError};
use std::io;

use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::head::VersionVector;
use potluck_sys::durable;

use super::{COUNTER, HomeError, SEEN, VaultFolder, damaged, io_at, is_full};
use crate::os::FileAt;

/// The file that a writer locks while it has a seat.
const LOCK: &str = "lock";

/// The file that is locked while `SEEN` is updated.
const SEEN_LOCK: &str = "seen.lock";

/// Newest format version of the small binary files.
const STATE_VERSION: u16 = 1;

/// The length of the checksum at the end of each file, in bytes.
const CHECKSUM_LEN: usize = 16;

/// The most concurrent writers per vault on this computer. Each acts like a separate device.
pub(crate) const MAX_WRITER_SEATS: usize = 8;

/// A device's entry in version vectors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WriterCounter {
    /// The number that identifies the writer in version vectors.
    pub(crate) writer_number: u64,
    /// The last counter value that the writer may have sent.
    pub(crate) counter: u64,
    /// Whether every head that was sent has been acknowledged, so that none is in flight or stranded on too few
    /// replicas.
    pub(crate) is_all_acknowledged: bool,
}

/// The newest state that this device has seen. It is used to detect a rollback of the vault.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SeenState {
    /// Its version vector.
    pub(crate) vector: VersionVector,
    /// When it was committed, milliseconds since 1970, by its writer's clock.
    pub(crate) committed_ms: u64,
}

/// A writer's exclusive slot, with its own counter.
#[derive(Debug)]
pub(crate) struct WriterSeat {
    folder: VaultFolder,
    seat_index: usize,
    _lock: File,
}

impl WriterSeat {
    /// Returns the saved counter, or `None` if it is missing or damaged. The writer then picks a new writer number.
    pub(crate) fn counter(&self) -> Result<Option<WriterCounter>, HomeError> {
        Ok(self
            .folder
            .read(&seat_file_name(COUNTER, self.seat_index))?
            .and_then(|bytes| decode_checked(&bytes, decode_counter).ok()))
    }

    /// Saves the counter. It is durable when this returns.
    pub(crate) fn set_counter(&self, counter: &WriterCounter) -> Result<(), HomeError> {
        let mut encoder = Encoder::new();
        encoder
            .u16(STATE_VERSION)
            .u64(counter.writer_number)
            .u64(counter.counter)
            .u8(counter.is_all_acknowledged.into());
        let file = seat_file_name(COUNTER, self.seat_index);
        let bytes = with_checksum(encoder);
        match self.folder.replace(&file, &bytes) {
            Err(error) if is_tolerated_full_disk(&self.folder, &error) => {
                // The disk is full, so overwrite the file in place: its length does not change. If it ends up torn or
                // missing, the next writer picks a new writer number.
                let path = self.folder.path.join(file);
                match File::options().write(true).open(&path) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                    old => old.and_then(|old| old.write_all_at(&bytes, 0).and_then(|()| durable::sync_data(&old))),
                }
                .map_err(io_at(&path))
            }
            replaced => replaced,
        }
    }

    /// See [`VaultFolder::reset_chunk_index`].
    pub(crate) fn reset_chunk_index(&self) -> Result<(), HomeError> {
        self.folder.reset_chunk_index()
    }
}

/// Returns the name of a per-seat file.
pub(super) fn seat_file_name(file: &str, seat_index: usize) -> String {
    if seat_index == 0 { file.into() } else { format!("{file}.{seat_index}") }
}

impl VaultFolder {
    /// Takes the first free seat out of `seat_count`, or fails with [`HomeError::Busy`].
    pub(crate) fn seat(&self, seat_count: usize) -> Result<WriterSeat, HomeError> {
        for seat_index in 0..seat_count {
            let path = self.path.join(seat_file_name(LOCK, seat_index));
            let file = durable::open(&path).map_err(io_at(&path))?;
            match file.try_lock() {
                Ok(()) => return Ok(WriterSeat { folder: self.clone(), seat_index, _lock: file }),
                Err(TryLockError::WouldBlock) => {}
                Err(TryLockError::Error(source)) => return Err(HomeError::Io { path, source }),
            }
        }
        Err(HomeError::Busy(self.name.clone()))
    }

    /// Returns whether this device has ever written to the vault from this folder.
    pub(crate) fn has_written(&self) -> bool {
        self.path.join(COUNTER).is_file()
    }

    /// Locks the `seen` file against other local processes, which also update it. Dropping the file unlocks it.
    pub(crate) fn lock_seen(&self) -> Result<File, HomeError> {
        let path = self.path.join(SEEN_LOCK);
        let file = durable::open(&path).map_err(io_at(&path))?;
        file.lock().map_err(io_at(&path))?;
        Ok(file)
    }

    /// Returns the newest state seen. Damage is an error, because it could hide the rollback that this file guards
    /// against.
    pub(crate) fn seen(&self) -> Result<SeenState, HomeError> {
        let Some(bytes) = self.read(SEEN)? else { return Ok(SeenState::default()) };
        decode_checked(&bytes, decode_seen).map_err(|error| damaged(self, SEEN, error))
    }

    pub(crate) fn set_seen(&self, seen: &SeenState) -> Result<(), HomeError> {
        let mut encoder = Encoder::new();
        encoder.u16(STATE_VERSION).u64(seen.committed_ms);
        seen.vector.encode(&mut encoder);
        match self.replace(SEEN, &with_checksum(encoder)) {
            // At worst, a rollback is detected later.
            Err(error) if is_tolerated_full_disk(self, &error) => Ok(()),
            result => result,
        }
    }
}

/// Returns whether the error is a full disk, and the folder is set to tolerate that.
fn is_tolerated_full_disk(folder: &VaultFolder, error: &HomeError) -> bool {
    folder.tolerate_full_disk && matches!(error, HomeError::Io { source, .. } if is_full(source))
}

/// Appends a truncated BLAKE3 checksum.
fn with_checksum(encoder: Encoder) -> Vec<u8> {
    let mut bytes = encoder.into_bytes();
    let sum = blake3::hash(&bytes);
    bytes.extend_from_slice(&sum.as_bytes()[..CHECKSUM_LEN]);
    bytes
}

/// Verifies the checksum and the version of a state file, and decodes the rest with `read`.
fn decode_checked<T>(
    bytes: &[u8],
    read: impl FnOnce(&mut Decoder<'_>) -> Result<T, DecodeError>,
) -> Result<T, DecodeError> {
    let damaged = DecodeError::Invalid { field: "checksum", why: "does not match" };
    let split = bytes.len().checked_sub(CHECKSUM_LEN).ok_or_else(|| damaged.clone())?;
    let (body, sum) = bytes.split_at(split);
    if blake3::hash(body).as_bytes()[..CHECKSUM_LEN] != *sum {
        return Err(damaged);
    }
    let mut decoder = Decoder::new(body);
    decoder.version("state file", STATE_VERSION)?;
    let value = read(&mut decoder)?;
    decoder.finish()?;
    Ok(value)
}

fn decode_counter(decoder: &mut Decoder<'_>) -> Result<WriterCounter, DecodeError> {
    let writer_number = decoder.u64("device number")?;
    let counter = decoder.u64("counter")?;
    Ok(WriterCounter { writer_number, counter, is_all_acknowledged: decoder.u8("clean")? == 1 })
}

fn decode_seen(decoder: &mut Decoder<'_>) -> Result<SeenState, DecodeError> {
    let committed_ms = decoder.u64("committed")?;
    Ok(SeenState { vector: VersionVector::decode(decoder)?, committed_ms })
}
