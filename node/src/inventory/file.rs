//! The inventory file: an append-only list of the stripes whose upload was acknowledged, as entries of fixed size
//! ("lines").
//!
//! It lies outside the store, so it survives the loss of the store's disk. Appends are not synced, because peers have
//! the same stripes and pass them on after a restart. Layout: FORMAT.md, "Inventory".

use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

use potluck_proto::encoding::{Decoder, Encoder};
use potluck_sys::durable;

use super::EnrolledStripe;
use crate::store::VaultTag;

/// Its name in the data folder.
const FILE: &str = "rolls";

/// The newest version of the format.
const VERSION: u16 = 1;
/// The size of the file's header, which holds only the version.
const HEADER_LEN: u64 = 2;

/// The size of an entry in bytes, including its checksum.
const ENTRY_LEN: usize = 56;
const CHECKSUM_LEN: usize = 4;

/// The number of entries that are read at once.
pub(crate) const PAGE: u64 = 4096;

/// One entry of the file.
pub(crate) type FileEntry = (VaultTag, EnrolledStripe);

pub(super) struct InventoryFile {
    path: PathBuf,
    /// The number of entries, or `None` if the file has yet to be created.
    lines: Option<u64>,
    was_there: bool,
}

/// Splits a range of entries into pages, newest first.
pub(crate) fn pages(lines: Range<u64>) -> impl DoubleEndedIterator<Item = Range<u64>> {
    let pages = (lines.end.saturating_sub(lines.start)).div_ceil(PAGE);
    (0..pages).map(move |page| lines.end - page * PAGE).map(move |end| end.saturating_sub(PAGE).max(lines.start)..end)
}

impl InventoryFile {
    /// Opens the file. If it cannot be read, the next write replaces it.
    pub(super) fn open(folder: &Path) -> Self {
        let path = folder.join(FILE);
        let lines = File::open(&path).and_then(|mut file| {
            let mut version = [0; HEADER_LEN as usize];
            file.read_exact(&mut version)?;
            Ok((version == VERSION.to_le_bytes()).then_some((file.metadata()?.len() - HEADER_LEN) / ENTRY_LEN as u64))
        });
        if let Some(error) = lines.as_ref().err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
            tracing::warn!(%error, "the list of acknowledged stripes cannot be read: peers have it too");
        }
        let lines = lines.ok().flatten();
        Self { path, lines, was_there: lines > Some(0) }
    }

    /// Returns whether the file had entries when it was opened.
    pub(super) fn was_there(&self) -> bool {
        self.was_there
    }

    pub(super) fn len(&self) -> u64 {
        self.lines.unwrap_or(0)
    }

    /// Reads a range of entries, and returns those that are intact and whose vault is `wanted`.
    pub(super) fn read(&self, lines: Range<u64>, wanted: &dyn Fn(VaultTag) -> bool) -> io::Result<Vec<FileEntry>> {
        let mut bytes = Vec::new();
        let count = lines.end.min(self.len()).saturating_sub(lines.start);
        if count > 0 {
            let mut file = File::open(&self.path)?;
            file.seek(SeekFrom::Start(HEADER_LEN + lines.start * ENTRY_LEN as u64))?;
            bytes.reserve_exact(count as usize * ENTRY_LEN);
            file.take(count * ENTRY_LEN as u64).read_to_end(&mut bytes)?;
        }
        Ok(bytes.chunks_exact(ENTRY_LEN).filter_map(|line| decode(line, wanted)).collect())
    }

    pub(super) fn append(&mut self, lines: &[FileEntry]) -> io::Result<()> {
        match self.lines {
            None => durable::replace(&self.path, &[&VERSION.to_le_bytes(), &encode(lines)[..]].concat())?,
            Some(end) => {
                let mut file = durable::open(&self.path)?;
                // Somebody may have deleted it.
                if file.metadata()?.len() < HEADER_LEN {
                    file.write_all(&VERSION.to_le_bytes())?;
                }
                file.seek(SeekFrom::Start(HEADER_LEN + end * ENTRY_LEN as u64))?;
                file.write_all(&encode(lines))?;
            }
        }
        self.lines = Some(self.len() + lines.len() as u64);
        Ok(())
    }

    /// Rewrites the file. `retain` removes the entries of a page that are no longer needed.
    pub(super) fn rewrite(&mut self, retain: &dyn Fn(&mut Vec<FileEntry>)) -> io::Result<()> {
        let mut kept = 0;
        durable::replace_streaming(&self.path, |file| {
            let mut file = BufWriter::new(file);
            file.write_all(&VERSION.to_le_bytes())?;
            for page in pages(0..self.len()).rev() {
                let mut lines = self.read(page, &|_| true)?;
                retain(&mut lines);
                kept += lines.len() as u64;
                file.write_all(&encode(&lines))?;
            }
            file.flush()
        })?;
        self.lines = Some(kept);
        Ok(())
    }
}

fn encode(lines: &[FileEntry]) -> Vec<u8> {
    let mut encoder = Encoder::new();
    for (vault, EnrolledStripe { stripe, live_set, bytes }) in lines {
        let from = encoder.as_slice().len();
        encoder.raw(&vault.0).raw(stripe.as_bytes()).u64(*live_set).u32(*bytes);
        let checksum = blake3::hash(&encoder.as_slice()[from..]);
        encoder.raw(&checksum.as_bytes()[..CHECKSUM_LEN]);
    }
    encoder.into_bytes()
}

fn decode(line: &[u8], wanted: &dyn Fn(VaultTag) -> bool) -> Option<FileEntry> {
    let (fields, checksum) = line.split_at(ENTRY_LEN - CHECKSUM_LEN);
    let mut decoder = Decoder::new(fields);
    let vault = Some(VaultTag(decoder.array("vault").ok()?)).filter(|vault| wanted(*vault))?;
    let stripe = decoder.id("stripe").ok()?;
    let live_set = decoder.u64("sweep").ok()?;
    let bytes = decoder.u32("bytes").ok()?;
    blake3::hash(fields).as_bytes().starts_with(checksum).then_some((vault, EnrolledStripe { stripe, live_set, bytes }))
}
