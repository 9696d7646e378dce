//! The local index of the vault's chunks. It avoids re-uploading data that was renamed, copied or sent before a crash.
//!
//! The index is a cache of fixed-length records and may be deleted at any time. A keyed checksum in each record detects
//! damage. Each local writer has its own index. Layout: FORMAT.md, "Chunk index".

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::Path;

use potluck_proto::durable;
use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::{ChunkId, Digest, ID_LEN, StripeId};
use potluck_proto::sweep::Sweep;
use potluck_proto::sync::Mutex;

use crate::os::FileAt;
use crate::vault::entry::ChunkRef;
use crate::vault::keys::VaultKeys;
use crate::vault::pointer::{PendingPointer, Pointer, StripeRef};

const MAGIC: &[u8; 8] = b"potchunk";
const VERSION: u16 = 1;

/// Length of a record, and of the header, in bytes.
const RECORD: usize = 116;

/// Length of a record's checksum, in bytes.
const SUM: usize = 8;

/// Most records indexed. A million take about 30 MiB of memory.
const MOST: usize = 16 << 20;

/// The file's header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::session) struct About {
    /// The newest sweep at the time of writing, and its list's stripe. A newer sweep may have removed chunks.
    pub(in crate::session) sweep: (u64, Digest),
    /// The index covered the whole vault at some point.
    pub(in crate::session) whole: bool,
}

pub(in crate::session) struct Index {
    file: File,
    key: [u8; 32],
    places: Mutex<Places>,
}

#[derive(Default)]
struct Places {
    /// Record numbers by chunk id prefix.
    by_id: HashMap<u64, u32>,
    records: u32,
    /// Stripes that hold the chunks.
    stripes: HashSet<StripeId>,
    /// So many records were there at the last commit.
    committed: u32,
}

/// Stripes that cannot be read. A writer stores their chunks again, even if the index or an older version has them.
#[derive(Default)]
pub(in crate::session) struct LostStripes(Mutex<HashSet<StripeId>>);

impl LostStripes {
    pub(in crate::session) fn extend(&self, stripes: impl IntoIterator<Item = StripeId>) {
        self.0.lock().extend(stripes);
    }

    pub(in crate::session) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    pub(in crate::session) fn has(&self, chunk: &ChunkRef) -> bool {
        matches!(&chunk.pointer.stripe, StripeRef::Sealed(stripe) if self.0.lock().contains(stripe))
    }
}

fn key_of(keys: &VaultKeys) -> [u8; 32] {
    *blake3::keyed_hash(&keys.tree_id, b"chunk index").as_bytes()
}

fn prefix(id: &ChunkId) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = id.0;
    u64::from_le_bytes([a, b, c, d, e, f, g, h])
}

fn sealed(key: &[u8; 32], mut encoder: Encoder) -> Vec<u8> {
    let sum = blake3::keyed_hash(key, encoder.as_slice());
    encoder.raw(&sum.as_bytes()[..SUM]);
    encoder.into_bytes()
}

/// Verifies and strips the checksum.
fn opened<'a>(key: &[u8; 32], bytes: &'a [u8]) -> Option<&'a [u8]> {
    let (body, sum) = bytes.split_at_checked(bytes.len().checked_sub(SUM)?)?;
    (blake3::keyed_hash(key, body).as_bytes()[..SUM] == *sum).then_some(body)
}

impl About {
    fn encode(&self, key: &[u8; 32], committed: u32) -> Vec<u8> {
        let mut encoder = Encoder::new();
        encoder.raw(MAGIC).u16(VERSION).u64(self.sweep.0).raw(self.sweep.1.as_bytes()).u8(self.whole.into());
        encoder.u32(committed);
        let rest = RECORD - SUM - encoder.as_slice().len();
        encoder.raw(&vec![0; rest]);
        sealed(key, encoder)
    }

