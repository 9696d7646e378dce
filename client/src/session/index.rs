//! Which chunks the vault has, as far as this machine knows: what was renamed, copied, or sent before a crash is not sent again.
//!
//! It is a cache, a file of records of one length, and may be deleted at any time. Each record carries a keyed sum, so that a damaged one
//! is never believed. Each writer on this machine has its own. Layout: FORMAT.md, "Chunk index".

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use potluck_proto::durable;
use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::{ChunkId, Digest, ID_LEN, StripeId};
use potluck_proto::sweep::Sweep;

use crate::vault::entry::ChunkRef;
use crate::vault::keys::VaultKeys;
use crate::vault::pointer::{PendingPointer, Pointer, StripeRef};

const MAGIC: &[u8; 8] = b"potchunk";
const VERSION: u16 = 1;

/// Bytes of a record, and of the header, which is as long.
const RECORD: usize = 116;

/// Bytes of a record's sum.
const SUM: usize = 8;

/// Records that are looked up: about 30 MiB of memory for a million.
const MOST: usize = 16 << 20;

/// What the file says of itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct About {
    /// The newest sweep when it was written, and the stripe with its list: what a newer one does not list may be gone.
    pub(super) sweep: (u64, Digest),
    /// It has all chunks that the vault had once.
    pub(super) whole: bool,
}

/// An open index.
pub(super) struct Index {
    file: File,
    key: [u8; 32],
    places: Mutex<Places>,
}

#[derive(Default)]
struct Places {
    /// Records by the beginnings of chunks' ids.
    by_id: HashMap<u64, u32>,
    records: u32,
    /// Stripes that chunks lie in, and those that cannot be read now.
    stripes: HashSet<StripeId>,
    lost: HashSet<StripeId>,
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

/// What is in front of a sum, if that is right.
fn opened<'a>(key: &[u8; 32], bytes: &'a [u8]) -> Option<&'a [u8]> {
    let (body, sum) = bytes.split_at_checked(bytes.len().checked_sub(SUM)?)?;
    (blake3::keyed_hash(key, body).as_bytes()[..SUM] == *sum).then_some(body)
}

impl About {
    fn encode(&self, key: &[u8; 32]) -> Vec<u8> {
        let mut encoder = Encoder::new();
        encoder.raw(MAGIC).u16(VERSION).u64(self.sweep.0).raw(self.sweep.1.as_bytes()).u8(self.whole.into());
        let rest = RECORD - SUM - encoder.as_slice().len();
        encoder.raw(&vec![0; rest]);
        sealed(key, encoder)
    }

    fn decode(key: &[u8; 32], bytes: &[u8]) -> Option<Self> {
        let mut decoder = Decoder::new(opened(key, bytes)?);
        if decoder.raw("magic", MAGIC.len()).ok()? != MAGIC || decoder.u16("version").ok()? != VERSION {
            return None;
        }
        let sweep = (decoder.u64("sweep").ok()?, decoder.id("list").ok()?);
        Some(Self { sweep, whole: decoder.u8("whole").ok()? == 1 })
    }
}

