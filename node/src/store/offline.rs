//! Finds one vault's shards and heads in the folder of a stopped node, for restoring without a cluster.
//!
//! The store's log consists of files called *segments*, in the store's folder and in *data directories* on further
//! disks. This module takes no lock and writes nothing. The caller verifies everything that it uses, so deleted shards
//! are reported too, and a damaged segment yields whatever records it still has.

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
use super::segments::disk::{DiskFile, STORE_FOLDER, data_dirs};
use super::segments::format::{BLOCK, RECORD_HEADER_LEN, RecordHeader, RecordKind, SegmentHeader};
use super::segments::log::segment_number;
use super::segments::recovery::read_segment;

/// A callback for each shard: its stripe and index, its segment's path, the range of its stripe header, and the offset
/// of its payload.
pub type ShardCallback<'a> = &'a mut dyn FnMut((StripeId, u8), &Arc<Path>, Range<u64>, u64);

/// What a node's store holds besides shards.
#[derive(Debug, Default)]
pub struct StoredMetadata {
    /// The vault's heads. They include the earlier heads of guests that no device of the owner has merged yet.
    pub heads: Vec<SignedHead>,
    /// The node's member table.
    pub table: wire::Table,
    /// The data directories that are absent, and the segments that cannot be read.
    pub unread: Vec<PathBuf>,
}

/// A segment file that is opened read-only.
struct ReadOnlySegment(Mutex<File>);

impl DiskFile for ReadOnlySegment {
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

impl ReadOnlySegment {
    fn open(path: &Path) -> Option<Self> {
        File::open(path).ok().map(Mutex::new).map(Self)
    }

    /// Returns the record headers of this segment, whose file name gives `number`, including those of damaged shards.
    fn records(&self, number: u64) -> Option<Vec<RecordHeader>> {
        // Reading needs the store's id. If the segment's header is damaged, take it from the first record.
        let front = self.read_at(0..2 * BLOCK as u64).ok()?;
        let store = match SegmentHeader::decode(&front) {
            Ok(header) => header.store,
            Err(_) => RecordHeader::decode(front.get(BLOCK..)?).ok()?.store,
        };
        let contents = read_segment(self, store, number).unwrap_or_default();
        Some([contents.records, contents.damaged_shards].concat())
    }
}

/// Returns the number and path of each segment in a folder.
fn segments_in(folder: &Path) -> impl Iterator<Item = (u64, Arc<Path>)> + use<> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((segment_number(entry.file_name().to_str()?)?, entry.path().into())))
}

/// Returns the folders that may hold segments, whether `path` is a node's data folder, its store, or an additional
/// disk.
fn folders(path: &Path) -> [PathBuf; 3] {
    [path.into(), path.join(STORE_FOLDER), path.join(data_dirs::DATA_DIR_NAME)]
}

/// Returns whether `read` would find any segment at this path.
#[must_use]
pub fn is_node(path: &Path) -> bool {
    folders(path).iter().any(|folder| {
        segments_in(folder).next().is_some() || data_dirs::listed(folder).is_ok_and(|dirs| !dirs.is_empty())
    })
}

/// Decodes the newest of these records that is intact.
fn decode_newest<T>(mut records: Vec<(Arc<Path>, RecordHeader)>, decode: impl Fn(&[u8]) -> Option<T>) -> Option<T> {
    records.sort_by_key(|(_, record)| record.sequence);
    records.iter().rev().find_map(|(path, record)| {
        let start = record.offset + record.payload_at();
        let payload = ReadOnlySegment::open(path)?.read_at(start..start + u64::from(record.payload_len)).ok()?;
        if Digest::of(&payload) == record.payload_hash { decode(&payload) } else { None }
    })
}

/// Reads the record lists of all segments, and calls `on_shard` for each shard that may belong to the vault.
pub fn read(path: &Path, vault: VaultId, on_shard: ShardCallback<'_>) -> StoredMetadata {
    let mut metadata = StoredMetadata::default();
    let mut search_folders = Vec::from(folders(path));
    let data_dirs = search_folders.iter().flat_map(|store| data_dirs::listed(store).unwrap_or_default());
    let (present, absent): (Vec<_>, _) = data_dirs.partition(|dir| dir.is_dir());
    search_folders.extend(present);
    metadata.unread = absent;

    let mut head_records = Vec::new();
    let mut member_records = Vec::new();
    for (number, path) in search_folders.iter().flat_map(|folder| segments_in(folder)) {
        let Some(records) = ReadOnlySegment::open(&path).and_then(|segment| segment.records(number)) else {
            metadata.unread.push(path.to_path_buf());
            continue;
        };
        for record in records {
            match record.kind {
                // An old record has a tag of zeros, and may belong to any vault.
                RecordKind::Shard if [VaultTag::default(), VaultTag::from(&vault)].contains(&record.vault) => {
                    // The stripe header follows the record's own header.
                    let header = record.offset + RECORD_HEADER_LEN as u64;
                    let header = header..header + u64::from(record.stripe_header_len);
                    on_shard((StripeId(record.key), record.index), &path, header, record.offset + record.payload_at());
                }
                RecordKind::Head if record.key == vault.0 => head_records.push((path.clone(), record)),
                RecordKind::Member => member_records.push((path.clone(), record)),
                _ => {}
            }
        }
    }
    if let Some(replica) = decode_newest(head_records, |bytes| Replica::decode(bytes).ok()) {
        metadata.heads = replica.heads().iter().chain(replica.superseded()).cloned().collect();
    }
    metadata.table = decode_newest(member_records, |bytes| wire::Table::decode(bytes).ok()).unwrap_or_default();
    metadata
}
