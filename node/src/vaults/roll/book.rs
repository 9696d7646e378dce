//! The file that holds the rolls. It lies outside the store, so it outlives a lost disk. Layout: FORMAT.md, "Rolls".
//!
//! Appends are not synced, since peers have the same stripes and pass them on after a restart.

use std::collections::BTreeMap;
use std::io::{self, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use potluck_proto::durable;
use potluck_proto::encoding::{Decoder, Encoder};

use super::{Entry, Key, STRIPES_LIMIT};
use crate::store::VaultTag;

/// Its name in the data folder.
const FILE: &str = "rolls";

/// Newest version of its format.
const VERSION: u16 = 1;

/// Bytes of a line, and of the checksum that ends it.
const LINE: usize = 56;
const CHECKSUM: usize = 4;

/// Bytes of superseded lines that are never worth a rewrite.
const SLACK: u64 = 64 << 10;

pub(super) struct Book {
    path: PathBuf,
    /// Where the next line goes; 0 if the file has yet to be made.
    end: u64,
}

impl Book {
    /// Reads the file. A damaged line is skipped, and the next write replaces a file that cannot be read.
    pub(super) fn open(folder: &Path) -> (Self, BTreeMap<Key, Entry>) {
        let path = folder.join(FILE);
        let bytes = durable::read(&path).unwrap_or_else(|error| {
            tracing::warn!(%error, "the list of acknowledged stripes cannot be read: peers have it too");
            None
        });
        let bytes = bytes.unwrap_or_default();
        let Some(lines) = bytes.strip_prefix(&VERSION.to_le_bytes()) else {
            return (Self { path, end: 0 }, BTreeMap::new());
        };
        let mut entries = BTreeMap::new();
        for (key, entry) in lines.chunks_exact(LINE).filter_map(decode) {
            if entries.len() < STRIPES_LIMIT || entries.contains_key(&key) {
                entries.insert(key, entry);
            }
        }
        (Self { path, end: (bytes.len() - lines.len() % LINE) as u64 }, entries)
    }

    pub(super) fn encode<'a>(entries: impl Iterator<Item = (&'a Key, &'a Entry)>) -> Vec<u8> {
        let mut encoder = Encoder::new();
        for ((vault, stripe), entry) in entries {
            let from = encoder.as_slice().len();
            encoder.raw(&vault.0).raw(stripe.as_bytes()).u64(entry.sweep).u32(entry.bytes);
            let checksum = blake3::hash(&encoder.as_slice()[from..]);
            encoder.raw(&checksum.as_bytes()[..CHECKSUM]);
        }
        encoder.into_bytes()
    }

    /// Whether most lines are superseded, if so many `entries` are current.
    pub(super) fn is_bloated(&self, entries: usize) -> bool {
        self.end > (2 * LINE * entries) as u64 + SLACK
    }

    pub(super) fn append(&mut self, entries: &[(Key, Entry)]) -> io::Result<()> {
        let lines = Self::encode(entries.iter().map(|(key, entry)| (key, entry)));
        if self.end == 0 {
            return self.replace(&lines);
        }
        let mut file = durable::open(&self.path)?;
        file.seek(SeekFrom::Start(self.end))?;
        file.write_all(&lines)?;
        self.end += lines.len() as u64;
        Ok(())
    }

    /// Replaces all lines with these [encoded](Self::encode) ones.
    pub(super) fn replace(&mut self, lines: &[u8]) -> io::Result<()> {
        let bytes = [&VERSION.to_le_bytes(), lines].concat();
        durable::replace(&self.path, &bytes)?;
        self.end = bytes.len() as u64;
        Ok(())
    }
}

fn decode(line: &[u8]) -> Option<(Key, Entry)> {
    let (fields, checksum) = line.split_at(LINE - CHECKSUM);
    let mut decoder = Decoder::new(fields);
    let key = (VaultTag(decoder.array("vault").ok()?), decoder.id("stripe").ok()?);
    let entry = Entry::new(decoder.u64("sweep").ok()?, decoder.u32("bytes").ok()?);
    blake3::hash(fields).as_bytes().starts_with(checksum).then_some((key, entry))
}
