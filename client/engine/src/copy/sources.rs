//! Reads stripes from local folders instead of the cluster: from *copies* (replicas of a vault, which have only data
//! shards), and from the *segments* (log files) of stopped nodes. Each time that a copy is brought up to date, it gets
//! a new *state*: a file with the vault's heads at that time.
//!
//! A missing or damaged shard is rebuilt from any k others. If no k shards are wholly intact, this is done for each
//! *row*: the blocks at the same offset in all shards of a stripe. All calls that touch a stripe do blocking I/O.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, LazyLock, OnceLock};

use bytes::Bytes;
use potluck_proto::cert::VaultCert;
use potluck_proto::coding::block_tree::{BLOCK_LEN, BlockTree, VALUE_LEN, block_count, widen_to_blocks};
use potluck_proto::coding::codec::Codec;
use potluck_proto::head::SignedHead;
use potluck_proto::id::{Digest, StripeId, VaultId};
use potluck_proto::member::MemberTable;
use potluck_proto::stripe::SignedHeader;
use potluck_proto::sync::Mutex;
use potluck_proto::wire;
use potluck_sys::buffers::BufferPool;

use super::error::CopyError;
use super::folder::CopyFolder;
use super::state::vault_entries;
use crate::lru::Lru;
use crate::os::FileAt;

/// The maximum number of cached stripe headers, and the maximum bytes of idle buffers.
const MAX_CACHED_STRIPES: usize = 1024;
const POOL_LIMIT: usize = 32 << 20;

static POOL: LazyLock<BufferPool> = LazyLock::new(|| BufferPool::new(POOL_LIMIT));

/// How strictly a read checks the blocks that it uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BlockTrust {
    /// Uses only blocks that match their hash. Verification reads the whole shard once. This is for a caller that does
    /// not check the bytes itself.
    Verified,
    /// Uses all blocks except those that an earlier verification found damaged. This is for a caller that checks the
    /// bytes as it decrypts them.
    NotKnownDamaged,
    /// Uses blocks without checking them, as a last resort when there are no nodes. `FolderSources::read_stripe_range`
    /// still tries verified blocks first in each row.
    Any,
}

/// The location of a shard in a stopped node's segment file. The file has the stripe's header, then the shard's block
/// hashes, and then the shard's bytes from `start` on.
struct SegmentShard {
    file: Arc<Path>,
    header: Range<u64>,
    start: u64,
    index: u8,
}

/// One stored instance of a shard, in a copy or in a segment.
struct StoredShard {
    index: usize,
    file: Arc<Path>,
    start: u64,
    /// The file offset of the shard's block hashes (BLAKE3 chaining values). A copy stores none.
    block_hashes_offset: Option<u64>,
    /// The rows in which the shard's block fails verification. Computed on first use.
    damaged_rows: OnceLock<BTreeSet<u64>>,
}

impl StoredShard {
    fn read(&self, range: &Range<u64>) -> Option<Bytes> {
        read_file_range(&self.file, self.start + range.start..self.start + range.end)
    }

    /// Returns the rows in which this shard is damaged. Without valid block hashes, a damaged shard is damaged in all
    /// rows.
    fn find_damaged_rows(&self, header: &SignedHeader) -> BTreeSet<u64> {
        let len = u64::from(header.shard_len);
        let root = header.shards[self.index];
        if self.read(&(0..len)).is_some_and(|bytes| Digest::of(&bytes) == root) {
            return BTreeSet::new();
        }
        let tree = self.read_block_tree(len).filter(|tree| tree.root() == root);
        let is_intact = |row: u64| {
            let Some(tree) = &tree else { return false };
            self.read(&widen_to_blocks(row * BLOCK_LEN as u64, 1, len))
                .is_some_and(|block| tree.check_block(row, &block).is_ok())
        };
        (0..block_count(len)).filter(|row| !is_intact(*row)).collect()
    }

    /// Reads the hashes of the shard's blocks, if they are stored and well-formed.
    fn read_block_tree(&self, shard_len: u64) -> Option<BlockTree> {
        let offset = self.block_hashes_offset?;
        let bytes = read_file_range(&self.file, offset..offset + block_count(shard_len) * VALUE_LEN as u64)?;
        BlockTree::from_bytes(&bytes, shard_len).ok()
    }
}

