//! A bounded cache of what reads and uploads have learned about stripes: their headers, the nodes that hold each shard
//! (*holders*), and damaged shards.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::stripe::{Scheme, SignedHeader};
use potluck_proto::sync::Mutex;

use crate::lru::Lru;

/// The number of locks for header lookups, and so the most lookups that run at once.
const LOOKUP_LOCKS: usize = 256;

/// Cached facts about one stripe.
#[derive(Debug, Clone, Default)]
pub(super) struct CachedStripe {
    pub(super) header: Option<SignedHeader>,
    /// Known holders by shard index.
    pub(super) holders: BTreeMap<usize, BTreeSet<NodeId>>,
    /// Shard indices that came back damaged or were reported so, each with its node. Some blocks may be intact.
    pub(super) damaged: BTreeSet<(usize, NodeId)>,
}

#[derive(Debug)]
pub(super) struct StripeCache {
    stripes: Mutex<Lru<StripeId, CachedStripe>>,
    /// The scheme of the last header fetched, as a guess for the next.
    scheme: Mutex<Option<Scheme>>,
    /// Locks for header lookups, sharded by the last byte of the stripe id.
    lookup_locks: Vec<tokio::sync::Mutex<()>>,
}

impl StripeCache {
    /// A cache for up to `stripes` stripes.
    pub(super) fn new(stripes: usize) -> Self {
        Self {
            stripes: Mutex::new(Lru::new(stripes)),
            scheme: Mutex::new(None),
            lookup_locks: (0..LOOKUP_LOCKS).map(|_| tokio::sync::Mutex::new(())).collect(),
        }
    }

    /// Returns a copy of the stripe's entry, which is empty if nothing is cached.
    pub(super) fn get(&self, stripe: &StripeId) -> CachedStripe {
        self.stripes.lock().get(stripe).cloned().unwrap_or_default()
    }

    pub(super) fn header(&self, stripe: &StripeId) -> Option<SignedHeader> {
        self.stripes.lock().get(stripe).and_then(|known| known.header.clone())
    }

    pub(super) fn damaged(&self, stripe: &StripeId) -> BTreeSet<(usize, NodeId)> {
        self.stripes.lock().get(stripe).map(|known| known.damaged.clone()).unwrap_or_default()
    }

    /// Updates a stripe's entry, creating it if needed.
    pub(super) fn update(&self, stripe: &StripeId, change: impl FnOnce(&mut CachedStripe)) {
        let mut stripes = self.stripes.lock();
        if let Some(known) = stripes.get(stripe) {
            change(known);
            return;
        }
        let mut known = CachedStripe::default();
        change(&mut known);
        // Each entry costs 1, so the cache's limit is a number of stripes.
        stripes.insert(*stripe, known, 1);
    }

    /// Returns the lock to hold while looking up the stripe's header. The ID's last byte picks the lock, because
    /// stripes are often read in sorted order and would then share their first byte.
    pub(super) fn lookup_lock(&self, StripeId([.., last]): &StripeId) -> &tokio::sync::Mutex<()> {
        &self.lookup_locks[usize::from(*last) % LOOKUP_LOCKS]
    }

    /// Returns the scheme of the last header fetched.
    pub(super) fn scheme(&self) -> Option<Scheme> {
        *self.scheme.lock()
    }

    pub(super) fn set_scheme(&self, scheme: Scheme) {
        *self.scheme.lock() = Some(scheme);
    }
}
