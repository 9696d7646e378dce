//! A bounded, numbered feed of the stripes that have recently gained or lost a live shard.
//!
//! The store appends to it, and the inventory sends it to peers, which then need not ask about every stripe. A shard is
//! *live* if it is readable and not in the trash.

use std::collections::VecDeque;
use std::sync::Arc;

use potluck_proto::id::StripeId;
use tokio::sync::Notify;

use crate::store::VaultTag;

/// The most changes that are kept. A peer that is further behind compares the full lists instead.
const MAX_CHANGES: usize = 16_384;

/// A stripe has gained or lost a live shard, or one of its shards is now protected from the garbage collection of
/// further prunes (`ShardInfo::protected_through_live_set` has changed).
#[derive(Debug, Clone, Copy)]
pub(crate) struct ShardChange {
    pub(crate) stripe: StripeId,
    pub(crate) vault: VaultTag,
    /// Whether the shard is no longer live.
    pub(crate) is_loss: bool,
}

/// The recent changes. Nothing is recorded until there is a watcher. All feeds compare as equal, so that they do not
/// affect the comparison of the log tables that contain them.
#[derive(Debug, Default, Clone)]
pub(crate) struct ChangeFeed {
    recent: VecDeque<ShardChange>,
    next: u64,
    watcher: Option<Arc<Notify>>,
}

impl PartialEq for ChangeFeed {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for ChangeFeed {}

impl ChangeFeed {
    /// Creates an empty feed that notifies `watcher` of each change.
    pub(super) fn watched_by(watcher: Arc<Notify>) -> Self {
        Self { watcher: Some(watcher), ..Self::default() }
    }

    /// Appends a change and notifies the watcher. Drops the oldest change if the feed is full.
    pub(super) fn push(&mut self, change: ShardChange) {
        let Some(watcher) = &self.watcher else { return };
        if self.recent.len() == MAX_CHANGES {
            self.recent.pop_front();
        }
        self.recent.push_back(change);
        self.next += 1;
        watcher.notify_one();
    }

    /// Returns the number that the next change will get.
    pub(crate) fn next(&self) -> u64 {
        self.next
    }

    /// Returns the changes from this number on, or `None` if some of them were already dropped.
    pub(crate) fn since(&self, number: u64) -> Option<impl Iterator<Item = &ShardChange>> {
        let count = usize::try_from(self.next.checked_sub(number)?).ok()?;
        Some(self.recent.range(self.recent.len().checked_sub(count)?..))
    }
}
