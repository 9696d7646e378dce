//! Sparse (*hollow*) stripes, which let a simulation hold terabytes: they have their full length, but only their
//! non-zero range is kept in memory.
//!
//! Their headers, hashes and parity are valid. A node reads them from sealed segments whose bytes are generated on
//! demand.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use blake3::hazmat::HasherExt;
use bytes::Bytes;
use potluck_engine::vault::pack;
use potluck_node::store::VaultTag;
use potluck_node::store::segments::disk::DiskFile;
use potluck_node::store::segments::format::{
    BLOCK, RecordHeader, RecordKind, Seal, SegmentHeader, StoreId, encode_footer,
};
use potluck_proto::coding::block_tree::{BLOCK_LEN, BlockTree, VALUE_LEN, chaining_values};
use potluck_proto::coding::codec::Codec;
use potluck_proto::id::{Digest, StripeId};
use potluck_proto::stripe::{SHARD_ALIGN, Scheme, SignedHeader, StripeHeader, shard_len};

/// The scheme and lengths that many stripes share.
pub(super) struct StripeShape {
    scheme: Scheme,
    data_len: usize,
    shard_len: usize,
    /// The tree of a shard of zeros, and its root.
    zeros: (BlockTree, Digest),
}

impl StripeShape {
    pub(super) fn new(scheme: Scheme, data_len: usize) -> Arc<Self> {
        let shard_len = shard_len(data_len, scheme.k());
        let tree = chaining_values(&vec![0; shard_len]);
        Arc::new(Self { scheme, data_len, shard_len, zeros: (tree.clone(), tree.root()) })
    }

    /// The tree of a shard that has `bytes` at `offset`, and zeros elsewhere.
    fn tree(&self, offset: usize, bytes: &[u8]) -> BlockTree {
        if bytes.len() == self.shard_len {
            return chaining_values(bytes);
        }
        let mut values = self.zeros.0.as_bytes().to_vec();
        for number in (offset / BLOCK_LEN..(offset + bytes.len()).div_ceil(BLOCK_LEN)).filter(|_| !bytes.is_empty()) {
            let start = number * BLOCK_LEN;
            let mut block = vec![0; BLOCK_LEN.min(self.shard_len - start)];
            overlay(&mut block, start as u64, offset as u64, bytes);
            let value = blake3::Hasher::new().set_input_offset(start as u64).update(&block).finalize_non_root();
            values[number * VALUE_LEN..][..VALUE_LEN].copy_from_slice(&value);
        }
        BlockTree::from_bytes(&values, self.shard_len as u64).unwrap()
    }
}

/// Copies the overlapping part of `bytes`, which start at `offset`, into `window`, which starts at `start`.
fn overlay(window: &mut [u8], start: u64, offset: u64, bytes: &[u8]) {
    let from = start.max(offset);
    let to = (start + window.len() as u64).min(offset + bytes.len() as u64);
    if from < to {
        let len = (to - from) as usize;
        window[(from - start) as usize..][..len].copy_from_slice(&bytes[(from - offset) as usize..][..len]);
    }
}

/// A sparse stripe. In all its shards, the non-zero bytes are in the same range, which starts at the offset `column`.
pub(super) struct SyntheticStripe {
    pub(super) id: StripeId,
    header: Bytes,
    shape: Arc<StripeShape>,
    column: usize,
    /// That range of each shard; empty if it has only zeros.
    shards: Vec<Bytes>,
}

impl SyntheticStripe {
    /// Encodes a stripe that has `data` at `offset`. Data that spans shards must begin at 0. The creation time is
    /// varied until `fits` accepts the stripe's id.
    pub(super) fn code(
        shape: &Arc<StripeShape>,
        (offset, data): (usize, &[u8]),
        (writer, created_ms): (&pack::StripeSigner, u64),
        fits: impl Fn(&StripeId) -> bool,
    ) -> Result<Self> {
        let StripeShape { scheme, shard_len, data_len, .. } = **shape;
        let first = offset / shard_len;
        let column = offset % shard_len;
        let width = data.len().next_multiple_of(SHARD_ALIGN).min(shard_len);
        let mut shards = Vec::new();
        if width > 0 {
            let mut columns = vec![0; width * scheme.k()];
            let mut parity = vec![0; width * scheme.m()];
            columns[first * width..][..data.len()].copy_from_slice(data);
            Codec::new(scheme).encode(&columns, &mut parity)?;
            let kept = |shard: &[u8]| match potluck_engine::session::is_zeros(shard) {
                true => Bytes::new(),
                false => Bytes::copy_from_slice(shard),
            };
            shards.extend(columns.chunks(width).chain(parity.chunks(width)).map(kept));
        }
        let root = |index| match shards.get(index).filter(|shard: &&Bytes| !shard.is_empty()) {
            Some(shard) => shape.tree(column, shard).root(),
            None => shape.zeros.1,
        };
        let header = StripeHeader {
            vault: writer.cert.vault(),
            device: writer.cert.clone(),
            born: writer.live_set_number,
            created_ms,
            scheme,
            shard_len: shard_len as u32,
            data_len: data_len as u32,
            shards: (0..scheme.n()).map(root).collect(),
        };
        let signed = |number: u64| StripeHeader { created_ms: created_ms + (number << 20), ..header.clone() };
        let header = (0..).map(|number| signed(number).sign(&writer.key)).find(|it| fits(&it.id())).unwrap();
        Ok(Self {
            id: header.id(),
            header: Bytes::copy_from_slice(header.bytes()),
            shape: shape.clone(),
            column,
            shards,
        })
    }

