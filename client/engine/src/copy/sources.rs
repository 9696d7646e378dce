//! Reads stripes from local folders instead of the cluster: from *copies* (replicas of a vault, which have only data
//! shards), and from the *segments* (log files) of stopped nodes. A copy has one *state* for each update, with the
//! vault's heads at that time.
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
    /// Uses only blocks that match their hash. Verification reads the whole shard once.
    Verified,
    /// Uses all blocks except those that an earlier verification found damaged.
    NotKnownDamaged,
    /// Also uses blocks that fail verification, where a row cannot be obtained otherwise.
    Any,
}

/// The location of a shard, and of its stripe's header, in a stopped node's segment file.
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
        read(&self.file, self.start + range.start..self.start + range.end)
    }

    /// Returns the rows in which this shard is damaged. Without valid block hashes, a damaged shard is damaged in all
    /// rows.
    fn find_damaged_rows(&self, header: &SignedHeader) -> BTreeSet<u64> {
        let len = u64::from(header.shard_len);
        let root = header.shards[self.index];
        if self.read(&(0..len)).is_some_and(|bytes| Digest::of(&bytes) == root) {
            return BTreeSet::new();
        }
        let tree =
            self.block_hashes_offset.and_then(|at| read(&self.file, at..at + block_count(len) * VALUE_LEN as u64));
        let tree = tree.and_then(|bytes| BlockTree::from_bytes(&bytes, len).ok()).filter(|tree| tree.root() == root);
        let is_intact = |row: u64| {
            let Some(tree) = &tree else { return false };
            self.read(&widen_to_blocks(row * BLOCK_LEN as u64, 1, len))
                .is_some_and(|block| tree.check_block(row, &block).is_ok())
        };
        (0..block_count(len)).filter(|row| !is_intact(*row)).collect()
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

fn read(file: &Path, range: Range<u64>) -> Option<Bytes> {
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

    /// Like `read_or_rebuild`, but row by row, for a range whose rows are intact in different shards.
    fn read_by_rows(&self, index: usize, range: &Range<u64>, trust: BlockTrust) -> Option<Vec<Bytes>> {
        let mut parts = Vec::new();
        let mut at = range.start;
        while at < range.end {
            let row = at..range.end.min((at + 1).next_multiple_of(BLOCK_LEN as u64));
            parts.push(
                self.read_or_rebuild(index, &row, BlockTrust::Verified)
                    .or_else(|| self.read_or_rebuild(index, &row, trust))?,
            );
            at = row.end;
        }
        Some(parts)
    }

    /// Rebuilds a range of shard `index` from the same range of k other shards.
    fn rebuild_range(&self, index: usize, range: &Range<u64>, trust: BlockTrust) -> Option<Bytes> {
        let scheme = self.header.scheme;
        let others = (0..self.header.scheme.n()).filter(|other| *other != index);
        let others = others.filter_map(|other| Some((other, self.read_shard_range(other, range, trust)?)));
        let others = Vec::from_iter(others.take(scheme.k()));
        let present = Vec::from_iter(others.iter().map(|(index, bytes)| (*index, &bytes[..])));
        Some(Codec::new(scheme).rebuild(&present, &[index]).ok()?.pop()?.into())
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
        let state = copy.last_state(u64::MAX)?.unwrap_or_default();
        let is_last = !copy.has_state_after(state.time_ms)?;
        self.add_table(&state.table);
        self.copy_heads.lock().push(state.heads);
        self.copies.push(copy);
        Ok(is_last)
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
        let more = vault_entries(table, self.vault);
        self.table.vaults.extend(more.vaults);
        self.table.vault_policies.extend(more.vault_policies);
        self.table.revocations.extend(more.revocations);
    }

    /// Returns the vault's certificate, and the member table entries that concern the vault.
    pub(crate) fn table(&self) -> Option<(VaultCert, &wire::Table)> {
        Some((VaultCert::decode(self.table.vaults.first()?).ok()?, &self.table))
    }

    /// Returns the valid heads. As in a cluster, a revoked device's head must be in two folders, if there are that
    /// many.
    pub(crate) fn heads(&self, table: &MemberTable) -> Vec<SignedHead> {
        let folders = [&self.copy_heads.lock()[..], &self.node_heads].concat();
        let folder_count = |head: &SignedHead| folders.iter().filter(|heads| heads.contains(head)).count();
        let is_accepted = |head: &&SignedHead| {
            !table.vault_states().distrusts(self.vault, head.device.device())
                || folder_count(head) >= folders.len().min(2)
        };
        let vault_heads = folders.iter().flatten().filter(|head| head.vault() == self.vault);
        // A head counts only if the vault policy allows its live set, as on the nodes.
        vault_heads.filter(is_accepted).filter(|head| table.vault_states().allows_live_set(head)).cloned().collect()
    }

    /// Returns the times of all copies' states.
    pub(crate) fn times(&self) -> Result<BTreeSet<u64>, CopyError> {
        self.copies.iter().try_fold(BTreeSet::new(), |all, copy| Ok(&all | &copy.state_times()?))
    }

    /// Selects each copy's heads from its last state up to `time_ms`. Later revocations still apply.
    pub(crate) fn select_time(&self, time_ms: u64) -> Result<(), CopyError> {
        let heads = self.copies.iter().map(|copy| Ok(copy.last_state(time_ms)?.unwrap_or_default().heads));
        *self.copy_heads.lock() = heads.collect::<Result<_, CopyError>>()?;
        Ok(())
    }

    /// Returns whether the folders appear to have a stripe with at least `bytes` bytes. For a copy it checks only the
    /// file's length, because opening every file would take minutes on a spinning disk.
    pub(crate) fn has(&self, stripe: &StripeId, bytes: u64) -> bool {
        let is_long_enough =
            |copy: &CopyFolder| copy.stripe_path(stripe).metadata().is_ok_and(|file| file.len() > bytes);
        self.copies.iter().any(|copy| is_long_enough(copy) && !copy.partial_flag_path(stripe).exists())
            || self.shards(stripe).is_some_and(|(header, shards)| shards.len() >= header.scheme.k())
    }

    /// Returns the heads of the copies' states, oldest first, each with the time of the first state that has it.
    pub(crate) fn history(&self) -> Vec<(u64, SignedHead)> {
        let mut states = Vec::from_iter(self.copies.iter().flat_map(CopyFolder::states));
        states.sort_by_key(|state| state.time_ms);
        let mut known = BTreeSet::new();
        let mut all = Vec::new();
        for state in states {
            let new = state.heads.into_iter().filter(|head| head.vault() == self.vault && known.insert(head.id()));
            all.extend(new.map(|head| (state.time_ms, head)));
        }
        all
    }

    /// Locates a stripe's header and shards in all folders, and caches the result.
    fn find(&self, id: &StripeId) -> Option<Arc<LocalStripe>> {
        if let Some(stripe) = self.located_stripes.lock().get(id) {
            return Some(stripe.clone());
        }

        let mut stripe_header = None;
        let mut shards = Vec::new();
        let mut add = |index, file: &Arc<Path>, start, block_hashes_offset| {
            shards.push(StoredShard {
                index,
                file: file.clone(),
                start,
                block_hashes_offset,
                damaged_rows: OnceLock::new(),
            });
        };
        for copy in &self.copies {
            let Ok((_, header, start)) = copy.open_stripe(id) else { continue };
            let file = Arc::from(copy.stripe_path(id));
            let len = u64::from(header.shard_len);
            for index in 0..header.scheme.k() {
                add(index, &file, start + index as u64 * len, None);
            }
            stripe_header = Some(header);
        }
        for SegmentShard { file, header, start, index } in self.segment_shards.get(id).into_iter().flatten() {
            let decode = |bytes: Bytes| SignedHeader::decode_known(Bytes::copy_from_slice(&bytes), id).ok();
            stripe_header = stripe_header.or_else(|| decode(read(file, header.clone())?));
            add(usize::from(*index), file, *start, Some(header.end));
        }
        let stripe = Arc::new(LocalStripe { header: stripe_header?, shards });
        self.located_stripes.lock().insert(*id, stripe.clone(), 1);
        Some(stripe)
    }

    pub(crate) fn header(&self, stripe: &StripeId) -> Option<SignedHeader> {
        self.find(stripe).map(|stripe| stripe.header.clone())
    }

    /// Returns a stripe's header, and the indexes of the shards whose last byte is readable.
    pub(crate) fn shards(&self, stripe: &StripeId) -> Option<(SignedHeader, Vec<usize>)> {
        let stripe = self.find(stripe)?;
        let end = u64::from(stripe.header.shard_len);
        let shards = (0..stripe.header.scheme.n())
            .filter(|index| stripe.read_shard_range(*index, &(end - 1..end), BlockTrust::Any).is_some());
        Some((stripe.header.clone(), shards.collect()))
    }

    /// Reads a range of a stripe's data, as a sequence of buffers.
    pub(crate) fn read(&self, stripe: &StripeId, range: Range<u64>, trust: BlockTrust) -> Option<Vec<Bytes>> {
        let stripe = self.find(stripe).filter(|stripe| range.end <= u64::from(stripe.header.data_len))?;
        let mut parts = Vec::new();
        let mut at = range.start;
        while at < range.end {
            let (index, offset) = stripe.header.locate(at);
            let part = offset..u64::from(stripe.header.shard_len).min(offset + range.end - at);
            // With `Any`, go row by row, so that each row tries verified blocks before it falls back to others.
            let whole = if trust == BlockTrust::Any { None } else { stripe.read_or_rebuild(index, &part, trust) };
            match whole {
                Some(bytes) => parts.push(bytes),
                None => parts.extend(stripe.read_by_rows(index, &part, trust)?),
            }
            at += part.end - part.start;
        }
        Some(parts)
    }
}
