//! The node's persistent store, on a real or a simulated disk.
//!
//! All calls block; the node runs them on its executor. A put is durable when it returns. Every read is verified
//! against the stripe header, by the store or by the reader (see [`Check`]).

pub mod segments;
pub mod stopped;

use std::io;

use bytes::Bytes;
use potluck_proto::blocks::BlockTree;
use potluck_proto::id::{StripeId, VaultId};
use potluck_proto::stripe::Scheme;

/// One shard: a stripe and an index in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardKey {
    /// The stripe.
    pub stripe: StripeId,
    /// Which of its n shards.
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

/// Whether a shard is wanted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShardState {
    /// It is served.
    Live,
    /// It is in the trash; reading it revives it.
    Trash {
        /// When it was trashed, in milliseconds of this node's running time.
        since_ms: u64,
    },
}

/// A shard's metadata, known without reading the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Held {
    /// Which of the stripe's shards.
    pub index: usize,
    /// Whether it is wanted.
    pub state: ShardState,
    /// k siblings were once proved to exist.
    pub complete: bool,
    /// The newest live set that a put or a revival carried.
    pub touched: u64,
    /// The shard's length in bytes.
    pub len: u32,
    /// How the stripe is coded.
    pub scheme: Scheme,
    /// Its vault; zeros if the record names none.
    pub vault: VaultTag,
}

/// A verified read.
#[derive(Debug, Clone)]
pub struct ShardRead {
    /// The stripe's header, as its writer signed it.
    pub header: Bytes,
    /// Chaining values of the whole shard.
    pub tree: BlockTree,
    /// Where `data` begins in the shard.
    pub offset: u64,
    /// The requested range, widened to whole blocks.
    pub data: Bytes,
}

/// Which side verifies a shard's payload. The store always verifies the headers in front of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Check {
    /// The store, before it returns the bytes.
    Here,
    /// The reader, which must verify them anyway. It reports a mismatch through [`segments::SegmentStore::verify`].
    Reader,
}

/// Bytes in use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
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
    /// Whether the shard was held and now counts as missing.
    #[must_use]
    pub fn lost(&self) -> bool {
        matches!(self, Self::Corrupt(_) | Self::Unreadable(_))
    }
}
