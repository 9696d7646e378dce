//! The node's persistent store for shards and a few other records, on a real or a simulated disk.
//!
//! This file has the types that the rest of the node uses. `segments` implements the store, and `offline` reads the
//! files of a node that is not running.
//!
//! All calls block, so the node runs them on its executor. A put is durable when it returns. Every read is verified
//! against the stripe header, by the store or by the reader (see `VerifyBy`).

pub mod offline;
pub mod segments;

use std::io;

use bytes::Bytes;
use potluck_proto::coding::block_tree::BlockTree;
use potluck_proto::id::{StripeId, VaultId};
use potluck_proto::stripe::Scheme;

/// Identifies a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardKey {
    /// The stripe.
    pub stripe: StripeId,
    /// The shard's position in the stripe, below `n`.
    pub index: usize,
}

/// The first eight bytes of a vault id: a compact way to record a shard's owner. Matching another vault's tag would
/// take 2^64 key generations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VaultTag(pub [u8; 8]);

impl From<&VaultId> for VaultTag {
    fn from(vault: &VaultId) -> Self {
        let mut first = [0; 8];
        first.copy_from_slice(&vault.0[..8]);
        Self(first)
    }
}

/// Whether a shard is in use or awaits deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShardState {
    /// The shard is in use.
    Live,
    /// The shard is in the trash. Reading it makes it live again.
    Trash {
        /// When it was trashed, in milliseconds of this node's running time.
        since_ms: u64,
    },
}

/// A shard's metadata, known without reading the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardInfo {
    /// The shard's position in its stripe.
    pub index: usize,
    /// Whether the shard is live or in the trash.
    pub state: ShardState,
    /// Whether k shards of the stripe were once confirmed to exist, so the stripe was written completely.
    pub complete: bool,
    /// The highest live set number that a writer has sent with this shard. A live set up to that number may be older
    /// than the upload and so omit the stripe. Only a later one can trash the shard.
    pub(crate) protected_through_live_set: u64,
    /// The shard's length in bytes.
    pub len: u32,
    /// The stripe's erasure coding scheme.
    pub scheme: Scheme,
    /// The shard's vault, or zeros if its record is too old to name one.
    pub(crate) vault: VaultTag,
}

/// The result of reading a range of a shard.
#[derive(Debug, Clone)]
pub struct ShardRead {
    /// The stripe's header, as its writer signed it.
    pub header: Bytes,
    /// The BLAKE3 chaining values of all the shard's blocks, with which a reader verifies `data`.
    pub tree: BlockTree,
    /// Where `data` begins in the shard.
    pub(crate) offset: u64,
    /// The requested range, widened to whole blocks.
    pub data: Bytes,
}

/// Which side verifies a shard's payload. The store always verifies the headers in front of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VerifyBy {
    /// The store, before it returns the bytes.
    Store,
    /// The reader, which must verify them anyway. It reports a mismatch through [`segments::SegmentStore::verify`].
    Reader,
}

/// The bytes that a store's shards occupy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StoreUsage {
    /// Live shards, including headers and overhead.
    pub live: u64,
    /// Shards in the trash.
    pub trash: u64,
    /// Damaged or unreadable shards that still take up space.
    pub damaged: u64,
    /// How many shards are live.
    pub shards: u64,
}

/// Why a store operation failed. The failure itself destroys no shard.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// There is no such shard.
    #[error("no such shard here")]
    NotFound,
    /// The bytes on disk are gone or do not match their hash. The shard counts as missing from now on.
    #[error("the shard on disk is damaged and was set aside: {0}")]
    Corrupt(&'static str),
    /// The disk cannot read the shard, or its record version is unknown. The shard stays on disk, counts as missing and
    /// is retried periodically.
    #[error("the shard on disk cannot be read: {0}")]
    Unreadable(String),
    /// The offered capacity or the disk is used up. Reads and deletions still work.
    #[error("no space for new shards")]
    Full,
    /// The range lies outside the shard.
    #[error("the range lies outside the shard")]
    Range,
    /// The operating system failed.
    #[error("{0}")]
    Io(#[from] io::Error),
}

impl StoreError {
    /// Returns whether the shard was stored here, and now counts as missing.
    #[must_use]
    pub(crate) fn is_shard_lost(&self) -> bool {
        matches!(self, Self::Corrupt(_) | Self::Unreadable(_))
    }
}
