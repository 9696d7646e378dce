//! A bounded cache for reads: headers, known holders, and holders of damaged shards.

use std::collections::{BTreeMap, BTreeSet};

use potluck_proto::id::{NodeId, StripeId};
use potluck_proto::stripe::{Scheme, SignedHeader};
use potluck_proto::sync::Mutex;

use crate::lru::Lru;

/// Most concurrent header lookups.
const TURNS: usize = 256;

/// Cached facts about one stripe.
#[derive(Debug, Clone, Default)]
pub(super) struct Known {
    pub(super) header: Option<SignedHeader>,
    /// Known holders by shard index.
    pub(super) holders: BTreeMap<usize, BTreeSet<NodeId>>,
    /// Shard indices that came back damaged or were reported so, each with its node. Some blocks may be intact.
    pub(super) damaged: BTreeSet<(usize, NodeId)>,
}

#[derive(Debug)]
pub(super) struct Cache {
    stripes: Mutex<Lru<StripeId, Known>>,
    /// The scheme of the last header fetched, as a guess for the next.
    scheme: Mutex<Option<Scheme>>,
    /// Locks sharded by the first byte of the stripe id.
    turns: Vec<tokio::sync::Mutex<()>>,
}

impl Cache {
    /// A cache for up to `stripes` stripes.
    pub(super) fn new(stripes: usize) -> Self {
        Self {
            stripes: Mutex::new(Lru::new(stripes)),
            scheme: Mutex::new(None),
            turns: (0..TURNS).map(|_| tokio::sync::Mutex::new(())).collect(),
        }
    }

    pub(super) fn known(&self, stripe: &StripeId) -> Known {
        self.stripes.lock().get(stripe).cloned().unwrap_or_default()
    }

    pub(super) fn header(&self, stripe: &StripeId) -> Option<SignedHeader> {
        self.stripes.lock().get(stripe).and_then(|known| known.header.clone())
    }

    pub(super) fn damaged(&self, stripe: &StripeId) -> BTreeSet<(usize, NodeId)> {
        self.stripes.lock().get(stripe).map(|known| known.damaged.clone()).unwrap_or_default()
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
}
