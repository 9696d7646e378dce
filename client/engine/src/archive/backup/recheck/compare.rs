//! Compares a local file with a stored version, chunk by chunk.
//!
//! A chunk's id is a keyed hash of its bytes, so the comparison hashes the local bytes and downloads no file content.
//! Only to classify a difference is that one chunk downloaded. A *metadata editor* is a program that changes the tags
//! inside a file, such as a photo's rating.

use std::io::{self, Read};
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::evidence::{WINDOW_LEN, is_amid_compressed_data};
use crate::archive::backup::Backup;
use crate::archive::local::open;
use crate::archive::walk::WalkEntry;
use crate::os::BAD_SECTOR;
use crate::session::{Reader, SessionError};
use crate::vault::chunker::CHUNK_MAX;
use crate::vault::content::{FilePart, FileParts};
use crate::vault::entry::Entry;
use crate::vault::seal;

/// This many bytes at the start of a file identify its format. No metadata editor changes them.
const MAGIC_LEN: u64 = 2;

/// How much of a file is compared.
#[derive(Clone, Copy)]
pub(super) enum CompareExtent {
    /// The one chunk that contains this offset.
    ChunkAt(u64),
    /// The chunk that contains the offset `start`, and the following ones until the time is up.
    Timed {
        start: u64,
        time_limit: Duration,
    },
    WholeFile,
}

/// How a comparison of chunks ended. All offsets are chunk boundaries of the stored version.
pub(super) enum ChunkComparison {
    /// No difference was found before this offset.
    SameUntil(u64),
    /// The chunk at `offset` differs, and has the bytes `local` on the disk.
    Differs { offset: u64, local: Vec<u8> },
    /// The disk cannot read the chunk at this offset.
    BadSector(u64),
}

/// The stored bytes of a chunk that differs, with up to `WINDOW_LEN` bytes of context on either side.
pub(super) struct StoredChunk {
    /// The chunk's offset in the file.
    offset: u64,
    bytes: Bytes,
    /// The chunk's offset in `bytes`.
    start: usize,
}

impl StoredChunk {
    pub(super) async fn read(reader: &Reader, entry: &Entry, offset: u64, len: usize) -> Result<Self, SessionError> {
        let from = offset.saturating_sub(WINDOW_LEN as u64);
        let start = (offset - from) as usize;
        let bytes = reader.open(entry.clone()).read_at(from, start + len + WINDOW_LEN).await?;
        Ok(Self { offset, bytes, start })
    }

    pub(super) fn chunk(&self) -> &[u8] {
        self.bytes.get(self.start..).unwrap_or_default()
    }

    /// Returns whether the first difference is in a place where no metadata editor writes.
    pub(super) fn looks_like_damage(&self, local: &[u8]) -> bool {
        let Some(index) = self.chunk().iter().zip(local).position(|(old, new)| old != new) else { return false };
        self.offset + (index as u64) < MAGIC_LEN || is_amid_compressed_data(&self.bytes, self.start + index)
    }
}

/// Compares a `file` with its `stored` entry in the snapshot that `reader` reads. Returns `None` if either side cannot
/// be read now. It ends early if the `backup` is stopped.
pub(super) async fn compare(
    backup: &Backup<'_>,
    reader: &Reader,
    file: &WalkEntry,
    stored: &Entry,
    extent: CompareExtent,
) -> Option<ChunkComparison> {
    let (start, time_limit) = match extent {
        CompareExtent::ChunkAt(offset) => (offset, Duration::ZERO),
        CompareExtent::Timed { start, time_limit } => (start, time_limit),
        CompareExtent::WholeFile => (0, Duration::MAX),
    };
    let started_at = Instant::now();
    let mut handle = open(file.read_path()).ok()?;
    let mut offset = start.min(stored.size);
    let mut parts = FileParts::new(stored, offset..stored.size);
    let mut local = Vec::new();
    while let Some(part) = parts.next(reader, reader.keys()).await.ok()? {
        match &part {
            FilePart::Inline(bytes) => local.resize(bytes.len(), 0),
            FilePart::Chunk { chunk, from, .. } => {
                // Go back to the start of the chunk, since only whole chunks can be hashed.
                offset = offset.checked_sub(*from as u64)?;
                local.resize(usize::try_from(chunk.size).ok().filter(|len| *len <= CHUNK_MAX)?, 0);
            }
        }
        if let Err(error) = handle.seek_to(offset).and_then(|()| handle.read_exact(&mut local)) {
            return is_bad_sector(&error).then_some(ChunkComparison::BadSector(offset));
        }
        let is_same = match &part {
            FilePart::Inline(bytes) => *bytes == local,
            FilePart::Chunk { chunk, .. } => chunk.id == seal::chunk_id(reader.keys(), &local),
        };
        if !is_same {
            return Some(ChunkComparison::Differs { offset, local });
        }
        offset += local.len() as u64;
        if started_at.elapsed() >= time_limit || backup.stop.load(Ordering::Relaxed) {
            break;
        }
        tokio::task::yield_now().await;
    }
    Some(ChunkComparison::SameUntil(offset))
}

fn is_bad_sector(error: &io::Error) -> bool {
    error.raw_os_error() == Some(BAD_SECTOR)
}
