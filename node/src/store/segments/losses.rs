//! Counts the shards that the store has lost since startup, so that repair and peers learn of them.
//!
//! Peers cache which shards a node holds. The store's *lineage* is an id that changes whenever many or unknown shards
//! may be gone, and peers then drop that cache. Single losses are queued for this node's repair instead.

pub(crate) mod quarantine;

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use potluck_proto::id::StripeId;

use super::log::lock;
use super::{LINEAGE_LEN, SegmentStore};
use crate::store::ShardKey;

/// The most stripes that are queued for repair after a loss. Repair finds any others by itself, because the lineage
/// changes after this many losses.
const MAX_LOST_STRIPES: usize = 4096;

/// The losses since startup.
#[derive(Default)]
pub(crate) struct Losses {
    /// The number of shards that were found damaged or unreadable.
    shard_count: AtomicU64,
    /// The stripes of those shards, until `take_stripes` collects them.
    stripes: Mutex<BTreeSet<StripeId>>,
    /// The sum of the nonces that were passed to `SegmentStore::renew_lineage`, so that each call changes it.
    nonce_sum: AtomicU64,
}

impl Losses {
    /// Counts a lost shard, and queues its stripe for repair.
    pub(super) fn add(&self, key: ShardKey) {
        self.shard_count.fetch_add(1, Ordering::Relaxed);
        let mut stripes = lock(&self.stripes);
        if stripes.len() < MAX_LOST_STRIPES {
            stripes.insert(key.stripe);
        }
    }

    /// Returns the stripes that lost a shard since the last call, whether a read, scrub or compaction found the loss.
    #[must_use]
    pub(crate) fn take_stripes(&self) -> BTreeSet<StripeId> {
        std::mem::take(&mut lock(&self.stripes))
    }
}

impl SegmentStore {
    /// Returns the store's lineage.
    ///
    /// On any change, peers drop what they have cached of this node's shards. It changes in two ways:
    ///
    /// - Both halves change with a new disk, when recovery finds records missing, and after each `MAX_LOST_STRIPES`
    ///   losses. Peers then also lower the node's score.
    /// - Only the second half changes with `renew_lineage`.
    #[must_use]
    pub fn lineage(&self) -> Bytes {
        let losses_found_at_startup = self.recovery_report.loss_fingerprint();
        let queue_overflow_count = self.lost_count() / MAX_LOST_STRIPES as u64;
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.id.0).update(&losses_found_at_startup.to_le_bytes());
        hasher.update(&queue_overflow_count.to_le_bytes());
        let mut lineage = hasher.finalize().as_bytes()[..LINEAGE_LEN].to_vec();
        let nonce_bytes = self.losses.nonce_sum.load(Ordering::Relaxed).to_le_bytes();
        for (byte, nonce_byte) in lineage[LINEAGE_LEN / 2..].iter_mut().zip(nonce_bytes) {
            *byte ^= nonce_byte;
        }
        lineage.into()
    }

    /// Changes the second half of the lineage, so that peers ask again which shards this node holds, for example after
    /// a file of the log was deleted. `nonce` is mixed into the lineage, and must not be 0. It should differ from the
    /// numbers used before a restart, or an earlier lineage could recur.
    pub(crate) fn renew_lineage(&self, nonce: u64) {
        self.losses.nonce_sum.fetch_add(nonce, Ordering::Relaxed);
    }

    /// Returns how many shards were found damaged or unreadable since startup.
    #[must_use]
    pub(crate) fn lost_count(&self) -> u64 {
        self.losses.shard_count.load(Ordering::Relaxed)
    }
}