    /// Also returns the number of committed records.
    fn decode(key: &[u8; 32], bytes: &[u8]) -> Option<(Self, u32)> {
        let mut decoder = Decoder::new(opened(key, bytes)?);
        if decoder.raw("magic", MAGIC.len()).ok()? != MAGIC || decoder.u16("version").ok()? != VERSION {
            return None;
        }
        let sweep = (decoder.u64("sweep").ok()?, decoder.id("list").ok()?);
        Some((Self { sweep, whole: decoder.u8("whole").ok()? == 1 }, decoder.u32("committed").ok()?))
    }
}

fn encode(key: &[u8; 32], chunk: &ChunkRef, at: &Pointer) -> Vec<u8> {
    let mut encoder = Encoder::new();
    encoder.raw(chunk.id.as_bytes()).raw(at.stripe.as_bytes()).raw(at.hash.as_bytes());
    // Fits: a chunk is at most a few MiB.
    encoder.u32(at.offset).u32(at.len).u32(chunk.size as u32);
    sealed(key, encoder)
}

fn decode(key: &[u8; 32], bytes: &[u8]) -> Option<(ChunkRef, StripeId)> {
    let read = |mut decoder: Decoder<'_>| -> Result<(ChunkRef, StripeId), DecodeError> {
        let (id, stripe, hash) = (decoder.id("chunk")?, decoder.id("stripe")?, decoder.id("hash")?);
        let (offset, len) = (decoder.u32("offset")?, decoder.u32("length")?);
        let pointer = PendingPointer::from(Pointer { stripe, offset, len, hash });
        Ok((ChunkRef { id, size: decoder.u32("size")?.into(), pointer }, stripe))
    };
    read(Decoder::new(opened(key, bytes)?)).ok()
}

impl Index {
    /// Reads the header; `None` if the index is missing or damaged.
    pub(in crate::session) fn about(path: &Path, keys: &VaultKeys) -> Option<About> {
        let mut header = [0; RECORD];
        File::open(path).ok()?.read_exact(&mut header).ok()?;
        About::decode(&key_of(keys), &header).map(|(about, _)| about)
    }

    /// Creates an empty index, replacing any existing one.
    pub(in crate::session) fn begin(path: &Path, keys: &VaultKeys, about: About) -> io::Result<Self> {
        let key = key_of(keys);
        let mut file = durable::open_empty(path)?;
        file.write_all(&about.encode(&key, 0))?;
        Ok(Self { file, key, places: Mutex::default() })
    }

    /// Opens an index. Given a newer sweep, drops the records whose stripes it does not list.
    pub(in crate::session) fn open(path: &Path, keys: &VaultKeys, newer: Option<(About, Sweep)>) -> io::Result<Self> {
        let key = key_of(keys);
        if let Some((about, sweep)) = newer {
            // Each index needs its own temporary file.
            let mut new_path = path.as_os_str().to_owned();
            new_path.push(".new");
            let mut old = BufReader::new(File::open(path)?);
            let mut new = BufWriter::new(durable::open_empty(new_path.as_ref())?);
            let mut record = [0; RECORD];
            old.read_exact(&mut record)?;
            // A sweep lists only stripes that commits need.
            new.write_all(&about.encode(&key, u32::MAX))?;
            while old.read_exact(&mut record).is_ok() {
                if decode(&key, &record).is_some_and(|(_, stripe)| sweep.lists(&stripe)) {
                    new.write_all(&record)?;
                }
            }
            new.flush()?;
            drop((old, new));
            potluck_proto::os::when_free(|| std::fs::rename(&new_path, path))?;
        }
        let file = File::options().read(true).write(true).open(path)?;
        let (mut reader, mut places, mut record) =
            (BufReader::with_capacity(1 << 20, &file), Places::default(), [0; RECORD]);
        reader.read_exact(&mut record)?;
        places.committed = About::decode(&key, &record).map_or(0, |(_, committed)| committed);
        while places.records < MOST as u32 && reader.read_exact(&mut record).is_ok() {
            let [a, b, c, d, e, f, g, h, ..] = record;
            places.by_id.insert(u64::from_le_bytes([a, b, c, d, e, f, g, h]), places.records);
            places.stripes.extend(StripeId::from_slice(&record[ID_LEN..2 * ID_LEN]));
            places.records += 1;
        }
        // Drop a record torn by a crash, which would shift all later ones.
        file.set_len((u64::from(places.records) + 1) * RECORD as u64)?;
        let is_shorter = places.committed > places.records;
        let index = Self { file, key, places: Mutex::new(places) };
        if is_shorter {
            index.set_committed()?;
        }
        Ok(index)
    }

