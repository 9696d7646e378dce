//! The latest changes of which shards are live. Peers follow them by their numbers, and so need not ask about all.

use std::collections::VecDeque;
use std::sync::Arc;

use potluck_proto::id::StripeId;
use tokio::sync::Notify;

use crate::store::VaultTag;

/// Most changes remembered. A peer that is further behind compares its holdings instead.
const REMEMBERED: usize = 16_384;

/// A stripe has gained or lost a live shard, or a newer live set was named for it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Change {
    pub stripe: StripeId,
    pub vault: VaultTag,
    pub is_loss: bool,
}

/// The changes since somebody began to watch. They are no part of a table's state.
#[derive(Debug, Default, Clone)]
pub(crate) struct Changes {
    recent: VecDeque<Change>,
    next: u64,
    watcher: Option<Arc<Notify>>,
}

impl PartialEq for Changes {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Changes {}

impl Changes {
    /// Begins anew, and notifies the `watcher` of each change.
    pub(super) fn watched_by(watcher: Arc<Notify>) -> Self {
        Self { watcher: Some(watcher), ..Self::default() }
    }

    pub(super) fn push(&mut self, change: Change) {
        let Some(watcher) = &self.watcher else { return };
        if self.recent.len() == REMEMBERED {
            self.recent.pop_front();
        }
        self.recent.push_back(change);
        self.next += 1;
        watcher.notify_one();
    }

    /// The number that the next change will get.
    pub(crate) fn next(&self) -> u64 {
        self.next
    }

    /// The changes from this number on; `None` if some of them are forgotten.
    pub(crate) fn since(&self, number: u64) -> Option<impl Iterator<Item = &Change>> {
        let count = usize::try_from(self.next.checked_sub(number)?).ok()?;
        Some(self.recent.range(self.recent.len().checked_sub(count)?..))
    }
}
