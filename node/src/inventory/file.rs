//! The inventory file: an append-only list of the stripes whose upload was acknowledged, as entries of fixed size.
//!
//! It lies outside the store, so it survives the loss of the store's disk. Appends are not synced, because peers have
//! the same stripes and pass them on after a restart. Layout: FORMAT.md, "Inventory".

use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

use potluck_proto::encoding::{Decoder, Encoder};
use potluck_sys::durable;

use super::ListedStripe;
use crate::store::VaultTag;

/// The file's name in the data directory. The spelling is historical.
const FILE: &str = "rolls";

/// The newest version of the format.
const VERSION: u16 = 1;
/// The size of the file's header, which holds only the version.
const HEADER_LEN: u64 = 2;

/// The size of an entry in bytes, including its checksum.
const ENTRY_LEN: usize = 56;
const CHECKSUM_LEN: usize = 4;

/// The number of entries that are read at once.
pub(crate) const ENTRIES_PER_PAGE: u64 = 4096;

/// One entry: the first eight bytes of a vault's id, and a stripe of that vault. The stripe has its id, its size, and a
/// live set number. Only a live set with a higher number can make the stripe garbage.
pub(crate) type FileEntry = (VaultTag, ListedStripe);

pub(super) struct InventoryFile {
    path: PathBuf,
    /// The number of entries, or `None` if the file has yet to be created.
    entry_count: Option<u64>,
    had_entries_at_open: bool,
}

/// Splits a range of entries into pages, newest first.
pub(crate) fn pages_newest_first(range: Range<u64>) -> impl DoubleEndedIterator<Item = Range<u64>> {
    let page_count = range.end.saturating_sub(range.start).div_ceil(ENTRIES_PER_PAGE);
    (0..page_count).map(move |page| {
        let end = range.end - page * ENTRIES_PER_PAGE;
        end.saturating_sub(ENTRIES_PER_PAGE).max(range.start)..end
    })
}

/// Returns the number of entries in the file at `path`, or `None` if it has another version of the format.
fn read_entry_count(path: &Path) -> io::Result<Option<u64>> {
    let mut file = File::open(path)?;
    let mut version = [0; HEADER_LEN as usize];
    file.read_exact(&mut version)?;
    let entry_count = (file.metadata()?.len() - HEADER_LEN) / ENTRY_LEN as u64;
    Ok((version == VERSION.to_le_bytes()).then_some(entry_count))
}

impl InventoryFile {
    /// Opens the file. If it cannot be read, the next write replaces it.
    pub(super) fn open(folder: &Path) -> Self {
        let path = folder.join(FILE);
        let entry_count = read_entry_count(&path).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, "the list of acknowledged stripes cannot be read: peers have it too");
            }
            None
        });
        Self { path, entry_count, had_entries_at_open: entry_count.is_some_and(|count| count > 0) }
    }

    /// Returns whether the file had entries when it was opened.
    pub(super) fn had_entries_at_open(&self) -> bool {
        self.had_entries_at_open
    }

    pub(super) fn len(&self) -> u64 {
        self.entry_count.unwrap_or(0)
    }

    /// Reads a range of entries, and returns those that are intact and whose vault is `wanted`.
    pub(super) fn read(&self, range: Range<u64>, wanted: &dyn Fn(VaultTag) -> bool) -> io::Result<Vec<FileEntry>> {
        let mut bytes = Vec::new();
        let count = range.end.min(self.len()).saturating_sub(range.start);
        if count > 0 {
            let mut file = File::open(&self.path)?;
            file.seek(SeekFrom::Start(HEADER_LEN + range.start * ENTRY_LEN as u64))?;
            bytes.reserve_exact(count as usize * ENTRY_LEN);
            file.take(count * ENTRY_LEN as u64).read_to_end(&mut bytes)?;
        }
        Ok(bytes.as_chunks::<ENTRY_LEN>().0.iter().filter_map(|entry| decode(entry, wanted)).collect())
    }

    /// Appends entries, and creates the file if necessary.
    pub(super) fn append(&mut self, entries: &[FileEntry]) -> io::Result<()> {
        match self.entry_count {
            None => durable::replace(&self.path, &[&VERSION.to_le_bytes(), &encode(entries)[..]].concat())?,
            Some(end) => {
                let mut file = durable::open(&self.path)?;
                // If somebody has deleted the file, it has just been created anew and lacks its header.
                if file.metadata()?.len() < HEADER_LEN {
                    file.write_all(&VERSION.to_le_bytes())?;
                }
                file.seek(SeekFrom::Start(HEADER_LEN + end * ENTRY_LEN as u64))?;
                file.write_all(&encode(entries))?;
            }
        }
        self.entry_count = Some(self.len() + entries.len() as u64);
        Ok(())
    }

    /// Rewrites the file. `retain` removes the entries of a page that are no longer needed.
    pub(super) fn rewrite(&mut self, retain: &dyn Fn(&mut Vec<FileEntry>)) -> io::Result<()> {
        let mut retained_count = 0;
        durable::replace_streaming(&self.path, |file| {
            let mut file = BufWriter::new(file);
            file.write_all(&VERSION.to_le_bytes())?;
            for page in pages_newest_first(0..self.len()).rev() {
                let mut entries = self.read(page, &|_| true)?;
                retain(&mut entries);
                retained_count += entries.len() as u64;
                file.write_all(&encode(&entries))?;
            }
            file.flush()
        })?;
        self.entry_count = Some(retained_count);
        Ok(())
    }
}

fn encode(entries: &[FileEntry]) -> Vec<u8> {
    let mut encoder = Encoder::new();
    for (vault, ListedStripe { stripe, live_set, bytes }) in entries {
        let entry_start = encoder.as_slice().len();
        encoder.raw(&vault.0).raw(stripe.as_bytes()).u64(*live_set).u32(*bytes);
        let checksum = blake3::hash(&encoder.as_slice()[entry_start..]);
        encoder.raw(&checksum.as_bytes()[..CHECKSUM_LEN]);
    }
    encoder.into_bytes()
}

/// Decodes one entry. Returns `None` if it is damaged, or if its vault is not `wanted`.
fn decode(entry: &[u8], wanted: &dyn Fn(VaultTag) -> bool) -> Option<FileEntry> {
    let (fields, checksum) = entry.split_at(ENTRY_LEN - CHECKSUM_LEN);
    let mut decoder = Decoder::new(fields);
    let vault = VaultTag(decoder.array("vault").ok()?);
    if !wanted(vault) {
        return None;
    }
    let stripe = decoder.id("stripe").ok()?;
    // "sweep" is the format's older name for the number of a live set.
    let live_set = decoder.u64("sweep").ok()?;
    let bytes = decoder.u32("bytes").ok()?;
    blake3::hash(fields).as_bytes().starts_with(checksum).then_some((vault, ListedStripe { stripe, live_set, bytes }))
}
