//! Bounded caches for reads: headers, known holders, holders of damaged shards, and recent blocks.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::stripe::{Scheme, SignedHeader};
use potluck_proto::sync::Mutex;
use tokio::sync::watch;

use crate::lru::Lru;

/// Most concurrent header lookups.
const TURNS: usize = 256;

/// Cached facts about one stripe.
#[derive(Debug, Clone, Default)]
pub(super) struct Known {
    pub(super) header: Option<SignedHeader>,
    /// Known holders by shard index.
    pub(super) holders: BTreeMap<usize, BTreeSet<NodeId>>,
    /// Shard indices that came back damaged, each with the sending node.
    pub(super) damaged: BTreeSet<(usize, NodeId)>,
}

type BlockKey = (StripeId, usize, u64);

#[derive(Debug)]
pub(super) struct Cache {
    stripes: Mutex<Lru<StripeId, Known>>,
    blocks: Mutex<Lru<BlockKey, Bytes>>,
    /// The scheme of the last header fetched, as a guess for the next.
    scheme: Mutex<Option<Scheme>>,
    /// Block reads in flight. Each channel closes when its [`Flight`] is dropped.
    flights: Mutex<HashMap<BlockKey, watch::Receiver<()>>>,
    /// Locks sharded by the first byte of the stripe id.
    turns: Vec<tokio::sync::Mutex<()>>,
}

impl Cache {
    /// A cache for up to `stripes` stripes and `bytes` bytes of blocks.
    pub(super) fn new(stripes: usize, bytes: usize) -> Self {
        Self {
            stripes: Mutex::new(Lru::new(stripes)),
            blocks: Mutex::new(Lru::new(bytes)),
            scheme: Mutex::new(None),
            flights: Mutex::default(),
            turns: (0..TURNS).map(|_| tokio::sync::Mutex::new(())).collect(),
        }
    }

    pub(super) fn known(&self, stripe: &StripeId) -> Known {
        self.stripes.lock().get(stripe).cloned().unwrap_or_default()
    }

    pub(super) fn header(&self, stripe: &StripeId) -> Option<SignedHeader> {
        self.stripes.lock().get(stripe).and_then(|known| known.header.clone())
    }

    /// Updates a stripe's entry, creating it if needed.
    pub(super) fn note(&self, stripe: &StripeId, change: impl FnOnce(&mut Known)) {
        let mut stripes = self.stripes.lock();
        if let Some(known) = stripes.get(stripe) {
            change(known);
            return;
        }
        let mut known = Known::default();
        change(&mut known);
        stripes.insert(*stripe, known, 1);
    }

    /// The lock to hold while looking up the stripe's header. The last byte picks it, as stripes often come sorted.
    pub(super) fn turn(&self, StripeId([.., last]): &StripeId) -> &tokio::sync::Mutex<()> {
        &self.turns[usize::from(*last) % TURNS]
    }

    pub(super) fn scheme(&self) -> Option<Scheme> {
        *self.scheme.lock()
    }

    pub(super) fn note_scheme(&self, scheme: Scheme) {
        *self.scheme.lock() = Some(scheme);
    }

    /// Deduplicates reads of an uncached block. The first caller gets a guard to hold while it reads. Others wait and
    /// get `None`: the block is then cached, or they must read it themselves.
    pub(super) async fn flight(&self, stripe: StripeId, index: usize, block: u64) -> Option<Flight<'_>> {
        let key = (stripe, index, block);
        let other = match self.flights.lock().entry(key) {
            Entry::Occupied(other) => other.get().clone(),
            Entry::Vacant(place) => {
                let (ends, ended) = watch::channel(());
                place.insert(ended);
                return Some(Flight { cache: self, key, _ends: ends });
            }
        };
        let mut other = other;
        // Nothing is sent: this waits for the channel to close.
        let _ = other.changed().await;
        None
    }

    pub(super) fn block(&self, stripe: StripeId, index: usize, block: u64) -> Option<Bytes> {
        let mut blocks = self.blocks.lock();
        blocks.get(&(stripe, index, block)).map(|bytes| bytes.clone())
    }

    /// Caches a verified block. Copies it, so that a slice does not pin a whole payload.
    pub(super) fn keep_block(&self, stripe: StripeId, index: usize, block: u64, bytes: &[u8]) {
        let mut blocks = self.blocks.lock();
        blocks.insert((stripe, index, block), Bytes::copy_from_slice(bytes), bytes.len());
    }
}

/// A read of a block that others wait for.
pub(super) struct Flight<'a> {
    cache: &'a Cache,
    key: BlockKey,
    _ends: watch::Sender<()>,
}

impl Drop for Flight<'_> {
    fn drop(&mut self) {
        self.cache.flights.lock().remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn one_reads_a_block_and_the_others_wait_for_him() {
        let (cache, stripe) = (Cache::new(1, 1), StripeId([1; 32]));
        let first = cache.flight(stripe, 0, 7).await;
        assert!(first.is_some() && cache.flight(stripe, 0, 8).await.is_some());
        let second = cache.flight(stripe, 0, 7);
        tokio::pin!(second);
        assert!(futures_util::poll!(second.as_mut()).is_pending());
        drop(first);
        assert!(second.await.is_none());
        assert!(cache.flight(stripe, 0, 7).await.is_some() && cache.flights.lock().is_empty());
    }
}