    pub(super) fn scheme(&self) -> Scheme {
        self.shape.scheme
    }

    /// Writes the stripe into a copy's folder, as a sparse file.
    pub(super) fn write_into(&self, copy: &Path) -> io::Result<()> {
        let folder = copy.join(format!("blocks/{:02x}", self.id.0[0]));
        let k = self.scheme().k();
        fs::create_dir_all(&folder)?;
        let file = File::create(folder.join(self.id.to_string()))?;
        let front = [&(self.header.len() as u32).to_le_bytes()[..], &self.header].concat();
        let start_of = |index: usize| (front.len() + index * self.shape.shard_len) as u64;
        file.write_all_at(&front, 0)?;
        for (index, shard) in self.shards.iter().take(k).enumerate() {
            file.write_all_at(shard, start_of(index) + self.column as u64)?;
        }
        file.set_len(start_of(k))
    }

    /// Returns the header of a shard's record, without its location and hash.
    fn record(&self, index: usize) -> RecordHeader {
        RecordHeader {
            scheme: (self.scheme().k() as u8, self.scheme().m() as u8),
            complete: true,
            stripe_header_len: self.header.len() as u32,
            tree_len: self.shape.zeros.0.as_bytes().len() as u32,
            payload_len: self.shape.shard_len as u32,
            ..RecordHeader::bare(RecordKind::Shard, self.id.0, index as u8)
        }
    }
}

/// A sealed segment, as a read-only file whose bytes are generated on demand.
pub(super) struct SyntheticSegment {
    store: StoreId,
    number: u64,
    /// Each record's offset, stripe and index.
    records: Vec<(u64, Arc<SyntheticStripe>, usize)>,
    footer: u64,
}

impl SyntheticSegment {
    pub(super) fn of(store: StoreId, number: u64, shards: &[(Arc<SyntheticStripe>, usize)]) -> Self {
        let mut footer = BLOCK as u64;
        let place = |(stripe, index): &(Arc<SyntheticStripe>, usize)| {
            assert!(stripe.record(*index).is_aligned(), "the footer must begin at a block");
            let offset = footer;
            footer += stripe.record(*index).record_len();
            (offset, stripe.clone(), *index)
        };
        Self { store, number, records: shards.iter().map(place).collect(), footer }
    }

    fn placed(&self, record: RecordHeader, position: usize, offset: u64) -> RecordHeader {
        let sequence = (self.number << 32) + position as u64;
        RecordHeader { store: self.store, segment: self.number, offset, sequence, ..record }
    }

    fn record(&self, position: usize) -> RecordHeader {
        let (offset, stripe, index) = &self.records[position];
        let header = SignedHeader::decode_known(stripe.header.clone(), &stripe.id).unwrap();
        let vault = VaultTag::from(&header.vault);
        let payload_hash = header.shards[*index];
        self.placed(RecordHeader { vault, payload_hash, ..stripe.record(*index) }, position, *offset)
    }

    fn footer_record(&self) -> RecordHeader {
        let payload_len =
            encode_footer(&[RecordHeader::bare(RecordKind::Shard, [0; 32], 0)]).len() * self.records.len();
        let bare =
            RecordHeader { payload_len: payload_len as u32, ..RecordHeader::bare(RecordKind::Footer, [0; 32], 0) };
        self.placed(bare, self.records.len(), self.footer)
    }

    fn length(&self) -> u64 {
        (self.footer + self.footer_record().record_len()).next_multiple_of(BLOCK as u64) + BLOCK as u64
    }

    fn overlay_end(&self, window: &mut [u8], start: u64) {
        let payload = encode_footer(&Vec::from_iter((0..self.records.len()).map(|position| self.record(position))));
        let footer_hash = Digest::of(&payload);
        let len = self.length();
        let record_count = self.records.len() as u32;
        let record = RecordHeader { payload_hash: footer_hash, ..self.footer_record() };
        overlay(window, start, self.footer, &record.encode());
        overlay(window, start, self.footer + record.payload_at(), &payload);
        let seal = Seal {
            store: self.store,
            segment: self.number,
            footer_offset: self.footer,
            record_count,
            footer_hash,
            len,
        };
        overlay(window, start, len - BLOCK as u64, &seal.encode());
    }
}

impl DiskFile for SyntheticSegment {
    fn read_at(&self, range: Range<u64>) -> io::Result<Bytes> {
        let Range { start, end } = range;
        let mut window = vec![0; end.min(self.length()).saturating_sub(start) as usize];
        if start < BLOCK as u64 {
            let header = SegmentHeader { store: self.store, segment: self.number, created_ms: 0 };
            overlay(&mut window, start, 0, &header.encode());
        }
        let first = self.records.partition_point(|(offset, ..)| *offset <= start).saturating_sub(1);
        for (position, (offset, stripe, index)) in self.records.iter().enumerate().skip(first) {
            if *offset >= end {
                break;
            }
            let shard = stripe.shards.get(*index).map_or(&[][..], |shard| shard);
            let payload_at = offset + stripe.record(*index).payload_at();
            if start < payload_at {
                let tree = stripe.shape.tree(stripe.column, shard);
                let front = [&self.record(position).encode()[..], &stripe.header, tree.as_bytes()].concat();
                overlay(&mut window, start, *offset, &front);
            }
            overlay(&mut window, start, payload_at + stripe.column as u64, shard);
        }
        if end > self.footer {
            self.overlay_end(&mut window, start);
        }
        Ok(window.into())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.length())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn write_at(&self, _: u64, _: &[&[u8]]) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }
}