/// A stripe's header, with all instances of its shards in the local folders.
struct LocalStripe {
    header: SignedHeader,
    shards: Vec<StoredShard>,
}

/// The local folders from which a vault can be read.
pub struct FolderSources {
    vault: VaultId,
    copies: Vec<CopyFolder>,
    segment_shards: HashMap<StripeId, Vec<SegmentShard>>,
    /// The heads of each stopped node.
    node_heads: Vec<Vec<SignedHead>>,
    /// The heads of each copy, from the state that is read.
    copy_heads: Mutex<Vec<Vec<SignedHead>>>,
    /// The member table's entries for this vault: its certificate, policy and revocations.
    table: wire::Table,
    /// The stripes that were located recently.
    located_stripes: Mutex<Lru<StripeId, Arc<LocalStripe>>>,
}

fn read_file_range(file: &Path, range: Range<u64>) -> Option<Bytes> {
    let mut bytes = POOL.take((range.end - range.start) as usize);
    File::open(file).and_then(|file| file.read_exact_at(&mut bytes, range.start)).ok()?;
    Some(bytes.freeze())
}

impl LocalStripe {
    /// Reads a range of shard `index` from the first instance that is usable there.
    fn read_shard_range(&self, index: usize, range: &Range<u64>, trust: BlockTrust) -> Option<Bytes> {
        let rows = range.start / BLOCK_LEN as u64..range.end.div_ceil(BLOCK_LEN as u64);
        self.shards.iter().filter(|shard| shard.index == index).find_map(|shard| {
            let damaged = match trust {
                BlockTrust::Verified => Some(shard.damaged_rows.get_or_init(|| shard.find_damaged_rows(&self.header))),
                BlockTrust::NotKnownDamaged => shard.damaged_rows.get(),
                BlockTrust::Any => None,
            };
            let is_usable = damaged.is_none_or(|damaged| damaged.range(rows.clone()).next().is_none());
            if is_usable { shard.read(range) } else { None }
        })
    }

    /// Reads a range of a data shard directly, or else rebuilds it from k other shards.
    fn read_or_rebuild(&self, index: usize, range: &Range<u64>, trust: BlockTrust) -> Option<Bytes> {
        self.read_shard_range(index, range, trust).or_else(|| self.rebuild_range(index, range, trust))
    }

    /// Like `read_or_rebuild`, but row by row, for a range whose rows are intact in different shards. Each row uses
    /// verified blocks if it can, and otherwise those that `trust` allows.
    fn read_by_rows(&self, index: usize, range: &Range<u64>, trust: BlockTrust) -> Option<Vec<Bytes>> {
        let mut buffers = Vec::new();
        let mut position = range.start;
        while position < range.end {
            // This is the part of the range that lies in the current row.
            let row = position..range.end.min((position + 1).next_multiple_of(BLOCK_LEN as u64));
            buffers.push(
                self.read_or_rebuild(index, &row, BlockTrust::Verified)
                    .or_else(|| self.read_or_rebuild(index, &row, trust))?,
            );
            position = row.end;
        }
        Some(buffers)
    }

    /// Rebuilds a range of shard `index` from the same range of k other shards.
    fn rebuild_range(&self, index: usize, range: &Range<u64>, trust: BlockTrust) -> Option<Bytes> {
        let scheme = self.header.scheme;
        let other_indexes = (0..scheme.n()).filter(|other_index| *other_index != index);
        let read_shard = |other_index| Some((other_index, self.read_shard_range(other_index, range, trust)?));
        let other_shards = Vec::from_iter(other_indexes.filter_map(read_shard).take(scheme.k()));
        let inputs = Vec::from_iter(other_shards.iter().map(|(other_index, bytes)| (*other_index, &bytes[..])));
        Some(Codec::new(scheme).rebuild(&inputs, &[index]).ok()?.pop()?.into())
    }
}

impl FolderSources {
    /// Creates an empty set of sources for `vault`.
    #[must_use]
    pub fn new(vault: VaultId) -> Self {
        Self {
            vault,
            copies: Vec::new(),
            segment_shards: HashMap::new(),
            node_heads: Vec::new(),
            copy_heads: Default::default(),
            table: wire::Table::default(),
            located_stripes: Mutex::new(Lru::new(MAX_CACHED_STRIPES)),
        }
    }