fn encode(key: &[u8; 32], chunk: &ChunkRef, at: &Pointer) -> Vec<u8> {
    let mut encoder = Encoder::new();
    encoder.raw(chunk.id.as_bytes()).raw(at.stripe.as_bytes()).raw(at.hash.as_bytes());
    // A chunk is at most some MiB.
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
    /// What an index says of itself; `None` if there is none, or a damaged one.
    pub(super) fn about(path: &Path, keys: &VaultKeys) -> Option<About> {
        let mut header = [0; RECORD];
        File::open(path).ok()?.read_exact(&mut header).ok()?;
        About::decode(&key_of(keys), &header)
    }

    /// Begins an empty one in the place of whatever is there.
    pub(super) fn begin(path: &Path, keys: &VaultKeys, about: About) -> io::Result<Self> {
        let key = key_of(keys);
        let mut file = durable::open_empty(path)?;
        file.write_all(&about.encode(&key))?;
        Ok(Self { file, key, places: Mutex::default() })
    }

    /// Opens one. With a newer sweep, only what that lists is kept.
    pub(super) fn open(path: &Path, keys: &VaultKeys, newer: Option<(About, Sweep)>) -> io::Result<Self> {
        let key = key_of(keys);
        if let Some((about, sweep)) = newer {
            // Each writer's index has its own.
            let mut new_path = path.as_os_str().to_owned();
            new_path.push(".new");
            let mut old = BufReader::new(File::open(path)?);
            let mut new = BufWriter::new(durable::open_empty(new_path.as_ref())?);
            let mut record = [0; RECORD];
            old.read_exact(&mut record)?;
            new.write_all(&about.encode(&key))?;
            while old.read_exact(&mut record).is_ok() {
                if decode(&key, &record).is_some_and(|(_, stripe)| sweep.lists(&stripe)) {
                    new.write_all(&record)?;
                }
            }
            new.flush()?;
            std::fs::rename(&new_path, path)?;
        }
        let file = File::options().read(true).write(true).open(path)?;
        let (mut reader, mut places, mut record) =
            (BufReader::with_capacity(1 << 20, &file), Places::default(), [0; RECORD]);
        reader.read_exact(&mut record)?;
        while places.records < MOST as u32 && reader.read_exact(&mut record).is_ok() {
            let [a, b, c, d, e, f, g, h, ..] = record;
            places.by_id.insert(u64::from_le_bytes([a, b, c, d, e, f, g, h]), places.records);
            places.stripes.extend(StripeId::from_slice(&record[ID_LEN..2 * ID_LEN]));
            places.records += 1;
        }
        // A record that a crash has cut off would shift all behind it.
        file.set_len((u64::from(places.records) + 1) * RECORD as u64)?;
        Ok(Self { file, key, places: Mutex::new(places) })
    }

    fn places(&self) -> MutexGuard<'_, Places> {
        self.places.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Where a chunk lies, if it is known.
    pub(super) fn find(&self, id: &ChunkId) -> Option<ChunkRef> {
        let record = *self.places().by_id.get(&prefix(id))?;
        let mut bytes = [0; RECORD];
        self.file.read_exact_at(&mut bytes, (u64::from(record) + 1) * RECORD as u64).ok()?;
        let (chunk, stripe) = decode(&self.key, &bytes)?;
        (chunk.id == *id && !self.places().lost.contains(&stripe)).then_some(chunk)
    }

    /// The stripes that it names.
    pub(super) fn stripes(&self) -> Vec<StripeId> {
        self.places().stripes.iter().copied().collect()
    }

    /// What lies in these stripes is not relied on.
    pub(super) fn distrust(&self, stripes: impl Iterator<Item = StripeId>) {
        self.places().lost.extend(stripes);
    }

    /// Whether a chunk lies where it cannot be read.
    pub(super) fn is_lost(&self, pointer: &PendingPointer) -> bool {
        matches!(&pointer.stripe, StripeRef::Sealed(stripe) if self.places().lost.contains(stripe))
    }

    /// Remembers chunks that are on disks.
    pub(super) fn add(&self, chunks: impl Iterator<Item = (ChunkRef, Pointer)>) -> io::Result<()> {
        let chunks: Vec<(ChunkRef, Pointer)> = chunks.collect();
        let bytes: Vec<u8> = chunks.iter().flat_map(|(chunk, at)| encode(&self.key, chunk, at)).collect();
        // One after the other: their places are counted.
        let mut places = self.places();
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

    /// Writes down that it has all that the vault has.
    pub(super) fn set_whole(&self, sweep: (u64, Digest)) -> io::Result<()> {
        self.file.write_all_at(&About { sweep, whole: true }.encode(&self.key), 0)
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
        // A crash in the middle of a record, and a bit that has changed.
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
        // A sweep that lists one of its stripes; the first writer is about to follow it, too.
        std::fs::create_dir(folder.path().join("chunks.new")).unwrap();
        let newer = About { sweep: (1, Digest([1; 32])), whole: true };
        let index = Index::open(&path, &keys, Some((newer, Sweep::new(1, &[StripeId([8; 32])])))).unwrap();
        let found = [2, 3, 5].map(|number| index.find(&ChunkId([number; 32])).is_some());
        assert_eq!((found, Index::about(&path, &keys)), ([true, true, false], Some(newer)));
    }
}
