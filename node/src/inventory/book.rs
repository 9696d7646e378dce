//! The file with the ids of the listed stripes. It lies outside the store, so it outlives a lost disk. Layout:
//! FORMAT.md, "Inventory".
//!
//! Appends are not synced, since peers have the same stripes and pass them on after a restart.

use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

use potluck_proto::encoding::{Decoder, Encoder};
use potluck_sys::durable;

use super::Enrolled;
use crate::store::VaultTag;

/// Its name in the data folder.
const FILE: &str = "rolls";

/// Newest version of its format, and the bytes that this takes at its beginning.
const VERSION: u16 = 1;
const FRONT: u64 = 2;

/// Bytes of a line, and of the checksum that ends it.
const LINE: usize = 56;
const CHECKSUM: usize = 4;

/// Lines that are read at once.
pub(crate) const PAGE: u64 = 4096;

pub(crate) type Line = (VaultTag, Enrolled);

pub(super) struct Book {
    path: PathBuf,
    /// The number of lines; `None` if the file has yet to be made.
    lines: Option<u64>,
    was_there: bool,
}

/// The pages of a range of lines, from its end to its beginning.
pub(crate) fn pages(lines: Range<u64>) -> impl DoubleEndedIterator<Item = Range<u64>> {
    let pages = (lines.end.saturating_sub(lines.start)).div_ceil(PAGE);
    (0..pages).map(move |page| lines.end - page * PAGE).map(move |end| end.saturating_sub(PAGE).max(lines.start)..end)
}

impl Book {
    /// The next write replaces a file that cannot be read.
    pub(super) fn open(folder: &Path) -> Self {
        let path = folder.join(FILE);
        let lines = File::open(&path).and_then(|mut file| {
            let mut version = [0; FRONT as usize];
            file.read_exact(&mut version)?;
            Ok((version == VERSION.to_le_bytes()).then_some((file.metadata()?.len() - FRONT) / LINE as u64))
        });
        if let Some(error) = lines.as_ref().err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
            tracing::warn!(%error, "the list of acknowledged stripes cannot be read: peers have it too");
        }
        let lines = lines.ok().flatten();
        Self { path, lines, was_there: lines > Some(0) }
    }

    /// Whether it had lines when it was opened.
    pub(super) fn was_there(&self) -> bool {
        self.was_there
    }

    pub(super) fn len(&self) -> u64 {
        self.lines.unwrap_or(0)
    }

    /// Those of these lines that are sound, and whose vault is `wanted`.
    pub(super) fn read(&self, lines: Range<u64>, wanted: &dyn Fn(VaultTag) -> bool) -> io::Result<Vec<Line>> {
        let mut bytes = Vec::new();
        let count = lines.end.min(self.len()).saturating_sub(lines.start);
        if count > 0 {
            let mut file = File::open(&self.path)?;
            file.seek(SeekFrom::Start(FRONT + lines.start * LINE as u64))?;
            bytes.reserve_exact(count as usize * LINE);
            file.take(count * LINE as u64).read_to_end(&mut bytes)?;
        }
        Ok(bytes.chunks_exact(LINE).filter_map(|line| decode(line, wanted)).collect())
    }

    pub(super) fn append(&mut self, lines: &[Line]) -> io::Result<()> {
        match self.lines {
            None => durable::replace(&self.path, &[&VERSION.to_le_bytes(), &encode(lines)[..]].concat())?,
            Some(end) => {
                let mut file = durable::open(&self.path)?;
                // Somebody may have deleted it.
                if file.metadata()?.len() < FRONT {
                    file.write_all(&VERSION.to_le_bytes())?;
                }
                file.seek(SeekFrom::Start(FRONT + end * LINE as u64))?;
                file.write_all(&encode(lines))?;
            }
        }
        self.lines = Some(self.len() + lines.len() as u64);
        Ok(())
    }

    /// Writes the file anew. `sift` removes the lines of a page that are no longer needed.
    pub(super) fn rewrite(&mut self, sift: &dyn Fn(&mut Vec<Line>)) -> io::Result<()> {
        let mut kept = 0;
        durable::replace_by(&self.path, |file| {
            let mut file = BufWriter::new(file);
            file.write_all(&VERSION.to_le_bytes())?;
            for page in pages(0..self.len()).rev() {
                let mut lines = self.read(page, &|_| true)?;
                sift(&mut lines);
                kept += lines.len() as u64;
                file.write_all(&encode(&lines))?;
            }
            file.flush()
        })?;
        self.lines = Some(kept);
        Ok(())
    }
}

fn encode(lines: &[Line]) -> Vec<u8> {
    let mut encoder = Encoder::new();
    for (vault, Enrolled { stripe, live_set, bytes }) in lines {
        let from = encoder.as_slice().len();
        encoder.raw(&vault.0).raw(stripe.as_bytes()).u64(*live_set).u32(*bytes);
        let checksum = blake3::hash(&encoder.as_slice()[from..]);
        encoder.raw(&checksum.as_bytes()[..CHECKSUM]);
    }
    encoder.into_bytes()
}

fn decode(line: &[u8], wanted: &dyn Fn(VaultTag) -> bool) -> Option<Line> {
    let (fields, checksum) = line.split_at(LINE - CHECKSUM);
    let mut decoder = Decoder::new(fields);
    let vault = Some(VaultTag(decoder.array("vault").ok()?)).filter(|vault| wanted(*vault))?;
    let stripe = decoder.id("stripe").ok()?;
    let live_set = decoder.u64("sweep").ok()?;
    let bytes = decoder.u32("bytes").ok()?;
    blake3::hash(fields).as_bytes().starts_with(checksum).then_some((vault, Enrolled { stripe, live_set, bytes }))
}
