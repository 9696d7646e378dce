//! The file that holds the *generation* of a device's deduplication index: a random value from which the index's
//! encryption keys are derived.
//!
//! The index says which chunks the cluster already has. When that can no longer be trusted, because chunks may be gone,
//! deleting this small file makes the whole index unreadable at once.
//!
//! The file has a magic number and then the generation. Up to version 0.3 it was the index itself.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use potluck_proto::id::DeviceId;
use potluck_sys::durable;

use super::{GENERATION_FILE, HomeError, MAX_WRITER_SEATS, VaultFolder, io_at, main_device_dir};
use crate::local::catalog::chunks::ChunkIndexIdentity;
use crate::local::migration;
use crate::os::FileAt;

const GENERATION_MAGIC: &[u8; 8] = b"potgener";
const GENERATION_LEN: usize = 32;

/// Reads the generation. Returns `None` if the file is missing, unreadable or in the old format.
fn read_generation(path: &Path) -> Option<[u8; GENERATION_LEN]> {
    let mut contents = [0; GENERATION_MAGIC.len() + GENERATION_LEN];
    File::open(path).ok()?.read_exact_at(&mut contents, 0).ok()?;
    contents.strip_prefix(GENERATION_MAGIC)?.try_into().ok()
}

impl VaultFolder {
    /// Returns the identity of this device's chunk index. If it has none yet, `random_generation` supplies a new
    /// generation.
    pub(crate) fn chunk_index_identity(
        &self,
        device: DeviceId,
        random_generation: impl FnOnce() -> [u8; 32],
    ) -> Result<ChunkIndexIdentity, HomeError> {
        // Two processes must not each create a generation. This file has no lock of its own, so use that of `seen`,
        // another file in the device's folder.
        let _lock = self.lock_seen()?;
        let generation = match read_generation(&self.path.join(GENERATION_FILE)) {
            Some(generation) => generation,
            None => {
                self.reset_chunk_index()?;
                let generation = random_generation();
                self.replace(GENERATION_FILE, &[&GENERATION_MAGIC[..], &generation].concat())?;
                generation
            }
        };
        // Only the folder of the device for nightly backups lies inside another device's folder.
        let is_nightly = main_device_dir(self).is_some();
        Ok(ChunkIndexIdentity { device, is_nightly, generation })
    }

    /// Makes this device's chunk index unreadable by deleting its generation, and deletes the indexes of older
    /// versions. A writer that has the index open keeps using it.
    pub(crate) fn reset_chunk_index(&self) -> Result<(), HomeError> {
        remove_durably(&self.path.join(GENERATION_FILE))?;
        for old_index in migration::numbered_chunk_indexes(&self.path, MAX_WRITER_SEATS) {
            remove_durably(&old_index)?;
        }
        Ok(())
    }
}

/// Deletes a file if it exists, and syncs the deletion. An index that came back after a power cut would name chunks
/// that are gone.
fn remove_durably(path: &Path) -> Result<(), HomeError> {
    match fs::remove_file(path) {
        Ok(()) => durable::sync_name(path).map_err(io_at(path)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(io_at(path)(error)),
    }
}
