//! Overwrites everything in the disk cache that is not named as still needed.
//!
//! The index cannot find all that belongs to an erased file: its older versions, areas of stripes around it, and pages
//! whose slots have been reused. So the caller names what stays.

use std::io;
use std::ops::Range;
use std::path::Path;

use super::files::{Files, Wait};
use super::read;
use crate::vault::pages::Pages;

/// No process writes to the cache while this exists. All its calls block.
pub(crate) struct Eviction {
    files: Files,
    kept: Vec<Range<u64>>,
}

impl Eviction {
    /// `None` if the cache in this folder has nothing.
    pub(crate) fn begin(folder: &Path) -> io::Result<Option<Self>> {
        Ok(Files::lock_existing(folder)?.map(|files| Self { files, kept: Vec::new() }))
    }

    /// Keeps this plaintext, if the cache has it.
    pub(crate) fn keep(&mut self, pages: &Pages) {
        // The index still names plaintexts that others have replaced. The first page is the first to be overwritten.
        if let Ok(Some((offset, len))) = self.files.find(pages.label, Wait::Yes)
            && let Ok(Some(_)) = read(&self.files, pages, &(0..1), Wait::Yes)
        {
            self.kept.push(offset..offset + Pages::sealed_len(len) as u64);
        }
    }

    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.kept.sort_unstable_by_key(|range| range.start);
        self.files.zero_all_but(&self.kept)
    }
}