    /// The stripes that were recorded after the last commit. Nobody would have missed them.
    pub(in crate::session) fn uncommitted(&self) -> BTreeSet<StripeId> {
        self.newest().map(|(_, stripe)| stripe).collect()
    }

    /// Erases the records of these uncommitted stripes.
    pub(in crate::session) fn erase(&self, stripes: &BTreeSet<StripeId>) -> io::Result<()> {
        let mut theirs = self.newest().filter(|(_, stripe)| stripes.contains(stripe));
        theirs.try_for_each(|(offset, _)| self.file.write_all_at(&[0; RECORD], offset))
    }

    /// The offset and the stripe of each sound record after the last commit.
    fn newest(&self) -> impl Iterator<Item = (u64, StripeId)> {
        let &Places { committed, records, .. } = &*self.places.lock();
        (committed..records).filter_map(|record| {
            let (offset, mut bytes) = ((u64::from(record) + 1) * RECORD as u64, [0; RECORD]);
            self.file.read_exact_at(&mut bytes, offset).ok()?;
            Some((offset, decode(&self.key, &bytes)?.1))
        })
    }

    /// Notes that a commit has followed all records.
    pub(in crate::session) fn set_committed(&self) -> io::Result<()> {
        let (mut places, mut header) = (self.places.lock(), [0; RECORD]);
        if places.committed == places.records {
            return Ok(());
        }
        self.file.read_exact_at(&mut header, 0)?;
        let (about, _) = About::decode(&self.key, &header).ok_or(io::ErrorKind::InvalidData)?;
        self.file.write_all_at(&about.encode(&self.key, places.records), 0)?;
        places.committed = places.records;
        Ok(())
    }

    pub(in crate::session) fn find(&self, id: &ChunkId) -> Option<ChunkRef> {
        let record = *self.places.lock().by_id.get(&prefix(id))?;
        let mut bytes = [0; RECORD];
        self.file.read_exact_at(&mut bytes, (u64::from(record) + 1) * RECORD as u64).ok()?;
        decode(&self.key, &bytes).map(|(chunk, _)| chunk).filter(|chunk| chunk.id == *id)
    }

    pub(in crate::session) fn stripes(&self) -> Vec<StripeId> {
        self.places.lock().stripes.iter().copied().collect()
    }

    /// Records chunks that nodes have stored.
    pub(in crate::session) fn add(&self, chunks: impl Iterator<Item = (ChunkRef, Pointer)>) -> io::Result<()> {
        let chunks: Vec<(ChunkRef, Pointer)> = chunks.collect();
        let bytes: Vec<u8> = chunks.iter().flat_map(|(chunk, at)| encode(&self.key, chunk, at)).collect();
        // Hold the lock while writing, because the record count gives the offset.
        let mut places = self.places.lock();
        if places.records as usize + chunks.len() > MOST {
            return Ok(());
        }
        self.file.write_all_at(&bytes, (u64::from(places.records) + 1) * RECORD as u64)?;
        for (chunk, at) in &chunks {
            let record = places.records;
            places.by_id.insert(prefix(&chunk.id), record);
            places.stripes.insert(at.stripe);
            places.records += 1;
        }
        Ok(())
    }