    /// Adds a copy. Returns false if its last state is damaged, in which case an earlier state is used.
    pub fn add_copy(&mut self, copy: CopyFolder) -> Result<bool, CopyError> {
        if copy.vault() != self.vault {
            return Err(CopyError::OtherVault(copy.path().into()));
        }
        let state = copy.newest_state()?.unwrap_or_default();
        // `newest_state` skips damaged files, so a later state file must be a damaged one.
        let is_newest_state_intact = !copy.has_state_after(state.time_ms)?;
        self.add_table(&state.table);
        self.copy_heads.lock().push(state.heads);
        self.copies.push(copy);
        Ok(is_newest_state_intact)
    }

    /// Adds the heads and the member table from a stopped node's data directory.
    pub fn add_heads(&mut self, heads: Vec<SignedHead>, table: &wire::Table) {
        self.node_heads.push(heads);
        self.add_table(table);
    }

    /// Adds a stopped node's shard. `header` and `start` locate the stripe's header and the shard in the segment
    /// `file`.
    pub fn add_shard(&mut self, (stripe, index): (StripeId, u8), file: &Arc<Path>, header: Range<u64>, start: u64) {
        self.segment_shards.entry(stripe).or_default().push(SegmentShard { file: file.clone(), header, start, index });
    }

    fn add_table(&mut self, table: &wire::Table) {
        let entries = vault_entries(table, self.vault);
        self.table.vaults.extend(entries.vaults);
        self.table.vault_policies.extend(entries.vault_policies);
        self.table.revocations.extend(entries.revocations);
    }

    /// Returns the vault's certificate, and the member table entries that concern the vault.
    pub(crate) fn table(&self) -> Option<(VaultCert, &wire::Table)> {
        Some((VaultCert::decode(self.table.vaults.first()?).ok()?, &self.table))
    }

    /// Returns the valid heads. `table` supplies the revocations and the vault policy.
    ///
    /// A thief could sign a head with a revoked device's key, and plant it in one folder. So such a head counts only if
    /// two folders have it, or if there is only one folder. The nodes apply the same rule.
    pub(crate) fn heads(&self, table: &MemberTable) -> Vec<SignedHead> {
        // One list of heads for each folder.
        let folders = [&self.copy_heads.lock()[..], &self.node_heads].concat();
        let folder_count = |head: &SignedHead| folders.iter().filter(|heads| heads.contains(head)).count();
        let is_accepted = |head: &&SignedHead| {
            let is_signer_trusted = !table.vault_states().distrusts(self.vault, head.device.device());
            is_signer_trusted || folder_count(head) >= folders.len().min(2)
        };
        let vault_heads = folders.iter().flatten().filter(|head| head.vault() == self.vault);
        // A head names the live set of the last prune. It counts only if the vault policy permits that prune.
        vault_heads.filter(is_accepted).filter(|head| table.vault_states().allows_live_set(head)).cloned().collect()
    }

    /// Returns the times of all copies' states.
    pub(crate) fn state_times(&self) -> Result<BTreeSet<u64>, CopyError> {
        let mut times = BTreeSet::new();
        for copy in &self.copies {
            times.extend(copy.state_times()?);
        }
        Ok(times)
    }

    /// Selects each copy's heads from its last state up to `time_ms`. Later revocations still apply.
    pub(crate) fn select_time(&self, time_ms: u64) -> Result<(), CopyError> {
        let heads = self.copies.iter().map(|copy| Ok(copy.last_state(time_ms)?.unwrap_or_default().heads));
        *self.copy_heads.lock() = heads.collect::<Result<_, CopyError>>()?;
        Ok(())
    }

    /// Returns whether the folders appear to have a whole stripe whose data is `data_len` bytes long. For a copy it
    /// checks only the file's length, because opening every file would take minutes on a spinning disk.
    pub(crate) fn seems_to_have_stripe(&self, stripe: &StripeId, data_len: u64) -> bool {
        let is_in_copy = |copy: &CopyFolder| {
            // The file also has a header, so it is longer than the data.
            let is_long_enough = copy.stripe_path(stripe).metadata().is_ok_and(|file| file.len() > data_len);
            // A flag file says that some blocks were already lost when the stripe was copied.
            is_long_enough && !copy.partial_flag_path(stripe).exists()
        };
        self.copies.iter().any(is_in_copy)
            || self.readable_shards(stripe).is_some_and(|(header, shards)| shards.len() >= header.scheme.k())
    }

