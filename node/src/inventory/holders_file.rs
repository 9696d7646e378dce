//! Saves which nodes hold each stripe's shards to a file, and loads that after a restart. Layout: FORMAT.md, "Holders".
//!
//! The file spares peers from sending all their *holdings* (the shards that they store) again, and shows repair what
//! lies on nodes that are down. It is only a cache: before a node's loaded holdings count, their checksums are compared
//! with that node's own. So the file may be old, damaged or missing.
//!
//! Its first block lists the node ids. Each further block begins with a vault's *tag*, the first eight bytes of its id,
//! and has one *row* for each stripe. A row has the stripe's *prefix* (the first eight bytes of its id), its scheme and
//! size, its live set number (only a later live set can prune it), whether it has lost a shard, and its holders. It
//! names a holder by its position in the first block. In memory, the scheme, the loss and the holders form the row's
//! `class`.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};

use potluck_proto::encoding::{DecodeError, Decoder, Encoder};
use potluck_proto::id::{ID_LEN, NodeId};
use potluck_proto::stripe::Scheme;
use potluck_sys::durable;

use super::stripes::{Prefix, Shard, StripeRow};
use super::{Inventory, ROWS_PER_LOCK};
use crate::store::VaultTag;

/// Its name in the data folder.
const FILE: &str = "holders";

/// The newest version of its format.
const VERSION: u16 = 1;

/// The maximum size of a block of the file, in bytes.
const BLOCK_LIMIT: u32 = 16 << 20;
/// The size of the checksum that follows each block.
const CHECKSUM_LEN: usize = 8;

impl Inventory {
    /// Saves the holders, if they have changed. Blocks on the disk.
    pub(crate) fn save_holders(&self) -> io::Result<()> {
        let (state_version, node_id_bytes, vaults) = {
            let state = self.state.lock();
            if !state.is_loaded || state.saved_version == state.version {
                return Ok(());
            }
            let node_id_bytes = Vec::from_iter(state.sources.node_by_number.iter().flat_map(|node| node.0));
            (state.version, node_id_bytes, state.tracked_vaults.clone())
        };
        durable::replace_streaming(&self.folder.join(FILE), |file| {
            let mut file = BufWriter::new(file);
            write_block(&mut file, &[&VERSION.to_le_bytes(), &node_id_bytes[..]].concat())?;
            for vault in vaults {
                let mut next = Some(0);
                while let Some(first) = next {
                    let mut encoder = Encoder::new();
                    next = self.encode_rows(vault, first, encoder.raw(&vault.0));
                    write_block(&mut file, encoder.as_slice())?;
                }
            }
            file.flush()
        })?;
        self.state.lock().saved_version = state_version;
        Ok(())
    }

    /// Encodes a batch of rows from `first` on. Returns the prefix at which the next batch starts.
    fn encode_rows(&self, vault: VaultTag, first: Prefix, encoder: &mut Encoder) -> Option<Prefix> {
        let state = self.state.lock();
        let mut rows = state.vaults.get(&vault)?.stripes.iter_from(first);
        for (prefix, StripeRow { class, bytes, live_set_number }) in rows.by_ref().take(ROWS_PER_LOCK) {
            let Some(scheme) = class.scheme else { continue };
            encoder.u64(prefix).u8(scheme.k() as u8).u8(scheme.m() as u8).u32(bytes).varint(live_set_number.into());
            encoder.u8(class.has_lost_shard.into()).varint(class.shards.len() as u64);
            for shard in &class.shards {
                encoder.varint(shard.node.into()).u8(shard.index);
            }
        }
        rows.next().map(|(next, _)| next)
    }

    /// Reads the saved holders, up to the first damage. Blocks on the disk.
    pub(super) fn load_holders(&self) -> io::Result<()> {
        let mut file = match File::open(self.folder.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            file => BufReader::new(file?),
        };
        let header = read_block(&mut file)?.unwrap_or_default();
        let node_id_bytes = header.strip_prefix(&VERSION.to_le_bytes()).ok_or(io::ErrorKind::InvalidData)?;
        let nodes = node_id_bytes.as_chunks::<ID_LEN>().0.iter();
        let node_numbers: Vec<_> = nodes.map(|id| self.state.lock().sources.number(&NodeId::from_slice(id)?)).collect();
        while let Some(block) = read_block(&mut file)? {
            self.decode_rows(&block, &node_numbers)
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        }
        Ok(())
    }

    /// Loads one block. `node_numbers` maps each node of the file to its present number in memory, or to `None` if it
    /// is no longer a member.
    pub(super) fn decode_rows(&self, block: &[u8], node_numbers: &[Option<u16>]) -> Result<(), DecodeError> {
        let mut decoder = Decoder::new(block);
        let state = &mut *self.state.lock();
        let tag = VaultTag(decoder.array("vault")?);
        if !state.tracked_vaults.contains(&tag) {
            return Ok(());
        }
        let Some(vault) = state.vaults.get_mut(&tag) else { return Ok(()) };
        while decoder.left() > 0 {
            let prefix = decoder.u64("prefix")?;
            let k = decoder.u8("k")?;
            let m = decoder.u8("m")?;
            let bytes = decoder.u32("bytes")?;
            // "sweep" is the format's older name for the number of a live set.
            let live_set_number = decoder.varint("sweep")? as u32;
            // Keep an existing row: a commit may have added the stripe since the start.
            let mut stripe =
                vault.stripes.get(prefix).unwrap_or(StripeRow { bytes, live_set_number, ..StripeRow::default() });
            stripe.class.scheme = Scheme::new(k.into(), m.into()).ok();
            stripe.class.has_lost_shard = decoder.u8("loss")? != 0;
            for _ in 0..decoder.count("shards", decoder.left())? {
                let position = decoder.varint("node")? as usize;
                let index = decoder.u8("index")?;
                match node_numbers.get(position) {
                    Some(&Some(node)) => stripe.class.shards.push(Shard { node, index }),
                    // The holder has left the cluster, and its shard is gone.
                    _ => stripe.class.has_lost_shard = true,
                }
            }
            vault.store_row(prefix, stripe);
        }
        Ok(())
    }
}

/// Writes a block's length, its bytes and its checksum.
fn write_block(file: &mut impl Write, block: &[u8]) -> io::Result<()> {
    file.write_all(&(block.len() as u32).to_le_bytes())?;
    file.write_all(block)?;
    file.write_all(&blake3::hash(block).as_bytes()[..CHECKSUM_LEN])
}

/// Reads and verifies the next block. Returns `None` at the end of the file.
fn read_block(file: &mut impl Read) -> io::Result<Option<Vec<u8>>> {
    let mut len = [0; 4];
    let mut block = Vec::new();
    match file.read_exact(&mut len) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let mut checksum = [0; CHECKSUM_LEN];
    file.by_ref().take(u32::from_le_bytes(len).min(BLOCK_LIMIT).into()).read_to_end(&mut block)?;
    file.read_exact(&mut checksum)?;
    if !blake3::hash(&block).as_bytes().starts_with(&checksum) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok(Some(block))
}