    /// Marks the index as covering the whole vault.
    pub(in crate::session) fn set_whole(&self, sweep: (u64, Digest)) -> io::Result<()> {
        self.file.write_all_at(&About { sweep, whole: true }.encode(&self.key, self.places.lock().committed), 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vault::keys::VaultSecret;

    fn chunk(number: u8, stripe: u8) -> (ChunkRef, Pointer) {
        let at = Pointer { stripe: StripeId([stripe; 32]), offset: number.into(), len: 9, hash: Digest([number; 32]) };
        (ChunkRef { id: ChunkId([number; 32]), size: 70_000, pointer: at.into() }, at)
    }

    #[test]
    fn what_no_commit_has_followed_is_told_apart_and_can_be_erased() {
        let (folder, keys) = (tempfile::tempdir().unwrap(), VaultSecret::from_bytes([3; 32]).keys());
        let (path, stripe) = (folder.path().join("chunks"), |number| StripeId([number; 32]));
        let about = About { sweep: (0, Digest([0; 32])), whole: false };
        let index = Index::begin(&path, &keys, about).unwrap();
        index.add([chunk(1, 7)].into_iter()).unwrap();
        index.set_committed().unwrap();
        index.add([chunk(2, 8), chunk(3, 9)].into_iter()).unwrap();
        index.set_whole(about.sweep).unwrap();
        let index = Index::open(&path, &keys, None).unwrap();
        assert_eq!(index.uncommitted(), [stripe(8), stripe(9)].into());
        index.erase(&[stripe(8)].into()).unwrap();
        let index = Index::open(&path, &keys, None).unwrap();
        assert_eq!([1, 2, 3].map(|number| index.find(&ChunkId([number; 32])).is_some()), [true, false, true]);
        let newer = (About { sweep: (1, Digest([1; 32])), whole: true }, Sweep::new(1, &[stripe(9)]));
        Index::open(&path, &keys, Some(newer)).unwrap().add([chunk(4, 6)].into_iter()).unwrap();
        assert_eq!(Index::open(&path, &keys, None).unwrap().uncommitted(), [stripe(6)].into());
    }

    #[test]
    fn what_was_remembered_is_found_and_what_is_damaged_is_not() {
        let (folder, keys) = (tempfile::tempdir().unwrap(), VaultSecret::from_bytes([3; 32]).keys());
        let path = folder.path().join("chunks.1");
        let about = About { sweep: (0, Digest([0; 32])), whole: false };
        assert_eq!(Index::about(&path, &keys), None);
        let index = Index::begin(&path, &keys, about).unwrap();
        index.add([chunk(1, 7), chunk(2, 8)].into_iter()).unwrap();
        index.add([chunk(3, 8)].into_iter()).unwrap();
        assert_eq!(index.find(&ChunkId([2; 32])), Some(chunk(2, 8).0));
        assert_eq!(index.find(&ChunkId([4; 32])), None);
        index.set_whole(about.sweep).unwrap();
        drop(index);
        assert_eq!(Index::about(&path, &keys), Some(About { whole: true, ..about }));
        // A torn record and a flipped bit.
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[RECORD + 40] ^= 1;
        bytes.extend([9; 50]);
        std::fs::write(&path, bytes).unwrap();
        let index = Index::open(&path, &keys, None).unwrap();
        index.add([chunk(5, 7)].into_iter()).unwrap();
        let found = [1, 2, 3, 5].map(|number| index.find(&ChunkId([number; 32])).is_some());
        assert_eq!(found, [false, true, true, true]);
        // Another vault's keys do not open it.
        assert_eq!(Index::about(&path, &VaultSecret::from_bytes([4; 32]).keys()), None);
        // A sweep lists one of the stripes, while the first writer is rewriting its own index.
        std::fs::create_dir(folder.path().join("chunks.new")).unwrap();
        let newer = About { sweep: (1, Digest([1; 32])), whole: true };
        let index = Index::open(&path, &keys, Some((newer, Sweep::new(1, &[StripeId([8; 32])])))).unwrap();
        let found = [2, 3, 5].map(|number| index.find(&ChunkId([number; 32])).is_some());
        assert_eq!((found, Index::about(&path, &keys)), ([true, true, false], Some(newer)));
    }
}
