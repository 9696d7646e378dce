//! Overwrites everything in the disk cache except the chunks that the caller names. Used after files have been erased
//! from the vault.
//!
//! The cache is a ring buffer of encrypted pages, with a hash table as its *index*. That index cannot find everything
//! that belongs to an erased file: its older versions, the surrounding ranges of its stripes, and pages whose index
//! slots have been reused. So the caller lists what stays instead.

use std::io;
use std::ops::Range;
use std::path::Path;

use super::files::{CacheFiles, WaitMode};
use super::read;
use crate::vault::pages::PageCipher;

/// An eviction in progress. It locks out all writers of the cache, and all its methods block.
pub(crate) struct Eviction {
    files: CacheFiles,
    /// The ranges of the data file that stay.
    kept: Vec<Range<u64>>,
}

impl Eviction {
    /// Locks the cache in this folder. Returns `None` if the cache is empty.
    pub(crate) fn begin(folder: &Path) -> io::Result<Option<Self>> {
        Ok(CacheFiles::lock_existing(folder)?.map(|files| Self { files, kept: Vec::new() }))
    }

    /// Keeps a chunk, if the cache has it. `cipher` holds the chunk's encryption key, and its label in the index.
    pub(crate) fn keep(&mut self, cipher: &PageCipher) {
        // The index still lists chunks that have been overwritten. Reading the first page detects that, because it is
        // overwritten first.
        if let Ok(Some((offset, len))) = self.files.find(cipher.label, WaitMode::Blocking)
            && let Ok(Some(_)) = read(&self.files, cipher, &(0..1), WaitMode::Blocking)
        {
            self.kept.push(offset..offset + PageCipher::sealed_len(len) as u64);
        }
    }

    /// Durably overwrites everything that was not kept.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.kept.sort_unstable_by_key(|range| range.start);
        self.files.zero_all_but(&self.kept)
    }
}
