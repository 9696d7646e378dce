//! Finds one vault's shards and heads in the folder of a node that does not run. It takes no lock, and writes nothing.
//!
//! Its caller verifies all that it uses. So tombstones do not matter, and a damaged segment gives what it still has.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use potluck_proto::head::SignedHead;
use potluck_proto::id::{Digest, StripeId, VaultId};
use potluck_proto::replica::Replica;
use potluck_proto::sync::Mutex;
use potluck_proto::wire;
use prost::Message;

use super::VaultTag;
use super::segments::disk::{DiskFile, STORE_FOLDER, shelves};
use super::segments::format::{BLOCK, Kind, RECORD_LEN, RecordHeader, SegmentHeader};
use super::segments::log::segment_number;
use super::segments::recovery::read_segment;

/// Hears of a shard: its stripe and index, its segment, the place of the stripe's header, and where the shard begins.
pub type Found<'a> = &'a mut dyn FnMut((StripeId, u8), &Arc<Path>, Range<u64>, u64);

/// What a node knew besides its shards.
#[derive(Debug, Default)]
pub struct Knowledge {
    /// The vault's heads, with the guests' former ones.
    pub heads: Vec<SignedHead>,
    /// Its member table.
    pub table: wire::Table,
    /// Its further disks that are not there, and the segments that cannot be read.
    pub unread: Vec<PathBuf>,
}

struct Segment(Mutex<File>);

impl DiskFile for Segment {
    fn read_at(&self, range: Range<u64>) -> io::Result<Bytes> {
        let mut file = self.0.lock();
        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(range.start))?;
        (&mut *file).take(range.end.saturating_sub(range.start)).read_to_end(&mut bytes).map(|_| bytes.into())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.lock().metadata()?.len())
    }

    fn write_at(&self, _: u64, _: &[&[u8]]) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }
}

impl Segment {
    fn open(path: &Path) -> Option<Self> {
        File::open(path).ok().map(Mutex::new).map(Self)
    }

    fn records(&self, number: u64) -> Option<Vec<RecordHeader>> {
        let front = self.read_at(0..2 * BLOCK as u64).ok()?;
        let by_record = || Some(RecordHeader::decode(front.get(BLOCK..)?).ok()?.store);
        let store = SegmentHeader::decode(&front).ok().map(|header| header.store).or_else(by_record)?;
        let contents = read_segment(self, store, number).unwrap_or_default();
        Some([contents.records, contents.damaged_shards].concat())
    }
}

fn segments_in(folder: &Path) -> impl Iterator<Item = (u64, Arc<Path>)> + use<> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((segment_number(entry.file_name().to_str()?)?, entry.path().into())))
}

/// The folders that may have segments, if this is a node's folder, its store, or a further disk.
fn folders(path: &Path) -> [PathBuf; 3] {
    [path.into(), path.join(STORE_FOLDER), path.join(shelves::SHELF)]
}

/// Whether [`read`] finds any segment at this path.
#[must_use]
pub fn is_node(path: &Path) -> bool {
    folders(path)
        .iter()
        .any(|folder| segments_in(folder).next().is_some() || shelves::listed(folder).is_ok_and(|it| !it.is_empty()))
}

/// The newest of these records that is sound.
fn newest<T>(mut records: Vec<(Arc<Path>, RecordHeader)>, decode: impl Fn(&[u8]) -> Option<T>) -> Option<T> {
    records.sort_by_key(|(_, record)| record.sequence);
    records.iter().rev().find_map(|(path, record)| {
        let start = record.offset + record.payload_at();
        let payload = Segment::open(path)?.read_at(start..start + u64::from(record.payload_len)).ok()?;
        (Digest::of(&payload) == record.payload).then(|| decode(&payload))?
    })
}

/// Reads the lists of all segments, and tells `found` of the vault's shards.
pub fn read(path: &Path, vault: VaultId, found: Found<'_>) -> Knowledge {
    let mut known = Knowledge::default();
    let mut all = Vec::from(folders(path));
    let further = all.iter().flat_map(|store| shelves::listed(store).unwrap_or_default());
    let (there, absent): (Vec<_>, _) = further.partition(|shelf| shelf.is_dir());
    all.extend(there);
    known.unread = absent;
    let mut replicas = Vec::new();
    let mut tables = Vec::new();
    for (number, path) in all.iter().flat_map(|folder| segments_in(folder)) {
        let Some(records) = Segment::open(&path).and_then(|segment| segment.records(number)) else {
            known.unread.push(path.to_path_buf());
            continue;
        };
        for record in records {
            match record.kind {
                Kind::Shard if [VaultTag::default(), VaultTag::from(&vault)].contains(&record.vault) => {
                    let header = record.offset + RECORD_LEN as u64;
                    let places = (header..header + u64::from(record.header_len), record.offset + record.payload_at());
                    found((StripeId(record.key), record.index), &path, places.0, places.1);
                }
                Kind::Head if record.key == vault.0 => replicas.push((path.clone(), record)),
                Kind::Member => tables.push((path.clone(), record)),
                _ => {}
            }
        }
    }
    if let Some(replica) = newest(replicas, |bytes| Replica::decode(bytes).ok()) {
        known.heads = replica.heads().iter().chain(replica.former()).cloned().collect();
    }
    known.table = newest(tables, |bytes| wire::Table::decode(bytes).ok()).unwrap_or_default();
    known
}