    /// Returns the heads of the copies' states, oldest first, each with the time of the first state that has it.
    pub(crate) fn history(&self) -> Vec<(u64, SignedHead)> {
        let mut states = Vec::from_iter(self.copies.iter().flat_map(CopyFolder::states));
        states.sort_by_key(|state| state.time_ms);
        let mut seen_ids = BTreeSet::new();
        let mut history = Vec::new();
        for state in states {
            let new = state.heads.into_iter().filter(|head| head.vault() == self.vault && seen_ids.insert(head.id()));
            history.extend(new.map(|head| (state.time_ms, head)));
        }
        history
    }

    /// Locates a stripe's header and shards in all folders, and caches the result.
    fn locate_stripe(&self, id: &StripeId) -> Option<Arc<LocalStripe>> {
        if let Some(stripe) = self.located_stripes.lock().get(id) {
            return Some(stripe.clone());
        }

        let mut stripe_header = None;
        let mut shards = Vec::new();
        let mut add_shard = |index, file: &Arc<Path>, start, block_hashes_offset| {
            shards.push(StoredShard {
                index,
                file: file.clone(),
                start,
                block_hashes_offset,
                damaged_rows: OnceLock::new(),
            });
        };
        // A copy's file has the k data shards one after another, without block hashes.
        for copy in &self.copies {
            let Ok((_, header, start)) = copy.open_stripe(id) else { continue };
            let file = Arc::from(copy.stripe_path(id));
            let len = u64::from(header.shard_len);
            for index in 0..header.scheme.k() {
                add_shard(index, &file, start + index as u64 * len, None);
            }
            stripe_header = Some(header);
        }
        for SegmentShard { file, header, start, index } in self.segment_shards.get(id).into_iter().flatten() {
            let decode = |bytes: Bytes| SignedHeader::decode_known(Bytes::copy_from_slice(&bytes), id).ok();
            stripe_header = stripe_header.or_else(|| decode(read_file_range(file, header.clone())?));
            let block_hashes_offset = Some(header.end);
            add_shard(usize::from(*index), file, *start, block_hashes_offset);
        }
        let stripe = Arc::new(LocalStripe { header: stripe_header?, shards });
        self.located_stripes.lock().insert(*id, stripe.clone(), 1);
        Some(stripe)
    }

    pub(crate) fn header(&self, stripe: &StripeId) -> Option<SignedHeader> {
        self.locate_stripe(stripe).map(|stripe| stripe.header.clone())
    }

    /// Returns a stripe's header, and the indexes of the shards whose last byte is readable.
    pub(crate) fn readable_shards(&self, stripe: &StripeId) -> Option<(SignedHeader, Vec<usize>)> {
        let stripe = self.locate_stripe(stripe)?;
        let end = u64::from(stripe.header.shard_len);
        let shards = (0..stripe.header.scheme.n())
            .filter(|index| stripe.read_shard_range(*index, &(end - 1..end), BlockTrust::Any).is_some());
        Some((stripe.header.clone(), shards.collect()))
    }

    /// Reads a range of a stripe's data, as a sequence of buffers.
    pub(crate) fn read_stripe_range(
        &self,
        stripe: &StripeId,
        range: Range<u64>,
        trust: BlockTrust,
    ) -> Option<Vec<Bytes>> {
        let stripe = self.locate_stripe(stripe).filter(|stripe| range.end <= u64::from(stripe.header.data_len))?;
        let mut buffers = Vec::new();
        let mut position = range.start;
        while position < range.end {
            // Read from the data shard that has this position, up to the end of the shard or of the range.
            let (index, offset) = stripe.header.locate(position);
            let part = offset..u64::from(stripe.header.shard_len).min(offset + range.end - position);
            // With `Any`, go row by row, so that each row tries verified blocks before it falls back to others.
            let bytes_in_one_read =
                if trust == BlockTrust::Any { None } else { stripe.read_or_rebuild(index, &part, trust) };
            match bytes_in_one_read {
                Some(bytes) => buffers.push(bytes),
                None => buffers.extend(stripe.read_by_rows(index, &part, trust)?),
            }
            position += part.end - part.start;
        }
        Some(buffers)
    }
}
